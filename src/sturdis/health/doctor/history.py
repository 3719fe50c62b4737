"""A queue's recent history, built from its events and a sample of its jobs.

Times are ages in seconds according to the server's clock. Negative ages are in the future.
"""

from collections.abc import Sequence

from msgspec import Struct

from sturdis.model.bullmq.failures import FailedJob
from sturdis.model.bullmq.layout import SCHEDULED_JOB_PREFIX

LOCK_ERROR_PREFIXES = ("Missing lock for job ", "Lock mismatch for job ")

REDACTED_ERROR_TEXT = "[error text withheld]"

HOUR = 3600
DAY = 86_400

MIN_PATTERN_JOBS = 3
"""Minimum number of jobs with the same outcome that counts as a pattern."""


class HistoryEvent(Struct, frozen=True):
    """An entry in a queue's event stream."""

    age: float
    kind: str
    """Event type, such as `added`, `waiting`, `active`, `completed`, `failed`, `stalled` or
    `duplicated`."""
    job: str = ""
    detail: str = ""
    """The failure reason, deduplication ID or previous job state, depending on the event type."""
    result: bytes = b""
    """The start of a completed job's result."""
    name: str = ""
    """The job name. Only set for `added` events."""
    signature: str = ""
    """Hash of the error with IDs and numbers masked, used to group similar errors."""


class SampledJob(Struct, frozen=True):
    """Lifecycle data from a job's hash. Timestamps come from the clients' clocks."""

    id: str
    name: str = ""
    added: float | None = None
    started: float | None = None
    """Seconds since a worker last fetched the job, or None if it never ran."""
    finished: float | None = None
    due: float | None = None
    """Seconds until a delayed job is due."""
    delay: float = 0.0
    """The job's `delay` option, in seconds."""
    attempts: int = 0
    stalls: int = 0
    error: str = ""
    """Error summary from the last failed attempt, or an empty string if none failed."""
    lock: float | None = None
    """Seconds until an active job's lock expires, or None if it has no lock."""
    expiry: float | None = None
    """TTL of the job's hash in seconds, or None if it does not expire."""
    has_custom_id: bool = False
    is_kept: bool = True
    """False if `removeOnComplete: true` deletes the job on completion."""
    options: frozenset[str] = frozenset()
    """Names of the job options that are set. Both libraries also store unrecognized options."""
    may_retry: bool = True
    """Whether the job's options allow more than one attempt."""
    worker: str = ""
    """The `name` option of the last worker to fetch the job, if set."""
    signature: str = ""
    """Hash of the job's error with IDs and numbers masked, used to group similar errors."""
    drops_failure: bool = False
    """Whether the job is configured to be removed immediately on failure."""
    starts: int = 0
    """Number of times the job was fetched. Always 0 in Bull and before BullMQ 5."""
    holder: str = ""
    """ID of the worker holding an active job's lock, or an empty string if unknown."""
    custom_backoff: str = ""
    """The job's backoff type, if it is a custom one."""
    repeat_ms: int | None = None
    """The scheduler's interval when it added the job, 0 for a cron pattern, or None if unknown."""
    result: bytes | None = None
    """The start of a completed job's result, or None if it was not read."""

    @property
    def has_lock_error(self) -> bool:
        """Whether the job's error indicates that its worker did not hold the lock."""
        return self.error.startswith(LOCK_ERROR_PREFIXES)

    @property
    def awaits_retry(self) -> bool:
        """Whether an attempt has failed, and the job has not finished."""
        return bool(self.error and self.attempts and self.finished is None)

    @property
    def wait_seconds(self) -> float:
        """Upper bound on how long a waiting job has been ready to run, in seconds."""
        ready = (self.added or 0) - self.delay
        return max(0, ready if self.started is None else min(ready, self.started))

    @property
    def is_scheduled(self) -> bool:
        """Whether the job was added by a job scheduler or as a repeatable job."""
        return is_scheduled(self.id)


def is_scheduled(job: str) -> bool:
    """Return whether a job ID belongs to a scheduled or repeatable job."""
    return job.startswith(SCHEDULED_JOB_PREFIX.decode())


class CompletedAttempt(Struct, frozen=True):
    """The last attempt of a completed job."""

    age: float
    """Seconds since the job completed."""
    seconds: float


class PubSubOutcomes(Struct, frozen=True):
    """Job outcomes that a Bull queue published while `doctor` was subscribed."""

    seconds: float
    results: Sequence[bytes]
    """The start of each completed job's result."""
    failures: Sequence[FailedJob]


class QueueLimits(Struct, frozen=True):
    """The concurrency and rate limits stored in Redis for a queue."""

    concurrency: int = 0
    """The global concurrency limit, or 0 if unlimited."""
    rate: tuple[int, float] | None = None
    """The global rate limit as (jobs, seconds), or None if unset. A worker's `limiter` option is
    not stored in Redis."""
    used: int = 0
    """Number of jobs counted in the current rate limit window."""
    deferred: int = 0
    """Number of jobs that Bull's rate limiter has moved to `delayed`."""
    maxed_groups: int = 0
    """Number of BullMQ Pro groups marked as having reached their concurrency limit."""

    @property
    def is_manual(self) -> bool:
        """Whether `rateLimit()` was called, which sets the count to MAX_SAFE_INTEGER."""
        return self.used >= 2**53 - 1

    @property
    def is_reached(self) -> bool:
        """Whether the rate limit is known to be reached. The limiter key alone is not proof."""
        return self.is_manual or (self.rate is not None and self.used >= self.rate[0])


class RecentQueueHistory(Struct, frozen=True):
    """A queue's latest events and a sample of the first and last jobs in each state."""

    events: Sequence[HistoryEvent] = ()
    """The newest events, in chronological order. Empty for Bull, which has no stream."""
    active: Sequence[SampledJob] = ()
    """Sampled active jobs, longest-running first."""
    waiting: Sequence[SampledJob] = ()
    """Sampled waiting jobs, in processing order."""
    prioritized: Sequence[SampledJob] = ()
    """The jobs that are first and last in the order of their priorities."""
    delayed: Sequence[SampledJob] = ()
    """The delayed jobs with the earliest and latest due times."""
    completed: Sequence[SampledJob] = ()
    """Sampled completed jobs, newest first."""
    failed: Sequence[SampledJob] = ()
    """Sampled failed jobs, newest first."""
    duplicated: Sequence[SampledJob] = ()
    """Existing jobs that caused a new job with the same ID to be ignored."""
    limits: QueueLimits = QueueLimits()
    checked: float | None = None
    """Seconds since a worker last checked for stalled jobs, based on the `stalled-check` timestamp,
    or None if the key has expired."""
    has_marker: bool = False
    """Whether the marker key exists. It wakes workers in BullMQ 5 and later."""
    needs_scheduler: bool = False
    """Whether the queue has a BullMQ 1 `delay` stream, which requires a QueueScheduler."""
    events_added: int | None = None
    """Total entries ever added to the stream, or None if not read or not supported."""
    read_ms: int = 0
    """The server's Unix time in milliseconds, which all ages are relative to."""
    all_events: Sequence[HistoryEvent] = ()
    """The full event stream. Only read if jobs have stalled and `events` is incomplete."""
    requeued: Sequence[SampledJob] = ()
    """Jobs that returned to the queue in `events`. Their hashes show whether they had failed."""
    waiting_ages: Sequence[float] = ()
    """The ages of jobs from all over the wait list. Only read for a long history without events."""

    def time_ms(self, event: HistoryEvent) -> int:
        """Return an event's Unix time in milliseconds, which is stable across reads."""
        return self.read_ms - round(1000 * event.age)

    def filter_events(self, *kinds: str) -> list[HistoryEvent]:
        """Return the events of the given kinds, oldest first."""
        return [event for event in self.events if event.kind in kinds]

    @property
    def pending(self) -> Sequence[SampledJob]:
        """The sampled jobs that have not finished."""
        return (*self.active, *self.waiting, *self.prioritized, *self.delayed)

    @property
    def waits(self) -> dict[str, float]:
        """The seconds for which each sampled waiting job has been ready to run."""
        # A job that was retried, promoted or unblocked by its children has waited since that event.
        latest = {event.job: event for event in self.filter_events("waiting")}
        ages = {job: event.age for job, event in latest.items() if event.detail}
        jobs = (*self.waiting, *self.prioritized)
        return {job.id: ages.get(job.id, job.wait_seconds) for job in jobs}

    @property
    def overdue_seconds(self) -> float:
        """Seconds since the earliest delayed job became due, or 0 if no job is overdue."""
        return max((0, *(-job.due for job in self.delayed if job.due is not None)))

    @property
    def jobs(self) -> Sequence[SampledJob]:
        """All sampled jobs."""
        return (*self.pending, *self.completed, *self.failed)

    @property
    def failures(self) -> list[FailedJob]:
        """Recent failures, newest first, excluding jobs that have since been retried."""
        names = {event.job: event.name for event in self.filter_events("added")}
        names |= {job.id: job.name for job in self.failed}
        failures = {
            job.id: FailedJob(
                job=job.id,
                age=job.finished or 0,
                error=job.error,
                name=job.name,
                signature=job.signature,
            )
            for job in self.failed
        }
        for event in self.events:
            if event.kind == "failed":
                name = names.get(event.job, "")
                failure = FailedJob(
                    job=event.job,
                    age=event.age,
                    error=event.detail,
                    name=name,
                    signature=event.signature,
                )
                failures[event.job] = failure
            elif event.kind in ("waiting", "completed", "removed"):
                failures.pop(event.job, None)
        return sorted(failures.values(), key=lambda failure: failure.age)

    @property
    def runs(self) -> list[CompletedAttempt]:
        """Recently completed attempts, newest first, including removed jobs found in events."""
        runs = {
            job.id: CompletedAttempt(job.finished, job.started - job.finished)
            for job in self.completed
            if job.started is not None and job.finished is not None
        }
        started: dict[str, float] = {}
        for event in self.events:
            if event.kind == "active":
                started[event.job] = event.age
            elif event.kind == "completed" and event.job in started:
                runs.setdefault(
                    event.job, CompletedAttempt(event.age, started[event.job] - event.age)
                )
        return sorted(runs.values(), key=lambda run: run.age)

    @property
    def durations(self) -> list[float]:
        """Processing times of recently completed jobs."""
        return [run.seconds for run in self.runs]

    @property
    def completions(self) -> list[float]:
        """Seconds since each recent job completed."""
        ages = {job.id: job.finished for job in self.completed if job.finished is not None}
        events = self.filter_events("completed")
        for event in events:
            ages.pop(event.job, None)
        return [*ages.values(), *(event.age for event in events)]  # a custom ID can complete often

    @property
    def stalls(self) -> dict[str, float]:
        """Seconds since each sampled job last stalled, or since it started if there is no event."""
        ages = {job.id: job.started for job in self.jobs if job.stalls and job.started is not None}
        for job in self.failed:  # the stall that fails a job is its last
            if job.stalls and job.has_lock_error and job.finished is not None:
                ages[job.id] = job.finished
        return ages | {event.job: event.age for event in self.filter_events("stalled")}

    @property
    def last_activity_age(self) -> float | None:
        """Seconds since a worker last fetched or finished a job, or None if unknown."""
        events = (event.age for event in self.filter_events("active", "completed", "failed"))
        jobs = (*self.active, *self.completed, *self.failed)
        times = (age for job in jobs for age in (job.started, job.finished) if age is not None)
        return min((*events, *times), default=None)
