"""Measures a queue: its outcomes, rates and times over a stated window. There is no I/O here.

A figure whose denominator is unknown is None. See docs/decisions/checks.md#the-profile.
"""

import math
from collections import Counter
from collections.abc import Iterator, Sequence
from itertools import pairwise
from typing import NamedTuple

from msgspec import Struct
from msgspec.structs import replace

from sturdis.health.doctor.attempts import AttemptOutcome, JobAttempt, summarize_attempts
from sturdis.health.doctor.history import PubSubOutcomes, RecentQueueHistory, SampledJob
from sturdis.model.bullmq.applications import RESULT_ERROR, FailedResults
from sturdis.model.bullmq.queues import QueueSnapshot

COMPLETED, FAILED, RETRIED = AttemptOutcome.COMPLETED, AttemptOutcome.FAILED, AttemptOutcome.RETRIED

MAX_WINDOW_SECONDS = 900

MIN_EVENT_OUTCOMES = 10
"""With fewer outcomes among its events, a queue's stored jobs may tell more."""

MIN_PUBLISHED_FAILURES = 5
"""With this many failures during the sample, and fewer stored, only Bull's messages count."""

MAX_REMOVED_JOBS = 2_000

MIN_FLOW_SECONDS = 2.0

FLOW_SHARE = 0.9
"""The part of a backlog's age over which rates are measured. It omits the batch that began it."""

MIN_ARRIVAL_PAUSE_SECONDS = 5
"""Arrivals have ended after this long, and twice as long as any pause between them."""


class Flow(NamedTuple):
    """The jobs per second that became ready and that were started, over the last `seconds`."""

    arriving: float
    starting: float
    seconds: float


class QueueProfile(Struct, frozen=True):
    """What a queue has done recently. Times are in seconds."""

    window: float = 0.0
    outcomes: Sequence[JobAttempt] | None = None
    """The attempts that completed, failed or will be retried, newest first, also before the window.
    """
    flow: Flow | None = None
    oldest_wait: float | None = None
    waits: Sequence[float] = ()
    """How long the jobs of the window waited for a worker, newest first."""
    runs: Sequence[float] = ()
    pauses: Sequence[float] = ()
    """The times between a failed attempt and the job's next one."""
    may_omit_retries: bool = False
    """Whether some retries left no trace, or cannot be told from postponements."""

    @property
    def finished(self) -> list[JobAttempt]:
        """The outcomes that were a job's last."""
        return [attempt for attempt in self.outcomes or () if attempt.outcome != RETRIED]

    @property
    def recent(self) -> list[JobAttempt]:
        """The outcomes within the window."""
        return [attempt for attempt in self.outcomes or () if attempt.ended <= self.window]

    def count(self, outcome: AttemptOutcome) -> int | None:
        """Return how many attempts ended that way within the window, or None if unknown."""
        if self.outcomes is None or (outcome == RETRIED and self.may_omit_retries):
            return None
        return sum(attempt.outcome == outcome for attempt in self.recent)


class QueueReading(NamedTuple):
    """The observations from which a profile is built."""

    history: RecentQueueHistory
    before: QueueSnapshot
    after: QueueSnapshot
    seconds: float = 0.0
    """The time between the two snapshots, or 0 if unknown."""
    published: PubSubOutcomes | None = None
    failed_results: FailedResults = FailedResults()


def compute_percentile(values: Sequence[float], percent: int) -> float | None:
    """Return the value at a rank, or None without values."""
    return sorted(values)[len(values) * percent // 100] if values else None


def build_profile(reading: QueueReading) -> QueueProfile:
    """Measure a queue."""
    history = reading.history
    attempts = summarize_attempts(history).ended
    outcomes = _list_outcomes(reading, attempts)
    ages = (attempt.ended for attempt in outcomes or ())
    reach = history.events[0].age if history.events else max(ages, default=0)
    listened = reading.published.seconds if reading.published else 0
    window = max(reading.seconds, listened, min(MAX_WINDOW_SECONDS, reach))
    recent = [attempt for attempt in attempts if attempt.ended <= window]
    oldest_wait = max(history.waits.values(), default=None)
    return QueueProfile(
        window=window,
        outcomes=outcomes,
        flow=_measure_flow(reading, oldest_wait or 0),
        oldest_wait=oldest_wait,
        waits=[max(0, wait) for age, wait in sorted(_iter_waits(history)) if age <= window],
        runs=[attempt.seconds for attempt in recent if attempt.has_start],
        pauses=[*_iter_pauses(recent)],
        may_omit_retries=any(attempt.outcome == AttemptOutcome.REQUEUED for attempt in recent)
        or (not history.events and any(job.may_retry for job in history.jobs)),
    )


def _list_outcomes(
    reading: QueueReading, attempts: Sequence[JobAttempt]
) -> list[JobAttempt] | None:
    from_events = [*_iter_event_outcomes(reading, attempts)] if reading.history.events else None
    if from_events and len(from_events) >= MIN_EVENT_OUTCOMES:
        return sorted(from_events, key=lambda attempt: attempt.ended)
    published = [*_iter_published_outcomes(reading)]
    stored = _list_stored_outcomes(reading)
    heard, kept = (sum(a.outcome == FAILED for a in side or ()) for side in (published, stored))
    if heard >= MIN_PUBLISHED_FAILURES and heard > kept:
        return published
    sources = (from_events, stored, published or None)
    longest = max((source for source in sources if source is not None), key=len, default=None)
    return longest and sorted(longest, key=lambda attempt: attempt.ended)


def _iter_event_outcomes(
    reading: QueueReading, attempts: Sequence[JobAttempt]
) -> Iterator[JobAttempt]:
    """Yield the outcomes, newest first. A failure that somebody has dealt with no longer counts."""
    history = reading.history
    attempts_by_end = {(attempt.job, attempt.ended): attempt for attempt in attempts}
    names = {event.job: event.name for event in history.filter_events("added")}
    handled_ids = set()
    for event in reversed(history.events):
        attempt = attempts_by_end.pop((event.job, event.age), None)
        name = attempt.name if attempt else names.get(event.job, "")
        if event.kind == "completed" and reading.failed_results.matches(event.result):
            yield JobAttempt(event.job, FAILED, event.age, event.age, RESULT_ERROR, name)
        elif event.kind == "completed" or (event.kind == "failed" and event.job not in handled_ids):
            outcome = AttemptOutcome(event.kind)
            error = event.detail if outcome == FAILED else ""
            yield JobAttempt(event.job, outcome, event.age, event.age, error, name)
        elif attempt and attempt.outcome == RETRIED:
            yield attempt
        if event.kind == "removed" or (event.kind, event.detail) == ("waiting", "failed"):
            handled_ids.add(event.job)
        elif event.kind == "added":
            handled_ids.discard(event.job)


def _iter_published_outcomes(reading: QueueReading) -> Iterator[JobAttempt]:
    if not (published := reading.published):
        return
    outcomes = [JobAttempt(job.job, FAILED, 0, 0, job.error) for job in published.failures]
    for result in published.results:
        has_failed = reading.failed_results.matches(result)
        outcome = (FAILED, RESULT_ERROR) if has_failed else (COMPLETED, "")
        outcomes.append(JobAttempt("", outcome[0], 0, 0, outcome[1]))
    # Their order is unknown, so neither kind may look like a streak.
    totals, ranks = Counter(attempt.outcome for attempt in outcomes), Counter[AttemptOutcome]()

    def get_position(attempt: JobAttempt) -> float:
        ranks[attempt.outcome] += 1
        return (ranks[attempt.outcome] - 1) / totals[attempt.outcome]

    yield from sorted(outcomes, key=get_position)


def _list_stored_outcomes(reading: QueueReading) -> list[JobAttempt] | None:
    """Return the outcomes that the stored jobs show, or None if removed jobs would distort them."""
    history, counts = reading.history, reading.after.counts
    retried = [job for job in history.pending if job.awaits_retry and job.started is not None]
    groups = {COMPLETED: history.completed, FAILED: history.failed, RETRIED: retried}
    outcomes = [
        JobAttempt(
            job.id, outcome, job.started or 0, age, job.error * (outcome != COMPLETED), job.name
        )
        for outcome, jobs in groups.items()
        for job in jobs
        if (age := job.started if outcome == RETRIED else job.finished) is not None
    ]
    if reading.failed_results:
        results = {job.id: job.result for job in history.completed}
        if None in results.values():
            return None
        outcomes = [
            replace(attempt, outcome=FAILED, error=RESULT_ERROR)
            if reading.failed_results.matches(results.get(attempt.job) or b"")
            else attempt
            for attempt in outcomes
        ]
    has_removed = reading.after.counter > sum(counts.values())
    if has_removed and any(job.drops_failure for job in history.jobs):
        return None
    if has_removed and not (history.completed and all(job.is_kept for job in history.jobs)):
        return _add_removed_jobs(reading, outcomes)
    # A partial sample only covers the time back to its oldest job.
    partial = [history.completed] if has_removed else []
    partial += (
        groups[kind] for kind in (COMPLETED, FAILED) if counts.get(kind, 0) > len(groups[kind])
    )
    reach = min(
        (max((job.finished or 0 for job in jobs), default=0) for jobs in partial), default=math.inf
    )
    return [attempt for attempt in outcomes if attempt.ended <= reach]


def _add_removed_jobs(
    reading: QueueReading, outcomes: Sequence[JobAttempt]
) -> list[JobAttempt] | None:
    """Count each gap in the generated IDs as a job that completed and was removed."""
    history, after = reading.history, reading.after
    if not outcomes or not all(map(_has_generated_id, history.jobs)):
        return None
    if sum(after.counts.get(state, 0) for state in ("active", "delayed")) > len(
        (*history.active, *history.delayed)
    ):
        return None  # a gap may be one of the jobs that were not read
    by_id = {int(attempt.job): attempt for attempt in outcomes}
    last_id = max(*by_id, after.counter - after.waiting - after.counts.get("paused", 0))
    first_ids = [min(by_id), last_id - MAX_REMOVED_JOBS]
    if history.failed and after.counts.get("failed", 0) > len(history.failed):
        first_ids.append(min(int(job.id) for job in history.failed))
    pending_ids = {int(job.id) for job in history.pending}
    age = max((attempt.ended for job, attempt in by_id.items() if job <= max(first_ids)), default=0)
    completed = []
    for job in range(max(first_ids), last_id + 1):
        if attempt := by_id.get(job):
            age = attempt.ended
        elif job not in pending_ids:  # its time is unknown, but follows the job before it
            attempt = JobAttempt(str(job), COMPLETED, age, age)
        completed += [attempt] if attempt else []
    return completed[::-1]


def _has_generated_id(job: SampledJob) -> bool:
    return job.id.isascii() and job.id.isdecimal() and not job.has_custom_id


def _measure_flow(reading: QueueReading, oldest_wait: float) -> Flow | None:
    history, before, after, seconds, *_rest = reading
    span = min(history.events[0].age, max(oldest_wait, seconds)) if history.events else 0
    if span >= MIN_FLOW_SECONDS:
        return _measure_event_flow(history, span)
    if not seconds:
        return None
    delayed_growth = after.counts.get("delayed", 0) - before.counts.get("delayed", 0)
    growth = after.waiting - before.waiting
    arrivals = max(0, growth, after.counter - before.counter - delayed_growth)
    flow = Flow(arrivals / seconds, (arrivals - growth) / seconds, seconds)
    # Batches can miss the sample, but the jobs that arrived since the oldest are still waiting.
    span = FLOW_SHARE * oldest_wait
    later_share = sum(age < span for age in history.waiting_ages) / (len(history.waiting_ages) or 1)
    arriving = after.waiting * later_share / span if later_share and span else 0
    is_ongoing = _is_ongoing(sorted((*history.waiting_ages, oldest_wait)))
    return flow._replace(arriving=max(flow.arriving, arriving)) if is_ongoing else flow


def _measure_event_flow(history: RecentQueueHistory, backlog_seconds: float) -> Flow:
    span = FLOW_SHARE * backlog_seconds
    ages = sorted(e.age for e in history.filter_events("waiting") if e.age <= backlog_seconds)
    arrivals = sum(age <= span for age in ages) if _is_ongoing([*ages, backlog_seconds]) else 0
    starts = sum(event.age <= span for event in history.filter_events("active"))
    return Flow(arrivals / span, starts / span, span)


def _is_ongoing(ages: Sequence[float]) -> bool:
    """Return whether more jobs can be expected, unlike after an import. `ages` are sorted."""
    pause = max((older - newer for newer, older in pairwise(ages)), default=0)
    return ages[0] <= max(MIN_ARRIVAL_PAUSE_SECONDS, 2 * pause)


def _iter_waits(history: RecentQueueHistory) -> Iterator[tuple[float, float]]:
    """Yield the age of each start, and how long the job had been ready."""
    ready_ages: dict[str, float] = {}
    for event in history.filter_events("waiting", "active"):
        if event.kind == "waiting":
            ready_ages[event.job] = event.age
        elif event.job in ready_ages:
            yield event.age, ready_ages.pop(event.job) - event.age
    for job in () if history.events else (*history.completed, *history.failed):
        if job.started is not None and job.added is not None and job.attempts <= 1:
            yield job.started, job.added - job.delay - job.started


def _iter_pauses(attempts: Sequence[JobAttempt]) -> Iterator[float]:
    ordered = sorted(attempts, key=lambda attempt: (attempt.job, -attempt.ended))
    for first, second in pairwise(ordered):
        if first.job == second.job and first.outcome == RETRIED:
            yield max(0, first.ended - second.started)
