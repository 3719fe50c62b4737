"""Decides whether a queue's wait times warrant an alert.

Invariant: the number of waiting jobs alone never triggers an alert. The queue must be stopped for
longer than a deployment takes, or wait times must exceed the configured limit. If no limit is
configured, wait times are compared with the queue's history.
"""

from collections.abc import Sequence

from msgspec.structs import replace

from sturdis.health.doctor.catalog import FindingTrait, get_ids_with_trait
from sturdis.health.doctor.diagnosis import Diagnosis
from sturdis.health.doctor.facts import ClientConnection
from sturdis.health.doctor.history import HOUR, MIN_PATTERN_JOBS
from sturdis.health.doctor.rules.advice import (
    format_jobs_with_verb,
    queue_command,
)
from sturdis.health.doctor.rules.clients.waiting import (
    HANG_CAUSES_MESSAGE,
    STUCK_JOBS_ADVICE,
    describe_rate_limit_source,
)
from sturdis.health.doctor.rules.queues import queue_rules
from sturdis.health.watch.activity import UNNAMED
from sturdis.health.watch.alerting.queue_context import QueueContext
from sturdis.health.watch.notices import WAITING_SYMPTOM
from sturdis.health.watch.stats.event_counts import OVERFLOW_JOB_NAME
from sturdis.health.watch.stats.failure_baseline import RunStats
from sturdis.health.watch.stats.traffic_baseline import Backlog
from sturdis.model.explanation import Cause, list_possible_causes
from sturdis.model.report import Severity
from sturdis.model.steps import (
    StepsLike,
    make_step,
)
from sturdis.text.logs import Logger
from sturdis.text.units import format_duration, format_precise_duration, make_printable

logger = Logger(__name__)

BACKLOG_FINDING_ID = "queue.backlog"

DEPLOYMENT_GRACE_SECONDS = 150
"""How long workers may be disconnected during a deployment without raising an alert."""

STARTUP_SECONDS = 2

MAX_RATE_LIMITED_SECONDS = HOUR
"""Maximum time a queue is expected to stay rate limited. Hourly quotas are common."""

DIGEST_FINDING_IDS = get_ids_with_trait(FindingTrait.OFTEN_HARMLESS)
DELAY_FINDING_IDS = get_ids_with_trait(FindingTrait.ONLY_DELAYS) | DIGEST_FINDING_IDS
"""Doctor findings that can explain a long wait but also occur in healthy queues."""

MIN_LARGE_BACKLOG_JOBS = 8
"""A backlog of at least this many jobs raises an alert sooner."""

MIN_THROUGHPUT_RATIO = 0.7
"""Fraction of the pre-backlog throughput below which throughput is considered degraded."""

MIN_LIMITED_THROUGHPUT_RATIO = 0.1
"""The minimum fraction of its usual throughput expected from a rate-limited queue."""

# The alert threshold for each backlog state, as a multiple of `late_seconds`.
STUCK_WAIT_FACTOR = 0.5
SMALL_STUCK_WAIT_FACTOR = 6
GROWING_WAIT_FACTOR = 2
DRAINING_WAIT_FACTOR = 24

SLOW_JOBS_HOLD_FACTOR = 18
"""How long slow jobs keep an alert open after the backlog drains, as a multiple of `late_seconds`.
"""

SLOW_JOBS_CAUSES = list_possible_causes(
    ("a service that the jobs call is slow", "a deployment made them slower")
)
SLOW_JOBS_ADVICE = (
    "check the services that these jobs call. If one is overloaded, more workers will not help"
)


def diagnose_waits(
    context: QueueContext, from_doctor: Sequence[Diagnosis], *, is_failing: bool
) -> Diagnosis | None:
    """Return a finding if jobs wait too long, using doctor's findings to explain why.

    Args:
        context: The queue's alerting context.
        from_doctor: The `doctor` findings about waiting jobs, most severe first.
        is_failing: Whether an alert on failures already covers the waiting jobs.
    """
    stop_finding = _find_stop_cause(context, from_doctor)
    # `doctor` skips queues whose workers have just disconnected.
    is_deploying = context.lacks_workers and not context.queue.is_examined
    _record_worker_activity(context, has_stop=stop_finding is not None or is_deploying)

    if stop_finding:
        if _exceeds_grace_period(context, stop_finding):
            return stop_finding
        # Keep an existing alert open, but do not raise a new one.
        logger.debug(
            "%s: %s may be a deployment, so no new alert", context.queue.name, stop_finding.id
        )
        return context.notified.get(WAITING_SYMPTOM)

    # The user's limit replaces the learned one. Doctor has already applied it to its findings.
    accepted_wait = context.queue.expected.allowed_wait
    if accepted_wait is not None:
        if from_doctor and context.activity.wait > accepted_wait:
            return from_doctor[0]
        return None

    backlog = context.record.waits.backlog
    if backlog and _needs_alert(context, backlog, from_doctor, is_failing=is_failing):
        backlog.is_late = True
        context.record.waits.last_incident = context.now
        return _explain_backlog(context, backlog, from_doctor)
    _record_unusual_waits(context, from_doctor)
    return _extend_slow_jobs_alert(context)


def _extend_slow_jobs_alert(context: QueueContext) -> Diagnosis | None:
    """Keep a backlog alert open while jobs stay slow, to avoid a new alert for every batch."""
    notified = context.notified.get(WAITING_SYMPTOM)
    if notified is None or notified.id != BACKLOG_FINDING_ID:
        return None
    if (
        context.now - context.record.waits.last_incident
        > SLOW_JOBS_HOLD_FACTOR * context.late_seconds
    ):
        return None
    slowdowns = _describe_slow_jobs(context, notified.since or 0)
    if not slowdowns or not context.record.total.slow_duration:
        return None
    return replace(notified, what="jobs are still taking longer than usual").revise(
        summary=f"{format_jobs_with_verb(context.queue.after.waiting)} waiting, and {slowdowns[0]}",
        evidence=slowdowns[1:],
        listing=(),
        impact="",
        causes=SLOW_JOBS_CAUSES,
        steps=SLOW_JOBS_ADVICE,
    )


def _find_stop_cause(context: QueueContext, from_doctor: Sequence[Diagnosis]) -> Diagnosis | None:
    """Return the `doctor` finding that proves the queue is stopped, if any."""
    for finding in from_doctor:
        age = context.now - (finding.since or context.now)
        if finding.id == "queue.paused" and age >= context.late_seconds:
            return replace(finding, severity=Severity.CRITICAL)
        if finding.id not in DELAY_FINDING_IDS and finding.severity is not Severity.MINOR:
            return finding
    return None


def has_started_up(worker: ClientConnection) -> bool:
    """Return whether a worker has been connected for long enough to pick up a job."""
    return worker.age is None or worker.age >= STARTUP_SECONDS


def _record_worker_activity(context: QueueContext, *, has_stop: bool) -> None:
    """Record whether workers are processing the queue in this check."""
    record = context.record
    if has_stop or context.is_server_stopped or context.queue.after.is_paused:
        # A backlog that builds up during an outage does not indicate slow workers.
        if record.waits.backlog:
            record.waits.backlog.mark_queue_stopped(context.now)
        return
    round_started_at = max(record.watched_since, context.now - context.every)
    if (
        any(map(has_started_up, context.workers or ()))
        or record.waits.last_fetch > round_started_at
    ):
        record.last_served = context.now


def _exceeds_grace_period(context: QueueContext, stop_finding: Diagnosis) -> bool:
    # Workers are taking jobs, so they are not being replaced.
    if context.workers and context.activity.started:
        return True
    # The user's limit also applies during a deployment.
    accepted_wait = context.queue.expected.allowed_wait
    if accepted_wait and context.activity.wait > accepted_wait:
        return True
    if context.now - context.record.last_served < DEPLOYMENT_GRACE_SECONDS:
        return False

    # If no worker was ever seen, estimate the length of the outage from the age of the next job.
    waiting_since = stop_finding.since or 0
    if added_ms := context.queue.after.added_ms:
        waiting_since = added_ms / 1000
    # With `lifo` or priorities, the next job can always be a new one.
    waiting_since = min(waiting_since, context.record.waiting_since or waiting_since)
    return context.now - waiting_since >= min(DEPLOYMENT_GRACE_SECONDS, 2 * context.every)


def _needs_alert(
    context: QueueContext, backlog: Backlog, from_doctor: Sequence[Diagnosis], *, is_failing: bool
) -> bool:
    # An open alert lasts until its backlog is gone.
    if WAITING_SYMPTOM in context.notified and (backlog.is_late or backlog.is_explained):
        return True
    if is_failing:
        logger.debug("%s: the alert on failing jobs covers the backlog", context.queue.name)
        return False
    reason = _get_backlog_alert_reason(context, backlog, from_doctor)
    logger.debug("%s: backlog: %s", context.queue.name, reason or "within its usual limits")
    return reason is not None


def _get_backlog_alert_reason(
    context: QueueContext, backlog: Backlog, from_doctor: Sequence[Diagnosis]
) -> str | None:
    """Return the reason to alert on a backlog (for the debug log), or None if it is fine."""
    waits = context.record.waits
    late_seconds = context.late_seconds
    has_many_jobs = context.queue.after.waiting >= MIN_LARGE_BACKLOG_JOBS
    observed_seconds = context.now - (backlog.counted_since or context.now)
    # Long-running jobs delay other jobs, so scale the limits below accordingly.
    longest_run = max((runs.usual_duration for runs in context.record.names.values()), default=0)

    if not context.activity.is_complete:
        # Events were missed, so fetch counts are unknown. Fall back to the `doctor` sample.
        for cause in from_doctor:
            if cause.id != BACKLOG_FINDING_ID and cause.severity is not Severity.MINOR:
                return f"doctor found {cause.id}"
    elif context.queue.after.is_limited:
        if reason := _get_rate_limit_problem(context, backlog, from_doctor):
            return reason
    else:
        # Wait longer if few jobs are affected, or if their usual duration is unknown.
        factor = STUCK_WAIT_FACTOR if has_many_jobs and longest_run else SMALL_STUCK_WAIT_FACTOR
        idle_seconds = min(observed_seconds, context.now - waits.last_fetch)
        if idle_seconds >= max(late_seconds * factor, 5 * longest_run):
            return "no job is fetched"

        if has_many_jobs and observed_seconds >= late_seconds:
            min_fetches = MIN_THROUGHPUT_RATIO * waits.usual_jobs * observed_seconds / context.every
            if backlog.fetched < min_fetches and observed_seconds >= MIN_PATTERN_JOBS * longest_run:
                return "throughput has fallen"
            if _describe_slow_jobs(context, backlog.counted_since):
                return "jobs take longer than usual"

    # The workers seem fine. A batch that is draining gets more time than a backlog that grows.
    has_grown_lately = context.now - backlog.last_growth < max(
        late_seconds, MIN_PATTERN_JOBS * longest_run
    )
    is_growing = has_many_jobs and backlog.growths > MIN_PATTERN_JOBS and has_grown_lately
    factor = GROWING_WAIT_FACTOR if is_growing else DRAINING_WAIT_FACTOR
    limit = max(late_seconds * factor, 2 * waits.usual_peak, MIN_PATTERN_JOBS * longest_run)
    if min(observed_seconds, context.activity.wait) >= limit:
        return f"jobs wait longer than {limit:.0f}s"
    return None


def _get_rate_limit_problem(
    context: QueueContext, backlog: Backlog, from_doctor: Sequence[Diagnosis]
) -> str | None:
    """Return why a rate limit is too low, or None if it may be working as intended."""
    waits = context.record.waits
    is_blocked = any(cause.id == "queue.limited" for cause in from_doctor)
    if is_blocked and (context.queue.standstill.limited or 0) > MAX_RATE_LIMITED_SECONDS:
        return "the rate limit stops the queue for hours"

    # A short rate limit can be renewed indefinitely, or allow very few jobs through.
    observed_seconds = context.now - (backlog.counted_since or context.now)
    if observed_seconds < MAX_RATE_LIMITED_SECONDS + context.late_seconds:
        return None
    if (
        backlog.fetched
        <= MIN_LIMITED_THROUGHPUT_RATIO * waits.usual_jobs * observed_seconds / context.every
    ):
        return "the rate limit lets almost no job through"
    return None


def _explain_backlog(
    context: QueueContext, backlog: Backlog, from_doctor: Sequence[Diagnosis]
) -> Diagnosis:
    """Return a backlog finding with the most specific explanation available."""
    finding = _build_backlog_finding(context, backlog)
    for cause in from_doctor:
        if cause.id != BACKLOG_FINDING_ID:
            return replace(cause, severity=Severity.SERIOUS)
        # Doctor's explanation is better, unless the history shows that jobs became slower.
        if not _describe_slow_jobs(context, backlog.counted_since):
            return finding.with_causes_of(cause)
    return finding


def _record_unusual_waits(context: QueueContext, from_doctor: Sequence[Diagnosis]) -> None:
    waits = context.record.waits
    backlog = waits.backlog
    if backlog and not backlog.is_explained:
        # The digest keeps the last entry, which should show the backlog at its worst.
        is_at_peak = context.activity.wait >= backlog.longest_wait
        is_unusual = context.activity.wait >= max(context.late_seconds, 2 * waits.usual_peak)
        if is_at_peak and is_unusual:
            context.unusual.append(_build_backlog_finding(context, backlog))
    _record_slowdown(context)
    context.unusual += (cause for cause in from_doctor if cause.id in DIGEST_FINDING_IDS)


def _record_slowdown(context: QueueContext) -> None:
    """Add a digest entry for jobs that have become much slower without causing an alert."""
    slowdowns = [
        _format_slowdown(name, runs, runs.duration)
        for name, runs in context.record.names.items()
        if runs.slow_duration and runs.duration >= max(1.0, 2 * runs.usual_duration)
        if runs.last_run > context.now - context.every
    ]
    if slowdowns:
        finding = Diagnosis.create(
            id="jobs.slow",
            severity=Severity.MINOR,
            title="jobs have become slower",
            subject=context.queue.name,
            summary=slowdowns[0],
            evidence=slowdowns[1:],
            causes=SLOW_JOBS_CAUSES,
            steps=SLOW_JOBS_ADVICE,
        )
        context.unusual.append(finding)


def _format_slowdown(name: str, runs: RunStats, duration: float) -> str:
    jobs = "jobs" if name in (UNNAMED, OVERFLOW_JOB_NAME) else f"jobs named {make_printable(name)}"
    usual = format_precise_duration(runs.usual_duration)
    return f"{jobs} take {format_precise_duration(duration)} instead of {usual}"


def _describe_slow_jobs(context: QueueContext, since: float) -> list[str]:
    slowdowns = []
    for name, runs in context.record.names.items():
        if runs.last_run >= since and (duration := runs.slow_duration):
            slowdowns.append(_format_slowdown(name, runs, duration))
    return slowdowns


def _build_backlog_finding(context: QueueContext, backlog: Backlog) -> Diagnosis:
    queue = context.queue
    waits = context.record.waits
    wait = format_duration(context.activity.wait)
    summary = f"{format_jobs_with_verb(queue.after.waiting)} waiting, the oldest for {wait}"
    if waits.usual is not None:
        summary += f" (usually {format_precise_duration(waits.usual)})"
    title = "jobs are waiting too long"
    fix: StepsLike = (
        "check whether the same jobs are added repeatedly, and whether Redis is overloaded. "
        "If not, run more workers, or move bulk jobs to their own queue"
    )
    impact = ""
    causes: Sequence[Cause] = ()
    if slowdowns := _describe_slow_jobs(context, backlog.counted_since):
        title = "jobs are taking longer than usual, and a backlog has built up"
        summary += f", and {slowdowns[0]}"
        causes = SLOW_JOBS_CAUSES
        fix = SLOW_JOBS_ADVICE
    elif queue.after.is_limited:
        impact = "The queue has a rate limit. If the limit is reached, more workers will not help."
        fix = (
            "check the rate limit, which your application sets with "
            f"{describe_rate_limit_source(queue)}"
        )
    elif context.now - waits.last_fetch >= STUCK_WAIT_FACTOR * context.late_seconds:
        title = "jobs are waiting, but none is being picked up"
        impact = f"If the active jobs are not expected to take this long, {HANG_CAUSES_MESSAGE}."
        fix = STUCK_JOBS_ADVICE
    elif backlog.is_explained and queue.after.waiting < backlog.most_jobs:
        title = "the workers are catching up after an outage"
        impact = "Jobs are being processed again, and the backlog is shrinking."
    else:
        causes = list_possible_causes(
            ("more jobs are being added than usual", "fewer workers are running")
        )
    show_command = queue_command(context.commands, "show", queue.queue)
    return Diagnosis.create(
        id=BACKLOG_FINDING_ID,
        severity=Severity.SERIOUS,
        title=title,
        subject=queue.name,
        summary=summary,
        evidence=slowdowns[1:],
        impact=impact,
        causes=causes,
        steps=(
            fix,
            make_step("check whether the backlog is shrinking", show_command),
            queue_rules.format_wait_hint(queue.queue, context.activity.wait),
        ),
        since=backlog.since,
    )
