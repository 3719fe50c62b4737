"""Notes about otherwise unreported job failures and queues with unknown job outcomes."""

from collections.abc import Collection, Iterator, Mapping, Sequence

from sturdis.health.doctor.diagnosis import OUTCOMES_UNKNOWN_MESSAGE, OUTCOMES_UNKNOWN_NOTE
from sturdis.health.doctor.facts import QueueSamples
from sturdis.health.doctor.history import DAY, HOUR, MIN_PATTERN_JOBS
from sturdis.health.doctor.notes import Note
from sturdis.health.doctor.rules.advice import MAX_IDS_SHOWN, format_ids, queue_command
from sturdis.health.doctor.rules.queues import flows, outcomes, rates
from sturdis.model.bullmq.failures import FailureGroup, group_failures
from sturdis.model.bullmq.queues import Queue
from sturdis.model.commands import Commands
from sturdis.model.steps import make_step
from sturdis.text.units import format_duration, format_list, pluralize

MAX_QUEUES_SHOWN = 3
"""Maximum number of queues to show errors for. The rest are listed by name only."""

MAX_GROUPS_SHOWN = 3


def iter_failure_notes(
    queues: Sequence[QueueSamples], findings: Mapping[Queue, Collection[str]], commands: Commands
) -> Iterator[Note]:
    """Yield notes about failed jobs and unknown outcomes.

    `findings` contains the finding IDs already reported for each queue.
    """
    failing = [
        (queue, groups)
        for queue in queues
        if "jobs.failing" not in findings.get(queue.queue, ())
        and (groups := _find_unreported_failures(queue))
    ]
    failing.sort(key=lambda pair: _sort_key(pair[1]))
    failed_flows = flows.FailedFlows(queues, commands)
    for queue, groups in failing[:MAX_QUEUES_SHOWN]:
        note = _build_note(queue, groups, commands)
        yield Note(note.kind, failed_flows.explain(queue, note.explanation))
    if others := [queue for queue, _groups in failing[MAX_QUEUES_SHOWN:]]:
        show = queue_command(commands, "show", others[0].queue)
        names = format_list([queue.name for queue in others], MAX_IDS_SHOWN)
        yield Note.create(
            "other_failures",
            summary=f"jobs have also failed in {names}",
            steps=make_step("to see a queue's errors, run", show),
        )
    if hidden := [queue for queue in queues if _has_unknown_outcomes(queue)]:
        yield _describe_unknown_outcomes(hidden)


def _sort_key(groups: Sequence[FailureGroup]) -> tuple[int, int]:
    """Return a key that sorts queues with the most failures in the last day first."""
    today = sum(group.jobs for group in groups if group.seconds < DAY)
    return -today, -sum(group.jobs for group in groups)


def _find_unreported_failures(queue: QueueSamples) -> list[FailureGroup]:
    """Group a queue's failures by error, excluding errors that are reported separately."""
    groups = outcomes.get_stored_failure_groups(queue)
    retained_signatures = {group.signature for group in groups}
    failures = outcomes.get_recent_failures(queue)
    recent = (failure for failure in failures if failure.age <= outcomes.MAX_FAILURE_AGE_SECONDS)
    removed = [
        group for group in group_failures(recent) if group.signature not in retained_signatures
    ]
    reported_prefixes = outcomes.get_recent_error_prefixes(queue, failures)
    return [
        group for group in (*groups, *removed) if not group.reason.startswith(reported_prefixes)
    ]


def _build_note(queue: QueueSamples, groups: Sequence[FailureGroup], commands: Commands) -> Note:
    if queue.failed_jobs:
        headline = f"{pluralize(queue.failed_jobs, 'failed job')} will not run again unless retried"
    else:
        headline = (
            "jobs have failed and were removed, so they cannot be retried. Their producer must "
            "add them again"
        )
    rate = rates.measure_failures(queue.profile)
    evidence = []
    if rate and rate.age < HOUR and len(rate.failures) >= MIN_PATTERN_JOBS:
        jobs = pluralize(rate.finished, "job")
        evidence.append(f"{len(rate.failures):,} of the last {jobs} failed")
    errors = outcomes.describe_failure_groups(queue, groups, commands, MAX_GROUPS_SHOWN)
    return Note(
        "failed_jobs", errors.revise(subject=queue.name, summary=headline, evidence=evidence)
    )


def _has_unknown_outcomes(queue: QueueSamples) -> bool:
    """Return whether jobs may have failed and left neither a hash nor an event."""
    after = queue.after
    history = queue.short_history
    if not queue.is_examined or after.events:
        return False
    has_removed_jobs = all(
        sample.counter > sum(sample.counts.values()) for sample in (queue.before, after)
    )
    jobs = (*history.pending, *history.completed)
    if any(job.drops_failure for job in jobs):
        return has_removed_jobs
    return has_removed_jobs and not (jobs or after.counts.get("failed"))


def _describe_unknown_outcomes(queues: Sequence[QueueSamples]) -> Note:
    evidence = []
    if samples := [queue.published for queue in queues if queue.published]:
        failed = sum(len(sample.failures) for sample in samples)
        completed = sum(len(sample.results) for sample in samples)
        evidence.append(
            f"during a {format_duration(samples[0].seconds)} sample, "
            f"{pluralize(completed, 'job')} "
            f"completed and {failed:,} failed"
        )
    return Note.create(
        OUTCOMES_UNKNOWN_NOTE,
        summary=f"{OUTCOMES_UNKNOWN_MESSAGE} {format_ids(queue.name for queue in queues)}",
        evidence=(
            (
                "there is no event stream, and failed jobs may have been removed, for example by "
                "removeOnFail"
            ),
            *evidence,
        ),
        steps="check the logs of your workers or producers for earlier failures",
    )
