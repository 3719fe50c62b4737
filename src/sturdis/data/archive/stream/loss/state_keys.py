"""Track the job IDs in queue lists and sorted sets, to find the jobs removed by a DEL."""

from bisect import bisect, bisect_left, insort
from collections import deque
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from itertools import islice
from operator import itemgetter

from sturdis.data.archive.stream.loss.snapshot_keys import SnapshotKey
from sturdis.data.archive.stream.parsing import DELETE_COMMANDS, WriteCommand, extract_keys
from sturdis.model.bullmq.keys import STATES, is_marker

MAX_IDS = 300_000
"""The maximum number of IDs kept in memory. Beyond it, the largest key is no longer tracked."""

_STATE_KEY_SUFFIXES = (*(f":{state.part}".encode() for state in STATES), b":repeat")
# RDB type codes for lists and sorted sets.
_LIST_TYPES = (1, 10, 14, 18)
_SORTED_SET_TYPES = (5, 12, 17)

_IGNORED_COMMANDS = (b"PERSIST", b"PEXPIREAT")
_ZADD_FLAGS = (b"CH", b"GT", b"INCR", b"LT", b"NX", b"XX")


class _SortedSet:
    """An in-memory sorted set that supports removal by rank and score, as BullMQ needs."""

    def __init__(self, scores: Iterable[tuple[bytes, float]] = ()) -> None:
        self.scores = dict(scores)
        self._ranked = sorted((score, job) for job, score in self.scores.items())

    def __len__(self) -> int:
        return len(self.scores)

    def __iter__(self) -> Iterator[bytes]:
        return iter(self.scores)

    def apply_command(self, name: bytes, values: Sequence[bytes]) -> bool:
        """Apply a command. Return False if its effect cannot be determined."""
        ranked = self._ranked
        match name:
            case b"ZADD" if values[0].upper() not in _ZADD_FLAGS:
                for score, job in zip(map(float, values[::2]), values[1::2], strict=True):
                    self._remove((job,))
                    self.scores[job] = score
                    insort(ranked, (score, job))
                return True
            case b"ZREM":
                self._remove(values)
                return True
            case b"ZPOPMIN":
                removed = ranked[: int(values[0]) if values else 1]
            case b"ZREMRANGEBYRANK":
                removed = ranked[int(values[0]) : int(values[1]) + 1 or None]
            case b"ZREMRANGEBYSCORE" if b"(" not in b"".join(values):
                low, high = map(float, values)
                removed = ranked[
                    bisect_left(ranked, low, key=_score) : bisect(ranked, high, key=_score)
                ]
            case _:
                return False
        self._remove([job for _job_score, job in removed])
        return True

    def _remove(self, ids: Iterable[bytes]) -> None:
        for job in ids:
            if (score := self.scores.pop(job, None)) is not None:
                del self._ranked[bisect_left(self._ranked, (score, job))]


_score = itemgetter(0)

_Name = tuple[int, bytes]
_Ids = deque[bytes] | _SortedSet


class StateKeys:
    """In-memory model of job state keys. Unsupported commands mark a key as unknown."""

    def __init__(self) -> None:
        self._keys: dict[_Name, _Ids | None] = {}
        self._added = 0

    def close(self) -> None:
        """Release the IDs."""
        self._keys = {}

    def get_ids(self, db: int, key: bytes) -> Iterable[bytes] | None:
        """Return the members of a key, or None if unknown."""
        return self._keys.get((db, key), ())

    def get_scores(self, db: int, key: bytes) -> Mapping[bytes, float]:
        """Return the scores of a sorted set, as far as they are known."""
        members = self._keys.get((db, key))
        return members.scores if isinstance(members, _SortedSet) else {}

    def count_jobs(self, db: int, key: bytes) -> int | None:
        """Return the number of jobs in a key, or None if unknown."""
        ids = self.get_ids(db, key)
        return None if ids is None else sum(not is_marker(job) for job in ids)

    def load(self, db: int, name: bytes, key: SnapshotKey) -> None:
        """Add a key from a snapshot."""
        if name.endswith(_STATE_KEY_SUFFIXES) and key.kind in (*_LIST_TYPES, *_SORTED_SET_TYPES):
            ids: _Ids
            if key.kind in _LIST_TYPES:
                ids = deque(islice(key.elements(), MAX_IDS + 1))
            else:
                ids = _SortedSet(islice(key.scores(), MAX_IDS + 1))
            self._keys[db, name] = ids
            self._enforce_memory_limit(len(ids))

    def apply(self, write: WriteCommand) -> None:
        """Apply a replicated command."""
        db, name, args = write
        if name in (b"FLUSHALL", b"FLUSHDB"):
            surviving = (
                location for location in self._keys if name == b"FLUSHDB" and location[0] != db
            )
            self._keys = {location: self._keys[location] for location in surviving}
        elif name == b"SWAPDB":
            swapped = {int(args[1]): int(args[2]), int(args[2]): int(args[1])}
            self._keys = {
                (swapped.get(key_db, key_db), key): ids for (key_db, key), ids in self._keys.items()
            }
        elif keys := [
            (db, key) for key in extract_keys(name, args) if key.endswith(_STATE_KEY_SUFFIXES)
        ]:
            if not self._apply_command(db, name, args):
                self._keys.update(dict.fromkeys(keys))
            self._enforce_memory_limit(len(args))

    def _apply_command(self, db: int, name: bytes, args: Sequence[bytes]) -> bool:
        """Apply a command. Return False if its effect cannot be determined."""
        if name in DELETE_COMMANDS:
            for key in args[1:]:
                self._keys.pop((db, key), None)
        elif name == b"RESTORE":
            self.load(db, args[1], SnapshotKey.from_dump(args[3]))
        elif name in (b"RENAME", b"RENAMENX"):
            moved = self._keys.pop((db, args[1]), None)
            if args[2].endswith(_STATE_KEY_SUFFIXES):
                self._keys[db, args[2]] = moved
        elif name in (b"LMOVE", b"RPOPLPUSH"):
            self._move(db, args)
        elif name not in _IGNORED_COMMANDS:
            if (db, args[1]) not in self._keys:
                self._keys[db, args[1]] = _SortedSet() if name.startswith(b"Z") else deque()
            if isinstance(ids := self._keys[db, args[1]], _SortedSet):
                return ids.apply_command(name, args[2:])
            return ids is not None and _apply_list_command(ids, name, args[2:])
        return True

    def _move(self, db: int, args: Sequence[bytes]) -> None:
        source = self._keys.get((db, args[1]))
        ends = [arg.upper() for arg in args[3:]]
        job = b"?"  # placeholder in case the moved job's ID is unknown
        if isinstance(source, deque) and source:
            job = source.popleft() if ends[:1] == [b"LEFT"] else source.pop()
        if args[2].endswith(_STATE_KEY_SUFFIXES):
            push = b"RPUSH" if ends[1:] == [b"RIGHT"] else b"LPUSH"
            self._apply_command(db, push, (push, args[2], job))

    def _enforce_memory_limit(self, ids: int) -> None:
        self._added += ids
        if self._added >= MAX_IDS // 10:
            self._added = 0
            sizes = {name: len(members) for name, members in self._keys.items() if members}
            while sum(sizes.values()) > MAX_IDS:
                largest = max(sizes, key=sizes.__getitem__)
                self._keys[largest] = None
                del sizes[largest]


def _apply_list_command(ids: deque[bytes], name: bytes, values: Sequence[bytes]) -> bool:
    match name:
        case b"LPUSH" | b"LPUSHX":
            ids.extendleft(values)
        case b"RPUSH" | b"RPUSHX":
            ids.extend(values)
        case b"LPOP" | b"RPOP":
            for _pop in range(min(len(ids), int(values[0]) if values else 1)):
                if name == b"LPOP":
                    ids.popleft()
                else:
                    ids.pop()
        case b"LREM":
            return _apply_lrem(ids, int(values[0]), values[1])
        case b"LTRIM":
            trimmed = [*ids][int(values[0]) : int(values[1]) + 1 or None]
            ids.clear()
            ids.extend(trimmed)
        case b"LSET" if -len(ids) <= int(values[0]) < len(ids):
            ids[int(values[0])] = values[1]
        case b"LINSERT" if values[1] in ids:
            ids.insert(ids.index(values[1]) + (values[0].upper() == b"AFTER"), values[2])
        case _:
            return False
    return True


def _apply_lrem(ids: deque[bytes], count: int, job: bytes) -> bool:
    """Apply LREM and return whether it removed anything (a replicated LREM always should)."""
    before = len(ids)
    if count < 0:
        ids.reverse()
    with suppress(ValueError):
        for _removal in range(abs(count) or before):
            ids.remove(job)
    if count < 0:
        ids.reverse()
    return len(ids) < before
