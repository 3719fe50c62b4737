"""Recognises accidents in the replication stream.

A script replicates as its effects, so the stream never says `obliterate`. Each call of Bull and
BullMQ that deletes jobs leaves its own pattern: docs/backup.md#how-accidents-are-found.
"""

import re
from collections import deque
from collections.abc import Iterable, Iterator, Sequence
from typing import Literal

from msgspec import Struct, field

from sturdis.aof.resp import OWN_FLUSH
from sturdis.archive import layout
from sturdis.archive.stream_commands import DELETES, Unit, Write, keys_of
from sturdis.bullmq.layout import Role, classify
from sturdis.bullmq.queues import at_base

Kind = Literal["obliterate", "drain", "clean", "del", "flushdb", "flushall", "remove"]

ACCIDENTS: tuple[Kind, ...] = ("obliterate", "drain", "clean", "del", "flushdb", "flushall")
"""`del` is a deletion of keys by hand, or an eviction. `remove`, of single jobs, is deliberate."""

BATCH_GAP_MS = 2_000
"""Deletions of one kind that are at most this far apart are one event."""

PAUSE_GAP_MS = 65_000
"""Longest silence within an obliterate: its steps may fall into segments a minute apart."""

_PROCESSING = frozenset((b"added", b"completed", b"debounced", b"deduplicated", b"failed"))
"""Events of scripts that delete jobs in the normal course: by retention, or to replace them."""

_TELLTALES = frozenset(
    (b"completed", b"delayed", b"paused", b"prioritized", b"stalled-check", b"wait")
)
"""Key suffixes by which a queue with an unusual prefix is recognised."""

_STATE_REMOVALS = frozenset((b"LREM", b"LSET", b"LTRIM", b"ZREM", b"ZREMRANGEBYRANK"))
_SCHEDULED_JOB = re.compile(rb"repeat:.*:\d{10,}", re.DOTALL)


class Deletion(Struct, frozen=True):
    """What one unit deleted from one queue, or from a whole database."""

    kind: Kind
    db: int | None
    """None: all databases."""
    base: bytes = b""
    """`prefix:name`; empty for a flush."""
    jobs: int = 0
    may_be_batch: bool = False
    """Whether an obliterate that is not finished yet would look the same."""


class Event(Struct):
    """One call or command as a person issued it, which may span many units."""

    kind: Kind
    db: int | None
    base: bytes
    history: str
    offset: int
    """The replication offset just before it."""
    time_ms: int
    jobs: int = 0
    end: int = 0
    """The offset of its last unit."""

    @property
    def position(self) -> str:
        """The point just before it, as `restore --to` takes it."""
        return layout.position(self.history, self.offset)

    def values(self) -> dict[str, object]:
        """Return it for JSON."""
        queue = at_base(self.base)
        names = {"prefix": queue and queue.prefix, "queue": queue and queue.name, "db": self.db}
        where = {"time_ms": self.time_ms, "position": self.position}
        return {"accident": self.kind, **where, **names, "jobs": self.jobs if queue else None}

    def __str__(self) -> str:
        if not self.base:
            return "FLUSHALL" if self.db is None else f"FLUSHDB of database {self.db}"
        jobs = f": {self.jobs:,} job{'s' * (self.jobs > 1)}" if self.jobs else ""
        what = "DEL on keys" if self.kind == "del" else self.kind
        return f"{what} of {at_base(self.base, self.db or None)}{jobs}"


class Detector:
    """Finds the deletions in units.

    Args:
        bases: The queues to look at, as `prefix:name`; none: all that the stream reveals.
    """

    def __init__(self, bases: Iterable[bytes] = ()) -> None:
        self._bases = set(bases)
        self._is_learning = not self._bases

    def locate(self, key: bytes) -> tuple[bytes, bytes] | None:
        """Return the base of a key's queue and the key's suffix; None if it is of no queue."""
        end = len(key)
        while (end := key.rfind(b":", 0, end)) >= 0:
            if key[:end] in self._bases:
                return key[:end], key[end + 1 :]
        if self._is_learning and key.startswith(b"bull:") and (end := key.find(b":", 5)) > 0:
            return (key[:end], key[end + 1 :]) if at_base(key[:end]) else None
        return None

    def by_queue(self, unit: Unit) -> dict[tuple[int, bytes], list[Write]]:
        """Return a unit's writes by database and queue, with suffixes in place of their keys."""
        found: dict[tuple[int, bytes], list[Write]] = {}
        for db, name, words in unit.writes:
            keys = keys_of(name, words)
            own: dict[bytes, list[bytes]] = {}
            for base, suffix in filter(None, map(self.locate, keys)):
                own.setdefault(base, []).append(suffix)
            for base, suffixes in own.items():
                relative = [name, *suffixes, *words[1 + len(keys) :]]
                found.setdefault((db, base), []).append((db, name, relative))
        return found

    def deletions(self, unit: Unit) -> list[Deletion]:
        """Return what a unit deleted, except in the normal processing of jobs."""
        found, deletes = [], False
        for db, name, words in unit.writes:
            if name == b"FLUSHALL":
                found.append(Deletion("flushall", None))
            elif name == b"FLUSHDB" and OWN_FLUSH not in words:
                found.append(Deletion("flushdb", db))
            elif name in (b"SWAPDB", b"FLUSHDB"):  # `restore --replace`, which drops the old data
                return []
            elif len(words) > 1:
                deletes |= name in DELETES or (name == b"ZREM" and words[1].endswith(b":repeat"))
                if self._is_learning:
                    self._learn(words[1:] if name in DELETES else words[1:2])
        if deletes and not any(map(_is_processing, unit.writes)):
            for (db, base), writes in self.by_queue(unit).items():
                if deletion := _Effects.of(writes).deletion(db, base):
                    found.append(deletion)
        return found

    def _learn(self, keys: Sequence[bytes]) -> None:
        for key in keys:
            base, _colon, suffix = key.rpartition(b":")
            is_new = suffix in _TELLTALES and base not in self._bases
            if is_new and not base.endswith(b":metrics") and at_base(base):
                self._bases.add(base)

    def pauses(self, unit: Unit) -> Iterator[tuple[int, bytes, bool]]:
        """Yield database and base of the queues that a unit pauses (True) or resumes."""
        for db, name, words in unit.writes:
            if len(words) > 1 and words[1].endswith((b":meta", b":meta-paused")):
                base, _colon, suffix = words[1].rpartition(b":")
                is_pause = suffix == b"meta-paused" or b"paused" in words[2:3]
                if is_pause and (self._is_learning or base in self._bases) and at_base(base):
                    self._bases.add(base)
                    yield db, base, name in (b"HSET", b"SET")


def _is_processing(write: Write) -> bool:
    _db, name, words = write
    match name:
        case b"LREM":
            return words[2] == b"-1" and words[1].endswith(b":active")
        case b"XADD":
            return _event_of(words) in _PROCESSING
        case b"HSET" | b"HMSET":
            return b"finishedOn" in words[2::2] or b"timestamp" in words[2::2]
        case b"ZADD":
            return words[1].endswith(b":repeat")
    return False


def _event_of(words: Sequence[bytes]) -> bytes:
    return words[words.index(b"event") + 1] if b"event" in words[:-1] else b""


class _Effects(Struct):
    """The writes of one unit to one queue, summarised."""

    deletes: list[Sequence[bytes]] = field(default_factory=list)
    """The suffixes of each DEL."""
    events: set[bytes] = field(default_factory=set)
    removals: set[bytes] = field(default_factory=set)
    """The commands that took ids out of a state."""
    schedulers: int = 0

    @classmethod
    def of(cls, writes: Iterable[Write]) -> "_Effects":
        found = cls()
        for _db, name, words in writes:
            if name in DELETES:
                found.deletes.append(words[1:])
            elif name == b"XADD":
                found.events.add(_event_of(words))
            elif name == b"ZREM" and words[1] == b"repeat":
                found.schedulers += len(words) - 2
            elif name in _STATE_REMOVALS and classify(words[1]).role is Role.STATE:
                found.removals.add(name)
        return found

    def deletion(self, db: int, base: bytes) -> Deletion | None:
        suffixes = [suffix for some in self.deletes for suffix in some]
        jobs = sum(map(_is_job, suffixes))
        if self._ends_obliterate(jobs):
            return Deletion("obliterate", db, base, jobs)
        if any(some[:3] == [b"wait", b"paused", b"meta-paused"] for some in self.deletes):
            return Deletion("drain", db, base)  # Bull's `empty`; the jobs follow in a second unit
        if self.schedulers == 1 and jobs <= 1:
            return Deletion("remove", db, base, jobs)
        if jobs and not self.events.isdisjoint((b"cleaned", b"removed")):
            return Deletion("clean" if b"cleaned" in self.events else "remove", db, base, jobs)
        if self.schedulers or (jobs and self.removals):
            return Deletion(self._silent_kind(jobs), db, base, jobs, may_be_batch=True)
        return Deletion("del", db, base, jobs) if jobs or any(map(_is_vital, suffixes)) else None

    def _ends_obliterate(self, jobs: int) -> bool:
        if any(some[:2] == [b"events", b"delay"] for some in self.deletes):
            return True
        return [b"meta-paused"] in self.deletes and bool(jobs or [b"id"] in self.deletes)  # Bull

    def _silent_kind(self, jobs: int) -> Kind:
        """Return the call that removed jobs from their states without an event."""
        is_bullmq = any(some[2:3] == [some[0] + b":dependencies"] for some in self.deletes)
        if is_bullmq or self.schedulers or b"LTRIM" in self.removals:
            return "drain"
        return "clean" if jobs > 1 or b"LSET" in self.removals else "remove"


def _is_job(suffix: bytes) -> bool:
    role = classify(suffix).role
    if role is Role.SCHEDULER:
        return _SCHEDULED_JOB.fullmatch(suffix) is not None
    return role in (Role.JOB, Role.UNKNOWN) and suffix != b"sturdis"


def _is_vital(suffix: bytes) -> bool:
    """Return whether a key is one that BullMQ itself deletes only in an obliterate."""
    roles = (Role.STATE, Role.SCHEDULERS, Role.SCHEDULER, Role.JOB_PART)
    return suffix in (b"id", b"meta") or classify(suffix).role in roles


class _Group(Struct):
    """An event that may still grow, or a pause that may turn out to begin an obliterate."""

    last_ms: int
    event: Event | None = None
    pause: Unit | None = None
    is_open: bool = True

    def takes(self, deletion: Deletion) -> bool:
        if self.pause:
            return deletion.may_be_batch or deletion.kind == "obliterate"
        if self.event is None or deletion.kind == "drain":
            return False
        is_bull_empty = self.event.kind == "drain" and not self.event.jobs
        return deletion.kind == ("del" if is_bull_empty else self.event.kind)

    def add(self, deletion: Deletion, unit: Unit) -> None:
        kind, db, base = deletion.kind, deletion.db, deletion.base
        jobs = deletion.jobs + (self.event.jobs if self.event else 0)
        if self.event is None or kind == "obliterate":
            first = self.pause if self.pause and kind == "obliterate" else unit
            self.event = Event(kind, db, base, first.history, first.offset, first.time_ms)
        elif self.event.kind == "remove":  # single jobs do not hide a drain of a paused queue
            self.event.kind = kind
        self.event.jobs, self.event.end, self.last_ms = jobs, unit.offset, unit.time_ms
        self.is_open = kind != "obliterate" and bool(base)

    def has_ended(self, now_ms: int) -> bool:
        gap = PAUSE_GAP_MS if self.pause else BATCH_GAP_MS
        return not self.is_open or now_ms - self.last_ms > gap


def events(units: Iterable[Unit], detector: Detector) -> Iterator[Event]:
    """Yield the events of one chain in the order in which they began."""
    pending: deque[_Group] = deque()
    latest: dict[tuple[int | None, bytes], _Group] = {}
    for unit in units:
        deletions = detector.deletions(unit)
        for deletion in deletions:
            group = latest.get((deletion.db, deletion.base))
            if group is None or group.has_ended(unit.time_ms) or not group.takes(deletion):
                group = latest[deletion.db, deletion.base] = _Group(unit.time_ms)
                pending.append(group)
            group.add(deletion, unit)
        for db, base, is_pause in () if deletions else detector.pauses(unit):
            group = latest[db, base] = _Group(unit.time_ms, pause=unit, is_open=is_pause)
            pending.append(group)
        while pending and pending[0].has_ended(unit.time_ms):
            if event := pending.popleft().event:
                yield event
    yield from (group.event for group in pending if group.event)
