"""Reconstruct a server's jobs at a point in its backup, from a snapshot and the stream.

Rows are kept in a temporary SQLite database, which spills to disk above 32 MiB (about 600,000
jobs).

A gap is a period in which nothing was backed up, such as a server restart.
"""

import sqlite3
from collections import Counter, defaultdict, deque
from collections.abc import Iterable, Iterator, Mapping, Sequence
from itertools import islice
from typing import NamedTuple

from msgspec.structs import replace

from sturdis.data.archive.records import losses
from sturdis.data.archive.records.losses import (
    RESTORE_MARKERS_SUFFIX,
    EventId,
    EventStreamSummary,
    LostQueue,
    QueueGapComparison,
)
from sturdis.data.archive.stream.loss.repeat_deletions import (
    DeletionEvidence,
    RestorePlacement,
    iter_written_jobs,
)
from sturdis.data.archive.stream.loss.snapshot_keys import HASH_TYPES, SnapshotKey
from sturdis.data.archive.stream.parsing import DELETE_COMMANDS, WriteCommand
from sturdis.data.ledger import rollbacks
from sturdis.data.ledger.snapshot_ends import LaterEnds
from sturdis.model.bullmq import identity
from sturdis.model.bullmq.identity import get_original_id, get_scheduler_prefix
from sturdis.model.bullmq.invariants import MIN_INHERITED_LEAD_MS
from sturdis.model.bullmq.layout import KeyOwnerIndex
from sturdis.model.bullmq.queues import Queue, queue_from_base
from sturdis.model.bullmq.requeue_marks import REPAIRED_FIELD
from sturdis.model.bullmq.text import to_text
from sturdis.model.rdb import layouts

# Marker keys for the `restore --replace` staging databases. See data/restore/swap.py.
_SPARE_DB_KEY = b"sturdis:restore:spare"
_STAGING_DB_KEY = b"sturdis:restore:staging"

_SCHEMA = """
PRAGMA journal_mode = OFF;
PRAGMA cache_size = -32768;
CREATE TABLE jobs (
    db INTEGER, key BLOB, timestamp INTEGER, due_ms INTEGER, is_named INTEGER, is_finished INTEGER,
    is_scheduled INTEGER, PRIMARY KEY (db, key)
) WITHOUT ROWID;
CREATE TABLE parts (db INTEGER, key BLOB, value BLOB, stream BLOB, PRIMARY KEY (db, key));
CREATE TABLE held (db INTEGER, key BLOB, job BLOB, PRIMARY KEY (db, key));
CREATE TABLE repaired (db INTEGER, key BLOB, time BLOB, PRIMARY KEY (db, key));
CREATE TABLE stubs (db INTEGER, key BLOB, PRIMARY KEY (db, key));
CREATE TABLE marks (db INTEGER, key BLOB, mark BLOB, value BLOB);
CREATE INDEX marks_of_queue ON marks (db, key);
"""
"""The inventory schema.

`parts` holds the keys that identify a queue: `meta`, `id` (with its value) and `events` (with its
last ID). `stubs` holds a snapshot's jobs that a worker has run without their data."""

_SET_STATE_SQL = "UPDATE jobs SET is_finished = ? WHERE db = ? AND key = ?"

_TABLES = ("jobs", "parts", "held", "repaired", "stubs", "marks")
_QUEUE_KEY_SUFFIXES = (b":meta", b":id", b":events")
_JOB_FIELDS = frozenset(
    (b"timestamp", b"opts", b"rjk", b"delay", b"returnvalue", b"finishedOn", b"jid", REPAIRED_FIELD)
)
_MAX_DIGITS = 18

HASH_WRITE_COMMANDS = (b"HSET", b"HMSET", b"HSETNX")
"""HSETNX is replicated only if it has set its field."""

COMPLETED = 1
FAILED = 2

MAX_PENDING = 20_000

EVENTS_PER_SAMPLE = 500
MAX_SAMPLES = 2_000
"""Maximum number of event IDs sampled per stream.

A stream keeps 10,000 events by default, so any snapshot of it contains several samples."""


class InventoryJob(NamedTuple):
    """A job's identity, and the facts that show whether it may have run."""

    id: bytes
    timestamp: int
    due_ms: int
    is_named: bool
    """Whether the job has a custom ID."""
    is_finished: int
    """`COMPLETED`, `FAILED`, or 0 if the job is unfinished."""
    is_scheduled: bool = False

    @property
    def number(self) -> int:
        """The auto-generated job ID, or 0 for a custom ID."""
        return int(self.id) if not self.is_named and identity.may_be_generated(self.id) else 0


def _parse_int(text: bytes | None) -> int:
    digits = (text or b"").partition(b".")[0]
    return int(digits) if digits.isdigit() and len(digits) <= _MAX_DIGITS else 0


def _is_scheduled(key: bytes, fields: Mapping[bytes, bytes]) -> bool:
    if (start := key.find(b":repeat:")) < 0:
        return False
    job_id = to_text(key[start + 1 :])
    return bool(identity.find_scheduled_run(job_id, identity.decode_scheduler_fields(fields)))


def get_job_timestamp(fields: Mapping[bytes, bytes]) -> int | None:
    """Return the timestamp from a job's hash fields, or None if the hash is not a job."""
    return (
        _parse_int(fields[b"timestamp"]) if b"timestamp" in fields and b"opts" in fields else None
    )


def extract_hash_fields(name: bytes, words: Sequence[bytes]) -> Mapping[bytes, bytes]:
    """Return the fields that a command writes to a hash."""
    if name in HASH_WRITE_COMMANDS:
        return dict(zip(words[2::2], words[3::2], strict=False))
    if name == b"RESTORE" and words[3][0] in HASH_TYPES:
        return SnapshotKey.from_dump(words[3]).fields()
    return {}


class JobInventory:
    """Tracks a server's queues and jobs. Methods raise `sqlite3.Error` on a full disk."""

    def __init__(self) -> None:
        self._database = sqlite3.connect("")
        self._database.executescript(_SCHEMA)
        self._pending_jobs: dict[tuple[int, bytes], tuple[int, ...] | None] = {}
        """Buffered rows, where None means a deletion. Most jobs are deleted before the next flush.
        """
        self._pending_parts: dict[tuple[int, bytes], bytes] = {}
        self._owners: dict[int, KeyOwnerIndex] = {}
        self._event_counts: Counter[tuple[int, bytes]] = Counter()
        self._sampled_events: dict[tuple[int, bytes], deque[bytes]] = defaultdict(
            lambda: deque(maxlen=MAX_SAMPLES)
        )
        """Sampled event IDs for each stream, used to identify an older snapshot."""
        self._first_events: dict[tuple[int, bytes], bytes] = {}
        self._has_repairs = False
        self.limited_schedulers: set[tuple[int, bytes]] = set()
        """The database and the key prefix of the jobs of each scheduler that has a `limit`."""
        self.staging: set[int] = set()
        """The staging databases used by `restore --replace`."""

    def close(self) -> None:
        """Remove the temporary database."""
        self._database.close()

    def _execute(self, query: str, values: Sequence[object] = ()) -> sqlite3.Cursor:
        if self._pending_jobs or self._pending_parts:
            self._write_pending()
        return self._database.execute(query, values)

    def _write_pending(self) -> None:
        run_many = self._database.executemany
        jobs = self._pending_jobs.items()
        deleted = (row_key for row_key, row in jobs if row is None)
        run_many("DELETE FROM jobs WHERE db = ? AND key = ?", deleted)
        added = ((*row_key, *row) for row_key, row in jobs if row)
        run_many("INSERT OR REPLACE INTO jobs VALUES (?, ?, ?, ?, ?, ?, ?)", added)
        parts = ((*row_key, value) for row_key, value in self._pending_parts.items())
        run_many("INSERT OR REPLACE INTO parts VALUES (?, ?, ?, NULL)", parts)
        self._pending_jobs = {}
        self._pending_parts = {}

    def _set_job(self, db: int, key: bytes, row: tuple[int, ...] | None) -> None:
        self._pending_jobs[db, key] = row
        if len(self._pending_jobs) >= MAX_PENDING:
            self._write_pending()

    def _set_state(self, db: int, key: bytes, is_finished: int) -> None:
        if (db, key) not in self._pending_jobs:
            self._database.execute(_SET_STATE_SQL, (is_finished, db, key))
        elif row := self._pending_jobs[db, key]:
            self._pending_jobs[db, key] = (*row[:-2], is_finished, row[-1])

    def load(self, db: int, name: bytes, key: SnapshotKey) -> None:
        """Add a key from a snapshot."""
        if name in (_SPARE_DB_KEY, _STAGING_DB_KEY) and key.kind == layouts.STRING:
            self._mark_staging_db(db, name, key.string())
        elif key.kind in HASH_TYPES:
            fields = key.fields(None if name.endswith(RESTORE_MARKERS_SUFFIX) else _JOB_FIELDS)
            self._set_fields(db, name, fields)
            if identity.is_stub(fields.get(b"timestamp"), fields.get(b"finishedOn")):
                self._database.execute("REPLACE INTO stubs VALUES (?, ?)", (db, name))
        elif key.kind == layouts.STRING and name.endswith(b":id"):
            self._set_part(db, name, key.string())
        elif not key.has_value:  # the stream exists, but its events are unknown
            self._set_part(db, name, b"")
        elif key.kind in layouts.STREAM_VERSIONS and name.endswith(b":events"):
            self._set_part(db, name, b"%d-%d" % key.stream_state()[0], key.to_rdb())
            oldest = (entry for entry, _fields in islice(key.entries(()), 1))
            ends = (*oldest, key.stream_state()[0])
            self._sampled_events[db, name].extend(b"%d-%d" % entry for entry in ends)
            self._first_events[db, name] = b"%d-%d" % ends[0]

    def apply(self, write: WriteCommand) -> None:
        """Apply a replicated command to the queues and jobs."""
        db, name, args = write
        key = args[1] if len(args) > 1 else b""
        if name == b"SET" and key in (_SPARE_DB_KEY, _STAGING_DB_KEY):
            self._mark_staging_db(db, key, args[2])
        elif name in HASH_WRITE_COMMANDS:
            self._set_fields(db, key, extract_hash_fields(name, args))
        elif name == b"XADD" and key.endswith(b":events"):
            self._add_event(db, key, _parse_entry_id(args))
        elif name in DELETE_COMMANDS:
            self._delete(db, args[1:])
        elif name == b"HDEL":
            self._delete_fields(db, key, args[2:])
        elif name in (b"INCR", b"INCRBY", b"SET") and key.endswith(b":id"):
            before = 0 if name == b"SET" else _parse_int(self._get_part(db, key))
            self._set_part(db, key, b"%d" % (before + (_parse_int(args[2]) if args[2:] else 1)))
        elif name == b"RESTORE":
            self.load(db, key, SnapshotKey.from_dump(args[3]))
        elif name in (b"FLUSHALL", b"FLUSHDB"):
            self._flush(db if name == b"FLUSHDB" else None)
        elif name == b"SWAPDB":
            self._swap(int(args[1]), int(args[2]))

    def _delete_fields(self, db: int, key: bytes, names: Sequence[bytes]) -> None:
        if b"returnvalue" in names or b"finishedOn" in names:
            self._set_state(db, key, 0)  # it is retried
        if REPAIRED_FIELD in names:
            self._forget_repair(db, key)

    def _forget_repair(self, db: int, key: bytes) -> None:
        if self._has_repairs:
            self._database.execute("DELETE FROM repaired WHERE db = ? AND key = ?", (db, key))

    def _add_event(self, db: int, key: bytes, event: bytes) -> None:
        self._set_part(db, key, event)
        self._first_events.setdefault((db, key), event)
        if self._event_counts[db, key] % EVENTS_PER_SAMPLE == 0:
            self._sampled_events[db, key].append(event)
        self._event_counts[db, key] += 1

    def _mark_staging_db(self, db: int, key: bytes, value: bytes) -> None:
        if key == _STAGING_DB_KEY or value.startswith(b"%d " % db):
            self.staging.add(db)

    def _set_fields(self, db: int, key: bytes, fields: Mapping[bytes, bytes]) -> None:
        if REPAIRED_FIELD in fields:
            self._has_repairs = True
            repair = (db, key, fields[REPAIRED_FIELD])
            self._database.execute("REPLACE INTO repaired VALUES (?, ?, ?)", repair)
        is_finished = 0
        if b"returnvalue" in fields:
            is_finished = COMPLETED
        elif _parse_int(fields.get(b"finishedOn")):
            is_finished = FAILED
        if (timestamp := get_job_timestamp(fields)) is not None:
            if 0 < _parse_int(fields.get(b"finishedOn")) < timestamp - MIN_INHERITED_LEAD_MS:
                is_finished = 0
            due_ms = timestamp + _parse_int(fields.get(b"delay"))
            # The queue's name is not known yet, so `InventoryJob.number` checks the whole ID.
            is_named = not identity.is_generated(key.rpartition(b":")[2], fields[b"opts"])
            is_scheduled = is_named and _is_scheduled(key, fields)
            if is_scheduled and b'"limit":' in fields[b"opts"]:
                self.limited_schedulers.add((db, key.rpartition(b":")[0]))
            self._set_job(db, key, (timestamp, due_ms, is_named, is_finished, is_scheduled))
        elif is_finished:
            self._set_state(db, key, is_finished)
        elif b"jid" in fields and b":dn:" in key:
            self._database.execute("REPLACE INTO held VALUES (?, ?, ?)", (db, key, fields[b"jid"]))
        elif key.endswith(b":meta"):
            self._set_part(db, key, b"")
        elif key.endswith(RESTORE_MARKERS_SUFFIX):
            rows = ((db, key, *field) for field in fields.items())
            self._database.executemany("INSERT INTO marks VALUES (?, ?, ?, ?)", rows)

    def _set_part(self, db: int, key: bytes, value: bytes, stream: bytes | None = None) -> None:
        if stream is None and len(self._pending_parts) < MAX_PENDING:
            self._pending_parts[db, key] = value
        else:
            self._execute(
                "INSERT OR REPLACE INTO parts VALUES (?, ?, ?, ?)", (db, key, value, stream)
            )

    def _delete(self, db: int, keys: Sequence[bytes]) -> None:
        for key in keys:
            self._set_job(db, key, None)
            self._forget_repair(db, key)
            if b":dn:" in key:
                self._database.execute("DELETE FROM held WHERE db = ? AND key = ?", (db, key))
            if key.endswith(_QUEUE_KEY_SUFFIXES):
                self._execute("DELETE FROM parts WHERE db = ? AND key = ?", (db, key))
                self._sampled_events.pop((db, key), None)
                self._first_events.pop((db, key), None)
                del self._event_counts[db, key]

    def _flush(self, db: int | None) -> None:
        self.staging = set() if db is None else self.staging - {db}
        first_events = self._first_events.items()
        self._first_events = {key: event for key, event in first_events if db not in (None, key[0])}
        for table in _TABLES:
            self._execute(f"DELETE FROM {table} WHERE ?1 IS NULL OR db = ?1", (db,))  # noqa: S608

    def _swap(self, first: int, second: int) -> None:
        for table in _TABLES:
            for old, new in ((first, -1), (second, first), (-1, second)):
                self._execute(f"UPDATE {table} SET db = ? WHERE db = ?", (new, old))  # noqa: S608

    def _get_part(self, db: int, key: bytes) -> bytes | None:
        if (db, key) in self._pending_parts:
            return self._pending_parts[db, key]
        row = self._execute(
            "SELECT value FROM parts WHERE db = ? AND key = ?", (db, key)
        ).fetchone()
        return row[0] if row else None

    def queues(self) -> list[Queue]:
        """Return the queues that have jobs. Their `db` is None in database 0."""
        candidates_by_db: dict[int, set[Queue]] = {}
        for db, key in self._execute("SELECT db, key FROM parts"):
            queue = queue_from_base(key.rpartition(b":")[0], db or None)
            # Skip non-queue keys such as `cart:42:id`, of which there may be millions.
            if queue and next(self._select_queue_rows(queue), None):
                candidates_by_db.setdefault(db, set()).add(queue)
        self._owners = {
            db: KeyOwnerIndex(candidates) for db, candidates in candidates_by_db.items()
        }
        nonempty_queues: list[Queue] = []
        for candidates in candidates_by_db.values():
            nonempty_queues += (queue for queue in candidates if next(self.jobs(queue), None))
        return sorted(nonempty_queues, key=str)

    def _select_queue_rows(
        self, queue: Queue
    ) -> Iterator[tuple[bytes, int, int, bool, bool, bool]]:
        query = (
            "SELECT key, timestamp, due_ms, is_named, is_finished, is_scheduled FROM jobs "
            "WHERE db = ? AND key > ? AND key < ?"
        )
        base = queue.base_bytes
        return self._execute(query, (queue.db or 0, base + b":", base + b";"))

    def jobs(self, queue: Queue) -> Iterator[InventoryJob]:
        """Yield a queue's jobs, excluding jobs in nested queues found by `queues`."""
        owners = self._owners.get(queue.db or 0)
        start = len(queue.key(b""))
        for key, *values in self._select_queue_rows(queue):
            owner = owners.locate(key) if owners and b":" in key[start:] else None
            if owner is None or len(owner[1]) >= len(key) - start:
                yield InventoryJob(key[start:], *values)  # type: ignore[arg-type]

    def list_scheduled_ids(self, queue: Queue) -> list[bytes]:
        """Return the IDs of the unfinished jobs that a queue's schedulers have added."""
        query = (
            "SELECT key FROM jobs WHERE db = ? AND key > ? AND key < ?"
            " AND is_scheduled AND NOT is_finished"
        )
        rows = self._execute(query, (queue.db or 0, queue.key(b"repeat:"), queue.key(b"repeat;")))
        return [key.removeprefix(queue.key(b"")) for (key,) in rows]

    def get_job(self, queue: Queue, job: bytes) -> InventoryJob | None:
        """Return the job with the given ID, or None."""
        query = (
            "SELECT timestamp, due_ms, is_named, is_finished, is_scheduled FROM jobs "
            "WHERE db = ? AND key = ?"
        )
        row = self._execute(query, (queue.db or 0, queue.key(job))).fetchone()
        return InventoryJob(job, *row) if row else None

    def has_unfinished(self, queue: Queue) -> bool:
        """Return whether a queue or any queue nested in it has an unfinished job."""
        query = "SELECT 1 FROM jobs WHERE db = ? AND key > ? AND key < ? AND NOT is_finished"
        base = queue.base_bytes
        return (
            self._execute(query, (queue.db or 0, base + b":", base + b";")).fetchone() is not None
        )

    def has_marks(self, queue: Queue) -> bool:
        """Return whether Sturdis has marked any of a queue's jobs as restored or removed."""
        query = "SELECT 1 FROM marks WHERE db = ? AND key = ?"
        return (
            self._execute(query, (queue.db or 0, queue.key(RESTORE_MARKERS_SUFFIX))).fetchone()
            is not None
        )

    def iter_marks(self, queue: Queue) -> Iterator[tuple[bytes, bytes]]:
        """Yield the fields of a queue's record of removed and restored jobs, oldest first."""
        query = "SELECT mark, value FROM marks WHERE db = ? AND key = ? ORDER BY rowid"
        return self._execute(query, (queue.db or 0, queue.key(RESTORE_MARKERS_SUFFIX)))

    def map_repair_times(self, queue: Queue) -> dict[bytes, int]:
        """Return when each job was last changed by a repair, unless that was undone."""
        query = "SELECT key, time FROM repaired WHERE db = ? AND key > ? AND key < ?"
        start = queue.key(b"")
        rows = self._execute(query, (queue.db or 0, start, queue.base_bytes + b";"))
        return {key.removeprefix(start): _parse_int(time) for key, time in rows}

    def count_keys(self) -> int:
        """Return the number of job hashes plus `meta`, `id` and `events` keys."""
        query = "SELECT (SELECT count(*) FROM jobs) + (SELECT count(*) FROM parts)"
        return int(self._execute(query).fetchone()[0])

    def exists(self, queue: Queue) -> bool:
        """Return whether a queue has a `meta`, `id` or `events` key."""
        parts = (
            self._get_part(queue.db or 0, queue.base_bytes + part) for part in _QUEUE_KEY_SUFFIXES
        )
        return any(part is not None for part in parts)

    def iter_held_ids(self, queue: Queue) -> Iterator[tuple[bytes, bytes]]:
        """Yield the key and the ID of each job that `keepLastIfActive` holds back."""
        query = "SELECT key, job FROM held WHERE db = ? AND key > ? AND key < ?"
        return self._execute(query, (queue.db or 0, queue.key(b"dn:"), queue.key(b"dn;")))

    def get_id_counter(self, queue: Queue) -> int:
        """Return the last job ID generated by a queue."""
        return _parse_int(self._get_part(queue.db or 0, queue.key(b"id")))

    def last_event(self, queue: Queue) -> EventId:
        """Return the id of a queue's last event."""
        last = self._get_part(queue.db or 0, queue.key(b"events"))
        return tuple(map(_parse_int, last.split(b"-"))) if last else ()

    def events_since(self, queue: Queue, since: EventId) -> EventStreamSummary:
        """Summarize a queue's events after `since`, using the stream in the snapshot."""
        query = "SELECT stream FROM parts WHERE db = ? AND key = ?"
        row = self._execute(query, (queue.db or 0, queue.key(b"events"))).fetchone()
        if row is None or row[0] is None:
            return EventStreamSummary(is_complete=row is None)
        stream = SnapshotKey.from_rdb(row[0])
        last, is_untrimmed = stream.stream_state()
        if last <= since:  # this holds even if all entries were trimmed
            return EventStreamSummary(has_entry=last == since)
        summary = losses.summarize_events_since(
            since, stream.entries(since), is_untrimmed=is_untrimmed
        )
        query = "SELECT key FROM stubs WHERE db = ? AND key > ? AND key < ?"
        start = queue.key(b"")
        stubs = self._execute(query, (queue.db or 0, start, queue.base_bytes + b";"))
        return replace(summary, ran=summary.ran - {key.removeprefix(start) for (key,) in stubs})

    def get_first_event_ms(self, queue: Queue) -> int:
        """Return the time of the oldest known event of a queue's current stream."""
        first = self._first_events.get((queue.db or 0, queue.key(b"events")), b"")
        return _parse_int(first.partition(b"-")[0])

    def read_snapshot_events(self, queue: Queue, until: EventId) -> LaterEnds:
        """Return what the snapshot's events up to `until` tell about later ends."""
        query = "SELECT stream FROM parts WHERE db = ? AND key = ? AND stream NOT NULL"
        row = self._execute(query, (queue.db or 0, queue.key(b"events"))).fetchone()
        if row is None:
            return LaterEnds()
        stream = SnapshotKey.from_rdb(row[0])
        entries = [(entry, fields) for entry, fields in stream.entries(()) if entry <= until]
        return LaterEnds(
            held={*filter(None, (rollbacks.get_held_job(fields) for _entry, fields in entries))},
            last_event_ms=entries[-1][0][0] if entries else 0,
            created_ms=self.get_first_event_ms(queue) if stream.stream_state()[1] else 0,
        )

    def has_older_events(self, before: "JobInventory") -> bool:
        """Return whether this snapshot has an older version of any event stream in `before`."""
        for db, key, content in self._execute(
            "SELECT db, key, stream FROM parts WHERE stream NOT NULL"
        ):
            ids = (b"%d-%d" % entry for entry, _fields in SnapshotKey.from_rdb(content).entries(()))
            if before.is_earlier_stream(db, key, ids):
                return True
        return False

    def is_earlier_stream(self, db: int, key: bytes, event_ids: Iterable[bytes]) -> bool:
        """Return whether `event_ids` includes an earlier event of the stream but not its last."""
        samples = self._sampled_events.get((db, key))
        last = self._get_part(db, key)
        if not (samples and last):
            return False
        ids = set(event_ids)
        return last not in ids and not ids.isdisjoint(samples)

    def start_deletion(self, queue: Queue) -> LostQueue:
        """Return an empty loss for a deletion that can leave a queue's other keys in place."""
        return LostQueue(
            queue,
            has_older_marks=self.has_marks(queue),
            last_id=self.get_id_counter(queue),
            event_before_deletion=self.last_event(queue),
        )

    def subtract_present_jobs(self, lost: LostQueue) -> None:
        """Remove from `lost` the jobs that are present here, or were restored and may have run."""
        queue = lost.queue
        if lost.last_event and self.events_since(queue, lost.last_event).has_entry:
            lost.clear()  # the whole queue was restored, regardless of what has run since
            return
        if lost.has_older_marks:
            self._subtract_ended_jobs(lost, [*self.iter_marks(queue)])
        else:
            self.subtract_marked_jobs(lost, [*self.iter_marks(queue)])
        stuck_ids = lost.stuck_ids
        stuck_schedulers = {*filter(None, map(get_scheduler_prefix, stuck_ids))}
        for job in self.jobs(queue):
            if job.id in stuck_ids and not job.is_finished:
                continue
            # A scheduler's earlier runs do not show that it continues.
            if not (job.is_finished and get_scheduler_prefix(job.id) in stuck_schedulers):
                lost.mark_present(job.id, job.timestamp)

    def subtract_marked_jobs(self, lost: LostQueue, marks: Sequence[tuple[bytes, bytes]]) -> None:
        """Apply restore markers to `lost`, except those of jobs that were deleted again."""
        deleted = set()
        if gone := self._list_gone_jobs(lost, marks):
            evidence = self._collect_evidence(lost, marks, gone)
            deleted = {job for job in gone if evidence.was_deleted(*job)}
        lost.apply_restore_markers(
            mark for mark in marks if losses.parse_restore_marker(mark[0]) not in deleted
        )
        # The evidence may be gone after the next gap.
        lost.has_older_marks |= bool(deleted)

    def _subtract_ended_jobs(self, lost: LostQueue, marks: Sequence[tuple[bytes, bytes]]) -> None:
        """Apply markers that may be stale to `lost`, if the events show that their jobs ended."""
        if gone := self._list_gone_jobs(lost, marks):
            evidence = self._collect_evidence(lost, marks, gone)
            for job in (job for job in gone if evidence.has_ended(*job)):
                lost.mark_present(*job)

    def _list_gone_jobs(
        self, lost: LostQueue, marks: Iterable[tuple[bytes, bytes]]
    ) -> list[tuple[bytes, int]]:
        """Return the lost jobs that have a marker, and are not here."""
        missing = (job for job in iter_written_jobs(marks) if lost.is_missing(*job))
        return [job for job in missing if not self._has_job(lost.queue, *job)]

    def _collect_evidence(
        self,
        lost: LostQueue,
        marks: Iterable[tuple[bytes, bytes]],
        gone: Iterable[tuple[bytes, int]],
    ) -> DeletionEvidence:
        since = lost.last_event or lost.event_before_deletion
        # A restore from an older file raises the counter less.
        numbers = [int(job) for job, _timestamp in gone if identity.may_be_generated(job)]
        restored_counter = min(lost.last_id, max(numbers, default=1))
        return DeletionEvidence(
            events=self.events_since(lost.queue, since) if since else EventStreamSummary(),
            placement=RestorePlacement.parse(marks),
            keeps_events=bool(since),
            has_counter_fallen=self.get_id_counter(lost.queue) < restored_counter,
        )

    def _has_job(self, queue: Queue, job: bytes, timestamp: int) -> bool:
        """Return whether a restored job is here under either ID, or has a successor."""
        same_id = self.get_job(queue, job)
        if same_id and (same_id.timestamp == timestamp or not identity.may_be_generated(job)):
            return True
        return self.get_job(queue, b"%b-%d" % (job, timestamp)) is not None


def _parse_entry_id(args: Sequence[bytes]) -> bytes:
    """Return the entry ID of a replicated XADD, in which `*` is already resolved."""
    return next((arg for arg in args[2:] if arg[:1].isdigit() and b"-" in arg), b"")


def compare(
    queue: Queue, before: JobInventory, after: JobInventory, time_ms: int
) -> QueueGapComparison:
    """Compare a queue before and after a gap that ends at `time_ms`."""
    since = before.last_event(queue)
    comparison = QueueGapComparison(
        exists=after.exists(queue),
        counter_fell=after.get_id_counter(queue) < before.get_id_counter(queue),
        events=after.events_since(queue, since) if since else None,
        had_only_finished=not before.has_unfinished(queue),
    )
    if comparison.is_continuous and comparison.events:
        comparison.was_drained = (
            next(_iter_drained_jobs(queue, before, after, comparison.events), None) is not None
        )
        return comparison
    for job in before.jobs(queue):
        current = after.get_job(queue, job.id)
        if current is not None and current.timestamp == job.timestamp:
            comparison.survivors += 1
            continue
        comparison.gone += 1
        # No worker can have run a job that is still delayed.
        if not job.is_finished and job.due_ms > max(time_ms, job.timestamp):
            comparison.lacks_job_not_due = True
        # A generated ID is only reused if the counter decreased.
        if current is not None and job.number and current.number:
            comparison.has_reused_id = True
    return comparison


def locate_missing_jobs(
    queue: Queue,
    before: JobInventory,
    after: JobInventory,
    comparison: QueueGapComparison,
) -> None:
    """Update `comparison` with restart evidence from job IDs, for a queue without events."""

    def pair_jobs() -> Iterator[tuple[InventoryJob, rollbacks.Presence]]:
        for job in before.jobs(queue):
            if job.is_scheduled:
                continue
            current = after.get_job(queue, job.id)
            if current is None:
                yield job, "missing"
            else:
                yield job, "present" if current.timestamp == job.timestamp else "id_reused"

    jobs = (
        rollbacks.PreRestartJob(job.number, job.timestamp, presence)
        for job, presence in pair_jobs()
    )
    cutoff = rollbacks.find_cutoff(jobs, after.get_id_counter(queue))
    has_marks = before.has_marks(queue) or after.has_marks(queue)
    comparison.cutoff = cutoff.ignore_survivors() if has_marks else cutoff
    for job, presence in pair_jobs():
        is_missing = presence != "present" and not job.is_finished
        if is_missing and cutoff.locate(job.number, job.timestamp) != "kept":
            comparison.lacks_newer_job = True


def _iter_drained_jobs(
    queue: Queue, before: JobInventory, after: JobInventory, events: EventStreamSummary
) -> Iterator[InventoryJob]:
    """Yield unfinished jobs that vanished during a gap with no finish or removal event."""
    # A `clean` event lists no job IDs, so it could explain any missing job.
    if events.was_cleaned:
        return
    ends = LaterEnds(ids=events.ran, unrestored=_list_unrestored_jobs(queue, before, after))
    for job in before.jobs(queue):
        # A scheduler replaces its next job without an event.
        if job.is_finished or job.is_scheduled or ends.attribute(job.id, job.timestamp) == "own":
            continue
        current = after.get_job(queue, job.id)
        if current is None or current.timestamp != job.timestamp:
            yield job


def count_failed(queue: Queue, before: JobInventory, after: JobInventory | None = None) -> int:
    """Count a queue's failed jobs missing from `after`, or all of them if it is None."""
    failed = (job for job in before.jobs(queue) if job.is_finished == FAILED)
    return sum(after is None or after.get_job(queue, job.id) != job for job in failed)


def find_lost_jobs(
    queue: Queue,
    before: JobInventory,
    after: JobInventory | None = None,
    seen: QueueGapComparison | None = None,
) -> LostQueue:
    """Return a queue's unfinished jobs missing from `after`, or all of them if it is None."""
    if after and seen and seen.events and seen.was_drained:
        drained = before.start_deletion(queue)
        for job in _iter_drained_jobs(queue, before, after, seen.events):
            drained.add_by_id(job.id, job.timestamp, is_ordinary=not job.is_scheduled)
        after.subtract_present_jobs(drained)
        return drained
    ends = _find_later_ends(queue, before, after, seen) if after and seen else LaterEnds()

    def is_lost(job: InventoryJob) -> bool:
        if job.is_finished or (seen and job.id in seen.loaded_ids):
            return False
        if ends.attribute(job.id, job.timestamp) == "own":
            return False
        cutoff = seen.cutoff if seen and not job.is_scheduled else None
        if cutoff and cutoff.locate(job.number, job.timestamp) == "kept":
            return False
        current = after.get_job(queue, job.id) if after else None
        return current is None or current.timestamp != job.timestamp

    lost = LostQueue(queue, before.last_event(queue), last_id=before.get_id_counter(queue))
    for job in filter(is_lost, before.jobs(queue)):
        lost.add(job.id, job.timestamp, is_ordinary=not job.is_scheduled)
    # Lost jobs are counted by timestamp. A survivor with the same one must not count as restored.
    for job in before.jobs(queue):
        if job.timestamp in lost.by_timestamp and not is_lost(job):
            lost.counted.add((get_original_id(job.id, job.timestamp), job.timestamp))
    if after is not None:
        _skip_older_markers(lost, before, after)
        after.subtract_present_jobs(lost)
    return lost


def _find_later_ends(
    queue: Queue, before: JobInventory, after: JobInventory, seen: QueueGapComparison
) -> LaterEnds:
    ends = after.read_snapshot_events(queue, before.last_event(queue))
    ran = seen.events.ran if seen.events else ()
    if seen.is_continuous or not ends.last_event_ms:
        return LaterEnds(ids=ran, held=ends.held)
    return replace(
        ends,
        ids=ran,
        is_earlier_stream=ends.last_event_ms < before.get_first_event_ms(queue),
        created_ms=ends.created_ms if before.has_marks(queue) else 0,
        restored={*iter_written_jobs(after.iter_marks(queue))},
        unrestored=_list_unrestored_jobs(queue, before, after),
    )


def _list_unrestored_jobs(
    queue: Queue, before: JobInventory, after: JobInventory
) -> set[tuple[bytes, int]]:
    """Return the jobs whose restore a gap has undone."""
    restored = {*iter_written_jobs(before.iter_marks(queue))}
    return restored and restored.difference(iter_written_jobs(after.iter_marks(queue)))


def _skip_older_markers(lost: LostQueue, before: JobInventory, after: JobInventory) -> None:
    """Keep the markers from before a gap, which an obliterate leaves, from closing its loss."""
    old_marks = [*before.iter_marks(lost.queue)]
    restored = {job for job in iter_written_jobs(old_marks) if lost.is_missing(*job)}
    older = {name for name, _value in old_marks if losses.parse_restore_marker(name) in restored}
    marks = [*after.iter_marks(lost.queue)] if older else []
    if any(name in older for name, _value in marks):
        after.subtract_marked_jobs(lost, [mark for mark in marks if mark[0] not in older])
        lost.has_older_marks = True
