"""Infers the states of BullMQ jobs from commands and keys.

The AOF records the effects of BullMQ's scripts, not their calls: `LREM active`, `ZADD completed`.
"""

import re
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import lru_cache
from typing import NamedTuple

from sturdis.model.aof.resp import Words
from sturdis.model.bullmq import keys as bullmq_keys
from sturdis.model.bullmq import layout
from sturdis.model.bullmq.keys import STATES, is_marker
from sturdis.model.bullmq.queues import DELAY_UNIT

LISTS = frozenset(state.part.encode() for state in STATES if state.count == "LLEN")
SETS = frozenset(state.part.encode() for state in STATES if state.count == "ZCARD")
PARTS = frozenset(part.encode() for part in bullmq_keys.QUEUE_PARTS)

REMOVED = b""
"""Pseudo-state of a removed job."""

_FLAGS = frozenset((b"NX", b"XX", b"GT", b"LT", b"CH", b"INCR"))
_STATE_COMMANDS = frozenset(b"DEL HMSET HSET LINSERT LPUSH RPUSH UNLINK ZADD".split())
"""Commands that can reveal a job's state."""

_EVENT_ID = re.compile(rb"([0-9]+)-([0-9]+)")
_MOVES = (b"RPOPLPUSH", b"LMOVE")
_POPS = (b"ZPOPMIN", b"ZPOPMAX", b"LPOP", b"RPOP")


class Job(NamedTuple):
    """Identifies a job by its database, queue and ID."""

    db: int
    base: bytes
    """The queue's key prefix: `bull:mails`."""
    id: bytes

    @property
    def key(self) -> bytes:
        """The key of the job's hash."""
        return self.base + b":" + self.id


class JobLastSeen(NamedTuple):
    """A job's state after the last command that affected it."""

    state: bytes
    """One of `LISTS` or `SETS`, or `REMOVED`."""
    score: bytes = b""
    """The job's score, if the state is a sorted set."""


_IN_LIST = {part: JobLastSeen(part) for part in LISTS}
_GONE = JobLastSeen(REMOVED)
"""Shared instances, because there may be millions of jobs."""


def told(db: int, commands: Sequence[Words]) -> Iterator[tuple[Job, JobLastSeen]]:
    """Yield the job states that one command or transaction implies, in order."""
    for args in commands:
        name = args[0].upper()
        if name in _STATE_COMMANDS and len(args) > 1:
            yield from _states_from(name, db, args, commands)


def _states_from(
    name: bytes, db: int, args: Words, transaction: Sequence[Words]
) -> Iterator[tuple[Job, JobLastSeen]]:
    if name in (b"DEL", b"UNLINK"):
        deleted = set(args[1:])
        for key in args[1:]:
            job_key = layout.as_job_key(key)
            # `ID:logs` belongs to job ID, and is not a job itself
            if not (job_key and job_key.owner in deleted):
                yield from ((job, _GONE) for job in _jobs_at(db, key))
        return
    base, part = split(args[1])
    if _sets_processed_on(args):
        if _locks(transaction, args[1]):
            yield from ((job, _IN_LIST[b"active"]) for job in _jobs_at(db, args[1]))
    elif part in LISTS:
        # BullMQ 3 inserts prioritized jobs with LINSERT
        added = {b"LPUSH": args[2:], b"RPUSH": args[2:], b"LINSERT": args[4:5]}.get(name, ())
        yield from ((Job(db, _intern(base), arg), _IN_LIST[part]) for arg in added)
    elif part in SETS and name == b"ZADD":
        base, part = _intern(base), _intern(part)
        yield from (
            (Job(db, base, job_id), JobLastSeen(part, score)) for score, job_id in _members(args)
        )


def _jobs_at(db: int, key: bytes) -> Iterator[Job]:
    """Yield every job that `key` could belong to, since IDs and prefixes may contain colons."""
    for base, suffix in layout.readings(key):
        if suffix not in bullmq_keys.RESERVED:
            yield Job(db, _intern(base), suffix)


@lru_cache(maxsize=1 << 12)
def _intern(text: bytes) -> bytes:
    """Intern bytes, so that all jobs of a queue share one object."""
    return text


def _sets_processed_on(args: Words) -> bool:
    """Return whether a command sets a job's `processedOn`."""
    return args[0].upper() in (b"HSET", b"HMSET") and b"processedOn" in args[2::2]


def _locks(transaction: Sequence[Words], key: bytes) -> bool:
    return key + b":lock" in (args[1] for args in transaction if len(args) > 1)


def _members(args: Words) -> Iterator[tuple[bytes, bytes]]:
    rest = list(args[2:])
    while rest and rest[0].upper() in _FLAGS:
        rest.pop(0)
    return zip(rest[::2], rest[1::2], strict=False)


def split(key: bytes) -> tuple[bytes, bytes]:
    """Split a queue's key at its last colon: `bull:mails:wait` into `bull:mails` and `wait`."""
    base, _colon, part = key.rpartition(b":")
    return base, part


def is_blind(words: Words) -> bool:
    """Return whether a command pops a job by position rather than by ID."""
    if len(words) < 2 or words[0].upper() not in (*_MOVES, *_POPS):  # noqa: PLR2004  a name, a key
        return False
    return split(words[1])[1] in LISTS | SETS


def explicit(words: Words, unit: Sequence[Words]) -> tuple[Words, ...] | None:
    """Rewrite a pop by position, such as RPOPLPUSH, into commands that name the job.

    Return None if the surrounding transaction, `unit`, does not identify the job.
    """
    base, part = split(words[1])
    job_id = _fetched_job(base, unit)
    if job_id is None:
        return None
    if part in SETS:
        return ((b"ZREM", words[1], job_id),)
    removed = (b"LREM", words[1], b"-1", job_id)
    if words[0].upper() not in _MOVES:
        return (removed,)
    pushes_right = words[0].upper() == b"LMOVE" and words[4].upper() == b"RIGHT"
    return removed, (b"RPUSH" if pushes_right else b"LPUSH", words[2], job_id)


def _fetched_job(base: bytes, transaction: Sequence[Words]) -> bytes | None:
    """Return the ID of the job that a transaction locks, or whose `processedOn` it sets."""
    for args in transaction:
        name, key = args[0].upper(), args[1] if len(args) > 1 else b""
        if not key.startswith(base + b":"):
            continue
        rest = key[len(base) + 1 :]
        if name == b"SET" and rest.endswith(b":lock"):
            return rest[: -len(b":lock")]
        if _sets_processed_on(args):
            return rest
    return None


def event(commands: Sequence[Words]) -> tuple[int, int] | None:
    """Return the stream ID of the first XADD, or None. These IDs are increasing and unique."""
    for args in commands:
        if args[0].upper() == b"XADD":
            for arg in args[2:]:
                if match := _EVENT_ID.fullmatch(arg):
                    return int(match[1]), int(match[2])
    return None


ORPHAN = "orphaned"
"""Pseudo-state of a job that has a hash but is in no state."""


PENDING = frozenset(
    (b"active", b"delayed", b"paused", b"prioritized", b"wait", b"waiting-children")
)
"""The states of unfinished jobs."""


FINISHED = frozenset((b"completed", b"failed"))


HASH_FIELDS = (
    b"timestamp", b"delay", b"priority", b"processedOn", b"finishedOn", b"returnvalue",
)  # fmt: skip
"""The fields of a job's hash from which its state can be inferred."""


def state_by_hash(
    fields: Sequence[bytes | None], *, waits: bool, has_priorities: bool
) -> JobLastSeen:
    """Infer the state of an orphaned job from its hash.

    A job that was being processed becomes active: it has no lock, so workers soon retry it as
    stalled.

    Args:
        fields: The values of `HASH_FIELDS`.
        waits: Whether it waits for its children.
        has_priorities: Whether the queue has a separate `prioritized` set.
    """
    timestamp, delay, priority, processed, finished, result = fields
    if finished:
        return JobLastSeen(b"failed" if result is None else b"completed", finished)
    if waits:
        return JobLastSeen(b"waiting-children", timestamp or b"0")
    if processed:
        return _IN_LIST[b"active"]
    if _number(delay):
        due = (_number(timestamp) + _number(delay)) * DELAY_UNIT
        return JobLastSeen(b"delayed", b"%d" % due)
    if _number(priority) and has_priorities:
        return JobLastSeen(b"prioritized", b"%d" % (_number(priority) << 32))
    return _IN_LIST[b"wait"]


def _number(value: bytes | None) -> int:
    return int(value) if value and value.isdigit() else 0


@dataclass(frozen=True)
class QueueJobs:
    """The jobs of one queue. IDs are bytes, as the server returns them."""

    db: int
    base: bytes
    """The queue's key prefix: `bull:mails`."""
    states: Mapping[bytes, tuple[bytes, ...]]
    """The job IDs in each state, in order, by key suffix such as `wait`."""
    hashes: frozenset[bytes]
    """IDs that have a hash."""
    without_data: frozenset[bytes]
    """IDs whose hash has no `data` field."""
    by_hash: Mapping[bytes, JobLastSeen]
    """The inferred state of each orphaned job, excluding hashes that are not jobs."""
    counter: int
    """The value of the queue's ID counter."""

    @property
    def ids(self) -> frozenset[bytes]:
        """The IDs of all jobs that appear in a state or have a hash."""
        return self.hashes.union(*self.states.values())

    @property
    def orphans(self) -> frozenset[bytes]:
        """The IDs of jobs that have a hash but do not appear in any state."""
        return self.hashes.difference(*self.states.values())

    def is_marker(self, entry: bytes) -> bool:
        """Return whether an entry is a worker wake-up marker, not a Bull job with the same ID."""
        return is_marker(entry) and entry not in self.hashes

    def count_occurrences(self) -> Mapping[bytes, Counter[bytes]]:
        """Return how often each job occurs in each state."""
        occurrences: dict[bytes, Counter[bytes]] = {}
        for part, ids in self.states.items():
            for job_id in ids:
                occurrences.setdefault(job_id, Counter())[part] += 1
        return occurrences

    def count_by_state(self) -> dict[str, int]:
        """Count the jobs by state, omitting empty states."""
        counts = {part.decode(): len(ids) for part, ids in self.states.items() if ids}
        return counts | ({ORPHAN: len(self.orphans)} if self.orphans else {})


@dataclass(frozen=True)
class QueueSurvey:
    """The queues on a server and the number of keys in each database."""

    queues: tuple[QueueJobs, ...]
    keys: Mapping[int, int]

    def count_jobs(self) -> dict[str, dict[str, int]]:
        """Count jobs by queue and state. Outside database 0, the name includes the database."""
        return {key_name(queue.db, queue.base): queue.count_by_state() for queue in self.queues}

    def describe_duplicates(self) -> Iterator[str]:
        """Describe each job that appears more than once, in the same or different states."""
        for queue in self.queues:
            for job_id, occurrences in queue.count_occurrences().items():
                if occurrences.total() > 1 and not queue.is_marker(job_id):
                    states = ", ".join(sorted(part.decode() for part in occurrences.elements()))
                    yield f"{key_name(queue.db, queue.base + b':' + job_id)} ({states})"

    def describe_id_collisions(self) -> Iterator[str]:
        """Describe each job that the next new job would overwrite, by reusing its ID."""
        for queue in self.queues:
            next_id = b"%d" % (queue.counter + 1)
            if next_id in queue.hashes:
                job = key_name(queue.db, queue.base + b":" + next_id)
                yield f"the next job to be added would overwrite {job}"


def key_name(db: int, key: bytes) -> str:
    """Format a key for messages, with its database unless that is 0."""
    text = key.decode(errors="backslashreplace")
    return f"{text} (database {db})" if db else text


@dataclass(frozen=True)
class Resolution:
    """A corrective command to append, and its reason."""

    db: int
    words: Words
    why: str

    def __str__(self) -> str:
        command = b" ".join(self.words).decode(errors="backslashreplace")
        return f"SELECT {self.db}; {command}" if self.db else command
