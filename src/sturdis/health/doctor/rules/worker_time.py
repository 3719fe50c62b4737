"""Uses the outcomes of a queue's attempts to support or rule out the causes of other findings."""

from collections import Counter
from collections.abc import Iterator, Sequence

from sturdis.health.doctor.attempts import (
    AttemptOutcome,
    AttemptSummary,
    JobAttempt,
    summarize_attempts,
)
from sturdis.health.doctor.diagnosis import Diagnosis
from sturdis.health.doctor.facts import QueueSamples
from sturdis.health.doctor.history import HOUR, MIN_PATTERN_JOBS, RecentQueueHistory
from sturdis.health.doctor.notes import Note
from sturdis.model.bullmq.signature import signature_id
from sturdis.model.explanation import Explanation, list_possible_causes, rank_causes
from sturdis.text.units import format_duration, format_precise_duration, make_printable, pluralize

RECENT_SECONDS = 600
"""Attempts that ended longer ago say little about what the workers are doing now."""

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

_FAILURE_ADVICE = (
    "attempts that fail take most of the workers' time",
    (
        "fix the cause of the error. If it is a timeout, shorten the timeout, or move the affected "
        "jobs to their own queue, so that they do not hold up the others"
    ),
)

_CAUSE_AND_FIX = {
    AttemptOutcome.FAILED: _FAILURE_ADVICE,
    AttemptOutcome.RETRIED: _FAILURE_ADVICE,
    AttemptOutcome.POSTPONED: (
        "jobs that postpone themselves take most of the workers' time",
        "make the processor postpone jobs for longer, or before it does any slow work",
    ),
    AttemptOutcome.REQUEUED: (
        "attempts that are retried or postponed take most of the workers' time",
        "log the workers' failed events to find out why jobs need several attempts",
    ),
}
"""Stalls are left out. Their time runs until they are detected, even if the worker has exited."""


def summarize_recent(queue: QueueSamples, max_age: float = RECENT_SECONDS) -> AttemptSummary:
    """Return the queue's attempts of the last `max_age` seconds."""
    return summarize_attempts(queue.history or RecentQueueHistory(), max_age)


def explain_lost_time(summary: AttemptSummary) -> Explanation | None:
    """Explain where the workers' time goes, or return None unless most of it completes no job."""
    lost = summary.select(*_CAUSE_AND_FIX)
    share = summary.compute_time_share(lost)
    # Without events, the sample has as many failed jobs as completed ones, whatever their ratio.
    if not summary.has_events or len(lost) < MIN_PATTERN_JOBS:
        return None
    if share < DOMINANT_SHARE or summary.sum_seconds(lost) < MIN_LOST_SECONDS:
        return None
    outcome = max(_CAUSE_AND_FIX, key=lambda outcome: summary.sum_seconds(summary.select(outcome)))
    cause, fix = _CAUSE_AND_FIX[outcome]
    return Explanation().revise(
        summary=f"in the last {format_duration(summary.window)}, {len(lost):,} of "
        f"{pluralize(len(summary.ended), 'attempt')} did not complete their job "
        f"({_format_outcomes(lost)}), and they took {share:.0%} of the workers' time",
        evidence=[describe_costliest_error(summary, lost)],
        causes=rank_causes(cause, ()),
        steps=fix,
    )


def report_lost_time(queue: QueueSamples) -> Iterator[Note]:
    """Yield a note if jobs are waiting while most of the workers' time completes no job."""
    if queue.after.waiting and (explanation := explain_lost_time(summarize_recent(queue))):
        yield Note("lost_time", explanation.revise(subject=queue.name, causes=()))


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


def describe_repeated_starts(summary: AttemptSummary) -> str:
    """Describe the attempts that finished no job, if they are the majority."""
    repeated = summary.select(
        AttemptOutcome.RETRIED,
        AttemptOutcome.POSTPONED,
        AttemptOutcome.REQUEUED,
        AttemptOutcome.STALLED,
    )
    if len(repeated) < max(MIN_PATTERN_JOBS, DOMINANT_SHARE * len(summary.ended)):
        return ""
    return (
        f"{len(repeated):,} of the last {pluralize(len(summary.ended), 'attempt')} returned their "
        f"job to the queue ({_format_outcomes(repeated)})"
    )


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


def explain_unstarted_stalls(finding: Diagnosis, queue: QueueSamples) -> Diagnosis:
    """Rule out the processor as the cause of stalls if none of the stalled jobs was started."""
    summary = summarize_recent(queue, HOUR)
    unstarted = summary.select(AttemptOutcome.NEVER_STARTED)
    if not (summary.has_events and unstarted):
        return finding
    finding = finding.extend(
        evidence=[
            (
                f"{pluralize(len(unstarted), 'time')}, a job was moved to the active list, "
                "but no worker started it"
            )
        ]
    )
    if summary.select(AttemptOutcome.STALLED):
        return finding
    causes = (
        "the reply with the job never reached the worker, because its connection was dropped",
        "the worker was suspended, blocked or closing when it received the job",
    )
    return finding.revise(
        causes=list_possible_causes(causes),
        steps=(
            (
                "look for worker processes that are frozen or were not closed, and for a proxy or "
                "firewall that drops idle connections"
            ),
            "upgrade the workers to BullMQ 5 or later, which fetches and locks a job in one step",
            [step for step in finding.steps if step.commands],
        ),
    )
