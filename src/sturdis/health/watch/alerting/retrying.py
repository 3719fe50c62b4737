"""Detects job names that fail on every attempt but still have retries left.

Invariant: only a successful job with the same name resolves the incident. Other jobs in the queue
may have been succeeding all along.
"""

from msgspec.structs import replace

from sturdis.health.doctor.diagnosis import Diagnosis
from sturdis.health.doctor.rules.advice import sentences, steps
from sturdis.health.watch.activity import AffectedJobs
from sturdis.health.watch.alerting import reruns
from sturdis.health.watch.alerting.queue_context import ALL_JOBS, LAPSE, QueueContext
from sturdis.health.watch.notices import FAILING
from sturdis.health.watch.stats.backoff import Backoff
from sturdis.health.watch.stats.event_counts import OTHER_NAMES
from sturdis.health.watch.stats.record import has_outlasted_a_blip
from sturdis.model.report import Severity
from sturdis.text.units import counted, lasting, printable

RETRYING = "jobs.retrying"

PROMOTE = "then skip the backoff of these jobs"


def stuck_names(context: QueueContext) -> dict[str, Backoff]:
    """Return the job names that keep retrying without success, and record the affected jobs."""
    stuck = {}
    for name, runs in context.record.names.items():
        backoff = runs.backoff
        if backoff is None:
            continue
        if context.now - backoff.last_occasion > LAPSE and not context.activity.retrying:
            # These jobs no longer run, so no success will ever end the incident.
            runs.backoff = None
            if backoff.is_incident:
                context.lapsed.add(FAILING)
        elif backoff.is_incident or _is_incident(context, backoff):
            backoff.is_incident = True
            stuck[name] = backoff
            context.affected.append(_affected(name, backoff, until=context.now))
    return stuck


def _is_incident(context: QueueContext, backoff: Backoff) -> bool:
    has_lasted = has_outlasted_a_blip(backoff.since, context.now, context.every)
    return has_lasted and backoff.is_large and backoff.has_errors


def _affected(name: str, backoff: Backoff, until: float | None = None) -> AffectedJobs:
    return AffectedJobs(backoff.since, until, reruns.selectable(name), backoff.signatures)


def describe(context: QueueContext, name: str, backoff: Backoff) -> Diagnosis:
    """Return the finding for a job name that is stuck retrying."""
    queue = context.queue.queue
    affected = _affected(name, backoff)
    noun = "job" if name == OTHER_NAMES else f"{printable(name)} job"
    evidence = sentences(
        f"{counted(backoff.jobs, noun)} failed an attempt in the last "
        f"{lasting(context.now - backoff.since)}, and none has completed",
        f"the queue has {counted(context.activity.retrying or 0, 'job')} in backoff",
    )
    inspect = "list the jobs with their errors, and fix the cause"
    finding = Diagnosis(
        id=RETRYING,
        severity=Severity.CRITICAL if context.record.is_main_name(name) else Severity.SERIOUS,
        what=f"{noun}s are failing every attempt",
        seen=f"{queue}: {evidence}",
        why="Until a job has used all its attempts, BullMQ counts it as delayed, not as failed.",
        do=steps(
            reruns.find_step(
                purpose=inspect,
                queue=queue,
                commands=context.commands,
                jobs=affected,
                state="delayed",
            ),
            reruns.promote_step(PROMOTE, queue, context.commands, [affected]),
        ),
        since=backoff.since,
        subjects=(context.get_job_label(name),),
        job_names=(affected.name,) if affected.name else (),
    )
    # An alert on the whole queue already covers these jobs, or will once their attempts run out.
    if context.has_queue_wide_alert or not context.record.has_other_names(name):
        return replace(finding, subjects=(ALL_JOBS,))
    return finding
