"""Learns when the jobs of a queue arrive, and how long they wait.

Each class is updated incrementally, has a bounded size, and is stored as JSON. Times are Unix
seconds by the server's clock. `every` is the interval between rounds, in seconds.
"""

from statistics import median

from msgspec import Struct

from sturdis.health.doctor.history import DAY, FEW

REMEMBERED_DAYS = 15

STEADY_JOBS = 30
"""The jobs that a producer must have added before its silence is unusual."""

PEAK_GROWTH = 1.5
"""How far the peak waits of recent days are trusted beyond those of earlier days."""

MAX_SLOTS = 20
"""The usual wait and throughput are those of the last 20 round-long intervals that had jobs."""


def late_seconds(every: float) -> float:
    """Return the wait from which a job counts as late: ten rounds, but 1 to 10 minutes."""
    return min(600, max(60, 10 * every))


def keep_highest(by_day: dict[int, float], at: float, value: float) -> None:
    """Record a day's highest value, and forget the days that are too old."""
    day = int(at // DAY)
    if value > by_day.get(day, 0):
        by_day[day] = value
        for old in [old for old in by_day if old <= day - REMEMBERED_DAYS]:
            del by_day[old]


class Arrivals(Struct, omit_defaults=True):
    """When producers add jobs to a queue. Jobs from schedulers do not count."""

    last: float = 0
    """When the last job was added; initially, when counting began."""
    jobs: int = 0
    gaps: dict[int, float] = {}
    """The longest time between two jobs, by day."""

    def add(self, at: float) -> None:
        """Count a job."""
        keep_highest(self.gaps, at, at - self.last)
        self.last = max(self.last, at)
        self.jobs += 1

    def is_quiet(self, now: float, every: float) -> bool:
        """Return whether no job has come for twice as long as ever lately; for two days."""
        least = max(FEW * late_seconds(every), 2 * max(self.gaps.values(), default=0))
        return self.jobs >= STEADY_JOBS and least <= now - self.last < least + 2 * DAY


class Backlog(Struct):
    """A period in which the next job of a queue has always waited longer than a moment."""

    since: float
    longest_wait: float = 0
    most_jobs: int = 0
    growths: int = 0
    """The rounds in which it was longer than ever."""
    last_growth: float = 0
    counted_since: float = 0
    fetched: int = 0
    """The jobs that workers have fetched since `counted_since`."""
    is_late: bool = False
    """Whether it is part of an incident."""
    is_explained: bool = False
    """Whether it built up while the queue was stopped."""
    last_late: float = 0
    """The last round in which it grew, or its next job was late."""

    def explain(self, now: float) -> None:
        """Note that the queue is stopped, so that only what follows is judged."""
        self.is_explained = True
        self.counted_since = now
        self.fetched = 0
        self.growths = 0
        self.last_late = now


class Waits(Struct, omit_defaults=True):
    """How long the jobs of a queue wait for a worker."""

    slots: list[tuple[int, int, float]] = []
    """For each recent round-long interval with jobs: its index, job count and total wait."""
    usual: float | None = None
    """The median of their mean waits when the last backlog began; None if there was none."""
    usual_jobs: float = 0
    """The jobs that were fetched in a round, on average, before the last backlog began."""
    last_fetch: float = 0
    backlog: Backlog | None = None
    peaks: dict[int, float] = {}
    """The longest wait in a backlog that ended without being an incident, by day."""
    last_incident: float = 0
    """The last round in which a backlog was part of an incident."""

    @property
    def usual_peak(self) -> float:
        """The longest wait that has done no harm lately, as behind a nightly batch."""
        peaks = [self.peaks[day] for day in sorted(self.peaks)]
        # A wait that grows a little every day must not keep raising its own limit.
        older_half = peaks[: (len(peaks) + 1) // 2]
        return min(max(peaks, default=0), PEAK_GROWTH * max(older_half, default=0))

    def add(self, at: float, seconds: float | None, every: float) -> None:
        """Count a job that was fetched, with its wait if that is known."""
        self.last_fetch = at
        if self.backlog:
            self.backlog.fetched += 1
        elif seconds is not None:
            number = int(at // every)
            jobs = 0
            total = 0.0
            if self.slots and self.slots[-1][0] == number:
                _number, jobs, total = self.slots.pop()
            self.slots.append((number, jobs + 1, total + seconds))
            del self.slots[:-MAX_SLOTS]

    def advance(self, now: float, wait: float, waiting: int, every: float) -> None:
        """Update the backlog after a round in which the next of some jobs had waited so long."""
        if waiting and not wait:  # the next job has gone before its age could be read
            return
        late = late_seconds(every)
        backlog = self.backlog
        # Some queues are never empty, so a backlog also ends once no job was late for a while.
        has_settled = backlog and wait < late and now - backlog.last_late > FEW * late
        if wait <= late / 10 or has_settled:
            # Only a harmless backlog may raise the usual peak.
            if backlog and not (backlog.is_late or backlog.is_explained):
                keep_highest(self.peaks, now, backlog.longest_wait)
            self.backlog = None
            return
        if backlog is None:
            backlog = self.backlog = Backlog(now - wait, last_late=now)
            if self.slots:
                rounds = now / every - self.slots[0][0]
                self.usual = median(total / jobs for _number, jobs, total in self.slots)
                self.usual_jobs = sum(jobs for _number, jobs, _total in self.slots) / max(1, rounds)
        backlog.counted_since = backlog.counted_since or now
        backlog.longest_wait = max(backlog.longest_wait, wait)
        if wait >= late:
            backlog.last_late = now
        if waiting > backlog.most_jobs:
            backlog.most_jobs = waiting
            backlog.last_growth = now
            backlog.growths += 1
            backlog.last_late = now
