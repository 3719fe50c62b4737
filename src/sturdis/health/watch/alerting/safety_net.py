"""Finds critical problems that have no open alert, for display on the dashboard.

Alerts allow time for deployments and tolerate a queue's usual failure rate, but the dashboard must
not show those queues as healthy. Most checks do not run doctor on a given queue, so job counts are
used instead.
"""

from collections.abc import Iterable, Iterator

from sturdis.health.doctor.diagnosis import Diagnosis
from sturdis.health.doctor.history import FEW
from sturdis.health.doctor.rules.advice import jobs_are, queue_task
from sturdis.health.doctor.rules.outcomes import FAILED_SECONDS, MIN_COMPLETED_SINCE
from sturdis.health.verify.checks.advice import step
from sturdis.health.watch.alerting.queue_context import QueueContext
from sturdis.health.watch.notices import symptom_of
from sturdis.health.watch.rounds import Round
from sturdis.health.watch.stats.record import LATEST_OUTCOMES
from sturdis.model.report import Severity

FAILING_SHARE = 0.4
"""Lower than doctor's limit, because doctor samples slightly different jobs."""


def from_counts(context: QueueContext) -> Iterator[Diagnosis]:
    """Yield the critical findings that a queue's counts show without running doctor on it."""
    queue = context.queue
    if context.lacks_workers and not queue.after.is_paused:
        yield Diagnosis(
            id="workers.none",
            severity=Severity.CRITICAL,
            what="jobs are waiting, but no worker is connected",
            seen=f"{queue.name}: {jobs_are(queue.after.waiting)} waiting",
            why="A deployment may be replacing the workers. An alert follows if they stay away.",
            do="if no deployment is running, start the workers",
        )

    record = context.record
    failed = record.latest_failures.bit_count()
    finished = min(LATEST_OUTCOMES, record.total.completed + record.total.failed)
    has_recovered = record.latest_failures % 2**MIN_COMPLETED_SINCE == 0
    is_old = context.now - (record.total.last_failed or 0) > FAILED_SECONDS
    if failed >= max(FEW, FAILING_SHARE * finished) and not has_recovered and not is_old:
        yield Diagnosis(
            id="jobs.failing",
            severity=Severity.CRITICAL,
            what="many jobs are failing",
            seen=f"{queue.name}: {failed} of the last {finished} jobs failed after all attempts",
            why="This rate is usual for the queue, or too few jobs have failed for an alert.",
            do=step("list the errors", queue_task(context.commands, "show", queue.queue)),
        )


def critical(
    round_: Round, earlier: Iterable[Diagnosis], current: Iterable[Diagnosis]
) -> list[Diagnosis]:
    """Return doctor's `current` critical findings, and the `earlier` ones of idle queues."""
    findings = [finding for finding in current if finding.severity is Severity.CRITICAL]
    for finding in earlier:
        queue = round_.queues.get(finding.place)
        activity = round_.activity.get(finding.place)
        if queue and activity and not queue.is_examined and not activity.started:
            findings.append(finding)
    return findings


def without_alert(findings: Iterable[Diagnosis], alerts: Iterable[Diagnosis]) -> list[Diagnosis]:
    """Return one finding for each symptom and queue that has no alert."""
    covered = {(symptom_of(alert), alert.place) for alert in alerts}
    uncovered = []
    for finding in findings:
        if (key := (symptom_of(finding), finding.place)) not in covered:
            covered.add(key)
            uncovered.append(finding)
    return uncovered
