"""Learns the normal behaviour of jobs, producers and workers, and detects departures from it.

Each class is updated incrementally, has a bounded size, and is stored as JSON. Times are Unix
seconds by the server's clock. `every` is the interval between rounds, in seconds.
"""

from collections.abc import Mapping
from statistics import median

from msgspec import Struct

from sturdis.doctor.history import FEW
from sturdis.doctor.judge.outcomes import DAY, HOUR
from sturdis.watch.activity import JobFigures

FALSE_ALARM_SECONDS = 90 * DAY
"""A failure streak is reported if it would occur by chance less than once in this time."""

RARE_SECONDS = 600
"""For jobs that run at least this far apart, a single success ends a failure streak."""

REMEMBERED_RUNS = 1_000
"""The approximate window of the moving averages, in job runs."""

LATEST_DURATIONS, MIN_DURATIONS, SLOW_FACTOR = 5, 20, 2
"""Jobs are slow if the median of the last 5 runs is twice the average of at least 20."""


class Failing(Struct):
    """A period in which jobs fail far more often than usual."""

    since: float
    failed: int
    completed: int = 0
    completed_in_a_row: int = 0
    retried: int = 0
    """How many of the failed jobs were retried."""
    is_unwatched: bool = False
    """Whether some jobs failed while `watch` was not running."""


class Runs(Struct, omit_defaults=True):
    """Outcome and timing statistics of a queue, a job name or a scheduler."""

    completed: int = 0
    failed: int = 0
    removed: int = 0
    last_completed: float | None = None
    last_failed: float | None = None
    usual_runs: float = 0
    usual_failures: float = 0
    failed_in_a_row: int = 0
    first_in_row: float = 0
    failing: Failing | None = None
    failing_since: float | None = None
    """When the latest failure period began. It stays set after that period ends."""
    waits: int = 0
    wait: float = 0
    durations: int = 0
    duration: float = 0
    latest_durations: list[float] = []

    @property
    def last_run(self) -> float:
        """When a job last finished; 0 if none has."""
        return max(self.last_completed or 0, self.last_failed or 0)

    @property
    def failure_share(self) -> float:
        """The share of jobs that usually fails."""
        return self.usual_failures / self.usual_runs if self.usual_runs else 0.0

    @property
    def failure_interval(self) -> float:
        """The mean time between failures in the current failure period; 0 outside one."""
        if self.failing is None:
            return 0.0
        return ((self.last_failed or 0) - self.failing.since) / (self.failing.failed - 1)

    @property
    def slow_duration(self) -> float | None:
        """The median of recent run times if it is far above the average; otherwise None."""
        if self.durations < MIN_DURATIONS:
            return None
        latest = median(self.latest_durations)
        return latest if latest >= SLOW_FACTOR * self.duration else None

    def fail(self, at: float) -> None:
        """Count a job's final failure, and start a failure period if the streak is unlikely."""
        self.failed += 1
        self.last_failed = at
        if not self.failed_in_a_row:
            self.first_in_row = at
        self.failed_in_a_row += 1
        if self.failing:
            self.failing.failed += 1
            self.failing.completed_in_a_row = 0
        elif self.failed_in_a_row >= FEW:
            interval = max(1.0, (at - self.first_in_row) / (self.failed_in_a_row - 1))
            if self.failure_share**self.failed_in_a_row <= interval / FALSE_ALARM_SECONDS:
                self.failing = Failing(self.first_in_row, self.failed_in_a_row)
                self.failing_since = self.first_in_row

    def complete(self, at: float) -> None:
        """Count a completed job, and end the failure period after enough successes."""
        self.completed += 1
        self.last_completed = at
        if failing := self.failing:
            failing.completed += 1
            failing.completed_in_a_row += 1
            interleaved = failing.completed - failing.completed_in_a_row
            is_rare = not interleaved and self.failure_interval >= RARE_SECONDS
            # With intermittent failures, it takes a longer run of successes to show recovery.
            needed = 1 if is_rare else FEW * (1 + FEW * interleaved // failing.failed)
            if failing.completed_in_a_row >= needed or failing.retried >= failing.failed:
                if interleaved:  # a total outage must not raise the usual failure rate
                    self._learn(failing.completed + failing.failed, failing.failed)
                self.failing = None
        else:
            self._learn(self.failed_in_a_row + 1, self.failed_in_a_row)
        self.failed_in_a_row = 0

    def retry(self, failed_at: float) -> None:
        """Count the retry of a job that failed at `failed_at`."""
        if self.failing and failed_at >= self.failing.since:
            self.failing.retried += 1

    def excuse(self) -> None:
        """Forget the current failures, since something else accounts for them."""
        self.failing, self.failed_in_a_row = None, 0

    def waited(self, seconds: float) -> None:
        """Count the wait of a job."""
        self.waits += 1
        self.wait += (seconds - self.wait) / min(self.waits, REMEMBERED_RUNS)

    def ran(self, seconds: float) -> None:
        """Count a job's run time. A slow run gets little weight, so the average stays normal."""
        self.latest_durations = [*self.latest_durations, seconds][-LATEST_DURATIONS:]
        is_unusual = self.durations >= MIN_DURATIONS and seconds >= SLOW_FACTOR * self.duration
        self.durations += 1
        weight = REMEMBERED_RUNS if is_unusual else min(self.durations, REMEMBERED_RUNS)
        self.duration += (seconds - self.duration) / weight

    def figures(self) -> JobFigures:
        """Return an immutable copy of the statistics."""
        return JobFigures(
            self.completed,
            self.failed,
            self.removed,
            self.wait if self.waits else None,
            self.duration if self.durations else None,
            self.last_completed,
            self.last_failed,
            is_failing=self.failing is not None,
        )

    def _learn(self, runs: int, failures: int) -> None:
        kept = min(1.0, REMEMBERED_RUNS / (self.usual_runs + runs))
        self.usual_runs = kept * (self.usual_runs + runs)
        self.usual_failures = kept * (self.usual_failures + failures)


STEADY_JOBS, STEADY_ROUNDS = 30, 10
"""A producer is steady once it has added this many jobs, over this many rounds."""

SILENT_ROUNDS, SILENT_FACTOR = 5, 10
"""A producer has paused after 5 rounds without a job, and 10 times its longest usual gap."""

PAUSE_FACTOR = 4
"""A steady producer has been active for this many times its longest known pause.

So one that rests on weekends is not reported, since a week is shorter than four weekends.
"""

REMEMBERED_DAYS = 15


class Arrivals(Struct, omit_defaults=True):
    """When producers add jobs to a queue. Jobs from schedulers do not count."""

    last: float = 0
    """When the last job was added; initially, when counting began."""
    first: float = 0
    """When the first job after the last pause was added."""
    jobs: int = 0
    """The number of jobs since the last pause."""
    gaps: dict[int, float] = {}
    """The longest time between two jobs, by day."""
    pauses: dict[int, float] = {}
    """The longest pause, by day."""

    def add(self, at: float, every: float) -> None:
        """Count a job."""
        gap = at - self.last
        if not self.jobs or (self.jobs >= STEADY_JOBS and gap >= self._pause_threshold(every)):
            _keep_longest(self.pauses, at, gap)
            self.first, self.jobs = at, 0
        else:
            _keep_longest(self.gaps, at, gap)
        self.jobs += 1
        self.last = max(self.last, at)

    def has_stopped(self, now: float, every: float) -> bool:
        """Return whether jobs used to come steadily, and no longer do."""
        longest_pause = max(self.pauses.values(), default=0)
        span = max(
            STEADY_ROUNDS * every, self._pause_threshold(every), PAUSE_FACTOR * longest_pause
        )
        is_steady = self.jobs >= STEADY_JOBS and self.last - self.first >= span
        return is_steady and now - self.last >= self._pause_threshold(every)

    def _pause_threshold(self, every: float) -> float:
        return max(SILENT_ROUNDS * every, SILENT_FACTOR * max(self.gaps.values(), default=0))


def _keep_longest(by_day: dict[int, float], at: float, seconds: float) -> None:
    day = int(at // DAY)
    if seconds > by_day.get(day, 0):
        by_day[day] = seconds
        for old in [old for old in by_day if old <= day - REMEMBERED_DAYS]:
            del by_day[old]


LATE_ROUNDS, LATE_SECONDS, LATE_FACTOR = 5, 15, 10
"""A job is late once it has waited 5 rounds, 15 seconds, and 10 times the usual wait."""

MIN_SLOTS, MAX_SLOTS = 5, 20
"""The usual wait is computed from between 5 and 20 round-long intervals that had jobs."""


class Backlog(Struct):
    """A period in which a queue's next job has continuously waited longer than normal."""

    since: float
    longest_wait: float = 0
    rounds_with_arrivals: int = 0
    is_late: bool = False
    is_explained: bool = False
    """Whether it built up during another problem, such as a lack of workers."""


class Waits(Struct, omit_defaults=True):
    """How long the jobs of a queue wait for a worker."""

    slots: list[tuple[int, int, float]] = []
    """For each recent round-long interval with jobs: its index, job count and total wait."""
    usual: float | None = None
    """The median of the intervals' mean waits, frozen during a backlog; None until known."""
    usual_jobs: float = 0
    """The median number of jobs fetched per interval."""
    burst: int = 0
    """The most jobs added within one interval since the queue was last empty."""
    backlog: Backlog | None = None
    peaks: dict[int, float] = {}
    """The longest wait of a past backlog, by day."""
    last_peak: float = 0

    @property
    def jobs_a_round(self) -> float:
        """How many jobs workers usually fetch in a round, or else how many they did lately."""
        if self.usual_jobs or not self.slots:
            return self.usual_jobs
        return median(jobs for _number, jobs, _total in self.slots)

    def add(self, at: float, seconds: float, every: float) -> None:
        """Count the wait of a job that was fetched."""
        number, jobs, total = int(at // every), 0, 0.0
        if self.slots and self.slots[-1][0] == number:
            _number, jobs, total = self.slots.pop()
        self.slots.append((number, jobs + 1, total + seconds))
        del self.slots[:-MAX_SLOTS]

    def advance(self, now: float, wait: float, arrived: int, every: float) -> None:
        """Update the backlog after a round in which the next job had waited `wait` seconds."""
        self.burst = max(self.burst, arrived) if wait else 0
        if wait > max(shortest_late_wait(every) / LATE_ROUNDS, FEW * (self.usual or 0)):
            self.backlog = self.backlog or Backlog(now - wait)
            self.backlog.longest_wait = max(self.backlog.longest_wait, wait)
            self.backlog.rounds_with_arrivals += arrived > 0
            # A single bulk batch is harmless unless newer jobs keep arriving behind it.
            if self.backlog.rounds_with_arrivals >= FEW and wait >= self._late_threshold(
                now, every
            ):
                self.backlog.is_late = True
            return
        if self.backlog and not self.backlog.is_explained:
            _keep_longest(self.peaks, now, self.backlog.longest_wait)
            self.last_peak = now
        self.backlog = None
        if len(self.slots) >= MIN_SLOTS:
            self.usual = median(total / jobs for _number, jobs, total in self.slots)
            self.usual_jobs = median(jobs for _number, jobs, _total in self.slots)

    def _late_threshold(self, now: float, every: float) -> float:
        if self.usual is None:
            return float("inf")
        # Peaks of earlier days, such as a nightly batch, count as normal. A peak in the last 12
        # hours does not.
        recent_day = int(self.last_peak // DAY) if now - self.last_peak < 12 * HOUR else None
        peak = max((wait for day, wait in self.peaks.items() if day != recent_day), default=0)
        return max(shortest_late_wait(every), LATE_FACTOR * self.usual, 2 * peak)


def shortest_late_wait(every: float) -> float:
    """Return the minimum wait that counts as late, in seconds, unless `--expect` sets one."""
    return max(LATE_ROUNDS * every, LATE_SECONDS)


LOOP_ROUNDS, LOOP_SECONDS = 10, 600
"""The window in which repeated worker exits count as a crash loop. The longer one applies."""

CALM_ROUNDS, CALM_SECONDS = 3, 20
"""How long workers must stay up before a crash loop is over. The longer one applies."""


class Lives(Struct, omit_defaults=True):
    """Tracks when a queue's workers connect and disconnect, to detect crash loops."""

    workers: dict[str, bool] = {}
    """For each connected worker, by address: whether it recently replaced one that exited."""
    last_end: float = 0
    last_restart: float = 0
    short_lives: list[float] = []
    """The times of recent rounds in which such a replacement had already exited too."""
    stalls: list[float] = []
    """The times at which BullMQ's stalled check recently found jobs."""
    last_abandoned: float = 0
    """When a worker last appeared to exit in the middle of a job."""
    looping_since: float | None = None
    last_loop: float = 0
    """The time of the last round during a crash loop."""
    orphan_start: float | None = None
    """The start time of an active job that seemed to have no worker in the last round."""

    def stall(self, at: float) -> None:
        """Count a stalled job."""
        self.last_abandoned = max(self.last_abandoned, at)
        if not self.stalls or at - self.stalls[-1] >= 1:
            self.stalls = [*self.stalls, at][-FEW:]

    def advance(
        self, now: float, ages: Mapping[str, int], every: float, *, has_fetched: bool
    ) -> None:
        """Update after a round. `ages` has each worker's connection age in seconds, by address."""
        window = max(LOOP_ROUNDS * every, LOOP_SECONDS)
        ended = [came_after for address, came_after in self.workers.items() if address not in ages]
        came_and_went = has_fetched and not ages and not self.workers
        follows_an_end = now - self.last_end < window
        if any(ended) or (came_and_went and follows_an_end):
            self.short_lives.append(now)
        if ended or came_and_went:
            self.last_end, follows_an_end = now, True
        if follows_an_end and (came_and_went or ages.keys() - self.workers.keys()):
            self.last_restart = now
        self.workers = {
            address: self.workers.get(address, follows_an_end) and age < window / 2
            for address, age in ages.items()
        }
        self.short_lives = [at for at in self.short_lives[-LOOP_ROUNDS:] if now - at < window]
        stalls = sum(now - at < window for at in self.stalls)
        repeats = len(self.short_lives) > 1 or (self.short_lives and stalls >= FEW)
        if self.looping_since is None and repeats and self.last_abandoned >= self.short_lives[0]:
            self.looping_since = self.short_lives[0]
        if self.looping_since is not None:
            self.last_loop = now

    def calm_down(self, now: float, last_completed: float, every: float) -> None:
        """End a crash loop once workers have stayed up and completed a job since the last exit."""
        lives = len(self.short_lives)
        life = (self.last_end - self.short_lives[0]) / (lives - 1) if lives > 1 else 0
        calm = max(CALM_ROUNDS * every, CALM_SECONDS, 2 * life)
        is_calm = now - max(self.last_end, self.last_abandoned) >= calm
        # On-demand workers keep exiting, but without abandoning a job.
        is_graceful = now - self.last_abandoned >= max(LOOP_ROUNDS * every, LOOP_SECONDS)
        has_worked = last_completed > (self.last_abandoned if is_graceful else self.last_end)
        is_stable = is_graceful or (is_calm and self.workers)
        if self.looping_since is not None and has_worked and is_stable:
            self.looping_since, self.short_lives, self.stalls = None, [], []

    def may_be_looping(self, now: float, every: float) -> bool:
        """Return whether a worker crashed and restarted too recently to rule out a loop."""
        patience = max(1.5 * every, CALM_SECONDS)
        return max(now - self.last_restart, now - self.last_abandoned) < patience
