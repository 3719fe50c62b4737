"""Reads all queues of a server: first their names, then again and again their figures."""

import math
import time
from collections import Counter
from collections.abc import Iterable, Iterator, Sequence

from msgspec import Struct

from sturdis import former
from sturdis.bullmq.coverage import Coverage
from sturdis.bullmq.queues import PAUSE_FIELD, Queue, QueueFigures, QueueSnapshot, paused_by
from sturdis.local import clock
from sturdis.metrics import queues as figures
from sturdis.queues.table import Sight
from sturdis.redis import queues, search
from sturdis.redis.client import Link, RefusedError, ask
from sturdis.redis.masters import Masters
from sturdis.redis.search import SAMPLE
from sturdis.replies import ErrorReply, count


class Names(Struct, frozen=True):
    """The possible queues of a server."""

    by_db: tuple[tuple[int | None, tuple[Queue, ...]], ...]
    """None: the database of the connection."""
    total: int
    """Keys of the server."""
    searched: int
    """Keys that there was time to search."""
    coverage: Coverage = Coverage()


def find_on(
    masters: Masters,
    seconds: float = math.inf,
    *,
    own_db_only: bool = False,
    progress: search.Progress | None = None,
) -> Names:
    """Search all databases and masters for names of queues, as `search.search_names` does."""
    found = search.search_names(
        masters,
        sample=SAMPLE,
        seconds=seconds,
        own_db_only=own_db_only,
        progress=progress,
        any_bytes=True,
    )
    by_db = tuple((db, one.names) for db, one in found.databases.items())
    return Names(by_db, found.coverage.keys, found.coverage.keys_searched, found.coverage)


def look_on(masters: Masters, names: Names) -> Sight:
    """Return the figures of all queues now."""
    now_ms = clock.now_ms()
    found: dict[Queue, QueueFigures] = {}
    pauses: dict[Queue, str] = {}
    started: dict[Queue, int] = {}
    unreadable = 0
    for db, of_db in names.by_db:
        for name, link, some in masters.with_queues(of_db):
            with masters.using(name), queues.selected(link, db):
                for one in _figures(link, some, now_ms, is_cluster=masters.is_cluster):
                    if isinstance(one, Queue):
                        unreadable += 1
                    else:
                        found[one.queue] = one
                held = [queue for queue in some if queue in found and found[queue].is_paused]
                pauses |= _pauses(link, held)
                busy = [q for q in some if q in found and found[q].counts.get("active")]
                started |= _oldest_starts(link, busy)
    connected = search.workers(masters)
    workers = None if connected is None else Counter((one.name, one.db) for one in connected)
    coverage = search.updated(names.coverage, masters, unread=unreadable)
    at = time.monotonic()
    db = masters.entry.db
    return Sight(at, now_ms, found, workers, db, pauses, unreadable, coverage, started)


def _oldest_starts(link: Link, busy: Sequence[Queue]) -> dict[Queue, int]:
    tails = ask(link, (("LINDEX", queue.key("active"), -1) for queue in busy))
    oldest = {queue: job for queue, job in zip(busy, tails, strict=True) if isinstance(job, bytes)}
    starts = ask(link, (("HGET", queue.key(job), "processedOn") for queue, job in oldest.items()))
    return {queue: count(at) for queue, at in zip(oldest, starts, strict=True) if count(at)}


def _pauses(link: Link, held: Sequence[Queue]) -> dict[Queue, str]:
    notes = ask(link, (("HGET", queue.key("meta"), PAUSE_FIELD) for queue in held))
    pairs = zip(held, notes, strict=True)
    return {
        queue: shown
        for queue, note in pairs
        if (shown := paused_by(note)) and not queues.has_pause_ended(link, queue, note)
    }


def _figures(
    link: Link, names: Sequence[Queue], now_ms: int, *, is_cluster: bool
) -> Iterable[QueueFigures | Queue]:
    try:
        found = list(figures.look_at_all(link, names, now_ms))
    except RefusedError:  # the user may not run scripts: plain commands tell almost as much
        return _plainly(link, names)
    if not is_cluster:
        return found
    # A script cannot follow keys to another master, as plain commands do.
    unread = [one for one in found if isinstance(one, Queue)]
    return [*(one for one in found if not isinstance(one, Queue)), *_plainly(link, unread)]


def _plainly(link: Link, names: Sequence[Queue]) -> Iterator[QueueFigures | Queue]:
    try:
        yield from map(_without_history, queues.look(link, names))
    except RefusedError as error:
        if not ErrorReply(str(error)).withheld:
            raise
        for name in names:  # the user may still read the others
            try:
                yield from map(_without_history, queues.look(link, [name]))
            except RefusedError:
                yield name


def _without_history(one: QueueSnapshot) -> QueueFigures:
    return QueueFigures(
        one.queue, one.is_paused, one.events, one.due, one.added_ms or 0,
        failed=0, completed=0, counter=one.counter, counts=dict(one.counts),
    )  # fmt: skip


former.forward(__name__)
