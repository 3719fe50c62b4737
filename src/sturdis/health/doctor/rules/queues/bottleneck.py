"""Explains what limits the throughput of a queue with a backlog."""

from itertools import pairwise
from statistics import median

from sturdis.health.doctor.attempts import AttemptSummary
from sturdis.health.doctor.facts import QueueSamples, ServerActivity
from sturdis.health.doctor.rules.advice import format_jobs_with_verb
from sturdis.health.doctor.rules.clients.waiting import describe_rate_limit_source
from sturdis.health.doctor.rules.queues import backlog_causes, worker_time
from sturdis.health.doctor.rules.queues.backlog_causes import BacklogFact
from sturdis.model.causes import Candidate, assess_causes
from sturdis.model.explanation import UNCONFIRMED, Explanation
from sturdis.model.steps import Effect, collect_steps, make_step, mark_fallback
from sturdis.text.units import format_precise_duration, pluralize

DURATION_SAMPLE_SIZE = 9
"""Number of recently completed jobs used to compute the median duration."""

MIN_WINDOW_SECONDS = 60
"""Attempts of at least this period are counted, even if the backlog is younger."""

SAME_SCRIPT_SECONDS = 0.005
"""Events this close together were probably written by one script."""

MORE_WORKERS_ADVICE = "run more workers, or increase their concurrency"

_IDLE_WORKERS = Explanation().revise(
    impact="The workers spend their time between jobs, so faster jobs will not help.",
    causes=UNCONFIRMED,
    steps="check the workers' log for restarts, and their code for pause(), getNextJob() and the "
    "limiter option",
)


def explain_bottleneck(
    queue: QueueSamples, activity: ServerActivity, backlog_seconds: float, arrival_rate: float = 0
) -> Explanation:
    """Return the evidence, causes and fixes for jobs that have waited for `backlog_seconds`."""
    # Ignore attempts from before the backlog, since a slowdown is often its cause.
    summary = worker_time.summarize_recent(queue, max(backlog_seconds, MIN_WINDOW_SECONDS))
    lost_time = worker_time.explain_lost_time(queue)
    figures = (
        [lost_time.summary, *lost_time.evidence]
        if lost_time
        else worker_time.describe_incomplete_attempts(summary)
    )
    facts = [*backlog_causes.iter_facts(queue, activity)]
    figures += (fact.evidence for fact in facts)

    # If workers were the bottleneck, they would never be idle.
    latest = worker_time.summarize_recent(queue, min(backlog_seconds, MIN_WINDOW_SECONDS))
    is_idle = latest.idle_share >= worker_time.MIN_IDLE_SHARE
    figures.insert(
        0,
        f"while jobs were waiting, none was active for {latest.idle_share:.0%} of the time"
        if is_idle
        else worker_time.describe_slowest_name(summary),
    )
    limit_fact = _assess_rate_limit(queue, latest, is_idle=is_idle)
    names = {fact.name for fact in facts}
    if all(names.isdisjoint(cause.confirmed_by) for cause in backlog_causes.CANDIDATES):
        if limit_fact.name == "limit_reached":
            return _explain_rate_limit(queue).revise(evidence=figures)
        if is_idle:
            return _IDLE_WORKERS.revise(evidence=figures)

    capacity = _assess_capacity(queue, [*facts, limit_fact]).revise(
        evidence=figures,
        impact=_describe_capacity(queue, activity, summary, backlog_seconds, arrival_rate),
    )
    if lost_time and names.isdisjoint(("crash_loop", "server_saturated")):
        return capacity.revise(causes=lost_time.causes, steps=(lost_time.steps, capacity.steps))
    return capacity


def _assess_rate_limit(
    queue: QueueSamples, latest: AttemptSummary, *, is_idle: bool
) -> BacklogFact:
    question = "whether jobs are picked up about as fast as the rate limit allows"
    limits = queue.short_history.limits
    samples = (queue.before, queue.after)
    if limits.is_reached:
        return BacklogFact("limit_reached", question=question)
    if limits.rate and latest.has_events and latest.window:
        jobs, seconds = limits.rate
        if 2 * max(limits.used, len(latest.attempts) * seconds / latest.window) < jobs:
            return BacklogFact("below_limit")
    if _has_window_without_waits(queue, latest):
        return BacklogFact("below_limit")
    # All recent attempts fit into the current window, so the limit did not cause their gaps.
    if latest.has_events and limits.used > len(latest.attempts) and not queue.is_stuck:
        return BacklogFact(question=question)
    has_limiter = limits.used > 0 or any(sample.is_limited for sample in samples)
    was_limited = any(sample.is_limited and not sample.counts.get("active") for sample in samples)
    if was_limited or (has_limiter and is_idle):
        return BacklogFact("limit_reached", question=question)
    # A limit that holds jobs back starts its next window at once, so its key is always there.
    if all(sample.is_limited for sample in samples):
        return BacklogFact(question=question)
    return BacklogFact("no_limiter_key")


def _has_window_without_waits(queue: QueueSamples, latest: AttemptSummary) -> bool:
    """Return whether a limiter's window has ended without holding back a job.

    Redis does not store a worker's limit. But the script that completes a job also fetches the
    next one, unless the limit is reached.
    """
    history = queue.short_history
    events = [
        event
        for event in history.filter_events("completed", "active")
        if event.age <= latest.window
    ]
    completions = sum(event.kind == "completed" for event in events)
    handovers = sum(
        (first.kind, second.kind) == ("completed", "active")
        and first.age - second.age <= SAME_SCRIPT_SECONDS
        for first, second in pairwise(events)
    )
    return handovers == completions and completions > 2 * max(1, history.limits.used)


def _assess_capacity(queue: QueueSamples, facts: list[BacklogFact]) -> Explanation:
    """Advise more capacity first only if every other cause was checked and ruled out."""
    rate_limit = Candidate(
        "the queue has reached its rate limit",
        _suggest_raising_limit(queue),
        confirmed_by=("limit_reached",),
    )
    cause = "there are too few workers"
    fix = MORE_WORKERS_ADVICE
    if queue.is_at_concurrency:
        cause = "the global concurrency limit is too low"
        fix = "increase the limit with queue.setGlobalConcurrency(). Adding workers will not help"
    capacity = Candidate(
        cause, make_step(fix, effect=Effect.ADDS_WORKERS), confirmed_by=("only_busy_workers",)
    )
    questions = [fact.question for fact in facts if fact.question]
    assessment = assess_causes(
        (*backlog_causes.CANDIDATES, rate_limit, capacity),
        [fact.name for fact in facts] if questions else ["only_busy_workers"],
        f"before you add capacity, check {', and '.join(questions)}",
    )
    # Busy workers are observed, so their capacity is what remains once the user has checked.
    is_open = assessment.causes == UNCONFIRMED
    last_resort = mark_fallback(make_step(fix, effect=Effect.ADDS_WORKERS))
    return Explanation(causes=assessment.causes, steps=assessment.steps + last_resort * is_open)


def _suggest_raising_limit(queue: QueueSamples) -> str:
    return f"increase the rate limit (set with {describe_rate_limit_source(queue)})"


def _explain_rate_limit(queue: QueueSamples) -> Explanation:
    rate = queue.history.limits.rate if queue.history else None
    limit = f" of {pluralize(rate[0], 'job')} per {rate[1]:g}s" if rate else ""
    return Explanation(
        impact=f"The queue's rate limit{limit} is the bottleneck. Workers are idle while the "
        "limit is in effect.",
        steps=collect_steps(
            f"{_suggest_raising_limit(queue)}, or add fewer jobs. Adding workers will not help"
        ),
    )


def _describe_capacity(
    queue: QueueSamples,
    activity: ServerActivity,
    summary: AttemptSummary,
    backlog_seconds: float,
    arrival_rate: float,
) -> str:
    if queue.history and queue.is_at_concurrency:
        limit = queue.history.limits.concurrency
        return f"The queue has reached its global concurrency limit of {limit}."
    active = max(sample.counts.get("active", 0) for sample in (queue.before, queue.after))
    workers = len(activity.get_workers(queue.queue))
    text = f"{format_jobs_with_verb(active)} active"
    text += f" on {pluralize(workers, 'worker')}." if workers else "."
    runs = queue.history.runs[:DURATION_SAMPLE_SIZE] if queue.history else []
    durations = [run.seconds for run in runs if run.age <= max(backlog_seconds, MIN_WINDOW_SECONDS)]
    if not durations:
        return text
    seconds = median(durations)
    text += f" A typical job takes {format_precise_duration(seconds)}"
    # A few slow attempts do not move the median, but they occupy the workers.
    average = summary.sum_seconds(summary.ended) / max(1, len(summary.ended))
    if summary.has_events and average > 2 * seconds:
        seconds = average
        text += f", but the average attempt takes {format_precise_duration(average)}"
    slots = arrival_rate * seconds
    if slots > active + 1:
        text += f", so keeping up requires a total concurrency of at least {slots:.0f}"
    return f"{text}."
