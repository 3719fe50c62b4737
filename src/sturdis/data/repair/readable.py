"""Verifies that a repair preserves all data that is still readable.

The files are parsed a second time to determine the final state of each key and job, which is
compared with a server that loaded the repaired files. This catches repair bugs and incorrect file
selection. See docs/decisions/repair.md#rule.
"""

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from enum import Enum

from sturdis.data.repair.snapshots import RepairedSnapshot
from sturdis.data.repair.units import KNOWN_COMMANDS, iter_units
from sturdis.data.shared import job_states
from sturdis.data.shared.job_states import (
    PENDING_STATES,
    REMOVED_STATE,
    InferredJobState,
    JobIdentity,
    QueueScan,
)
from sturdis.model.aof.resp import CommandArgs, Span
from sturdis.model.rdb import databases, layouts, records
from sturdis.model.rdb.encoding import Data
from sturdis.model.rdb.records import RdbRecord, RecordError


class KeyState(Enum):
    """The last known state of a key."""

    THERE = "there"
    GONE = "gone"
    OPEN = "it depends on what the key held, or on a server"
    EXPIRING = "there until it expires"


_CREATE_COMMANDS = frozenset(
    b"APPEND DECR DECRBY GEOADD HINCRBY HINCRBYFLOAT HMSET HSET HSETNX INCR INCRBY INCRBYFLOAT "
    b"LPUSH MSET PFADD RPUSH SADD SETNX SETRANGE XADD ZADD".split()
)
"""Commands that always leave their key in existence."""

_EXPIRE_COMMANDS = frozenset(
    b"EXPIRE EXPIREAT GETEX HEXPIRE HEXPIREAT HGETEX HPEXPIRE HPEXPIREAT HSETEX PEXPIRE PEXPIREAT "
    b"PSETEX RESTORE SETEX".split()
)
"""Commands that may give their key, or all of its fields, a TTL."""

_TRANSFER_COMMANDS = frozenset((b"COPY", b"RENAME", b"RENAMENX"))
"""Commands that pass a key's TTL on to another key."""

_SET_TTL_OPTIONS = frozenset((b"EX", b"EXAT", b"KEEPTTL", b"PX", b"PXAT"))
"""SET options that set or preserve a TTL."""
_FINISHED_STATES = frozenset((*job_states.FINISHED_STATES, REMOVED_STATE))

_KEYLESS_WRITES = frozenset((b"SFLUSH", b"SWAPDB", b"TRIMSLOTS"))
"""Commands that move or delete keys without taking key arguments."""

_MULTI_KEY_COMMANDS = frozenset((b"MSETEX", b"MSETNX"))

BATCH_SIZE = 1_000
"""Keys per request to the server."""

KeyLookup = Callable[[int, Sequence[bytes]], frozenset[bytes]]
"""A callback that returns which of the given keys exist in a database."""


@dataclass
class ExpectedState:
    """The expected state of keys and jobs, based on the base and incremental files."""

    keys: dict[int, dict[bytes, KeyState]] = field(default_factory=dict)
    """The last state of each key, by database."""
    observed_states: dict[JobIdentity, InferredJobState] = field(default_factory=dict)
    """Each job's last state according to the readable commands."""
    unplaced: set[bytes] = field(default_factory=set)
    """Keys and other arguments from commands whose database is unknown."""
    flushed: set[int] = field(default_factory=set)
    """Databases that were flushed. Their keys in the base file are ignored."""
    is_certain: bool = True
    """False if a command moved or removed whole databases or slots."""

    def read(self, text: bytes, kept: Iterable[Span]) -> None:
        """Read the intact regions of the next incremental file."""
        for number, span in enumerate(kept):
            db = None if number else 0
            for unit in iter_units(text, span.start, span.end):
                pending: list[CommandArgs] = []
                for command in unit.commands:
                    if command.name == b"SELECT" and command.words[1].isdigit():
                        self.observed_states.update(
                            job_states.infer_job_states(db or 0, pending if db is not None else ())
                        )
                        db = int(command.words[1])
                        pending = []
                        continue
                    pending.append(command.words)
                    self._track(db, command.name, command.words)
                if db is not None:
                    self.observed_states.update(job_states.infer_job_states(db, pending))

    def _track(self, db: int | None, name: bytes, args: CommandArgs) -> None:
        if name in (b"FLUSHALL", b"FLUSHDB"):
            flushed_dbs = (
                [db] if name == b"FLUSHDB" and db is not None else [*self.keys, *range(1024)]
            )
            self.flushed.update(flushed_dbs)
            for number in flushed_dbs:
                self.keys.pop(number, None)
            return
        self.is_certain = self.is_certain and name not in _KEYLESS_WRITES
        if db is None:
            self.unplaced.update(args[1:])
            return
        key_states = self.keys.setdefault(db, {})
        if name in (b"DEL", b"UNLINK"):
            key_states.update(dict.fromkeys(args[1:], KeyState.GONE))
        elif name in _CREATE_COMMANDS or (name == b"SET" and not _has_ttl_option(args)):
            for key in args[1::2] if name == b"MSET" else args[1:2]:
                is_persistent = (
                    name in (b"SET", b"MSET") or key_states.get(key) is not KeyState.EXPIRING
                )
                key_states[key] = KeyState.THERE if is_persistent else KeyState.EXPIRING
        elif name in _EXPIRE_COMMANDS or name == b"SET":
            key_states[args[1]] = KeyState.EXPIRING
        elif name in _MULTI_KEY_COMMANDS or name not in KNOWN_COMMANDS:
            _mark_as_open(key_states, args[1:])
        elif name in _TRANSFER_COMMANDS:
            _mark_as_open(key_states, args[1:2])
            key_states[args[2]] = KeyState.EXPIRING
        else:
            # a command may write to its first key, its second, or the one after STORE
            _mark_as_open(key_states, (*args[1:3], args[-1]))

    def find_mismatched_keys(
        self, existing: KeyLookup, base: Iterable[tuple[int, RdbRecord]]
    ) -> Iterator[tuple[int, bytes]]:
        """Yield keys that are unexpectedly missing or present.

        Args:
            existing: Looks up keys on the server that loaded the repaired files.
            base: (database, record) pairs from the base file.
        """
        if not self.is_certain:
            return
        mismatches: set[tuple[int, bytes]] = set()
        for db, key_states in self.keys.items():
            for expected_state in (KeyState.THERE, KeyState.GONE):
                expected = [key for key, state in key_states.items() if state is expected_state]
                for offset in range(0, len(expected), BATCH_SIZE):
                    batch = expected[offset : offset + BATCH_SIZE]
                    present = existing(db, batch)
                    mismatched = (
                        present if expected_state is KeyState.GONE else set(batch) - present
                    )
                    mismatches.update((db, key) for key in mismatched if self._is_checkable(key))
        for db, keys in _batch_base_keys(base, self.flushed, mismatches):
            base_only = [key for key in keys if key not in self.keys.get(db, {})]
            present = existing(db, base_only) if base_only else frozenset()
            mismatches.update(
                (db, key) for key in base_only if key not in present and self._is_checkable(key)
            )
        yield from sorted(mismatches)

    def _is_checkable(self, key: bytes) -> bool:
        """Return whether the files alone determine if a key exists.

        A queue's state keys are checked through its jobs instead.
        """
        return (
            key not in self.unplaced
            and job_states.split_queue_key(key)[1]
            not in job_states.LIST_STATES | job_states.ZSET_STATES
        )

    def find_rerun_jobs(self, now: QueueScan) -> Iterator[str]:
        """Yield the names of finished or removed jobs that would run again."""
        for queue in now.queues:
            for job, state_counts in queue.count_occurrences().items():
                last_seen = self.observed_states.get(JobIdentity(queue.db, queue.base, job))
                if (
                    last_seen is not None
                    and last_seen.state in _FINISHED_STATES
                    and state_counts.keys() & PENDING_STATES
                ):
                    yield job_states.format_key_name(queue.db, queue.base + b":" + job)


def _mark_as_open(key_states: dict[bytes, KeyState], keys: Iterable[bytes]) -> None:
    """Record that keys may or may not exist, without forgetting that they have a TTL."""
    for key in keys:
        if key_states.get(key) is not KeyState.EXPIRING:
            key_states[key] = KeyState.OPEN


def _has_ttl_option(args: CommandArgs) -> bool:
    return any(arg.upper() in _SET_TTL_OPTIONS for arg in args[3:])


def _batch_base_keys(
    base: Iterable[tuple[int, RdbRecord]], flushed: set[int], wrong: set[tuple[int, bytes]]
) -> Iterator[tuple[int, list[bytes]]]:
    """Yield batches of base file keys. Expiring keys are skipped and removed from `wrong`."""
    batches: dict[int, list[bytes]] = {}
    for db, record in base:
        if db in flushed or record.key is None:
            continue
        if record.expires or record.kind in layouts.HASHES_WITH_TTLS:
            wrong.discard((db, record.key))
            continue
        batch = batches.setdefault(db, [])
        batch.append(record.key)
        if len(batch) == BATCH_SIZE:
            yield db, batches.pop(db)
    yield from batches.items()


def iter_snapshot_keys(text: Data, snapshot: RepairedSnapshot) -> Iterator[tuple[int, RdbRecord]]:
    """Yield (database, record) for each key in an RDB.

    An intact RDB is read up to the first unknown type.
    """
    if snapshot.found is not None:
        for run in snapshot.found.runs:
            for record in databases.iter_key_records(text, run):
                yield run.database, record
        return
    reader = records.Reader(text)
    offset = records.HEADER_BYTES
    db = 0
    while offset < snapshot.end:
        try:
            record = reader.read(offset)
        except RecordError:
            return
        offset = record.end
        if record.kind == records.SELECTDB:
            db = record.numbers[0]
        elif record.kind == records.EOF:
            return
        elif record.key is not None:
            yield db, record


def count_by_queue(places: Iterable[tuple[int, bytes]], queues: QueueScan) -> Mapping[str, int]:
    """Count keys by queue, and other keys by database."""
    known_queues = {(queue.db, queue.base) for queue in queues.queues}
    counts: dict[str, int] = {}
    for db, key in places:
        base = job_states.split_queue_key(key)[0]
        name = (
            job_states.format_key_name(db, base)
            if (db, base) in known_queues
            else job_states.format_key_name(db, b"other keys")
        )
        counts[name] = counts.get(name, 0) + 1
    return counts
