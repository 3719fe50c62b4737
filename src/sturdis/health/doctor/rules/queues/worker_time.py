"""Uses the outcomes of a queue's attempts to support or rule out the causes of other findings."""

from collections import Counter
from collections.abc import Container, Iterator, Sequence

from sturdis.health.doctor.attempts import (
    AttemptOutcome,
    AttemptSummary,
    JobAttempt,
    count_unfinished_postponements,
    get_longest_completed_loop,
    summarize_attempts,
)
from sturdis.health.doctor.diagnosis import Diagnosis
from sturdis.health.doctor.facts import QueueSamples
from sturdis.health.doctor.history import DAY, HOUR, MIN_PATTERN_JOBS
from sturdis.health.doctor.notes import Note
from sturdis.health.doctor.rules.advice import format_ids
from sturdis.health.doctor.rules.clients.waiting import STUCK_JOBS_ADVICE
from sturdis.model.bullmq.signature import signature_id
from sturdis.model.explanation import UNCONFIRMED, Explanation, rank_causes
from sturdis.text.units import format_duration, format_precise_duration, make_printable, pluralize

RECENT_SECONDS = 600
"""Attempts that ended longer ago say little about what the workers are doing now."""

LATEST_SECONDS = 60
"""This period is judged first, so that the healthy time before a problem does not hide it."""

DOMINANT_SHARE = 0.5
"""Fraction of the worker time at which one kind of attempt explains a backlog."""

MIN_LOST_SECONDS = 5
"""Less worker time than this does not delay other jobs noticeably, whatever its share."""

MIN_IDLE_SHARE = 0.5
"""If no job is active for this fraction of a backlog, the workers are not its bottleneck."""

OUTCOME_LABELS = {
    AttemptOutcome.COMPLETED: "completed",
    AttemptOutcome.FAILED: "failed",
    AttemptOutcome.RETRIED: "failed and retried",
    AttemptOutcome.POSTPONED: "postponed",
    AttemptOutcome.REQUEUED: "retried or postponed",
    AttemptOutcome.STALLED: "stalled",
    AttemptOutcome.NEVER_STARTED: "fetched, never started",
    AttemptOutcome.RUNNING: "still running",
}

MIN_POSTPONEMENTS = 5
"""Postponements at which several jobs count as looping. A single job needs twice as many."""

MIN_RECOVERY_COMPLETIONS = 10

MIN_MISSING_FAILURES = 5
"""Failures have stopped if this many were expected since the last one."""

# A running job is an outlier after this many seconds, and this many times the longest attempt.
MIN_OUTLIER_SECONDS = 30
OUTLIER_FACTOR = 10


def summarize_recent(queue: QueueSamples, max_age: float = RECENT_SECONDS) -> AttemptSummary:
    """Return the queue's attempts of the last `max_age` seconds."""
    return summarize_attempts(queue.short_history, max_age)


def find_looping_jobs(queue: QueueSamples) -> Counter[str]:
    """Return how often each looping job was postponed. Empty if a per-queue rule allows polling."""
    if queue.history is None or queue.expected.is_polling_on_purpose:
        return Counter()
    counts = count_unfinished_postponements(queue.history, DAY)
    if not counts:
        return counts
    # A job with several steps is postponed about as often as the jobs that completed.
    threshold = max(MIN_POSTPONEMENTS, get_longest_completed_loop(queue.history) + 1)
    looping = Counter({job: count for job, count in counts.items() if count >= threshold})
    is_pattern = len(looping) >= MIN_PATTERN_JOBS or max(counts.values()) >= 2 * MIN_POSTPONEMENTS
    return looping if is_pattern else Counter()


def has_endless_jobs(queue: QueueSamples) -> bool:
    """Return whether jobs have looped far more often than any job that went on to complete."""
    looping = find_looping_jobs(queue)
    history = queue.short_history
    return bool(looping) and max(looping.values()) > 2 * get_longest_completed_loop(history)


def explain_lost_time(queue: QueueSamples) -> Explanation | None:
    """Explain where the workers' time goes, or return None unless most of it achieves nothing.

    Stalls are left out. Their time runs until they are detected, even if the worker has exited.
    """
    return explain_failed_time(queue) or _explain_looping_time(queue) or _explain_held_slots(queue)


def explain_failed_time(queue: QueueSamples) -> Explanation | None:
    """Return an explanation if attempts that fail are taking most of the workers' time."""
    for max_age in (LATEST_SECONDS, RECENT_SECONDS):
        summary = summarize_recent(queue, max_age)
        failed = summary.select(AttemptOutcome.FAILED, AttemptOutcome.RETRIED)
        # The jobs that still exist show why the removed jobs returned to the queue.
        if summary.select(AttemptOutcome.RETRIED) and not summary.select(AttemptOutcome.POSTPONED):
            failed += summary.select(AttemptOutcome.REQUEUED)
        if _takes_most_time(summary, failed) and not _has_stopped(summary, failed):
            return Explanation().revise(
                summary=_describe_share(summary, failed),
                evidence=[describe_costliest_error(summary, failed)],
                causes=rank_causes("attempts that fail take most of the workers' time", ()),
                steps="fix the cause of the error. If it is a timeout, shorten the timeout, or "
                "move the affected jobs to their own queue, so that they do not hold up the others",
            )
    return None


def _explain_looping_time(queue: QueueSamples) -> Explanation | None:
    summary = summarize_recent(queue)
    postponed = summary.select(AttemptOutcome.POSTPONED)
    if not (_takes_most_time(summary, postponed) and has_endless_jobs(queue)):
        return None
    return Explanation().revise(
        summary=_describe_share(summary, postponed),
        causes=rank_causes("jobs that postpone themselves take most of the workers' time", ()),
        steps="make the processor postpone jobs for longer, or before it does any slow work",
    )


def _explain_held_slots(queue: QueueSamples) -> Explanation | None:
    summary = summarize_recent(queue, LATEST_SECONDS)
    threshold = max(MIN_OUTLIER_SECONDS, OUTLIER_FACTOR * queue.longest_attempt)
    # A job without a lock occupies no worker.
    outliers = [
        attempt
        for attempt in summary.select(AttemptOutcome.RUNNING)
        if attempt.seconds >= threshold and attempt.job not in queue.after.unlocked
    ]
    share = summary.compute_time_share(outliers)
    if not summary.has_events or len(summary.ended) < MIN_PATTERN_JOBS or share < DOMINANT_SHARE:
        return None
    return Explanation().revise(
        summary=f"{pluralize(len(outliers), 'job that is', 'jobs that are')} still running "
        f"({format_ids(attempt.job for attempt in outliers)}) took {share:.0%} of the workers' "
        f"time in the last {format_duration(summary.window)}",
        evidence=[f"other attempts took at most {format_precise_duration(queue.longest_attempt)}"],
        causes=rank_causes("jobs that are stuck or very long hold most of the workers' slots", ()),
        steps=STUCK_JOBS_ADVICE,
    )


def report_lost_time(queue: QueueSamples) -> Iterator[Note]:
    """Yield a note if jobs are waiting while failures or loops take most of the workers' time."""
    if not queue.after.waiting:
        return
    if explanation := explain_failed_time(queue) or _explain_looping_time(queue):
        yield Note("lost_time", explanation.revise(subject=queue.name, causes=()))


def _takes_most_time(summary: AttemptSummary, attempts: Sequence[JobAttempt]) -> bool:
    # Without events, the sample has as many failed jobs as completed ones, whatever their ratio.
    return (
        summary.has_events
        and len(attempts) >= MIN_PATTERN_JOBS
        and summary.sum_seconds(attempts) >= MIN_LOST_SECONDS
        and summary.compute_time_share(attempts) >= DOMINANT_SHARE
    )


def _has_stopped(summary: AttemptSummary, attempts: Sequence[JobAttempt]) -> bool:
    """Return whether far more jobs completed after the attempts than usually between two."""
    ages = [attempt.ended for attempt in attempts]
    latest = min(ages)
    earliest = max(ages)
    completions = [attempt.ended for attempt in summary.select(AttemptOutcome.COMPLETED)]
    usual_gap = sum(latest < age < earliest for age in completions) / (len(attempts) - 1)
    later_completions = sum(age < latest for age in completions)
    # The next timeouts may be running already.
    has_had_time = latest > max(attempt.seconds for attempt in attempts)
    return has_had_time and later_completions >= max(
        MIN_RECOVERY_COMPLETIONS, MIN_MISSING_FAILURES * usual_gap
    )


def _describe_share(summary: AttemptSummary, attempts: Sequence[JobAttempt]) -> str:
    return (
        f"in the last {format_duration(summary.window)}, {len(attempts):,} of "
        f"{pluralize(len(summary.ended), 'attempt')} did not complete their job "
        f"({_format_outcomes(attempts)}), and they took "
        f"{summary.compute_time_share(attempts):.0%} of the workers' time"
    )


def _format_outcomes(attempts: Sequence[JobAttempt]) -> str:
    counts = Counter(attempt.outcome for attempt in attempts).most_common()
    return ", ".join(f"{count:,} {OUTCOME_LABELS[outcome]}" for outcome, count in counts)


def describe_costliest_error(summary: AttemptSummary, attempts: Sequence[JobAttempt]) -> str:
    """Describe the error whose attempts took the most time, if any attempt failed."""
    by_signature: dict[str, list[JobAttempt]] = {}
    for attempt in attempts:
        if attempt.error:
            by_signature.setdefault(signature_id(attempt.error), []).append(attempt)
    if not by_signature:
        return ""
    costliest = max(by_signature.values(), key=summary.sum_seconds)
    longest = format_precise_duration(max(attempt.seconds for attempt in costliest))
    if not any(attempt.has_start for attempt in costliest):
        longest += " or longer,"
    return (
        f"{pluralize(len(costliest), 'attempt')} took up to {longest} and failed with: "
        f"{make_printable(costliest[-1].error)}"
    )


def describe_incomplete_attempts(summary: AttemptSummary) -> list[str]:
    """State the figures of the attempts that completed no job, if they are most of the work."""
    attempts = [attempt for attempt in summary.ended if attempt.outcome != AttemptOutcome.COMPLETED]
    is_majority = len(attempts) >= max(MIN_PATTERN_JOBS, DOMINANT_SHARE * len(summary.ended))
    if not (summary.has_events and (is_majority or _takes_most_time(summary, attempts))):
        return []
    latest = format_duration(min(attempt.ended for attempt in attempts))
    recovery = (
        f"every attempt has completed for {latest}" if _has_stopped(summary, attempts) else ""
    )
    return [
        _describe_share(summary, attempts),
        recovery,
        describe_costliest_error(summary, attempts),
    ]


def describe_slowest_name(summary: AttemptSummary) -> str:
    """Name the jobs that take most of the time with a minority of the attempts, if any."""
    by_name: dict[str, list[JobAttempt]] = {}
    for attempt in summary.attempts:
        by_name.setdefault(attempt.name, []).append(attempt)
    unnamed = by_name.pop("", [])
    for name, attempts in by_name.items():
        share = summary.compute_time_share(attempts)
        is_minority = 2 * (len(attempts) + len(unnamed)) < len(summary.attempts)
        if summary.has_events and share > DOMINANT_SHARE and is_minority:
            return (
                f"jobs named {make_printable(name)} made {len(attempts):,} of "
                f"{len(summary.attempts):,} recent attempts, but took {share:.0%} of the "
                "workers' time"
            )
    return ""


def explain_unstarted_stalls(
    finding: Diagnosis, queue: QueueSamples, stalled_ids: Container[str] = ()
) -> Diagnosis:
    """Rule out the processor as the cause of stalls if none of the stalled jobs was started."""
    summary = summarize_recent(queue, HOUR)
    if summary.has_events:
        unstarted_count = len(summary.select(AttemptOutcome.NEVER_STARTED))
        has_started_job = bool(summary.select(AttemptOutcome.STALLED))
    else:  # Bull has no events, but sets processedOn when a worker starts a job
        jobs = [job for job in queue.history.jobs if job.id in stalled_ids] if queue.history else []
        unstarted_count = sum(job.started is None for job in jobs)
        has_started_job = unstarted_count < len(jobs)
    if not unstarted_count:
        return finding
    finding = finding.extend(
        evidence=[
            (
                f"{pluralize(unstarted_count, 'time')}, a job was moved to the active list, "
                "but no worker started it"
            )
        ]
    )
    if has_started_job:
        return finding
    return finding.revise(
        causes=UNCONFIRMED,
        steps=(
            (
                "look for worker processes that are frozen or were not closed, for timeouts in "
                "their Redis client, and for a proxy or firewall that drops idle connections"
            ),
            "upgrade the workers to BullMQ 5 or later, which fetches and locks a job in one step",
            [step for step in finding.steps if step.commands],
        ),
    )
