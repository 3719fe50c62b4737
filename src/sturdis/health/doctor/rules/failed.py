"""Notes about otherwise unreported job failures and queues with unknown job outcomes."""

from collections.abc import Collection, Iterator, Mapping, Sequence

from sturdis.health.doctor.diagnosis import OUTCOMES_UNKNOWN
from sturdis.health.doctor.facts import QueueSamples
from sturdis.health.doctor.history import DAY, HOUR, History
from sturdis.health.doctor.rules import outcomes
from sturdis.health.doctor.rules.advice import SHOWN, queue_task, some
from sturdis.model.bullmq.failures import FailureGroup, grouped
from sturdis.model.bullmq.queues import Queue
from sturdis.model.commands import Commands
from sturdis.text.units import counted, lasting, listed

QUEUES_SHOWN = 3
"""Maximum number of queues whose errors are shown. Further queues are only named."""

GROUPS_SHOWN = 3


def notes(
    queues: Sequence[QueueSamples], findings: Mapping[Queue, Collection[str]], commands: Commands
) -> Iterator[str]:
    """Yield notes on failed jobs and unknown outcomes; `findings` has the ids already reported."""
    failing = [
        (queue, groups)
        for queue in queues
        if "jobs.failing" not in findings.get(queue.queue, ()) and (groups := _unreported(queue))
    ]
    failing.sort(key=lambda pair: _rank(pair[1]))
    for queue, groups in failing[:QUEUES_SHOWN]:
        yield _note(queue, groups, commands)
    if others := [queue for queue, _groups in failing[QUEUES_SHOWN:]]:
        show = queue_task(commands, "show", others[0].queue)
        names = listed([queue.name for queue in others], SHOWN)
        yield f"jobs have also failed in {names}. To see a queue's errors, run:\n  {show}"
    if hidden := [queue for queue in queues if _hides_outcomes(queue)]:
        yield _unseen(hidden)


def _rank(groups: Sequence[FailureGroup]) -> tuple[int, int]:
    """Return a key that sorts queues with the most failures in the last day first."""
    today = sum(group.jobs for group in groups if group.seconds < DAY)
    return -today, -sum(group.jobs for group in groups)


def _unreported(queue: QueueSamples) -> list[FailureGroup]:
    """Return a queue's failures by error, except for errors that have their own finding."""
    groups = outcomes.kept_groups(queue)
    retained_signatures = {group.signature for group in groups}
    failures = outcomes.failures_of(queue)
    recent = (failure for failure in failures if failure.age <= outcomes.FAILED_SECONDS)
    removed = [group for group in grouped(recent) if group.signature not in retained_signatures]
    reported_prefixes = outcomes.current_signs(failures)
    return [
        group for group in (*groups, *removed) if not group.reason.startswith(reported_prefixes)
    ]


def _note(queue: QueueSamples, groups: Sequence[FailureGroup], commands: Commands) -> str:
    if queue.failed_jobs:
        headline = f"{counted(queue.failed_jobs, 'failed job')} will not run again unless retried"
    else:
        headline = (
            "jobs have failed and were removed, so they cannot be retried. Their producer must "
            "add them again"
        )
    stats = outcomes.failure_share(queue)
    if stats and stats.last < HOUR:
        headline += f". {stats.failed:,} of the last {counted(stats.finished, 'job')} failed"
    lines = outcomes.group_lines(queue, groups, commands, GROUPS_SHOWN)
    return "\n".join((f"{queue.name}: {headline}", *lines))


def _hides_outcomes(queue: QueueSamples) -> bool:
    """Return whether jobs may have failed and left neither a hash nor an event."""
    after, history = queue.after, queue.history or History()
    if not queue.is_examined or after.events:
        return False
    has_removed_jobs = all(
        sample.counter > sum(sample.counts.values()) for sample in (queue.before, after)
    )
    jobs = (*history.pending, *history.completed)
    if any(job.drops_failure for job in jobs):
        return has_removed_jobs
    return has_removed_jobs and not (jobs or after.counts.get("failed"))


def _unseen(queues: Sequence[QueueSamples]) -> str:
    note = (
        f"{OUTCOMES_UNKNOWN} {some(queue.name for queue in queues)}. There is no event stream, and "
        "failed jobs may have been removed, for example by removeOnFail"
    )
    if samples := [queue.published for queue in queues if queue.published]:
        failed = sum(len(sample.failures) for sample in samples)
        completed = sum(sample.completed for sample in samples)
        note += (
            f". During a {lasting(samples[0].seconds)} sample, {counted(completed, 'job')} "
            f"completed and {failed:,} failed"
        )
    return f"{note}. Check the logs of your workers or producers for earlier failures"
