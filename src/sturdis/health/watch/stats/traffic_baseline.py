"""Learns a queue's normal job arrival pattern and wait times.

Each class is updated incrementally, has a bounded size, and is stored as JSON. Timestamps are in
Unix seconds, according to the server's clock. `every` is the check interval in seconds.
"""

from statistics import median

from msgspec import Struct

from sturdis.health.doctor.history import DAY, MIN_PATTERN_JOBS

HISTORY_DAYS = 15

MIN_PRODUCER_JOBS = 30
"""The number of jobs that a producer must add before inactivity counts as unusual."""

MAX_PEAK_GROWTH_FACTOR = 1.5
"""The maximum factor by which recent days can raise the usual peak wait."""

MAX_SLOTS = 20
"""The number of recent non-empty check intervals used for the usual wait and throughput."""


def get_late_threshold(every: float) -> float:
    """Return the seconds until a job counts as late: ten intervals, clamped to 60-600."""
    return min(600, max(60, 10 * every))


def record_daily_peak(by_day: dict[int, float], at: float, value: float) -> None:
    """Update the day's peak value and discard expired days."""
    day = int(at // DAY)
    if value > by_day.get(day, 0):
        by_day[day] = value
        _discard_expired_days(by_day, at)


def _discard_expired_days(by_day: dict[int, float], now: float) -> None:
    for day in [day for day in by_day if day <= now // DAY - HISTORY_DAYS]:
        del by_day[day]


class ArrivalStats(Struct, omit_defaults=True):
    """Job arrival statistics for a queue, excluding scheduled jobs."""

    last: float = 0
    """When the last job was added. Initialized to the time tracking started."""
    jobs: int = 0
    gaps: dict[int, float] = {}
    """The longest gap between jobs for each day."""

    def add(self, at: float) -> None:
        """Record a job arrival."""
        record_daily_peak(self.gaps, at, at - self.last)
        self.last = max(self.last, at)
        self.jobs += 1

    def is_quiet(self, now: float, every: float) -> bool:
        """Return whether no job has arrived for twice the longest recent gap.

        This stays true for at most two days.
        """
        threshold = max(
            MIN_PATTERN_JOBS * get_late_threshold(every), 2 * max(self.gaps.values(), default=0)
        )
        return self.jobs >= MIN_PRODUCER_JOBS and threshold <= now - self.last < threshold + 2 * DAY


class Backlog(Struct):
    """A period in which a queue's next job has continuously had a significant wait."""

    since: float
    longest_wait: float = 0
    most_jobs: int = 0
    growths: int = 0
    """The number of checks in which the backlog reached a new peak."""
    last_growth: float = 0
    counted_since: float = 0
    fetched: int = 0
    """Number of jobs fetched by workers since `counted_since`."""
    is_late: bool = False
    """Whether the backlog is part of an incident."""
    is_explained: bool = False
    """Whether the backlog built up while the queue was stopped."""
    last_late: float = 0
    """Time of the last check at which the backlog grew or its next job was late."""

    def mark_queue_stopped(self, now: float) -> None:
        """Record that the queue is stopped, so that only later activity is evaluated."""
        self.is_explained = True
        self.counted_since = now
        self.fetched = 0
        self.growths = 0
        self.last_late = now


class WaitStats(Struct, omit_defaults=True):
    """Statistics on how long a queue's jobs wait for a worker."""

    slots: list[tuple[int, int, float]] = []
    """(index, job count, total wait) for each recent check interval that had jobs."""
    usual: float | None = None
    """The median per-interval wait before the last backlog, or None if there has been none."""
    usual_jobs: float = 0
    """Average number of jobs fetched per check before the last backlog started."""
    last_fetch: float = 0
    backlog: Backlog | None = None
    peaks: dict[int, float] = {}
    """The longest wait for each day, counting only backlogs that cleared without an incident."""
    last_incident: float = 0
    """Time of the last check at which a backlog was part of an incident."""

    @property
    def usual_peak(self) -> float:
        """The longest recent wait that was not an incident, such as during a nightly batch."""
        peaks = [self.peaks[day] for day in sorted(self.peaks)]
        # A wait that grows a little every day must not keep raising its own limit.
        older_half = peaks[: (len(peaks) + 1) // 2]
        return min(max(peaks, default=0), MAX_PEAK_GROWTH_FACTOR * max(older_half, default=0))

    def add(self, at: float, seconds: float | None, every: float) -> None:
        """Record a fetched job and its wait time, if known."""
        self.last_fetch = at
        if self.backlog:
            self.backlog.fetched += 1
        elif seconds is not None:
            slot_index = int(at // every)
            jobs = 0
            total = 0.0
            if self.slots and self.slots[-1][0] == slot_index:
                _number, jobs, total = self.slots.pop()
            self.slots.append((slot_index, jobs + 1, total + seconds))
            del self.slots[:-MAX_SLOTS]

    def advance(self, now: float, wait: float, waiting: int, every: float) -> None:
        """Update the backlog from the next job's wait time and the number of waiting jobs."""
        _discard_expired_days(self.peaks, now)  # a queue that keeps up records no new peak
        if waiting and not wait:  # the next job was gone before its age could be read
            return
        late_threshold = get_late_threshold(every)
        backlog = self.backlog
        # Some queues are never empty, so a backlog also ends once no job was late for a while.
        has_settled = (
            backlog
            and wait < late_threshold
            and now - backlog.last_late > MIN_PATTERN_JOBS * late_threshold
        )
        if wait <= late_threshold / 10 or has_settled:
            # Only a harmless backlog may raise the usual peak.
            if backlog and not (backlog.is_late or backlog.is_explained):
                record_daily_peak(self.peaks, now, backlog.longest_wait)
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
        if wait >= late_threshold:
            backlog.last_late = now
        if waiting > backlog.most_jobs:
            backlog.most_jobs = waiting
            backlog.last_growth = now
            backlog.growths += 1
            backlog.last_late = now
