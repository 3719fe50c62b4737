"""Detects a queue's BullMQ major version, since each version stores jobs differently."""

from itertools import chain

from sturdis.access.bullmq.discovery import require_queue
from sturdis.access.redis.client import RedisConnection, execute_pipeline
from sturdis.errors import UsageError
from sturdis.model.bullmq import dialects
from sturdis.model.bullmq.queues import FINISHED_STATES, Queue, QueueSnapshot
from sturdis.model.replies import as_byte_strings

MAX_SUPPORTED_VERSION = 6
"""The newest BullMQ major version whose data layout is supported."""

LEGACY_BULL_VERSION = 2
"""The version number that stands for Bull 3, which is closest to BullMQ 3."""


def detect_version(conn: RedisConnection, queue: Queue, asked: int | None = None) -> int:
    """Return a queue's BullMQ major version, `LEGACY_BULL_VERSION`, or 0 if unknown.

    The `meta` hash records the version that last opened the queue, and the keys show which versions
    have used it. If both 5 and 6 are possible, 6 is chosen as long as both can read its format.
    `asked` is the user's override.

    Raises:
        UsageError: `usage` if the queue is missing or its version is unsupported.
        RefusedError: The user lacks permission to read the queue.
    """
    version = detect_snapshot_version(conn, require_queue(conn, queue))
    return asked or version


def detect_snapshot_version(conn: RedisConnection, snapshot: QueueSnapshot) -> int:
    """Like `detect_version`, for a queue that has just been read."""
    versions = _find_possible_versions(conn, snapshot)
    return dialects.select_job_layout_version(versions, is_paused=snapshot.is_paused)


def detect_pause_version(conn: RedisConnection, queue: Queue, asked: int | None = None) -> int:
    """Like `detect_version`, but return 0 if the pause format is ambiguous."""
    versions = _find_possible_versions(conn, require_queue(conn, queue))
    return asked or dialects.select_pause_version(versions)


def is_release_unknown(conn: RedisConnection, queue: Queue, asked: int | None) -> bool:
    """Return whether a queue may use any release of BullMQ 5. Only a `Queue` object records it."""
    snapshot = require_queue(conn, queue)
    versions = _find_possible_versions(conn, snapshot)
    major = dialects.FIRST_RELEASES["retry_relinks_child"][0]
    if asked:
        return asked == major != dialects.parse_major_version(snapshot.release)
    return major in versions and not snapshot.release


def _find_possible_versions(conn: RedisConnection, snapshot: QueueSnapshot) -> tuple[int, ...]:
    """Return the BullMQ major versions that may be using a queue."""
    queue = snapshot.queue
    if snapshot.major > MAX_SUPPORTED_VERSION:
        raise UsageError(
            "usage",
            f"cannot change jobs in {queue}: BullMQ {snapshot.release} is not supported",
            why=f"Sturdis supports Bull 3 and BullMQ 3 to {MAX_SUPPORTED_VERSION}",
            do="call the equivalent BullMQ method from your application instead",
        )
    if snapshot.is_bull:
        return (LEGACY_BULL_VERSION,)
    return dialects.infer_major_versions(snapshot.release, _read_version_hints(conn, snapshot))


def _read_version_hints(conn: RedisConnection, snapshot: QueueSnapshot) -> dialects.VersionHints:
    key = snapshot.queue.key
    marker, priority, counter, *newest = execute_pipeline(
        conn,
        [
            *(("TYPE", key(part)) for part in ("marker", "priority", "pc")),
            *(("ZRANGE", key(state), -1, -1) for state in FINISHED_STATES),
        ],
    )
    ids = chain(*map(as_byte_strings, newest))
    attempts = execute_pipeline(conn, (("HMGET", key(job), "atm", "attemptsMade") for job in ids))
    attempt_counts = [reply for reply in attempts if isinstance(reply, tuple)]
    return dialects.VersionHints(
        has_marker=marker == b"zset",
        has_priority=priority == b"zset",
        has_priority_counter=counter == b"string",
        has_short_fields=any(short for short, _long in attempt_counts),
        has_long_fields=any(long and not short for short, long in attempt_counts),
        has_paused_list=bool(snapshot.counts.get("paused")),
        waits_while_paused=snapshot.is_paused and bool(snapshot.counts.get("waiting")),
    )


def unknown_version_error(queue: Queue, why: str) -> UsageError:
    """Return the error for a queue whose BullMQ version is needed but unknown."""
    return UsageError(
        "usage",
        f"cannot detect which BullMQ version {queue} uses",
        why=f"the queue's keys do not identify the version, and {why}",
        do="pass your major BullMQ version with --bullmq-version.\n"
        "For clients in other languages, pass the version of the Lua scripts they use (6 for "
        "BullMQ 3 for Python, and for .NET)",
    )
