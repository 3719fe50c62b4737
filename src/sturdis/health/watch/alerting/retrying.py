"""Detects job names that fail on every attempt but still have retries left.

Invariant: only a successful job with the same name resolves the incident. Other jobs in the queue
may have been succeeding all along.
"""

from msgspec.structs import replace

from sturdis.health.doctor.diagnosis import Diagnosis
from sturdis.health.watch.activity import AffectedJobs
from sturdis.health.watch.alerting import reruns
from sturdis.health.watch.alerting.queue_context import (
    INCIDENT_EXPIRY_SECONDS,
    WHOLE_QUEUE_SUBJECT,
    QueueContext,
)
from sturdis.health.watch.notices import FAILING_SYMPTOM
from sturdis.health.watch.stats.backoff import BackoffStats
from sturdis.health.watch.stats.event_counts import OVERFLOW_JOB_NAME
from sturdis.health.watch.stats.record import exceeds_retry_grace
from sturdis.model.report import Severity
from sturdis.text.units import format_duration, make_printable, pluralize

RETRYING_ID = "jobs.retrying"

PROMOTE_ADVICE = "then skip the backoff of these jobs"


def find_stuck_job_names(context: QueueContext) -> dict[str, BackoffStats]:
    """Return the job names that keep retrying without success, and record the affected jobs."""
    stuck = {}
    for name, runs in context.record.names.items():
        backoff = runs.backoff
        if backoff is None:
            continue
        if (
            context.now - backoff.last_occasion > INCIDENT_EXPIRY_SECONDS
            and not context.activity.retrying
        ):
            # These jobs no longer run, so no success will ever end the incident.
            runs.backoff = None
            if backoff.is_incident:
                context.lapsed.add(FAILING_SYMPTOM)
        elif backoff.is_incident or _is_incident(context, backoff):
            backoff.is_incident = True
            stuck[name] = backoff
            context.affected.append(_select_affected_jobs(name, backoff, until=context.now))
    return stuck


def _is_incident(context: QueueContext, backoff: BackoffStats) -> bool:
    has_lasted = exceeds_retry_grace(backoff.since, context.now, context.every)
    return has_lasted and backoff.is_large and backoff.has_errors


def _select_affected_jobs(
    name: str, backoff: BackoffStats, until: float | None = None
) -> AffectedJobs:
    return AffectedJobs(backoff.since, until, reruns.to_name_filter(name), backoff.signatures)


def build_retry_alert(context: QueueContext, name: str, backoff: BackoffStats) -> Diagnosis:
    """Return the finding for a job name that is stuck retrying."""
    queue = context.queue.queue
    affected = _select_affected_jobs(name, backoff)
    noun = "job" if name == OVERFLOW_JOB_NAME else f"{make_printable(name)} job"
    inspect = "list the jobs with their errors, and fix the cause"
    finding = Diagnosis.create(
        id=RETRYING_ID,
        severity=Severity.CRITICAL if context.record.is_main_name(name) else Severity.SERIOUS,
        title=f"{noun}s are failing every attempt",
        subject=str(queue),
        summary=f"{pluralize(backoff.jobs, noun)} failed an attempt in the last "
        f"{format_duration(context.now - backoff.since)}, and none has completed",
        evidence=[f"the queue has {pluralize(context.activity.retrying or 0, 'job')} in backoff"],
        impact="Until a job has used all its attempts, BullMQ counts it as delayed, not as failed.",
        steps=(
            reruns.build_find_step(
                purpose=inspect,
                queue=queue,
                commands=context.commands,
                jobs=affected,
                state="delayed",
            ),
            reruns.build_promote_step(PROMOTE_ADVICE, queue, context.commands, [affected]),
        ),
        since=backoff.since,
        subjects=(context.get_job_label(name),),
        job_names=(affected.name,) if affected.name else (),
    )
    # A queue-wide alert already covers these jobs, or will once they run out of attempts.
    if context.has_queue_wide_alert or not context.record.has_other_names(name):
        return replace(finding, subjects=(WHOLE_QUEUE_SUBJECT,))
    return finding
