"""Detect new jobs that were ignored, deduplicated, or removed before they ran."""

from collections.abc import Iterator

from sturdis.health.doctor.diagnosis import Diagnosis
from sturdis.health.doctor.facts import QueueSamples, ServerActivity
from sturdis.health.doctor.history import (
    DAY,
    HOUR,
    MIN_PATTERN_JOBS,
    RecentQueueHistory,
    is_scheduled,
)
from sturdis.health.doctor.notes import Note
from sturdis.health.doctor.rules.advice import (
    age_to_timestamp,
    format_ids,
    queue_command,
)
from sturdis.model.bullmq import bullmq_versions
from sturdis.model.commands import Commands
from sturdis.model.report import Severity
from sturdis.model.steps import Steps, collect_steps, make_step
from sturdis.text.units import format_duration, pluralize

MAX_RECENT_ADDS = 10
"""Number of most recent adds that are checked for duplicates."""

AUTO_REMOVAL_ADVICE = (
    "to free the IDs of future jobs, set removeOnComplete and removeOnFail to true"
)


def diagnose(
    queue: QueueSamples, activity: ServerActivity, commands: Commands
) -> Iterator[Diagnosis | Note]:
    """Yield diagnoses and notes about jobs recently added to a queue."""
    history = queue.short_history
    yield from _diagnose_ignored_jobs(queue, history, activity, commands)
    yield from _report_dropped_jobs(queue, history)


def _diagnose_ignored_jobs(
    queue: QueueSamples, history: RecentQueueHistory, activity: ServerActivity, commands: Commands
) -> Iterator[Diagnosis | Note]:
    """Diagnose new jobs that are ignored because a finished job has the same ID."""
    adds = [
        event
        for event in history.filter_events("added", "duplicated")
        if not is_scheduled(event.job)
    ]
    adds = [event for event in adds[-MAX_RECENT_ADDS:] if event.age < DAY]
    duplicates = [event for event in adds if event.kind == "duplicated"]
    finished = {job.id: job.finished for job in history.duplicated if job.finished is not None}
    ignored = [
        event for event in duplicates if event.job in finished and finished[event.job] >= event.age
    ]
    has_failed = any(job.error and job.id in finished for job in history.duplicated)
    if ignored and (has_failed or 2 * len(ignored) >= len(adds) or adds[-1] in ignored):
        blocking_ids = sorted({event.job for event in ignored})
        remove = queue_command(commands, "remove", queue.queue, *blocking_ids)
        has_more = any(
            job.has_custom_id and job.id not in blocking_ids for job in history.completed
        )
        supports_deduplication = bullmq_versions.is_at_least(
            queue.after.release, bullmq_versions.MIN_DEDUPLICATION_VERSION
        )
        yield Diagnosis.create(
            id="jobs.ignored",
            severity=Severity.SERIOUS,
            title="new jobs are ignored because finished jobs have the same jobId",
            subject=queue.name,
            summary=f"{len(ignored)} of the last {pluralize(len(adds), 'add')} used the jobId of "
            f"a finished job: {format_ids(blocking_ids)}",
            impact="As long as a completed or failed job with that jobId is stored, "
            "add() reports success "
            "but adds nothing.",
            steps=(
                make_step("if these jobs should run again, remove the finished ones", remove),
                _suggest_freeing_ids(queue, commands) if has_more else "",
                AUTO_REMOVAL_ADVICE
                + (
                    ", or use the deduplication option instead of a jobId"
                    if supports_deduplication
                    else ""
                ),
            ),
            since=age_to_timestamp(activity, ignored[0].age),
            now=True,
        )
    elif duplicates:
        yield Note.create(
            "duplicate_ids",
            subject=queue.name,
            summary=f"{len(duplicates)} of the last {pluralize(len(adds), 'add')} had no effect, "
            "because a job with that jobId already existed",
            evidence=[
                (
                    "the new data and delay were ignored: "
                    f"{format_ids({event.job for event in duplicates})}"
                )
            ],
        )
    elif not history.events:
        yield from _report_unaccounted_jobs(queue, history, commands)


def _suggest_freeing_ids(queue: QueueSamples, commands: Commands) -> Steps:
    remove = queue_command(commands, "remove", queue.queue, "--state", "completed")
    return collect_steps(
        make_step(
            "to free the IDs of all completed jobs, save the jobs to a file and remove them", remove
        ),
        "failed jobs keep their IDs until you retry or remove them" if queue.failed_jobs else "",
    )


def _report_unaccounted_jobs(
    queue: QueueSamples, history: RecentQueueHistory, commands: Commands
) -> Iterator[Note]:
    """Yield a note if Bull's ID counter exceeds its job count. Bull does not log duplicates."""
    finished = [job for job in (*history.completed, *history.failed) if not job.is_scheduled]
    missing = min(
        sample.counter - sum(sample.counts.values()) for sample in (queue.before, queue.after)
    )
    if missing > 0 and finished and all(job.has_custom_id and job.is_kept for job in finished):
        yield Note.create(
            "unaccounted_adds",
            subject=queue.name,
            summary=f"{missing:,} of {pluralize(queue.after.counter, 'add')} left no job",
            evidence=[
                (
                    "the jobs were removed, or they were ignored because a finished job has the "
                    f"same jobId ({format_ids(job.id for job in finished)})"
                )
            ],
            impact="Such a job runs again only if its ID is free.",
            steps=(_suggest_freeing_ids(queue, commands), AUTO_REMOVAL_ADVICE),
        )


def _report_dropped_jobs(queue: QueueSamples, history: RecentQueueHistory) -> Iterator[Note]:
    """Yield notes on jobs that were deduplicated, or removed before they ran."""
    recent = [event for event in history.events if event.age < HOUR and not is_scheduled(event.job)]
    adds = [event for event in recent if event.kind in ("added", "deduplicated")][-MAX_RECENT_ADDS:]
    dropped = [event.detail for event in adds if event.kind == "deduplicated"]
    if 2 * len(dropped) >= max(1, len(adds)):
        yield Note.create(
            "deduplicated",
            subject=queue.name,
            summary=f"{len(dropped)} of the last {pluralize(len(adds), 'add')} matched an "
            f"existing deduplication ID: {format_ids(set(dropped))}",
        )
    unfinished = ("wait", "waiting", "paused", "prioritized", "delayed")
    removed = [event for event in recent if event.kind == "removed" and event.detail in unfinished]
    if len(removed) >= MIN_PATTERN_JOBS and not dropped:
        yield Note.create(
            "removed",
            subject=queue.name,
            summary=f"a client removed {len(removed):,} jobs before they ran, most recently "
            f"{format_duration(removed[-1].age)} ago",
        )
