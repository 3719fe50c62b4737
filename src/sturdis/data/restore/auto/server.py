"""Reads from the server what an automatic restore depends on."""

from collections.abc import Mapping

from sturdis.access.bullmq import discovery, scripts
from sturdis.access.bullmq.restore.destination import Destination
from sturdis.access.local import clock
from sturdis.access.reach.reached import Reached
from sturdis.access.redis import client
from sturdis.access.redis.client import Link
from sturdis.access.redis.masters import Masters
from sturdis.data.restore.auto.decision import ServerFacts
from sturdis.errors import TargetError, UsageError
from sturdis.model import replies
from sturdis.model.bullmq.queues import Queue
from sturdis.model.facts import Unseen

ANY_QUEUE = Queue("bull", "sturdis")
"""Stands in for the queues of a server that has none yet."""


PERMISSIONS = (
    "+eval +evalsha +del +expire +hdel +hset +hsetnx +linsert +lpush +lrem +lset +persist +pexpire "
    "+rename +renamenx +rpush +sadd +set +srem +zadd +zrem"
)
"""What a restore needs in addition to the permissions of a backup."""


def facts(link: Link, *, with_flushes: bool = False) -> ServerFacts | None:
    """Return what INFO says about a server process; None if that does not identify it."""
    info = client.info(link)
    if isinstance(info, Unseen) or not (info.get("run_id") and "uptime_in_seconds" in info):
        return None
    loaded = info.get("rdb_last_load_keys_loaded", "")
    return ServerFacts(
        run_id=info["run_id"],
        started_ms=clock.now_ms() - 1000 * replies.number(info, "uptime_in_seconds"),
        is_ready=info.get("loading", "0") == "0" and info.get("role", "master") == "master",
        was_replica=bool(info.get("master_replid2", "").strip("0")),
        loaded_keys=int(loaded) if loaded.isdecimal() else None,
        aof_bytes=replies.number(info, "aof_base_size"),
        flushes=_flushes(link) if with_flushes else None,
        evicted_keys=replies.number(info, "evicted_keys"),
        used_memory=replies.counted_memory(info),
        maxmemory=replies.number(info, "maxmemory"),
    )


def _flushes(link: Link) -> int | None:
    calls = client.info(link, "commandstats")
    if isinstance(calls, Mapping) and calls:
        return replies.calls(calls, "flushall", "flushdb")
    return None


def require_usable(server: Reached) -> None:
    """Check that restarts of a server can be detected, and that jobs may be restored into it.

    Raises:
        UsageError: `usage`: the server does not report restarts.
        TargetError: It is a Redis Cluster or a replica, or the user may not write.
    """
    server.require_one_server("--auto-restore", "remove --auto-restore")
    server.require_master("--auto-restore")
    try:
        with server.link() as link, scripts.allowed(link, "cannot read the queues"):
            is_identified = facts(link) is not None
            with Masters(link) as masters:
                snapshots, _coverage = discovery.find(masters)
            for queue in [snapshot.queue for snapshot in snapshots] or [ANY_QUEUE]:
                Destination(link, queue, release=0, again=False).require_permissions()
    except TargetError as error:
        if error.code == "target.not_allowed":
            error.what = "--auto-restore needs a Redis user that may write the queues"
            user = server.address.username or "default"
            error.do = (
                "give the user write access to the queues' keys, and allow these commands:\n"
                f"  ACL SETUSER {user} {PERMISSIONS}\n"
                "Or remove --auto-restore, since the backup itself only reads"
            )
        raise
    if not is_identified:
        raise UsageError(
            "usage",
            "--auto-restore cannot detect restarts of this server",
            why="its INFO does not include run_id and uptime_in_seconds",
            do="remove --auto-restore",
        )
