"""Finds the problems that have no open alert, for display on the dashboard.

Alerts allow time for deployments and tolerate a queue's usual failure rate, but the dashboard must
not show those queues as healthy. Most checks do not run doctor on a given queue, so job counts are
used instead.
"""

from collections.abc import Iterable, Iterator

from msgspec.structs import replace

from sturdis.health.doctor.diagnosis import Diagnosis
from sturdis.health.doctor.history import MIN_PATTERN_JOBS
from sturdis.health.doctor.rules.advice import format_jobs_with_verb, queue_command
from sturdis.health.doctor.rules.queues import outcomes, rates
from sturdis.health.watch.alerting.queue_context import QueueContext
from sturdis.health.watch.notices import FAILING_SYMPTOM, Notice, get_symptom
from sturdis.health.watch.rounds import CheckRound
from sturdis.health.watch.stats.record import OUTCOME_WINDOW_SIZE
from sturdis.model.report import Severity
from sturdis.model.steps import make_step

CRITICAL_FAILURE_RATIO = 0.4
"""Failure ratio that is considered critical. Lower than the `doctor` threshold because `doctor`
samples slightly different jobs."""

CLEAR_FAILURE_RATIO = 0.3
"""A queue with a harmless failure rate rarely reaches this in its latest jobs by chance."""

USUAL_RATE_VARIANT = "usual"


def diagnose_from_counts(context: QueueContext) -> Iterator[Diagnosis]:
    """Yield the problems that job counts show, unless `doctor` has just looked for them."""
    queue = context.queue
    if context.lacks_workers and not queue.after.is_paused and not queue.is_examined:
        yield Diagnosis.create(
            id="workers.none",
            severity=Severity.CRITICAL,
            title="jobs are waiting, but no worker is connected",
            subject=queue.name,
            summary=f"{format_jobs_with_verb(queue.after.waiting)} waiting",
            impact="A deployment may be replacing the workers. An alert follows if they stay away.",
            steps="if no deployment is running, start the workers",
        )

    if severity := _rate_failures(context):
        yield _diagnose_failure_rate(context, severity)


def _count_latest_outcomes(context: QueueContext) -> tuple[int, int]:
    """Return how many of the latest jobs have failed, and how many have finished."""
    total = context.record.total
    finished = min(OUTCOME_WINDOW_SIZE, total.completed + total.failed)
    return context.record.latest_failures.bit_count(), finished


def _rate_failures(context: QueueContext) -> Severity | None:
    record = context.record
    failed, finished = _count_latest_outcomes(context)
    age = context.now - (record.total.last_failed or 0)
    is_critical = failed >= max(MIN_PATTERN_JOBS, CRITICAL_FAILURE_RATIO * finished)
    if record.latest_failures % 2**outcomes.MIN_RECOVERY_COMPLETIONS == 0:
        return None
    if is_critical and age <= outcomes.MAX_FAILURE_AGE_SECONDS and not context.queue.is_examined:
        return Severity.CRITICAL
    # For `watch`, `doctor` leaves out this severity.
    is_clear = _has_high_usual_rate(context) or failed >= CLEAR_FAILURE_RATIO * finished
    is_serious = is_clear and rates.is_serious_rate(failed, finished, age)
    return Severity.SERIOUS if is_serious else None


def _has_high_usual_rate(context: QueueContext) -> bool:
    total = context.record.total
    return rates.is_serious_rate(total.usual_failures, total.usual_runs, age=0)


def _may_soon_blame_job_name(context: QueueContext) -> bool:
    """Return whether a job name mostly fails, and has had little time to raise its own alert."""
    record = context.record
    is_new = context.now - record.watched_since < context.late_seconds
    return is_new and any(runs.failed > runs.completed for runs in record.names.values())


def _diagnose_failure_rate(context: QueueContext, severity: Severity) -> Diagnosis:
    failed, finished = _count_latest_outcomes(context)
    is_usual = _has_high_usual_rate(context) and not _may_soon_blame_job_name(context)
    return Diagnosis.create(
        id="jobs.failing",
        severity=severity,
        title="many jobs are failing",
        subject=context.queue.name,
        summary=f"{failed} of the last {finished} jobs failed after all attempts",
        impact="This rate is usual for the queue, so only a higher one raises another alert."
        if is_usual
        else "An alert follows if this continues and is unusual for the queue.",
        steps=make_step(
            "list the errors", queue_command(context.commands, "show", context.queue.queue)
        ),
        variant=USUAL_RATE_VARIANT if is_usual else "",
    )


def report_usual_failure_rates(round_: CheckRound, reported: set[str]) -> Iterator[Notice]:
    """Yield one notice for each queue that has always failed often. Updates `reported`."""
    found = round_.diagnoses.found
    failing = {alert.queue_label for alert in found if get_symptom(alert) == FAILING_SYMPTOM}
    for finding in round_.suspected:
        if finding.variant == USUAL_RATE_VARIANT and finding.queue_label not in reported:
            reported.add(finding.queue_label)
            if finding.queue_label not in failing:
                yield Notice("event", round_.at, replace(finding, since=round_.at))


def collect_problems(
    round_: CheckRound, earlier: Iterable[Diagnosis], current: Iterable[Diagnosis]
) -> list[Diagnosis]:
    """Combine the `current` problems of `doctor` with the `earlier` ones of idle queues."""
    findings = [
        finding
        for finding in current
        if finding.severity is Severity.CRITICAL
        or (finding.severity is Severity.SERIOUS and finding.queue and finding.is_active_problem)
    ]
    for finding in earlier:
        queue = round_.queues.get(finding.queue_label)
        activity = round_.activity.get(finding.queue_label)
        if queue and activity and not queue.is_examined and not activity.started:
            findings.append(finding)
    return findings


def exclude_alerted(findings: Iterable[Diagnosis], alerts: Iterable[Diagnosis]) -> list[Diagnosis]:
    """Return one finding for each symptom and queue that has no alert."""
    covered = {(get_symptom(alert), alert.queue_label) for alert in alerts}
    uncovered = []
    for finding in findings:
        if (key := (get_symptom(finding), finding.queue_label)) not in covered:
            covered.add(key)
            uncovered.append(finding)
    return uncovered
