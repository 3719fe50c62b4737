"""Decides whether a queue's job failure rate warrants an alert.

stats/failure_baseline.py detects unusual failures separately for the queue, for each job name and
for each scheduler.

Invariant: each failure is reported only once, either under the responsible job name or scheduler,
or for the queue as a whole.
"""

from collections.abc import Sequence
from statistics import multimode

from msgspec.structs import replace

from sturdis.health.doctor.catalog import FindingTrait, get_ids_with_trait
from sturdis.health.doctor.diagnosis import Diagnosis
from sturdis.health.doctor.history import HOUR, MIN_PATTERN_JOBS
from sturdis.health.doctor.rules.advice import format_jobs_with_verb
from sturdis.health.doctor.rules.queues import outcomes, queue_rules
from sturdis.health.doctor.rules.queues.outcomes import STALLED_ERROR
from sturdis.health.watch.activity import ANY_ERROR, UNNAMED, AffectedJobs
from sturdis.health.watch.alerting import reruns, retrying
from sturdis.health.watch.alerting.failure_alerts import (
    FailingSubjects,
    add_error_details,
    add_retry_advice,
    build_failure_alert,
)
from sturdis.health.watch.alerting.queue_context import (
    INCIDENT_EXPIRY_SECONDS,
    WHOLE_QUEUE_SUBJECT,
    QueueContext,
)
from sturdis.health.watch.notices import FAILING_SYMPTOM
from sturdis.health.watch.stats.event_counts import OVERFLOW_JOB_NAME
from sturdis.health.watch.stats.failure_baseline import (
    MIN_FAILURE_STREAK,
    MIN_LONG_STREAK,
    WINDOW_THRESHOLDS,
)
from sturdis.health.watch.stats.record import QueueStatsRecord
from sturdis.model.bullmq.signature import signature_id
from sturdis.model.explanation import list_possible_causes
from sturdis.model.report import Severity
from sturdis.text.logs import Logger
from sturdis.text.units import format_duration

logger = Logger(__name__)

WORKERS_CRASHING_ID = "workers.crashing"

DOMINANT_FAILURE_RATIO = 0.8
"""A queue's failures are attributed to a job name that has at least this fraction of them."""

INFREQUENT_RUN_SECONDS = 11 * HOUR
"""A scheduler is infrequent if its next run is at least this long after the failed run."""

MIN_PER_TENANT_SCHEDULERS = 5
"""With this many schedulers for one job, they are assumed to be per customer, and a few failures
are tolerated."""

REQUEUE_FINDING_IDS = get_ids_with_trait(FindingTrait.REQUEUES_JOBS)
"""Findings for jobs that are repeatedly requeued without finishing."""


def evaluate_failures(context: QueueContext, from_doctor: Sequence[Diagnosis]) -> list[Diagnosis]:
    """Return the findings for failing jobs, which are tracked as a single alert.

    Doctor's failure findings are either used as the explanation or added to the digest.
    """
    _open_incidents(context)
    _drop_incidents(context)
    stuck_jobs = retrying.find_stuck_job_names(context)
    # jobs.failed is derived from events in `_check_no_failures_rule` instead.
    from_doctor = [finding for finding in from_doctor if finding.id != "jobs.failed"]
    if len(stuck_jobs) == 1:  # doctor would blame the whole queue
        from_doctor = [finding for finding in from_doctor if finding.id != retrying.RETRYING_ID]
    finding = (
        _diagnose_crashing_workers(context)
        or _diagnose_from_counts(context, from_doctor)
        or _diagnose_from_samples(context, from_doctor)
    )
    _log_counts(context)

    findings = [finding] if finding else []
    if finding is None or WHOLE_QUEUE_SUBJECT not in finding.subjects:
        findings += (
            retrying.build_retry_alert(context, name, backoff)
            for name, backoff in stuck_jobs.items()
        )
    elif len(stuck_jobs) > 1:
        # An infrequent job that only failed with the rest of the queue must not delay resolution.
        for name, backoff in stuck_jobs.items():
            if backoff.since >= (context.record.total.last_completed or 0) - context.every:
                context.record.names[name].backoff = None

    # Clear finished incidents, so that they are reported at most once.
    for runs in context.record.get_all_run_stats():
        if runs.failing and runs.failing.is_over:
            runs.reset_failures()
    if findings:
        return findings
    # The digest has its own count of failed jobs.
    context.unusual += (cause for cause in from_doctor if cause.id != "jobs.failing")
    finding = _check_no_failures_rule(context) or _diagnose_stall_failures(context)
    return [finding] if finding else []


def _log_counts(context: QueueContext) -> None:
    total = context.record.total
    if logger.is_enabled and (total.pending or total.failing):
        logger.debug(
            "%s: failures: in_a_row=%d usual_share=%.3f incident=%s",
            context.queue.name,
            total.failed_in_a_row,
            total.baseline_failure_rate,
            total.failing,
        )
        for name, window in total.windows.items():
            logger.debug("%s: %s is below %s", context.queue.name, window, WINDOW_THRESHOLDS[name])


def _open_incidents(context: QueueContext) -> None:
    """Open the incidents that cannot be detected from job outcomes alone."""
    record = context.record

    # A nightly job would take days to fail several times, so its first failure counts.
    for schedule in record.schedules.values():
        runs = schedule.runs
        if runs and runs.failed_in_a_row and not schedule.is_gone:
            is_rare = schedule.next_run - runs.last_run >= INFREQUENT_RUN_SECONDS
            if (
                is_rare
                and len(record.find_sibling_schedulers(schedule)) < MIN_PER_TENANT_SCHEDULERS
            ):
                runs.start_incident()

    # With `failures=none`, an open alert must not hide the failure of another job name.
    open_alert = context.notified.get(FAILING_SYMPTOM)
    if context.queue.expected.tells_any_failure and open_alert and open_alert.id != "jobs.failed":
        for name in context.activity.failed_names.keys() & record.names.keys():
            record.names[name].start_incident()

    for runs in record.get_all_run_stats():
        runs.check_streak(context.now, context.late_seconds)

    # The queue has more history than a job name, so its baseline may detect the failures first.
    if record.total.failing and not context.has_queue_wide_alert:
        for runs in record.names.values():
            if runs.failed_in_a_row >= max(
                MIN_FAILURE_STREAK, DOMINANT_FAILURE_RATIO * record.total.recent_failures
            ):
                runs.start_incident()


def _drop_incidents(context: QueueContext) -> None:
    """Drop incidents that ended without needing an alert or have lasted too long."""
    if FAILING_SYMPTOM in context.notified:
        # More jobs may have failed between the previous check and the end of the incident.
        subjects = _find_failing_subjects(context)
        if context.has_queue_wide_alert:
            subjects = {WHOLE_QUEUE_SUBJECT: (OVERFLOW_JOB_NAME, context.record.total)}
        context.affected += _list_affected_jobs(subjects, context.record)

    for runs in context.record.get_all_run_stats():
        incident = runs.failing
        if incident is None:
            continue
        if incident.is_over:
            # Still report an incident that started and ended between checks, unless it is small or
            # old.
            is_small = incident.failed - incident.retried < MIN_LONG_STREAK
            is_old = (runs.last_failed or 0) < context.record.watched_since
            if is_small or is_old or FAILING_SYMPTOM in context.notified:
                runs.reset_failures()
        elif incident.completed_between:
            # A failure rate that persists for days becomes the new baseline.
            if context.now - incident.since > INCIDENT_EXPIRY_SECONDS:
                runs.accept_as_baseline(incident)
                context.lapsed.add(FAILING_SYMPTOM)
        elif context.now - runs.last_run > INCIDENT_EXPIRY_SECONDS:
            # These jobs no longer run, so no success will ever end the incident.
            runs.reset_failures()
            context.lapsed.add(FAILING_SYMPTOM)


def _list_affected_jobs(subjects: FailingSubjects, record: QueueStatsRecord) -> list[AffectedJobs]:
    def can_select(name: str) -> bool:
        # `--name` cannot match a group such as `invoice-*`, and other names may share its error.
        is_whole_queue = name == OVERFLOW_JOB_NAME or record.names.keys() <= {name}
        return is_whole_queue or bool(reruns.to_name_filter(name))

    return [
        AffectedJobs(
            runs.failing.since,
            runs.last_failed,
            reruns.to_name_filter(name),
            runs.incident_errors if can_select(name) else (),
            has_usual_error=any(map(runs.errors.get, runs.incident_errors)),
        )
        for name, runs in subjects.values()
        if runs.failing
    ]


def _find_failing_subjects(context: QueueContext) -> FailingSubjects:
    record = context.record
    subjects = {}
    for name, runs in record.names.items():
        if runs.failing and name not in (UNNAMED, OVERFLOW_JOB_NAME):
            subjects[context.get_job_label(name)] = name, runs
    for schedule in record.schedules.values():
        if schedule.runs and schedule.runs.failing and not schedule.is_gone:
            subjects[f"scheduler {schedule.title}"] = schedule.job_name, schedule.runs
    return dict(sorted(subjects.items(), key=lambda item: -item[1][1].recent_failures))


def _diagnose_from_counts(
    context: QueueContext, doctor_findings: Sequence[Diagnosis]
) -> Diagnosis | None:
    """Return a single finding for all incidents detected from the queue's job counts."""
    record = context.record
    total = record.total
    if context.has_queue_wide_alert:
        # For job names that are succeeding again, the queue-wide counts determine recovery.
        for runs in record.names.values():
            if runs.failing and runs.failing.completed_in_a_row:
                runs.reset_failures()
    subjects = _find_failing_subjects(context)
    if not subjects and not total.failing:
        return None

    every_job_fails = _are_all_jobs_failing(context, subjects)
    if every_job_fails:
        total.start_incident()

    if every_job_fails or _is_queue_wide(context, subjects):
        # Job names are not reported separately during a queue-wide failure. Schedulers are, as long
        # as some other jobs succeed.
        covered_runs = record.get_all_run_stats() if every_job_fails else record.names.values()
        independent_names = _find_independent_failures(record)
        for runs in covered_runs:
            if runs is not total and not any(
                runs is record.names[name] for name in independent_names
            ):
                runs.reset_failures()
        subjects = {WHOLE_QUEUE_SUBJECT: (OVERFLOW_JOB_NAME, total)}
        for subject, (name, runs) in _find_failing_subjects(context).items():
            if runs is not record.names.get(name):
                subjects[subject] = name, runs
    else:
        # Don't report a job name's failures again as a queue-wide incident.
        total.failing = None
        total.discard_pending()

    context.certain.add(FAILING_SYMPTOM)
    finding = build_failure_alert(context, subjects, every_job_fails=every_job_fails)
    return add_retry_advice(
        add_error_details(finding, context, doctor_findings),
        context,
        _list_affected_jobs(subjects, record),
    )


def _select_jobs_since_alert(
    context: QueueContext, finding: Diagnosis, *errors: str
) -> AffectedJobs:
    """Select jobs from the start of the alert, for findings with no exact time range."""
    open_alert = context.notified.get(FAILING_SYMPTOM)
    first = open_alert if open_alert and open_alert.id == finding.id else finding
    return AffectedJobs(first.since or context.now, signatures=errors)


def _find_streak_job_name(record: QueueStatsRecord) -> str:
    """Return the job name that dominates the current failure streak, or an empty string."""
    total = record.total
    streaks = {
        name: runs.failed_in_a_row
        for name, runs in record.names.items()
        if total.failed_in_a_row and (runs.last_failed or 0) >= total.first_in_row
    }
    name = max(streaks, key=streaks.__getitem__, default=UNNAMED)
    streak = streaks.get(name, 0)
    is_nearly_all = (
        streak >= DOMINANT_FAILURE_RATIO * total.failed_in_a_row
        and total.failed_in_a_row - streak < MIN_PATTERN_JOBS
    )
    return name if is_nearly_all else UNNAMED


def _find_independent_failures(record: QueueStatsRecord) -> list[str]:
    """Return the job names whose incidents stay open even if the queue recovers.

    These were either failing before the others, or were the only jobs seen to fail.
    """
    since = record.total.failing.since if record.total.failing else 0
    only_name = _find_streak_job_name(record)
    return [
        name
        for name, runs in record.names.items()
        if runs.failing and runs.failed_in_a_row
        if name == only_name or runs.first_in_row < since
    ]


def _get_max_failures(subjects: FailingSubjects) -> int:
    return max((runs.recent_failures for _name, runs in subjects.values()), default=0)


def _are_all_jobs_failing(context: QueueContext, subjects: FailingSubjects) -> bool:
    record = context.record
    streak = record.total.failed_in_a_row
    max_subject_failures = _get_max_failures(subjects)

    # On a quiet queue, one broken scheduler produces a streak on its own.
    if len(subjects) == 1 and max_subject_failures >= DOMINANT_FAILURE_RATIO * streak:
        ((name, _runs),) = subjects.values()
        if any(schedule.job_name == name for schedule in record.schedules.values()):
            return False

    # A batch of same-named jobs can also produce a streak before any other job has run.
    name = _find_streak_job_name(record)
    is_named = name not in (UNNAMED, OVERFLOW_JOB_NAME)
    if is_named and record.has_other_names(name) and not context.has_queue_wide_alert:
        return False

    if streak >= MIN_LONG_STREAK:
        return True
    # Short streaks occur by chance in a long incident, so this must be at least half of it.
    failures = max(max_subject_failures, record.total.recent_failures)
    return streak >= MIN_FAILURE_STREAK and streak >= failures / 2


def _is_queue_wide(context: QueueContext, subjects: FailingSubjects) -> bool:
    total = context.record.total
    if not total.failing:
        return False
    # A queue-wide alert keeps its subject until it is resolved.
    if context.has_queue_wide_alert:
        return True
    return _get_max_failures(subjects) < DOMINANT_FAILURE_RATIO * total.recent_failures


def _diagnose_from_samples(
    context: QueueContext, doctor_findings: Sequence[Diagnosis]
) -> Diagnosis | None:
    """Fall back to doctor's finding, with its affected jobs, if counts miss the problem."""
    finding = _select_doctor_finding(context, doctor_findings)
    if finding is None or finding.id == "jobs.looping":
        return finding
    if finding.id == retrying.RETRYING_ID:
        if jobs := context.activity.retrying:
            finding = finding.extend(evidence=[f"{format_jobs_with_verb(jobs)} in backoff"])
        # Doctor's sample may not include the earliest affected job.
        since = min(finding.since or context.now, context.record.first_put_back or context.now)
        finding = replace(finding, since=since)
        pending = context.queue.history.pending if context.queue.history else ()
        errors = [job.signature for job in pending if job.signature]
    elif finding.id == "jobs.stalling":
        errors = [signature_id(STALLED_ERROR)]
    else:
        errors = [failure.signature for failure in outcomes.get_recent_failures(context.queue)]
    total = context.record.total
    most_frequent = multimode(errors)[:1]
    has_usual_error = any(map(total.errors.get, most_frequent))
    # A sample alone cannot distinguish a bug from expected failures.
    if finding.id == "jobs.failing" and not (has_usual_error or total.has_error_baseline):
        most_frequent = []
    affected = _select_jobs_since_alert(context, finding, *most_frequent)
    return add_retry_advice(finding, context, [replace(affected, has_usual_error=has_usual_error)])


def _select_doctor_finding(
    context: QueueContext, doctor_findings: Sequence[Diagnosis]
) -> Diagnosis | None:
    """Return the `doctor` finding if events were missed or jobs start but never finish."""
    record = context.record
    open_alert = context.notified.get(FAILING_SYMPTOM)
    for finding in doctor_findings:
        if finding.id == "jobs.stalling" and record.is_stalling_repeatedly(context.now):
            return replace(finding, severity=Severity.SERIOUS, subjects=(WHOLE_QUEUE_SUBJECT,))
        if finding.severity is Severity.MINOR:
            continue
        # Jobs start but never finish. A few jobs in backoff are normal, though.
        if finding.id in REQUEUE_FINDING_IDS and record.is_stuck_retrying(
            context.now, context.every
        ):
            jobs = context.activity.retrying or context.queue.after.counts.get("delayed", 0)
            if jobs >= MIN_FAILURE_STREAK or finding.id != "jobs.retrying":
                return replace(finding, severity=Severity.CRITICAL, subjects=(WHOLE_QUEUE_SUBJECT,))
        # Trust doctor if events were missed, and keep such an alert open until a job succeeds.
        is_ongoing = open_alert and open_alert.id == finding.id and record.total.failed_in_a_row
        if is_ongoing or not context.activity.is_complete:
            return finding
    return None


def _find_missed_failures(context: QueueContext) -> list[float]:
    """Return the times of the sampled failures that were neither counted nor reported."""
    record = context.record
    history = context.queue.history
    if context.activity.is_complete or history is None:
        return []
    known_until = max(
        (record.total.last_failed or 0) + reruns.CLOCK_SKEW_SECONDS,
        record.last_sampled_failure,
        record.watched_since - HOUR,
    )
    times = (round(history.read_ms / 1000 - failure.age, 3) for failure in history.failures)
    return [time for time in times if time > known_until]


def _check_no_failures_rule(context: QueueContext) -> Diagnosis | None:
    """Return the finding for the `failures=none` rule, open until a later job completes."""
    total = context.record.total
    open_alert = context.notified.get(FAILING_SYMPTOM)
    if not context.queue.expected.tells_any_failure:
        return None
    missed = _find_missed_failures(context)
    context.record.last_sampled_failure = max(missed, default=context.record.last_sampled_failure)
    last = max(total.last_failed or 0, context.record.last_sampled_failure)
    if last < context.record.watched_since - HOUR:
        return None
    if jobs := context.activity.new_failures + len(missed):
        context.certain.add(FAILING_SYMPTOM)
        first = min((context.activity.first_failure or last, *missed))
        queue = replace(context.queue, is_watched=True)
        finding = queue_rules.diagnose_any_failure(
            queue, jobs, age=context.now - last, began=first, commands=context.commands
        )
        affected = replace(_select_jobs_since_alert(context, finding, ANY_ERROR), until=last)
        return add_retry_advice(finding, context, [affected])
    if context.now - last > INCIDENT_EXPIRY_SECONDS:
        context.lapsed.add(FAILING_SYMPTOM)
    elif open_alert and open_alert.id == "jobs.failed" and total.failed_in_a_row:
        return open_alert
    return None


def _diagnose_stall_failures(context: QueueContext) -> Diagnosis | None:
    """Return a finding if several jobs failed together because they lost their worker."""
    jobs = min(context.activity.stall_failures, context.activity.new_failures)
    if jobs < MIN_PATTERN_JOBS:
        return None
    context.certain.add(FAILING_SYMPTOM)
    finding = Diagnosis.create(
        id="jobs.failed",
        severity=Severity.SERIOUS,
        title="stalled jobs have failed permanently",
        subject=context.queue.name,
        summary=f"{jobs:,} jobs failed because they exceeded maxStalledCount",
        impact="These jobs are not retried automatically.",
        causes=list_possible_causes(("a worker was killed", "a worker's event loop was blocked")),
        steps="check why the worker stopped, and whether its jobs need to run again",
        since=context.activity.first_failure,
    )
    stalled = _select_jobs_since_alert(context, finding, signature_id(STALLED_ERROR))
    return add_retry_advice(finding, context, [stalled])


def _diagnose_crashing_workers(context: QueueContext) -> Diagnosis | None:
    """Return a finding if jobs keep stalling, and their workers keep being replaced."""
    record = context.record
    workers = context.workers
    open_alert = context.notified.get(FAILING_SYMPTOM)
    if not record.is_stalling_repeatedly(context.now) or workers is None:
        return None
    min_worker_age = min((worker.age or 0 for worker in workers), default=0)
    # If all workers have outlived the stalls, they are not crashing.
    has_new_worker = min_worker_age < context.now - record.stalls[1]
    is_open = open_alert is not None and open_alert.id == WORKERS_CRASHING_ID
    if not has_new_worker and not is_open:
        return None

    # The crashes explain the failed jobs too.
    for runs in record.get_all_run_stats():
        runs.reset_failures()
    causes = (
        "a job crashes the worker process",
        "the workers run out of memory",
        "a failing health check restarts the workers",
    )
    counts = context.queue.after.counts
    finding = Diagnosis.create(
        id=WORKERS_CRASHING_ID,
        severity=Severity.CRITICAL,
        title="workers keep crashing",
        subject=context.queue.name,
        summary=f"for {format_duration(context.now - record.stalls[0])}, "
        "new workers have been exiting in the middle of jobs",
        evidence=[
            (
                f"{format_jobs_with_verb(context.queue.after.waiting)} waiting, "
                f"{counts.get('active', 0):,} active and {context.queue.failed_jobs:,} failed"
            )
        ],
        impact="Their jobs stall, and fail once they exceed maxStalledCount.",
        causes=list_possible_causes(causes),
        steps="check the log and the exit code of a crashed worker. Adding workers will not help",
        since=record.stalls[0],
        subjects=(WHOLE_QUEUE_SUBJECT,),
    )
    stalled = _select_jobs_since_alert(context, finding, signature_id(STALLED_ERROR))
    return add_retry_advice(finding, context, [stalled])
