"""Infers the states of BullMQ jobs from commands and keys.

The AOF records the effects of BullMQ's scripts (such as `LREM active` and `ZADD completed`) rather
than the script calls.
"""

import re
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import lru_cache
from typing import NamedTuple

from sturdis.model.aof.resp import CommandArgs
from sturdis.model.bullmq import identity, layout
from sturdis.model.bullmq import keys as bullmq_keys
from sturdis.model.bullmq.invariants import JobFields
from sturdis.model.bullmq.keys import STATES, is_marker
from sturdis.model.bullmq.queues import DELAY_SCORE_MULTIPLIER
from sturdis.model.bullmq.text import parse_number

LIST_STATES = frozenset(state.part.encode() for state in STATES if state.count == "LLEN")
ZSET_STATES = frozenset(state.part.encode() for state in STATES if state.count == "ZCARD")
QUEUE_KEY_SUFFIXES = frozenset(part.encode() for part in bullmq_keys.QUEUE_KEY_SUFFIXES)

REMOVED_STATE = b""
"""Pseudo-state of a removed job."""

UNKNOWN_STATE = b"unknown"
"""Pseudo-state of an orphaned job that could have been in more than one state."""

_ZADD_FLAGS = frozenset((b"NX", b"XX", b"GT", b"LT", b"CH", b"INCR"))
_STATE_COMMANDS = frozenset(b"DEL HMSET HSET LINSERT LPUSH RPUSH UNLINK ZADD".split())
"""Commands that can reveal a job's state."""

_EVENT_ID_PATTERN = re.compile(rb"([0-9]+)-([0-9]+)")
_MOVE_COMMANDS = (b"RPOPLPUSH", b"LMOVE")
_POP_COMMANDS = (b"ZPOPMIN", b"ZPOPMAX", b"LPOP", b"RPOP")


class JobIdentity(NamedTuple):
    """Identifies a job by its database, queue and ID."""

    db: int
    base: bytes
    """The queue's key prefix, e.g. `bull:mails`."""
    id: bytes

    @property
    def key(self) -> bytes:
        """The key of the job's hash."""
        return self.base + b":" + self.id


class InferredJobState(NamedTuple):
    """A job's state after the last command that affected it."""

    state: bytes
    """One of `LIST_STATES` or `ZSET_STATES`, `REMOVED_STATE` or `UNKNOWN_STATE`."""
    score: bytes = b""
    """The job's score, if the state is a sorted set."""


_LIST_JOB_STATES = {part: InferredJobState(part) for part in LIST_STATES}
_UNKNOWN_JOB_STATE = InferredJobState(UNKNOWN_STATE)
_REMOVED_JOB_STATE = InferredJobState(REMOVED_STATE)
"""Shared instances, because there may be millions of jobs."""


def infer_job_states(
    db: int, commands: Sequence[CommandArgs]
) -> Iterator[tuple[JobIdentity, InferredJobState]]:
    """Yield the job states that one command or transaction implies, in order."""
    for args in commands:
        name = args[0].upper()
        if name in _STATE_COMMANDS and len(args) > 1:
            yield from _infer_from_command(name, db, args, commands)


def _infer_from_command(
    name: bytes, db: int, args: CommandArgs, transaction: Sequence[CommandArgs]
) -> Iterator[tuple[JobIdentity, InferredJobState]]:
    if name in (b"DEL", b"UNLINK"):
        deleted = set(args[1:])
        for key in args[1:]:
            job_key = layout.classify_job_key(key)
            # `ID:logs` belongs to job ID, and is not a job itself
            if not (job_key and job_key.owner in deleted):
                yield from ((job, _REMOVED_JOB_STATE) for job in _iter_candidate_jobs(db, key))
        return
    base, part = split_queue_key(args[1])
    if _sets_processed_on(args):
        if _has_lock_command(transaction, args[1]):
            yield from (
                (job, _LIST_JOB_STATES[b"active"]) for job in _iter_candidate_jobs(db, args[1])
            )
    elif part in LIST_STATES:
        # BullMQ 3 inserts prioritized jobs with LINSERT
        added = {b"LPUSH": args[2:], b"RPUSH": args[2:], b"LINSERT": args[4:5]}.get(name, ())
        yield from ((JobIdentity(db, _intern(base), arg), _LIST_JOB_STATES[part]) for arg in added)
    elif part in ZSET_STATES and name == b"ZADD":
        base, part = _intern(base), _intern(part)
        yield from (
            (JobIdentity(db, base, job_id), InferredJobState(part, score))
            for score, job_id in _parse_zadd_members(args)
        )


def _iter_candidate_jobs(db: int, key: bytes) -> Iterator[JobIdentity]:
    """Yield every job that `key` could belong to, since IDs and prefixes may contain colons."""
    for base, suffix in layout.iter_key_splits(key):
        if suffix not in bullmq_keys.RESERVED_SUFFIXES:
            yield JobIdentity(db, _intern(base), suffix)


@lru_cache(maxsize=1 << 12)
def _intern(text: bytes) -> bytes:
    """Intern bytes, so that all jobs of a queue share one object."""
    return text


def _sets_processed_on(args: CommandArgs) -> bool:
    """Return whether a command sets a job's `processedOn`."""
    return args[0].upper() in (b"HSET", b"HMSET") and b"processedOn" in args[2::2]


def _has_lock_command(transaction: Sequence[CommandArgs], key: bytes) -> bool:
    return key + b":lock" in (args[1] for args in transaction if len(args) > 1)


def _parse_zadd_members(args: CommandArgs) -> Iterator[tuple[bytes, bytes]]:
    rest = list(args[2:])
    while rest and rest[0].upper() in _ZADD_FLAGS:
        rest.pop(0)
    return zip(rest[::2], rest[1::2], strict=False)


def split_queue_key(key: bytes) -> tuple[bytes, bytes]:
    """Split a key at its last colon, e.g. `bull:mails:wait` into `bull:mails` and `wait`."""
    base, _colon, part = key.rpartition(b":")
    return base, part


def is_positional_pop(words: CommandArgs) -> bool:
    """Return whether a command pops a job by position rather than by ID."""
    if len(words) < 2 or words[0].upper() not in (*_MOVE_COMMANDS, *_POP_COMMANDS):  # noqa: PLR2004  a name, a key
        return False
    return split_queue_key(words[1])[1] in LIST_STATES | ZSET_STATES


def rewrite_positional_pop(
    words: CommandArgs, unit: Sequence[CommandArgs]
) -> tuple[CommandArgs, ...] | None:
    """Rewrite a positional pop, such as RPOPLPUSH, as commands with an explicit job ID.

    Return None if the surrounding transaction, `unit`, does not identify the job.
    """
    base, part = split_queue_key(words[1])
    job_id = _find_fetched_job_id(base, unit)
    if job_id is None:
        return None
    if part in ZSET_STATES:
        return ((b"ZREM", words[1], job_id),)
    removed = (b"LREM", words[1], b"-1", job_id)
    if words[0].upper() not in _MOVE_COMMANDS:
        return (removed,)
    pushes_right = words[0].upper() == b"LMOVE" and words[4].upper() == b"RIGHT"
    return removed, (b"RPUSH" if pushes_right else b"LPUSH", words[2], job_id)


def _find_fetched_job_id(base: bytes, transaction: Sequence[CommandArgs]) -> bytes | None:
    """Return the ID of the job that a transaction locks, or whose `processedOn` it sets."""
    for args in transaction:
        name = args[0].upper()
        key = args[1] if len(args) > 1 else b""
        if not key.startswith(base + b":"):
            continue
        rest = key[len(base) + 1 :]
        if name == b"SET" and rest.endswith(b":lock"):
            return rest[: -len(b":lock")]
        if _sets_processed_on(args):
            return rest
    return None


def find_event_id(commands: Sequence[CommandArgs]) -> tuple[int, int] | None:
    """Return the stream ID of the first XADD, or None. These IDs are increasing and unique."""
    for args in commands:
        if args[0].upper() == b"XADD":
            for arg in args[2:]:
                if match := _EVENT_ID_PATTERN.fullmatch(arg):
                    return int(match[1]), int(match[2])
    return None


ORPHANED_STATE = "orphaned"
"""Pseudo-state for a job that has a hash but is not in any state list or set."""


PENDING_STATES = frozenset(
    (b"active", b"delayed", b"paused", b"prioritized", b"wait", b"waiting-children")
)
"""The states of unfinished jobs."""


FINISHED_STATES = frozenset((b"completed", b"failed"))


HASH_FIELDS = (
    b"timestamp", b"delay", b"priority", b"processedOn", b"finishedOn", b"returnvalue", b"opts",
    b"stacktrace", b"gid",
)  # fmt: skip
"""Job hash fields used to infer a job's state."""


def infer_state_from_hash(
    fields: Sequence[bytes | None],
    *,
    waits: bool,
    has_priorities: bool,
    event: str = "",
    has_finished_children: bool = False,
    is_rate_limited: bool = False,
    has_bullmq_keys: bool = False,
) -> InferredJobState:
    """Return the state in which an orphaned job was observed, or `UNKNOWN_STATE`.

    A state is observed if the job's last event shows it, or if the hash allows no other. The hash
    of a started job is the same whether the job is active, postponed or in a backoff.

    Args:
        fields: The values of `HASH_FIELDS`.
        waits: Whether it has pending children.
        has_priorities: Whether the queue has a separate `prioritized` set.
        event: The job's entry in `events.read_last_states`, if it has one.
        has_finished_children: Whether a child has reported to it, and so may have released it.
        is_rate_limited: Whether Bull's rate limiter has delayed it.
        has_bullmq_keys: Whether the queue still has a key that only BullMQ writes.
    """
    timestamp, raw_delay, priority, started, finished, result, options, errors, group = fields
    if finished and JobFields(timestamp, started, finished).is_finished:
        return InferredJobState(b"failed" if result is None else b"completed", finished)
    if due_ms := parse_number(event):
        return _build_delayed_state(due_ms)
    delay = parse_number(raw_delay)
    if group:  # BullMQ Pro keeps such a job in a list of its own
        return _UNKNOWN_JOB_STATE
    if event == "active" and not waits:  # old versions emit no event to wait for children
        return _LIST_JOB_STATES[b"active"]
    is_untouched = not (started or is_rate_limited)
    is_held = waits and is_untouched and not has_finished_children
    if event == "waiting-children" or (is_held and event != "waiting"):
        return InferredJobState(b"waiting-children", timestamp or b"0")
    # BullMQ 3 also reports a released parent as waiting when it starts the parent's delay.
    is_doubtful = is_held or (delay and has_finished_children and not started)
    is_waiting = event == "waiting" and not is_doubtful
    if is_waiting or (is_untouched and not waits and not delay):
        if has_priorities and (rank := parse_number(priority)):
            return InferredJobState(b"prioritized", b"%d" % (rank * 2**32))
        return _LIST_JOB_STATES[b"wait"]
    # BullMQ's `changeDelay` leaves the hash unchanged if it is given the same delay again.
    # Bull cannot restart a delay, and always copies the timestamp into the options.
    stored = identity.parse_options(options)
    is_bull = not has_bullmq_keys and "timestamp" in stored
    is_original = is_bull and delay == parse_number(stored.get("delay"))
    if is_untouched and is_original and not (waits or has_finished_children or errors):
        return _build_delayed_state(parse_number(timestamp) + delay)
    return _UNKNOWN_JOB_STATE


def _build_delayed_state(due_ms: float) -> InferredJobState:
    return InferredJobState(b"delayed", b"%d" % (due_ms * DELAY_SCORE_MULTIPLIER))


@dataclass(frozen=True)
class QueueJobs:
    """The jobs of one queue. IDs are bytes, as the server returns them."""

    db: int
    base: bytes
    """The queue's key prefix, e.g. `bull:mails`."""
    states: Mapping[bytes, tuple[bytes, ...]]
    """Ordered job IDs for each state, keyed by suffix (such as `wait`)."""
    hashes: frozenset[bytes]
    """IDs of jobs whose hash exists."""
    without_data: frozenset[bytes]
    """IDs whose hash has no `data` field."""
    by_hash: Mapping[bytes, InferredJobState]
    """The state of each orphaned job by its hash and events, excluding hashes of non-jobs."""
    counter: int
    """The value of the queue's ID counter."""
    waiting_list: bytes = b""
    """The list that must hold all waiting jobs (`wait` or `paused`), or empty if either can."""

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
        return counts | ({ORPHANED_STATE: len(self.orphans)} if self.orphans else {})


@dataclass(frozen=True)
class QueueScan:
    """The queues on a server and the number of keys in each database."""

    queues: tuple[QueueJobs, ...]
    keys: Mapping[int, int]

    def count_jobs(self) -> dict[str, dict[str, int]]:
        """Count jobs by queue and state. Outside database 0, the name includes the database."""
        return {
            format_key_name(queue.db, queue.base): queue.count_by_state() for queue in self.queues
        }

    def describe_duplicates(self) -> Iterator[str]:
        """Describe each job that appears more than once, in the same or different states."""
        for queue in self.queues:
            for job_id, occurrences in queue.count_occurrences().items():
                if occurrences.total() > 1 and not queue.is_marker(job_id):
                    states = ", ".join(sorted(part.decode() for part in occurrences.elements()))
                    yield f"{format_key_name(queue.db, queue.base + b':' + job_id)} ({states})"

    def describe_id_collisions(self) -> Iterator[str]:
        """Describe jobs that would be overwritten when the next job ID is assigned."""
        for queue in self.queues:
            next_id = b"%d" % (queue.counter + 1)
            if next_id in queue.hashes:
                job = format_key_name(queue.db, queue.base + b":" + next_id)
                yield f"the next job to be added would overwrite {job}"


def format_key_name(db: int, key: bytes) -> str:
    """Format a key for display, including the database number if it is not 0."""
    text = key.decode(errors="backslashreplace")
    return f"{text} (database {db})" if db else text


@dataclass(frozen=True)
class CorrectiveCommand:
    """A corrective command to append, and its reason."""

    db: int
    words: CommandArgs
    why: str

    def __str__(self) -> str:
        command = b" ".join(self.words).decode(errors="backslashreplace")
        return f"SELECT {self.db}; {command}" if self.db else command
