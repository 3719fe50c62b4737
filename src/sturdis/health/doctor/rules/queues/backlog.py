"""Diagnose a backlog that will not clear, from the rates in the queue's profile."""

from collections.abc import Sequence

from sturdis.health.doctor.diagnosis import Diagnosis
from sturdis.health.doctor.facts import (
    MAX_BURST_SECONDS,
    MIN_BACKLOG_JOBS,
    QueueSamples,
    ServerActivity,
)
from sturdis.health.doctor.notes import Note
from sturdis.health.doctor.rules.advice import (
    age_to_timestamp,
    format_jobs_with_verb,
    queue_command,
)
from sturdis.health.doctor.rules.queues.bottleneck import explain_bottleneck
from sturdis.model.bullmq.queues import count_unfinished
from sturdis.model.commands import Commands
from sturdis.model.explanation import Explanation
from sturdis.model.replies import get_effective_memory_usage
from sturdis.model.report import Severity
from sturdis.model.steps import make_step
from sturdis.text.units import format_duration, pluralize

MIN_BACKLOG_SECONDS = 15
"""Minimum drain time for waiting jobs to be considered a backlog."""

SLOW_DRAIN_SECONDS = 3600
"""Drain time at which a shrinking backlog is reported as a finding instead of a note."""

RATE_TOLERANCE = 0.1
"""Rates that differ by less than this fraction count as equal."""


def is_growing(queue: QueueSamples) -> bool:
    """Return whether jobs arrive clearly faster than they are started."""
    flow = queue.profile.flow
    excess = flow.arriving - flow.starting if flow else 0
    return flow is not None and excess > max(RATE_TOLERANCE * flow.starting, 1 / flow.seconds)


def diagnose_backlog(
    queue: QueueSamples, activity: ServerActivity, commands: Commands
) -> Diagnosis | Note | None:
    """Return a finding for a backlog that will not clear within an hour, or a note for another."""
    backlog = _diagnose_waiting_backlog(queue, activity, commands)
    # Bull's set of limited jobs can outlive their delay.
    deferred = min(queue.best_history.limits.deferred, queue.after.counts.get("delayed", 0))
    if isinstance(backlog, Diagnosis) or deferred < (MIN_BACKLOG_JOBS if backlog else 1):
        return backlog
    return _diagnose_limiter_backlog(queue, deferred)


def _diagnose_waiting_backlog(
    queue: QueueSamples, activity: ServerActivity, commands: Commands
) -> Diagnosis | Note | None:
    waiting, flow = queue.after.waiting, queue.profile.flow
    if queue.after.is_paused or waiting < MIN_BACKLOG_JOBS or not (flow and flow.starting):
        return None
    if (next_wait := waiting / flow.starting) < MIN_BACKLOG_SECONDS:
        return None
    is_young = (queue.profile.oldest_wait or 0) < MAX_BURST_SECONDS
    drain_rate = flow.starting - flow.arriving
    outlook = [f"a new job will wait about {format_duration(next_wait)}"]
    if is_growing(queue) and not (is_young and waiting <= queue.before.waiting):
        severity, title = Severity.SERIOUS, "the backlog is growing"
        is_note = is_young and next_wait < MAX_BURST_SECONDS
        forecast = _format_memory_forecast(queue, activity, -drain_rate)
        outlook.append("this may be only a short burst" if is_note else forecast)
    elif drain_rate <= 0:
        severity, title = Severity.SERIOUS, "the backlog is not shrinking"
        # `watch` compares a steady wait with the queue's baseline instead.
        is_note = is_young or queue.may_be_hung or activity.repeats
        outlook.insert(0, title if is_note else "")
    else:
        severity, title = Severity.MINOR, "the backlog is shrinking slowly"
        is_note = waiting / drain_rate < SLOW_DRAIN_SECONDS or queue.may_be_hung
        outlook = [f"the backlog will clear in about {format_duration(waiting / drain_rate)}"]
    rates = (
        f"in the last {format_duration(flow.seconds)}, jobs arrived at "
        f"{format_rate(flow.arriving)} and were picked up at {format_rate(flow.starting)}"
    )
    bottleneck = explain_bottleneck(queue, activity, flow.seconds, flow.arriving)
    explanation = bottleneck.revise(
        subject=queue.name,
        summary=f"{format_jobs_with_verb(waiting)} waiting",
        evidence=(rates, *outlook, *bottleneck.evidence),
    )
    if is_note:
        return Note("backlog", explanation.revise(steps=()))
    since = age_to_timestamp(activity, queue.profile.oldest_wait)
    finding = Diagnosis.create(id="queue.backlog", severity=severity, title=title, since=since)
    show = queue_command(commands, "show", queue.queue)
    check = make_step("check whether the backlog is shrinking", show)
    return finding.with_explanation(explanation).extend(steps=check)


def _diagnose_limiter_backlog(queue: QueueSamples, deferred: int) -> Diagnosis | Note:
    last = max((job.due or 0 for job in queue.best_history.delayed), default=0)
    added = queue.after.counter - queue.before.counter
    is_growing = added > 0 and count_unfinished(queue.after.counts) > count_unfinished(
        queue.before.counts
    )
    advice = "increase the limiter's max option, or add fewer jobs. Adding workers will not help"
    explanation = Explanation().revise(
        subject=queue.name,
        summary=f"the rate limiter has moved {pluralize(deferred, 'job')} to the delayed state",
        evidence=(
            f"the last delayed job is due in {format_duration(last)}",
            "" if added else "no job was added while Sturdis sampled the queue",
        ),
        impact="The limiter delays each job that exceeds the rate individually, so a large batch "
        "also keeps the server's CPU busy until every job has been moved.",
        steps=advice,
    )
    is_small = deferred < MIN_BACKLOG_JOBS
    if is_growing and not is_small and last >= MAX_BURST_SECONDS:
        impact = f"Jobs arrive faster than the limiter allows. {explanation.impact}"
        return Diagnosis.create(
            id="queue.backlog", severity=Severity.SERIOUS, title="the backlog is growing"
        ).with_explanation(explanation.revise(impact=impact))
    if is_small or last < SLOW_DRAIN_SECONDS:
        return Note(
            "limiter_backlog", explanation.revise(steps=f"if the rate is too low, {advice}")
        )
    return Diagnosis.create(
        id="queue.backlog",
        severity=Severity.MINOR,
        title="the backlog is shrinking slowly",
        now=True,
    ).with_explanation(explanation)


def format_rate(per_second: float) -> str:
    """Format a rate per second, minute or hour."""
    units = ((1, "/s"), (60, "/min"), (3600, "/h"))
    factor, unit = next((scale for scale in units if per_second * scale[0] >= 1), units[-1])
    jobs = per_second * factor
    return f"{round(jobs, 1 if jobs < 10 else None):g}{unit}" if per_second else "0/s"  # noqa: PLR2004


def _format_memory_forecast(queue: QueueSamples, activity: ServerActivity, growth: float) -> str:
    shares = activity.memory if isinstance(activity.memory, Sequence) else ()
    queue_shares = [
        share
        for share in shares
        if share.queue == queue.queue and share.kind in ("waiting", "prioritized")
    ]
    size = sum(share.size for share in queue_shares)
    jobs = sum(share.count for share in queue_shares)
    free_bytes = activity.get_info_number("maxmemory") - get_effective_memory_usage(activity.after)
    if free_bytes <= 0 or not (size and jobs) or growth <= 0:
        return ""
    return (
        "at this rate, the server will reach maxmemory in "
        f"{format_duration(free_bytes * jobs / size / growth)}"
    )
