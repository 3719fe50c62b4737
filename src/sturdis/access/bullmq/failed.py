"""Reads the errors of a queue's failed jobs."""

from collections.abc import Iterator
from functools import partial

from sturdis.access.bullmq import lists, reader
from sturdis.access.redis import budget
from sturdis.access.redis.client import Link, ask
from sturdis.model.bullmq.failures import FailedJob, failed_job
from sturdis.model.bullmq.queues import Queue
from sturdis.model.replies import count, text

MAX_JOBS = 10_000
"""Maximum number of recent failed jobs to group per queue."""

PAGE = 500

FIELDS = (b"name", b"failedReason", b"finishedOn", b"timestamp")


def newest(link: Link, queue: Queue, limit: int, now_ms: int) -> Iterator[FailedJob]:
    """Yield up to `limit` failed jobs, the newest first.

    Raises:
        RefusedError: The user may not read them.
    """
    limit = budget.page(link, limit)
    (reply,) = ask(link, [("ZREVRANGE", queue.key("failed"), 0, limit - 1, "WITHSCORES")])
    scores = lists.scores(reply)
    read = partial(reader.read_fields, link, queue, names=FIELDS)
    for jobs in reader.skipping_large(read, [*scores]):
        yield from (_failed(job, scores[job.id], now_ms) for job in jobs if job.is_genuine)


def _failed(job: reader.Job, score: bytes, now_ms: int) -> FailedJob:
    failed_ms = count(job.fields.get(b"finishedOn") or lists.finished_on(score))
    name = text(job.fields.get(b"name", b""))
    return failed_job(text(job.id), (now_ms - failed_ms) / 1000, error_of(job), name)


def error_of(job: reader.Job) -> str:
    """Return the error from a job's last failed attempt, or an empty string."""
    return text(job.fields.get(b"failedReason", b""))
