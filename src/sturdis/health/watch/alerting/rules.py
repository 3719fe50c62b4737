"""Converts `doctor` findings and queue history into alerts and digest entries.

Invariant: a queue has at most one alert for waiting jobs (waiting.py) and one for failing jobs
(failing.py). Doctor's findings explain these symptoms instead of raising separate alerts. Unusual
but harmless conditions go into the daily digest.
"""

from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence

from msgspec.structs import replace

from sturdis.health.doctor.catalog import FindingTrait, get_ids_with_trait
from sturdis.health.doctor.diagnosis import Diagnosis, rank_diagnoses
from sturdis.health.doctor.facts import QueueSample, QueueSamples
from sturdis.health.doctor.history import DAY, HOUR
from sturdis.health.doctor.rules.queues import queue_rules
from sturdis.health.watch.activity import UNNAMED, QueueActivity
from sturdis.health.watch.alerting import delayed, failing, safety_net, waiting
from sturdis.health.watch.alerting.queue_context import (
    MAX_NAMES_SHOWN,
    WHOLE_QUEUE_SUBJECT,
    QueueContext,
)
from sturdis.health.watch.notices import FAILING_SYMPTOM, WAITING_SYMPTOM, get_symptom
from sturdis.health.watch.rounds import CheckRound
from sturdis.health.watch.stats.event_counts import QueueEventCounter, normalize_job_name
from sturdis.health.watch.stats.record import SchedulerRecord
from sturdis.model.bullmq.expectations import ANY_NAME, Expectations
from sturdis.model.bullmq.queues import Queue
from sturdis.model.commands import Commands
from sturdis.model.explanation import list_possible_causes
from sturdis.model.report import Severity
from sturdis.model.steps import keep_together, make_step
from sturdis.text.logs import Logger
from sturdis.text.units import format_duration, format_list

logger = Logger(__name__)

SCHEDULER_GONE_ID = "schedulers.gone"
PRODUCER_STOPPED_ID = "producer.stopped"

BACKLOG_SYMPTOM_IDS = get_ids_with_trait(FindingTrait.FOLLOWS_BACKLOG)
"""Findings that are redundant while the queue already has an alert for waiting jobs."""

SCHEDULER_EXPIRY_SECONDS = 7 * DAY
"""Time after which a missing scheduler is assumed to have been removed intentionally."""


def apply_alert_rules(
    round_: CheckRound,
    tallies: Mapping[str, tuple[QueueEventCounter, float]],
    notified: Iterable[Diagnosis],
    expectations: Expectations,
    commands: Commands,
    *,
    is_ignored: Callable[[Diagnosis], bool] = lambda _finding: False,
) -> CheckRound:
    """Apply the alert rules to a check's findings, and add each queue's job statistics.

    Args:
        round_: The check, containing doctor's findings.
        tallies: The event counts and server time for each queue whose events are read.
        notified: The open findings that have already been sent.
        expectations: The user's per-queue rules.
        commands: Builds the suggested commands.
        is_ignored: Returns whether the user ignores a finding.
    """
    by_queue: dict[str, list[Diagnosis]] = defaultdict(list)
    for finding in round_.diagnoses.found:
        by_queue[finding.queue_label].append(finding)
    incidents: dict[str, dict[str, Diagnosis]] = defaultdict(dict)
    for finding in notified:
        incidents[finding.queue_label][get_symptom(finding)] = finding

    activity = {}
    unusual = []
    affected = {}
    suspected: list[Diagnosis] = []
    lapsed: set[tuple[str, str]] = set()
    certain: set[tuple[str, str]] = set()
    for name in sorted(tallies.keys() & round_.queues.keys()):
        counts, now = tallies[name]
        samples = round_.queues[name]
        samples = replace(samples, expected=expectations.for_queue(samples.queue))
        activity[name] = counts.end_round(samples.after, now)
        context = QueueContext(
            queue=samples,
            record=counts.record,
            activity=activity[name],
            now=now,
            every=counts.every,
            commands=commands,
            notified=incidents[name],
            workers=round_.get_workers(samples) if round_.can_list_all_workers(samples) else None,
            is_server_stopped=round_.is_stopped,
        )
        alerts = evaluate_queue(context, by_queue[name], is_ignored)
        _log_decision(context, by_queue[name], alerts)
        by_queue[name] = [finding.with_queue(samples.queue) for finding in alerts]
        unusual += [finding.with_queue(samples.queue) for finding in context.unusual]
        affected[name] = context.affected
        suspected += (
            finding.with_queue(samples.queue)
            for finding in safety_net.diagnose_from_counts(context)
        )
        lapsed.update((symptom, name) for symptom in context.lapsed)
        certain.update((symptom, name) for symptom in context.certain)

    findings = rank_diagnoses([finding for name in sorted(by_queue) for finding in by_queue[name]])
    return replace(
        round_,
        diagnoses=replace(round_.diagnoses, found=findings),
        activity=activity,
        lapsed=frozenset(lapsed),
        certain=frozenset(certain),
        unusual=unusual,
        affected=affected,
        suspected=suspected,
    )


def _log_decision(
    context: QueueContext, doctor_findings: Sequence[Diagnosis], alerts: Sequence[Diagnosis]
) -> None:
    if logger.is_enabled:
        logger.debug(
            "%s: waiting=%d wait=%.0fs all_events=%s doctor=%s kept=%s digest=%s",
            context.queue.name,
            context.queue.after.waiting,
            context.activity.wait,
            context.activity.is_complete,
            [finding.id for finding in doctor_findings],
            [finding.id for finding in alerts],
            [finding.id for finding in context.unusual],
        )


def evaluate_queue(
    context: QueueContext,
    from_doctor: Sequence[Diagnosis],
    is_ignored: Callable[[Diagnosis], bool] = lambda _finding: False,
) -> list[Diagnosis]:
    """Return a queue's findings. Findings with the same symptom are merged into one alert."""
    waiting_findings = [
        finding for finding in from_doctor if get_symptom(finding) == WAITING_SYMPTOM
    ]
    failure_findings = [
        finding for finding in from_doctor if get_symptom(finding) == FAILING_SYMPTOM
    ]
    others = [
        finding
        for finding in from_doctor
        if get_symptom(finding) not in (WAITING_SYMPTOM, FAILING_SYMPTOM)
    ]
    others = _add_missed_runs(others, context)
    others += _diagnose_missing_schedulers(context)
    _record_idle_producer(context)

    # Failures come first, because they can be the reason why other jobs wait.
    failing_alerts = failing.evaluate_failures(context, failure_findings)
    # An alert that is never sent cannot stand in for another.
    queue = context.queue.queue
    reported = [alert for alert in failing_alerts if not is_ignored(alert.with_queue(queue))]
    is_failing = _covers_waiting_jobs(context, reported) and _is_currently_failing(context)
    waiting_alert = waiting.diagnose_waits(context, waiting_findings, is_failing=is_failing)
    is_postponed = any(finding.id == "jobs.postponed" for finding in others)
    is_in_backoff = bool(failing_alerts) and context.activity.retrying != 0
    delayed_alert = delayed.evaluate_delayed_jobs(
        context, is_explained=is_postponed or is_in_backoff
    )

    alerts = (waiting_alert, *failing_alerts, delayed_alert, *others)
    findings = [finding for finding in alerts if finding]
    if waiting_alert is None:
        return findings
    # Keep alerts that were already sent, so that they do not appear resolved.
    consequences = BACKLOG_SYMPTOM_IDS - context.notified.keys()
    return [finding for finding in findings if finding.id not in consequences]


def _covers_waiting_jobs(context: QueueContext, alerts: Sequence[Diagnosis]) -> bool:
    """Return whether the failure alerts are about most of the jobs that are waiting."""
    patterns = [alert for alert in alerts if alert.id != "jobs.failed"]
    if any(WHOLE_QUEUE_SUBJECT in alert.subjects or not alert.subjects for alert in patterns):
        return True
    subjects = {subject for alert in patterns for subject in alert.subjects}
    names = context.activity.waiting_names
    covered = sum(jobs for name, jobs in names.items() if context.get_job_label(name) in subjects)
    return 2 * covered > sum(names.values())


def diagnose_missing_queue(
    queue: Queue,
    counter: QueueEventCounter,
    notified: Iterable[Diagnosis],
    *,
    now: float,
    expectations: Expectations,
    commands: Commands,
) -> Iterator[Diagnosis]:
    """Yield the violations of a `runsEvery` rule by a queue that does not exist."""
    empty = QueueSample(queue)
    context = QueueContext(
        queue=QueueSamples(empty, empty, expected=expectations.for_queue(queue)),
        record=counter.record,
        activity=QueueActivity(),
        now=now,
        every=counter.every,
        commands=commands,
        notified={finding.id: finding for finding in notified if finding.queue_label == str(queue)},
        workers=None,
        is_server_stopped=False,
    )
    for finding in _add_missed_runs([], context):
        yield finding.with_queue(queue).revise(
            summary=f"the queue does not exist, and {finding.explanation.summary}",
            causes=list_possible_causes(("the queue was deleted", "the queue has another name")),
            steps=make_step("list the queues", commands.sturdis("queues")),
        )


def _is_currently_failing(context: QueueContext) -> bool:
    record = context.record
    if context.now - (record.total.last_failed or 0) < context.late_seconds:
        return True
    # Jobs that retry or stall have not reached `failed` yet, but they occupy the workers.
    return bool(record.first_put_back) or record.is_stalling_repeatedly(context.now)


def _get_last_completion(context: QueueContext, name: str) -> float:
    """Return when a job with this name last completed, or 0 if never observed."""
    if name == ANY_NAME:
        return context.record.total.last_completed or 0
    return context.record.last_completed.get(normalize_job_name(name), 0)


def _add_missed_runs(findings: list[Diagnosis], context: QueueContext) -> list[Diagnosis]:
    """Add a finding for each job that violates its `runsEvery` rule.

    The `doctor` finding takes precedence, since it may cover a longer period.
    """
    record = context.record
    doctor_findings = {
        finding.subjects: finding for finding in findings if finding.id == "jobs.absent"
    }
    findings = [finding for finding in findings if finding.id != "jobs.absent"]
    job_names = {*record.names, *(schedule.job_name for schedule in record.schedules.values())}
    for name, interval in context.queue.expected.runs_every.items():
        if context.now - _get_last_completion(context, name) <= interval:
            continue
        finding = doctor_findings.get((queue_rules.describe_job(name),)) or _diagnose_missed_run(
            context, name, interval
        )
        if finding:
            finding = queue_rules.add_spelling_hint(finding, normalize_job_name(name), job_names)
            findings.append(_add_unnamed_jobs(finding, context, interval))
    return findings


def _add_unnamed_jobs(finding: Diagnosis, context: QueueContext, interval: float) -> Diagnosis:
    """Say so if the missing job may be one of those whose names could not be read."""
    unnamed = context.record.names.get(UNNAMED)
    if not unnamed or context.now - (unnamed.last_completed or 0) > interval:
        return finding
    return finding.revise(
        summary=f"{finding.explanation.summary}, unless it was one of the jobs that were removed "
        "before their names could be read",
        steps=(finding.steps, "if the job does run, add it without removeOnComplete"),
    )


def _diagnose_missed_run(context: QueueContext, name: str, interval: float) -> Diagnosis | None:
    """Return a finding if no completion was observed within the job's expected interval."""
    last_run = max(_get_last_completion(context, name), context.record.since)
    open_alert = context.notified.get("jobs.absent")
    is_open = open_alert is not None and queue_rules.describe_job(name) in open_alert.subjects
    # It may have run while events were missed. That prevents an alert, but does not resolve one.
    if not is_open:
        last_run = max(last_run, context.record.last_gap)
        if context.now - last_run <= interval:
            return None
    absent_seconds = context.now - last_run
    return queue_rules.diagnose_missed_run(
        context.queue,
        name,
        silence=absent_seconds,
        began=last_run + interval,
        commands=context.commands,
    )


def _diagnose_missing_schedulers(context: QueueContext) -> Iterator[Diagnosis]:
    """Report missing permanent schedulers, and stop tracking other removed schedulers."""
    schedules = context.record.schedules
    missing = []
    for member, schedule in [*schedules.items()]:
        absent_seconds = context.now - schedule.last_seen
        # A deployment may remove all schedulers, and add them again.
        if not schedule.is_gone or absent_seconds < min(
            waiting.DEPLOYMENT_GRACE_SECONDS, 2 * context.every
        ):
            continue
        if absent_seconds > SCHEDULER_EXPIRY_SECONDS:
            # The scheduler was not re-added, so assume the removal was intentional.
            context.lapsed.add(SCHEDULER_GONE_ID)
            del schedules[member]
        elif _was_permanent(schedule, context):
            missing.append(schedule)
        else:
            if not schedule.is_finite:
                context.unusual.append(_build_scheduler_finding([schedule], context))
            del schedules[member]
    if missing:
        yield _build_scheduler_finding(
            sorted(missing, key=lambda schedule: -schedule.last_seen), context
        )


def _was_permanent(schedule: SchedulerRecord, context: QueueContext) -> bool:
    """Return whether a missing scheduler was meant to be permanent."""
    open_alert = context.notified.get(SCHEDULER_GONE_ID)
    if open_alert and f"scheduler {schedule.title}" in open_alert.subjects:
        return True
    # It had a limit or an end date, or had already stopped firing.
    if schedule.is_finite or schedule.next_run < schedule.last_seen - HOUR:
        return False
    # Similar schedulers remain, so the application manages them dynamically (e.g. one per
    # customer).
    if not all(other.is_gone for other in context.record.find_sibling_schedulers(schedule)):
        return False
    existed_at_start = schedule.first_seen - context.record.watched_since < 1
    return existed_at_start or schedule.last_seen - schedule.first_seen >= DAY


def _build_scheduler_finding(
    schedules: Sequence[SchedulerRecord], context: QueueContext
) -> Diagnosis:
    titles = [schedule.title for schedule in schedules]
    causes = (
        "the application removed the scheduler",
        "Redis lost it, and the application has not added it again",
    )
    return Diagnosis.create(
        id=SCHEDULER_GONE_ID,
        severity=Severity.SERIOUS,
        title="a job scheduler is missing" if len(titles) == 1 else "job schedulers are missing",
        subject=context.queue.name,
        summary=f"missing: {format_list(titles, MAX_NAMES_SHOWN)}, last seen "
        f"{format_duration(context.now - schedules[0].last_seen)} ago",
        impact="The scheduled jobs no longer run.",
        causes=list_possible_causes(causes),
        steps=keep_together(
            "if you still need the scheduler, add it again with upsertJobScheduler() or the "
            "repeat option of add()",
            "if it was removed on purpose, "
            f"pass {queue_rules.format_ignore_option(context.queue.queue, SCHEDULER_GONE_ID)}",
        ),
        since=schedules[-1].last_seen,
        subjects=tuple(f"scheduler {title}" for title in titles),
    )


def _record_idle_producer(context: QueueContext) -> None:
    """Add an idle producer to the digest instead of alerting, since it may be a holiday."""
    arrivals = context.record.arrivals
    open_alert = context.notified.get(PRODUCER_STOPPED_ID)
    # Close any alert left open by version 0.3.0.
    if open_alert and arrivals.last <= (open_alert.since or 0):
        context.lapsed.add(PRODUCER_STOPPED_ID)
    if context.queue.expected.runs_every or not arrivals.is_quiet(context.now, context.every):
        return
    hint = queue_rules.format_expect_option(context.queue.queue, "runsEvery=1h")
    finding = Diagnosis.create(
        id=PRODUCER_STOPPED_ID,
        severity=Severity.MINOR,
        title="no new jobs are being added",
        subject=context.queue.name,
        summary=f"no job was added for {format_duration(context.now - arrivals.last)}",
        causes=list_possible_causes(
            ("there is no work", "the producer has stopped", "the producer uses another queue")
        ),
        steps=(
            "check the log of the application that adds these jobs",
            f"to get an alert, pass {hint}",
        ),
        since=arrivals.last,
    )
    context.unusual.append(finding)
