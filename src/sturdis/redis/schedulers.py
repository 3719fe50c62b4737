"""Reads schedulers together with their current jobs."""

from collections.abc import Iterator, Mapping, Sequence

from sturdis.bullmq import layout
from sturdis.bullmq.problems import Kind
from sturdis.bullmq.queues import Queue
from sturdis.bullmq.schedulers import ScheduledJob, Scheduler, judge
from sturdis.redis.client import Connection, ask, ask_each
from sturdis.replies import Reply, count, strings

GRACE_MS = 10_000
"""How long after its time a scheduler is first counted as dead."""

_JOB_FIELDS = ("timestamp", "delay", "processedOn", "finishedOn", "opts", "data")


def read(
    link: Connection, queue: Queue, members: Sequence[bytes]
) -> Iterator[tuple[Scheduler, ScheduledJob | None]]:
    """Yield those of these schedulers that did not advance meanwhile, each with its current job.

    Raises:
        RefusedError: The user may not read them.
    """
    before = _due_times(link, queue, members)
    stored = ask(link, [("HGETALL", queue.key(layout.SCHEDULED + member)) for member in before])
    candidates = [[*layout.next_job_ids(member, due)] for member, due in before.items()]
    replies = ask_each(
        link, ([("HMGET", queue.key(job), *_JOB_FIELDS) for job in ids] for ids in candidates)
    )
    after = _due_times(link, queue, members)
    for (member, due), template, ids, fields in zip(
        before.items(), stored, candidates, replies, strict=True
    ):
        if after.get(member) == due:
            values = strings(template)
            scheduler = Scheduler.of(member, due, dict(zip(values[::2], values[1::2], strict=True)))
            yield scheduler, next(filter(None, map(to_job, ids, fields)), None)


def read_jobs(link: Connection, queue: Queue, ids: Sequence[bytes]) -> list[ScheduledJob]:
    """Return those of these jobs that exist."""
    replies = ask(link, [("HMGET", queue.key(job), *_JOB_FIELDS) for job in ids])
    return [*filter(None, map(to_job, ids, replies))]


def to_job(job: bytes, reply: Reply) -> ScheduledJob | None:
    """Return the job in a reply to HMGET; None: there is none."""
    if not isinstance(reply, tuple) or reply[0] is None:
        return None
    added, delay, started, finished, options, data = reply
    runs_at = count(added) + count(delay)
    return ScheduledJob(job, bool(finished), bool(started), runs_at, options or b"", data or b"")


def _due_times(link: Connection, queue: Queue, members: Sequence[bytes]) -> Mapping[bytes, int]:
    if not members:
        return {}
    (scores,) = ask(link, [("ZMSCORE", queue.key("repeat"), *members)])
    pairs = zip(members, scores if isinstance(scores, tuple) else (), strict=False)
    return {
        member: int(float(score))
        for member, score in pairs
        if isinstance(score, bytes) and not score.endswith(b"inf")
    }


def count_dead(link: Connection, queue: Queue, now_ms: int, most: int = 200) -> int:
    """Return how many of the `most` latest overdue schedulers have no next job.

    Raises:
        RefusedError: The user may not read them.
    """
    overdue = ("ZREVRANGEBYSCORE", queue.key("repeat"), now_ms - GRACE_MS, "-inf", "LIMIT", 0, most)
    (members,) = ask(link, [overdue])
    found = read(link, queue, strings(members))
    return sum(judge(scheduler, job, now_ms) is Kind.SCHEDULER_DEAD for scheduler, job in found)
