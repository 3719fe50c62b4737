"""Adds, exports and restores jobs on a real server."""

from sturdis.access.bullmq.reader import RawJob
from sturdis.access.bullmq.restore_file import read_summary
from sturdis.access.redis.client import RedisConnection
from sturdis.model.bullmq.queues import Queue
from sturdis.queues import restore
from sturdis.queues.undo_file import UndoFile
from tests.support.running import sturdis
from tests.support.servers import LOOPBACK

NOT_SAVED = (
    b":events",
    b":lock",
    b":marker",
    b":stalled-check",
    b":stalled",
    b":sturdis:removed",
    b":pc",
)

READS = {
    b"hash": ("HGETALL",),
    b"list": ("LRANGE", 0, -1),
    b"set": ("SMEMBERS",),
    b"string": ("GET",),
    b"zset": ("ZRANGE", 0, -1, "WITHSCORES"),
}

QUEUE = Queue("bull", "mails")
WAIT = "bull:mails:wait"
SIZE = 9_000
FIELDS = {b"name": b"x", b"opts": b"{}", b"timestamp": b"1"}


def queues(conn, *args, db=""):
    return sturdis(
        "queues", *map(str, args), "--target", f"redis://{LOOPBACK}:{conn.address.port}{db}"
    )


def dump_exported_keys(conn):
    """Return all keys that an export is meant to keep, without BullMQ 4's markers."""
    values = {}
    for key in conn.call("KEYS", "*"):
        if not key.endswith(NOT_SAVED):
            command, *rest = READS[kind := conn.call("TYPE", key)]
            value = conn.call(command, key, *rest)
            if kind == b"hash":
                value = dict(zip(value[::2], value[1::2], strict=True))
            elif kind == b"list":
                value = [entry for entry in value if not entry.startswith(b"0:")]
            values[key] = set(value) if kind == b"set" else value
    return {key: value for key, value in values.items() if value}


def add(conn, *ids, queue="mails", timestamp=1, listed=True, **fields):
    """Add waiting jobs, as BullMQ 6 stores them."""
    base = f"bull:{queue}:"
    values = {"name": "x", "opts": "{}", "timestamp": timestamp} | fields
    flat = [word for pair in values.items() for word in pair]
    conn.call("HSET", base + "meta", "version", "bullmq:6.3.0", "opts.maxLenEvents", 10000)
    conn.call_all([("HSET", f"{base}{job}", *flat) for job in ids])
    if listed:
        conn.call("LPUSH", base + "wait", *ids)


def restore_file(conn, file, **options):
    return restore.restore(conn, file, read_summary(file), lambda _back: None, **options)


class HookedConnection(RedisConnection):
    """A connection that calls `after` once each script has run."""

    def call_all(self, commands):
        replies = super().call_all(commands)
        if commands[0][0] in ("EVAL", "EVALSHA"):
            self.after(commands[0])
        return replies


def save(file, ids, **origin):
    jobs = [RawJob(b"%d" % job, FIELDS, place=b"%d" % (job - 1) if job > 1 else b"") for job in ids]
    with UndoFile(file, **origin) as export:
        export.save(QUEUE, "waiting", jobs, 6)
        export.sync()
    return file


def get_waiting_ids(conn):
    return [*map(int, reversed(conn.call("LRANGE", WAIT, 0, -1)))]


def restore_watched(conn, file, after):
    with HookedConnection(conn.address) as watched:
        watched.after = after
        return restore_file(watched, file)
