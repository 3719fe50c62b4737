"""`queues show`: one queue, with its latest failures, slowest jobs, workers and schedulers."""

from collections.abc import Iterator, Mapping, Sequence

from msgspec import Struct

from sturdis.access.bullmq import discovery, failed, lists, schedulers, search
from sturdis.access.bullmq.export_format import SCORED
from sturdis.access.bullmq.queues import WorkerConnection
from sturdis.access.local import clock
from sturdis.access.redis.client import Link, ask
from sturdis.access.redis.masters import Masters
from sturdis.model.bullmq.failures import FailureGroup, failed_job, grouped
from sturdis.model.bullmq.layout import SCHEDULED
from sturdis.model.bullmq.problems import Kind
from sturdis.model.bullmq.queues import Queue, QueueSnapshot
from sturdis.model.bullmq.schedulers import judge
from sturdis.model.replies import Reply, count, strings, text
from sturdis.queues.export_jobs import LISTS

LATEST = 1_000
"""Maximum number of jobs that are read from the completed or the active state."""

SHOWN = 5
"""Maximum rows shown in each section: failures, slow jobs, workers and schedulers."""

GROUP_KEYS = ("groups", "groups:max", "groups:limit", "groups:paused", "groups:active:count")

Failure = FailureGroup


class SlowJob(Struct, frozen=True):
    """A completed job, and how long its last attempt took."""

    id: str
    name: str
    seconds: float


class Scheduler(Struct, frozen=True):
    """A job scheduler or a legacy repeatable job."""

    id: str
    seconds: float
    """Seconds until the next job is due; negative if it is overdue."""
    label: str = ""
    """Its name and schedule, for display."""
    status: str = "scheduled"
    """`scheduled`, `overdue`, `dead` (no next job), `ended` (at its limit or end date), or
    `stopped` if it is unknown which of the last two."""


class Detail(Struct, frozen=True):
    """A detailed snapshot of a queue."""

    snapshot: QueueSnapshot
    failures: tuple[Failure, ...]
    """Failures grouped by error, most frequent first."""
    slowest: tuple[SlowJob, ...]
    workers: tuple[WorkerConnection, ...] | None
    """The connected workers, or None if connections cannot be listed."""
    schedulers: tuple[Scheduler, ...]
    scheduled: int
    """How many schedulers there are."""
    has_groups: bool = False
    """Whether the queue uses BullMQ Pro groups. Grouped jobs are not counted."""


def look(link: Link, queue: Queue) -> Detail:
    """Read a queue's counts, recent failures, slowest jobs, workers and schedulers.

    Raises:
        UsageError: `usage`: there is no such queue.
        RefusedError: The user may not read its keys.
    """
    snapshot = discovery.existing(link, queue)
    now_ms = clock.now_ms()
    repeat = queue.key("repeat")
    groups = ("EXISTS", *(queue.key(part) for part in GROUP_KEYS))
    next_runs, scheduler_count, has_groups = ask(
        link, [("ZRANGE", repeat, 0, SHOWN - 1), ("ZCARD", repeat), groups]
    )
    return Detail(
        snapshot=snapshot,
        failures=grouped(failed.newest(link, queue, failed.MAX_JOBS, now_ms)),
        slowest=slowest(_finished(link, queue, "completed", "name", "processedOn")),
        workers=_workers(link, queue),
        schedulers=tuple(_schedulers(link, queue, strings(next_runs), now_ms)),
        scheduled=count(scheduler_count),
        has_groups=count(has_groups) > 0,
    )


def _finished(link: Link, queue: Queue, state: str, *fields: str) -> Mapping[str, Sequence[Reply]]:
    """Return `fields`, followed by the finish time, for the newest jobs in a state, by id."""
    (reply,) = ask(link, [("ZREVRANGE", queue.key(state), 0, LATEST - 1, "WITHSCORES")])
    scores = lists.scores(reply)
    replies = ask(link, (("HMGET", queue.key(job), *fields, "finishedOn") for job in scores))
    return {
        text(job): (*values[:-1], values[-1] or lists.finished_on(score))
        for (job, score), values in zip(scores.items(), replies, strict=True)
        if isinstance(values, tuple)
    }


def failures(jobs: Mapping[str, Sequence[Reply]], now_ms: int) -> tuple[Failure, ...]:
    """Group failed jobs by error. `jobs` maps each id to its error and finish time in ms."""
    return grouped(
        failed_job(job, (now_ms - count(failed_ms)) / 1000, text(error or b""))
        for job, (error, failed_ms) in jobs.items()
    )


def slowest(jobs: Mapping[str, Sequence[Reply]]) -> tuple[SlowJob, ...]:
    """Return the slowest jobs, given each job's name, start time and end time."""
    durations = (
        SlowJob(job, text(name or b""), max(0, count(end) - count(start)) / 1000)
        for job, (name, start, end) in jobs.items()
        if count(start)
    )
    return tuple(sorted(durations, key=lambda job: -job.seconds)[:SHOWN])


def _workers(link: Link, queue: Queue) -> tuple[WorkerConnection, ...] | None:
    with Masters(link) as masters:
        workers = search.workers(masters)
    if workers is None:
        return None
    return tuple(
        worker for worker in workers if worker.name in queue.worker_names and worker.db == link.db
    )


def _schedulers(
    link: Link, queue: Queue, members: Sequence[bytes], now_ms: int
) -> Iterator[Scheduler]:
    for scheduler, job in schedulers.read(link, queue, members):
        kind, late_ms = judge(scheduler, job, now_ms), now_ms - scheduler.due_ms
        if job and not job.is_finished:
            status = "dead" if _is_lost(link, queue, job.id) else "overdue" if kind else "scheduled"
        elif kind is Kind.SCHEDULER_DEAD:
            is_adding = (
                late_ms <= 0
                and not scheduler.has_template
                and _has_active_scheduled_job(link, queue)
            )
            status = "scheduled" if is_adding else "dead"
        else:
            status = "stopped" if kind else "ended"
        yield Scheduler(text(scheduler.id), -late_ms / 1000, str(scheduler), status)


def _has_active_scheduled_job(link: Link, queue: Queue) -> bool:
    """Return whether a scheduled job is active.

    Older versions add the next job in a second call, so it may not exist yet.
    """
    (active,) = ask(link, [("LRANGE", queue.key("active"), 0, LATEST - 1)])
    return any(job.startswith(SCHEDULED) for job in strings(active))


def _is_lost(link: Link, queue: Queue, job: bytes) -> bool:
    """Return whether an unfinished job is in no state, as after Bull's `empty()`."""
    score_commands = [("ZSCORE", queue.key(part), job) for part in SCORED]
    if ask(link, score_commands) != [None] * len(score_commands):
        return False
    # Check the states in the order in which jobs move, and the lists twice, so that a moving job is
    # not missed.
    list_commands = [("LPOS", queue.key(part), job) for part in LISTS.values()]
    *positions, fields = ask(
        link,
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
