"""Build the queue table rows and sort them by urgency."""

from collections.abc import Mapping, Sequence

from msgspec import Struct

from sturdis.model.bullmq.coverage import SearchCoverage
from sturdis.model.bullmq.queues import Queue, QueueStats, count_unfinished

BEHIND_THRESHOLD_SECONDS = 60
"""A queue counts as `behind` once its next waiting job is this old."""


class QueueRow(Struct, frozen=True):
    """A row in the queue table."""

    queue: Queue
    waiting: int
    """Number of jobs ready to be processed, even if the queue is paused."""
    active: int
    delayed: int
    """Delayed jobs that are not due yet."""
    failed: int
    failed_lately: int
    """Jobs that failed in the last 10 minutes and have not been removed."""
    oldest: float
    """Seconds since the next waiting job was added, or 0 if no jobs are waiting."""
    added: float | None
    """Jobs added per second, or None if not yet known."""
    finished: float | None
    """Jobs finished or removed per second."""
    workers: int | None
    """Number of connected workers, or None if unknown."""
    is_paused: bool = False
    pause: str = ""
    """Who paused the queue and why, if it was paused through Sturdis."""
    running: float = 0.0
    """Seconds since the oldest active job started, or 0 if no jobs are active."""
    parents: int = 0
    """Number of parent jobs waiting for their children."""

    @property
    def state(self) -> str:
        """A short label for the queue's problem, or an empty string if it is healthy."""
        if self.is_paused:
            return "paused"
        if self.waiting and not self.active and self.workers == 0:
            return "no workers"
        if self.failed_lately:
            return "failing"
        return "behind" if self.oldest >= BEHIND_THRESHOLD_SECONDS else ""


URGENCY_ORDER = ("no workers", "failing", "paused", "behind", "")
"""The values of `QueueRow.state`, the most urgent first."""


class QueueStatsSnapshot(Struct, frozen=True):
    """Statistics for all queues at a point in time."""

    at: float
    """Monotonic clock time, in seconds."""
    now_ms: int
    """Snapshot time as a Unix timestamp in milliseconds."""
    figures: Mapping[Queue, QueueStats]
    workers: Mapping[tuple[str, int], int] | None
    """Worker counts by client name and database, or None if clients cannot be listed."""
    db: int = 0
    """The connection's database number."""
    pauses: Mapping[Queue, str] = {}
    """Who paused each queue and why, for pauses made by Sturdis."""
    unreadable: int = 0
    """Number of candidate queues that the user lacks permission to read."""
    coverage: SearchCoverage = SearchCoverage()
    started_ms: Mapping[Queue, int] = {}
    """Start time of each queue's oldest active job, as Unix time in milliseconds."""
    duplicates: Mapping[Queue, int] = {}
    """The adds that were rejected as duplicates since the previous snapshot."""


def build_rows(
    sight: QueueStatsSnapshot, before: QueueStatsSnapshot | None = None
) -> list[QueueRow]:
    """Build the table rows, most urgent first.

    Args:
        sight: The current snapshot.
        before: The previous snapshot, used to compute rates.
    """
    previous_stats = {} if before is None else before.figures
    seconds = 0.0 if before is None else sight.at - before.at
    unsorted = [
        _build_row(sight, stats, previous_stats.get(stats.queue), seconds)
        for stats in sight.figures.values()
    ]
    return sorted(unsorted, key=_urgency_sort_key)


def _urgency_sort_key(row: QueueRow) -> tuple[int, int, int, int, str, str]:
    urgency = URGENCY_ORDER.index(row.state)
    affected_jobs = row.failed_lately if row.state == "failing" else row.waiting
    return urgency, -affected_jobs, -row.active, -row.failed, row.queue.prefix, row.queue.name


def _build_row(
    snapshot: QueueStatsSnapshot,
    stats: QueueStats,
    previous_stats: QueueStats | None,
    seconds: float,
) -> QueueRow:
    counts = stats.counts
    added = finished = None
    if previous_stats is not None and seconds > 0:
        new_jobs = max(0, stats.counter - previous_stats.counter)
        new_jobs -= snapshot.duplicates.get(stats.queue, 0)
        finished_count = (
            new_jobs - count_unfinished(counts) + count_unfinished(previous_stats.counts)
        )
        added = new_jobs / seconds
        finished = max(0, finished_count) / seconds
    return QueueRow(
        stats.queue,
        waiting=_count_waiting(stats),
        active=counts.get("active", 0),
        delayed=max(0, counts.get("delayed", 0) - stats.due),
        failed=counts.get("failed", 0),
        failed_lately=stats.failed,
        oldest=max(0, snapshot.now_ms - stats.added_ms) / 1000 if stats.added_ms else 0.0,
        added=added,
        finished=finished,
        workers=_count_workers(snapshot, stats.queue),
        is_paused=stats.is_paused,
        pause=snapshot.pauses.get(stats.queue, ""),
        running=max(0, snapshot.now_ms - snapshot.started_ms.get(stats.queue, snapshot.now_ms))
        / 1000,
        parents=counts.get("waiting-children", 0),
    )


def _count_waiting(stats: QueueStats) -> int:
    return (
        sum(stats.counts.get(state, 0) for state in ("waiting", "paused", "prioritized"))
        + stats.due
    )


def _count_workers(snapshot: QueueStatsSnapshot, queue: Queue) -> int | None:
    """Return the number of connected workers.

    Return None if connections cannot be listed, or if only unnamed workers were found.
    """
    if snapshot.workers is None:
        return None
    db = snapshot.db if queue.db is None else queue.db
    named_count = sum(snapshot.workers.get((name, db), 0) for name in queue.worker_names)
    return named_count or (None if snapshot.workers.get(("", db)) else 0)


def abbreviate_names(names: Sequence[str], limit: int) -> list[str]:
    """Shorten names to `limit` characters, unless that would make two of them equal."""
    head = (limit - 1) // 2
    tail = limit - 1 - head
    short = [name if len(name) <= limit else f"{name[:head]}…{name[-tail:]}" for name in names]
    return short if len(set(short)) == len(set(names)) else [*names]


def sum_columns(found: Sequence[QueueRow]) -> dict[str, int]:
    """Return the job totals for each column, across all queues."""
    return {
        name: sum(getattr(row, name) for row in found)
        for name in ("waiting", "active", "delayed", "failed")
    }
