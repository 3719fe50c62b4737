"""Builds the rows of the table of queues, and sorts them by urgency."""

from collections.abc import Mapping, Sequence

from msgspec import Struct

from sturdis.model.bullmq.coverage import Coverage
from sturdis.model.bullmq.queues import Queue, QueueFigures, unfinished

SLOW_SECONDS = 60
"""A queue counts as `behind` once its next waiting job is this old."""


class Row(Struct, frozen=True):
    """A queue in the table."""

    queue: Queue
    waiting: int
    """Jobs that a worker could fetch, or could if the queue were not paused."""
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
    """Jobs that ended or were removed, per second."""
    workers: int | None
    """Number of connected workers, or None if unknown."""
    is_paused: bool = False
    pause: str = ""
    """Who paused the queue and why, if it was paused through Sturdis."""
    running: float = 0.0
    """Seconds since the oldest active job started, or 0 if no jobs are active."""
    parents: int = 0
    """Parents of flows that wait for their children."""

    @property
    def state(self) -> str:
        """A short label for the queue's problem; empty if there is none."""
        if self.is_paused:
            return "paused"
        if self.waiting and not self.active and self.workers == 0:
            return "no workers"
        if self.failed_lately:
            return "failing"
        return "behind" if self.oldest >= SLOW_SECONDS else ""


ORDER = ("no workers", "failing", "paused", "behind", "")
"""The values of `Row.state`, the most urgent first."""


class Sight(Struct, frozen=True):
    """Statistics for all queues at a point in time."""

    at: float
    """Monotonic clock time, in seconds."""
    now_ms: int
    """Unix time."""
    figures: Mapping[Queue, QueueFigures]
    workers: Mapping[tuple[str, int], int] | None
    """Number of workers by client name and database; None if connections cannot be listed."""
    db: int = 0
    """The database of the connection."""
    pauses: Mapping[Queue, str] = {}
    """Who paused each queue and why, for pauses made by Sturdis."""
    unreadable: int = 0
    """Number of candidate queues whose keys the user may not read."""
    coverage: Coverage = Coverage()
    started_ms: Mapping[Queue, int] = {}
    """When the oldest active job of each queue was started, Unix time."""


def rows(sight: Sight, before: Sight | None = None) -> list[Row]:
    """Return the rows of the table, the most urgent first.

    Args:
        sight: The queues.
        before: An earlier reading, from which the rates are computed.
    """
    previous_stats = {} if before is None else before.figures
    seconds = 0.0 if before is None else sight.at - before.at
    unsorted = [
        _row(sight, stats, previous_stats.get(stats.queue), seconds)
        for stats in sight.figures.values()
    ]
    return sorted(unsorted, key=_rank)


def _rank(row: Row) -> tuple[int, int, int, int, str, str]:
    urgency = ORDER.index(row.state)
    affected_jobs = row.failed_lately if row.state == "failing" else row.waiting
    return urgency, -affected_jobs, -row.active, -row.failed, row.queue.prefix, row.queue.name


def _row(
    snapshot: Sight, stats: QueueFigures, previous_stats: QueueFigures | None, seconds: float
) -> Row:
    counts = stats.counts
    added = finished = None
    if previous_stats is not None and seconds > 0:
        new_jobs = max(0, stats.counter - previous_stats.counter)
        finished_count = new_jobs - unfinished(counts) + unfinished(previous_stats.counts)
        added, finished = new_jobs / seconds, max(0, finished_count) / seconds
    return Row(
        stats.queue,
        waiting=_waiting(stats),
        active=counts.get("active", 0),
        delayed=max(0, counts.get("delayed", 0) - stats.due),
        failed=counts.get("failed", 0),
        failed_lately=stats.failed,
        oldest=max(0, snapshot.now_ms - stats.added_ms) / 1000 if stats.added_ms else 0.0,
        added=added,
        finished=finished,
        workers=_workers(snapshot, stats.queue),
        is_paused=stats.is_paused,
        pause=snapshot.pauses.get(stats.queue, ""),
        running=max(0, snapshot.now_ms - snapshot.started_ms.get(stats.queue, snapshot.now_ms))
        / 1000,
        parents=counts.get("waiting-children", 0),
    )


def _waiting(stats: QueueFigures) -> int:
    return (
        sum(stats.counts.get(state, 0) for state in ("waiting", "paused", "prioritized"))
        + stats.due
    )


def _workers(snapshot: Sight, queue: Queue) -> int | None:
    """Return the number of connected workers.

    Return None if connections cannot be listed, or if only unnamed workers were found.
    """
    if snapshot.workers is None:
        return None
    db = snapshot.db if queue.db is None else queue.db
    named_count = sum(snapshot.workers.get((name, db), 0) for name in queue.worker_names)
    return named_count or (None if snapshot.workers.get(("", db)) else 0)


def abbreviated(names: Sequence[str], most: int) -> list[str]:
    """Shorten names to `most` characters, unless that would make two of them equal."""
    head = (most - 1) // 2
    tail = most - 1 - head
    short = [name if len(name) <= most else f"{name[:head]}…{name[-tail:]}" for name in names]
    return short if len(set(short)) == len(set(names)) else [*names]


def total(found: Sequence[Row]) -> dict[str, int]:
    """Return the job totals for each column, across all queues."""
    return {
        name: sum(getattr(row, name) for row in found)
        for name in ("waiting", "active", "delayed", "failed")
    }
