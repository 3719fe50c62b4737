"""Per-queue job statistics: totals and breakdowns by job name and scheduler.

Timestamps are Unix times according to the server's clock. All values are in seconds.
"""

from collections.abc import Mapping, Sequence

from msgspec import Struct

UNNAMED = ""
"""The placeholder name of a job that was deleted before its name could be read."""

ANY_ERROR = ""
"""Matches every error signature. Used for queues in which no job is allowed to fail."""


class JobStats(Struct, frozen=True):
    """Outcome counts and timings of a group of jobs."""

    completed: int = 0
    failed: int = 0
    """Jobs whose last attempt failed. A failed attempt that BullMQ retries does not count."""
    removed: int = 0
    """Number of jobs removed by a client before finishing. Only tracked in `recent`."""
    wait: float | None = None
    """Average time spent waiting for a worker, or None if not measured."""
    duration: float | None = None
    """Average run time, or None if not measured."""
    last_completed: float | None = None
    is_failing: bool = False
    """Whether these jobs currently fail far more often than usual."""
    retried: int = 0
    """Number of failed jobs that were retried. Only tracked in `QueueActivity.recent`."""


class SchedulerStats(Struct, frozen=True):
    """A job scheduler or repeatable job, with the statistics of its jobs."""

    title: str
    """The ID and schedule formatted for display, such as `digest (every 5 min)`."""
    jobs: JobStats = JobStats()
    last_run: float | None = None
    """Start time of the most recent job, or None if no run was observed."""
    next_run: float | None = None
    """When the next job is due, or None if the scheduler was deleted."""


class QueueActivity(Struct, frozen=True):
    """A queue's job statistics at the end of a check."""

    since: float = 0.0
    """When statistics collection started."""
    total: JobStats = JobStats()
    """Cumulative counts. They never decrease, even across restarts of `watch`."""
    recent: JobStats = JobStats()
    """Counts since the previous check."""
    started: int = 0
    """Number of jobs that workers have started since the previous check."""
    names: Mapping[str, JobStats] = {}
    """Statistics by job name, most frequent first. An ID within a name is replaced by `*`."""
    schedulers: Sequence[SchedulerStats] = ()
    wait: float = 0.0
    """The longest known wait of a waiting job, or 0 if no job is waiting."""
    is_complete: bool = False
    """Whether all events since the previous check were read. If not, `recent` undercounts."""
    settled: int = 0
    """Upper bound on the number of jobs that were unfinished in the previous check and have since
    ended."""
    failed_names: Mapping[str, int] = {}
    """Number of jobs that failed since the previous check, by job name."""
    failed_lately: int = 0
    """Number of failed jobs in the largest ongoing incident or failure streak."""
    retrying: int | None = None
    """Number of delayed jobs known to be waiting for a retry, or None for Bull."""
    first_failure: float | None = None
    """The time of the first failure counted in `recent`."""
    new_failures: int = 0
    """Number of the failures in `recent` whose jobs have not been retried since."""
    stall_failures: int = 0
    """Number of the failures in `recent` whose jobs had exceeded maxStalledCount."""
    waiting_names: Mapping[str, int] = {}
    """Number of waiting jobs by name, as far as their events were read."""


class AffectedJobs(Struct, frozen=True):
    """A filter that selects the failed or delayed jobs affected by an incident."""

    since: float
    until: float | None = None
    """The time of the last failure, or None for the end of the incident."""
    name: str = ""
    """The job name, or an empty string to match any name."""
    signatures: tuple[str, ...] = ()
    """The error signatures, or `ANY_ERROR`. Empty if the errors are indistinguishable from normal
    failures."""
    has_usual_error: bool = False
    """Whether any of these errors also occurs during normal operation, possibly by design."""
