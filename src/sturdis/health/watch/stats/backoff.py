"""Tracks, per job name, the jobs that failed an attempt and are waiting for a retry.

BullMQ only emits `failed` after the last attempt, which can take days with a long backoff. Until
then it emits `delayed`, as it does for intentionally postponed jobs. The two cases can only be
distinguished by the error in the job hash, so that field is read for a sample of jobs.
"""

from collections import Counter

from msgspec import Struct

from sturdis.health.doctor.history import MIN_PATTERN_JOBS

MIN_INCIDENT_JOBS = 5
"""The minimum number of jobs for an incident, if they failed in several separate bursts."""

MIN_BURST_INCIDENT_JOBS = 20
"""The minimum number of jobs for an incident, if they all failed at once, as in a batch."""

MAX_SAMPLED_JOBS = 20

FAILURE_BURST_SECONDS = 50
"""Failures within this interval count as one burst, since they usually share a cause."""


class BackoffStats(Struct, omit_defaults=True):
    """Counts jobs delayed after their first attempt since this job name last succeeded."""

    since: float
    """Start time of the earliest recorded attempt."""
    jobs: int = 0
    occasions: int = 0
    last_occasion: float = 0
    errors: dict[str, str | None] = {}
    """Error signatures of the first few jobs, by job ID. The value is None until read, and empty if
    the job has no error."""
    is_incident: bool = False

    def add(self, job_id: str, started: float, at: float) -> None:
        """Record a job that was delayed after an attempt."""
        self.jobs += 1
        self.since = min(self.since, started)
        if at - self.last_occasion >= FAILURE_BURST_SECONDS:
            self.last_occasion = at
            self.occasions += 1
        if len(self.errors) < MAX_SAMPLED_JOBS:
            self.errors[job_id] = None

    def record_retry(self, job_id: str) -> None:
        """Record another attempt, since a previously postponed job may now have failed."""
        if self.errors.get(job_id) == "":
            self.errors[job_id] = None

    @property
    def is_large(self) -> bool:
        """Whether too many jobs are affected for it to be a coincidence."""
        return self.jobs >= MIN_BURST_INCIDENT_JOBS or (
            self.jobs >= MIN_INCIDENT_JOBS and self.occasions >= MIN_PATTERN_JOBS
        )

    @property
    def has_errors(self) -> bool:
        """Whether most sampled jobs have failed, rather than being postponed on purpose."""
        return 2 * sum(map(bool, self.errors.values())) > len(self.errors)

    @property
    def signatures(self) -> tuple[str, ...]:
        """Error signatures shared by at least a third of the sampled jobs."""
        counts = Counter(error for error in self.errors.values() if error)
        return tuple(error for error, jobs in counts.most_common() if 3 * jobs >= len(self.errors))
