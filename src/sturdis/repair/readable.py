"""The rule of every repair: what can be read in the files by itself is in the result.

The files are read once more, command by command and record by record, and the last that any of them
says about a key or a job counts. A server that has loaded the result is then asked for it. So a
wrong choice of files or a mistake in mending shows: docs/decisions/repair.md#rule.
"""

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from enum import Enum

from sturdis.aof.resp import Span
from sturdis.rdb import databases, layouts, records
from sturdis.rdb.records import Data, Record, RecordError
from sturdis.repair import jobs
from sturdis.repair.jobs import PENDING, REMOVED, Job, JobLastSeen, QueueSurvey
from sturdis.repair.snapshots import Snapshot
from sturdis.repair.units import KNOWN, Words, units


class Last(Enum):
    """What a file says last about a key."""

    THERE = "there"
    GONE = "gone"
    OPEN = "it depends on what the key held, or on a server"
    EXPIRING = "there until it expires"


_WRITING = frozenset(
    b"APPEND DECR DECRBY GEOADD HINCRBY HINCRBYFLOAT HMSET HSET HSETNX INCR INCRBY INCRBYFLOAT "
    b"LPUSH MSET PFADD RPUSH SADD SETNX SETRANGE XADD ZADD".split()
)
"""Commands after which a key is there, whatever was there before."""

_EXPIRING = frozenset(b"EXPIRE EXPIREAT GETEX PEXPIRE PEXPIREAT PSETEX SETEX".split())
_EXPIRY = frozenset((b"EX", b"EXAT", b"KEEPTTL", b"PX", b"PXAT"))
"""Options of SET."""
_FINISHED = frozenset((*jobs.FINISHED, REMOVED))

_SWEEPING = frozenset((b"SFLUSH", b"SWAPDB", b"TRIMSLOTS"))
"""Commands that move or remove keys without naming them."""

_MANY_KEYS = frozenset((b"MSETEX", b"MSETNX"))

AT_ONCE = 1_000
"""Keys that a server is asked for at once."""

Existing = Callable[[int, Sequence[bytes]], frozenset[bytes]]
"""Returns which of some keys a database has."""


@dataclass
class Readable:
    """What the increments say, and the base before them."""

    keys: dict[int, dict[bytes, Last]] = field(default_factory=dict)
    """Database to key to what was said last."""
    told: dict[Job, JobLastSeen] = field(default_factory=dict)
    unplaced: set[bytes] = field(default_factory=set)
    """Keys, among other words, of commands whose database is unknown."""
    flushed: set[int] = field(default_factory=set)
    """Databases that were emptied: what the base had there does not count."""
    is_certain: bool = True
    """Whether nothing moved or removed whole databases or slots."""

    def read(self, text: bytes, kept: Iterable[Span]) -> None:
        """Read the whole parts of an increment, which follows those that were read before."""
        for number, span in enumerate(kept):
            db = None if number else 0
            for unit in units(text, span.start, span.end):
                plain: list[Words] = []
                for command in unit.commands:
                    if command.name == b"SELECT" and command.words[1].isdigit():
                        self.told.update(jobs.told(db or 0, plain if db is not None else ()))
                        db, plain = int(command.words[1]), []
                        continue
                    plain.append(command.words)
                    self._learn(db, command.name, command.words)
                if db is not None:
                    self.told.update(jobs.told(db, plain))

    def _learn(self, db: int | None, name: bytes, words: Words) -> None:
        if name in (b"FLUSHALL", b"FLUSHDB"):
            emptied = [db] if name == b"FLUSHDB" and db is not None else [*self.keys, *range(1024)]
            self.flushed.update(emptied)
            for number in emptied:
                self.keys.pop(number, None)
            return
        self.is_certain = self.is_certain and name not in _SWEEPING
        if db is None:
            self.unplaced.update(words[1:])
            return
        known = self.keys.setdefault(db, {})
        if name in (b"DEL", b"UNLINK"):
            known.update(dict.fromkeys(words[1:], Last.GONE))
        elif name in _WRITING or (name == b"SET" and not _expires(words)):
            for key in words[1::2] if name == b"MSET" else words[1:2]:
                is_new = name in (b"SET", b"MSET") or known.get(key) is not Last.EXPIRING
                known[key] = Last.THERE if is_new else Last.EXPIRING
        elif name in _EXPIRING or name == b"SET":
            known[words[1]] = Last.EXPIRING
        elif name in _MANY_KEYS or name not in KNOWN:
            known.update(dict.fromkeys(words[1:], Last.OPEN))
        else:
            # a command may write to its first key, its second, or one behind STORE
            known.update(dict.fromkeys((*words[1:3], words[-1]), Last.OPEN))

    def missing(
        self, existing: Existing, base: Iterable[tuple[int, Record]]
    ) -> Iterator[tuple[int, bytes]]:
        """Yield each key that must be there and is not, or is there and must not be.

        Args:
            existing: Asks the server that has loaded the result.
            base: The records of the base, with their databases.
        """
        if not self.is_certain:
            return
        wrong: set[tuple[int, bytes]] = set()
        for db, known in self.keys.items():
            for last in (Last.THERE, Last.GONE):
                said = [key for key, one in known.items() if one is last]
                for some in _batches(said):
                    found = existing(db, some)
                    odd = found if last is Last.GONE else set(some) - found
                    wrong.update((db, key) for key in odd if self._counts(key))
        for db, keys in _of_the_base(base, self.flushed, wrong):
            old = [key for key in keys if key not in self.keys.get(db, {})]
            found = existing(db, old) if old else frozenset()
            wrong.update((db, key) for key in old if key not in found and self._counts(key))
        yield from sorted(wrong)

    def _counts(self, key: bytes) -> bool:
        """Return whether nothing but what the files say decides about a key.

        A queue's lists are judged by its jobs.
        """
        return key not in self.unplaced and jobs.split(key)[1] not in jobs.LISTS | jobs.SETS

    def again(self, now: QueueSurvey) -> Iterator[str]:
        """Name each job that was finished or removed, and would run again."""
        for queue in now.queues:
            for job, places in queue.places().items():
                last = self.told.get(Job(queue.db, queue.base, job))
                if last is not None and last.state in _FINISHED and places.keys() & PENDING:
                    yield jobs.key_name(queue.db, queue.base + b":" + job)


def _expires(words: Words) -> bool:
    return any(word.upper() in _EXPIRY for word in words[3:])


def _batches(keys: Sequence[bytes]) -> Iterator[Sequence[bytes]]:
    for at in range(0, len(keys), AT_ONCE):
        yield keys[at : at + AT_ONCE]


def _of_the_base(
    base: Iterable[tuple[int, Record]], flushed: set[int], wrong: set[tuple[int, bytes]]
) -> Iterator[tuple[int, list[bytes]]]:
    """Yield the base's keys in batches; those that expire may be gone, and excuse later writes."""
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

    Those of a whole one are read up to a type that is not known here.
    """
    if snapshot.found is not None:
        for run in snapshot.found.runs:
            for record in databases.keys(text, run):
                yield run.database, record
        return
    reader, at, db = records.Reader(text), records.HEADER_BYTES, 0
    while at < snapshot.end:
        try:
            record = reader.read(at)
        except RecordError:
            return
        at = record.end
        if record.kind == records.SELECTDB:
            db = record.numbers[0]
        elif record.kind == records.EOF:
            return
        elif record.key is not None:
            yield db, record


def by_queue(places: Iterable[tuple[int, bytes]], queues: QueueSurvey) -> Mapping[str, int]:
    """Count keys by the queue that they are of; others by their database."""
    known = {(queue.db, queue.base) for queue in queues.queues}
    counted: dict[str, int] = {}
    for db, key in places:
        base = jobs.split(key)[0]
        name = jobs.key_name(db, base) if (db, base) in known else jobs.key_name(db, b"other keys")
        counted[name] = counted.get(name, 0) + 1
    return counted
