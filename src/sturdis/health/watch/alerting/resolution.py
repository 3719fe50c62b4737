"""Tracks job outcomes during an incident and summarizes any remaining work afterward."""

from collections.abc import Sequence

from msgspec import Struct
from msgspec.structs import replace

from sturdis.health.doctor.catalog import FindingTrait, get_ids_with_trait
from sturdis.health.doctor.diagnosis import Diagnosis
from sturdis.health.doctor.facts import QueueSamples
from sturdis.health.doctor.rules.advice import format_jobs_with_verb, queue_command
from sturdis.health.watch.activity import AffectedJobs, QueueActivity
from sturdis.health.watch.alerting import reruns
from sturdis.health.watch.notices import Notice
from sturdis.health.watch.outcomes import (
    OUTCOME_FAILED_JOBS_REMAIN,
    OUTCOME_IN_BACKOFF,
    OUTCOME_JOBS_REMOVED,
    OUTCOME_POSSIBLE_LOSS,
)
from sturdis.health.watch.rounds import CheckRound
from sturdis.model.bullmq.queues import Queue
from sturdis.model.commands import Commands
from sturdis.model.steps import Steps, collect_steps, make_step, render_steps
from sturdis.text.units import pluralize

FAILURE_FINDING_IDS = get_ids_with_trait(FindingTrait.FAILS_JOBS)

MAX_AFFECTED = 100
"""Limits the state stored for a long-running alert in which many job names fail and recover."""


class IncidentCounts(Struct, frozen=True):
    """A queue's job outcomes since a problem was first detected."""

    kept_before: int = 0
    """The size of the queue's `failed` set before the problem."""
    most_kept: int = 0
    """The peak size of the `failed` set during the problem."""
    completed: int = 0
    failed: int = 0
    removed: int = 0
    stalled: int = 0
    """Peak number of active jobs without a lock. Always 0 except for `jobs.stalled`."""
    retried: int = 0
    job_names: frozenset[str] = frozenset()
    """Names of the affected jobs. Empty if the incident is not limited to specific names."""
    affected: tuple[AffectedJobs, ...] = ()
    """The jobs that failed because of the problem."""
    failed_later: int = 0
    """How many of `failed` came after the end of a failure incident, before it was resolved."""


def update_incident_counts(
    counts: IncidentCounts | None,
    finding: Diagnosis,
    round_: CheckRound,
    *,
    has_ended: bool = False,
) -> IncidentCounts | None:
    """Add a check's job outcomes to the counts. Return None until the queue has been read."""
    queue = round_.queues.get(finding.queue_label)
    if queue is None:
        return counts
    activity = round_.activity.get(finding.queue_label, QueueActivity())
    stored_failures = queue.failed_jobs
    recent = activity.recent
    if counts is None:
        if finding.id in FAILURE_FINDING_IDS:  # include the failures that triggered it
            recent = replace(recent, failed=max(recent.failed, activity.failed_lately))
        kept_before = max(0, stored_failures - max(0, recent.failed - recent.retried))
        counts = IncidentCounts(kept_before, job_names=frozenset(finding.job_names))
        recent = replace(recent, completed=0)  # they completed before the problem was found
    stalled = len(queue.after.unlocked) if finding.id == "jobs.stalled" else 0
    has_job_names = counts.job_names and finding.job_names
    # Later checks have more accurate errors and end times for the same failures.
    latest_affected = (
        round_.affected.get(finding.queue_label, ()) if finding.id in FAILURE_FINDING_IDS else ()
    )
    affected = {(jobs.name, jobs.since): jobs for jobs in (*counts.affected, *latest_affected)}
    are_unrelated = has_ended and finding.id in FAILURE_FINDING_IDS
    return replace(
        counts,
        failed_later=counts.failed_later + recent.failed if are_unrelated else 0,
        most_kept=max(counts.most_kept, stored_failures),
        completed=counts.completed + recent.completed,
        failed=counts.failed + recent.failed,
        removed=counts.removed + recent.removed,
        retried=counts.retried + recent.retried,
        job_names=counts.job_names.union(finding.job_names) if has_job_names else frozenset(),
        stalled=max(counts.stalled, stalled),
        affected=tuple(affected.values())[-MAX_AFFECTED:],
    )


def add_incident_summary(
    end: Notice, counts: IncidentCounts, round_: CheckRound, commands: Commands
) -> Notice:
    """Add a summary of failed, dropped and unfinished jobs to a resolution notice."""
    finding = end.finding
    queue = round_.queues.get(finding.queue_label)
    stored_failures = queue.failed_jobs if queue else 0
    # With a removeOnFail limit the `failed` set stops growing, so the events count too.
    failed = max(counts.failed, counts.most_kept - counts.kept_before)
    sentences = []
    outcome = ""
    retry: Steps = ()
    unretried = max(failed - counts.retried, stored_failures - counts.kept_before)
    unretried = max(unretried - counts.failed_later, 0)
    period = _select_incident_period(counts, finding, round_.at)
    affected = [replace(jobs, until=jobs.until or round_.at) for jobs in counts.affected]
    if queue and stored_failures and unretried:
        sentences.append(f"The queue has {pluralize(stored_failures, 'failed job')}.")
        if unretried < stored_failures:
            sentences.append(
                f"At least {unretried:,} of them failed during the incident, including any "
                "unrelated failures."
            )
        retry = _suggest_retry(queue.queue, commands, affected, period)
        outcome = OUTCOME_FAILED_JOBS_REMAIN
    if queue and (in_backoff := _describe_pending_retries(finding, queue, round_)):
        sentences.append(in_backoff)
        # More attempts may have failed after the last job that failed permanently.
        attempts = [replace(jobs, until=round_.at) for jobs in affected] or [period]
        purpose = (
            "skip the backoff of the jobs that failed an attempt in this incident. Any others, "
            "such as earlier ones, keep their schedule"
        )
        retry = collect_steps(
            retry, reruns.build_promote_step(purpose, queue.queue, commands, attempts)
        )
        outcome = outcome or OUTCOME_IN_BACKOFF
    if dropped := _describe_dropped_jobs(counts, failed, stored_failures):
        sentences.append(dropped)
        outcome = OUTCOME_POSSIBLE_LOSS
    if counts.removed:
        removed = pluralize(counts.removed, "unfinished job")
        sentences.append(f"A client removed {removed} during the incident.")
        if counts.removed > counts.completed:  # some applications cancel a few jobs all the time
            outcome = outcome or OUTCOME_JOBS_REMOVED
    note = " ".join(filter(None, (end.note, *sentences)))
    state = _describe_queue_state(queue, round_) if queue else ""
    return replace(
        end, note=note, outcome=end.outcome or outcome, retry=render_steps(retry), queue_state=state
    )


def _describe_queue_state(queue: QueueSamples, round_: CheckRound) -> str:
    counts = queue.after.counts
    state = (
        f"{format_jobs_with_verb(queue.after.held or queue.after.waiting)} waiting now, "
        f"{counts.get('active', 0):,} active and {counts.get('delayed', 0):,} delayed"
    )
    if round_.can_list_all_workers(queue):
        state += f", with {pluralize(len(round_.get_workers(queue)), 'worker')}"
    return f"{state}."


def _describe_pending_retries(finding: Diagnosis, queue: QueueSamples, round_: CheckRound) -> str:
    if finding.id not in FAILURE_FINDING_IDS:
        return ""
    retrying = round_.activity.get(finding.queue_label, QueueActivity()).retrying
    if retrying is None and (delayed := queue.after.counts.get("delayed")):
        return (
            f"{format_jobs_with_verb(delayed)} delayed, "
            "and some may be waiting for another attempt."
        )
    return (
        f"{format_jobs_with_verb(retrying)} still waiting for another attempt." if retrying else ""
    )


def _select_incident_period(counts: IncidentCounts, finding: Diagnosis, end: float) -> AffectedJobs:
    """Select all jobs that failed during an incident, regardless of the error."""
    since = min((finding.since or end, *(jobs.since for jobs in counts.affected)))
    name = next(iter(counts.job_names)) if len(counts.job_names) == 1 else ""
    return AffectedJobs(since, end, name)


def _suggest_retry(
    queue: Queue, commands: Commands, affected: Sequence[AffectedJobs], period: AffectedJobs
) -> Steps:
    purpose = "retry the jobs that failed with this incident's error"
    if retry := reruns.build_retry_step(purpose, queue, commands, affected):
        other_errors_hint = (
            "jobs that failed earlier or with other errors are not included. List all errors"
        )
        return collect_steps(
            retry, make_step(other_errors_hint, queue_command(commands, "show", queue))
        )
    purpose = "list the jobs that failed during the incident, and decide which ones to retry"
    return (reruns.build_find_step(purpose, queue, commands, jobs=period, state="failed"),)


def _describe_dropped_jobs(counts: IncidentCounts, failed: int, stored_failures: int) -> str:
    if (deleted := failed - max(counts.most_kept, counts.retried + stored_failures)) > 0:
        return (
            f"At least {pluralize(deleted, 'failed job')} "
            f"{'is' if deleted == 1 else 'are'} not in the "
            "queue. Unless you retried them, they were deleted, for example by removeOnFail."
        )
    if (unknown := counts.stalled - counts.completed - failed) > 0:
        return (
            f"Of {pluralize(counts.stalled, 'stalled job')}, "
            f"{unknown:,} were not seen to complete. "
            "With maxStalledCount 0 and removeOnFail, such jobs are dropped without running."
        )
    return ""
