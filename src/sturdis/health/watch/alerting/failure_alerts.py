"""Builds the text of job failure alerts."""

from collections.abc import Sequence
from typing import TYPE_CHECKING

from msgspec.structs import replace

from sturdis.health.doctor.catalog import FindingTrait, has_trait
from sturdis.health.doctor.diagnosis import Diagnosis
from sturdis.health.doctor.history import REDACTED_ERROR_TEXT
from sturdis.health.doctor.rules.queues import outcomes, queue_rules
from sturdis.health.watch.activity import AffectedJobs
from sturdis.health.watch.alerting import reruns, retrying
from sturdis.health.watch.alerting.queue_context import (
    MAX_NAMES_SHOWN,
    WHOLE_QUEUE_SUBJECT,
    QueueContext,
)
from sturdis.health.watch.stats.failure_baseline import (
    MIN_BASELINE_RUNS,
    MIN_FAILURE_STREAK,
    FailureIncident,
    RunStats,
)
from sturdis.health.watch.stats.record import QueueStatsRecord
from sturdis.model.bullmq import n8n
from sturdis.model.bullmq.failures import group_failures
from sturdis.model.report import Severity
from sturdis.text.units import format_list, make_printable, pluralize, truncate

if TYPE_CHECKING:
    from sturdis.model.steps import (
        StepsLike,
    )

LIST_FAILED_ADVICE = "list the failed jobs with their errors, and fix the cause"

FailingSubjects = dict[str, tuple[str, RunStats]]
"""Maps the label of each failing scheduler or job to its job name and run statistics."""


def build_failure_alert(
    context: QueueContext, subjects: FailingSubjects, *, every_job_fails: bool
) -> Diagnosis:
    """Return a single finding that covers all the failing jobs and schedulers."""
    record = context.record
    since = min(runs.failing.since for _name, runs in subjects.values() if runs.failing)
    names = sorted({name for name, _runs in subjects.values()})
    if not all(map(reruns.to_name_filter, names)):
        names = []

    counts = [
        _format_counts(runs)
        if subject == WHOLE_QUEUE_SUBJECT
        else f"{subject}: {_format_counts(runs)}"
        for subject, (_name, runs) in subjects.items()
    ]
    evidence = counts[MAX_NAMES_SHOWN:]
    if WHOLE_QUEUE_SUBJECT in subjects:
        affected = [
            make_printable(name)
            for name, runs in record.names.items()
            if name and (runs.last_failed or 0) >= since
        ]
        if affected:
            evidence.append(f"job names: {format_list(affected, MAX_NAMES_SHOWN)}")

    if every_job_fails:
        what = "all jobs are failing"
    elif WHOLE_QUEUE_SUBJECT in subjects:
        what = "more jobs are failing than usual"
    elif len(subjects) == 1:
        (subject,) = subjects
        what = f"{truncate(subject, 60)} is failing"
    else:
        what = "several kinds of jobs are failing"

    advice: StepsLike = queue_rules.format_failure_advice(context.queue, context.commands)
    if any(map(n8n.is_workflow_name, record.names)):
        advice = n8n.FAILURE_ADVICE
    elif context.queue.failed_jobs:
        jobs = AffectedJobs(since, name=names[0] if len(names) == 1 else "")
        advice = reruns.build_find_step(
            purpose=LIST_FAILED_ADVICE,
            queue=context.queue.queue,
            commands=context.commands,
            jobs=jobs,
            state="failed",
        )

    is_critical = every_job_fails or any(
        _is_main_job_failing(record, *jobs) for jobs in subjects.values()
    )
    return Diagnosis.create(
        id="jobs.failing" if every_job_fails else "jobs.name_failing",
        severity=Severity.CRITICAL if is_critical else Severity.SERIOUS,
        title=what,
        subject=context.queue.name,
        summary="; ".join(counts[:MAX_NAMES_SHOWN]),
        evidence=evidence,
        impact="A job that has used all its attempts is not retried automatically.",
        steps=advice,
        since=since,
        subjects=tuple(subjects),
        job_names=tuple(names),
    )


def _is_main_job_failing(record: QueueStatsRecord, name: str, runs: RunStats) -> bool:
    """Return whether the queue's most common job name is failing on every run."""
    is_scheduled = any(schedule.job_name == name for schedule in record.schedules.values())
    all_fail = runs.failed_in_a_row >= max(MIN_FAILURE_STREAK, runs.recent_failures / 2)
    return all_fail and record.is_main_name(name) and not is_scheduled


def _format_counts(runs: RunStats) -> str:
    incident = runs.failing or FailureIncident(0)
    finished = incident.failed + incident.completed_between
    if incident.completed_between:
        jobs = f"{incident.failed:,} of {finished:,} jobs ({incident.failed / finished:.0%})"
    elif incident.failed > 1:
        jobs = f"{incident.failed:,} jobs in a row"
    else:
        jobs = "1 job"
    facts = []
    if runs.usual_runs >= MIN_BASELINE_RUNS:
        percent = round(100 * runs.usual_failures / runs.usual_runs, 1)
        facts.append(f"the usual failure rate is {percent:g}%")
    if incident.is_over:
        facts.append(
            f"{pluralize(incident.completed_in_a_row, 'job has', 'jobs have')} completed since"
        )
    remarks = f" ({', and '.join(facts)})" if facts else ""
    return f"{jobs} failed after all attempts{remarks}"


def add_error_details(
    finding: Diagnosis, context: QueueContext, from_doctor: Sequence[Diagnosis]
) -> Diagnosis:
    """Add the most frequent error, and doctor's explanation if BullMQ or Bull raised it."""
    seconds = context.now - (finding.since or 0) + 1
    failures = [
        failure for failure in outcomes.get_recent_failures(context.queue) if failure.age <= seconds
    ]
    if not failures:
        return finding
    error = group_failures(failures)[0].reason
    if error and error != REDACTED_ERROR_TEXT:
        counts = finding.explanation.summary
        finding = finding.revise(summary=f"{counts}. Most frequent error: {make_printable(error)}")
    if error.startswith(outcomes.get_recent_error_prefixes(context.queue, failures)):
        for cause in from_doctor:
            if has_trait(cause.id, FindingTrait.LIBRARY_ERROR):
                return replace(finding.with_causes_of(cause), id=cause.id, what=cause.title)
    return finding


def add_retry_advice(
    finding: Diagnosis, context: QueueContext, affected: Sequence[AffectedJobs]
) -> Diagnosis:
    """Record the affected jobs and add a command that retries only those jobs."""
    context.affected += affected
    queue = context.queue
    # More jobs will fail before somebody runs the command.
    ongoing = [replace(jobs, until=None) for jobs in affected]
    rerun = None
    if finding.id == retrying.RETRYING_ID:
        rerun = reruns.build_promote_step(
            retrying.PROMOTE_ADVICE, queue.queue, context.commands, ongoing
        )
    elif queue.failed_jobs:
        purpose = "then retry the jobs that failed in this incident"
        rerun = reruns.build_retry_step(purpose, queue.queue, context.commands, ongoing)
    return finding.extend(steps=rerun)
