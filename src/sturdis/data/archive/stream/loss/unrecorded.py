"""Finds the jobs that a server has lost while no backup process was following it.

The live server takes the place of the snapshot that would follow a gap. It is only read.
"""

import sqlite3
from collections.abc import Iterator, Mapping
from contextlib import closing
from itertools import islice

from sturdis.access.bullmq import events, reader
from sturdis.access.local import clock
from sturdis.access.redis import keyspace
from sturdis.access.redis.client import Link, RefusedError, ask
from sturdis.data.archive import losses, segments
from sturdis.data.archive.layout import Chain
from sturdis.data.archive.losses import MARKS, Cause, EventId, Events, LostQueue
from sturdis.data.archive.stores.key_periods import UNREADABLE
from sturdis.data.archive.stores.store import Store
from sturdis.data.archive.stream.loss import job_inventory
from sturdis.data.archive.stream.loss.job_inventory import Census, Job
from sturdis.data.archive.stream.loss.replay import Replay
from sturdis.errors import ArchiveError
from sturdis.model.bullmq.events import order
from sturdis.model.bullmq.queues import Queue
from sturdis.model.bullmq.text import to_bytes

BATCH = 500


class ComparisonError(Exception):
    """The backup or the server could not be read."""


class _LiveCensus(Census):
    """A job inventory built by looking up known jobs on a running server."""

    def __init__(self, link: Link) -> None:
        super().__init__()
        self._link = link

    def read_queue(self, queue: Queue, jobs: Iterator[Job]) -> None:
        """Look up a queue's keys, and some of its jobs."""
        db = queue.db or 0
        link = self._link
        with keyspace.selected(link, db):
            while batch := [*islice(jobs, BATCH)]:
                keys = [queue.key(job.id) for job in batch]
                timestamps = ask(link, [("HGET", key, "timestamp") for key in keys])
                for key, timestamp in zip(keys, timestamps, strict=True):
                    if isinstance(timestamp, bytes):
                        self._set_fields(db, key, {b"timestamp": timestamp, b"opts": b""})
            counter, has_meta = ask(link, [("GET", queue.key("id")), ("EXISTS", queue.key("meta"))])
            (marks,) = reader.read_keys(link, "hash", [queue.key(MARKS)])
        if isinstance(counter, bytes):
            self._set_part(db, queue.key(b"id"), counter)
        if has_meta:
            self._set_part(db, queue.key(b"meta"), b"")
        values = [*map(to_bytes, marks)]
        self._set_fields(db, queue.key(MARKS), dict(zip(values[::2], values[1::2], strict=True)))

    def events_since(self, queue: Queue, since: EventId) -> Events:
        """See `Census.events_since`. Events are read after the jobs, so they cover every run."""
        link = self._link
        start = "-".join(map(str, since))
        with keyspace.selected(link, queue.db or 0):
            last = events.extent(link, queue).last
            if order(last) <= since:
                return Events(has_entry=order(last) == since)
            new_events = events.read_range(link, queue, verb="XRANGE", first=start, last=last)
            entries: list[tuple[EventId, Mapping[bytes, bytes]]] = [
                (order(event.id), event.fields) for event in new_events
            ]
            # Read again, since the stream is trimmed while it is read.
            extent = events.extent(link, queue)
        if not extent.is_untrimmed and not (extent.first and order(extent.first) <= since):
            return Events(is_complete=False)
        return losses.events_since(since, entries, is_untrimmed=True)


def find_lost_queues(store: Store, chain: Chain, link: Link) -> list[tuple[Cause, LostQueue]]:
    """Return the unfinished jobs at a chain's end that were certainly deleted from the server.

    The cause is `drain`, or `obliterate` for a queue that was deleted as a whole in any way.

    Raises:
        ComparisonError: The jobs cannot be read.
        ArchiveError: `archive.store`.
    """
    try:
        return [*_compare(store, chain, link)]
    except ArchiveError as error:
        if error.code not in UNREADABLE:
            raise
        raise ComparisonError(error.what) from error
    except (RefusedError, ValueError, IndexError, sqlite3.Error) as error:
        raise ComparisonError(str(error)) from error


def _compare(store: Store, chain: Chain, link: Link) -> Iterator[tuple[Cause, LostQueue]]:
    offset = segments.end_place(store, chain).offset
    with closing(Census()) as before, closing(_LiveCensus(link)) as after:
        Replay(
            store=store, chain=chain, offset=offset, model=before, checkpoint=lambda: None
        ).advance(offset)
        for queue in before.queues():
            if (queue.db or 0) in before.staging or not before.has_unfinished(queue):
                continue
            after.read_queue(queue, (job for job in before.jobs(queue) if not job.is_finished))
            comparison = job_inventory.compare(queue, before, after, clock.now_ms())
            if not (comparison.was_drained or comparison.was_rolled_back):
                continue
            lost = job_inventory.lost_jobs(queue, before, after, comparison)
            if lost.schedulers and _has_schedulers(link, queue, len(lost.schedulers)):
                lost.schedulers.clear()
            if lost.jobs:
                yield "drain" if comparison.was_drained else "obliterate", lost


def _has_schedulers(link: Link, queue: Queue, number: int) -> bool:
    """Return whether the queue has at least `number` schedulers again."""
    with keyspace.selected(link, queue.db or 0):
        (registered,) = ask(link, [("ZCARD", queue.key("repeat"))])
    return isinstance(registered, int) and registered >= number
