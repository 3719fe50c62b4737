"""The ledger's table of jobs. It is on disk, so that memory does not grow with the queues.

A job is identified by its queue, its original ID and its timestamp. At most one job holds an ID at
a time, and the events with that ID are about that job.
"""

import sqlite3
from collections.abc import Collection, Iterable, Iterator
from typing import Any, NamedTuple

from sturdis.access.bullmq import export_format
from sturdis.access.bullmq.export_format import (
    FULL_EXPORT_FORMAT,
    FULL_EXPORT_REASON,
    ORPHANED,
    JobLine,
    KeyLine,
    QueueLine,
    QueueRecord,
    SchedulerLine,
)
from sturdis.access.bullmq.restore.conflicts import has_generated_id
from sturdis.data.ledger.queues import QueueHistory
from sturdis.data.ledger.verdict import Hole, Wipe
from sturdis.model.bullmq import identity
from sturdis.model.bullmq.events import STARTED_STATES
from sturdis.model.bullmq.identity import list_job_ids
from sturdis.model.bullmq.queues import FINISHED_STATES, Queue
from sturdis.model.bullmq.text import to_bytes

SCHEMA = """
CREATE TABLE jobs (
    serial INTEGER PRIMARY KEY, queue, id, timestamp, line, scheduler, is_parent, rank,
    state, detail DEFAULT '', place, event DEFAULT '', changed DEFAULT 0, is_removed DEFAULT 0,
    seen DEFAULT 0, unseen_until_ms DEFAULT 0, is_initial DEFAULT 0, is_early DEFAULT 1,
    holds_id DEFAULT 1, is_displaced DEFAULT 0, other_timestamp, presence DEFAULT '',
    loss, number, is_lost DEFAULT 0, was_unsure DEFAULT 0,
    restored_ms DEFAULT 0, restored DEFAULT 0, seen_before_restore,
    deduplication, is_released DEFAULT 0, started DEFAULT 0, deleted DEFAULT 0, deleted_ms,
    cause, deleted_state, is_dataless DEFAULT 0
);
CREATE INDEX ids ON jobs (queue, id);
CREATE INDEX schedulers ON jobs (queue, scheduler) WHERE scheduler IS NOT NULL;
CREATE INDEX deduplicated ON jobs (queue, deduplication) WHERE deduplication IS NOT NULL;
CREATE TABLE before_holes (
    queue, serial, next_step, state, detail, place, event, changed, is_removed, seen, rank
);
CREATE TABLE children (db, parent, child, content, PRIMARY KEY (db, parent, child));
CREATE TABLE others (queue, kind, name, line, PRIMARY KEY (queue, kind, name));
"""
"""The columns of `jobs` are:

- `line`: the job as it was last read, in export format, or NULL if it was never read.
- `state` to `is_removed`: its last change, as in `JobChange`. `changed` is the step of that change.
- `rank`: orders the waiting jobs that were seen in their list. The others follow, by `changed`.
- `seen`, `unseen_until_ms`, `was_unsure`: as in `MissingJob`.
- `is_initial`: it is from the first census. `is_early`: it existed before the last census began.
- `is_displaced`: a job with `other_timestamp` has taken its ID.
- `presence`: what the last census found: `present`, `unplaced` (only its hash) or nothing.
- `loss`, `number`: the open loss that it is from, and its position in that loss's file.
- `is_lost`: it has not been seen since that loss.
- `restored_ms`, `restored`: the time and the step of its last restore.
- `seen_before_restore`: its last sighting before a loss that a restore has already undone.
- `is_released`: its deduplication key was deleted, and has not been set again.
- `started`: the step at which a started job was last taken by a worker.
- `deleted`, `deleted_ms`: when its hash was found deleted since its last sighting, or 0.
- `cause`: the kind of that deletion, if it was deliberate.
- `deleted_state`: its state at that deletion. If it turns out to have had another, `cause` is void.
- `is_dataless`: nothing can have brought the hash back since, so a run of its ID has no data.

`before_holes` holds a job's state before its first change after a hole, at `next_step`.
`children` holds the status changes of individual children since their parent was last read in full.
`others` holds schedulers and deduplication keys.
"""

SUPERSEDED = "superseded"
"""The state of a job that a newer one has replaced without an event."""

TERMINAL_STATES = (*FINISHED_STATES, ORPHANED, SUPERSEDED)
"""The states in which a job is not expected to run."""

IS_UNFINISHED = f"NOT is_lost AND NOT is_removed AND state NOT IN {TERMINAL_STATES}"
IS_EXPECTED = f"is_early AND {IS_UNFINISHED}"
"""SQL for the jobs that the last census should find."""

IS_SURVIVOR = "presence != '' AND NOT restored AND NOT is_lost"
"""SQL for the jobs that are on the server without the help of a restore."""

HAS_PREDECESSOR = "CAST(other_timestamp AS INTEGER) < CAST(timestamp AS INTEGER)"
HAS_SUCCESSOR = "CAST(other_timestamp AS INTEGER) > CAST(timestamp AS INTEGER)"
"""SQL for the jobs whose ID a newer job has. An older one is from a restore or a snapshot."""

IS_RENAMED_FROM = "id = CAST(? || '-' || timestamp AS BLOB)"
"""SQL for the job that had an ID before a restore. An index needs a range of IDs as well."""

NOT_DELETED = "deleted = 0, cause = NULL, is_dataless = 0"
"""SQL for a sighting of a job whose hash may have been found deleted before."""

CHANGE_COLUMNS = "state, detail, place, event, changed, is_removed, seen, rank"
"""The columns that an event changes, and that `before_holes` keeps."""

_DESCRIBED_COLUMNS = "queue, id, timestamp, line, scheduler, is_parent, state, deduplication"

_RESTORED_RANK = -(1 << 40)
"""A restore puts jobs at the front of their list."""


class LostLine(NamedTuple):
    """A job of an open loss."""

    loss: int
    number: int
    job: JobLine


class Ledger:
    """The jobs of a server, from one census to the next.

    Args:
        database: An SQLite database with `SCHEMA`.
        file: The file ID for the jobs that turn out to be lost.
        start_ms: The time of the first census.
    """

    def __init__(self, database: sqlite3.Connection, file: str, start_ms: int = 0) -> None:
        self.database = database
        self.file = file
        self.queues: dict[Queue, QueueHistory] = {}
        self.step = 0
        self.start_ms = self.time_ms = start_ms
        """The times from which, and up to which, changes were recorded."""
        self.census_end_ms = 0
        """Up to this time, a message can be about a change that the first census has seen."""
        self.next_jobs = identity.NextJobIndex()
        self.numeric_children: set[str] = set()
        """The numeric IDs that a parent in any queue has waited for."""

    @property
    def changed_queues(self) -> list[QueueHistory]:
        """The queues whose jobs are in the table."""
        return [queue for queue in self.queues.values() if not queue.is_unchanged]

    def get_queue(self, name: Queue) -> QueueHistory:
        """Return a queue's history, creating it if needed."""
        if name not in self.queues:
            self.queues[name] = QueueHistory(len(self.queues), name)
        return self.queues[name]

    def advance(self) -> int:
        """Return a step that follows all earlier ones."""
        self.step += 1
        return self.step

    def add_initial_jobs(self, queue: QueueHistory, jobs: Iterable[tuple[JobLine, bytes]]) -> None:
        """Enter the jobs of the first census, each decoded and as stored."""
        rows = (
            (*self._describe(queue, job, content), job.rank, queue.cursor) for job, content in jobs
        )
        self.database.executemany(
            f"INSERT INTO jobs ({_DESCRIBED_COLUMNS}, rank, event, is_initial)"  # noqa: S608
            " VALUES (?, ?, ?, ?, ?, ?, ?, ?, ?, ?, 1)",
            rows,
        )

    def add_job(self, queue: QueueHistory, job: JobLine, presence: str = "") -> int:
        """Enter a job that no event has announced, and return its serial number."""
        row = self.database.execute(
            f"INSERT INTO jobs ({_DESCRIBED_COLUMNS}, seen, presence)"  # noqa: S608
            " VALUES (?, ?, ?, ?, ?, ?, ?, ?, ?, ?)",
            (*self._describe(queue, job, export_format.encode(job)), self.step, presence),
        )
        return row.lastrowid or 0

    def add_lost_job(self, queue: QueueHistory, lost: LostLine, *, has_hash: bool) -> None:
        """Enter a job that was already missing at the first census. An orphan keeps its ID."""
        job = lost.job
        self.database.execute(
            f"INSERT INTO jobs ({_DESCRIBED_COLUMNS}, rank, loss, number, holds_id, was_unsure,"  # noqa: S608
            " restored_ms, is_lost, is_early)"
            " VALUES (?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?, 1, 0)",
            (
                *self._describe(queue, job, export_format.encode(job)),
                _RESTORED_RANK + job.rank,
                lost.loss,
                lost.number,
                has_hash,
                job.doubt in ("may_have_run", "vanished"),
                job.restored_ms or int(job.was_restored),
            ),
        )

    def _describe(self, queue: QueueHistory, job: JobLine, content: bytes) -> tuple[object, ...]:
        job_id = to_bytes(job.id)
        self.index_relations(job)
        return (
            queue.number,
            job_id,
            to_bytes(job.fields["timestamp"]),
            content,
            identity.get_scheduler_prefix(job_id, job.fields) or None,
            len(job.dependencies),
            job.state,
            to_bytes(job.fields.get("deid", "")) or None,
        )

    def index_relations(self, job: JobLine) -> None:
        """Learn the IDs of a job's children, and of its scheduler's other jobs."""
        if "rjk" in job.fields:
            self.next_jobs.add(job.id, job.fields)
        for child in job.dependencies:
            self.index_child(child)

    def index_child(self, key: str) -> None:
        """Note that a parent needs the result of the job with this key."""
        if identity.may_be_generated(job := key.rpartition(":")[2]):
            self.numeric_children.add(job)

    def add_metadata(self, queue: QueueHistory, line: QueueRecord) -> None:
        """Enter a queue's settings, or add or replace a scheduler or key."""
        if isinstance(line, QueueLine):
            queue.major, queue.last_id = line.major, line.last_id
            queue.settings, queue.is_paused = line.settings, line.is_paused
        # A deduplication key without an expiry is restored along with its job.
        elif not isinstance(line, KeyLine) or line.expires or not line.key.startswith("de:"):
            name = to_bytes(getattr(line, "id", "") or getattr(line, "key", ""))
            row = (queue.number, line.kind, name, export_format.encode(line))
            self.database.execute("INSERT OR REPLACE INTO others VALUES (?, ?, ?, ?)", row)

    def get_metadata(self, queue: QueueHistory, kind: str, name: str) -> object:
        """Return the line of a scheduler or key, or None."""
        query = "SELECT line FROM others WHERE queue = ? AND kind = ? AND name = ?"
        row = self.database.execute(query, (queue.number, kind, to_bytes(name))).fetchone()
        return row and export_format.decode(row[0], "the ledger")

    def has_template(self, queue: QueueHistory, scheduler: str) -> bool:
        """Return whether a scheduler was read with its template, which an eviction may delete."""
        line = self.get_metadata(queue, "scheduler", scheduler)
        return isinstance(line, SchedulerLine) and "name" in line.fields

    def build_line_fields(self, queue: QueueHistory) -> dict[str, Any]:
        """Return the fields that all lines of a queue have in common."""
        name = queue.name
        return {
            "format": FULL_EXPORT_FORMAT,
            "prefix": name.prefix,
            "queue": name.name,
            "db": name.db or 0,
            "file": self.file,
            "reason": FULL_EXPORT_REASON,
        }

    def add_hole(
        self, queue: QueueHistory, until_ms: int, *, is_blind: bool, wipe: Wipe, reason: str
    ) -> Hole:
        """Record that a queue's record is incomplete at this point."""
        hole = Hole(
            step=self.advance(), until_ms=until_ms, is_blind=is_blind, wipe=wipe, reason=reason
        )
        hole.last_event = queue.cursor
        queue.holes.append(hole)
        # The events with an orphan's ID may now belong to a new job.
        self.update(queue, "holds_id = 0", "is_lost AND holds_id")
        self.doubt_deletions(queue)
        return hole

    def doubt_deletions(self, queue: QueueHistory) -> None:
        """Record that a snapshot may have brought back the jobs that were found deleted."""
        if queue.has_dataless_jobs:
            self.update(queue, "is_dataless = 0", "is_dataless")
        queue.has_dataless_jobs = False

    def prove_wipe(self, queue: QueueHistory, wipe: Wipe, after: int, time_ms: int) -> list[Hole]:
        """Record that a queue was deleted after a step. Return the holes in which that can be.

        The last of them gets the wipe, since it follows the most sightings.
        """
        # The deletion would have erased the markers of an earlier restore, or lowered its counter.
        intact = (sighting.step for sighting in queue.restores if not sighting.is_erased)
        before = min((step for step in intact if step > after), default=self.step + 2)
        if known := [hole for hole in queue.wipes if after < hole.step < before]:
            return known[:1]
        holes = [hole for hole in queue.holes if after < hole.step < before]
        if not holes:  # a restore leaves the step before its own free
            self.step = max(self.step, before - 1)
            # An obliterate leaves the markers, so it can also have happened in a later hole.
            is_blind = queue.is_blind_after(after)
            holes = [Hole(step=before - 1, until_ms=time_ms, is_blind=is_blind, reason=wipe)]
            queue.holes = sorted((*queue.holes, *holes), key=lambda hole: hole.step)
        holes[-1].wipe = wipe
        return holes

    def mark_present(self, queue: QueueHistory, job: bytes, timestamp: bytes, state: str) -> bool:
        """Record that the last census has found a job. Return whether the ledger knew it."""
        scheduler = identity.get_scheduler_prefix(job)
        if scheduler and state not in (*TERMINAL_STATES, "active"):
            queue.running_schedulers.add(scheduler)
        presence = "unplaced" if state == ORPHANED else "present"
        marked = self.database.execute(
            "UPDATE jobs SET presence = ? WHERE queue = ? AND id IN (?, ?)"
            " AND (timestamp = ? OR (timestamp IS NULL AND holds_id))",
            (presence, queue.number, *list_job_ids(job, timestamp), timestamp),
        )
        self.database.execute(
            "UPDATE jobs SET holds_id = 0, is_displaced = 1, other_timestamp = ?3 WHERE queue = ?1"
            " AND id = ?2 AND timestamp != ?3 AND is_early AND (holds_id OR is_displaced)",
            (queue.number, job, timestamp),
        )
        return marked.rowcount > 0

    def select(self, queue: QueueHistory, columns: str, condition: str, *values: object) -> Any:
        """Query a queue's jobs. `columns` and `condition` are SQL fragments."""
        query = f"SELECT {columns} FROM jobs WHERE queue = ? AND {condition}"  # noqa: S608
        return self.database.execute(query, (queue.number, *values))

    def update(self, queue: QueueHistory, changes: str, condition: str, *values: object) -> None:
        """Update a queue's jobs. `changes` and `condition` are SQL fragments."""
        # The `+` keeps SQLite from scanning a queue's index when it has serial numbers.
        column = "+queue" if condition.startswith("serial") else "queue"
        query = f"UPDATE jobs SET {changes} WHERE {column} = {queue.number} AND {condition}"  # noqa: S608
        self.database.execute(query, values)

    def count(self, queue: QueueHistory, condition: str, *values: object) -> int:
        """Count the jobs of a queue that match an SQL condition."""
        return int(self.select(queue, "count(*)", condition, *values).fetchone()[0])

    def has(self, queue: QueueHistory, condition: str, *values: object) -> bool:
        """Return whether any job of a queue matches an SQL condition."""
        return self.select(queue, "1", f"{condition} LIMIT 1", *values).fetchone() is not None

    def has_missing_jobs(self, queue: QueueHistory, condition: str = "1") -> bool:
        """Return whether an unfinished job that matches an SQL condition has no hash."""
        return self.has(queue, f"{IS_EXPECTED} AND presence = '' AND {condition}")

    def iter_generated_jobs(
        self, queue: QueueHistory, condition: str, *values: object
    ) -> Iterator[tuple[int, int]]:
        """Yield the serial number and the ID of each matching job that has a generated ID."""
        for serial, job_id, content in self.select(queue, "serial, id, line", condition, *values):
            job = decode_job(content) if identity.may_be_generated(job_id) else None
            if job and has_generated_id(job):
                yield serial, int(job_id)

    def find_inheritors(self, queue: QueueHistory) -> Collection[int]:
        """Return the jobs of the first census that had overwritten a finished job."""
        condition = f"state NOT IN {STARTED_STATES} AND instr(line, ?)"
        rows = self.select(queue, "serial, line", condition, b'"finishedOn"')
        jobs = ((serial, decode_job(content)) for serial, content in rows)
        return [
            serial
            for serial, job in jobs
            if job and identity.has_inherited(job.fields, "finishedOn")
        ]


def build_id_condition(jobs: Iterable[bytes]) -> str:
    """Return SQL for the jobs with any of these IDs. SQLite limits the number of parameters."""
    literals = (f"x'{job.hex()}'" for job in jobs)
    return f"id IN ({', '.join(literals)})"


def decode_job(content: bytes | None) -> JobLine | None:
    """Decode the `line` column, which is empty if the job was never read."""
    job = export_format.decode(content, "the ledger") if content else None
    return job if isinstance(job, JobLine) else None
