"""Reads the server state needed for an automatic restore."""

from collections.abc import Sequence

from sturdis.access.bullmq import discovery, scripts
from sturdis.access.bullmq.restore.destination import DestinationQueue
from sturdis.access.connect.connected_server import ConnectedServer
from sturdis.access.local import clock
from sturdis.access.redis import client, keyspace
from sturdis.access.redis.client import RedisConnection, RefusedError
from sturdis.access.redis.masters import Masters
from sturdis.data.archive.records.losses import RESTORE_MARKERS_SUFFIX
from sturdis.data.archive.records.restores import Outage
from sturdis.data.ledger import rollbacks
from sturdis.data.restore.auto.decision import KeySampleSummary, ServerProcessInfo
from sturdis.errors import SturdisError, TargetError, UsageError
from sturdis.model import replies
from sturdis.model.bullmq.layout import SCHEDULED_JOB_PREFIX, KeyOwnerIndex
from sturdis.model.bullmq.queues import Queue
from sturdis.model.facts import Unavailable

PLACEHOLDER_QUEUE = Queue("bull", "sturdis")
"""Used for the permission check when the server has no queues yet."""


RESTORE_ACL_RULES = (
    "+eval +evalsha +del +expire +hdel +hset +hsetnx +linsert +lpush +lrem +lset +persist +pexpire "
    "+rename +renamenx +rpush +sadd +set +srem +zadd +zrem"
)
"""The ACL permissions that a restore needs in addition to those for backups."""

KEY_SAMPLE_SIZE = 1_000


def read_process_info(
    conn: RedisConnection, *, with_flushes: bool = False
) -> ServerProcessInfo | None:
    """Read details of the server process from INFO, or return None if it has no run ID."""
    info = client.info(conn)
    if isinstance(info, Unavailable) or not info.get("run_id"):
        return None
    loaded = info.get("rdb_last_load_keys_loaded", "")
    inherited_id = info.get("master_replid2", "")
    return ServerProcessInfo(
        run_id=info["run_id"],
        started_ms=rollbacks.find_start_ms(info, clock.now_ms()),
        is_ready=info.get("loading", "0") == "0" and info.get("role", "master") == "master",
        replication_id=info.get("master_replid", ""),
        offset=replies.get_int_field(info, "master_repl_offset"),
        inherited_id=inherited_id if inherited_id.strip("0") else "",
        inherited_offset=replies.get_int_field(info, "second_repl_offset") - 1,
        started_empty=rollbacks.has_started_empty(info),
        keys=replies.key_count(info) or 0,
        loaded_keys=int(loaded) if loaded.isdecimal() else None,
        aof_bytes=replies.get_int_field(info, "aof_base_size"),
        aof_current_bytes=replies.get_int_field(info, "aof_current_size"),
        flushes=client.count_calls(conn, "flushall", "flushdb") if with_flushes else None,
        evicted_keys=replies.get_int_field(info, "evicted_keys"),
        used_memory=replies.get_effective_memory_usage(info),
        maxmemory=replies.get_int_field(info, "maxmemory"),
    )


def is_loading(server: ConnectedServer) -> bool:
    """Return whether a server is still loading its data."""
    with server.link() as conn:
        info = client.info(conn)
    return not isinstance(info, Unavailable) and info.get("loading") == "1"


def is_running(server: ConnectedServer, run_id: str) -> bool:
    """Return whether the server process with this run ID is still responding."""
    try:
        with server.link() as conn:
            process = read_process_info(conn)
    except SturdisError:
        return False
    return process is not None and process.run_id == run_id


def sample_contents(conn: RedisConnection, outage: Outage) -> KeySampleSummary:
    """Sample the server's keys for data that predates an outage."""
    since_ms = outage.last_contact.answered_ms - rollbacks.UPTIME_ERROR_MS
    has_older_data = False
    has_older_job = False
    other_key_count = 0
    try:
        with Masters(conn) as masters:
            snapshots, _coverage = discovery.find_queues(masters)
            queues = [snapshot.queue for snapshot in snapshots]
            marks = masters.execute_per_queue(
                {queue: [("EXISTS", queue.key(RESTORE_MARKERS_SUFFIX))] for queue in queues}
            )
        owners = KeyOwnerIndex(queues)
        has_other_keys = not all(snapshot.is_bull for snapshot in snapshots)
        for db in [None] if conn.has_explicit_db else keyspace.list_databases(conn):
            with keyspace.using_database(conn, db):
                page, size = client.execute_pipeline(
                    conn, [("SCAN", 0, "COUNT", KEY_SAMPLE_SIZE), ("DBSIZE",)]
                )
                locations = {
                    key: owners.locate(key)
                    for key in replies.as_byte_strings(replies.as_array(page)[1])
                }
                other_keys = [key for key, location in locations.items() if location is None]
                # A new instance of the application may have registered its schedulers early.
                job_keys = [
                    key
                    for key, location in locations.items()
                    if location and not location[1].startswith(SCHEDULED_JOB_PREFIX)
                ]
                has_other_keys |= bool(other_keys)
                other_key_count += replies.as_int(size) * len(other_keys) // max(1, len(locations))
                has_older_job |= _has_older_job(conn, job_keys, since_ms)
                has_older_data |= _has_older_key(conn, other_keys, since_ms)
    except RefusedError:
        return KeySampleSummary()
    has_restored_jobs = any(exists == 1 for (exists,) in marks.values())
    return KeySampleSummary(
        has_older_data=has_older_data or has_older_job,
        has_other_keys=has_other_keys,
        queues=len(queues),
        has_restored_jobs=has_restored_jobs,
        has_older_job=has_older_job,
        other_keys=other_key_count,
        deletions=client.count_calls(conn, "del", "unlink"),
    )


def _has_older_job(conn: RedisConnection, keys: Sequence[bytes], time_ms: int) -> bool:
    timestamps = conn.call_all([("HGET", key, "timestamp") for key in keys])
    return any(
        isinstance(text, bytes) and text.isdigit() and int(text) < time_ms for text in timestamps
    )


def _has_older_key(conn: RedisConnection, keys: Sequence[bytes], time_ms: int) -> bool:
    """Return whether any key has been idle since before `time_ms`, or has no idle time."""
    idle_times = conn.call_all([("OBJECT", "IDLETIME", key) for key in keys])
    age_seconds = (clock.now_ms() - time_ms) / 1000
    existing = (seconds for seconds in idle_times if seconds is not None)
    return any(not isinstance(seconds, int) or seconds > age_seconds for seconds in existing)


def require_usable(server: ConnectedServer) -> None:
    """Check that a server supports restart detection and accepts restored jobs.

    Raises:
        UsageError: `usage` if the server does not report restarts.
        TargetError: The server is a Redis Cluster or a replica, or the user lacks
            write permission.
    """
    server.require_one_server("--auto-restore", "remove --auto-restore")
    server.require_master("--auto-restore")
    try:
        with server.link() as conn, scripts.translate_redis_errors(conn, "cannot read the queues"):
            is_identified = read_process_info(conn) is not None
            with Masters(conn) as masters:
                snapshots, _coverage = discovery.find_queues(masters)
            for queue in [snapshot.queue for snapshot in snapshots] or [PLACEHOLDER_QUEUE]:
                DestinationQueue(conn, queue, release=0, again=False).require_permissions()
    except TargetError as error:
        if error.code == "target.not_allowed":
            error.what = "--auto-restore needs a Redis user that may write the queues"
            user = server.address.username or "default"
            error.do = (
                "give the user write access to the queues' keys, and allow these commands:\n"
                f"  ACL SETUSER {user} {RESTORE_ACL_RULES}\n"
                "Or remove --auto-restore, since the backup itself only reads"
            )
        raise
    if not is_identified:
        raise UsageError(
            "usage",
            "--auto-restore cannot detect restarts of this server",
            why="its INFO does not include run_id",
            do="remove --auto-restore",
        )
