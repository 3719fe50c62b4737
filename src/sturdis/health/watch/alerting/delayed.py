"""Decides whether delayed jobs pile up far enough beyond the usual number for an alert.

Invariant: a high number of delayed jobs never causes an alert by itself. A campaign adds thousands
at once, and a reminder queue fills up every morning. The backlog must keep growing, and the queue's
history must show that this is abnormal.
"""

from sturdis.health.doctor.diagnosis import Diagnosis
from sturdis.health.doctor.history import DAY, FEW
from sturdis.health.doctor.rules import queue_rules
from sturdis.health.doctor.rules.advice import jobs_are, possible, queue_task, sentences, steps
from sturdis.health.verify.checks.advice import step
from sturdis.health.watch.alerting.queue_context import LAPSE, QueueContext
from sturdis.health.watch.stats.delay_baseline import Pile
from sturdis.health.watch.stats.traffic_baseline import STEADY_JOBS
from sturdis.model.report import Severity
from sturdis.text.logs import Logger
from sturdis.text.units import counted, lasting

logger = Logger(__name__)

PILING_UP = "jobs.delayed_pileup"

PEAK_FACTOR = 2
"""A backlog is unusual once it reaches this multiple of the usual peak, plus `MIN_JOBS`."""

MIN_JOBS = 15

MANY_JOBS = 200
"""With this many excess jobs, a backlog can trigger an alert even if most jobs still complete."""

HUGE_FACTOR = 10
"""At this multiple of the weekly peak, a backlog can trigger an alert even if the delays are
normal."""


def judge(context: QueueContext, *, is_explained: bool) -> Diagnosis | None:
    """Return a finding if delayed jobs are piling up and no other finding explains it."""
    delays = context.record.delays
    backlog = delays.pile
    if backlog is None:
        return None
    if backlog.is_incident and context.now - backlog.since > LAPSE:
        delays.learn(backlog, context.now)
        context.lapsed.add(PILING_UP)
        return None

    snapshot = context.queue.after
    delayed = snapshot.counts.get("delayed", 0) - snapshot.due
    excess = delayed - PEAK_FACTOR * delays.usual_peak
    if PILING_UP in context.notified:
        return _describe(context, backlog, delayed) if excess > 0 else None
    if is_explained:
        # Only growth after the other incident counts.
        backlog.is_incident = True
        backlog.growths = 0
        return None
    if excess < MIN_JOBS:
        return None

    finding = _describe(context, backlog, delayed)
    if reason := _why_harmless(context, backlog, excess):
        logger.debug("%s: %d delayed jobs, but %s", context.queue.name, delayed, reason)
        is_noteworthy = not backlog.is_incident and delays.usual.jobs >= STEADY_JOBS
        if is_noteworthy and context.now - backlog.since >= context.late_seconds:
            context.unusual.append(finding)
        return None
    backlog.is_incident = True
    return finding


def _why_harmless(context: QueueContext, backlog: Pile, excess: int) -> str | None:
    """Return the reason not to alert on a backlog (for the debug log), or None to alert."""
    delays = context.record.delays
    if backlog.growths <= FEW or backlog.last_growth - backlog.since < context.late_seconds:
        return "they have not kept growing"
    if excess < min(MANY_JOBS, backlog.completed):
        return "most jobs complete"
    if delays.usual.jobs < STEADY_JOBS:
        return "too few jobs have run to know what is usual"
    if backlog.totals.mean > PEAK_FACTOR * delays.usual.mean:
        return None
    has_week_of_history = backlog.since - delays.since >= 7 * DAY
    if has_week_of_history and backlog.most_jobs >= HUGE_FACTOR * delays.usual_peak + MANY_JOBS:
        return None
    return "jobs are delayed for as long as usual"


def _describe(context: QueueContext, backlog: Pile, delayed: int) -> Diagnosis:
    queue = context.queue.queue
    period = lasting(context.now - backlog.since)
    evidence = [
        f"{jobs_are(delayed)} delayed, and the usual peak is {context.record.delays.usual_peak:,}",
        f"{counted(backlog.completed, 'job')} completed in the last {period}",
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
    find = queue_task(context.commands, "find", queue, "--state", "delayed")
    return Diagnosis(
        id=PILING_UP,
        severity=Severity.SERIOUS,
        what="delayed jobs are piling up",
        seen=f"{queue}: {sentences(*evidence)}",
        why=possible(causes),
        do=steps(
            step("list the delayed jobs, and check where they come from", find),
            "to see when a job is due, pass its ID to `queues show`",
            "existing jobs keep their delay after you fix the cause. To run them now, select them "
            "with `queues promote`",
            f"if this is intended, pass {queue_rules.ignoring(queue, PILING_UP)}",
        ),
        since=backlog.since,
    )
