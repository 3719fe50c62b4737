"""`queues clean`: delete old finished jobs and events, even when memory is full."""

import time
from collections.abc import Callable, Iterator, Sequence
from functools import partial

from msgspec import Struct, field

from sturdis.access.bullmq import discovery, lists, queues, search
from sturdis.access.bullmq.search import Progress
from sturdis.access.bullmq.version_detection import LEGACY_BULL_VERSION
from sturdis.access.redis import keyspace
from sturdis.access.redis.client import RedisConnection, execute_pipeline
from sturdis.access.redis.fallbacks import key_sizes
from sturdis.access.redis.interleaving import map_interleaved
from sturdis.access.redis.masters import Masters
from sturdis.model.bullmq.coverage import SearchCoverage
from sturdis.model.bullmq.queues import TRIMMED_STREAM_LENGTH, Queue, QueueStats
from sturdis.model.replies import as_int, as_text
from sturdis.queues import changes, memory, queue_reader
from sturdis.queues.changes import ChangeBatchResult
from sturdis.queues.memory import MemoryUsage
from sturdis.queues.undo_file import UndoFile

MAX_QUEUES_MEASURED = 100
"""Only estimate memory for this many queues, starting with the most jobs to delete."""

MIN_EVENTS_TRIM_BYTES = 1 << 20
"""Event streams smaller than this are not trimmed."""

BATCH_SIZE = 500
"""Number of jobs to save and delete per batch."""


class Retention(Struct, frozen=True):
    """How long finished jobs are kept, in seconds."""

    completed: float
    failed: float | None = None
    """Retention for failed jobs in seconds, or None to keep them indefinitely."""

    def iter_max_ages(self) -> Iterator[tuple[str, float]]:
        """Yield each state that is cleaned, with its retention in seconds."""
        yield "completed", self.completed
        if self.failed is not None:
            yield "failed", self.failed


class PlannedDeletion(Struct, frozen=True):
    """A planned deletion from one of a queue's states or from its event stream."""

    queue: Queue
    kind: str
    """A job state name, or `events` for the event stream."""
    count: int
    size: int | None
    """Estimated size in bytes, or None if it was not measured."""
    error: int = 0
    """The 95% margin of error for `size`, in bytes."""
    before_ms: int = 0
    """Only jobs that finished before this Unix time are deleted."""


class CleanPlan(Struct, frozen=True):
    """The deletions that `queues clean` will perform."""

    use: MemoryUsage
    parts: tuple[PlannedDeletion, ...]
    """Sorted by size, largest first."""
    coverage: SearchCoverage = SearchCoverage()

    @property
    def size(self) -> int:
        """The estimated number of bytes that will be freed."""
        return sum(part.size or 0 for part in self.parts)


def plan_cleanup(
    conn: RedisConnection,
    names: Sequence[Queue],
    retention: Retention,
    *,
    progress: Progress | None = None,
    whole_node: bool = False,
) -> CleanPlan:
    """Scan all keys on all cluster masters and return a plan of what can be deleted.

    Args:
        conn: The Redis connection.
        names: The queues to clean. If empty, include all queues on the server, or in
            the database specified in the URL.
        retention: The retention policy.
        progress: Progress callback for queue discovery.
        whole_node: Include all databases on this server, since they share memory, but
            skip other cluster masters.

    Raises:
        UsageError: `usage` if a queue does not exist.
        RefusedError: The user lacks permission to read the queues.
    """
    for name in names:
        discovery.require_queue(conn, name)
    now_ms = _get_server_time_ms(conn)
    parts: list[PlannedDeletion] = []
    with Masters(conn, one_node=whole_node) as masters:
        usage = memory.get_total_usage(masters)
        if names:
            candidates = queue_reader.QueueNameScan(((None, tuple(names)),), 0, 0)
        else:
            own_db_only = conn.has_explicit_db and not whole_node
            candidates = queue_reader.find_queue_names(
                masters, own_db_only=own_db_only, progress=progress
            )
        snapshot = queue_reader.read_queues(masters, candidates)
        for db, _names in candidates.by_db:
            in_db = (queue for queue in snapshot.figures if queue.db == db)
            for master, master_link, on_master in masters.iter_queue_owners(in_db):
                with masters.use_master(master), keyspace.using_database(master_link, db):
                    parts += _plan_deletions(
                        master_link,
                        [snapshot.figures[queue] for queue in on_master],
                        retention,
                        now_ms,
                    )
        coverage = search.update_coverage(snapshot.coverage, masters)
        planned = {
            queue for queue in snapshot.figures if masters.get_master_name(queue) in masters.conns
        }
        if names and planned >= set(names):
            coverage = SearchCoverage(unread=coverage.unread)  # other masters do not matter
    return CleanPlan(usage, tuple(sorted(parts, key=lambda part: -(part.size or 0))), coverage)


def _plan_deletions(
    conn: RedisConnection, all_stats: Sequence[QueueStats], retention: Retention, now_ms: int
) -> Iterator[PlannedDeletion]:
    for state, seconds in retention.iter_max_ages():
        counts = {stats.queue: stats.counts.get(state, 0) for stats in all_stats}
        yield from _plan_job_deletions(conn, state, counts, now_ms - round(1000 * seconds))
    yield from _plan_event_trims(
        conn, [stats.queue for stats in all_stats if stats.events > TRIMMED_STREAM_LENGTH]
    )


def _get_server_time_ms(conn: RedisConnection) -> int:
    """Return the server's time, which matches the workers' clocks better than local time."""
    match conn.call("TIME"):
        case (bytes(seconds), bytes(microseconds)):
            return 1000 * int(seconds) + int(microseconds) // 1000
    return time.time_ns() // 1_000_000


def _plan_job_deletions(
    conn: RedisConnection, state: str, counts: dict[Queue, int], before_ms: int
) -> Iterator[PlannedDeletion]:
    names = [queue for queue, size in counts.items() if size]
    old_counts = execute_pipeline(
        conn, (("ZCOUNT", queue.key(state), "-inf", f"({before_ms}") for queue in names)
    )
    pairs = zip(names, map(as_int, old_counts), strict=True)
    largest_first = sorted((pair for pair in pairs if pair[1]), key=lambda pair: -pair[1])

    def measure(pair: tuple[Queue, int]) -> PlannedDeletion:
        queue, number = pair
        share = memory.estimate_job_memory(conn, queue, lists.STATES_BY_NAME[state], counts[queue])
        fraction = min(1.0, number / counts[queue])
        size, error = round(fraction * share.size), round(fraction * share.error)
        return PlannedDeletion(queue, state, number, size, error, before_ms)

    yield from map_interleaved(conn, measure, largest_first[:MAX_QUEUES_MEASURED])
    for queue, number in largest_first[MAX_QUEUES_MEASURED:]:
        yield PlannedDeletion(queue, state, number, None, before_ms=before_ms)


def _plan_event_trims(conn: RedisConnection, names: Sequence[Queue]) -> Iterator[PlannedDeletion]:
    keys = [queue.key("events") for queue in names]
    lengths = map(as_int, execute_pipeline(conn, (("XLEN", key) for key in keys)))
    for queue, length, size in zip(names, lengths, key_sizes(conn, keys), strict=True):
        excess = length - TRIMMED_STREAM_LENGTH
        if excess > 0 and size >= MIN_EVENTS_TRIM_BYTES:
            yield PlannedDeletion(queue, "events", excess, round(size * excess / length))


class CleanupResult(Struct):
    """Running totals of deleted jobs and events."""

    jobs: int = 0
    events: int = 0
    others: list[str] = field(default_factory=list)
    """Keys that are listed in a state but are not job hashes. They are not deleted."""


def clean(
    conn: RedisConnection,
    wanted: CleanPlan,
    export: UndoFile,
    *,
    is_enough: Callable[[], bool] = lambda: False,
    on_progress: Callable[[CleanupResult], None],
    until_free: bool = False,
) -> CleanupResult:
    """Execute a cleanup plan in small batches, saving jobs before deleting them.

    Args:
        conn: The Redis connection.
        wanted: The plan to execute.
        export: The undo file to save jobs to.
        is_enough: Called before each batch. Return True to stop the cleanup.
        on_progress: Called after each batch.
        until_free: Stop cleaning each master as soon as it has enough free memory.

    Raises:
        OutputError: Some jobs could not be saved and were not deleted.
        TargetError: The server rejected a batch or the connection was lost.
    """
    cleaned = CleanupResult()

    def should_stop(master_link: RedisConnection) -> bool:
        return is_enough() or (until_free and memory.get_memory_usage(master_link).is_below_target)

    with Masters(conn) as masters:
        # Bull does not record its version, and the undo needs one if the queue is paused by then.
        bull_queues = _find_bull_queues(masters, wanted.parts if export.path else ())
        for part in wanted.parts:
            master_link = masters.get_connection(part.queue)
            with keyspace.using_database(master_link, part.queue.db):
                if part.kind == "events":
                    if not should_stop(master_link):
                        trim = ("XTRIM", part.queue.key("events"), "MAXLEN", TRIMMED_STREAM_LENGTH)
                        cleaned.events += as_int(execute_pipeline(master_link, [trim])[0])
                    continue
                release = LEGACY_BULL_VERSION if part.queue in bull_queues else 0
                is_over = partial(should_stop, master_link)
                for step in _delete(master_link, part, export, is_over, release):
                    cleaned.jobs += len(step.changed)
                    cleaned.others += [as_text(part.queue.key(job)) for job in step.others]
                    on_progress(cleaned)
    return cleaned


def _find_bull_queues(masters: Masters, parts: Sequence[PlannedDeletion]) -> set[Queue]:
    bull_queues: set[Queue] = set()
    for conn, db, group in masters.group_by_location({part.queue: part for part in parts}):
        with keyspace.using_database(conn, db):
            snapshots = queues.snapshot_queues(conn, [*group])
        bull_queues.update(snapshot.queue for snapshot in snapshots if snapshot.is_bull)
    return bull_queues


def _delete(
    conn: RedisConnection,
    part: PlannedDeletion,
    export: UndoFile,
    should_stop: Callable[[], bool],
    release: int,
) -> Iterator[ChangeBatchResult]:
    """Delete finished jobs, oldest first, and yield the result of each batch."""
    key = part.queue.key(part.kind)
    skipped_count = 0
    while not should_stop():
        if export.path is None:
            step = changes.clean_oldest(
                conn, part.queue, state=part.kind, before_ms=part.before_ms, skipped=skipped_count
            )
            if not (step.changed or step.others or step.stayed):
                return
            skipped_count += len(step.others) + step.stayed
            yield step
            changes.require_success(conn, "clean", part.queue, step)
            continue
        limit = ("WITHSCORES", "LIMIT", skipped_count, BATCH_SIZE)
        (reply,) = execute_pipeline(
            conn, [("ZRANGEBYSCORE", key, "-inf", f"({part.before_ms}", *limit)]
        )
        if not (positions := lists.parse_scores(reply)):
            return
        undeleted = set(positions)
        for step in changes.change_jobs(
            conn,
            action="clean",
            queue=part.queue,
            state=part.kind,
            places=positions,
            export=export,
            release=release,
        ):
            undeleted.difference_update(step.changed)
            yield step
        if len(positions) < BATCH_SIZE:
            return
        # The next page skips the jobs that are still there, such as children that a parent awaits.
        scores = execute_pipeline(conn, (("ZSCORE", key, job) for job in undeleted))
        skipped_count += sum(score is not None for score in scores)
