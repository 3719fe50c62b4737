"""Track the job IDs found by an export, and which of them still need to be written."""

import sqlite3
from collections.abc import Iterable, Iterator, Sequence
from itertools import chain, islice
from typing import Any, NamedTuple

from sturdis.access.bullmq.reader import BATCH_SIZE, PAGE_SIZE
from sturdis.model.bullmq.queues import Queue
from sturdis.model.bullmq.text import to_bytes, to_text

SCHEMA = """
CREATE TABLE jobs (queue, id, rank, list, PRIMARY KEY (queue, id)) WITHOUT ROWID;
CREATE TABLE unplaced (queue, id, digest, rank, list, PRIMARY KEY (queue, id)) WITHOUT ROWID;
CREATE TABLE parents (queue, id, list, ahead, rank, PRIMARY KEY (queue, id)) WITHOUT ROWID;
CREATE TABLE names (queue, kind, name, PRIMARY KEY (queue, kind, name)) WITHOUT ROWID;
"""
"""`rank` sorts list jobs in the order they will run. `unplaced` holds jobs that had no state when
read. `parents` holds parent jobs, which are written last."""

RankedIds = Iterable[tuple[bytes, int]]


class ListPosition(NamedTuple):
    """A job's position in a list, as stored in `JobLine`."""

    state: str | None
    ahead: str = ""
    rank: int = 0
    """A rank of 0 places the job after the last job seen so far."""


class ExportJobIndex:
    """An on-disk index of the job IDs in an export.

    Each queue is written in a single pass, after which all of its jobs are considered written
    except for postponed parents.
    """

    def __init__(self, database: sqlite3.Connection, queues: Iterable[Queue]) -> None:
        self._database = database
        self._queue_ids = {queue: number for number, queue in enumerate(queues)}

    def add(self, queue: Queue, ids: Iterable[bytes]) -> None:
        """Record job ids, ignoring duplicates."""
        number = self._queue_ids[queue]
        rows = [(number, job) for job in ids]
        self._database.executemany("INSERT OR IGNORE INTO jobs (queue, id) VALUES (?, ?)", rows)

    def record_ranks(self, queue: Queue, state: str, ranked: RankedIds) -> None:
        """Record jobs with their positions in a list."""
        number = self._queue_ids[queue]
        self._database.executemany(
            "INSERT INTO jobs VALUES (?1, ?2, ?3, ?4) ON CONFLICT (queue, id)"
            " DO UPDATE SET rank = ?3, list = ?4 WHERE rank IS NULL",
            [(number, job, rank, state) for job, rank in ranked],
        )

    def forget(self, queue: Queue, ids: Iterable[bytes]) -> None:
        """Remove deleted jobs so that a new job with the same ID is treated as unwritten."""
        rows = [(self._queue_ids[queue], job) for job in ids]
        self._database.executemany("DELETE FROM jobs WHERE queue = ? AND id = ?", rows)

    def iter_batches(self, queue: Queue) -> Iterator[dict[bytes, str | None]]:
        """Yield batches that map job ids to their lists.

        Jobs that are not in a list come first and map to None. The rest follow in list order.
        """
        select = "SELECT id, list FROM jobs WHERE queue = ? AND rank IS"
        rows = chain.from_iterable(
            self._database.execute(query, (self._queue_ids[queue],))
            for query in (f"{select} NULL", f"{select} NOT NULL ORDER BY rank")
        )
        while batch := dict(islice(rows, PAGE_SIZE)):
            yield batch

    def add_unplaced(self, queue: Queue, job: bytes, digest: int) -> None:
        """Record a job with no known state, along with a digest of its fields."""
        row = (self._queue_ids[queue], job, digest)
        self._database.execute("INSERT INTO unplaced (queue, id, digest) VALUES (?, ?, ?)", row)

    def has_unplaced(self, queue: Queue) -> bool:
        """Return whether any jobs have been recorded with `add_unplaced`."""
        query = "SELECT 1 FROM unplaced WHERE queue = ? LIMIT 1"
        return bool(self._database.execute(query, (self._queue_ids[queue],)).fetchone())

    def rank_unplaced(self, queue: Queue, state: str, ranked: RankedIds) -> None:
        """Record list positions for jobs that previously had no known state."""
        rows = [(rank, state, self._queue_ids[queue], job) for job, rank in ranked]
        update = "UPDATE unplaced SET rank = ?, list = ? WHERE queue = ? AND id = ?"
        self._database.executemany(update, rows)

    def take_unplaced(self, queue: Queue) -> Iterator[dict[bytes, tuple[int, str | None]]]:
        """Remove and yield the jobs with no known state, along with their digests and lists."""
        number = self._queue_ids[queue]
        query = "SELECT id, digest, list FROM unplaced WHERE queue = ? ORDER BY rank"
        for rows in self._select(query, number):
            self._database.executemany(
                "DELETE FROM unplaced WHERE queue = ? AND id = ?",
                [(number, row[0]) for row in rows],
            )
            yield {job: (digest, state) for job, digest, state in rows}

    def postpone(
        self, queue: Queue, job: bytes, state: str | None, ahead: str = "", rank: int = 0
    ) -> None:
        """Defer a parent until its children are written. See `ListPosition` for the arguments."""
        row = (self._queue_ids[queue], job, state, to_bytes(ahead), rank)
        self._database.execute("INSERT INTO parents VALUES (?, ?, ?, ?, ?)", row)

    def get_list_position(self, queue: Queue, job: bytes) -> ListPosition:
        """Return the list position of a postponed job."""
        query = "SELECT list, ahead, rank FROM parents WHERE queue = ? AND id = ?"
        row = self._database.execute(query, (self._queue_ids[queue], job)).fetchone()
        return ListPosition(row[0], to_text(row[1]), row[2]) if row else ListPosition(None)

    def iter_postponed_parents(self, queue: Queue) -> Iterator[list[bytes]]:
        """Yield the postponed parents of a queue; the caller marks each batch as written."""
        query = "SELECT id FROM parents WHERE queue = ? LIMIT ?"
        while rows := self._database.execute(
            query, (self._queue_ids[queue], BATCH_SIZE)
        ).fetchall():
            yield [job for (job,) in rows]

    def is_written(self, queue: Queue, job: bytes) -> bool:
        """Return whether a job has been written. Only valid after all queues are processed."""
        query = (
            "SELECT 1 FROM jobs WHERE queue = ?1 AND id = ?2"
            " AND NOT EXISTS (SELECT 1 FROM parents WHERE queue = ?1 AND id = ?2)"
        )
        return bool(self._database.execute(query, (self._queue_ids[queue], job)).fetchone())

    def mark_written(self, queue: Queue, job: bytes) -> str | None:
        """Mark a postponed or new job as written, and return the list that it was in, if any."""
        state = self.get_list_position(queue, job).state
        row = (self._queue_ids[queue], job)
        self._database.execute("DELETE FROM parents WHERE queue = ? AND id = ?", row)
        self.add(queue, [job])
        return state

    def add_names(self, queue: Queue, kind: str, names: Iterable[bytes]) -> None:
        """Record scheduler names or key suffixes, ignoring duplicates."""
        rows = [(self._queue_ids[queue], kind, name) for name in names]
        self._database.executemany("INSERT OR IGNORE INTO names VALUES (?, ?, ?)", rows)

    def iter_name_batches(self, queue: Queue, kind: str) -> Iterator[list[bytes]]:
        """Yield the names recorded by `add_names` in batches."""
        query = "SELECT name FROM names WHERE queue = ? AND kind = ?"
        for rows in self._select(query, self._queue_ids[queue], kind):
            yield [name for (name,) in rows]

    def _select(self, query: str, *values: object) -> Iterator[Sequence[Any]]:
        cursor = self._database.execute(query, values)
        while rows := cursor.fetchmany(BATCH_SIZE):
            yield rows
