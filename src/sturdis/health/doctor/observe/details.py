"""Reads more events and jobs of the few queues that have failures, retries or a backlog."""

from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from itertools import accumulate

from msgspec.structs import replace

from sturdis.access.bullmq import reader
from sturdis.access.redis import keyspace
from sturdis.access.redis.client import RedisConnection, RefusedError, execute_pipeline
from sturdis.access.redis.interleaving import map_interleaved, read_both
from sturdis.access.redis.work_clock import get_work_time
from sturdis.health.doctor import compare
from sturdis.health.doctor.facts import MAX_BURST_SECONDS, MIN_BACKLOG_JOBS, QueueSamples
from sturdis.health.doctor.history import MIN_PATTERN_JOBS, RecentQueueHistory, SampledJob
from sturdis.health.doctor.observe import history as observe_history
from sturdis.health.doctor.profile import COMPLETED
from sturdis.model import providers
from sturdis.model.bullmq.applications import MAX_RESULT_BYTES
from sturdis.model.bullmq.queues import Queue
from sturdis.model.bullmq.text import to_bytes, to_text
from sturdis.model.replies import as_int

MAX_QUEUES = 5
MAX_SECONDS = 3.0

# The limits for each queue.
MAX_JOBS = 100
MAX_DATA_BYTES = 1 << 20
WAITING_POSITIONS = 20


def add_details(conn: RedisConnection, samples: Sequence[QueueSamples]) -> list[QueueSamples]:
    """Add a longer history and the traits of its jobs to the queues that need them most."""
    if providers.is_billed_per_command(conn.address):
        return [*samples]
    suspects = sorted(filter(_count_affected_jobs, samples), key=_count_affected_jobs)[-MAX_QUEUES:]
    deadline = get_work_time(conn) + MAX_SECONDS
    detailed: dict[Queue, QueueSamples] = {}

    def examine(sample: QueueSamples) -> None:
        with suppress(RefusedError):
            if get_work_time(conn) < deadline:
                detailed[sample.queue] = read_details(conn, sample)

    for db in dict.fromkeys(sample.queue.db for sample in reversed(suspects)):
        with suppress(RefusedError), keyspace.using_database(conn, db):
            map_interleaved(conn, examine, [s for s in reversed(suspects) if s.queue.db == db])
    return [detailed.get(sample.queue, sample) for sample in samples]


def _count_affected_jobs(sample: QueueSamples) -> int:
    if sample.history is None:
        return 0
    profile, waiting = sample.profile, sample.after.waiting
    failures = sum(attempt.outcome != COMPLETED for attempt in profile.outcomes or ())
    is_late = (profile.oldest_wait or 0) >= MAX_BURST_SECONDS
    has_backlog = (is_late or waiting >= MIN_BACKLOG_JOBS) and not sample.is_stuck
    # A short history has only the newest job of the lowest priority.
    has_backlog |= sample.after.counts.get("prioritized", 0) > len(sample.history.prioritized)
    return failures * (failures >= MIN_PATTERN_JOBS) + waiting * has_backlog


def read_details(conn: RedisConnection, sample: QueueSamples) -> QueueSamples:
    """Add a longer history and the traits of its jobs to one queue's sample.

    Raises:
        RefusedError: The user lacks a permission, or the server has too little free memory.
    """
    history = observe_history.read_long_history(conn, sample.after, MAX_JOBS)
    if history is None:
        return sample
    traits, ages = read_both(
        conn,
        lambda: _read_traits(conn, sample.queue, history),
        lambda: () if history.events else _read_waiting_ages(conn, sample, history.read_ms),
    )
    long_history = add_results(conn, sample.queue, replace(history, waiting_ages=ages))
    return replace(sample, long_history=long_history, traits=traits)


def add_results(
    conn: RedisConnection, queue: Queue, history: RecentQueueHistory
) -> RecentQueueHistory:
    """Add the results of the completed jobs, if there are no events that hold them."""
    if history.events or not history.completed or providers.is_billed_per_command(conn.address):
        return history
    results = {
        job: fields.get(b"returnvalue", b"")[:MAX_RESULT_BYTES]
        for job, fields in _read_fields(conn, queue, history.completed, b"returnvalue", b"name")
    }
    completed = [replace(job, result=results.get(job.id)) for job in history.completed]
    return replace(history, completed=completed)


def _read_traits(
    conn: RedisConnection, queue: Queue, history: RecentQueueHistory
) -> dict[str, compare.Traits]:
    retried = [job for job in history.pending if job.awaits_retry]
    groups = [history.failed, retried, history.prioritized]
    return {
        job: compare.extract_traits(fields)
        for jobs in ((*groups, history.completed) if any(groups) else ())
        for job, fields in _read_fields(conn, queue, jobs, *compare.COMPARED_FIELDS)
    }


def _read_fields(
    conn: RedisConnection, queue: Queue, jobs: Sequence[SampledJob], *fields: bytes
) -> Iterator[tuple[str, Mapping[bytes, bytes]]]:
    """Yield the fields of the first jobs, until the first field adds up to `MAX_DATA_BYTES`."""
    ids = [to_bytes(job.id) for job in jobs]
    sizes = execute_pipeline(conn, [("HSTRLEN", queue.key(job), fields[0]) for job in ids])
    count = sum(total <= MAX_DATA_BYTES for total in accumulate(map(as_int, sizes)))
    for batch in reader.read_fields(conn, queue, ids[:count], fields):
        yield from ((to_text(job.id), job.fields) for job in batch)


def _read_waiting_ages(conn: RedisConnection, sample: QueueSamples, now_ms: int) -> list[float]:
    """Return the ages of jobs that are spread evenly over the wait list."""
    queue, length = sample.queue, sample.after.counts.get("waiting", 0)
    positions = {length * (2 * n + 1) // (2 * WAITING_POSITIONS) for n in range(WAITING_POSITIONS)}
    ids = execute_pipeline(conn, [("LINDEX", queue.key("wait"), index) for index in positions])
    reads = [("HGET", queue.key(job), "timestamp") for job in ids if isinstance(job, bytes)]
    return [(now_ms - as_int(ms)) / 1000 for ms in execute_pipeline(conn, reads) if as_int(ms)]
