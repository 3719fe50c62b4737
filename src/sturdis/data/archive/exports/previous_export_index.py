"""An SQLite index of the previous export, which tracks the jobs that have changed since."""

import sqlite3
from collections.abc import Iterable, Iterator, Mapping
from typing import BinaryIO, TypeVar

from sturdis.access.bullmq import export_format
from sturdis.access.bullmq.export_format import (
    ORPHANED,
    SORTED_SET_STATES,
    JobLine,
    KeyLine,
    QueueRecord,
    SchedulerLine,
)
from sturdis.access.bullmq.reader import EXTRA_KEY_SUFFIXES
from sturdis.data.archive.exports.records import ExportQueueState
from sturdis.model.bullmq import layout
from sturdis.model.bullmq.queues import Queue
from sturdis.model.bullmq.text import to_bytes

SCHEMA = """
CREATE TABLE jobs (
    db, key, queue, id, at, state, score, is_in_place, has_changed, has_key, rank,
    PRIMARY KEY (db, key)
) WITHOUT ROWID;
CREATE TABLE children (db, parent, child, is_awaited, PRIMARY KEY (db, parent, child))
WITHOUT ROWID;
CREATE TABLE parts (db, key, PRIMARY KEY (db, key)) WITHOUT ROWID;
CREATE TABLE others (queue, kind, name, at, PRIMARY KEY (queue, kind, name)) WITHOUT ROWID;
CREATE INDEX jobs_of_queue ON jobs (queue, at);
"""
"""The index schema.

`at` is a line's byte offset in the file. Jobs are indexed by key, because flows refer to keys.

`parts` lists keys that are known not to be jobs: scheduler hashes, job logs and the like.
"""

_UNCHANGED_JOB_QUERY = """
SELECT at FROM jobs WHERE db = ?1 AND key = ?2 AND has_key AND is_in_place AND NOT has_changed
AND NOT EXISTS (
    SELECT 1 FROM children LEFT JOIN jobs AS child ON child.db = ?1 AND child.key = children.child
    WHERE children.db = ?1 AND parent = ?2
    AND coalesce(child.has_changed OR NOT (child.has_key AND child.is_in_place), is_awaited)
)
"""

_Line = TypeVar("_Line", bound=QueueRecord)


class PreviousExportIndex:
    """An export file index. Jobs are assumed changed until found in their previous state.

    Args:
        database: An SQLite database with `SCHEMA`.
        file: The export file.
        states: The queues whose lines may be reused, keyed by their names on the server.

    Raises:
        BadLineError: The file has a line that cannot be decoded.
    """

    def __init__(
        self, database: sqlite3.Connection, file: BinaryIO, states: Mapping[Queue, ExportQueueState]
    ) -> None:
        self._database = database
        self._execute = database.execute
        self._file = file
        self._queue_ids = {queue: number for number, queue in enumerate(states)}
        self._dbs = {queue: state.db for queue, state in states.items()}
        names = {(state.prefix, state.queue, state.db): queue for queue, state in states.items()}
        offset = file.seek(0)
        for content in file if names else ():
            line = export_format.decode(content, "the previous export")
            if isinstance(line, QueueRecord) and (
                queue := names.get((line.prefix, line.queue, line.db or 0))
            ):
                self._add(queue, line, offset)
            offset += len(content)

    def _add(self, queue: Queue, line: QueueRecord, offset: int) -> None:
        if isinstance(line, JobLine):
            self._add_job(queue, line, offset)
            return
        name = b""
        if isinstance(line, SchedulerLine):
            name = to_bytes(line.id)
            self._add_part(queue, layout.SCHEDULED_JOB_PREFIX + name)
        elif isinstance(line, KeyLine):
            name = to_bytes(line.key)
        row = (self._queue_ids[queue], line.kind, name, offset)
        self._execute("INSERT OR IGNORE INTO others VALUES (?, ?, ?, ?)", row)

    def _add_job(self, queue: Queue, job: JobLine, offset: int) -> None:
        name = to_bytes(job.id)
        db, key = self._make_key(queue, name)
        score = float(job.place) if job.state in SORTED_SET_STATES else None
        # A running job updates its data and writes its log without an event.
        flags = (job.state == ORPHANED, job.state == "active")
        row = (db, key, self._queue_ids[queue], name, offset, job.state, score, *flags)
        self._execute(
            "INSERT OR REPLACE INTO jobs VALUES (?, ?, ?, ?, ?, ?, ?, ?, ?, 0, ?)", (*row, job.rank)
        )
        for part, suffix in EXTRA_KEY_SUFFIXES.items():
            if getattr(job, part):
                self._add_part(queue, name + suffix)
        for child in job.dependencies:
            child_row = (db, key, to_bytes(child))
            self._execute("INSERT OR REPLACE INTO children VALUES (?, ?, ?, 1)", child_row)
        if parent := job.fields.get("parentKey"):  # even a finished child: it can be retried
            self._execute(
                "INSERT OR IGNORE INTO children VALUES (?, ?, ?, 0)", (db, to_bytes(parent), key)
            )

    def _add_part(self, queue: Queue, suffix: bytes) -> None:
        self._execute("INSERT OR IGNORE INTO parts VALUES (?, ?)", self._make_key(queue, suffix))

    def _make_key(self, queue: Queue, suffix: bytes) -> tuple[int, bytes]:
        return self._dbs[queue], queue.key(suffix)

    def has_job(self, queue: Queue, job: bytes) -> bool:
        """Return whether the export contains a job with the given ID."""
        query = "SELECT 1 FROM jobs WHERE db = ? AND key = ?"
        return self._execute(query, self._make_key(queue, job)).fetchone() is not None

    def has_part(self, queue: Queue, suffix: bytes) -> bool:
        """Return whether a key was a scheduler's hash or a job's extra key, such as its log."""
        query = "SELECT 1 FROM parts WHERE db = ? AND key = ?"
        return self._execute(query, self._make_key(queue, suffix)).fetchone() is not None

    def iter_jobs(self, queue: Queue) -> Iterator[tuple[bytes, str]]:
        """Yield the ID and state of each job in a queue, in list order."""
        query = "SELECT id, state FROM jobs WHERE queue = ? ORDER BY rank, at"
        return self._execute(query, (self._queue_ids[queue],))

    def mark_all_unmoved(self, queue: Queue) -> None:
        """Mark all jobs in a queue as still present and in their previous state."""
        query = "UPDATE jobs SET has_key = 1, is_in_place = 1 WHERE queue = ?"
        self._execute(query, (self._queue_ids[queue],))

    def mark_keys_present(self, queue: Queue, ids: Iterable[bytes]) -> None:
        """Record that the given jobs' keys still exist."""
        rows = [self._make_key(queue, job) for job in ids]
        self._database.executemany("UPDATE jobs SET has_key = 1 WHERE db = ? AND key = ?", rows)

    def record_current_state(
        self, queue: Queue, state: str, places: Iterable[tuple[bytes, float | None]]
    ) -> None:
        """Record the jobs currently in a state, with their scores where applicable."""
        states = ("waiting", "paused") if state in ("waiting", "paused") else (state, state)
        self._database.executemany(
            "UPDATE jobs SET is_in_place = state IN (?, ?) AND score IS ? WHERE db = ? AND key = ?",
            [(*states, score, *self._make_key(queue, job)) for job, score in places],
        )

    def mark_changed(self, db: int, keys: Iterable[bytes]) -> None:
        """Mark jobs as changed so that they are re-read."""
        rows = [(db, key) for key in keys]
        self._database.executemany("UPDATE jobs SET has_changed = 1 WHERE db = ? AND key = ?", rows)

    def mark_all_changed(self, queue: Queue) -> None:
        """Mark all jobs in a queue as changed so that they are re-read."""
        self._execute("UPDATE jobs SET has_changed = 1 WHERE queue = ?", (self._queue_ids[queue],))

    def get_unchanged_offset(self, queue: Queue, job: bytes) -> int | None:
        """Return a job's file offset, or None if the job or a child may have changed."""
        row = self._execute(_UNCHANGED_JOB_QUERY, self._make_key(queue, job)).fetchone()
        return int(row[0]) if row else None

    def get_offset(self, queue: Queue, kind: str, name: bytes) -> int | None:
        """Return the file offset of a scheduler or key, or None if it is not in the export."""
        query = "SELECT at FROM others WHERE queue = ? AND kind = ? AND name = ?"
        row = self._execute(query, (self._queue_ids[queue], kind, name)).fetchone()
        return int(row[0]) if row else None

    def get_offsets(self, queue: Queue, kind: str) -> dict[bytes, int]:
        """Return the offsets of a queue's "scheduler", "key" or "queue" lines, by name."""
        query = "SELECT name, at FROM others WHERE queue = ? AND kind = ?"
        return dict(self._execute(query, (self._queue_ids[queue], kind)))

    def read_line(self, at: int, kind: type[_Line]) -> _Line:
        """Return the line at an offset."""
        self._file.seek(at)
        line = export_format.decode(self._file.readline(), "the previous export")
        if not isinstance(line, kind):
            raise export_format.BadLineError("it changed after it was indexed")
        return line
