"""Verifies that a repair preserves all data that is still readable.

The files are read a second time, command by command and record by record, to find the last state of
each key and job. A server that has loaded the result must agree. This catches a wrong choice of
files, or a bug in the repair: docs/decisions/repair.md#rule.
"""

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from enum import Enum

from sturdis.data.repair.snapshots import Snapshot
from sturdis.data.repair.units import KNOWN, units
from sturdis.data.shared import job_states
from sturdis.data.shared.job_states import PENDING, REMOVED, Job, JobLastSeen, QueueSurvey
from sturdis.model.aof.resp import Span, Words
from sturdis.model.rdb import databases, layouts, records
from sturdis.model.rdb.records import Data, Record, RecordError


class Last(Enum):
    """The last known state of a key."""

    THERE = "there"
    GONE = "gone"
    OPEN = "it depends on what the key held, or on a server"
    EXPIRING = "there until it expires"


_WRITING = frozenset(
    b"APPEND DECR DECRBY GEOADD HINCRBY HINCRBYFLOAT HMSET HSET HSETNX INCR INCRBY INCRBYFLOAT "
    b"LPUSH MSET PFADD RPUSH SADD SETNX SETRANGE XADD ZADD".split()
)
"""Commands that always leave their key in existence."""

_EXPIRING = frozenset(b"EXPIRE EXPIREAT GETEX PEXPIRE PEXPIREAT PSETEX SETEX".split())
_EXPIRY = frozenset((b"EX", b"EXAT", b"KEEPTTL", b"PX", b"PXAT"))
"""Options of SET that set or keep a TTL."""
_FINISHED = frozenset((*job_states.FINISHED, REMOVED))

_KEYLESS_WRITES = frozenset((b"SFLUSH", b"SWAPDB", b"TRIMSLOTS"))
"""Commands that move or remove keys without naming them."""

_MANY_KEYS = frozenset((b"MSETEX", b"MSETNX"))

AT_ONCE = 1_000
"""Keys per request to the server."""

Existing = Callable[[int, Sequence[bytes]], frozenset[bytes]]
"""A callback that returns which of the given keys exist in a database."""


@dataclass
class Readable:
    """The expected state of keys and jobs, based on the base and incremental files."""

    keys: dict[int, dict[bytes, Last]] = field(default_factory=dict)
    """The last state of each key, by database."""
    told: dict[Job, JobLastSeen] = field(default_factory=dict)
    """Each job's last state according to the readable commands."""
    unplaced: set[bytes] = field(default_factory=set)
    """The arguments, keys included, of commands whose database is unknown."""
    flushed: set[int] = field(default_factory=set)
    """Flushed databases, whose keys in the base no longer count."""
    is_certain: bool = True
    """False if a command moved or removed whole databases or slots."""

    def read(self, text: bytes, kept: Iterable[Span]) -> None:
        """Read the intact regions of the next incremental file."""
        for number, span in enumerate(kept):
            db = None if number else 0
            for unit in units(text, span.start, span.end):
                pending: list[Words] = []
                for command in unit.commands:
                    if command.name == b"SELECT" and command.words[1].isdigit():
                        self.told.update(
                            job_states.told(db or 0, pending if db is not None else ())
                        )
                        db, pending = int(command.words[1]), []
                        continue
                    pending.append(command.words)
                    self._track(db, command.name, command.words)
                if db is not None:
                    self.told.update(job_states.told(db, pending))

    def _track(self, db: int | None, name: bytes, args: Words) -> None:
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
            key_states.update(dict.fromkeys(args[1:], Last.GONE))
        elif name in _WRITING or (name == b"SET" and not _expires(args)):
            for key in args[1::2] if name == b"MSET" else args[1:2]:
                is_persistent = (
                    name in (b"SET", b"MSET") or key_states.get(key) is not Last.EXPIRING
                )
                key_states[key] = Last.THERE if is_persistent else Last.EXPIRING
        elif name in _EXPIRING or name == b"SET":
            key_states[args[1]] = Last.EXPIRING
        elif name in _MANY_KEYS or name not in KNOWN:
            key_states.update(dict.fromkeys(args[1:], Last.OPEN))
        else:
            # a command may write to its first key, its second, or the one after STORE
            key_states.update(dict.fromkeys((*args[1:3], args[-1]), Last.OPEN))

    def find_mismatched_keys(
        self, existing: Existing, base: Iterable[tuple[int, Record]]
    ) -> Iterator[tuple[int, bytes]]:
        """Yield each key that is wrongly missing, or wrongly present.

        Args:
            existing: Queries the server that has loaded the result.
            base: The records of the base, with their databases.
        """
        if not self.is_certain:
            return
        mismatches: set[tuple[int, bytes]] = set()
        for db, key_states in self.keys.items():
            for expected_state in (Last.THERE, Last.GONE):
                expected = [key for key, state in key_states.items() if state is expected_state]
                for offset in range(0, len(expected), AT_ONCE):
                    batch = expected[offset : offset + AT_ONCE]
                    present = existing(db, batch)
                    mismatched = present if expected_state is Last.GONE else set(batch) - present
                    mismatches.update((db, key) for key in mismatched if self._is_checkable(key))
        for db, keys in _base_key_batches(base, self.flushed, mismatches):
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
            and job_states.split(key)[1] not in job_states.LISTS | job_states.SETS
        )

    def find_rerun_jobs(self, now: QueueSurvey) -> Iterator[str]:
        """Yield the names of finished or removed jobs that would run again."""
        for queue in now.queues:
            for job, state_counts in queue.count_occurrences().items():
                last_seen = self.told.get(Job(queue.db, queue.base, job))
                if (
                    last_seen is not None
                    and last_seen.state in _FINISHED
                    and state_counts.keys() & PENDING
                ):
                    yield job_states.key_name(queue.db, queue.base + b":" + job)


def _expires(args: Words) -> bool:
    return any(arg.upper() in _EXPIRY for arg in args[3:])


def _base_key_batches(
    base: Iterable[tuple[int, Record]], flushed: set[int], wrong: set[tuple[int, bytes]]
) -> Iterator[tuple[int, list[bytes]]]:
    """Yield the base's keys in batches. Expiring keys are skipped, and removed from `wrong`."""
    batches: dict[int, list[bytes]] = {}
    for db, record in base:
        if db in flushed or record.key is None:
            continue
        if record.expires or record.kind in layouts.HASHES_WITH_TTLS:
            wrong.discard((db, record.key))
            continue
        batch = batches.setdefault(db, [])
        batch.append(record.key)
        if len(batch) == AT_ONCE:
            yield db, batches.pop(db)
    yield from batches.items()


def in_snapshot(text: Data, snapshot: Snapshot) -> Iterator[tuple[int, Record]]:
    """Yield each record of an RDB that holds a key, with its database.

    An intact RDB is read up to the first unknown type.
    """
    if snapshot.found is not None:
        for run in snapshot.found.runs:
            for record in databases.keys(text, run):
                yield run.database, record
        return
    reader, offset, db = records.Reader(text), records.HEADER_BYTES, 0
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


def by_queue(places: Iterable[tuple[int, bytes]], queues: QueueSurvey) -> Mapping[str, int]:
    """Count keys by queue, and other keys by database."""
    known_queues = {(queue.db, queue.base) for queue in queues.queues}
    counts: dict[str, int] = {}
    for db, key in places:
        base = job_states.split(key)[0]
        name = (
            job_states.key_name(db, base)
            if (db, base) in known_queues
            else job_states.key_name(db, b"other keys")
        )
        counts[name] = counts.get(name, 0) + 1
    return counts
