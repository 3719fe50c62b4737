"""Re-read the parent and deduplication key of each job that had an event.

A finished job's hash is often already deleted, so these key names are cached in advance.
"""

import sqlite3
from collections.abc import Container, Iterable, Mapping, Sequence
from contextlib import ExitStack, suppress
from itertools import chain
from threading import Lock
from typing import NamedTuple

from sturdis.access.bullmq import export_format, reader
from sturdis.access.bullmq.export_format import BadLineError, JobLine
from sturdis.access.bullmq.restore_file import get_line_queue
from sturdis.access.bullmq.spill import temporary_database
from sturdis.access.local import clock
from sturdis.access.redis import budget
from sturdis.access.redis.client import RedisConnection, execute_pipeline
from sturdis.data.archive.exports.journal.capture import EventBatchesByQueue
from sturdis.data.archive.exports.journal.segments import JournalBlock
from sturdis.model.bullmq.changes import ChildStatus
from sturdis.model.bullmq.events import TERMINAL_EVENTS
from sturdis.model.bullmq.queues import Queue
from sturdis.model.bullmq.text import to_bytes, to_text
from sturdis.model.replies import Command, ErrorReply, Reply

SCHEMA = """
CREATE TABLE jobs (db, key, parent, deduplication, time_ms, PRIMARY KEY (db, key)) WITHOUT ROWID;
"""

_UPSERT_JOB_SQL = """
INSERT INTO jobs VALUES (?1, ?2, ?3, ?4, ?5) ON CONFLICT (db, key)
DO UPDATE SET parent = ?3, deduplication = coalesce(?4, deduplication), time_ms = ?5
"""

_CHILD_LOOKUP_COMMANDS = {
    "dependencies": "SISMEMBER",
    "processed": "HGET",
    "failed": "HGET",
    "unsuccessful": "ZSCORE",
}
"""The lookup command for each parent key that can list a child, in lifecycle order."""

_PENDING_CHILD_KEYS = ["dependencies"]
_LOOKUP_KEYS_BY_STATE = {
    "completed": ["processed"],
    "failed": [*_CHILD_LOOKUP_COMMANDS],
    "removed": [*_CHILD_LOOKUP_COMMANDS],
}
"""The keys to search for a finished child. It only counts as absent if all keys were checked."""

_PARENT_FIELDS = ("timestamp", "defa")
"""The hash fields that identify a parent and record a failure caused by a child."""


class _ChildLookup(NamedTuple):
    """A child job and the parent keys to look it up in."""

    block: JournalBlock
    parent: bytes
    key: bytes
    parts: Sequence[str]


class JobRelations(ExitStack):
    """A thread-safe index of each job's parent and deduplication ID."""

    def __init__(self) -> None:
        super().__init__()
        self._database = self.enter_context(temporary_database(SCHEMA, is_shared=True))
        self._lock = Lock()
        self._is_unused = True

    def _execute(self, query: str, *values: object) -> tuple[bytes, ...]:
        # If the disk is full, keep recording without this index. The exports report the error.
        with self._lock, suppress(sqlite3.Error):
            return tuple(self._database.execute(query, values).fetchone() or ())
        return ()

    def note(self, db: int, key: bytes, fields: Mapping[str, str], children: Iterable[str]) -> None:
        """Record a job's parent, children and deduplication ID."""
        if "parentKey" in fields or "deid" in fields:
            self._is_unused = False
            names = (to_bytes(fields.get(name, "")) for name in ("parentKey", "deid"))
            self._execute(_UPSERT_JOB_SQL, db, key, *names, clock.now_ms())
        for child in children:  # a child may finish before it is read
            self._is_unused = False
            self._execute(_UPSERT_JOB_SQL, db, to_bytes(child), key, None, clock.now_ms())

    def load(self, lines: Iterable[bytes], began_ms: int) -> None:
        """Load job relations from an export, and drop jobs that were deleted before it started."""
        for content in lines:
            if b'"parentKey"' in content or b'"deid"' in content:
                with suppress(BadLineError):  # a key that only looks like a job
                    job = export_format.decode(content, "the export")
                    if isinstance(job, JobLine):
                        self.note(
                            job.db or 0, get_line_queue(job).key(to_bytes(job.id)), job.fields, ()
                        )
        self._execute("DELETE FROM jobs WHERE time_ms < ?", began_ms)

    def lookup(self, db: int, key: bytes) -> tuple[bytes, ...]:
        """Return a job's parent key and deduplication ID, using empty bytes for missing values."""
        query = "SELECT parent, coalesce(deduplication, x'') FROM jobs WHERE db = ? AND key = ?"
        return (b"", b"") if self._is_unused else self._execute(query, db, key) or (b"", b"")

    def read(
        self, conn: RedisConnection, readings: EventBatchesByQueue, whole: Container[bytes]
    ) -> None:
        """Record each job's child status and deduplication key in the change log blocks.

        `whole` contains the keys of jobs that were just read in full, including their children.

        Raises:
            RefusedError: The user lacks permission to read a deduplication key.
        """
        children: list[_ChildLookup] = []
        keys: dict[tuple[Queue, bytes], bool] = {}
        for queue, reading in readings.items():
            block = reading.block
            base = queue.key(b"")
            retried = set()
            for event in reading.events:
                if name := event.fields.get(b"deduplicationId"):
                    keys[queue, name] = False
                if event.fields.get(b"prev") in (b"completed", b"failed"):
                    retried.add(event.job)
            for change in reading.changes:
                job = to_bytes(change.id)
                parent, name = self.lookup(block.db, base + job)
                if name and (change.added or change.state == "removed"):
                    keys[queue, name] = keys.get((queue, name)) or change.state == "removed"
                has_changed = change.added or job in retried or change.state in TERMINAL_EVENTS
                if parent and has_changed and parent not in whole:
                    parts = _LOOKUP_KEYS_BY_STATE.get(
                        "failed" if job in retried else change.state, _PENDING_CHILD_KEYS
                    )
                    children.append(_ChildLookup(block, parent, base + job, parts))
        _read_parents(conn, children)
        read_deduplication_keys(conn, readings, keys)
        _read_held_jobs(conn, readings)

    def read_released_children(
        self, conn: RedisConnection, queue: Queue, block: JournalBlock
    ) -> None:
        """Record the status of the edited jobs that `removeChildDependency` took from a parent."""
        orphans = (edit for edit in block.edits if "parentKey" not in (edit.fields or ()))
        lookups = [
            _ChildLookup(block, parent, key, [*_CHILD_LOOKUP_COMMANDS])
            for key in (queue.key(to_bytes(edit.id)) for edit in orphans)
            if (parent := self.lookup(block.db, key)[0])
        ]
        _read_parents(conn, lookups)


def _read_parents(conn: RedisConnection, children: Sequence[_ChildLookup]) -> None:
    """Query parents for changed children only, since a flow can have many children."""
    commands: list[Command] = []
    for child in children:
        keys = {part: child.parent + reader.EXTRA_KEY_SUFFIXES[part] for part in child.parts}
        commands += [(_CHILD_LOOKUP_COMMANDS[part], key, child.key) for part, key in keys.items()]
    # Read the parents last, since a deleted parent would appear to have no children.
    parents = dict.fromkeys(child.parent for child in children)
    commands += [("HMGET", parent, *_PARENT_FIELDS) for parent in parents]
    replies = budget.call_all(conn, commands) if commands else ()
    hashes = dict(zip(parents, replies[len(replies) - len(parents) :], strict=True))
    remaining = iter(replies)
    for child in children:
        lookup_replies = dict(zip(child.parts, remaining, strict=False))
        values = hashes[child.parent]
        # Access to the parent's queue is denied, or the server lacks the memory to reply.
        if any(isinstance(reply, ErrorReply) for reply in lookup_replies.values()):
            continue
        is_awaited = lookup_replies.get("dependencies") == 1
        outcomes = _decode_values(lookup_replies.items())
        is_known = is_awaited or outcomes or len(lookup_replies) == len(_CHILD_LOOKUP_COMMANDS)
        if is_known and isinstance(values, tuple) and values[0] is not None:
            fields = _decode_values(zip(_PARENT_FIELDS, values, strict=True))
            names = (to_text(child.parent), to_text(child.key))
            child.block.children.append(ChildStatus(*names, fields, is_awaited, outcomes))


def _decode_values(pairs: Iterable[tuple[str, Reply]]) -> dict[str, str]:
    return {name: to_text(value) for name, value in pairs if isinstance(value, bytes)}


def read_deduplication_keys(
    conn: RedisConnection, readings: EventBatchesByQueue, keys: Mapping[tuple[Queue, bytes], bool]
) -> None:
    """Read deduplication keys. `keys` maps each one to whether its job was removed."""
    commands = [
        (command, queue.key(b"de:" + name)) for queue, name in keys for command in ("GET", "PTTL")
    ]
    replies = iter(execute_pipeline(conn, commands))
    for (queue, name), owner, ttl in zip(keys, replies, replies, strict=True):
        if isinstance(owner, bytes):
            readings[queue].block.keys[to_text(name)] = (
                to_text(owner),
                reader.ttl_to_expiry_ms(ttl),
            )
        elif keys[queue, name]:  # otherwise a bulk deletion may have removed it
            readings[queue].block.keys[to_text(name)] = ("", None)


def _read_held_jobs(conn: RedisConnection, readings: EventBatchesByQueue) -> None:
    """Read jobs deferred by `keepLastIfActive`, which only emit a `deduplicated` event."""
    owners: dict[tuple[Queue, bytes], str] = {}
    for queue, reading in readings.items():
        for event in reading.events:
            name = event.fields.get(b"deduplicationId", b"")
            owner, expires = reading.block.keys.get(to_text(name), ("", None))
            # While a job is held back, the deduplication key does not expire.
            if event.kind == "deduplicated" and owner and expires is None:
                owners[queue, name] = owner
    commands = [("HGETALL", queue.key(b"dn:" + name)) for queue, name in owners]
    replies = budget.call_all(conn, commands) if commands else ()
    for ((queue, name), owner), reply in zip(owners.items(), replies, strict=True):
        if not isinstance(reply, ErrorReply) and (fields := reader.to_fields(reply)):
            readings[queue].block.held[to_text(name)] = (owner, [*chain(*fields.items())])
