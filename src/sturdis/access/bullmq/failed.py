"""Reads the errors of a queue's failed jobs."""

from collections.abc import Iterator
from functools import partial

from sturdis.access.bullmq import lists, reader
from sturdis.access.redis import budget
from sturdis.access.redis.client import RedisConnection, execute_pipeline
from sturdis.model.bullmq.failures import FailedJob, build_failed_job
from sturdis.model.bullmq.queues import Queue
from sturdis.model.replies import as_int, as_text

MAX_JOBS = 10_000
"""Maximum number of recent failed jobs to group per queue."""

PAGE_SIZE = 500

FIELDS = (b"name", b"failedReason", b"finishedOn", b"timestamp")


def read_recent_failures(
    conn: RedisConnection, queue: Queue, limit: int, now_ms: int
) -> Iterator[FailedJob]:
    """Yield up to `limit` failed jobs, the newest first.

    Raises:
        RefusedError: The user lacks permission to read the jobs.
    """
    limit = budget.clamp_page_size(conn, limit)
    (reply,) = execute_pipeline(
        conn, [("ZREVRANGE", queue.key("failed"), 0, limit - 1, "WITHSCORES")]
    )
    scores = lists.parse_scores(reply)
    read = partial(reader.read_fields, conn, queue, names=FIELDS)
    for jobs in reader.read_skipping_oversized(read, [*scores]):
        yield from (_to_failed_job(job, scores[job.id], now_ms) for job in jobs if job.is_genuine)


def _to_failed_job(job: reader.RawJob, score: bytes, now_ms: int) -> FailedJob:
    failed_ms = as_int(job.fields.get(b"finishedOn") or lists.format_finished_on(score))
    name = as_text(job.fields.get(b"name", b""))
    return build_failed_job(
        as_text(job.id), (now_ms - failed_ms) / 1000, get_failed_reason(job), name
    )


def get_failed_reason(job: reader.RawJob) -> str:
    """Return the error from a job's last failed attempt, or an empty string."""
    return as_text(job.fields.get(b"failedReason", b""))
