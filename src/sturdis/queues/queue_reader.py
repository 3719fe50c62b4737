"""Finds the names of all queues on a server, and reads their counts."""

import math
import time
from collections import Counter
from collections.abc import Iterable, Iterator, Sequence

from msgspec import Struct

from sturdis.access.bullmq import events, queues, search
from sturdis.access.bullmq.search import SAMPLE_SIZE
from sturdis.access.local import clock
from sturdis.access.metrics import queues as figures
from sturdis.access.redis import keyspace
from sturdis.access.redis.client import RedisConnection, RefusedError, execute_pipeline
from sturdis.access.redis.masters import Masters
from sturdis.model.bullmq.coverage import SearchCoverage
from sturdis.model.bullmq.queues import (
    PAUSE_FIELD,
    Queue,
    QueueSnapshot,
    QueueStats,
    describe_pause,
)
from sturdis.model.replies import ErrorReply, as_int
from sturdis.queues.table import QueueStatsSnapshot


class QueueNameScan(Struct, frozen=True):
    """Candidate queue names, as found by scanning a server's keys."""

    by_db: tuple[tuple[int | None, tuple[Queue, ...]], ...]
    """(database, queues) pairs, where None means the connection's database."""
    total: int
    """Number of keys on the server."""
    searched: int
    """Number of keys scanned within the time limit."""
    coverage: SearchCoverage = SearchCoverage()


def find_queue_names(
    masters: Masters,
    seconds: float = math.inf,
    *,
    own_db_only: bool = False,
    progress: search.Progress | None = None,
) -> QueueNameScan:
    """Find queue names across all databases and masters using `search.search_names`."""
    result = search.search_names(
        masters,
        sample=SAMPLE_SIZE,
        seconds=seconds,
        own_db_only=own_db_only,
        progress=progress,
        any_bytes=True,
    )
    by_db = tuple((db, database.names) for db, database in result.databases.items())
    return QueueNameScan(
        by_db, result.coverage.keys, result.coverage.keys_searched, result.coverage
    )


def read_queues(
    masters: Masters, names: QueueNameScan, previous: QueueStatsSnapshot | None = None
) -> QueueStatsSnapshot:
    """Read the current counts, pauses and workers, and the duplicates since `previous`."""
    earlier = previous.figures if previous else {}
    duplicates: dict[Queue, int] = {}
    now_ms = clock.now_ms()
    by_queue: dict[Queue, QueueStats] = {}
    pauses: dict[Queue, str] = {}
    start_times: dict[Queue, int] = {}
    unreadable = 0
    for db, in_db in names.by_db:
        for name, conn, on_master in masters.iter_queue_owners(in_db):
            with masters.use_master(name), keyspace.using_database(conn, db):
                for result in _read_stats(conn, on_master, now_ms, is_cluster=masters.is_cluster):
                    if isinstance(result, Queue):
                        unreadable += 1
                    else:
                        by_queue[result.queue] = result
                readable_queues = [queue for queue in on_master if queue in by_queue]
                paused = [queue for queue in readable_queues if by_queue[queue].is_paused]
                pauses |= _read_pause_reasons(conn, paused)
                busy = [queue for queue in readable_queues if by_queue[queue].counts.get("active")]
                start_times |= _read_oldest_start_times(conn, busy)
                new_ids = {
                    queue: by_queue[queue].counter - earlier[queue].counter
                    for queue in readable_queues
                    if queue in earlier
                }
                duplicates |= events.estimate_duplicates(conn, new_ids)
    connections = search.list_workers(masters)
    workers = (
        None if connections is None else Counter((worker.name, worker.db) for worker in connections)
    )
    coverage = search.update_coverage(names.coverage, masters, unread=unreadable)
    read_at = time.monotonic()
    db = masters.entry.db
    return QueueStatsSnapshot(
        at=read_at,
        now_ms=now_ms,
        figures=by_queue,
        workers=workers,
        db=db,
        pauses=pauses,
        unreadable=unreadable,
        coverage=coverage,
        started_ms=start_times,
        duplicates=duplicates,
    )


def _read_oldest_start_times(conn: RedisConnection, busy: Sequence[Queue]) -> dict[Queue, int]:
    tails = execute_pipeline(conn, (("LINDEX", queue.key("active"), -1) for queue in busy))
    oldest = {queue: job for queue, job in zip(busy, tails, strict=True) if isinstance(job, bytes)}
    starts = execute_pipeline(
        conn, (("HGET", queue.key(job), "processedOn") for queue, job in oldest.items())
    )
    return {queue: as_int(ms) for queue, ms in zip(oldest, starts, strict=True) if as_int(ms)}


def _read_pause_reasons(conn: RedisConnection, paused: Sequence[Queue]) -> dict[Queue, str]:
    notes = execute_pipeline(conn, (("HGET", queue.key("meta"), PAUSE_FIELD) for queue in paused))
    pairs = zip(paused, notes, strict=True)
    return {
        queue: description
        for queue, note in pairs
        if (description := describe_pause(note)) and not queues.has_pause_ended(conn, queue, note)
    }


def _read_stats(
    conn: RedisConnection, names: Sequence[Queue], now_ms: int, *, is_cluster: bool
) -> Iterable[QueueStats | Queue]:
    try:
        results = list(figures.read_all_queue_stats(conn, names, now_ms))
    except RefusedError:  # scripts are not allowed, but plain commands provide most of the stats
        return _read_without_script(conn, names)
    if not is_cluster:
        return results
    # Unlike plain commands, a script cannot be redirected to another master.
    unread = [result for result in results if isinstance(result, Queue)]
    return [
        *(result for result in results if not isinstance(result, Queue)),
        *_read_without_script(conn, unread),
    ]


def _read_without_script(
    conn: RedisConnection, names: Sequence[Queue]
) -> Iterator[QueueStats | Queue]:
    try:
        yield from map(_snapshot_to_stats, queues.snapshot_queues(conn, names))
    except RefusedError as error:
        if not ErrorReply(str(error)).is_command_unavailable:
            raise
        for name in names:  # the other queues may still be readable
            try:
                yield from map(_snapshot_to_stats, queues.snapshot_queues(conn, [name]))
            except RefusedError:
                yield name


def _snapshot_to_stats(snapshot: QueueSnapshot) -> QueueStats:
    return QueueStats(
        queue=snapshot.queue,
        is_paused=snapshot.is_paused,
        events=snapshot.events,
        due=snapshot.due,
        added_ms=snapshot.added_ms or 0,
        failed=0,
        completed=0,
        counter=snapshot.counter,
        counts=dict(snapshot.counts),
    )
