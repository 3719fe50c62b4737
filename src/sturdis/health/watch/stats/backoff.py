"""Tracks, per job name, the jobs that failed an attempt and are waiting for a retry.

BullMQ writes `failed` only after the last attempt, which a long backoff puts off for days. Until
then it writes `delayed`, just as for a job that its processor postpones on purpose. Only the error
in the job's hash tells the two apart, so it is read for a few jobs.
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
    """When the first of these attempts started."""
    jobs: int = 0
    occasions: int = 0
    last_occasion: float = 0
    errors: dict[str, str | None] = {}
    """The error signatures of the first jobs by ID: empty without an error, None until read."""
    is_incident: bool = False

    def add(self, job_id: str, started: float, at: float) -> None:
        """Count a job."""
        self.jobs += 1
        self.since = min(self.since, started)
        if at - self.last_occasion >= FAILURE_BURST_SECONDS:
            self.last_occasion = at
            self.occasions += 1
        if len(self.errors) < MAX_SAMPLED_JOBS:
            self.errors[job_id] = None

    def record_retry(self, job_id: str) -> None:
        """Note a later attempt. A job that was only postponed before may have failed this time."""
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
        """The errors that at least a third of the sampled jobs have."""
        counts = Counter(error for error in self.errors.values() if error)
        return tuple(error for error, jobs in counts.most_common() if 3 * jobs >= len(self.errors))
