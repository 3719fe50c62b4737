"""Explains what limits the throughput of a queue with a backlog."""

from statistics import median

from sturdis.health.doctor.attempts import AttemptSummary
from sturdis.health.doctor.facts import QueueSamples, ServerActivity
from sturdis.health.doctor.history import RecentQueueHistory
from sturdis.health.doctor.rules import worker_time
from sturdis.health.doctor.rules.advice import format_jobs_with_verb
from sturdis.health.doctor.rules.waiting import describe_rate_limit_source
from sturdis.model.explanation import Explanation, list_possible_causes
from sturdis.model.steps import collect_steps, keep_together
from sturdis.text.units import format_precise_duration, pluralize

DURATION_SAMPLE_SIZE = 9
"""Number of recently completed jobs used to compute the median duration."""

MIN_WINDOW_SECONDS = 60
"""Attempts of at least this period are counted, even if the backlog is younger."""

MORE_WORKERS_ADVICE = "run more workers, or increase their concurrency"


def explain_bottleneck(
    queue: QueueSamples, activity: ServerActivity, backlog_seconds: float, arrival_rate: float = 0
) -> Explanation:
    """Return the evidence, causes and fixes for jobs that have waited for `backlog_seconds`."""
    limits = (queue.history or RecentQueueHistory()).limits
    samples = (queue.before, queue.after)
    # Ignore attempts from before the backlog, since a slowdown is often its cause.
    summary = worker_time.summarize_recent(queue, max(backlog_seconds, MIN_WINDOW_SECONDS))
    lost_time = worker_time.explain_lost_time(queue)
    figures = (
        [lost_time.summary, *lost_time.evidence]
        if lost_time
        else worker_time.describe_incomplete_attempts(summary)
    )
    has_limiter = limits.used > 0 or any(sample.is_limited for sample in samples)

    # If workers were the bottleneck, they would never be idle.
    idle_window = min(backlog_seconds, MIN_WINDOW_SECONDS)
    idle_share = worker_time.summarize_recent(queue, idle_window).idle_share
    is_idle = idle_share >= worker_time.MIN_IDLE_SHARE
    idle_time = (
        f"while jobs were waiting, none was active for {idle_share:.0%} of the time"
        if is_idle
        else ""
    )
    was_limited = any(sample.is_limited and not sample.counts.get("active") for sample in samples)
    if limits.is_reached or was_limited or (has_limiter and is_idle):
        return _explain_rate_limit(queue).revise(evidence=(idle_time, *figures))
    if is_idle:
        return _explain_idle_workers().revise(evidence=(idle_time, *figures))

    # A limit that holds jobs back starts its next window at once, so its key is always there.
    may_be_limited = all(sample.is_limited for sample in samples)
    if queue.is_at_concurrency:
        capacity = Explanation(
            impact=f"The queue has reached its global concurrency limit of {limits.concurrency}.",
            steps=collect_steps(
                "increase the limit with queue.setGlobalConcurrency(). Adding workers will not help"
            ),
        )
    else:
        capacity = Explanation(
            impact=_describe_capacity(queue, activity, summary, backlog_seconds, arrival_rate),
            steps=collect_steps(MORE_WORKERS_ADVICE),
        )
        if may_be_limited:
            capacity = _add_possible_rate_limit(capacity, queue)

    slowest_name = worker_time.describe_slowest_name(summary)
    if lost_time:
        return capacity.revise(
            evidence=(slowest_name, *figures),
            causes=capacity.causes or lost_time.causes,
            steps=(lost_time.steps, capacity.steps),
        )
    if not (may_be_limited or queue.is_at_concurrency):
        impact = f"There are too few workers, or they are too slow. {capacity.impact}"
        capacity = capacity.revise(impact=impact)
    return capacity.revise(evidence=(slowest_name, *figures))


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


def _explain_idle_workers() -> Explanation:
    causes = (
        "the workers are paused, restarted or started only periodically",
        "other code blocks the workers' event loop between jobs",
        "a rate limit holds jobs back",
    )
    return Explanation(
        impact="The workers spend their time between jobs, so faster jobs will not help.",
        causes=list_possible_causes(causes),
        steps=collect_steps(
            "check the workers' log for restarts, and their code for pause(), getNextJob() and "
            "the limiter option"
        ),
    )


def _add_possible_rate_limit(capacity: Explanation, queue: QueueSamples) -> Explanation:
    return capacity.revise(
        causes=list_possible_causes(
            ("the queue has reached its rate limit", "there are too few workers")
        ),
        steps=keep_together(
            "compare the queue's rate limit with the rate at which jobs are picked up",
            f"if they are about equal, {_suggest_raising_limit(queue)}",
            f"otherwise, {MORE_WORKERS_ADVICE}",
        ),
    )


def _describe_capacity(
    queue: QueueSamples,
    activity: ServerActivity,
    summary: AttemptSummary,
    backlog_seconds: float,
    arrival_rate: float,
) -> str:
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
    required_concurrency = arrival_rate * seconds
    if required_concurrency > active + 1:
        text += f", so keeping up requires a total concurrency of {required_concurrency:.0f}"
    return f"{text}."
