"""Assign each key in a database to a queue, measure its size and flag suspects."""

from collections import defaultdict
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from itertools import chain
from typing import NamedTuple

from sturdis.access.redis import budget, fallbacks
from sturdis.access.redis.client import RedisConnection, execute_batches, execute_pipeline
from sturdis.model.bullmq import identity, invariants, layout
from sturdis.model.bullmq.keys import QUEUE_KEYS, RESERVED_SUFFIXES, KeyKind, KeyRole
from sturdis.model.bullmq.problems import ProblemKind
from sturdis.model.bullmq.queues import FINISHED_STATES, Queue, iter_candidate_queues
from sturdis.model.replies import Command, Reply, as_byte_strings
from sturdis.queues.check.index import SuspectKind
from sturdis.queues.check.states import CheckedQueue, parse_zset_states

MEMORY_USAGE_SAMPLES = 64
"""How many entries MEMORY USAGE samples per key. This covers all of a job's fields, but only part
of a long list."""

MAX_EXAMPLES = 5

_JOB_FIELDS = (b"timestamp", b"parentKey", b"finishedOn")

MAX_PREFIXES = 1_000
"""Maximum number of prefixes used to group non-queue keys."""

OTHER_CATEGORY = "other"
"""The memory category for a queue's locks, schedulers, deduplication keys and settings."""

CRITICAL_ROLES = (
    KeyRole.STATE,
    KeyRole.SETTINGS,
    KeyRole.COUNTER,
    KeyRole.SCHEDULERS,
    KeyRole.EVENTS,
)
"""Key roles for which BullMQ's scripts require a specific Redis type."""


@dataclass
class KeySizeStats:
    """Count and total size of the scanned keys in a memory category."""

    count: int = 0
    size: int = 0
    squares: int = 0
    """Sum of squared sizes, used to compute the margin of error."""
    children: int = 0
    examples: list[bytes] = field(default_factory=list)

    def add(self, size: int, example: bytes | None = None) -> None:
        """Add a key, making it the first example if it is much larger than the previous keys."""
        if example is not None:
            is_largest = size * size > self.squares
            self.examples.insert(0 if is_largest else len(self.examples), example)
            del self.examples[MAX_EXAMPLES:]
        self.count += 1
        self.size += size
        self.squares += size * size


class _ScannedKey(NamedTuple):
    suffix: bytes
    size: int


class _JobKey(NamedTuple):
    """A job's hash, log or flow key."""

    id: bytes
    size: int
    is_job: bool = False
    is_remnant: bool = False
    parent: bytes | None = None
    is_finished: bool = False


class KeyClassifier:
    """Groups scanned keys into memory categories (`shares`) and records suspects.

    Args:
        conn: The connection, with the database selected.
        db: The database number, or None to use the connection's database.
        queues: All queues in the database.
        chosen: The queues to check.
        possible: Names with an `id` or `meta` key that were not recognized as queues.
        measure: Whether to measure memory usage.
    """

    def __init__(
        self,
        conn: RedisConnection,
        db: int | None,
        queues: Mapping[Queue, CheckedQueue],
        chosen: Collection[Queue],
        possible: Collection[Queue],
        *,
        measure: bool,
    ) -> None:
        self._conn = conn
        self._queues = queues
        self._chosen = chosen
        self._candidate_queues = possible
        self._measure = measure
        self._owners = layout.KeyOwnerIndex(queues)
        self._db = db
        self._prefixes = {"bull", *(queue.prefix for queue in queues)}
        bases = {*self._prefixes, *(queue.prefix for queue in possible)}
        self._prefix_roots = {prefix.encode().partition(b":")[0] for prefix in bases}
        self.shares: dict[tuple[Queue, str], KeySizeStats] = defaultdict(KeySizeStats)
        self.remains: dict[Queue, KeySizeStats] = defaultdict(KeySizeStats)
        """Job hashes and logs whose queue does not exist."""
        self.former: set[Queue] = set()
        """The names in `remains` that are known to be deleted queues, because they contain a
        complete job."""
        self.outside: dict[bytes, KeySizeStats] = defaultdict(KeySizeStats)
        """Keys outside any queue, grouped by prefix (including the colon)."""
        self.suspects = 0

    def add(self, keys: Sequence[bytes], *, measure_outside: bool) -> None:
        """Classify and count a page of keys."""
        relevant = []
        for key in keys:
            location = self._owners.locate(key)
            if location and location[0] not in self._chosen:
                continue
            former_queue = None if location else self._find_deleted_queue(key)
            if measure_outside or location or former_queue:
                relevant.append((key, location, former_queue))
        by_queue: dict[Queue, list[_ScannedKey]] = defaultdict(list)
        former = []
        for (key, location, queue), size in zip(
            relevant, self._measure_sizes(relevant), strict=True
        ):
            if location:
                by_queue[location[0]].append(_ScannedKey(location[1], size))
            elif queue:
                former.append((key, queue, size))
            else:
                self._add_non_queue_key(key, size)
        self._add_deleted_queue_keys(former)
        self._add_queue_keys(by_queue)

    def _measure_sizes(self, keys: Sequence[tuple[bytes, object, object]]) -> list[int]:
        if not self._measure:
            return [0] * len(keys)
        commands = [
            (b"MEMORY", b"USAGE", key, b"SAMPLES", MEMORY_USAGE_SAMPLES)
            for key, _location, _queue in keys
        ]
        sizes = _execute_unchecked(self._conn, commands)
        if sizes and fallbacks.is_command_unavailable(sizes[0]):
            return fallbacks.estimate_key_sizes(
                self._conn, [key for key, _location, _queue in keys]
            )
        return [size if isinstance(size, int) else 0 for size in sizes]

    def _find_deleted_queue(self, key: bytes) -> Queue | None:
        if key.partition(b":")[0] not in self._prefix_roots:
            return None
        names = iter_candidate_queues(key, self._db)
        return next(
            (
                name
                for name in names
                if name.prefix in self._prefixes or name in self._candidate_queues
            ),
            None,
        )

    def _add_non_queue_key(self, key: bytes, size: int) -> None:
        prefix, colon, _rest = key.partition(b":")
        name = prefix + colon if colon else b""
        is_named = name in self.outside or len(self.outside) < MAX_PREFIXES
        self.outside[name if is_named else b"*"].add(size)

    def _add_deleted_queue_keys(self, keys: Sequence[tuple[bytes, Queue, int]]) -> None:
        commands = [
            command
            for key, _queue, _size in keys
            for command in (("HMGET", key, "timestamp", "opts"), ("TYPE", key), ("PTTL", key))
        ]
        replies = iter(_execute_unchecked(self._conn, commands))
        for (key, queue, size), fields, kind, ttl in zip(
            keys, replies, replies, replies, strict=True
        ):
            suffix = key.removeprefix(queue.key(b""))
            is_job = isinstance(fields, tuple) and None not in fields
            is_log = (
                kind == b"list"
                and suffix.endswith(b":logs")
                and identity.may_be_generated(suffix[:-5])
            )
            if ttl != -1 or not (is_job or is_log):
                self._add_non_queue_key(key, size)
                continue
            self.remains[queue].add(size, suffix)
            if is_job and invariants.id_matches_options(suffix, as_byte_strings(fields)[1]):
                self.former.add(queue)

    def _read_possible_jobs(self, keys: Sequence[tuple[Queue, bytes]]) -> dict[bytes, Reply]:
        """Read the keys that may be jobs, without increasing the server's error counters."""
        names: list[bytes] = []
        unlikely_names: list[bytes] = []  # locks and logs, or custom IDs that look like them
        for queue, suffix in keys:
            if suffix not in RESERVED_SUFFIXES:
                is_likely = layout.classify(suffix).type in ("hash", None)
                (names if is_likely else unlikely_names).append(queue.key(suffix))
        commands = [(b"HMGET", name, *_JOB_FIELDS) for name in names]
        replies = execute_pipeline(
            self._conn, [*commands, *((b"TYPE", name) for name in unlikely_names)]
        )
        types = zip(unlikely_names, replies[len(names) :], strict=True)
        hashes = dict(zip(names, replies, strict=False))
        if others := [name for name, kind in types if kind == b"hash"]:
            commands = [(b"HMGET", name, *_JOB_FIELDS) for name in others]
            hashes.update(zip(others, execute_pipeline(self._conn, commands), strict=True))
        return hashes

    def _add_queue_keys(self, by_queue: Mapping[Queue, Sequence[_ScannedKey]]) -> None:
        """Batch key reads across queues to reduce round trips for small queues."""
        keys = [(queue, key) for queue, queue_keys in by_queue.items() for key in queue_keys]
        hashes = self._read_possible_jobs([(queue, key.suffix) for queue, key in keys])
        job_keys: dict[Queue, list[_JobKey]] = defaultdict(list)
        others = []
        for queue, key in keys:
            fields = hashes.get(queue.key(key.suffix))
            if isinstance(fields, tuple) and fields[0]:
                job_keys[queue].append(
                    _JobKey(*key, is_job=True, parent=fields[1], is_finished=bool(fields[2]))
                )
            else:
                others.append((queue, key))
        reads = [
            (command_name, queue.key(key.suffix))
            for queue, key in others
            for command_name in ("TYPE", "PTTL")
        ]
        replies = iter(execute_pipeline(self._conn, reads))
        for (queue, key), key_kind, kind, ttl in zip(
            others, self._classify(others), replies, replies, strict=True
        ):
            if kind == b"none":
                continue
            if job_key := self._add_auxiliary_key(queue, key, key_kind, kind, expires=ttl != -1):
                job_keys[queue].append(job_key)
        ids = {
            queue: [*{key.id: None for key in queue_keys}] for queue, queue_keys in job_keys.items()
        }
        scores = execute_batches(
            self._conn, (self._queues[queue].build_score_commands(ids[queue]) for queue in job_keys)
        )
        missing_parents = self._find_missing_parents(chain(*job_keys.values()))
        for (queue, queue_keys), reply in zip(job_keys.items(), scores, strict=True):
            states = parse_zset_states(ids[queue], reply)
            for job, list_states in (
                self._queues[queue].index.get_list_states(queue, ids[queue]).items()
            ):
                states[job] += list_states
            self._add_job_keys(queue, queue_keys, states, missing_parents)

    def _find_missing_parents(self, keys: Iterable[_JobKey]) -> set[bytes]:
        parents = {key.parent for key in keys if key.parent and not key.is_finished}
        replies = _execute_unchecked(self._conn, [("EXISTS", parent) for parent in parents])
        return {parent for parent, exists in zip(parents, replies, strict=True) if exists == 0}

    def _classify(self, keys: Sequence[tuple[Queue, _ScannedKey]]) -> list[KeyKind]:
        """Classify keys by name.

        For an ambiguous name, check whether its job or scheduler exists.
        """
        kinds = [layout.classify(key.suffix) for _queue, key in keys]
        lookups: list[tuple[int, KeyKind, Command]] = []
        for index, (queue, key) in enumerate(keys):
            part = layout.classify_job_key(key.suffix)
            if part and part != kinds[index]:
                lookups.append((index, part, ("HEXISTS", queue.key(part.owner), "opts")))
            if key.suffix.startswith(layout.SCHEDULED_JOB_PREFIX):
                member = key.suffix.removeprefix(layout.SCHEDULED_JOB_PREFIX)
                scheduler = KeyKind(KeyRole.SCHEDULER, "hash", member)
                lookups.append((index, scheduler, ("ZSCORE", queue.key("repeat"), member)))
                if layout.extract_scheduler_id(key.suffix):
                    kinds[index] = KeyKind(KeyRole.JOB, "hash", key.suffix)
        replies = execute_pipeline(self._conn, [command for _index, _kind, command in lookups])
        for (index, kind, _command), reply in zip(lookups, replies, strict=True):
            if reply == 1 or isinstance(reply, bytes):
                kinds[index] = kind
        return kinds

    def _add_auxiliary_key(
        self, queue: Queue, key: _ScannedKey, key_kind: KeyKind, kind: Reply, *, expires: bool
    ) -> _JobKey | None:
        """Count an auxiliary key, or return it if it belongs to a job."""
        role, expected, owner = key_kind
        is_expected = expected is None or kind == expected.encode()
        if key.suffix in QUEUE_KEYS and (is_expected or role in CRITICAL_ROLES):
            if not is_expected:
                self._add_suspects(queue, SuspectKind.OWN_KEY, [(key.suffix, 0)])
        elif role is KeyRole.JOB_PART and is_expected:
            return _JobKey(owner, key.size)
        elif key.suffix.partition(b":")[0] == b"groups" and role is not KeyRole.LOCK:
            self._queues[queue].has_groups = True
            self.shares[queue, ProblemKind.UNKNOWN_KEYS.value].add(key.size, key.suffix)
        elif kind == b"hash" and role in (KeyRole.JOB, KeyRole.UNKNOWN):
            return _JobKey(key.suffix, key.size, is_remnant=True)
        elif role is KeyRole.UNKNOWN or not is_expected:
            self.shares[queue, ProblemKind.UNKNOWN_KEYS.value].add(key.size, key.suffix)
        else:
            self.shares[queue, OTHER_CATEGORY].add(key.size)
            if role is KeyRole.DEDUPLICATION and kind == b"string" and not expires:
                self._add_suspects(queue, SuspectKind.DEDUPLICATION, [(owner, 0)])
        return None

    def _add_job_keys(
        self,
        queue: Queue,
        keys: Sequence[_JobKey],
        states: Mapping[bytes, Sequence[str]],
        missing_parents: Collection[bytes],
    ) -> None:
        checked = self._queues[queue]
        counter = checked.snapshot.counter
        unread = checked.assumed_states
        suspects = []
        above_counter = []
        for job, size, is_job, is_remnant, parent, is_finished in keys:
            if not (job_states := states.get(job, unread if is_job and not is_finished else ())):
                suspects.append((job, size))
                continue
            share = self.shares[queue, job_states[0]]
            share.add(size)
            share.children += parent is not None
            if is_remnant or len(job_states) > 1:
                suspects.append((job, 0))
            if parent in missing_parents and job_states[0] not in FINISHED_STATES:
                suspects.append((job, 0))
            # `inspect_high_ids` reads the options.
            if is_job and identity.may_be_generated(job) and int(job) > counter:
                above_counter.append((job, 0))
        self._add_suspects(queue, SuspectKind.JOB, suspects)
        self._add_suspects(queue, SuspectKind.HIGH_ID, above_counter)

    def _add_suspects(
        self, queue: Queue, topic: SuspectKind, sizes: Sequence[tuple[bytes, int]]
    ) -> None:
        if sizes:
            self.suspects += self._queues[queue].index.add_suspects(queue, topic, sizes)


def _execute_unchecked(
    conn: RedisConnection, commands: Sequence[tuple[bytes | str | int, ...]]
) -> Sequence[Reply]:
    """Run commands without raising on errors: an ACL may deny keys outside the queues."""
    return budget.call_all(conn, commands) if commands else ()
