"""An SQLite table that tracks the latest state of exported and subsequently added jobs.

The invariant: a job is identified by its id and timestamp, and at most one job owns an id at a
time. Applying an event twice has no effect.

The table is on disk, so that memory does not grow with the queues.
"""

import math
import sqlite3
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Any

from msgspec.structs import asdict, replace

from sturdis.access.bullmq import export_format, rules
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
from sturdis.access.bullmq.restore_file import get_line_queue
from sturdis.data.archive.exports.journal.segments import ChildStatus, JournalBlock, JournalSegment
from sturdis.data.archive.exports.ledger import identity, parents, unread
from sturdis.data.archive.exports.ledger.identity import IdOwner, StateBeforeGap
from sturdis.data.archive.exports.ledger.queue_entry import HeldJob, QueueEntry
from sturdis.data.archive.exports.ledger.verdicts import QueueEventGap
from sturdis.data.archive.exports.records import ExportRecord, ServerCounters
from sturdis.data.archive.losses import get_original_id, get_scheduler_prefix
from sturdis.data.archive.rollbacks import MAX_KEY_COUNT_AGE_MS
from sturdis.model import formats
from sturdis.model.bullmq.changes import JobChange
from sturdis.model.bullmq.events import TERMINAL_EVENTS, event_sort_key
from sturdis.model.bullmq.identity import NextJobIndex, has_inherited, may_be_generated
from sturdis.model.bullmq.queues import FINISHED_STATES, PAUSE_FIELD, Queue
from sturdis.model.bullmq.text import to_bytes, to_text

SCHEMA = """
CREATE TABLE jobs (
    serial INTEGER PRIMARY KEY, queue, id, timestamp, line, scheduler, is_parent,
    state, detail DEFAULT '', event DEFAULT '', step DEFAULT 0, is_exported DEFAULT 0,
    is_early DEFAULT 1, is_removed DEFAULT 0, is_displaced DEFAULT 0, presence DEFAULT '',
    mark DEFAULT '', is_stray DEFAULT 0, place, rank, other_timestamp
);
CREATE INDEX ids ON jobs (queue, id);
CREATE INDEX schedulers ON jobs (queue, scheduler) WHERE scheduler IS NOT NULL;
CREATE TABLE before_gaps (
    queue, serial, next_step, state, detail, event, step, place, rank, is_removed
);
CREATE TABLE children (db, parent, child, content, PRIMARY KEY (db, parent, child));
CREATE TABLE others (queue, kind, name, line, PRIMARY KEY (queue, kind, name));
"""
"""The job table schema. The less obvious `jobs` columns are:

- `step`: a counter that orders changes and gaps.
- `is_early`: the job existed before the server or the later export was read.
- `is_displaced`: another job has taken its id; see `identity.ID_REUSE_CONFIRMED`.
- `other_timestamp`: the timestamp of the job that has its id on the server.
- `mark`: what a restore did with it, "restored" or "replaced".
- `is_stray`: it has events but was neither exported nor added, so a restore may have written it.
- `place`: as in `JobChange`.
- `rank`: orders the waiting jobs that were seen in their list. The others follow, by `step`.

`before_gaps` holds a job's state before its first change after trimmed events, at `next_step`.

`children` holds the status changes of individual children since their parent was last read in full.
"""

SUPERSEDED = "superseded"
"""State of a scheduler's delayed job after an upsert replaces it without an event."""

TERMINAL_STATES = (*FINISHED_STATES, ORPHANED, SUPERSEDED)
"""States in which a job is not expected to run."""

STATE_COLUMNS = "state, detail, event, step, place, rank, is_displaced"

_SAVED_COLUMNS = "state, detail, event, step, place, rank, is_removed"

_SELECT_ID_OWNER_SQL = """
SELECT serial, timestamp, event, step, is_exported, state FROM jobs
WHERE queue = ? AND id = ? AND NOT is_displaced
"""


class QueueChangedError(Exception):
    """Raised if a seemingly unchanged queue has logged events, possibly due to a rollback."""


class JobTable:
    """The jobs of an export, updated by replaying the journal.

    Args:
        database: An SQLite database with `SCHEMA`.
        base: The export's record.
        only_db: Limits the table to the queues of one database.
    """

    def __init__(
        self, database: sqlite3.Connection, base: ExportRecord, only_db: int | None = None
    ) -> None:
        self._only_db = only_db
        self._execute = database.execute
        self._execute_many = database.executemany
        database.create_function("classify_reuse", 2, self._classify_reuse)
        self.base = base
        self.entries: dict[Queue, QueueEntry] = {}
        self.file = f"{base.time_ms:x}"
        """The file ID used in restore markers for jobs from this table."""
        self.step = 0
        self.next_jobs = NextJobIndex()
        self._numeric_children: set[str] = set()
        """The numeric IDs that a parent in any queue has waited for."""
        self.restart: identity.ServerRestart | None = None
        """Set before a replay if the server process has changed since the export."""
        self.may_have_evicted_jobs = False
        """Set before a replay if a job that has completed may have run without its data."""
        self.segments: set[str] = set()
        self.unobserved_since_ms = math.inf
        """When the journal first paused, or was continued by another backup process."""
        self.replayed_ms = base.time_ms
        for state in (state for state in base.queues if self.is_in_scope(state.name)):
            entry = self.get_entry(state.name)
            entry.exported = state
            entry.cursor = state.before.last_event
            entry.newest_id = state.before.last_id
        self._unrestored_queues = {
            name for loss in base.losses for name in {*loss.queues} - loss.restored_queues
        }
        self.lag_ms = 0
        """How long the oldest Bull change in the last segment waited to be stored."""

    @property
    def changed_entries(self) -> dict[Queue, QueueEntry]:
        """The entries that have jobs in the table."""
        return {name: entry for name, entry in self.entries.items() if not entry.is_unchanged}

    def is_in_scope(self, name: Queue) -> bool:
        """Return whether the table covers a queue's database."""
        return self._only_db in (None, name.db or 0)

    def get_entry(self, name: Queue) -> QueueEntry:
        """Return a queue's entry, creating it if needed."""
        if name not in self.entries:
            self.entries[name] = QueueEntry(len(self.entries), name)
        return self.entries[name]

    def load(self, lines: Iterable[tuple[QueueRecord, bytes]], *, is_exported: bool = True) -> None:
        """Load an export from (decoded record, raw line) pairs."""
        for line, content in lines:
            name = get_line_queue(line)
            self.file = line.file
            if not self.is_in_scope(name) or (entry := self.get_entry(name)).is_unchanged:
                continue
            if isinstance(line, JobLine):
                if is_exported and entry.exported and line.id in entry.exported.overwritten:
                    continue
                job = to_bytes(line.id)
                self._index_relations(line)
                row = self._execute(
                    "INSERT INTO jobs (queue, id, timestamp, line, scheduler, is_parent, state,"
                    " event, is_exported, rank) VALUES (?, ?, ?, ?, ?, ?, ?, ?, ?, ?)",
                    (
                        entry.number,
                        job,
                        to_bytes(line.fields["timestamp"]),
                        content,
                        get_scheduler_prefix(job, line.fields) or None,
                        bool(line.dependencies),
                        line.state,
                        entry.cursor,
                        is_exported,
                        line.rank,
                    ),
                )
                if identity.has_finished_predecessor(line.state, line.fields):
                    entry.inheritors.add(row.lastrowid or 0)
                if line.state == ORPHANED:
                    entry.exported_orphans.add(row.lastrowid or 0)
                continue
            if isinstance(line, QueueLine):
                entry.major = line.major
                entry.last_id = line.last_id
                entry.settings = line.settings
                entry.is_paused = line.is_paused
            # A deduplication key without an expiry is restored along with its job.
            elif not isinstance(line, KeyLine) or line.expires or not line.key.startswith("de:"):
                self.store_metadata_line(entry, line, content)

    def _index_relations(self, job: JobLine) -> None:
        self.next_jobs.add(job.id, job.fields)
        for child in job.dependencies:
            self._index_child(child)

    def _index_child(self, key: str) -> None:
        if may_be_generated(job := key.rpartition(":")[2]):
            self._numeric_children.add(job)

    def _needs_no_row(self, change: JobChange) -> bool:
        """Return whether a job has completed, and no parent is known to need its result.

        Completed jobs are not read, so only the parent shows that a job is a child.
        """
        is_completed = change.state == "completed"
        return (
            is_completed and may_be_generated(change.id) and change.id not in self._numeric_children
        )

    def store_metadata_line(
        self, entry: QueueEntry, line: QueueRecord, content: bytes = b""
    ) -> None:
        """Add or replace a scheduler or key."""
        name = to_bytes(getattr(line, "id", "") or getattr(line, "key", ""))
        row = (entry.number, line.kind, name, content or export_format.encode(line))
        self._execute("INSERT OR REPLACE INTO others VALUES (?, ?, ?, ?)", row)

    def replay(self, segment: JournalSegment, *, is_early: bool = True, export_ms: int = 0) -> None:
        """Apply a segment of the journal. `export_ms` is the start of the next export, if any."""
        header = segment.header
        is_linked = header is not None and (
            not self.segments or not header.previous or header.previous in self.segments
        )
        self.segments.add(segment.name)
        has_paused = segment.time_ms - self.replayed_ms > MAX_KEY_COUNT_AGE_MS
        if has_paused or not (is_linked and header and header.previous):
            self.unobserved_since_ms = min(self.unobserved_since_ms, self.replayed_ms)
        self.replayed_ms = segment.time_ms
        if not is_linked:  # for BullMQ, the cursors show what is missing
            for entry in self.entries.values():
                if entry.is_bull:
                    self.record_gap(entry, "unsubscribed", segment.time_ms)
        self.lag_ms = 0
        for block in (block for block in segment.blocks if self.is_in_scope(block.name)):
            # The export supersedes this block. Applying it could count a restart twice.
            if block.time_ms < self.base.time_ms and not block.is_bull:
                continue
            # The next comparison skips a block from before its export, even in a later segment.
            is_last_chance = block.time_ms < export_ms and not block.is_bull
            self.apply(block, is_early=is_early or is_last_chance)
            if block.changes and block.is_bull:
                self.lag_ms = max(
                    self.lag_ms, segment.time_ms - event_sort_key(block.changes[0].event)[0]
                )

    def count_unexplained_removals(self, now: ServerCounters) -> int | None:
        """Return the list removals since the export that no finished job explains, if known."""
        removals = now.removals_since(self.base.counters)
        ends = sum(entry.ends for entry in self.entries.values())  # each takes one LREM
        return None if removals is None else max(0, removals - ends)

    def record_gap(
        self, entry: QueueEntry, kind: str, time_ms: int, *, is_blind: bool = True, pace: int = 0
    ) -> None:
        """Record that events are missing at this point; see `QueueEventGap`."""
        self.step += 1
        entry.gaps.append(
            QueueEventGap(kind=kind, step=self.step, time_ms=time_ms, is_blind=is_blind, pace=pace)
        )

    def apply(self, block: JournalBlock, *, is_early: bool = True) -> None:
        """Apply a block of changes to a queue, ignoring changes that were already applied."""
        entry = self.get_entry(block.name)
        if entry.is_unchanged:
            if block.gap or event_sort_key(block.cursor) > event_sort_key(entry.cursor):
                raise QueueChangedError
            return
        entry.apply_settings(block)
        repeated = entry.find_duplicate_events(block)
        # The block does not continue where the last one ended.
        if event_sort_key(block.after) > event_sort_key(entry.cursor):
            self.record_gap(entry, "trimmed", block.time_ms)
        if block.gap:
            pace = entry.pace if block.was_busy else 0
            self.record_gap(entry, block.gap, block.time_ms, is_blind=block.is_blind, pace=pace)
        if (
            block.gap
            or block.is_bull
            or event_sort_key(block.cursor) > event_sort_key(entry.cursor)
        ):
            entry.record_activity(block)
            entry.cursor = block.cursor
            entry.cleaned += block.cleaned
        for change in self._drop_short_lived_jobs(entry, block.changes):
            if change.event not in repeated or self._has_row(entry, change):
                self._apply_change(entry, change, is_early=is_early)
        entry.late_ms = unread.get_late_read_ms(block, self.base.journal_ms) or entry.late_ms
        self._apply_block_metadata(entry, block)

    def _drop_short_lived_jobs(
        self, entry: QueueEntry, changes: Sequence[JobChange]
    ) -> Sequence[JobChange]:
        """Count and filter out jobs that were added and completed within a single read."""
        short_lived: set[str] = set()
        others: set[str] = set()
        for change in changes:
            (short_lived if change.added and self._needs_no_row(change) else others).add(change.id)
        short_lived -= others
        ids = ", ".join(f"x'{to_bytes(job).hex()}'" for job in short_lived)
        existing_rows = self.select(entry, "id", f"id IN ({ids})") if short_lived else ()
        short_lived.difference_update(to_text(job) for (job,) in existing_rows)
        entry.passed += len(short_lived)
        return [change for change in changes if change.id not in short_lived]

    def _has_row(self, entry: QueueEntry, change: JobChange) -> bool:
        return bool(
            self._execute(_SELECT_ID_OWNER_SQL, (entry.number, to_bytes(change.id))).fetchone()
        )

    def _apply_block_metadata(self, entry: QueueEntry, block: JournalBlock) -> None:
        """Apply a block's job order, child statuses, deduplication keys and schedulers."""
        line_fields = self._build_line_fields(entry)
        self.step += len(block.front)
        ranked = enumerate(map(to_bytes, block.front), start=-self.step)
        query = "UPDATE jobs SET rank = ? WHERE queue = ? AND id = ? AND NOT is_displaced"
        self._execute_many(query, [(rank, entry.number, job) for rank, job in ranked])
        for child in block.children:
            if child.is_awaited:
                self._index_child(child.key)
            row = (block.db, to_bytes(child.parent), to_bytes(child.key), formats.encode(child))
            self._execute("INSERT OR REPLACE INTO children VALUES (?, ?, ?, ?)", row)
        for name, (owner, expires) in block.keys.items():
            query = "DELETE FROM others WHERE queue = ? AND kind = 'key' AND name = ?"
            self._execute(query, (entry.number, to_bytes(f"de:{name}")))
            if expires:
                key = KeyLine(
                    kind="key", key=f"de:{name}", values=[owner], expires=expires, **line_fields
                )
                self.store_metadata_line(entry, key)
        for name, (owner, fields) in block.held.items():
            found = self._execute(_SELECT_ID_OWNER_SQL, (entry.number, to_bytes(owner))).fetchone()
            serial = IdOwner._make(found).serial if found else None
            entry.held[name] = HeldJob(owner, serial, fields)
        for scheduler in block.schedulers:
            entry.unscheduled.discard(scheduler.id)
            if "name" in scheduler.fields or not self.has_template(entry, scheduler.id):
                line = SchedulerLine(kind="scheduler", **line_fields, **asdict(scheduler))
                self.store_metadata_line(entry, line)
        entry.unscheduled.update(block.unscheduled)
        for job in block.superseded:
            self._supersede(entry, "id = ? AND NOT is_removed", to_bytes(job))

    def has_template(self, entry: QueueEntry, scheduler: str) -> bool:
        """Return whether a scheduler was read with its template, which an eviction may delete."""
        query = "SELECT line FROM others WHERE queue = ? AND kind = 'scheduler' AND name = ?"
        row = self._execute(query, (entry.number, to_bytes(scheduler))).fetchone()
        line = row and export_format.decode(row[0], "the journal")
        return isinstance(line, SchedulerLine) and "name" in line.fields

    def _supersede(self, entry: QueueEntry, condition: str, *values: object) -> None:
        condition += f" AND state NOT IN {TERMINAL_STATES} AND step > ?"
        self.update(
            entry, "state = ?", condition, SUPERSEDED, *values, self.get_last_deletion_step(entry)
        )

    def _build_line_fields(self, entry: QueueEntry) -> dict[str, Any]:
        name = entry.name
        queue_fields = {"prefix": name.prefix, "queue": name.name, "db": name.db or 0}
        return {
            "format": FULL_EXPORT_FORMAT,
            **queue_fields,
            "file": self.file,
            "reason": FULL_EXPORT_REASON,
        }

    def _apply_change(self, entry: QueueEntry, change: JobChange, *, is_early: bool) -> None:
        self.step += 1
        owner = self._find_id_owner(entry, change)
        if entry.reused_at and not change.added:
            entry.changed_after_reuse.add(change.id)
        if owner is not None:
            # The event was applied before.
            if event_sort_key(change.event) <= event_sort_key(owner.event):
                return
            if identity.is_completed_before_read(entry, change, owner):
                entry.completed_before_read.add(change.id)
            is_restored = owner.state == "completed" and self._may_be_restored(entry, change)
            if not is_restored and not self._is_new_job(entry, change, owner):
                if self._is_end_of_older_job(entry, change, owner):
                    entry.inheritors.add(owner.serial)
                    if change.state == "completed":
                        return
                if owner.state == "completed" and owner.step and not (change.fields or entry.gaps):
                    entry.listed_twice.add(owner.serial)
                if entry.was_trimmed_after(owner.step):
                    self._save_state_before_gap(owner.serial)
                self._update_job_state(entry, owner.serial, change, owner.timestamp)
                return
            # The ID was reused. Keep the previous owner's row, since that job may be lost.
            certainty = identity.ID_REUSE_CONFIRMED if change.fields else identity.ID_REUSE_ASSUMED
            self.update(entry, "is_displaced = ?", "serial = ?", certainty, owner.serial)
            if owner.state not in TERMINAL_STATES:
                entry.reused_at[owner.serial] = change.added
            self._supersede(entry, "serial = ? AND scheduler IS NOT NULL", owner.serial)
        elif entry.gaps and not (change.added or entry.is_bull):
            entry.added_in_gaps[change.id] = self.step

        if self._may_be_restored(entry, change):
            self._insert(entry, change, is_early=is_early)
            self._execute("UPDATE jobs SET is_stray = 1 WHERE serial = last_insert_rowid()")
        elif self._needs_no_row(change):
            entry.passed += 1
        elif change.added or change.state not in TERMINAL_EVENTS:
            self._insert(entry, change, is_early=is_early)

    def _save_state_before_gap(self, serial: int) -> None:
        row = f"SELECT queue, serial, ?, {_SAVED_COLUMNS} FROM jobs WHERE serial = ?"  # noqa: S608
        self._execute(f"INSERT INTO before_gaps {row}", (self.step, serial))

    def list_states_before_gaps(self, entry: QueueEntry) -> Iterator[StateBeforeGap]:
        """Yield the saved states of a queue's jobs, newest first."""
        query = "SELECT rowid, serial, step, next_step FROM before_gaps WHERE queue = ?"
        rows = self._execute(f"{query} ORDER BY rowid DESC", (entry.number,))
        return map(StateBeforeGap._make, rows)

    def return_to_state(self, entry: QueueEntry, saved: StateBeforeGap) -> None:
        """Undo the changes to a job since a saved state."""
        row = f"SELECT {_SAVED_COLUMNS} FROM before_gaps WHERE rowid = ?"  # noqa: S608
        self.update(entry, f"({_SAVED_COLUMNS}) = ({row})", "serial = ?", saved.row, saved.serial)

    def _is_end_of_older_job(self, entry: QueueEntry, change: JobChange, owner: IdOwner) -> bool:
        """Return whether a change has the result of an active job that `owner` has overwritten."""
        if not change.ended_without_start or identity.may_have_started(entry, owner):
            return False
        job = self.get_job(entry, owner.serial)
        if not (job and has_generated_id(job)):
            return False
        if has_inherited(job.fields, "processedOn"):
            return True
        # The times come from different clients, so the older job can seem to have started later.
        is_older_job = "id = ? AND is_displaced AND state = 'active'"
        has_older_job = self.select(entry, "1", is_older_job, to_bytes(job.id)).fetchone()
        return bool(has_older_job and "processedOn" in job.fields and not entry.is_bull)

    def _is_new_job(self, entry: QueueEntry, change: JobChange, owner: IdOwner) -> bool:
        if identity.is_new_job(entry, change, owner):
            return True
        # Bull also publishes a promotion as an add, but the counter was about to reach this ID.
        if entry.is_bull and change.added and self._is_ahead(entry, owner):
            job = self.get_job(entry, owner.serial)
            if job and identity.is_different_job(change, job, identity.ServerRestart()):
                return True
        # Bull's ID counter may have dropped in a restart and recovered before it was next read.
        if not (entry.is_bull and self.restart and owner.step < self.restart.find_step(entry)):
            return False
        # A job added during the gap is only seen when it finishes, just like a surviving job.
        has_counter_fallen = self.get_last_deletion_step(entry) > owner.step
        job = self.get_job(entry, owner.serial)
        is_generated = has_generated_id(job) if job else may_be_generated(change.id)
        if has_counter_fallen and is_generated and not change.fields:
            return True
        return job is not None and identity.is_different_job(change, job, self.restart)

    def _is_ahead(self, entry: QueueEntry, owner: IdOwner) -> bool:
        """Return whether a job was exported with a generated ID above the queue's counter."""
        if not (owner.is_exported and entry.exported) or owner.step:
            return False
        condition = "serial = ? AND CAST(id AS INTEGER) > ?"
        return self.has_generated_job(
            entry, condition, owner.serial, entry.exported.progress.last_id
        )

    def _find_id_owner(self, entry: QueueEntry, change: JobChange) -> IdOwner | None:
        """Return the job that currently owns the change's ID, if any."""
        job = to_bytes(change.id)
        row = self._execute(_SELECT_ID_OWNER_SQL, (entry.number, job)).fetchone()
        # A restore emits no `added` event, and may have used the old id or a new one.
        if not change.added:
            row = (
                self._reclaim_original_id(entry, job, change)
                or row
                or self._find_renamed_job(entry, job)
            )
        return None if row is None else IdOwner._make(row)

    def _may_be_restored(self, entry: QueueEntry, change: JobChange) -> bool:
        """Return whether a change to an unknown job can only come from a restore."""
        if change.added or change.state == "removed" or entry.name not in self._unrestored_queues:
            return False
        if "-" in change.id and change.id.rpartition("-")[2].isdecimal():
            return True  # `ID-TIMESTAMP` or a custom ID: neither is reused for a different job
        exported = entry.exported.progress.last_event if entry.exported else ""
        since = exported or f"{self.base.time_ms + self.base.took_ms}-0"
        is_later = event_sort_key(change.event) > event_sort_key(since)
        return is_later and not any(gap.is_blind for gap in entry.gaps)

    def _reclaim_original_id(self, entry: QueueEntry, job: bytes, change: JobChange) -> Any:
        """Return the row of a lost job that was restored under its original id, or None.

        A newer job used the ID and has since completed, so later events belong to the lost job.
        """
        if not entry.gaps or change.state == "removed":
            return None
        rows = self.select(
            entry, "serial, state, event, is_displaced, is_removed", "id = ? ORDER BY serial", job
        ).fetchall()
        lost = None
        for serial, state, event, is_displaced, is_removed in rows:
            if event_sort_key(change.event) <= event_sort_key(event) or not (
                is_displaced or state == "completed"
            ):
                return None
            if is_displaced and not is_removed and state not in TERMINAL_STATES:
                lost = serial
        if lost is None:
            return None
        entry.reclaimed[lost] = self.select(entry, STATE_COLUMNS, "serial = ?", lost).fetchone()
        self.update(entry, "is_displaced = serial != ?", "id = ?", lost, job)
        return self._execute(_SELECT_ID_OWNER_SQL, (entry.number, job)).fetchone()

    def _find_renamed_job(self, entry: QueueEntry, job: bytes) -> Any:
        """Return the row of a job that a restore renamed to this `ID-TIMESTAMP`, or None."""
        original_id, _dash, timestamp = job.rpartition(b"-")
        if not (original_id and timestamp.isdigit()):
            return None
        query = _SELECT_ID_OWNER_SQL.replace("NOT is_displaced", "timestamp = ?")
        return self._execute(query, (entry.number, original_id, timestamp)).fetchone()

    def _insert(self, entry: QueueEntry, change: JobChange, *, is_early: bool) -> None:
        job = to_bytes(change.id)
        scheduler = get_scheduler_prefix(job, change.fields) if change.added else b""
        if scheduler and change.place is None and change.state in ("waiting", "delayed"):
            # The job was not read, so it is unknown which job it replaced.
            self._supersede(entry, "scheduler = ? AND state = 'delayed'", scheduler)
        columns = "queue, id, scheduler, state, step, is_early"
        query = f"INSERT INTO jobs ({columns}) VALUES (?, ?, ?, ?, ?, ?)"  # noqa: S608
        row = (entry.number, job, scheduler or None, "waiting", self.step, is_early)
        self._update_job_state(entry, self._execute(query, row).lastrowid or 0, change, None)

    @staticmethod
    def get_last_deletion_step(entry: QueueEntry) -> int:
        """Return the step at which a queue was last deleted, or -1."""
        return max((gap.step for gap in entry.gaps if gap.is_data_loss), default=-1)

    def _update_job_state(
        self, entry: QueueEntry, serial: int, change: JobChange, timestamp: bytes | None
    ) -> None:
        if change.state == "removed":
            query = "UPDATE jobs SET is_removed = 1, event = ? WHERE serial = ?"
            self._execute(query, (change.event, serial))
            return
        fields = change.fields or {}
        parts = change.parts or {}
        # A read after a bulk deletion may have returned a different job with this ID.
        is_read = bool(fields) and timestamp in (None, to_bytes(fields["timestamp"]))
        position = change.place if is_read else None
        self._execute(
            "UPDATE jobs SET state = ?, detail = ?, event = ?, step = ?, is_removed = 0, place = ?,"
            " rank = NULL WHERE serial = ?",
            (change.state, to_bytes(change.detail), change.event, self.step, position, serial),
        )
        if not is_read:
            return
        if change.added and identity.has_finished_predecessor(change.state, fields):
            entry.inheritors.add(serial)
        # This read includes the held job, unless a failure has released it before a retry.
        name = fields.get("deid", "")
        if "finishedOn" not in fields and entry.get_held_fields(name, change.id, serial):
            del entry.held[name]
        content: dict[str, Any] = {"id": change.id, "fields": fields, **parts}
        line = JobLine(
            state="waiting",
            place="",
            major=entry.major,
            **self._build_line_fields(entry),
            **content,
        )
        self._index_relations(line)
        query = "UPDATE jobs SET timestamp = ?, line = ?, is_parent = ? WHERE serial = ?"
        values = (
            to_bytes(fields["timestamp"]),
            export_format.encode(line),
            bool(line.dependencies),
        )
        self._execute(query, (*values, serial))
        query = "DELETE FROM children WHERE db = ? AND parent = ?"
        self._execute(query, (entry.name.db or 0, entry.name.key(to_bytes(change.id))))

    def mark_present(
        self, entry: QueueEntry, job: bytes, timestamp: bytes, *, is_placed: bool = True
    ) -> None:
        """Mark a job as present. `is_placed` is False if its hash is in no state's list or set."""
        if scheduler := get_scheduler_prefix(job):
            entry.present_schedulers.add(scheduler)
        saved = get_original_id(job, int(timestamp)) if timestamp.isdigit() else job
        self._execute(
            "UPDATE jobs SET presence = ?1 WHERE queue = ?2 AND id IN (?3, ?4)"
            " AND (timestamp = ?5 OR (timestamp IS NULL AND NOT is_displaced))",
            ("present" if is_placed else "unplaced", entry.number, job, saved, timestamp),
        )
        self._execute(
            "UPDATE jobs SET is_displaced = classify_reuse(?3, timestamp), other_timestamp = ?3"
            " WHERE queue = ?1 AND id = ?2 AND timestamp != ?3 AND is_early",
            (entry.number, job, timestamp),
        )

    def _classify_reuse(self, timestamp: bytes, lost_timestamp: bytes) -> int:
        is_outdated = self.restart and not rules.is_added_later(timestamp, lost_timestamp)
        return identity.ID_OF_OUTDATED_JOB if is_outdated else identity.ID_REUSE_CONFIRMED

    def set_restore_markers(
        self, entry: QueueEntry, marks: Mapping[tuple[bytes, bytes], str]
    ) -> None:
        """Record the restore status of jobs, keyed by ID and timestamp."""
        query = "UPDATE jobs SET mark = ? WHERE queue = ? AND id = ? AND timestamp = ?"
        self._execute_many(query, [(mark, entry.number, *job) for job, mark in marks.items()])

    def select(self, entry: QueueEntry, columns: str, condition: str, *values: object) -> Any:
        """Query a queue's jobs. `columns` and `condition` are SQL fragments."""
        query = f"SELECT {columns} FROM jobs WHERE queue = ? AND {condition}"  # noqa: S608
        return self._execute(query, (entry.number, *values))

    def update(self, entry: QueueEntry, changes: str, condition: str, *values: object) -> None:
        """Update a queue's jobs. `changes` and `condition` are SQL fragments."""
        query = f"UPDATE jobs SET {changes} WHERE queue = {entry.number} AND {condition}"  # noqa: S608
        self._execute(query, values)

    def count_completed(self, entry: QueueEntry) -> int:
        """Count the exported jobs that have since completed and been removed."""
        condition = "is_exported AND step AND state = 'completed' AND presence = ''"
        return int(self.select(entry, "count(*)", condition).fetchone()[0])

    def has_missing_jobs(self, entry: QueueEntry, condition: str = "1") -> bool:
        """Return whether any unfinished job matching the SQL condition is missing."""
        is_gone = (
            f"is_early AND presence = '' AND NOT is_removed AND state NOT IN {TERMINAL_STATES}"
        )
        return bool(self.select(entry, "1", f"{is_gone} AND {condition} LIMIT 1").fetchone())

    def has_generated_job(self, entry: QueueEntry, condition: str, *values: object) -> bool:
        """Return whether any job matching the SQL condition is known to have a generated ID."""
        return any(self.iter_generated_jobs(entry, condition, *values))

    def iter_generated_jobs(
        self, entry: QueueEntry, condition: str, *values: object
    ) -> Iterator[tuple[int, int]]:
        """Yield the serial number and the ID of each matching job that has a generated ID."""
        for serial, job_id, content in self.select(entry, "serial, id, line", condition, *values):
            job = parents.decode_job(content) if may_be_generated(job_id) else None
            if job and has_generated_id(job):
                yield serial, int(job_id)

    def iter_metadata_lines(self, entry: QueueEntry, *, is_removal: bool) -> Iterator[QueueRecord]:
        """Yield a queue's schedulers, keys and settings in export order.

        A scheduler whose next job was removed also counts as removed, and is only included if
        `is_removal` is true.
        """
        is_removed = "id = ? AND is_removed AND NOT is_displaced"
        query = "SELECT line FROM others WHERE queue = ? ORDER BY kind != 'scheduler', rowid"
        for (content,) in self._execute(query, (entry.number,)).fetchall():
            line = export_format.decode(content, "the export")
            if isinstance(line, SchedulerLine) and not is_removal:
                ids = self.next_jobs.get_ids(to_bytes(line.id), line.due_ms)
                if line.id in entry.unscheduled or any(
                    self.select(entry, "1", is_removed, job).fetchone() for job in ids
                ):
                    continue
            if isinstance(line, QueueRecord):
                yield line
        settings = dict(entry.settings)
        if not entry.is_paused:
            settings.pop("paused", None)
            settings.pop(PAUSE_FIELD, None)
        elif not entry.is_bull:
            settings["paused"] = "1"
        yield QueueLine(
            kind="queue",
            major=entry.major,
            settings=settings,
            is_paused=entry.is_paused,
            last_id=entry.last_id,
            **self._build_line_fields(entry),
        )

    def requeue_scheduler_jobs(self, entry: QueueEntry) -> None:
        """Requeue the last job of each scheduler that was deleted before it could be re-read.

        Such a scheduler is saved with that job's due time, so it only resumes if that job runs.
        """
        condition = f"""
            id = ? AND state IN {("completed", SUPERSEDED)} AND presence = '' AND mark = ''
            AND NOT is_displaced AND step < ? AND serial < (
                SELECT max(serial) FROM jobs AS next
                WHERE next.queue = jobs.queue AND next.scheduler = jobs.scheduler
            )
        """  # noqa: S608
        changes = "state = 'delayed', place = NULL, detail = ?"
        for line in self.iter_metadata_lines(entry, is_removal=False):
            if isinstance(line, SchedulerLine):
                due = line.due_ms
                deletion_step = self.get_last_deletion_step(entry)
                for job in self.next_jobs.get_ids(to_bytes(line.id), due):
                    self.update(entry, changes, condition, b"%d" % due, job, deletion_step)

    def get_job(self, entry: QueueEntry, serial: int) -> JobLine | None:
        """Return a job in its last known state, or None if its data was never read."""
        columns = "line, state, detail, event, step, place"
        content, state, detail, event, step, position = self.select(
            entry, columns, "serial = ?", serial
        ).fetchone()
        if (job := parents.decode_job(content)) is None:
            return None
        if entry.major and not job.major:  # the job was read before the version was known
            job = replace(job, major=entry.major)
        if position is not None:
            job = replace(job, state=state, place=position)
        elif step:
            job = unread.move_to_state(
                job, state, detail=to_text(detail), time_ms=event_sort_key(event)[0], counter=step
            )
        if step and state == "active":
            job = replace(job, lock=to_text(detail))
        held = entry.get_held_fields(job.fields.get("deid", ""), job.id, serial)
        if serial in entry.releasers:
            job = replace(job, deduplication=job.deduplication[:2])
        elif held and job.state not in FINISHED_STATES:
            job = replace(job, deduplication=[job.fields["deid"], "-1", *held])
        job = self._apply_dedup_expiry(entry, parents.apply_child_updates(self, entry, job))
        if job.dependencies and event:
            job = rules.record_waiting_time(job, event_sort_key(event)[0])
        return rules.apply_completions(job, parents.iter_child_results(self, entry, job))

    def _apply_dedup_expiry(self, entry: QueueEntry, job: JobLine) -> JobLine:
        """Update a job's deduplication key expiry, which duplicates can extend."""
        if not job.deduplication:
            return job
        name, _expires, *next_job = job.deduplication
        query = "SELECT line FROM others WHERE queue = ? AND kind = 'key' AND name = ?"
        for (content,) in self._execute(query, (entry.number, to_bytes(f"de:{name}"))).fetchall():
            key = export_format.decode(content, "the journal")
            if isinstance(key, KeyLine) and key.values[0] == job.id:
                return replace(job, deduplication=[name, str(key.expires), *next_job])
        return job

    def list_child_updates(self, entry: QueueEntry, parent: JobLine) -> list[ChildStatus]:
        """Return the status changes of a parent's children since it was last read."""
        query = "SELECT content FROM children WHERE db = ? AND parent = ? ORDER BY rowid"
        rows = self._execute(query, (entry.name.db or 0, entry.name.key(to_bytes(parent.id))))
        return [formats.decode(content, ChildStatus) for (content,) in rows]
