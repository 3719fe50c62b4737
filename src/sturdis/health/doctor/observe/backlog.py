"""Compares the waiting jobs of the longest queues. Only digests of their data are kept."""

from collections.abc import Sequence
from contextlib import suppress
from itertools import accumulate

from msgspec.structs import replace

from sturdis.access.bullmq import reader
from sturdis.access.redis import budget, keyspace
from sturdis.access.redis.client import RedisConnection, RefusedError, execute_pipeline
from sturdis.access.redis.interleaving import map_interleaved
from sturdis.access.redis.work_clock import get_work_time
from sturdis.health.doctor.duplicate_jobs import (
    COMPARED_FIELDS,
    BacklogContents,
    JobFingerprint,
    count_copies,
    fingerprint_job,
)
from sturdis.health.doctor.facts import MIN_BACKLOG_JOBS, QueueSamples
from sturdis.model import providers
from sturdis.model.bullmq.queues import Queue
from sturdis.model.replies import as_byte_strings, as_int

MAX_QUEUES = 10
MAX_SECONDS = 2.0

# The limits for each queue.
MAX_JOBS = 1_000
MAX_DATA_BYTES = 2 << 20


def add_backlog_contents(
    conn: RedisConnection, samples: Sequence[QueueSamples]
) -> tuple[QueueSamples, ...]:
    """Count the copies in the queues whose workers are running, but have a backlog."""
    longest = sorted(filter(_has_backlog, samples), key=lambda sample: -sample.after.waiting)
    queues = [sample.queue for sample in longest[:MAX_QUEUES]]
    deadline = get_work_time(conn) + MAX_SECONDS
    contents: dict[Queue, BacklogContents] = {}

    def examine(queue: Queue) -> None:
        with suppress(RefusedError):
            jobs = _read_fingerprints(conn, queue, deadline)
            if len(jobs) >= MIN_BACKLOG_JOBS // 2:
                contents[queue] = count_copies(jobs)

    for db in dict.fromkeys(queue.db for queue in queues):
        with suppress(RefusedError), keyspace.using_database(conn, db):
            map_interleaved(conn, examine, [queue for queue in queues if queue.db == db])
    return tuple(replace(sample, backlog=contents.get(sample.queue)) for sample in samples)


def _has_backlog(sample: QueueSamples) -> bool:
    is_running = sample.after.is_processing or not sample.is_stuck
    return sample.after.waiting >= MIN_BACKLOG_JOBS and is_running and not sample.after.is_paused


def _read_fingerprints(
    conn: RedisConnection, queue: Queue, deadline: float
) -> list[JobFingerprint | None]:
    if get_work_time(conn) >= deadline:
        return []
    limit = providers.sample_size(conn.address, budget.clamp_page_size(conn, MAX_JOBS))
    reads = [
        ("LRANGE", queue.key("wait"), 0, limit - 1),
        ("ZREVRANGE", queue.key("prioritized"), 0, limit - 1),
    ]
    entries = (job for reply in execute_pipeline(conn, reads) for job in as_byte_strings(reply))
    ids = [*dict.fromkeys(entries)][:limit]
    sizes = execute_pipeline(conn, [("HSTRLEN", queue.key(job), "data") for job in ids])
    count = sum(total <= MAX_DATA_BYTES for total in accumulate(map(as_int, sizes)))
    fingerprints: list[JobFingerprint | None] = []
    for jobs in reader.read_fields(conn, queue, ids[:count], COMPARED_FIELDS):
        fingerprints += (fingerprint_job(job.id, job.fields) for job in jobs)
        if get_work_time(conn) >= deadline:
            break
    return fingerprints
