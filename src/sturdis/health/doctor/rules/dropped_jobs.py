"""Detect new jobs that were ignored, deduplicated, or removed before they ran."""

from collections.abc import Iterator

from sturdis.health.doctor.diagnosis import Diagnosis
from sturdis.health.doctor.facts import QueueSamples, ServerActivity
from sturdis.health.doctor.history import DAY, FEW, HOUR, History, is_scheduled
from sturdis.health.doctor.rules.advice import queue_task, since, some, steps
from sturdis.model.bullmq import bullmq_versions
from sturdis.model.commands import Commands
from sturdis.model.report import Severity
from sturdis.text.units import counted, lasting

LAST_ADDS = 10
"""Number of most recent adds that are checked for duplicates."""

REMOVE_FINISHED = "to free the IDs of future jobs, set removeOnComplete and removeOnFail to true"


def diagnose(
    queue: QueueSamples, activity: ServerActivity, commands: Commands
) -> Iterator[Diagnosis | str]:
    """Yield diagnoses and notes about jobs recently added to a queue."""
    history = queue.history or History()
    yield from _ignored(queue, history, activity, commands)
    yield from _dropped(queue, history)


def _ignored(
    queue: QueueSamples, history: History, activity: ServerActivity, commands: Commands
) -> Iterator[Diagnosis | str]:
    """Yield a diagnosis if new jobs are ignored, since a finished job still has their id."""
    adds = [
        event
        for event in history.filter_events("added", "duplicated")
        if not is_scheduled(event.job)
    ]
    adds = [event for event in adds[-LAST_ADDS:] if event.age < DAY]
    duplicates = [event for event in adds if event.kind == "duplicated"]
    finished = {job.id: job.finished for job in history.duplicated if job.finished is not None}
    ignored = [
        event for event in duplicates if event.job in finished and finished[event.job] >= event.age
    ]
    has_failed = any(job.error and job.id in finished for job in history.duplicated)
    if ignored and (has_failed or 2 * len(ignored) >= len(adds) or adds[-1] in ignored):
        blocking_ids = sorted({event.job for event in ignored})
        remove = queue_task(commands, "remove", queue.queue, *blocking_ids)
        has_more = any(
            job.has_custom_id and job.id not in blocking_ids for job in history.completed
        )
        supports_deduplication = bullmq_versions.is_at_least(
            queue.after.release, bullmq_versions.DEDUPLICATION
        )
        yield Diagnosis(
            id="jobs.ignored",
            severity=Severity.MINOR,
            what="new jobs are ignored because finished jobs have the same jobId",
            seen=f"{queue.name}: {len(ignored)} of the last {counted(len(adds), 'add')} used the jobId "
            f"of a finished job: {some(blocking_ids)}",
            why="As long as a completed or failed job with that jobId is stored, add() reports success "
            "but adds nothing.",
            do=steps(
                f"if these jobs should run again, remove the finished ones:\n  {remove}",
                _free_ids(queue, commands) if has_more else "",
                REMOVE_FINISHED
                + (
                    ", or use the deduplication option instead of a jobId"
                    if supports_deduplication
                    else ""
                ),
            ),
            since=since(activity, ignored[0].age),
            now=True,
        )
    elif duplicates:
        yield (
            f"{queue.name}: {len(duplicates)} of the last {counted(len(adds), 'add')} had no effect, "
            "because a job with that jobId already existed. The new data and delay were ignored: "
            f"{some({event.job for event in duplicates})}"
        )
    elif not history.events:
        yield from _unaccounted(queue, history, commands)


def _free_ids(queue: QueueSamples, commands: Commands) -> str:
    remove = queue_task(commands, "remove", queue.queue, "--state", "completed")
    return steps(
        f"to free the IDs of all completed jobs, save the jobs to a file and remove them:\n"
        f"  {remove}",
        "failed jobs keep their IDs until you retry or remove them" if queue.failed_jobs else "",
    )


def _unaccounted(queue: QueueSamples, history: History, commands: Commands) -> Iterator[str]:
    """Yield a note if Bull's ID counter exceeds its job count. Bull does not log duplicates."""
    finished = [job for job in (*history.completed, *history.failed) if not job.is_scheduled]
    missing = min(
        sample.counter - sum(sample.counts.values()) for sample in (queue.before, queue.after)
    )
    if missing > 0 and finished and all(job.has_custom_id and job.is_kept for job in finished):
        yield steps(
            f"{queue.name}: {missing:,} of {counted(queue.after.counter, 'add')} left no job. The "
            "jobs were removed, or they were ignored because a finished job has the same jobId "
            f"({some(job.id for job in finished)}). Such a job runs again only if its ID is free",
            _free_ids(queue, commands),
            REMOVE_FINISHED,
        )


def _dropped(queue: QueueSamples, history: History) -> Iterator[str]:
    """Yield notes on jobs that were deduplicated, or removed before they ran."""
    recent = [event for event in history.events if event.age < HOUR and not is_scheduled(event.job)]
    adds = [event for event in recent if event.kind in ("added", "deduplicated")][-LAST_ADDS:]
    dropped = [event.detail for event in adds if event.kind == "deduplicated"]
    if 2 * len(dropped) >= max(1, len(adds)):
        yield (
            f"{queue.name}: {len(dropped)} of the last {counted(len(adds), 'add')} matched an "
            f"existing deduplication ID: {some(set(dropped))}"
        )
    unfinished = ("wait", "waiting", "paused", "prioritized", "delayed")
    removed = [event for event in recent if event.kind == "removed" and event.detail in unfinished]
    if len(removed) >= FEW and not dropped:
        yield (
            f"{queue.name}: a client removed {len(removed):,} jobs before they ran, most recently "
            f"{lasting(removed[-1].age)} ago"
        )
