"""Key names, job states and job IDs, as used by Bull and BullMQ 3 to 6."""

from collections.abc import Iterable, Mapping, Sequence
from enum import Enum
from typing import Literal, NamedTuple

from msgspec import Struct

JOB_FIELDS = ("opts", "timestamp")
"""Fields of a job's hash in every version of BullMQ and Bull."""


def is_marker(job_id: str | bytes) -> bool:
    """Return whether a list entry looks like a `0:…` marker, which wakes BullMQ 3 to 5's workers.

    In a marker, `0:` is followed by 0 or a time in ms. Bull has no markers and allows such job ids,
    so the entry is still a job if the queue is Bull's or if the entry has a hash.
    """
    if job_id[:2] not in ("0:", b"0:"):
        return False
    rest = job_id[2:]
    return rest in ("0", b"0") or (rest.isdigit() and len(rest) >= MAX_COUNTER_DIGITS)


MAX_COUNTER_DIGITS = 13
"""Longer ids do not come from a counter. BullMQ's Lua formats numbers with `%.14g`, so that from
10^14 on ids are no longer unique."""

MAX_NUMERIC_ID_DIGITS = 20
"""The maximum length of a numeric ID, which is the number of digits in 2^64."""


class HighestJobIds(NamedTuple):
    """The highest numeric job ids in a set of ids; 0 where there is none."""

    given: int
    """The highest ID that a counter may have assigned."""
    beyond: int
    """The highest ID outside the counter's range, which is either custom or corrupt."""

    @classmethod
    def from_ids(cls, ids: Iterable[bytes]) -> "HighestJobIds":
        """Find the highest numeric ids among `ids`."""
        numbers = [int(job) for job in ids if job.isdigit() and len(job) <= MAX_NUMERIC_ID_DIGITS]
        bound = 10**MAX_COUNTER_DIGITS
        return cls(
            max((number for number in numbers if number < bound), default=0),
            max((number for number in numbers if number >= bound), default=0),
        )


class JobStateInfo(Struct, frozen=True):
    """A job state and its representation in Redis."""

    name: str
    """Its name in `getJobCounts`."""
    part: str
    """Its key, after `<prefix>:<queue>:`."""
    count: Literal["LLEN", "ZCARD"]
    """The command that counts its jobs."""
    precedence: int = 0
    """If a job is in several sorted sets, `queues repair` keeps the one with the lowest value."""


STATES = (
    JobStateInfo("active", "active", "LLEN"),
    JobStateInfo("completed", "completed", "ZCARD", precedence=4),
    JobStateInfo("delayed", "delayed", "ZCARD", precedence=2),
    JobStateInfo("failed", "failed", "ZCARD", precedence=5),
    JobStateInfo("paused", "paused", "LLEN"),
    JobStateInfo("prioritized", "prioritized", "ZCARD", precedence=1),
    JobStateInfo("waiting", "wait", "LLEN"),
    JobStateInfo("waiting-children", "waiting-children", "ZCARD", precedence=3),
)
"""All job states.

BullMQ 5 and older move the waiting jobs of a paused queue to `paused`. BullMQ 6 leaves them in
`wait`, and does not count those in `paused`.
"""


RedisType = Literal["hash", "list", "set", "stream", "string", "zset"]


class KeyRole(Enum):
    """What a key is for."""

    JOB = "job"
    JOB_PART = "job part"
    """Logs, or the links of a parent to its children."""
    LOCK = "lock"
    STATE = "state"
    """The ids of the jobs in one state."""
    SETTINGS = "settings"
    COUNTER = "counter"
    SCHEDULERS = "schedulers"
    """The index of schedulers and repeatables, with the time of each one's next job."""
    SCHEDULER = "scheduler"
    DEDUPLICATION = "deduplication"
    METRICS = "metrics"
    EVENTS = "events"
    TRANSIENT = "transient"
    """Keys that workers can rebuild, that derive from the jobs, or that belong to Sturdis."""
    UNKNOWN = "unknown"


class KeyKind(NamedTuple):
    """A key's role, its Redis type, and its owner: a job, scheduler or deduplication id."""

    role: KeyRole
    type: RedisType | None
    owner: bytes = b""


QUEUE_KEYS: Mapping[bytes, KeyKind] = {
    **{
        state.part.encode(): KeyKind(KeyRole.STATE, "list" if state.count == "LLEN" else "zset")
        for state in STATES
    },
    b"meta": KeyKind(KeyRole.SETTINGS, "hash"),
    b"meta-paused": KeyKind(KeyRole.SETTINGS, "string"),  # Bull
    b"id": KeyKind(KeyRole.COUNTER, "string"),
    b"pc": KeyKind(KeyRole.COUNTER, "string"),
    b"repeat": KeyKind(KeyRole.SCHEDULERS, "zset"),
    b"events": KeyKind(KeyRole.EVENTS, "stream"),
    b"metrics:completed": KeyKind(KeyRole.METRICS, "hash"),
    b"metrics:completed:data": KeyKind(KeyRole.METRICS, "list"),
    b"metrics:failed": KeyKind(KeyRole.METRICS, "hash"),
    b"metrics:failed:data": KeyKind(KeyRole.METRICS, "list"),
    b"delay": KeyKind(KeyRole.TRANSIENT, "stream"),  # BullMQ 1
    b"limiter": KeyKind(KeyRole.TRANSIENT, "string"),
    b"marker": KeyKind(KeyRole.TRANSIENT, "zset"),
    b"priority": KeyKind(KeyRole.TRANSIENT, "zset"),  # Bull and BullMQ 3
    b"stalled": KeyKind(KeyRole.TRANSIENT, "set"),
    b"stalled-check": KeyKind(KeyRole.TRANSIENT, "string"),
}
"""The fixed keys of a queue, by suffix."""

PART_TYPES: Mapping[str, RedisType] = {
    "logs": "list",
    "dependencies": "set",
    "processed": "hash",
    "failed": "hash",
    "unsuccessful": "zset",
}
"""The keys `<job id>:<name>`. A child moves from `dependencies` to one of the three after it."""

RESERVED_SUFFIXES = frozenset(QUEUE_KEYS) - {b"delay", b"limiter", b"meta-paused", b"priority"}
"""Key suffixes that are never job ids.

`delay`, `limiter`, `meta-paused` and `priority` can be job ids, if the queue lacks that key.
"""

BULLMQ_ONLY_SUFFIXES = frozenset(
    {b"events", b"marker", b"meta", b"pc", b"prioritized", b"waiting-children"}
)
"""Reserved suffixes that Bull does not use, and therefore accepts as job IDs."""

QUEUE_KEY_SUFFIXES = tuple(sorted(suffix.decode() for suffix in QUEUE_KEYS))
"""The suffixes of `QUEUE_KEYS` as text."""

JOB_KEY_SUFFIXES = ("", *sorted(f":{name}" for name in (*PART_TYPES, "lock")))
"""Keys of a job, after `<prefix>:<queue>:<job id>`."""


def get_queue_keys(prefix: str, queue: str) -> tuple[str, ...]:
    """Return a queue's keys, excluding per-job keys."""
    return tuple(f"{prefix}:{queue}:{part}" for part in QUEUE_KEY_SUFFIXES)


def get_job_keys(prefix: str, queue: str, job_id: str) -> tuple[str, ...]:
    """Return the keys of one job."""
    return tuple(f"{prefix}:{queue}:{job_id}{part}" for part in JOB_KEY_SUFFIXES)


def common_prefix(keys: Sequence[str]) -> str:
    """Return the longest common prefix of the keys."""
    first = min(keys, default="")
    last = max(keys, default="")
    differing = (index for index in range(len(first)) if first[index] != last[index])
    return first[: next(differing, len(first))]
