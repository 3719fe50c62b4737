"""Finds critical problems that have no open alert, for display on the dashboard.

Alerts allow time for deployments and tolerate a queue's usual failure rate, but the dashboard must
not show those queues as healthy. Most checks do not run doctor on a given queue, so job counts are
used instead.
"""

from collections.abc import Iterable, Iterator

from sturdis.health.doctor.diagnosis import Diagnosis
from sturdis.health.doctor.history import MIN_PATTERN_JOBS
from sturdis.health.doctor.rules.advice import format_jobs_with_verb, queue_command
from sturdis.health.doctor.rules.outcomes import MAX_FAILURE_AGE_SECONDS, MIN_RECOVERY_COMPLETIONS
from sturdis.health.watch.alerting.queue_context import QueueContext
from sturdis.health.watch.notices import get_symptom
from sturdis.health.watch.rounds import CheckRound
from sturdis.health.watch.stats.record import OUTCOME_WINDOW_SIZE
from sturdis.model.report import Severity
from sturdis.model.steps import make_step

CRITICAL_FAILURE_RATIO = 0.4
"""Failure ratio that is considered critical. Lower than the `doctor` threshold because `doctor`
samples slightly different jobs."""


def diagnose_from_counts(context: QueueContext) -> Iterator[Diagnosis]:
    """Yield critical findings based on job counts alone, without running `doctor`."""
    queue = context.queue
    if context.lacks_workers and not queue.after.is_paused:
        yield Diagnosis.create(
            id="workers.none",
            severity=Severity.CRITICAL,
            title="jobs are waiting, but no worker is connected",
            subject=queue.name,
            summary=f"{format_jobs_with_verb(queue.after.waiting)} waiting",
            impact="A deployment may be replacing the workers. An alert follows if they stay away.",
            steps="if no deployment is running, start the workers",
        )

    record = context.record
    failed = record.latest_failures.bit_count()
    finished = min(OUTCOME_WINDOW_SIZE, record.total.completed + record.total.failed)
    has_recovered = record.latest_failures % 2**MIN_RECOVERY_COMPLETIONS == 0
    is_old = context.now - (record.total.last_failed or 0) > MAX_FAILURE_AGE_SECONDS
    if (
        failed >= max(MIN_PATTERN_JOBS, CRITICAL_FAILURE_RATIO * finished)
        and not has_recovered
        and not is_old
    ):
        yield Diagnosis.create(
            id="jobs.failing",
            severity=Severity.CRITICAL,
            title="many jobs are failing",
            subject=queue.name,
            summary=f"{failed} of the last {finished} jobs failed after all attempts",
            impact="This rate is usual for the queue, or too few jobs have failed for an alert.",
            steps=make_step(
                "list the errors", queue_command(context.commands, "show", queue.queue)
            ),
        )


def collect_critical_findings(
    round_: CheckRound, earlier: Iterable[Diagnosis], current: Iterable[Diagnosis]
) -> list[Diagnosis]:
    """Combine the `current` critical findings with `earlier` findings for idle queues."""
    findings = [finding for finding in current if finding.severity is Severity.CRITICAL]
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
