"""What is usual for jobs, producers and workers, and when they depart from it.

Each class learns from what it is shown, keeps a fixed amount, and is stored as it is. Times are
seconds since the epoch by the server's clock. `every` is the time between two rounds.
"""

from collections.abc import Mapping
from statistics import median

from msgspec import Struct

from sturdis.doctor.judge.outcomes import DAY, FEW, HOUR
from sturdis.watch.activity import JobFigures

FALSE_ALARM_SECONDS = 90 * DAY
"""Failures in a row are news if chance would bring so many less than once in this time."""

RARE_SECONDS = 600
"""Time between two runs from which one success ends a series of failures."""

REMEMBERED_RUNS = 1_000
"""About how many runs make up what is usual."""

LATEST_DURATIONS, FEWEST_DURATIONS, SLOW_FACTOR = 5, 20, 2
"""Jobs are slow if the median of the latest is this many times what at least so many took."""


class Failing(Struct):
    """A time in which jobs fail far more often than usual."""

    since: float
    failed: int
    completed: int = 0
    completed_in_a_row: int = 0
    retried: int = 0
    """Those of `failed` that were given another run."""
    is_unwatched: bool = False
    """Whether some failed while `watch` was away."""


class Runs(Struct, omit_defaults=True):
    """The runs of a queue, a job name or a scheduler."""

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
    """When the latest `failing` began, also after its end."""
    waits: int = 0
    wait: float = 0
    durations: int = 0
    duration: float = 0
    latest_durations: list[float] = []

    @property
    def last_run(self) -> float:
        """When a job last finished; 0: none has."""
        return max(self.last_completed or 0, self.last_failed or 0)

    @property
    def failure_share(self) -> float:
        """The share of jobs that usually fails."""
        return self.usual_failures / self.usual_runs if self.usual_runs else 0.0

    @property
    def failure_interval(self) -> float:
        """The mean time between the failures of `failing`."""
        if self.failing is None:
            return 0.0
        return ((self.last_failed or 0) - self.failing.since) / (self.failing.failed - 1)

    @property
    def slow_duration(self) -> float | None:
        """How long jobs take now, if that is far longer than usual."""
        if self.durations < FEWEST_DURATIONS:
            return None
        latest = median(self.latest_durations)
        return latest if latest >= SLOW_FACTOR * self.duration else None

    def fail(self, at: float) -> None:
        """Count a job that failed for good."""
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
        """Count a job that completed."""
        self.completed += 1
        self.last_completed = at
        if failing := self.failing:
            failing.completed += 1
            failing.completed_in_a_row += 1
            between = failing.completed - failing.completed_in_a_row
            is_rare = not between and self.failure_interval >= RARE_SECONDS
            # If every other job fails, a few successes in a row are no cure.
            needed = 1 if is_rare else FEW * (1 + FEW * between // failing.failed)
            if failing.completed_in_a_row >= needed or failing.retried >= failing.failed:
                if between:  # an outage says nothing of what is usual
                    self._learn(failing.completed + failing.failed, failing.failed)
                self.failing = None
        else:
            self._learn(self.failed_in_a_row + 1, self.failed_in_a_row)
        self.failed_in_a_row = 0

    def retry(self, failed_at: float) -> None:
        """Count that a job which failed at some time was given another run."""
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
        """Count the duration of a job. While jobs are slow, it takes far more to become usual."""
        self.latest_durations = [*self.latest_durations, seconds][-LATEST_DURATIONS:]
        is_unusual = self.durations >= FEWEST_DURATIONS and seconds >= SLOW_FACTOR * self.duration
        self.durations += 1
        weight = REMEMBERED_RUNS if is_unusual else min(self.durations, REMEMBERED_RUNS)
        self.duration += (seconds - self.duration) / weight

    def figures(self) -> JobFigures:
        """Return its figures, which no longer change."""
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
"""The fewest jobs and rounds of a steady producer."""

SILENT_ROUNDS, SILENT_FACTOR = 5, 10
"""A silence is a pause after so many rounds, and this many times the longest gap between jobs."""

PAUSE_FACTOR = 4
"""How many times as long as its longest pause a producer must have run: a week is no 4 weekends."""

REMEMBERED_DAYS = 15


class Arrivals(Struct, omit_defaults=True):
    """The jobs that producers add to a queue, without those of schedulers."""

    last: float = 0
    """When the last one was added, or else when the counting began."""
    first: float = 0
    """When the first one since the last pause was added."""
    jobs: int = 0
    """Since then."""
    gaps: dict[int, float] = {}
    """The longest time between two jobs, by day."""
    pauses: dict[int, float] = {}
    """The longest pause, by day."""

    def add(self, at: float, every: float) -> None:
        """Count a job."""
        gap = at - self.last
        if not self.jobs or (self.jobs >= STEADY_JOBS and gap >= self._pause_from(every)):
            _keep_longest(self.pauses, at, gap)
            self.first, self.jobs = at, 0
        else:
            _keep_longest(self.gaps, at, gap)
        self.jobs += 1
        self.last = max(self.last, at)

    def has_stopped(self, now: float, every: float) -> bool:
        """Return whether jobs used to come steadily, and no longer do."""
        longest_pause = max(self.pauses.values(), default=0)
        span = max(STEADY_ROUNDS * every, self._pause_from(every), PAUSE_FACTOR * longest_pause)
        is_steady = self.jobs >= STEADY_JOBS and self.last - self.first >= span
        return is_steady and now - self.last >= self._pause_from(every)

    def _pause_from(self, every: float) -> float:
        return max(SILENT_ROUNDS * every, SILENT_FACTOR * max(self.gaps.values(), default=0))


def _keep_longest(by_day: dict[int, float], at: float, seconds: float) -> None:
    day = int(at // DAY)
    if seconds > by_day.get(day, 0):
        by_day[day] = seconds
        for old in [old for old in by_day if old <= day - REMEMBERED_DAYS]:
            del by_day[old]


LATE_ROUNDS, LATE_SECONDS, LATE_FACTOR = 5, 15, 10
"""A job is late after so many rounds and seconds, and this many times the usual wait."""

FEWEST_SLOTS, MOST_SLOTS = 5, 20
"""How many rounds with jobs make up the usual wait."""


class Backlog(Struct):
    """A time in which a queue's next job has always waited longer than is normal."""

    since: float
    longest_wait: float = 0
    rounds_with_arrivals: int = 0
    is_late: bool = False
    is_explained: bool = False
    """Whether it built up during another problem, such as a lack of workers."""


class Waits(Struct, omit_defaults=True):
    """How long the jobs of a queue wait for a worker."""

    slots: list[tuple[int, int, float]] = []
    """Number, jobs and sum of their waits, of each of the last round-long times that had jobs."""
    usual: float | None = None
    """The median of their means, from before any backlog."""
    usual_jobs: float = 0
    """The median of their jobs."""
    burst: int = 0
    """The most jobs that arrived within the time of a round since the queue was last empty."""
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
        del self.slots[:-MOST_SLOTS]

    def advance(self, now: float, wait: float, arrived: int, every: float) -> None:
        """Take in a round, in which the next job has waited for `wait` seconds."""
        self.burst = max(self.burst, arrived) if wait else 0
        if wait > max(shortest_late_wait(every) / LATE_ROUNDS, FEW * (self.usual or 0)):
            self.backlog = self.backlog or Backlog(now - wait)
            self.backlog.longest_wait = max(self.backlog.longest_wait, wait)
            self.backlog.rounds_with_arrivals += arrived > 0
            # A batch that holds up no other job makes nobody late.
            if self.backlog.rounds_with_arrivals >= FEW and wait >= self._late_from(now, every):
                self.backlog.is_late = True
            return
        if self.backlog and not self.backlog.is_explained:
            _keep_longest(self.peaks, now, self.backlog.longest_wait)
            self.last_peak = now
        self.backlog = None
        if len(self.slots) >= FEWEST_SLOTS:
            self.usual = median(total / jobs for _number, jobs, total in self.slots)
            self.usual_jobs = median(jobs for _number, jobs, _total in self.slots)

    def _late_from(self, now: float, every: float) -> float:
        if self.usual is None:
            return float("inf")
        # What happens every night is usual; what happened an hour ago is still a problem.
        lately = int(self.last_peak // DAY) if now - self.last_peak < 12 * HOUR else None
        peak = max((wait for day, wait in self.peaks.items() if day != lately), default=0)
        return max(shortest_late_wait(every), LATE_FACTOR * self.usual, 2 * peak)


def shortest_late_wait(every: float) -> float:
    """Return the wait below which no job is late, unless the team says so."""
    return max(LATE_ROUNDS * every, LATE_SECONDS)


LOOP_ROUNDS, LOOP_SECONDS = 10, 600
"""The time within which workers must end again and again; the longer of the two."""

CALM_ROUNDS, CALM_SECONDS = 3, 20
"""How long workers must last after a crash loop."""


class Lives(Struct, omit_defaults=True):
    """The comings and goings of a queue's workers."""

    workers: dict[str, bool] = {}
    """By address, whether it came after another one had ended."""
    last_end: float = 0
    last_restart: float = 0
    short_lives: list[float] = []
    """The recent rounds in which a worker had ended that had only just replaced another."""
    stalls: list[float] = []
    """The recent checks that found stalled jobs."""
    last_abandoned: float = 0
    """The last sign that a worker ended in the middle of a job."""
    looping_since: float | None = None
    last_loop: float = 0
    """The last round of a crash loop."""
    orphan_start: float | None = None
    """When the job began that seemed to have no worker in the last round."""

    def stall(self, at: float) -> None:
        """Count a stalled job."""
        self.last_abandoned = max(self.last_abandoned, at)
        if not self.stalls or at - self.stalls[-1] >= 1:
            self.stalls = [*self.stalls, at][-FEW:]

    def advance(
        self, now: float, ages: Mapping[str, int], every: float, *, has_fetched: bool
    ) -> None:
        """Take in a round with the ages of the connected workers, by address."""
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
        """End a crash loop if workers have lasted, and have completed a job since the last end."""
        lives = len(self.short_lives)
        life = (self.last_end - self.short_lives[0]) / (lives - 1) if lives > 1 else 0
        calm = max(CALM_ROUNDS * every, CALM_SECONDS, 2 * life)
        is_calm = now - max(self.last_end, self.last_abandoned) >= calm
        # Workers that start on demand go on ending, but leave no job behind.
        is_graceful = now - self.last_abandoned >= max(LOOP_ROUNDS * every, LOOP_SECONDS)
        has_worked = last_completed > (self.last_abandoned if is_graceful else self.last_end)
        if (
            self.looping_since is not None
            and has_worked
            and (is_graceful or (is_calm and self.workers))
        ):
            self.looping_since, self.short_lives, self.stalls = None, [], []

    def may_be_looping(self, now: float, every: float) -> bool:
        """Return whether the next rounds have to show if a restart was the first of many."""
        patience = max(1.5 * every, CALM_SECONDS)
        return max(now - self.last_restart, now - self.last_abandoned) < patience
