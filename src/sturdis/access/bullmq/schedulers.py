"""Reads schedulers together with their current jobs."""

import math
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from functools import cached_property
from itertools import islice

from sturdis.access.bullmq import events
from sturdis.access.bullmq.next_jobs import NextJobFinder
from sturdis.access.redis.client import Connection, RefusedError, execute_batches, execute_pipeline
from sturdis.model.bullmq import layout
from sturdis.model.bullmq.problems import ProblemKind
from sturdis.model.bullmq.queues import Queue
from sturdis.model.bullmq.schedulers import ScheduledJob, Scheduler, diagnose_scheduler
from sturdis.model.replies import Command, Reply, as_byte_strings, as_int, as_mapping, as_text

GRACE_MS = 10_000
"""Grace period in milliseconds before an overdue scheduler can be considered dead."""

EVENT_PAGE_SIZE = 500

LIST_SEARCH_DEPTH = 1_000
"""Number of entries to search at each end of a list for a scheduler's job."""

_FETCHED_EVENT_KINDS = ("active", "completed", "failed")
_JOB_FIELDS = ("timestamp", "delay", "processedOn", "finishedOn", "opts", "data")


class SchedulerRunHistory:
    """Lazily reads a queue's latest events to determine which scheduled jobs have started."""

    def __init__(self, conn: Connection, queue: Queue, pages: int = 2) -> None:
        self._conn = conn
        self._queue = queue
        self._depth = pages * EVENT_PAGE_SIZE

    @cached_property
    def _events(self) -> tuple[Mapping[bytes, bool], float]:
        """A map of job ID to whether it was fetched, and the oldest event time in ms."""
        fetched: dict[bytes, bool] = {}
        since_ms = math.inf
        latest = events.read_range(self._conn, self._queue, verb="XREVRANGE", first="+", last="-")
        with suppress(RefusedError):  # `has_run` is then unknown
            for event in islice(latest, self._depth):
                since_ms = event.time_ms
                if event.job and event.job.startswith(layout.SCHEDULED_JOB_PREFIX):
                    fetched[event.job] = (
                        fetched.get(event.job) or event.kind in _FETCHED_EVENT_KINDS
                    )
        return fetched, since_ms

    def has_run(self, scheduler: Scheduler, ids: Sequence[bytes]) -> bool | None:
        """Return whether a worker fetched any of the jobs in `ids`, or None if unknown."""
        fetched, since_ms = self._events
        if matches := [fetched[job] for job in ids if job in fetched]:
            return any(matches)
        if scheduler.has_template and since_ms < scheduler.due_ms:
            return False
        return None  # a repeatable job's ID cannot always be derived


def read_schedulers(
    conn: Connection,
    queue: Queue,
    members: Sequence[bytes],
    runs: SchedulerRunHistory | None = None,
    finder: NextJobFinder | None = None,
) -> Iterator[tuple[Scheduler, ScheduledJob | None]]:
    """Yield each scheduler with its current job, skipping any that advanced during the read.

    Raises:
        RefusedError: The user lacks permission to read the schedulers.
    """
    if not (before := read_due_times(conn, queue, members)):
        return
    runs = runs or SchedulerRunHistory(conn, queue)
    (version,) = execute_pipeline(conn, [("HGET", queue.key("meta"), "version")])
    release = as_text(version).partition("bullmq:")[2]
    templates = execute_pipeline(
        conn, [("HGETALL", queue.key(layout.SCHEDULED_JOB_PREFIX + member)) for member in before]
    )
    candidates = (finder or NextJobFinder(conn, queue)).find_ids(before).values()
    replies = execute_batches(
        conn, ([("HMGET", queue.key(job), *_JOB_FIELDS) for job in ids] for ids in candidates)
    )
    after = read_due_times(conn, queue, members)
    for (member, due), template, ids, fields in zip(
        before.items(), templates, candidates, replies, strict=True
    ):
        if after.get(member) == due:
            scheduler = Scheduler.from_hash(member, due, as_mapping(template), release)
            job = next(filter(None, map(to_job, ids, fields)), None)
            if job and job.is_finished and is_pending(conn, queue, job.id):
                job = job.as_unfinished()
            if not (job or scheduler.stores_limit):
                scheduler = scheduler._replace(has_run=runs.has_run(scheduler, ids))
            yield scheduler, job


def is_pending(conn: Connection, queue: Queue, job: bytes) -> bool:
    """Return whether a job is delayed, prioritized, or near either end of a state's list."""
    commands: list[Command] = [
        ("ZSCORE", queue.key(part), job) for part in ("delayed", "prioritized")
    ]
    for part in ("wait", "paused", "active"):
        commands += [
            ("LPOS", queue.key(part), job, "RANK", end, "MAXLEN", LIST_SEARCH_DEPTH)
            for end in (1, -1)
        ]
    return any(isinstance(reply, bytes | int) for reply in execute_pipeline(conn, commands))


def read_jobs(conn: Connection, queue: Queue, ids: Sequence[bytes]) -> list[ScheduledJob]:
    """Read the jobs with these ids, skipping missing ones."""
    replies = execute_pipeline(conn, [("HMGET", queue.key(job), *_JOB_FIELDS) for job in ids])
    return [*filter(None, map(to_job, ids, replies))]


def to_job(job: bytes, reply: Reply) -> ScheduledJob | None:
    """Parse an HMGET reply into a job, or return None if the job does not exist."""
    if not isinstance(reply, tuple) or reply[0] is None:
        return None
    added, delay, started, finished, options, data = reply
    runs_at = as_int(added) + as_int(delay)
    return ScheduledJob(
        id=job,
        is_finished=bool(finished),
        has_started=bool(started),
        runs_at_ms=runs_at,
        options=options or b"",
        data=data or b"",
    )


def read_due_times(conn: Connection, queue: Queue, names: Sequence[bytes]) -> dict[bytes, int]:
    """Return each scheduler's next due time as Unix time in milliseconds."""
    if not names:
        return {}
    (scores,) = execute_pipeline(conn, [("ZMSCORE", queue.key("repeat"), *names)])
    pairs = zip(names, scores if isinstance(scores, tuple) else (), strict=False)
    return {
        name: layout.parse_due_time(score)
        for name, score in pairs
        if isinstance(score, bytes) and not score.endswith(b"inf")
    }


def count_dead(conn: Connection, queue: Queue, now_ms: int, limit: int = 200) -> int:
    """Count the overdue schedulers that have no next job, checking the latest `limit`.

    Raises:
        RefusedError: The user lacks permission to read the schedulers.
    """
    overdue = (
        "ZREVRANGEBYSCORE",
        queue.key("repeat"),
        now_ms - GRACE_MS,
        "-inf",
        "LIMIT",
        0,
        limit,
    )
    (members,) = execute_pipeline(conn, [overdue])
    overdue_schedulers = read_schedulers(conn, queue, as_byte_strings(members))
    return sum(
        diagnose_scheduler(scheduler, job, now_ms) is ProblemKind.SCHEDULER_DEAD
        for scheduler, job in overdue_schedulers
    )
