"""Chooses the destination and the BullMQ version for each queue of a file."""

from collections import deque

from msgspec import Struct

from sturdis.access.bullmq import history, queues, version_detection
from sturdis.access.bullmq.restore.destination import DestinationQueue
from sturdis.access.bullmq.restore.job_comparison import VerdictHook
from sturdis.access.bullmq.restore.pipelines import ScriptCall, run_scripts
from sturdis.access.bullmq.restore_file import ExportSummary
from sturdis.access.redis import keyspace
from sturdis.access.redis.client import RedisConnection
from sturdis.access.redis.masters import Masters
from sturdis.errors import UsageError
from sturdis.model.bullmq.queues import Queue, QueueSnapshot


class JobRestoreOptions(Struct, frozen=True):
    """Options for planning or running a job restore."""

    again: bool = False
    """Also restore jobs that may have run since they were saved."""
    release: int = 0
    """The BullMQ major version, or 0 to detect it from the live queue or the file."""
    new_ids: bool = False
    """Also restore jobs whose custom or deduplication IDs are already in use."""
    source_db: int | None = None
    """Restore only the queues from this database."""
    after_restart: bool = False
    """The jobs were just lost in a restart, so workers may still be running the active ones."""
    review: VerdictHook | None = None


def map_destinations(
    conn: RedisConnection, saved: ExportSummary, source_db: int | None = None
) -> dict[Queue, Queue]:
    """Map saved queues to destinations, keeping their database unless the URL sets one.

    With `source_db`, the queues of all other databases are left out.

    Raises:
        UsageError: `usage` if multiple databases would be merged, or `source_db`
            is not in the file.
    """
    chosen = [queue for queue in saved.releases if source_db in (None, queue.db or 0)]
    numbers = ", ".join(map(str, sorted({queue.db or 0 for queue in saved.releases})))
    if source_db is not None and not chosen:
        raise UsageError(
            "usage",
            f"the file contains no queues from database {source_db}",
            why=f"the file contains these databases: {numbers}",
            do="pass one of these numbers to --source-db",
        )
    if not ((conn.has_explicit_db or conn.db) and (saved.databases or source_db is not None)):
        return {queue: queue for queue in chosen}
    if len({queue.db for queue in chosen}) > 1:
        raise UsageError(
            "usage",
            f"the file contains several databases, but the Redis URL selects database {conn.db}",
            why=f"queues from databases {numbers} would be mixed together",
            do="remove the database number from the URL, or restore one database with "
            "--source-db N",
        )
    return {queue: Queue(queue.prefix, queue.name) for queue in chosen}


def resolve_destinations(
    masters: Masters, saved: ExportSummary, options: JobRestoreOptions
) -> dict[Queue, DestinationQueue]:
    """Validate and return the destination for each saved queue.

    Raises:
        UsageError: `usage` if a queue's BullMQ version is unknown, or
            `map_destinations` fails.
        TargetError: `target.not_allowed` if the server rejects a command.
        FormatError: `format.newer` if a queue's removal history uses a newer format.
    """
    names = map_destinations(masters.entry, saved, options.source_db)
    snapshots: dict[Queue, QueueSnapshot] = {}
    for conn, db, group in masters.group_by_location(dict.fromkeys(names.values())):
        with keyspace.using_database(conn, db):
            history.require_readable(conn, *group)
            snapshots |= {live.queue: live for live in queues.snapshot_queues(conn, [*group])}
    by_source = {}
    for source, queue in names.items():
        conn, live = masters.get_connection(queue), snapshots.get(queue)
        version = saved.releases[source]
        if live and live.major:
            with keyspace.using_database(conn, queue.db):
                version = version_detection.detect_snapshot_version(conn, live)
        major = _resolve_version(queue, live, source, saved, options.release or version)
        by_source[source] = DestinationQueue(
            conn=conn, queue=queue, release=major, again=options.again, new_ids=options.new_ids
        )
    # This fails if a queue's keys belong to another program.
    checks = (ScriptCall(to, to.build_arguments("check", ())) for to in by_source.values())
    deque(run_scripts("restore", checks), maxlen=0)
    return by_source


def _resolve_version(
    queue: Queue, live: QueueSnapshot | None, source: Queue, saved: ExportSummary, version: int
) -> int:
    """Return the BullMQ version to restore for. `version` is 0 if nothing has identified it."""
    if version > version_detection.MAX_SUPPORTED_VERSION:
        raise UsageError(
            "usage",
            f"cannot restore the jobs in {queue}: BullMQ {version} is not supported",
            why=f"Sturdis supports Bull and BullMQ 3 to {version_detection.MAX_SUPPORTED_VERSION}",
            do="upgrade Sturdis, then run the command again",
        )
    if version:
        return version
    if source in saved.in_turn:
        raise version_detection.unknown_version_error(
            queue, "each version stores the order of prioritized jobs differently"
        )
    was_paused = source in saved.settings and saved.settings[source].is_paused
    if was_paused and (saved.jobs[source, "paused"] or saved.jobs[source, "waiting"]):
        return 5 if saved.jobs[source, "paused"] else 6  # BullMQ 6 leaves paused jobs in `wait`
    if (live and live.is_paused) or (was_paused and saved.jobs[source, "active"]):
        why = (
            "with the wrong version, jobs restored into a paused queue could be lost when it is "
            "resumed"
        )
        raise version_detection.unknown_version_error(queue, why)
    return 0
