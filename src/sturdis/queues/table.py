"""Decides what the table of queues says, and which queues need a look first."""

from collections.abc import Mapping, Sequence

from msgspec import Struct

from sturdis.bullmq.coverage import Coverage
from sturdis.bullmq.queues import Queue, QueueFigures, unfinished

SLOW_SECONDS = 60
"""Age of the next job from which a queue is behind, if its workers do run."""


class Row(Struct, frozen=True):
    """A queue in the table."""

    queue: Queue
    waiting: int
    """Jobs that a worker could fetch, or could if the queue were not paused."""
    active: int
    delayed: int
    """Those that are not due."""
    failed: int
    failed_lately: int
    """Jobs that failed within the last 10 minutes, and are kept."""
    oldest: float
    """Seconds since the next waiting job was added; 0: none waits."""
    added: float | None
    """Jobs added per second; None: not known yet."""
    finished: float | None
    """Jobs that ended or were removed, per second."""
    workers: int | None
    """Connected workers; None: they are not visible."""
    is_paused: bool = False
    pause: str = ""
    """Who paused it and why, if it was Sturdis."""
    running: float = 0.0
    """Seconds since the oldest active job was started; 0: none is active."""
    parents: int = 0
    """Parents of flows that wait for their children."""

    @property
    def state(self) -> str:
        """What needs a look, in a word or two; empty: nothing."""
        if self.is_paused:
            return "paused"
        if self.waiting and not self.active and self.workers == 0:
            return "no workers"
        if self.failed_lately:
            return "failing"
        return "behind" if self.oldest >= SLOW_SECONDS else ""


ORDER = ("no workers", "failing", "paused", "behind", "")
"""States of a row, those first that need a look first."""


class Sight(Struct, frozen=True):
    """All queues at one moment."""

    at: float
    """Seconds, by the monotonic clock."""
    now_ms: int
    """Unix time."""
    figures: Mapping[Queue, QueueFigures]
    workers: Mapping[tuple[str, int], int] | None
    """Connections by name and database; None: they are not visible."""
    db: int = 0
    """The database of the connection."""
    pauses: Mapping[Queue, str] = {}
    """Who paused queues, and why, as far as Sturdis did it."""
    unreadable: int = 0
    """Names that may be those of queues, whose keys the user may not read."""
    coverage: Coverage = Coverage()
    started_ms: Mapping[Queue, int] = {}
    """When the oldest active job of each queue was started, Unix time."""


def rows(sight: Sight, before: Sight | None = None) -> list[Row]:
    """Return the rows of the table, the queue that needs a look most first.

    Args:
        sight: The queues.
        before: The same at an earlier moment, for the rates.
    """
    earlier = {} if before is None else before.figures
    seconds = 0.0 if before is None else sight.at - before.at
    found = [_row(sight, one, earlier.get(one.queue), seconds) for one in sight.figures.values()]
    return sorted(found, key=_rank)


def _rank(row: Row) -> tuple[int, int, int, int, str, str]:
    place = ORDER.index(row.state)
    matters = row.failed_lately if row.state == "failing" else row.waiting
    return place, -matters, -row.active, -row.failed, row.queue.prefix, row.queue.name


def _row(sight: Sight, one: QueueFigures, earlier: QueueFigures | None, seconds: float) -> Row:
    counts = one.counts
    added = finished = None
    if earlier is not None and seconds > 0:
        more = max(0, one.counter - earlier.counter)
        ended = more - unfinished(counts) + unfinished(earlier.counts)
        added, finished = more / seconds, max(0, ended) / seconds
    return Row(
        one.queue,
        waiting=_waiting(one),
        active=counts.get("active", 0),
        delayed=max(0, counts.get("delayed", 0) - one.due),
        failed=counts.get("failed", 0),
        failed_lately=one.failed,
        oldest=max(0, sight.now_ms - one.added_ms) / 1000 if one.added_ms else 0.0,
        added=added,
        finished=finished,
        workers=_workers(sight, one.queue),
        is_paused=one.is_paused,
        pause=sight.pauses.get(one.queue, ""),
        running=max(0, sight.now_ms - sight.started_ms.get(one.queue, sight.now_ms)) / 1000,
        parents=counts.get("waiting-children", 0),
    )


def _waiting(one: QueueFigures) -> int:
    return sum(one.counts.get(state, 0) for state in ("waiting", "paused", "prioritized")) + one.due


def _workers(sight: Sight, queue: Queue) -> int | None:
    """Return the number of connected workers; None: not visible, or some have no name."""
    if sight.workers is None:
        return None
    db = sight.db if queue.db is None else queue.db
    found = sum(sight.workers.get((name, db), 0) for name in queue.worker_names)
    return found or (None if sight.workers.get(("", db)) else 0)


def abbreviated(names: Sequence[str], most: int) -> list[str]:
    """Return names cut in the middle to `most` characters; whole, if two would then look alike."""
    head = (most - 1) // 2
    tail = most - 1 - head
    short = [name if len(name) <= most else f"{name[:head]}…{name[-tail:]}" for name in names]
    return short if len(set(short)) == len(set(names)) else [*names]


def total(found: Sequence[Row]) -> dict[str, int]:
    """Return the jobs of all queues together, by column."""
    return {
        name: sum(getattr(row, name) for row in found)
        for name in ("waiting", "active", "delayed", "failed")
    }
