"""Read-only sampling of a server's statistics and queues."""

import statistics
import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from itertools import groupby
from typing import NamedTuple

from sturdis.access.bullmq import events
from sturdis.access.bullmq.queues import list_worker_connections
from sturdis.access.bullmq.search import search_queues
from sturdis.access.redis import keyspace
from sturdis.access.redis.client import (
    RedisConnection,
    RefusedError,
    execute_batches,
    execute_pipeline,
)
from sturdis.errors import TargetError
from sturdis.health.advise.workload import QueueSize, WorkloadSample
from sturdis.model.address import Address
from sturdis.model.bullmq import queues
from sturdis.model.bullmq.coverage import SearchCoverage
from sturdis.model.bullmq.queues import FINISHED_STATES, Queue, QueueSnapshot
from sturdis.model.replies import as_int, as_text, decode_strings, parse

SEARCH_TIMEOUT_SECONDS = 5.0
"""Time limit for finding queues, enough for about ten million keys."""

READ_TIMEOUT_SECONDS = 15.0
"""Approximate time limit for reading the queues that were found."""

MAX_SAMPLED_QUEUES = 100
"""Maximum number of queues to sample a job from when estimating payload size."""

DEFAULT_PAYLOAD_BYTES = 150
"""Payload size to assume when there are no jobs to measure."""


class WorkloadSamples(NamedTuple):
    """A pair of samples taken from a server."""

    first: WorkloadSample
    last: WorkloadSample
    data_bytes: int
    """Median job payload size, based on one job per queue."""
    complete: bool
    """Whether all queues were found."""
    coverage: SearchCoverage = SearchCoverage()


def observe(address: Address, pause: Callable[[], object]) -> WorkloadSamples:
    """Sample a server or cluster node before and after calling `pause`.

    Raises:
        TargetError: The server restarted in between (`target.lost`), or does not respond.
        RefusedError: The user is not allowed to read the queues.
    """
    with RedisConnection(address) as conn:
        search = search_queues(
            conn, seconds=SEARCH_TIMEOUT_SECONDS, look_seconds=READ_TIMEOUT_SECONDS, one_node=True
        )
        snapshots = search.queues
        data_bytes = _estimate_payload_size(conn, snapshots)
        sizes = _read_queue_sizes(conn, snapshots, {})
        first = WorkloadSample(time.monotonic(), _read_info(conn), sizes)
    pause()
    with RedisConnection(address) as conn:  # Reconnect, as the server may close idle connections.
        # INFO comes first, so that it does not count our reads.
        sampled_at = time.monotonic()
        info = _read_info(conn)
        last = WorkloadSample(sampled_at, info, _read_queue_sizes(conn, snapshots, sizes))
    if first.info.get("run_id") != last.info.get("run_id"):
        raise TargetError(
            "target.lost",
            f"{address} restarted during the measurement",
            why="a different server process is now answering at this address",
            do="run the command again when the server is stable",
        )
    return WorkloadSamples(
        first=first,
        last=last,
        data_bytes=data_bytes,
        complete=search.coverage.is_complete,
        coverage=search.coverage,
    )


def _read_info(conn: RedisConnection) -> Mapping[str, str]:
    return parse(as_text(execute_pipeline(conn, [("INFO", "all")])[0]))


def _group_by_database(
    snapshots: Iterable[QueueSnapshot],
) -> Iterable[tuple[int | None, Sequence[QueueSnapshot]]]:
    for db, group in groupby(snapshots, key=lambda snapshot: snapshot.queue.db):
        yield db, tuple(group)


def _list_worker_names(conn: RedisConnection) -> set[tuple[str, int]] | None:
    """Return each worker connection's name and database, or None if they cannot be listed."""
    try:
        return {(worker.name, worker.db) for worker in list_worker_connections(conn)}
    except RefusedError:
        return None


def _has_workers(queue: Queue, db: int, workers: set[tuple[str, int]] | None) -> bool | None:
    if workers is None:
        return None
    if any((name, db) in workers for name in queue.worker_names):
        return True
    return None if ("", db) in workers else False  # An unnamed worker may serve any queue.


def _read_queue_sizes(
    conn: RedisConnection, snapshots: Sequence[QueueSnapshot], earlier: Mapping[Queue, QueueSize]
) -> dict[Queue, QueueSize]:
    workers = _list_worker_names(conn)
    sizes = {}
    for db, db_snapshots in _group_by_database(snapshots):
        with keyspace.using_database(conn, db):
            commands = (
                (("GET", snapshot.queue.key("id")), *snapshot.queue.build_count_commands())
                for snapshot in db_snapshots
            )
            replies = [*execute_batches(conn, commands)]
            new_ids = {
                snapshot.queue: as_int(counter) - earlier[snapshot.queue].counter
                for snapshot, (counter, *_counts) in zip(db_snapshots, replies, strict=True)
                if snapshot.queue in earlier
            }
            duplicates = events.estimate_duplicates(conn, new_ids)
        for snapshot, (counter, *counts) in zip(db_snapshots, replies, strict=True):
            is_held = snapshot.is_paused or snapshot.is_limited
            has_workers = _has_workers(snapshot.queue, conn.db if db is None else db, workers)
            sizes[snapshot.queue] = QueueSize(
                as_int(counter),
                queues.parse_job_counts(counts)[0],
                is_held,
                has_workers,
                duplicates.get(snapshot.queue, 0),
            )
    return sizes


def _estimate_payload_size(conn: RedisConnection, snapshots: Sequence[QueueSnapshot]) -> int:
    sizes: list[int] = []
    for db, db_snapshots in _group_by_database(snapshots[:MAX_SAMPLED_QUEUES]):
        with keyspace.using_database(conn, db):
            commands = (
                [("ZRANGE", snapshot.queue.key(part), -1, -1) for part in FINISHED_STATES]
                for snapshot in db_snapshots
            )
            jobs = []
            for snapshot, replies in zip(
                db_snapshots, execute_batches(conn, commands), strict=True
            ):
                last_finished = [job for reply in replies for job in decode_strings(reply)]
                if snapshot.next_jobs:
                    jobs.append(snapshot.queue.key(snapshot.next_jobs[0]))
                elif last_finished:
                    jobs.append(snapshot.queue.key(last_finished[0]))
            sizes += map(as_int, execute_pipeline(conn, (("HSTRLEN", job, "data") for job in jobs)))
    return round(statistics.median(sizes)) if sizes else DEFAULT_PAYLOAD_BYTES
