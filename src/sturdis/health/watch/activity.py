"""Job statistics of a queue: in total, by job name and by scheduler.

Times are Unix seconds by the server's clock, and durations are seconds.
"""

from collections.abc import Mapping, Sequence

from msgspec import Struct

UNNAMED = ""
"""The placeholder name of a job that was deleted before its name could be read."""

ANY_ERROR = ""
"""Stands for all signatures, in a queue in which no job may fail."""


class JobFigures(Struct, frozen=True):
    """Outcome counts and timings of a group of jobs."""

    completed: int = 0
    failed: int = 0
    """Jobs whose last attempt failed. A failed attempt that BullMQ retries does not count."""
    removed: int = 0
    """Jobs that a client removed before they had finished. Only `recent` counts them."""
    wait: float | None = None
    """The average wait for a worker; None if no wait was measured."""
    duration: float | None = None
    """The average run time; None if no run was measured."""
    last_completed: float | None = None
    is_failing: bool = False
    """Whether these jobs currently fail far more often than usual."""
    retried: int = 0
    """Failed jobs that were given another run. Only `QueueActivity.recent` counts them."""


class SchedulerFigures(Struct, frozen=True):
    """A job scheduler or repeatable job, with the statistics of its jobs."""

    title: str
    """Its id and schedule, ready to print: `digest (every 5 min)`."""
    jobs: JobFigures = JobFigures()
    last_run: float | None = None
    """When its last job started; None if no run was observed."""
    next_run: float | None = None
    """When its next job is due; None if the scheduler was deleted."""


class QueueActivity(Struct, frozen=True):
    """The job statistics of one queue at the end of a round."""

    since: float = 0.0
    """When the counting began."""
    total: JobFigures = JobFigures()
    """Cumulative counts. They never decrease, even across restarts of `watch`."""
    recent: JobFigures = JobFigures()
    """The counts since the round before."""
    started: int = 0
    """Jobs that workers have fetched since the round before."""
    names: Mapping[str, JobFigures] = {}
    """Statistics by job name, most frequent first. An ID within a name is replaced by `*`."""
    schedulers: Sequence[SchedulerFigures] = ()
    wait: float = 0.0
    """How long the next job has been waiting; 0 if none is."""
    is_complete: bool = False
    """Whether every event since the round before was read; otherwise `recent` is too low."""
    settled: int = 0
    """An upper bound on how many of the previous round's unfinished jobs have ended since."""
    failed_names: Mapping[str, int] = {}
    """The jobs that have failed since the round before, by name."""
    failed_lately: int = 0
    """The failed jobs of the largest current incident or streak."""
    retrying: int | None = None
    """The delayed jobs that were seen to be put back after an attempt; None for Bull."""
    first_failure: float | None = None
    """When the first of the `recent` failed jobs failed."""


class AffectedJobs(Struct, frozen=True):
    """Selects the jobs that an incident made fail, among all failed or delayed jobs of a queue."""

    since: float
    until: float | None = None
    """The time of the last failure; None: the end of the incident."""
    name: str = ""
    """Their job name; empty: any."""
    signatures: tuple[str, ...] = ()
    """Their errors, or `ANY_ERROR`; empty if they cannot be told from the usual failures."""
    has_usual_error: bool = False
    """Whether jobs also fail with one of these errors outside incidents, perhaps on purpose."""
