"""Finds the names of all queues on a server, and reads their counts."""

import math
import time
from collections import Counter
from collections.abc import Iterable, Iterator, Sequence

from msgspec import Struct

from sturdis.access.bullmq import queues, search
from sturdis.access.bullmq.search import SAMPLE
from sturdis.access.local import clock
from sturdis.access.metrics import queues as figures
from sturdis.access.redis import keyspace
from sturdis.access.redis.client import Link, RefusedError, ask
from sturdis.access.redis.masters import Masters
from sturdis.model.bullmq.coverage import Coverage
from sturdis.model.bullmq.queues import PAUSE_FIELD, Queue, QueueFigures, QueueSnapshot, paused_by
from sturdis.model.replies import ErrorReply, count
from sturdis.queues.table import Sight


class Names(Struct, frozen=True):
    """Candidate queue names, as found by scanning a server's keys."""

    by_db: tuple[tuple[int | None, tuple[Queue, ...]], ...]
    """Pairs of a database and its queues; database None is that of the connection."""
    total: int
    """Number of keys on the server."""
    searched: int
    """Number of keys scanned within the time limit."""
    coverage: Coverage = Coverage()


def find_on(
    masters: Masters,
    seconds: float = math.inf,
    *,
    own_db_only: bool = False,
    progress: search.Progress | None = None,
) -> Names:
    """Search all databases and masters for names of queues, as `search.search_names` does."""
    result = search.search_names(
        masters,
        sample=SAMPLE,
        seconds=seconds,
        own_db_only=own_db_only,
        progress=progress,
        any_bytes=True,
    )
    by_db = tuple((db, database.names) for db, database in result.databases.items())
    return Names(by_db, result.coverage.keys, result.coverage.keys_searched, result.coverage)


def look_on(masters: Masters, names: Names) -> Sight:
    """Read the current counts, pauses and workers of all queues."""
    now_ms = clock.now_ms()
    by_queue: dict[Queue, QueueFigures] = {}
    pauses: dict[Queue, str] = {}
    start_times: dict[Queue, int] = {}
    unreadable = 0
    for db, in_db in names.by_db:
        for name, conn, on_master in masters.iter_queue_owners(in_db):
            with masters.use_master(name), keyspace.selected(conn, db):
                for result in _figures(conn, on_master, now_ms, is_cluster=masters.is_cluster):
                    if isinstance(result, Queue):
                        unreadable += 1
                    else:
                        by_queue[result.queue] = result
                readable_queues = [queue for queue in on_master if queue in by_queue]
                paused = [queue for queue in readable_queues if by_queue[queue].is_paused]
                pauses |= _pauses(conn, paused)
                busy = [queue for queue in readable_queues if by_queue[queue].counts.get("active")]
                start_times |= _oldest_starts(conn, busy)
    connections = search.workers(masters)
    workers = (
        None if connections is None else Counter((worker.name, worker.db) for worker in connections)
    )
    coverage = search.updated(names.coverage, masters, unread=unreadable)
    read_at = time.monotonic()
    db = masters.entry.db
    return Sight(
        at=read_at,
        now_ms=now_ms,
        figures=by_queue,
        workers=workers,
        db=db,
        pauses=pauses,
        unreadable=unreadable,
        coverage=coverage,
        started_ms=start_times,
    )


def _oldest_starts(conn: Link, busy: Sequence[Queue]) -> dict[Queue, int]:
    tails = ask(conn, (("LINDEX", queue.key("active"), -1) for queue in busy))
    oldest = {queue: job for queue, job in zip(busy, tails, strict=True) if isinstance(job, bytes)}
    starts = ask(conn, (("HGET", queue.key(job), "processedOn") for queue, job in oldest.items()))
    return {queue: count(ms) for queue, ms in zip(oldest, starts, strict=True) if count(ms)}


def _pauses(conn: Link, paused: Sequence[Queue]) -> dict[Queue, str]:
    notes = ask(conn, (("HGET", queue.key("meta"), PAUSE_FIELD) for queue in paused))
    pairs = zip(paused, notes, strict=True)
    return {
        queue: description
        for queue, note in pairs
        if (description := paused_by(note)) and not queues.has_pause_ended(conn, queue, note)
    }


def _figures(
    conn: Link, names: Sequence[Queue], now_ms: int, *, is_cluster: bool
) -> Iterable[QueueFigures | Queue]:
    try:
        results = list(figures.look_at_all(conn, names, now_ms))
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


def _read_without_script(conn: Link, names: Sequence[Queue]) -> Iterator[QueueFigures | Queue]:
    try:
        yield from map(_without_history, queues.look(conn, names))
    except RefusedError as error:
        if not ErrorReply(str(error)).is_command_unavailable:
            raise
        for name in names:  # the user may still read the others
            try:
                yield from map(_without_history, queues.look(conn, [name]))
            except RefusedError:
                yield name


def _without_history(snapshot: QueueSnapshot) -> QueueFigures:
    return QueueFigures(
        queue=snapshot.queue, is_paused=snapshot.is_paused, events=snapshot.events, due=snapshot.due, added_ms=snapshot.added_ms or 0,
        failed=0, completed=0, counter=snapshot.counter, counts=dict(snapshot.counts),
    )  # fmt: skip
