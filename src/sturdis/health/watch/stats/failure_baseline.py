"""Counts job outcomes in windows and compares them with a baseline.

A window opens on a failure and stays open while its failure rate is unusually high. If it
accumulates enough failures, it becomes an incident. Otherwise it closes, and its outcomes are then
added to the baseline.

Invariant: the baseline excludes current and past incidents. The exception is a failure rate that
persists for days, which alerting/failing.py accepts as the new baseline. A gradual rise does affect
the baseline, so the baseline is capped based on its long-term average (see long_term.py).

Timestamps are in Unix seconds, according to the server's clock.
"""

from itertools import islice
from math import log, sqrt
from typing import NamedTuple

from msgspec import Struct

from sturdis.health.doctor.history import DAY, HOUR, MIN_PATTERN_JOBS
from sturdis.health.watch.activity import JobStats
from sturdis.health.watch.stats.backoff import FAILURE_BURST_SECONDS, BackoffStats
from sturdis.health.watch.stats.long_term import LongTermAverage


class WindowThresholds(NamedTuple):
    """The thresholds for keeping a failure window open and for treating it as an incident."""

    share: float
    """The minimum failure rate, regardless of the baseline."""
    jobs: int
    occasions: int
    """The number of separate bursts over which `jobs` failures count as an incident."""
    mass: int
    """The number of failures that counts as an incident even in a single burst."""


WINDOW_THRESHOLDS = {
    "most": WindowThresholds(share=0.5, jobs=12, occasions=6, mass=50),
    "many": WindowThresholds(share=0.14, jobs=22, occasions=10, mass=100),
    "some": WindowThresholds(share=0.03, jobs=200, occasions=1, mass=200),
    "new": WindowThresholds(share=0.1, jobs=12, occasions=5, mass=50),
}
"""Thresholds by window name. The `new` window only counts failures with a new error."""

HIGH_BASELINE_FAILURE_RATE = 0.15
NEW_ERROR_SECONDS = 4 * DAY
"""How long an error counts as new if at least 15% of the jobs normally fail.

On such queues, a gradual rise barely affects the total, and the error enters the baseline while it
is still rare. On other queues, the rise shows in the total and this rule would only add false
alerts."""

UNUSUAL_RATE_FACTOR = 3
"""A failure rate is unusual if it is at least this multiple of the baseline."""

MIN_INCIDENT_ODDS = 10_000
"""Minimum likelihood ratio (observed vs. baseline failure rate) for an incident.

If a third of jobs normally fail, the thresholds above are reached by chance every few days."""

MAX_WINDOW_SECONDS = 6 * HOUR
"""The age at which a window closes regardless of its failure rate."""

MIN_FAILURE_STREAK = 5
"""The consecutive failures needed for an incident if they are spread over time."""

MIN_NEW_ERROR_STREAK = 10
"""The consecutive failures needed for an incident if the error is new."""

MIN_LONG_STREAK = 20
"""The consecutive failures needed for an incident if no job succeeds afterwards."""

FALSE_ALARM_SECONDS = 90 * DAY
"""Minimum expected time between false alarms. A failure streak is an incident if it would occur by
chance less often than this."""

RECOVERY_ODDS = 400
"""The likelihood ratio, per failed job, needed to consider an incident over.

It compares the baseline failure rate with the incident's rate. It scales with the number of
failures because a long incident has more chances of a lucky streak."""

RARE_JOB_INTERVAL_SECONDS = 600
"""Minimum interval between runs for a single success to end a failure streak."""

MIN_BASELINE_RUNS = 20
"""The minimum number of runs needed to establish a baseline."""

MAX_BASELINE_RUNS = 1_000
"""The approximate number of recent runs that the baseline covers."""

MIN_LONG_TERM_RUNS = 500
"""The number of runs needed to start a reliable long-term average of the failure rate."""

MIN_LONG_TERM_DURATIONS = 100
"""The number of samples needed to start a long-term average of the run time."""

MIN_INCIDENT_ERROR_RATIO = 0.2
"""Minimum fraction of failures that an error must account for to be part of an incident."""

DOMINANT_ERROR_RATIO = 0.8

MAX_ERRORS = 30
"""The maximum number of distinct errors tracked. Beyond it, no error counts as new."""

DURATION_WINDOW_SIZE = 5
SLOW_FACTOR = 4
"""Slowdown threshold: the ratio of the median of the last 5 runs to the average run time."""


class FailureWindow(Struct):
    """Counts job outcomes, starting at a failure."""

    since: float
    failed: int = 0
    completed: int = 0
    occasions: int = 0
    errors: dict[str, int] = {}
    """Failure counts by error signature."""

    def record_failure(self, error: str) -> None:
        self.failed += 1
        if error not in self.errors and len(self.errors) >= MAX_ERRORS:
            del self.errors[min(self.errors, key=self.errors.__getitem__)]
        self.errors[error] = self.errors.get(error, 0) + 1


class FailureIncident(FailureWindow):
    """A failure window that has escalated to an incident."""

    completed_in_a_row: int = 0
    retried: int = 0
    """How many of the failed jobs were retried."""
    recovery: float = 0
    """The log odds that the failure rate has returned to its baseline."""
    is_over: bool = False

    @property
    def completed_between(self) -> int:
        """The number of jobs that completed between the first and the last failure."""
        return self.completed - self.completed_in_a_row


class Timings(Struct, frozen=True, array_like=True):
    """A snapshot of the `RunStats` timing fields."""

    waits: int = 0
    wait: float = 0
    durations: int = 0
    duration: float = 0


class RunStats(Struct, omit_defaults=True):
    """Outcome and timing statistics of a queue, a job name or a scheduler."""

    completed: int = 0
    failed: int = 0
    last_completed: float | None = None
    last_failed: float | None = None
    usual_runs: float = 0
    usual_failures: float = 0
    errors: dict[str, bool] = {}
    """Maps each error signature to whether it is part of the baseline."""
    first_seen: dict[str, float] = {}
    """When each error first occurred. Only recorded once the baseline is reliable."""
    windows: dict[str, FailureWindow] = {}
    pending: FailureWindow | None = None
    """Outcomes to add to the baseline once all windows have closed."""
    last_occasion: float = 0
    failed_in_a_row: int = 0
    first_in_row: float = 0
    occasions_in_row: int = 0
    usual_occasions: int = 0
    """The largest number of bursts in a failure streak that did not become an incident."""
    is_suspect: bool = False
    """Whether an earlier check saw the same failure streak with a new error."""
    failing: FailureIncident | None = None
    waits: int = 0
    wait: float = 0
    durations: int = 0
    duration: float = 0
    latest_durations: list[float] = []
    long_term_share: LongTermAverage | None = None
    long_term_duration: LongTermAverage | None = None
    healthy_timings: Timings = Timings()
    """Average timings as of the last check with no backlog or incident."""
    backoff: BackoffStats | None = None
    """Retry backoff statistics. Only tracked for job names."""

    @property
    def last_run(self) -> float:
        """When the last job finished, or 0 if none has finished."""
        return max(self.last_completed or 0, self.last_failed or 0)

    @property
    def recent_failures(self) -> int:
        """The number of failed jobs in the current incident or streak."""
        return self.failing.failed if self.failing else self.failed_in_a_row

    @property
    def baseline_failure_rate(self) -> float:
        """The usual failure rate. It starts at 0.1 and is never 0."""
        return self._limit_drift((self.usual_failures + 0.5) / (self.usual_runs + 5))

    @property
    def _failure_rate_upper_bound(self) -> float:
        return (self.usual_failures + 2) / (self.usual_runs + 5)  # allow for a small sample

    def _limit_drift(self, failure_rate: float) -> float:
        return self.long_term_share.clamp(failure_rate) if self.long_term_share else failure_rate

    @property
    def has_error_baseline(self) -> bool:
        """Whether there is a baseline and `errors` has not reached its size limit."""
        return self.usual_runs >= MIN_BASELINE_RUNS and len(self.errors) < MAX_ERRORS

    @property
    def usual_duration(self) -> float:
        """The average run time, capped to exclude gradual slowdowns."""
        if self.long_term_duration:
            return self.long_term_duration.clamp(self.duration)
        return self.duration

    @property
    def incident_errors(self) -> tuple[str, ...]:
        """The signatures of the errors that make up the current incident.

        Routine failures, such as declined payments, continue during an incident. Their errors are
        excluded so that users are not advised to retry them.
        """
        failing = self.failing
        if failing is None:
            return ()
        by_count = sorted(failing.errors.items(), key=lambda item: -item[1])
        main_errors = [
            (error, jobs)
            for error, jobs in by_count
            if jobs >= MIN_INCIDENT_ERROR_RATIO * failing.failed
        ]
        finished = failing.failed + failing.completed_between
        # Without a baseline, any error could be routine unless nearly all jobs have it.
        if self.usual_runs < MIN_BASELINE_RUNS:
            return tuple(
                error for error, jobs in main_errors if jobs >= DOMINANT_ERROR_RATIO * finished
            )

        # Only include a known error if it clearly exceeds the total expected failures.
        expected = self.baseline_failure_rate * finished
        noise_threshold = 1.5 * expected + 3 * sqrt(expected)
        return tuple(
            error
            for error, jobs in main_errors
            if jobs > noise_threshold or (self.has_error_baseline and error not in self.errors)
        )

    @property
    def slow_duration(self) -> float | None:
        """The median recent run time if it is far above average, otherwise None."""
        if self.durations < MIN_BASELINE_RUNS:
            return None
        latest = sorted(self.latest_durations)[DURATION_WINDOW_SIZE // 2]
        return latest if latest >= SLOW_FACTOR * self.usual_duration else None

    def record_failure(self, at: float, error: str, *, is_scheduler: bool = False) -> None:
        """Record a job's final failure with the given error signature.

        Each scheduler run counts as a separate burst, since it is not a user repeating a request.
        """
        self.failed += 1
        self.last_failed = at
        if not self.failed_in_a_row:
            self.first_in_row = at
            self.occasions_in_row = 0
        self.failed_in_a_row += 1
        is_occasion = is_scheduler or at - self.last_occasion >= FAILURE_BURST_SECONDS
        if is_occasion:
            self.last_occasion = at
            self.occasions_in_row += 1

        if self.failing:
            self.failing.record_failure(error)
            self.failing.completed_in_a_row = 0
            self._update_recovery_odds(self.failing, has_failed=True)
        elif full_window := self._add_to_windows(at, error, is_occasion=is_occasion):
            self.start_incident(full_window)
        elif self._is_streak_unlikely(at, MIN_PATTERN_JOBS if is_scheduler else MIN_FAILURE_STREAK):
            self.start_incident()

    def _add_to_windows(self, at: float, error: str, *, is_occasion: bool) -> FailureWindow | None:
        """Count a failure outside an incident. Return the first window that reaches its limit."""
        self._record_error(at, error)
        is_new_error = self._is_new_error(at, error)
        self.pending = self.pending or FailureWindow(at)
        self.pending.failed += 1

        for name, limit in WINDOW_THRESHOLDS.items():
            if name == "new" and not is_new_error:
                continue
            window = self.windows.setdefault(name, FailureWindow(at))
            window.record_failure(error)
            if is_occasion:
                window.occasions += 1
            has_lasted = window.failed >= limit.jobs and window.occasions >= limit.occasions
            is_full = has_lasted or window.failed >= limit.mass
            if is_full and (name == "new" or not self._is_within_noise(window)):
                return window
        return None

    def _is_within_noise(self, window: FailureWindow) -> bool:
        if self.usual_runs < MIN_BASELINE_RUNS:
            return False
        failure_rate = window.failed / (window.failed + window.completed)
        log_odds = window.failed * log(failure_rate / self.baseline_failure_rate)
        if window.completed:
            log_odds += window.completed * log(
                (1 - failure_rate) / (1 - self.baseline_failure_rate)
            )
        return log_odds < log(MIN_INCIDENT_ODDS)

    def _record_error(self, at: float, error: str) -> None:
        if error not in self.errors and len(self.errors) < MAX_ERRORS:
            self.errors[error] = False
            if self.long_term_share:
                self.first_seen[error] = at

    def _is_new_error(self, at: float, error: str) -> bool:
        if not self.has_error_baseline:
            return False
        if not self.errors[error]:
            return True
        is_recent = error in self.first_seen and at - self.first_seen[error] < NEW_ERROR_SECONDS
        return is_recent and self.baseline_failure_rate >= HIGH_BASELINE_FAILURE_RATE

    def _is_streak_unlikely(self, at: float, min_failures: int) -> bool:
        # It must be clearly longer than any streak that turned out to be harmless.
        min_bursts = max(MIN_PATTERN_JOBS, 1.5 * self.usual_occasions)
        if self.failed_in_a_row < min_failures or self.occasions_in_row < min_bursts:
            return False
        # Frequent jobs produce more random streaks, so they need a stricter threshold.
        interval = max(1.0, (at - self.first_in_row) / (self.occasions_in_row - 1))
        probability = self.baseline_failure_rate**self.occasions_in_row
        return probability <= interval / FALSE_ALARM_SECONDS

    def check_streak(self, now: float, patience: float) -> None:
        """Start an incident if a rapid streak of failures has not been followed by a success."""
        if self.failing or self.failed_in_a_row < MIN_NEW_ERROR_STREAK:
            return
        is_long = self.failed_in_a_row >= MIN_LONG_STREAK and now - self.first_in_row >= patience
        if is_long or self.is_suspect:
            self.start_incident()
        else:
            new_error_window = self.windows.get("new")
            self.is_suspect = self.usual_runs < MIN_BASELINE_RUNS or bool(
                new_error_window and new_error_window.failed >= MIN_NEW_ERROR_STREAK
            )

    def start_incident(self, window: FailureWindow | None = None) -> None:
        """Start an incident from a window, or by default from the current failure streak."""
        window = window or self.windows.get("most")
        # The windows were closed if one job name accounted for the start of the streak.
        if window is None or window.failed < self.failed_in_a_row:
            errors = window.errors if window else {}
            window = FailureWindow(self.first_in_row, max(1, self.failed_in_a_row), errors=errors)
        if self.failing is None:
            self.failing = FailureIncident(
                window.since, window.failed, window.completed, errors=window.errors
            )
        self.discard_pending()
        # The baseline already includes the early part of a gradual rise.
        if self.long_term_share:
            long_term_failures = self.long_term_share.value * self.usual_runs
            self.usual_failures = min(self.usual_failures, long_term_failures)

    def record_success(self, at: float, named: "RunStats | None" = None) -> None:
        """Count a completed job.

        `named` holds the statistics for the job's name. If its usual failure rate is higher, that
        rate applies.
        """
        self.completed += 1
        self.last_completed = at
        self.backoff = None
        if self.failed_in_a_row and not self.failing:
            self.usual_occasions = max(self.usual_occasions, self.occasions_in_row)
        self.failed_in_a_row = 0
        self.is_suspect = False
        if failing := self.failing:
            failing.completed += 1
            failing.completed_in_a_row += 1
            self._update_recovery_odds(failing, has_failed=False)
        elif pending := self.pending:
            pending.completed += 1
            for name, window in [*self.windows.items()]:
                window.completed += 1
                failure_rate = window.failed / (window.failed + window.completed)
                min_rate = self.get_min_failure_rate(name)
                if named and named.usual_runs >= MIN_BASELINE_RUNS:
                    min_rate = max(min_rate, named.get_min_failure_rate(name))
                if failure_rate < min_rate or at - window.since > MAX_WINDOW_SECONDS:
                    del self.windows[name]
            if not self.windows:
                self.learn(pending)
        else:
            self._add_to_baseline(1, 0)

    def get_min_failure_rate(self, name: str) -> float:
        """Return the minimum failure rate that keeps a window open."""
        if self.usual_runs < MIN_BASELINE_RUNS:
            return WINDOW_THRESHOLDS["most"].share
        # A new error has no baseline rate.
        if name == "new":
            return WINDOW_THRESHOLDS[name].share
        usual = self._limit_drift(self._failure_rate_upper_bound)
        # The second limit keeps the result below 100% where most jobs usually fail.
        unusual = min(UNUSUAL_RATE_FACTOR * usual, (1 + usual) / 2)
        return max(WINDOW_THRESHOLDS[name].share, unusual)

    def _update_recovery_odds(self, failing: FailureIncident, *, has_failed: bool) -> None:
        """Add an outcome to the sequential test that decides whether an incident is over."""
        # The cap keeps a single success from being infinitely strong evidence.
        incident_rate = min(0.97, failing.failed / (failing.failed + failing.completed_between))
        incident_rate = max(incident_rate, self.get_min_failure_rate("some"))
        if has_failed:
            odds = self.baseline_failure_rate / incident_rate
        else:
            odds = (1 - self.baseline_failure_rate) / (1 - incident_rate)
        threshold = log(RECOVERY_ODDS * failing.failed)
        failing.recovery = min(threshold, max(0.0, failing.recovery + log(odds)))

        # One success is enough if the jobs run rarely, or if somebody has retried all of them.
        span = (self.last_failed or 0) - failing.since
        is_rare = not failing.completed_between and span >= RARE_JOB_INTERVAL_SECONDS * (
            failing.failed - 1
        )
        is_fixed = not has_failed and (is_rare or failing.retried >= failing.failed)
        failing.is_over = is_fixed or failing.recovery >= threshold

    def retry(self, failed_at: float) -> None:
        """Count the retry of a job that failed at `failed_at`."""
        if self.failing and failed_at >= self.failing.since:
            self.failing.retried += 1

    def reset_failures(self) -> None:
        """Clear the current failures once they have ended or are explained by another cause."""
        self.failing = None
        self.failed_in_a_row = 0
        self.is_suspect = False
        self.discard_pending()

    def discard_pending(self) -> None:
        """Close all windows, and keep their jobs out of the baseline."""
        self.windows = {}
        self.pending = None
        self.errors = {error: True for error, is_usual in self.errors.items() if is_usual}
        self.first_seen = {
            error: at for error, at in self.first_seen.items() if error in self.errors
        }

    def learn(self, window: FailureWindow) -> None:
        """Add a window's outcomes and any pending errors to the baseline."""
        self._add_to_baseline(window.failed + window.completed, window.failed)
        self.pending = None
        self.errors = dict.fromkeys(self.errors, True)

    def _add_to_baseline(self, runs: int, failures: int) -> None:
        decay = min(1.0, MAX_BASELINE_RUNS / (self.usual_runs + runs))
        self.usual_runs = decay * (self.usual_runs + runs)
        self.usual_failures = decay * (self.usual_failures + failures)
        if self.long_term_share:
            self.long_term_share.update(self._failure_rate_upper_bound, self.last_run)
        elif self.usual_runs >= MIN_LONG_TERM_RUNS:
            self.long_term_share = LongTermAverage(self._failure_rate_upper_bound, self.last_run)

    def accept_as_baseline(self, failing: FailureIncident) -> None:
        """End an incident, and accept its failure rate as normal."""
        self.reset_failures()
        self.long_term_share = None
        self.first_seen = {}
        self.errors |= dict.fromkeys(
            islice(failing.errors, max(0, MAX_ERRORS - len(self.errors))), True
        )
        self.learn(failing)

    def record_wait(self, seconds: float) -> None:
        """Add a job's wait time to the average."""
        self.waits += 1
        self.wait += (seconds - self.wait) / min(self.waits, MAX_BASELINE_RUNS)

    def record_duration(self, seconds: float, *, is_behind: bool) -> None:
        """Record a job's run time. Slow runs during a backlog are excluded from the average."""
        self.latest_durations = [*self.latest_durations, seconds][-DURATION_WINDOW_SIZE:]
        if (
            not is_behind
            or self.durations < MIN_BASELINE_RUNS
            or seconds < SLOW_FACTOR * self.duration
        ):
            self.durations += 1
            self.duration += (seconds - self.duration) / min(self.durations, MAX_BASELINE_RUNS)

    def commit_timings(self) -> None:
        """Save the current averages after a healthy check."""
        self.healthy_timings = Timings(self.waits, self.wait, self.durations, self.duration)
        if self.long_term_duration:
            self.long_term_duration.update(self.duration, self.last_run)
        elif self.durations >= MIN_LONG_TERM_DURATIONS:
            self.long_term_duration = LongTermAverage(self.duration, self.last_run)

    def discard_timings(self) -> None:
        """Roll the averages back to the last healthy check."""
        healthy = self.healthy_timings
        self.waits = healthy.waits
        self.wait = healthy.wait
        # The rules need a run time estimate to distinguish a long job from a stuck queue.
        if healthy.durations:
            self.durations = healthy.durations
            self.duration = healthy.duration

    @property
    def has_incident(self) -> bool:
        """Whether these jobs fail unusually often, on either final or earlier attempts."""
        return self.failing is not None or (self.backoff is not None and self.backoff.is_incident)

    def snapshot(self) -> JobStats:
        """Return an immutable copy of the statistics."""
        duration = self.usual_duration if self.slow_duration else self.duration
        return JobStats(
            self.completed,
            self.failed,
            wait=self.wait if self.waits else None,
            duration=duration if self.durations else None,
            last_completed=self.last_completed,
            is_failing=self.has_incident,
        )
