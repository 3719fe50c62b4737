"""Works out how a queue's recent attempts ended, and how much worker time each outcome took.

An attempt lasts from a job's `active` event to its next change of state. A retry and a postponement
write the same events, so the job's hash decides between them.
See docs/decisions/checks.md#attempts.

The invariant: each attempt has one outcome, and only its time within the window is counted.
"""

import math
from collections import Counter, defaultdict
from collections.abc import Iterator, Mapping, Sequence
from enum import StrEnum

from msgspec import Struct
from msgspec.structs import replace

from sturdis.health.doctor.history import HOUR, HistoryEvent, RecentQueueHistory, SampledJob


class AttemptOutcome(StrEnum):
    """How an attempt ended."""

    COMPLETED = "completed"
    FAILED = "failed"
    RETRIED = "retried"
    POSTPONED = "postponed"
    """Moved back without an error: delayed, rate limited, or made to wait for children."""
    REQUEUED = "requeued"
    """Retried or postponed. The job's hash is gone or was not read, or it shows both."""
    STALLED = "stalled"
    NEVER_STARTED = "never_started"
    """Moved to the active list, but no worker started it."""
    RUNNING = "running"


_OUTCOME_BY_EVENT = {
    "completed": AttemptOutcome.COMPLETED,
    "failed": AttemptOutcome.FAILED,
    "delayed": AttemptOutcome.REQUEUED,
    "waiting": AttemptOutcome.REQUEUED,
    "waiting-children": AttemptOutcome.POSTPONED,
    "stalled": AttemptOutcome.STALLED,
}

DOMINANCE_FACTOR = 10
"""If a job was postponed this many times more often than it failed, it counts as postponed."""


class JobAttempt(Struct, frozen=True):
    """One attempt at a job. Times are ages in seconds."""

    job: str
    outcome: AttemptOutcome
    started: float
    ended: float
    error: str = ""
    """The job's latest error, if the attempt failed."""
    name: str = ""
    has_start: bool = True
    """False if the attempt began before the oldest event, so that `started` is a lower bound."""

    @property
    def seconds(self) -> float:
        """How long the job was active."""
        return max(0.0, self.started - self.ended)


class AttemptSummary(Struct, frozen=True):
    """The attempts of a queue in the last `window` seconds."""

    attempts: Sequence[JobAttempt] = ()
    window: float = 0.0
    has_events: bool = True
    """False if only the last attempts of a sample of stored jobs are known, as in Bull."""

    def select(self, *outcomes: AttemptOutcome) -> list[JobAttempt]:
        """Return the attempts with any of these outcomes."""
        return [attempt for attempt in self.attempts if attempt.outcome in outcomes]

    def sum_seconds(self, attempts: Sequence[JobAttempt]) -> float:
        """Return the worker time that the attempts took within the window."""
        return sum(
            max(0.0, min(attempt.started, self.window) - attempt.ended) for attempt in attempts
        )

    @property
    def ended(self) -> list[JobAttempt]:
        """The attempts that are no longer running."""
        return [attempt for attempt in self.attempts if attempt.outcome != AttemptOutcome.RUNNING]

    def compute_time_share(self, attempts: Sequence[JobAttempt]) -> float:
        """Return the fraction of all worker time that the attempts took."""
        total = self.sum_seconds(self.attempts)
        return self.sum_seconds(attempts) / total if total else 0.0

    @property
    def starts_per_finished_job(self) -> float | None:
        """Ended attempts per completed or failed job, or None if that is unknown."""
        finished = len(self.select(AttemptOutcome.COMPLETED, AttemptOutcome.FAILED))
        return len(self.ended) / finished if finished and self.has_events else None

    @property
    def idle_share(self) -> float:
        """The fraction of the window between attempts, in which no job was active.

        The longest gap is left out, since a single gap may be a deployment.
        """
        gaps = []
        busy_until = None
        for attempt in sorted(self.attempts, key=lambda attempt: -attempt.started):
            if busy_until is None:
                busy_until = attempt.ended
            gaps.append(max(0.0, busy_until - attempt.started))
            busy_until = min(busy_until, attempt.ended)
        is_known = self.has_events and self.window > 0
        return sum(sorted(gaps)[:-1]) / self.window if is_known else 0.0


def summarize_attempts(history: RecentQueueHistory, max_age: float = math.inf) -> AttemptSummary:
    """Return the attempts that are running, or that ended in the last `max_age` seconds."""
    jobs = {job.id: job for job in (*history.jobs, *history.requeued)}
    if history.events:
        window = history.events[0].age
        attempts = [*_iter_event_attempts(history, jobs)]
    else:
        attempts = [*_iter_last_attempts(history)]
        attempts += _iter_running_attempts(history.active)
        window = max((attempt.started for attempt in attempts), default=0.0)
    window = max(0.0, min(window, max_age))
    recent = [attempt for attempt in attempts if attempt.ended <= window]
    return AttemptSummary(recent, window, has_events=bool(history.events))


def find_requeued_jobs(history: RecentQueueHistory) -> list[str]:
    """Return the jobs whose hashes are needed to classify attempts, by worker time."""
    seconds: dict[str, float] = defaultdict(float)
    for attempt in _pair_events(history.events):
        if attempt.outcome == AttemptOutcome.REQUEUED:
            seconds[attempt.job] += attempt.seconds
    return sorted(seconds, key=lambda job: -seconds[job])


def get_longest_attempt(history: RecentQueueHistory) -> float:
    """Return the duration of the longest attempt that the processor itself ended."""
    summary = summarize_attempts(history, HOUR)
    # Without events, a job that failed by stalling looks like a long attempt.
    attempts = summary.ended if summary.has_events else []
    durations = (
        attempt.seconds for attempt in attempts if attempt.outcome != AttemptOutcome.STALLED
    )
    return max((*history.durations, *durations), default=0.0)


def count_postponements(job: SampledJob) -> int:
    """Return how often a job has been postponed. Always 0 before BullMQ 5."""
    is_running = job.lock is not None
    return max(0, job.starts - job.attempts - job.stalls - is_running)


def count_unfinished_postponements(history: RecentQueueHistory, max_age: float) -> Counter[str]:
    """Return how often each unfinished job that ran in the last `max_age` seconds was postponed."""
    postponed = summarize_attempts(history, max_age).select(AttemptOutcome.POSTPONED)
    counts = Counter(attempt.job for attempt in postponed)
    for job in (*history.pending, *history.requeued):
        if job.finished is not None:
            del counts[job.id]
        elif job.started is not None and job.started < max_age:
            counts[job.id] = max(counts[job.id], count_postponements(job))
    for event in history.filter_events("completed", "failed", "removed"):
        del counts[event.job]
    return +counts


def get_longest_completed_loop(history: RecentQueueHistory) -> int:
    """Return the most times that a recent job was moved back before it completed."""
    summary = summarize_attempts(history)
    returns = summary.select(AttemptOutcome.POSTPONED, AttemptOutcome.REQUEUED)
    counts = Counter(attempt.job for attempt in returns)
    in_events = (counts[attempt.job] for attempt in summary.select(AttemptOutcome.COMPLETED))
    return max((*in_events, *map(count_postponements, history.completed)), default=0)


def _pair_events(events: Sequence[HistoryEvent]) -> Iterator[JobAttempt]:
    """Yield the attempts that the events show, without telling retries from postponements."""
    previous_events: dict[str, HistoryEvent] = {}
    for event, following in zip(events, (*events[1:], None), strict=False):
        outcome = _OUTCOME_BY_EVENT.get(event.kind)
        # The check for stalled jobs first moves the job, and then writes `stalled`.
        is_stall_move = following and (following.kind, following.job) == ("stalled", event.job)
        if is_stall_move and event.kind == "waiting" and event.detail == "active":
            continue
        if not (outcome or event.kind in ("added", "active", "removed")):
            continue
        previous = previous_events.get(event.job)
        previous_events[event.job] = event
        if outcome is None:
            continue
        error = event.detail if outcome == AttemptOutcome.FAILED else ""
        attempt = JobAttempt(event.job, outcome, started=event.age, ended=event.age, error=error)
        if previous is None:
            if event.kind != "waiting" or event.detail in ("active", "failed"):
                yield replace(attempt, started=events[0].age, has_start=False)
        elif previous.kind == "active":
            yield replace(attempt, started=previous.age)
        elif outcome == AttemptOutcome.STALLED:
            yield replace(attempt, outcome=AttemptOutcome.NEVER_STARTED)
    for job, event in previous_events.items():
        if event.kind == "active":
            yield JobAttempt(job, AttemptOutcome.RUNNING, event.age, 0.0)


def _iter_event_attempts(
    history: RecentQueueHistory, jobs: Mapping[str, SampledJob]
) -> Iterator[JobAttempt]:
    names = {event.job: event.name for event in history.filter_events("added")}
    running_ids = set()
    for attempt in _pair_events(history.events):
        job = jobs.get(attempt.job)
        if not (attempt.has_start or _has_run_before_events(attempt, job)):
            continue
        if attempt.outcome == AttemptOutcome.RUNNING:
            # The job of an old `active` event may have been deleted without another event.
            if not history.active:
                continue
            running_ids.add(attempt.job)
        named = replace(attempt, name=job.name if job else names.get(attempt.job, ""))
        is_requeued = attempt.outcome == AttemptOutcome.REQUEUED
        yield _classify_requeue(named, job) if job and is_requeued else named
    # Leave out jobs that started after the events were read, whose slots are already counted.
    unrecorded = (job for job in history.active if job.id not in running_ids)
    half_window = history.events[0].age / 2
    yield from _iter_running_attempts(
        [job for job in unrecorded if job.started is None or job.started > half_window]
    )


def _has_run_before_events(attempt: JobAttempt, job: SampledJob | None) -> bool:
    """Return whether a job's first event in the window ended an attempt.

    A job is also moved without running: by changeDelay(), a manual retry or a failed child.
    """
    if attempt.outcome in (AttemptOutcome.COMPLETED, AttemptOutcome.STALLED):
        return True
    if job is None:
        return attempt.outcome == AttemptOutcome.FAILED
    return job.started is not None and bool(job.error or count_postponements(job))


def _classify_requeue(attempt: JobAttempt, job: SampledJob) -> JobAttempt:
    if not job.error:
        # A manual retry deletes the error, but keeps the count of failed attempts.
        has_failed = job.starts and job.attempts > (job.finished is not None)
        return attempt if has_failed else replace(attempt, outcome=AttemptOutcome.POSTPONED)
    postponements = count_postponements(job)
    retries = job.attempts - (job.finished is not None)
    if not postponements:
        return replace(attempt, outcome=AttemptOutcome.RETRIED, error=job.error)
    if postponements >= DOMINANCE_FACTOR * retries:
        return replace(attempt, outcome=AttemptOutcome.POSTPONED)
    return attempt


def _iter_running_attempts(active_jobs: Sequence[SampledJob]) -> Iterator[JobAttempt]:
    for job in active_jobs:
        if job.started is None and job.lock is None:
            yield JobAttempt(job.id, AttemptOutcome.NEVER_STARTED, 0.0, 0.0, name=job.name)
        elif job.finished is None:
            yield JobAttempt(job.id, AttemptOutcome.RUNNING, job.started or 0.0, 0.0, name=job.name)


def _iter_last_attempts(history: RecentQueueHistory) -> Iterator[JobAttempt]:
    """Yield the last attempt of each finished job, which is all that its hash has times for."""
    for outcome, jobs in (
        (AttemptOutcome.COMPLETED, history.completed),
        (AttemptOutcome.FAILED, history.failed),
    ):
        for job in jobs:
            if job.started is not None and job.finished is not None:
                error = job.error if outcome == AttemptOutcome.FAILED else ""
                yield JobAttempt(
                    job.id, outcome, job.started, job.finished, error=error, name=job.name
                )
