"""Detect bulk deletions in the replication stream.

Scripts are replicated by their effects, so `obliterate` never appears in the stream. Instead, each
Bull or BullMQ call that deletes jobs leaves a distinct pattern. See
docs/restore.md#how-accidents-are-found.

A unit is one command, or one transaction from MULTI to EXEC. A queue's base is `prefix:name`, and a
key's suffix is the part after the base.
"""

import re
from collections import deque
from collections.abc import Collection, Iterable, Iterator, Sequence
from typing import Literal

from msgspec import Struct, field
from msgspec.structs import replace

from sturdis.data.archive import layout
from sturdis.data.archive.records.losses import RESTORE_MARKERS_SUFFIX
from sturdis.data.archive.stream.parsing import (
    DELETE_COMMANDS,
    WriteCommand,
    WriteUnit,
    extract_keys,
    has_flush,
)
from sturdis.model.aof.resp import RESTORE_FLUSH_MARKER
from sturdis.model.bullmq.keys import STATES, KeyRole
from sturdis.model.bullmq.layout import classify
from sturdis.model.bullmq.queues import FINISHED_STATES, queue_from_base
from sturdis.model.bullmq.requeue_marks import REPAIRED_FIELD

Kind = Literal["obliterate", "drain", "clean", "del", "flushdb", "flushall", "remove"]

BULK_DELETION_KINDS: tuple[Kind, ...] = (
    "obliterate",
    "drain",
    "clean",
    "del",
    "flushdb",
    "flushall",
)
"""`del` is a manual DEL, an eviction or an undone requeue. `remove` is excluded as intentional."""

FLUSH_KINDS: tuple[Kind, ...] = ("flushdb", "flushall")

BATCH_GAP_MS = 2_000
"""Maximum gap between deletions of the same kind for them to count as one event."""

PAUSE_GAP_MS = 65_000
"""The maximum gap between the steps of an obliterate. Segments can be a minute apart."""

_PROCESSING_EVENTS = frozenset((b"added", b"completed", b"debounced", b"deduplicated", b"failed"))
"""Events from scripts that routinely delete jobs, for retention or replacement."""

_QUEUE_KEY_SUFFIXES = frozenset(
    (b"completed", b"delayed", b"paused", b"prioritized", b"stalled-check", b"wait")
)
"""Key suffixes used to detect queues with a custom prefix."""

_MAX_UNKNOWN_PREFIXES = 1000
"""The maximum number of unknown key prefixes to track, since a cache can have many."""

_STATE_KEYS = frozenset(state.part.encode() for state in STATES)
UNFINISHED_KEYS = frozenset(
    state.part.encode() for state in STATES if state.name not in FINISHED_STATES
)
CHILDREN_SUFFIX = b":dependencies"
_STATE_REMOVALS = frozenset((b"LREM", b"LSET", b"LTRIM", b"ZREM", b"ZREMRANGEBYRANK"))
_SCHEDULED_JOB_PATTERN = re.compile(rb"repeat:.*:\d{10,}", re.DOTALL)

# Byte patterns for searching a raw segment, which is much faster than parsing it.
_MULTI = b"*1\r\n$5\r\nMULTI\r\n"
_EXEC_PATTERN = re.compile(rb"\*1\r\n\$4\r\n(?i:EXEC)\r\n")
_DELETE_PATTERNS = (
    re.compile(rb"\r\n\$(?:3\r\n(?i:DEL)|6\r\n(?i:UNLINK))\r\n"),
    re.compile(rb":repeat\r\n"),
    re.compile(rb"\r\n%b\r\n" % REPAIRED_FIELD),
)
_PROCESSING_PATTERN = re.compile(
    rb"\r\nevent\r\n\$\d+\r\n(?:%b)\r\n|:active\r\n\$2\r\n-1\r\n"
    % b"|".join(sorted(_PROCESSING_EVENTS))
)
_PAUSE_PATTERN = re.compile(rb":meta(?:-paused\r\n|\r\n\$6\r\npaused\r\n)")
_QUEUE_KEY_PATTERN = re.compile(rb":(?:%b)\r\n" % b"|".join(sorted(_QUEUE_KEY_SUFFIXES)))


class Deletion(Struct, frozen=True):
    """A deletion from one queue or a whole database by a single command or transaction."""

    kind: Kind
    db: int | None
    """The database number, or None for FLUSHALL."""
    base: bytes = b""
    """The queue's `prefix:name`, or empty for a flush."""
    jobs: int = 0
    may_be_batch: bool = False
    """Whether this deletion could be one batch of an obliterate still in progress."""
    states: tuple[bytes, ...] = ()
    """The suffixes of manually deleted job lists and sorted sets."""
    listed: int | None = 0
    """The number of jobs in `states` or the flushed databases, or None if not counted."""
    is_harmless: bool = False
    """Whether only finished jobs were deleted, or Sturdis deleted the jobs after saving them."""
    has_failed: bool = False
    """Whether the application removed jobs from the failed set."""
    has_counter: bool = False
    """Whether a DEL or an eviction took the ID counter, so that new jobs overwrite older ones."""
    may_leave_stuck_jobs: bool = False
    """Whether unfinished jobs lost their list or their place in it, or a parent its children."""

    @property
    def may_lose_jobs(self) -> bool:
        """Whether this could be part of a bulk deletion of unfinished jobs."""
        if self.kind in FLUSH_KINDS or self.has_counter:
            return True
        if self.is_harmless or not (self.jobs or self.may_leave_stuck_jobs):
            return False
        # `clean` and `remove` are deliberate, but a step of an obliterate can look like `clean`.
        if self.kind == "clean":
            return self.may_be_batch
        return self.kind != "remove"


class DeletionTrace(Struct, frozen=True):
    """The deletions and pauses performed by one command or transaction."""

    history: str
    offset: int
    time_ms: int
    deletions: tuple[Deletion, ...] = ()
    pauses: tuple[tuple[int, bytes, bool], ...] = ()
    """(database, `prefix:name`, is_pause) for each queue that was paused or resumed."""

    def filter_queues(self, bases: Collection[bytes]) -> "DeletionTrace":
        """Keep only flushes and changes to `bases`, or everything if `bases` is empty."""
        if not bases:
            return self
        deletions = tuple(
            deletion for deletion in self.deletions if not deletion.base or deletion.base in bases
        )
        pauses = tuple(pause for pause in self.pauses if pause[1] in bases)
        return DeletionTrace(
            history=self.history,
            offset=self.offset,
            time_ms=self.time_ms,
            deletions=deletions,
            pauses=pauses,
        )


class DeletionEvent(Struct):
    """A single user action, which may span many commands or transactions."""

    kind: Kind
    db: int | None
    base: bytes
    history: str
    offset: int
    """The replication offset just before the event."""
    time_ms: int
    jobs: int = 0
    end: int = 0
    """The offset of the event's last command or transaction."""
    is_counted: bool = True
    """Whether `jobs` includes the jobs in a deleted list or database."""
    took_unfinished: bool = False
    took_failed: bool = False
    """Whether unfinished or failed jobs were deleted, respectively."""

    @property
    def position(self) -> str:
        """The position just before the event, in the format accepted by `restore --to`."""
        return layout.format_position(self.history, self.offset)

    def values(self) -> dict[str, object]:
        """Return the event as a dict for JSON output."""
        queue = queue_from_base(self.base)
        names = {"prefix": queue and queue.prefix, "queue": queue and queue.name, "db": self.db}
        location = {"time_ms": self.time_ms, "position": self.position}
        return {
            "accident": self.kind,
            **location,
            **names,
            "jobs": self.jobs if self.is_counted else None,
        }

    def __str__(self) -> str:
        qualifier = "" if self.is_counted else "at least "
        jobs = f": {qualifier}{self.jobs:,} job{'s' if self.jobs > 1 else ''}" if self.jobs else ""
        if not self.base:
            return ("FLUSHALL" if self.db is None else f"FLUSHDB of database {self.db}") + jobs
        action = "DEL on keys" if self.kind == "del" else self.kind
        return f"{action} of {queue_from_base(self.base, self.db or None)}{jobs}"


def has_default_prefix(base: bytes) -> bool:
    """Return whether a queue has the default prefix `bull`, so its keys are easy to spot."""
    return base.startswith(b"bull:") and base.count(b":") == 1


class DeletionDetector:
    """Detects deletions in replicated commands and transactions.

    Args:
        bases: The queues to track, as `prefix:name`. If empty, all queues are tracked.
    """

    def __init__(self, bases: Iterable[bytes] = ()) -> None:
        self._bases = set(bases)
        self._is_learning = not self._bases
        self._other_prefixes: set[bytes] = set()

    @property
    def bases(self) -> set[bytes]:
        """The queues given to the detector, or the custom-prefix queues that it has found."""
        return self._bases

    def register_queues(self, bases: Iterable[bytes]) -> None:
        """Register custom-prefix queues, unless the detector was given a fixed list."""
        if self._is_learning:
            self._bases.update(base for base in bases if not has_default_prefix(base))

    def pop_unknown_prefixes(self) -> set[bytes]:
        """Return and clear the prefixes of deleted keys that may belong to an unknown queue."""
        prefixes = self._other_prefixes
        self._other_prefixes = set()
        return prefixes

    def may_have_trace(self, body: bytes) -> bool:
        """Return whether a segment could contain a deletion, a pause or a new queue."""
        if has_flush(body):
            return True
        if not self._is_learning and not any(base + b":" in body for base in self._bases):
            return False
        if _PAUSE_PATTERN.search(body) or any(
            _matches_outside_processing(body, pattern) for pattern in _DELETE_PATTERNS
        ):
            return True
        ends = (
            (match.start() for match in _QUEUE_KEY_PATTERN.finditer(body))
            if self._is_learning
            else ()
        )
        bases = {body[body.rfind(b"\n", 0, end) + 1 : end] for end in ends}
        return any(map(self._is_new, bases))

    def _is_new(self, base: bytes) -> bool:
        is_known = has_default_prefix(base) or base in self._bases
        return not is_known and not base.endswith(b":metrics") and queue_from_base(base) is not None

    def locate(self, key: bytes) -> tuple[bytes, bytes] | None:
        """Split a key into its queue's base and its suffix, or return None for a non-queue key."""
        end = len(key)
        while (end := key.rfind(b":", 0, end)) >= 0:
            if key[:end] in self._bases:
                return key[:end], key[end + 1 :]
        if self._is_learning and key.startswith(b"bull:") and (end := key.find(b":", 5)) > 0:
            return (key[:end], key[end + 1 :]) if queue_from_base(key[:end]) else None
        return None

    def group_by_queue(self, unit: WriteUnit) -> dict[tuple[int, bytes], list[WriteCommand]]:
        """Group a unit's writes by database and queue, replacing keys with their suffixes."""
        by_queue: dict[tuple[int, bytes], list[WriteCommand]] = {}
        for db, name, args in unit.writes:
            keys = extract_keys(name, args)
            by_base: dict[bytes, list[bytes]] = {}
            for base, suffix in filter(None, map(self.locate, keys)):
                by_base.setdefault(base, []).append(suffix)
            for base, suffixes in by_base.items():
                relative = [name, *suffixes, *args[1 + len(keys) :]]
                by_queue.setdefault((db, base), []).append((db, name, relative))
        return by_queue

    def find_deletions(self, unit: WriteUnit) -> list[Deletion]:
        """Return the deletions in a write unit, excluding normal job processing."""
        deletions = []
        deletes = False
        for db, name, args in unit.writes:
            if name == b"FLUSHALL":
                deletions.append(Deletion("flushall", None, listed=None))
            elif name == b"FLUSHDB" and RESTORE_FLUSH_MARKER not in args:
                deletions.append(Deletion("flushdb", db, listed=None))
            elif name in (b"SWAPDB", b"FLUSHDB"):  # `restore --replace`, which drops the old data
                return []
            elif len(args) > 1:
                deletes |= _may_delete_jobs(name, args)
                if self._is_learning:
                    self._discover_queues(args[1:] if name in DELETE_COMMANDS else args[1:2])
        if deletes and not any(map(_is_processing, unit.writes)):
            self._record_unknown_prefixes(unit)
            for (db, base), writes in self.group_by_queue(unit).items():
                effects = _WriteSummary.from_writes(writes)
                if unqueued := len(list_unqueued_jobs(writes)):
                    deletions.append(
                        Deletion("del", db, base, listed=unqueued, may_leave_stuck_jobs=True)
                    )
                elif deletion := effects.to_deletion(db, base):
                    harmless = effects.is_harmless(deletion.kind)
                    failed = (
                        b"failed" in effects.keys and RESTORE_MARKERS_SUFFIX not in effects.keys
                    )
                    deletions.append(replace(deletion, is_harmless=harmless, has_failed=failed))
        return deletions

    def _discover_queues(self, keys: Sequence[bytes]) -> None:
        for key in keys:
            base, _colon, suffix = key.rpartition(b":")
            if suffix in _QUEUE_KEY_SUFFIXES and self._is_new(base):
                self._bases.add(base)

    def _record_unknown_prefixes(self, unit: WriteUnit) -> None:
        for _db, name, args in unit.writes:
            for key in args[1:] if name in DELETE_COMMANDS else ():
                located = self.locate(key)
                may_be_nested = located is None or b":" in located[1]
                if (
                    may_be_nested
                    and key.count(b":") > 1
                    and len(self._other_prefixes) < _MAX_UNKNOWN_PREFIXES
                ):
                    self._other_prefixes.add(key.partition(b":")[0])

    def find_pauses(self, unit: WriteUnit) -> Iterator[tuple[int, bytes, bool]]:
        """Yield (database, base, is_pause) for each queue that a unit pauses or resumes."""
        for db, name, args in unit.writes:
            if len(args) > 1 and args[1].endswith((b":meta", b":meta-paused")):
                base, _colon, suffix = args[1].rpartition(b":")
                is_pause = suffix == b"meta-paused" or b"paused" in args[2:3]
                if (
                    is_pause
                    and (self._is_learning or base in self._bases)
                    and queue_from_base(base)
                ):
                    self.register_queues((base,))
                    yield db, base, name in (b"HSET", b"SET")


def list_unqueued_jobs(writes: Iterable[WriteCommand]) -> list[bytes]:
    """Return the jobs that the undo of a repair orphans again. Keys are relative to the queue."""
    undone = []
    removed: set[bytes] = set()
    waiting_again = set()
    for _db, name, args in writes:
        if _is_undo_of_repair(name, args):
            undone.append(args[1])
        elif name in (b"LREM", b"ZREM") and args[1] in _STATE_KEYS:
            removed.add(args[-1])
        elif name == b"ZADD" and args[1] == b"waiting-children":  # the undo of a release
            waiting_again.add(args[-1])
    return [job for job in undone if job in removed and job not in waiting_again]


def _is_undo_of_repair(name: bytes, args: Sequence[bytes]) -> bool:
    return name == b"HDEL" and [*args[2:]] == [REPAIRED_FIELD]


def _may_delete_jobs(name: bytes, args: Sequence[bytes]) -> bool:
    if name == b"ZREM":
        return args[1].endswith(b":repeat")
    return name in DELETE_COMMANDS or _is_undo_of_repair(name, args)


def _matches_outside_processing(body: bytes, pattern: re.Pattern[bytes]) -> bool:
    """Return whether a pattern occurs outside transactions that add or finish a job."""
    end = 0
    while match := pattern.search(body, end):
        start = body.rfind(_MULTI, end, match.start())
        closing = _EXEC_PATTERN.search(body, start) if start >= 0 else None
        if closing is None or closing.start() < match.start():
            return True
        if not _PROCESSING_PATTERN.search(body, start, end := closing.end()):
            return True
    return False


def _is_processing(write: WriteCommand) -> bool:
    _db, name, args = write
    match name:
        case b"LREM":
            return args[2] == b"-1" and args[1].endswith(b":active")
        case b"XADD":
            return _get_event_name(args) in _PROCESSING_EVENTS
        case b"HSET" | b"HMSET":
            return b"finishedOn" in args[2::2] or b"timestamp" in args[2::2]
        case b"ZADD":
            return args[1].endswith(b":repeat")
    return False


def _get_event_name(args: Sequence[bytes]) -> bytes:
    return args[args.index(b"event") + 1] if b"event" in args[:-1] else b""


class _WriteSummary(Struct):
    """A summary of the writes to one queue in a single command or transaction."""

    deletes: list[Sequence[bytes]] = field(default_factory=list)
    """The key suffixes passed to each DEL."""
    events: set[bytes] = field(default_factory=set)
    removals: set[bytes] = field(default_factory=set)
    """The commands that removed job IDs from a state."""
    schedulers: int = 0
    keys: set[bytes] = field(default_factory=set)
    """The suffix of each command's first key."""

    @classmethod
    def from_writes(cls, writes: Iterable[WriteCommand]) -> "_WriteSummary":
        effects = cls()
        for _db, name, args in writes:
            effects.keys.add(args[1])
            if name in DELETE_COMMANDS:
                effects.deletes.append(args[1:])
            elif name == b"XADD":
                effects.events.add(_get_event_name(args))
            elif name == b"ZREM" and args[1] == b"repeat":
                effects.schedulers += len(args) - 2
            elif name in _STATE_REMOVALS and classify(args[1]).role is KeyRole.STATE:
                effects.removals.add(name)
        return effects

    def to_deletion(self, db: int, base: bytes) -> Deletion | None:
        suffixes = [suffix for keys in self.deletes for suffix in keys]
        jobs = sum(map(_is_job, suffixes))
        if self._is_obliterate_end(jobs):
            return Deletion("obliterate", db, base, jobs)
        # Bull's `empty` deletes these lists first. The waiting jobs follow in a second unit.
        if any(keys[:3] == [b"wait", b"paused", b"meta-paused"] for keys in self.deletes):
            return Deletion("drain", db, base, may_leave_stuck_jobs=True)
        # Removing a scheduler also removes its next job.
        if self.schedulers == 1 and jobs <= 1:
            return Deletion("remove", db, base, jobs)
        if jobs and b"cleaned" in self.events:
            return Deletion("clean", db, base, jobs)
        if jobs and b"removed" in self.events:
            return Deletion("remove", db, base, jobs)
        # A script took jobs out of their states, but wrote no event.
        if self.schedulers or (jobs and self.removals):
            return Deletion(self._infer_deletion_kind(jobs), db, base, jobs, may_be_batch=True)
        # Keys such as locks are deleted all the time.
        if not jobs and not any(map(_is_essential_key, suffixes)):
            return None
        # This matches no known script, so it was a manual DEL or an eviction.
        states = tuple(suffix for suffix in dict.fromkeys(suffixes) if suffix in _STATE_KEYS)
        deletion = Deletion("del", db, base, jobs, states=states, listed=None if states else 0)
        has_children = any(suffix.endswith(CHILDREN_SUFFIX) for suffix in suffixes)
        return replace(
            deletion,
            has_counter=b"id" in suffixes,
            may_leave_stuck_jobs=has_children or not UNFINISHED_KEYS.isdisjoint(states),
        )

    def is_harmless(self, kind: Kind) -> bool:
        if RESTORE_MARKERS_SUFFIX in self.keys:
            return True
        # A library call also removes each job from its state list, but a manual DEL may not.
        return kind != "del" and self.keys.isdisjoint(UNFINISHED_KEYS)

    def _is_obliterate_end(self, jobs: int) -> bool:
        if any(keys[:2] == [b"events", b"delay"] for keys in self.deletes):
            return True
        return [b"meta-paused"] in self.deletes and bool(jobs or [b"id"] in self.deletes)  # Bull

    def _infer_deletion_kind(self, jobs: int) -> Kind:
        """Infer whether a drain, a clean or a remove deleted jobs without emitting an event."""
        is_bullmq = any(keys[2:3] == [keys[0] + CHILDREN_SUFFIX] for keys in self.deletes)
        if is_bullmq or self.schedulers or b"LTRIM" in self.removals:
            return "drain"
        return "clean" if jobs > 1 or b"LSET" in self.removals else "remove"


def _is_job(suffix: bytes) -> bool:
    role = classify(suffix).role
    if role is KeyRole.SCHEDULER:
        return _SCHEDULED_JOB_PATTERN.fullmatch(suffix) is not None
    return role in (KeyRole.JOB, KeyRole.UNKNOWN) and suffix != b"sturdis"


def _is_essential_key(suffix: bytes) -> bool:
    """Return whether BullMQ only ever deletes this key during an obliterate."""
    roles = (KeyRole.STATE, KeyRole.SCHEDULERS, KeyRole.SCHEDULER, KeyRole.JOB_PART)
    return suffix in (b"id", b"meta") or classify(suffix).role in roles


class _EventBuilder(Struct):
    """Accumulates an in-progress deletion event, or a pause that may start an obliterate."""

    last_ms: int
    event: DeletionEvent | None = None
    pause: DeletionTrace | None = None
    is_open: bool = True
    hashes: int = 0
    listed: int = 0
    """The number of jobs in deleted state keys. Most are also counted in `hashes`."""
    is_counted: bool = True
    took_unfinished: bool = False
    took_failed: bool = False

    def can_merge(self, deletion: Deletion) -> bool:
        """Return whether a deletion is another step of this event."""
        # An obliterate pauses the queue, and then deletes its jobs in batches.
        if self.pause:
            return deletion.may_be_batch or deletion.kind == "obliterate"
        # Every drain starts a new event.
        if self.event is None or deletion.kind == "drain":
            return False
        # Bull's `empty` deletes the lists, and then the jobs with plain DELs.
        if self.event.kind == "drain" and not self.event.jobs:
            return deletion.kind == "del"
        return deletion.kind == self.event.kind

    def add(self, deletion: Deletion, unit: DeletionTrace) -> None:
        kind = deletion.kind
        db = deletion.db
        base = deletion.base
        self.hashes += deletion.jobs
        self.listed += deletion.listed or 0
        self.is_counted &= deletion.listed is not None
        jobs = max(self.hashes, self.listed)
        if self.event is None or kind == "obliterate":
            first = self.pause if self.pause and kind == "obliterate" else unit
            self.event = DeletionEvent(
                kind=kind,
                db=db,
                base=base,
                history=first.history,
                offset=first.offset,
                time_ms=first.time_ms,
            )
        elif self.event.kind == "remove":  # single jobs do not hide a drain of a paused queue
            self.event.kind = kind
        self.event.jobs = jobs
        self.event.end = unit.offset
        self.last_ms = unit.time_ms
        self.event.is_counted = self.is_counted
        self.took_unfinished |= not deletion.is_harmless
        self.took_failed |= deletion.has_failed
        self.event.took_unfinished = self.took_unfinished
        self.event.took_failed = self.took_failed
        self.is_open = kind != "obliterate" and bool(base)

    def has_ended(self, now_ms: int) -> bool:
        gap = PAUSE_GAP_MS if self.pause else BATCH_GAP_MS
        return not self.is_open or now_ms - self.last_ms > gap


def iter_traces(units: Iterable[WriteUnit], detector: DeletionDetector) -> Iterator[DeletionTrace]:
    """Yield a trace for each unit that deletes jobs, or pauses or resumes a queue."""
    for unit in units:
        deletions = tuple(detector.find_deletions(unit))
        pauses = () if deletions else tuple(detector.find_pauses(unit))
        if deletions or pauses:
            yield DeletionTrace(
                history=unit.history,
                offset=unit.offset,
                time_ms=unit.time_ms,
                deletions=deletions,
                pauses=pauses,
            )


def group_traces(found: Iterable[DeletionTrace]) -> Iterator[DeletionEvent]:
    """Group a chain's traces into events, and yield them in order of their start."""
    pending: deque[_EventBuilder] = deque()
    latest: dict[tuple[int | None, bytes], _EventBuilder] = {}
    for unit in found:
        for deletion in unit.deletions:
            group = latest.get((deletion.db, deletion.base))
            if group is None or group.has_ended(unit.time_ms) or not group.can_merge(deletion):
                group = latest[deletion.db, deletion.base] = _EventBuilder(unit.time_ms)
                pending.append(group)
            group.add(deletion, unit)
        for db, base, is_pause in unit.pauses:
            group = latest[db, base] = _EventBuilder(unit.time_ms, pause=unit, is_open=is_pause)
            pending.append(group)
        while pending and pending[0].has_ended(unit.time_ms):
            if event := pending.popleft().event:
                yield event
    yield from (group.event for group in pending if group.event)
