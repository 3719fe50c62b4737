"""Prepares restored queues before workers connect: raises id counters, and pauses."""

from collections.abc import Iterable, Iterator

from sturdis.bullmq.queues import SPARE_IDS, QueueSnapshot
from sturdis.repair.jobs import Resolution

KEEPS_WAITING = 6
"""First major release of BullMQ that leaves the jobs of a paused queue in `wait`."""

WHY = "jobs that were finished after the restore point would run again"

FORGET_MOVE = Resolution(
    0, (b"DEL", b"sturdis:migrate"), "a migration in progress belonged to the archived server"
)
"""`migrate` would otherwise take the restored server for one of the two, and close the other."""

_MOVE = b"while redis.call('RPOPLPUSH', KEYS[1], KEYS[2]) do end"


def drop_staging(databases: Iterable[int]) -> list[Resolution]:
    """Return the commands that empty the databases in which `restore --replace` staged keys."""
    return [Resolution(db, (b"FLUSHDB",), "its keys were never in use") for db in databases]


def readied(queue: QueueSnapshot, db: int, *, pause: bool) -> Iterator[Resolution]:
    """Yield the commands that keep a queue from reusing ids and, with `pause`, pause it."""
    base = queue.queue.base.encode()
    why = "ids that were given out after the restore point are not given out again"
    yield Resolution(db, (b"INCRBY", base + b":id", b"%d" % SPARE_IDS), why)
    if pause and not queue.is_paused:
        yield from _pause_commands(queue, base, db)


def _pause_commands(queue: QueueSnapshot, base: bytes, db: int) -> Iterator[Resolution]:
    """Yield the commands that pause a queue as its own BullMQ or Bull does."""
    major = queue.release.partition(".")[0]
    if queue.counts.get("waiting") and not (major.isdigit() and int(major) >= KEEPS_WAITING):
        # where releases before 6 look when a queue is resumed
        lists = base + b":wait", base + b":paused"
        has_paused = bool(queue.counts.get("paused"))  # renaming would replace them
        words = (b"EVAL", _MOVE, b"2", *lists) if has_paused else (b"RENAME", *lists)
        yield Resolution(db, words, WHY)
    if not queue.has_settings:  # Bull has no such hash
        yield Resolution(db, (b"SET", base + b":meta-paused", b"1"), WHY)
        return
    yield Resolution(db, (b"HSET", base + b":meta", b"paused", b"1"), WHY)
    yield Resolution(db, (b"DEL", base + b":marker"), WHY)
