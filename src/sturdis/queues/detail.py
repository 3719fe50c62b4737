"""`queues show`: one queue, with its latest failures, slowest jobs, workers and schedulers."""

from collections.abc import Iterator, Mapping, Sequence

from msgspec import Struct

from sturdis.access.bullmq import discovery, failed, lists, schedulers, search
from sturdis.access.bullmq.export_format import SORTED_SET_STATES
from sturdis.access.bullmq.queues import WorkerConnection
from sturdis.access.local import clock
from sturdis.access.redis.client import RedisConnection, execute_pipeline
from sturdis.access.redis.masters import Masters
from sturdis.model.bullmq.failures import FailureGroup, group_failures
from sturdis.model.bullmq.layout import SCHEDULED_JOB_PREFIX
from sturdis.model.bullmq.problems import ProblemKind
from sturdis.model.bullmq.queues import Queue, QueueSnapshot
from sturdis.model.bullmq.schedulers import diagnose_scheduler
from sturdis.model.replies import Reply, as_byte_strings, as_int, as_text
from sturdis.queues.export_jobs import LIST_KEY_SUFFIXES

MAX_JOBS_READ = 1_000
"""Maximum number of completed or active jobs to read."""

MAX_ROWS_SHOWN = 5
"""Maximum rows shown in each section: failures, slow jobs, workers and schedulers."""

GROUP_KEYS = ("groups", "groups:max", "groups:limit", "groups:paused", "groups:active:count")

Failure = FailureGroup


class SlowJob(Struct, frozen=True):
    """A completed job, and how long its last attempt took."""

    id: str
    name: str
    seconds: float


class SchedulerSummary(Struct, frozen=True):
    """A job scheduler or a legacy repeatable job."""

    id: str
    seconds: float
    """Seconds until the next job is due; negative if it is overdue."""
    label: str = ""
    """The scheduler's name and schedule, for display."""
    status: str = "scheduled"
    """The scheduler status.

    One of `scheduled`, `overdue`, `dead` (no next job), `ended` (limit or end date reached) or
    `stopped` (could be either dead or ended)."""


class QueueDetail(Struct, frozen=True):
    """A detailed snapshot of a queue."""

    snapshot: QueueSnapshot
    failures: tuple[Failure, ...]
    """Failures grouped by error, most frequent first."""
    slowest: tuple[SlowJob, ...]
    workers: tuple[WorkerConnection, ...] | None
    """The connected workers, or None if connections cannot be listed."""
    schedulers: tuple[SchedulerSummary, ...]
    scheduled: int
    """Total number of schedulers."""
    has_groups: bool = False
    """Whether the queue uses BullMQ Pro groups. Grouped jobs are not counted."""


def inspect_queue(conn: RedisConnection, queue: Queue) -> QueueDetail:
    """Read a queue's counts, recent failures, slowest jobs, workers and schedulers.

    Raises:
        UsageError: `usage` if the queue does not exist.
        RefusedError: The user lacks permission to read the queue.
    """
    snapshot = discovery.require_queue(conn, queue)
    now_ms = clock.now_ms()
    repeat = queue.key("repeat")
    groups = ("EXISTS", *(queue.key(part) for part in GROUP_KEYS))
    next_runs, scheduler_count, has_groups = execute_pipeline(
        conn, [("ZRANGE", repeat, 0, MAX_ROWS_SHOWN - 1), ("ZCARD", repeat), groups]
    )
    return QueueDetail(
        snapshot=snapshot,
        failures=group_failures(failed.read_recent_failures(conn, queue, failed.MAX_JOBS, now_ms)),
        slowest=find_slowest_jobs(
            _read_finished_jobs(conn, queue, "completed", "name", "processedOn")
        ),
        workers=_find_workers(conn, queue),
        schedulers=tuple(_read_schedulers(conn, queue, as_byte_strings(next_runs), now_ms)),
        scheduled=as_int(scheduler_count),
        has_groups=as_int(has_groups) > 0,
    )


def _read_finished_jobs(
    conn: RedisConnection, queue: Queue, state: str, *fields: str
) -> Mapping[str, Sequence[Reply]]:
    """Return `fields` and the finish time for a state's newest jobs, keyed by job ID."""
    (reply,) = execute_pipeline(
        conn, [("ZREVRANGE", queue.key(state), 0, MAX_JOBS_READ - 1, "WITHSCORES")]
    )
    scores = lists.parse_scores(reply)
    replies = execute_pipeline(
        conn, (("HMGET", queue.key(job), *fields, "finishedOn") for job in scores)
    )
    return {
        as_text(job): (*values[:-1], values[-1] or lists.format_finished_on(score))
        for (job, score), values in zip(scores.items(), replies, strict=True)
        if isinstance(values, tuple)
    }


def find_slowest_jobs(jobs: Mapping[str, Sequence[Reply]]) -> tuple[SlowJob, ...]:
    """Return the slowest jobs, given each job's name, start time and end time."""
    durations = (
        SlowJob(job, as_text(name or b""), max(0, as_int(end) - as_int(start)) / 1000)
        for job, (name, start, end) in jobs.items()
        if as_int(start)
    )
    return tuple(sorted(durations, key=lambda job: -job.seconds)[:MAX_ROWS_SHOWN])


def _find_workers(conn: RedisConnection, queue: Queue) -> tuple[WorkerConnection, ...] | None:
    with Masters(conn) as masters:
        workers = search.list_workers(masters)
    if workers is None:
        return None
    return tuple(
        worker for worker in workers if worker.name in queue.worker_names and worker.db == conn.db
    )


def _read_schedulers(
    conn: RedisConnection, queue: Queue, members: Sequence[bytes], now_ms: int
) -> Iterator[SchedulerSummary]:
    for scheduler, job in schedulers.read_schedulers(conn, queue, members):
        kind = diagnose_scheduler(scheduler, job, now_ms)
        late_ms = now_ms - scheduler.due_ms
        if job and not job.is_finished:
            status = "dead" if _is_lost(conn, queue, job.id) else "overdue" if kind else "scheduled"
        elif kind is ProblemKind.SCHEDULER_DEAD:
            is_adding = (
                late_ms <= 0
                and not scheduler.has_template
                and _has_active_scheduled_job(conn, queue)
            )
            status = "scheduled" if is_adding else "dead"
        else:
            status = "stopped" if kind else "ended"
        yield SchedulerSummary(as_text(scheduler.id), -late_ms / 1000, str(scheduler), status)


def _has_active_scheduled_job(conn: RedisConnection, queue: Queue) -> bool:
    """Return whether a scheduled job is active.

    Older versions add the next job in a second call, so it may not exist yet.
    """
    (active,) = execute_pipeline(conn, [("LRANGE", queue.key("active"), 0, MAX_JOBS_READ - 1)])
    return any(job.startswith(SCHEDULED_JOB_PREFIX) for job in as_byte_strings(active))


def _is_lost(conn: RedisConnection, queue: Queue, job: bytes) -> bool:
    """Return whether an unfinished job has no state, for example after Bull's `empty()`."""
    score_commands = [("ZSCORE", queue.key(part), job) for part in SORTED_SET_STATES]
    if execute_pipeline(conn, score_commands) != [None] * len(score_commands):
        return False
    # Check the states in the order in which jobs move, and the lists twice, so that a moving job is
    # not missed.
    list_commands = [("LPOS", queue.key(part), job) for part in LIST_KEY_SUFFIXES.values()]
    *positions, fields = execute_pipeline(
        conn,
        [
            *list_commands,
            *score_commands,
            *list_commands,
            ("HMGET", queue.key(job), "timestamp", "gid"),
        ],
    )
    match fields:
        case (bytes(), None):
            return all(position is None for position in positions)
    return False
