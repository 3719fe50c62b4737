"""Detect data lost in a restart by comparing uptime with the age of jobs and workers."""

from collections.abc import Iterator

from sturdis.health.doctor.diagnosis import Concern, Diagnosis
from sturdis.health.doctor.facts import QueueSamples, ServerActivity
from sturdis.health.doctor.history import DAY, HOUR
from sturdis.health.doctor.notes import Note
from sturdis.health.doctor.rules.advice import (
    age_to_timestamp,
    format_ids,
)
from sturdis.health.doctor.rules.clients.workers import MAX_RECONNECT_SECONDS
from sturdis.model import replies
from sturdis.model.commands import Commands
from sturdis.model.explanation import UNCONFIRMED
from sturdis.model.precautions import RESTORE_FIRST_MESSAGE, RESTORE_FIRST_PRECAUTION
from sturdis.model.report import Severity
from sturdis.model.steps import make_step
from sturdis.text.units import format_duration

TOLERANCE_SECONDS = 5
"""Tolerance for comparing uptime and connection ages, which are in whole seconds and are read at
different times."""

WRITE_ERROR_CODES = ("MISCONF", "OOM", "READONLY", "NOREPLICAS")

NEVER_USED_CONCERN = Concern("", "this server has never had a job, and may have lost its data")
STARTED_EMPTY_CONCERN = Concern("", "Redis started empty, and may have lost jobs and schedulers")

ADD_SCHEDULERS_ADVICE = (
    "restart the application that adds your schedulers or repeatable jobs. No scheduled job runs "
    "until it adds them again"
)


def diagnose(activity: ServerActivity, commands: Commands) -> Iterator[Diagnosis]:
    """Yield a diagnosis if workers are waiting and the server has been empty since startup."""
    if not _is_empty_since_restart(activity):
        return
    uptime = activity.get_info_number("uptime_in_seconds")
    yield Diagnosis.create(
        id="server.emptied",
        severity=Severity.SERIOUS,
        title="Redis started empty, and may have lost its jobs and schedulers",
        summary=f"the server started {format_duration(uptime)} ago",
        evidence=[
            (
                f"workers of {format_ids(map(str, activity.queues_with_workers))} connected "
                "right after that, and have been idle ever since"
            ),
            "no job has been added",
        ],
        impact="Workers reconnect without an error after a restart, even if all data is gone.",
        causes=UNCONFIRMED,
        steps=(
            make_step(f"if the server had jobs before, {ADD_SCHEDULERS_ADVICE}").with_precautions(
                RESTORE_FIRST_PRECAUTION
            ),
            make_step(
                "check whether the server keeps its data across restarts",
                commands.sturdis("verify"),
            ),
        ),
        depends_on_order=True,
        since=age_to_timestamp(activity, uptime),
    )


def iter_restart_notes(activity: ServerActivity, commands: Commands) -> Iterator[Note]:
    """Yield a note about a recent startup or workers that have never received a job."""
    uptime = activity.get_info_number("uptime_in_seconds")
    if _has_other_explanation(activity) or _is_empty_since_restart(activity):
        return
    if is_unused(activity):
        yield _build_unused_note(activity)
    elif _is_likely_empty_restart(activity) and (uptime < HOUR or _has_lost_settings(activity)):
        message = f"Redis started {format_duration(uptime)} ago without any jobs"
        if any(queue.after.release for queue in activity.visible_queues):  # producers started since
            yield Note.create(
                "started_empty",
                summary=message,
                evidence=("if it had jobs before, they are gone", RESTORE_FIRST_MESSAGE),
            )
        else:
            # The advice is evidence, which is always shown: a restart can make the loss permanent.
            yield Note.create(
                "started_empty",
                summary=f"{message}, and workers connected right after that",
                evidence=(
                    "if it had jobs or schedulers before, they are gone",
                    RESTORE_FIRST_MESSAGE,
                    f"in that case, also {ADD_SCHEDULERS_ADVICE}",
                ),
            )
    elif 0 < uptime < HOUR and _has_older_data(activity):
        yield Note.create(
            "restarted",
            is_routine=True,
            summary=f"Redis restarted {format_duration(uptime)} ago",
            steps=make_step(
                "if that was not planned, check its log for crashes",
                commands.sturdis("doctor", "--logs", "redis.log"),
            ),
        )


def iter_restart_concerns(activity: ServerActivity) -> Iterator[Concern]:
    """Yield warnings about possible data loss for the report's summary line."""
    if _has_other_explanation(activity) or _is_empty_since_restart(activity):
        return
    if is_unused(activity):
        yield NEVER_USED_CONCERN
    elif _is_likely_empty_restart(activity) and _has_lost_settings(activity):
        yield STARTED_EMPTY_CONCERN


def _has_other_explanation(activity: ServerActivity) -> bool:
    """Return whether another rule or the `watch` history can explain missing jobs."""
    return (
        activity.repeats or bool(activity.flushes) or activity.get_info_number("evicted_keys") > 0
    )


def is_unused(activity: ServerActivity) -> bool:
    """Return whether workers are waiting on a server to which no job was ever added."""
    has_jobs = any(queue.after.counter for queue in activity.visible_queues)
    return bool(activity.never_used_queues) and activity.coverage.is_complete and not has_jobs


def _build_unused_note(activity: ServerActivity) -> Note:
    has_refused = any(replies.get_error_count(activity.after, code) for code in WRITE_ERROR_CODES)
    return Note.create(
        "never_used",
        summary=f"workers are waiting on {format_ids(map(str, activity.never_used_queues))}, "
        "but no job was ever added to this server",
        evidence=["the server has refused writes" if has_refused else ""],
        steps="check whether your producers use this server, and whether it has lost its data",
    )


def _is_empty_since_restart(activity: ServerActivity) -> bool:
    """Return whether the server is empty, with no `new Queue()` calls since startup."""
    if _has_other_explanation(activity) or not is_unused(activity):
        return False
    is_refusing = any(replies.get_error_count(activity.after, code) for code in WRITE_ERROR_CODES)
    has_producer = any(queue.after.release for queue in activity.visible_queues)
    return _is_likely_empty_restart(activity) and not (has_producer or is_refusing)


def _has_lost_settings(activity: ServerActivity) -> bool:
    """Return whether jobs come from a Queue instance that may predate server startup.

    Since BullMQ 5.20, a Queue records its version once, in its constructor.
    """
    used_queues = [queue for queue in activity.visible_queues if queue.after.counter]
    workers = (worker for queue in used_queues for worker in activity.get_workers(queue.queue))
    is_bullmq_5 = any(worker.command == "bzpopmin" for worker in workers)
    return is_bullmq_5 and not any(queue.after.release for queue in used_queues)


def _is_likely_empty_restart(activity: ServerActivity) -> bool:
    """Return whether the server started empty in the last day and workers soon connected."""
    uptime = activity.get_info_number("uptime_in_seconds")
    ages = [
        worker.age or 0
        for queue in activity.queues_with_workers
        for worker in activity.get_workers(queue)
    ]
    if not (0 < uptime < DAY and ages) or activity.after.get("role") != "master":
        return False
    is_prompt = uptime - max(ages) <= MAX_RECONNECT_SECONDS + TOLERANCE_SECONDS
    return is_prompt and _has_started_empty(activity)


def _has_started_empty(activity: ServerActivity) -> bool:
    info = activity.after
    queues = activity.visible_queues
    if _has_older_data(activity) or replies.get_int_field(info, "rdb_last_load_keys_loaded"):
        return False
    if info.get("master_replid2", "").strip("0"):  # A promoted replica has its master's data.
        return False
    # With the AOF enabled, this field only counts the keys in the base file.
    if info.get("aof_enabled") == "0" and "rdb_last_load_keys_loaded" in info:
        return True
    return all(_has_full_history(queue) for queue in queues)


def _has_full_history(queue: QueueSamples) -> bool:
    """Return whether the sample reaches back to the queue's first job."""
    history = queue.short_history
    first_jobs = (*(event.job for event in history.events), *(job.id for job in history.jobs))
    return not queue.after.counter or "1" in first_jobs


def _has_older_data(activity: ServerActivity) -> bool:
    """Return whether any job or event predates server startup."""
    start = activity.get_info_number("uptime_in_seconds") + TOLERANCE_SECONDS
    return any(_get_oldest_data_age(queue) > start for queue in activity.visible_queues)


def _get_oldest_data_age(queue: QueueSamples) -> float:
    history = queue.short_history
    ages = (*(event.age for event in history.events[:1]), *(job.added for job in history.jobs))
    return max((age for age in ages if age is not None), default=0)
