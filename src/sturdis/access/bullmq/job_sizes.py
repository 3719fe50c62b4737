"""Measures the fields and logs of a bounded sample of jobs, without reading their values."""

from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import suppress
from itertools import chain

from sturdis.access.redis import budget
from sturdis.access.redis.client import RedisConnection, RefusedError, execute_pipeline
from sturdis.access.redis.interleaving import read_batches
from sturdis.model import providers
from sturdis.model.bullmq.job_sizes import FieldSize, JobSizes
from sturdis.model.bullmq.keys import STATES
from sturdis.model.bullmq.queues import Queue, QueueSnapshot
from sturdis.model.replies import Command, as_byte_strings, as_int, as_text

MAX_JOBS_MEASURED = 1_000
"""The limit for all queues together, so that round trips do not grow with the number of queues."""

RANGES_PER_STATE = 5
"""A sample is spread over this many ranges, because large jobs often arrive together."""

LOGS_FIELD = "logs"
"""The name under which a job's logs are reported, although they have their own key."""


def measure_jobs(
    conn: RedisConnection, snapshots: Sequence[QueueSnapshot]
) -> dict[Queue, JobSizes]:
    """Measure jobs from every state of queues in the selected database. Skip empty queues.

    Raises:
        RefusedError: The user lacks permission to read a queue.
    """
    fields_by_queue: dict[Queue, list[FieldSize]] = {}
    for queue, field in _measure_fields(conn, _sample_jobs(conn, snapshots)):
        if field.size:
            fields_by_queue.setdefault(queue, []).append(field)
    return {
        snapshot.queue: _summarize_fields(fields, sum(snapshot.counts.values()))
        for snapshot in snapshots
        if (fields := fields_by_queue.get(snapshot.queue))
    }


def plan_ranges(counts: Sequence[int], limit: int) -> Iterator[tuple[int, range]]:
    """Yield an index into `counts` and positions to read, for at most `limit` jobs in total.

    Each state gets an equal share, and larger states get what the smaller states do not need.
    """
    for rank, index in enumerate(sorted(range(len(counts)), key=counts.__getitem__)):
        share = min(counts[index], limit // (len(counts) - rank))
        limit -= share
        skipped = counts[index] - share
        parts = min(share, RANGES_PER_STATE if skipped else 1)
        for part in range(parts):
            offset = skipped * part // max(1, parts - 1)
            yield index, range(offset + share * part // parts, offset + share * (part + 1) // parts)


def _sample_jobs(
    conn: RedisConnection, snapshots: Sequence[QueueSnapshot]
) -> list[tuple[Queue, bytes]]:
    states = [(snapshot, state) for snapshot in snapshots for state in STATES]
    counts = [snapshot.counts.get(state.name, 0) for snapshot, state in states]
    limit = providers.sample_size(conn.address, MAX_JOBS_MEASURED)
    reads: dict[Command, Queue] = {}
    for index, positions in plan_ranges(counts, limit):
        snapshot, state = states[index]
        name = "LRANGE" if state.count == "LLEN" else "ZRANGE"
        reads[name, snapshot.queue.key(state.part), positions[0], positions[-1]] = snapshot.queue
    pages = zip(reads.values(), execute_pipeline(conn, reads), strict=True)
    # A job that moves between two reads is listed twice.
    return [*dict.fromkeys((queue, job) for queue, page in pages for job in as_byte_strings(page))]


def _measure_fields(
    conn: RedisConnection, jobs: Sequence[tuple[Queue, bytes]]
) -> Iterator[tuple[Queue, FieldSize]]:
    batches = (
        [
            *(("HSTRLEN", queue.key(job), field) for field in budget.LONG_FIELDS),
            ("LLEN", queue.key(job + b":logs")),
        ]
        for queue, job in jobs
    )
    lengths = map(as_int, chain.from_iterable(read_batches(conn, batches)))
    log_reads: dict[Command, tuple[Queue, bytes]] = {}
    for queue, job in jobs:
        for field in budget.LONG_FIELDS:
            yield queue, FieldSize(next(lengths), as_text(field), as_text(job))
        if next(lengths) and budget.get_budget(conn).has_usage:
            log_reads["MEMORY", "USAGE", queue.key(job + b":logs"), "SAMPLES", 0] = queue, job
    with suppress(RefusedError):  # the only other way to measure logs is to read them
        log_sizes = execute_pipeline(conn, log_reads)
        for (queue, job), size in zip(log_reads.values(), log_sizes, strict=True):
            yield queue, FieldSize(as_int(size), LOGS_FIELD, as_text(job))


def _summarize_fields(fields: Sequence[FieldSize], total_jobs: int) -> JobSizes:
    totals: Counter[str] = Counter()
    for size, field, _job in fields:
        totals[field] += size
    return JobSizes(max(fields), dict(totals), len({field.job for field in fields}), total_jobs)
