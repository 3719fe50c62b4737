"""Reports jobs that start again and again without failing or finishing."""

from collections import Counter
from collections.abc import Iterator

from sturdis.health.doctor.attempts import (
    get_longest_completed_loop,
)
from sturdis.health.doctor.clients import detect_library
from sturdis.health.doctor.diagnosis import Diagnosis
from sturdis.health.doctor.facts import QueueSamples, ServerActivity
from sturdis.health.doctor.history import HOUR, RecentQueueHistory
from sturdis.health.doctor.notes import Note
from sturdis.health.doctor.rules.advice import (
    age_to_timestamp,
    format_jobs_with_verb,
    queue_command,
)
from sturdis.health.doctor.rules.queues.queue_rules import format_expect_option
from sturdis.health.doctor.rules.queues.rates import EXCESSIVE_ATTEMPTS
from sturdis.health.doctor.rules.queues.worker_time import find_looping_jobs, has_endless_jobs
from sturdis.model.bullmq import bullmq_versions
from sturdis.model.commands import Commands
from sturdis.model.report import Severity
from sturdis.model.steps import make_step
from sturdis.text.units import format_duration, make_printable, pluralize

NO_ATTEMPT_USED = "RateLimitError, DelayedError and moveToWait() do not use up an attempt"


def diagnose(
    queue: QueueSamples, activity: ServerActivity, commands: Commands
) -> Iterator[Diagnosis | Note]:
    """Yield a finding if a looping job blocks the queue, or a note about any other looping jobs."""
    if queue.history is None or queue.expected.is_polling_on_purpose:
        return
    if blocking := _diagnose_blocking_job(queue, queue.history, activity, commands):
        yield blocking
    elif looping := find_looping_jobs(queue):
        yield _build_note(queue, looping, activity, commands)


def _build_note(
    queue: QueueSamples, looping: Counter[str], activity: ServerActivity, commands: Commands
) -> Note:
    ((job, times),) = looping.most_common(1)
    return Note.create(
        "requeued",
        subject=queue.name,
        summary=f"{pluralize(len(looping), 'sampled job keeps', 'sampled jobs keep')} starting "
        "without finishing",
        evidence=[
            f"job {make_printable(job)} was picked up and moved back to the queue {times:,} times",
            _describe_completed_jobs(queue.short_history),
        ],
        impact=f"{NO_ATTEMPT_USED}, so a job can repeat forever.",
        steps=(
            make_step(
                "inspect the job, and check what it is waiting for",
                queue_command(commands, "show", queue.queue, job),
            ),
            f"to limit the repetitions, {_suggest_start_limit(queue, activity)}",
            _suggest_polling_rule(queue),
        ),
        is_routine=not has_endless_jobs(queue),
    )


def _describe_completed_jobs(history: RecentQueueHistory) -> str:
    if times := get_longest_completed_loop(history):
        return f"recently completed jobs were moved back up to {pluralize(times, 'time')}"
    if history.completed or history.filter_events("completed"):
        return "none of the recently completed jobs had been moved back"
    return "no recently completed job was found to compare with"


def _suggest_polling_rule(queue: QueueSamples) -> str:
    option = format_expect_option(queue.queue, "polling=on-purpose")
    return f"if these jobs are meant to poll, pass {option}"


def _diagnose_blocking_job(
    queue: QueueSamples, history: RecentQueueHistory, activity: ServerActivity, commands: Commands
) -> Diagnosis | None:
    """Diagnose a job that is requeued repeatedly while jobs wait and none completes."""
    endings = history.filter_events("completed", "failed", "removed", "stalled")
    excluded_ids = {event.job for event in endings}
    excluded_ids |= {job.id for job in (*history.pending, *history.requeued) if job.error}
    starts = [event for event in history.filter_events("active") if event.age < HOUR]
    counts = Counter(event.job for event in starts if event.job not in excluded_ids)
    if queue.after.waiting <= 1 or max(counts.values(), default=0) < EXCESSIVE_ATTEMPTS:
        return None
    ((job, times),) = counts.most_common(1)
    first_start = next(event.age for event in starts if event.job == job)
    if any(event.age < first_start for event in history.filter_events("completed")):
        return None
    subject = "one job keeps" if len(counts) == 1 else "jobs keep"
    return Diagnosis.create(
        id="jobs.looping",
        severity=Severity.SERIOUS,
        title=f"{subject} returning to the queue, and no other job completes",
        subject=queue.name,
        summary=f"job {make_printable(job)} was picked up and moved back to the queue {times} "
        f"times in {format_duration(first_start)}",
        evidence=[f"{format_jobs_with_verb(queue.after.waiting)} waiting"],
        impact=f"{NO_ATTEMPT_USED}, and a rate-limited job returns to the front of the queue.",
        steps=(
            _suggest_start_limit(queue, activity),
            make_step("inspect the job", queue_command(commands, "show", queue.queue, job)),
            _suggest_polling_rule(queue),
        ),
        since=age_to_timestamp(activity, first_start),
    )


def _suggest_start_limit(queue: QueueSamples, activity: ServerActivity) -> str:
    """Return advice for breaking a requeue loop in the queue's version of BullMQ."""
    history = queue.short_history
    version = queue.after.release
    is_node = detect_library(queue, activity).is_node_bullmq
    if is_node and bullmq_versions.is_at_least(version, bullmq_versions.STARTED_ATTEMPTS_VERSION):
        return (
            "set the worker's maxStartedAttempts option, or check job.attemptsStarted and give up"
        )
    if any(job.starts for job in history.jobs):  # Only set by versions that support it.
        return "make the processor give up when job.attemptsStarted is too high"
    return "count the starts in the job's data, and make the processor give up at a limit"
