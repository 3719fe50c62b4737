"""Find jobs that were lost while no backup process was connected to the server.

The live server stands in for the snapshot that would follow a gap, and is never modified.
"""

import sqlite3
from collections.abc import Iterator
from contextlib import closing
from itertools import islice

from sturdis.access.bullmq import reader
from sturdis.access.local import clock
from sturdis.access.redis import keyspace
from sturdis.access.redis.client import RedisConnection, RefusedError, execute_pipeline
from sturdis.data.archive.layout import Chain
from sturdis.data.archive.records import segments
from sturdis.data.archive.records.losses import (
    RESTORE_MARKERS_SUFFIX,
    EventId,
    EventStreamSummary,
    LossCause,
    LostQueue,
    RestoreMarkers,
)
from sturdis.data.archive.stores.key_periods import UNREADABLE_ERROR_CODES
from sturdis.data.archive.stores.store import Store
from sturdis.data.archive.stream.loss import job_inventory, restored_jobs
from sturdis.data.archive.stream.loss.job_inventory import InventoryJob, JobInventory
from sturdis.data.archive.stream.loss.replay import ChainReplay
from sturdis.errors import ArchiveError
from sturdis.model.bullmq.identity import list_job_ids
from sturdis.model.bullmq.queues import Queue
from sturdis.model.bullmq.text import to_bytes

BATCH_SIZE = 500


class ComparisonError(Exception):
    """The backup or the server could not be read."""


class _LiveInventory(JobInventory):
    """A job inventory built by looking up known jobs on a running server."""

    def __init__(self, conn: RedisConnection) -> None:
        super().__init__()
        self._conn = conn

    def read_queue(self, queue: Queue, jobs: Iterator[InventoryJob]) -> None:
        """Read a queue's keys and the given jobs from the server."""
        conn = self._conn
        db = queue.db or 0
        with keyspace.using_database(conn, db):
            self._read_jobs(queue, (job.id for job in jobs))
            (content,) = reader.read_keys(conn, "hash", [queue.key(RESTORE_MARKERS_SUFFIX)])
            values = [*map(to_bytes, content)]
            marks = dict(zip(values[::2], values[1::2], strict=True))
            # A restore may be running. It raises the counter, and writes a job before its marker.
            restored = RestoreMarkers().read(marks.items())
            ids = (name for job in restored for name in list_job_ids(*job))
            self._read_jobs(queue, ids)
            counter, has_meta = execute_pipeline(
                conn, [("GET", queue.key("id")), ("EXISTS", queue.key("meta"))]
            )
        if isinstance(counter, bytes):
            self._set_part(db, queue.key(b"id"), counter)
        if has_meta:
            self._set_part(db, queue.key(b"meta"), b"")
        self._set_fields(db, queue.key(RESTORE_MARKERS_SUFFIX), marks)

    def _read_jobs(self, queue: Queue, ids: Iterator[bytes]) -> None:
        while keys := [*map(queue.key, islice(ids, BATCH_SIZE))]:
            timestamps = execute_pipeline(self._conn, [("HGET", key, "timestamp") for key in keys])
            for key, timestamp in zip(keys, timestamps, strict=True):
                if isinstance(timestamp, bytes):
                    self._set_fields(queue.db or 0, key, {b"timestamp": timestamp, b"opts": b""})

    def events_since(self, queue: Queue, since: EventId) -> EventStreamSummary:
        """See the base class. Events are read after the jobs, so they cover every run."""
        with keyspace.using_database(self._conn, queue.db or 0):
            return restored_jobs.summarize_live_events(self._conn, queue, since)


def find_lost_queues(
    store: Store, chain: Chain, conn: RedisConnection
) -> list[tuple[LossCause, LostQueue]]:
    """Return unfinished jobs that were definitely deleted after a backup chain ended.

    The cause is `obliterate` if the entire queue was deleted by any means, and `drain` otherwise.

    Raises:
        ComparisonError: The jobs cannot be read.
        ArchiveError: `archive.store`.
    """
    try:
        return [*_compare(store, chain, conn)]
    except ArchiveError as error:
        if error.code not in UNREADABLE_ERROR_CODES:
            raise
        raise ComparisonError(error.what) from error
    except (RefusedError, ValueError, IndexError, sqlite3.Error) as error:
        raise ComparisonError(str(error)) from error


def _compare(
    store: Store, chain: Chain, conn: RedisConnection
) -> Iterator[tuple[LossCause, LostQueue]]:
    offset = segments.read_end_position(store, chain).offset
    with closing(JobInventory()) as before, closing(_LiveInventory(conn)) as after:
        ChainReplay(
            store=store, chain=chain, offset=offset, model=before, checkpoint=lambda: None
        ).advance(offset)
        for queue in before.queues():
            if (queue.db or 0) in before.staging or not before.has_unfinished(queue):
                continue
            after.read_queue(queue, (job for job in before.jobs(queue) if not job.is_finished))
            comparison = job_inventory.compare(queue, before, after, clock.now_ms())
            if not (comparison.was_drained or comparison.was_rolled_back):
                continue
            lost = job_inventory.find_lost_jobs(queue, before, after, comparison)
            if lost.schedulers and _has_schedulers(conn, queue, len(lost.schedulers)):
                lost.schedulers.clear()
            if lost.jobs:
                yield "drain" if comparison.was_drained else "obliterate", lost


def _has_schedulers(conn: RedisConnection, queue: Queue, number: int) -> bool:
    """Return whether the queue has at least `number` schedulers again."""
    with keyspace.using_database(conn, queue.db or 0):
        (registered,) = execute_pipeline(conn, [("ZCARD", queue.key("repeat"))])
    return isinstance(registered, int) and registered >= number
