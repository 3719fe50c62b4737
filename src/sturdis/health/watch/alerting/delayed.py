"""Detects abnormal growth in the number of delayed jobs.

Invariant: a high number of delayed jobs never causes an alert by itself. A campaign adds thousands
at once, and a reminder queue fills up every morning. The backlog must keep growing, and the queue's
history must show that this is abnormal.
"""

from sturdis.health.doctor.diagnosis import Diagnosis
from sturdis.health.doctor.history import DAY, MIN_PATTERN_JOBS
from sturdis.health.doctor.rules.advice import (
    format_jobs_with_verb,
    queue_command,
)
from sturdis.health.doctor.rules.queues import queue_rules
from sturdis.health.watch.alerting.queue_context import INCIDENT_EXPIRY_SECONDS, QueueContext
from sturdis.health.watch.stats.delay_baseline import DelayPileup
from sturdis.health.watch.stats.traffic_baseline import MIN_PRODUCER_JOBS
from sturdis.model.explanation import list_possible_causes
from sturdis.model.report import Severity
from sturdis.model.steps import make_step
from sturdis.text.logs import Logger
from sturdis.text.units import format_duration, pluralize

logger = Logger(__name__)

DELAYED_PILEUP_ID = "jobs.delayed_pileup"

PEAK_FACTOR = 2
"""A backlog is unusual once it reaches this multiple of the usual peak, plus `MIN_EXCESS_JOBS`."""

MIN_EXCESS_JOBS = 15

LARGE_EXCESS_JOBS = 200
"""With this many excess jobs, a backlog can trigger an alert even if most jobs still complete."""

EXTREME_PEAK_FACTOR = 10
"""At this multiple of the weekly peak, a backlog can trigger an alert even if the delays are
normal."""


def evaluate_delayed_jobs(context: QueueContext, *, is_explained: bool) -> Diagnosis | None:
    """Return a finding if delayed jobs are piling up and no other finding explains it."""
    delays = context.record.delays
    backlog = delays.pile
    if backlog is None:
        return None
    if backlog.is_incident and context.now - backlog.since > INCIDENT_EXPIRY_SECONDS:
        delays.learn(backlog, context.now)
        context.lapsed.add(DELAYED_PILEUP_ID)
        return None

    snapshot = context.queue.after
    delayed = snapshot.counts.get("delayed", 0) - snapshot.due
    excess = delayed - PEAK_FACTOR * delays.usual_peak
    if DELAYED_PILEUP_ID in context.notified:
        return _build_finding(context, backlog, delayed) if excess > 0 else None
    if is_explained:
        # Only growth after the other incident counts.
        backlog.is_incident = True
        backlog.growths = 0
        return None
    if excess < MIN_EXCESS_JOBS:
        return None

    finding = _build_finding(context, backlog, delayed)
    if reason := _find_suppression_reason(context, backlog, excess):
        logger.debug("%s: %d delayed jobs, but %s", context.queue.name, delayed, reason)
        is_noteworthy = not backlog.is_incident and delays.usual.jobs >= MIN_PRODUCER_JOBS
        if is_noteworthy and context.now - backlog.since >= context.late_seconds:
            context.unusual.append(finding)
        return None
    backlog.is_incident = True
    return finding


def _find_suppression_reason(
    context: QueueContext, backlog: DelayPileup, excess: int
) -> str | None:
    """Return the reason not to alert on a backlog (for the debug log), or None to alert."""
    delays = context.record.delays
    if (
        backlog.growths <= MIN_PATTERN_JOBS
        or backlog.last_growth - backlog.since < context.late_seconds
    ):
        return "they have not kept growing"
    if excess < min(LARGE_EXCESS_JOBS, backlog.completed):
        return "most jobs complete"
    if delays.usual.jobs < MIN_PRODUCER_JOBS:
        return "too few jobs have run to know what is usual"
    if backlog.totals.mean > PEAK_FACTOR * delays.usual.mean:
        return None
    has_week_of_history = backlog.since - delays.since >= 7 * DAY
    if (
        has_week_of_history
        and backlog.most_jobs >= EXTREME_PEAK_FACTOR * delays.usual_peak + LARGE_EXCESS_JOBS
    ):
        return None
    return "jobs are delayed for as long as usual"


def _build_finding(context: QueueContext, backlog: DelayPileup, delayed: int) -> Diagnosis:
    queue = context.queue.queue
    period = format_duration(context.now - backlog.since)
    evidence = [
        (
            f"{format_jobs_with_verb(delayed)} delayed, "
            f"and the usual peak is {context.record.delays.usual_peak:,}"
        ),
        f"{pluralize(backlog.completed, 'job')} completed in the last {period}",
    ]
    if retrying := context.activity.retrying:
        evidence.append(f"{retrying:,} of the delayed jobs have already had an attempt")
    causes = [
        "jobs are added with a longer delay than intended, for example in the wrong unit",
        "attempts fail, and the jobs wait for a long backoff",
        "the processor keeps postponing jobs with moveToDelayed()",
    ]
    if context.queue.after.is_bull:
        causes.append("the queue's rate limit is too low")
    find = queue_command(context.commands, "find", queue, "--state", "delayed")
    return Diagnosis.create(
        id=DELAYED_PILEUP_ID,
        severity=Severity.SERIOUS,
        title="delayed jobs are piling up",
        subject=str(queue),
        summary=evidence[0],
        evidence=evidence[1:],
        causes=list_possible_causes(causes),
        steps=(
            make_step("list the delayed jobs, and check where they come from", find),
            "to see when a job is due, pass its ID to `queues show`",
            (
                "existing jobs keep their delay after you fix the cause. To run them now, "
                "select them with `queues promote`"
            ),
            (
                "if this is intended, pass "
                f"{queue_rules.format_ignore_option(queue, DELAYED_PILEUP_ID)}"
            ),
        ),
        since=backlog.since,
    )
