"""Key names, job states and job IDs, as used by Bull and BullMQ 3 to 6."""

from collections.abc import Iterable, Mapping, Sequence
from enum import Enum
from typing import Literal, NamedTuple

from msgspec import Struct

JOB_FIELDS = ("opts", "timestamp")
"""Job hash fields present in every version of BullMQ and Bull."""


def is_marker(job_id: str | bytes) -> bool:
    """Return whether a list entry looks like a `0:…` wake-up marker from BullMQ 3 to 5.

    In a marker, `0:` is followed by 0 or a time in ms. Bull has no markers and allows such job ids,
    so the entry is still a job if the queue is Bull's or if the entry has a hash.
    """
    if job_id[:2] not in ("0:", b"0:"):
        return False
    rest = job_id[2:]
    return rest in ("0", b"0") or (rest.isdigit() and len(rest) >= MAX_COUNTER_DIGITS)


MAX_COUNTER_DIGITS = 13
"""Maximum length of a counter-generated job ID. BullMQ's Lua scripts format numbers with `%.14g`,
so IDs of 10^14 and above are not unique."""

MAX_NUMERIC_ID_DIGITS = 20
"""The maximum length of a numeric ID, which is the number of digits in 2^64."""


class HighestJobIds(NamedTuple):
    """The highest numeric IDs in a set of job IDs, or 0 if there are none."""

    given: int
    """The highest ID that a counter may have assigned."""
    beyond: int
    """The highest ID outside the counter's range, which is either custom or corrupt."""

    @classmethod
    def from_ids(cls, ids: Iterable[bytes]) -> "HighestJobIds":
        """Find the highest numeric IDs in `ids`."""
        numbers = [int(job) for job in ids if job.isdigit() and len(job) <= MAX_NUMERIC_ID_DIGITS]
        bound = 10**MAX_COUNTER_DIGITS
        return cls(
            max((number for number in numbers if number < bound), default=0),
            max((number for number in numbers if number >= bound), default=0),
        )


class JobStateInfo(Struct, frozen=True):
    """A job state and its representation in Redis."""

    name: str
    """The state name used by `getJobCounts`."""
    part: str
    """The key suffix after `<prefix>:<queue>:`."""
    count: Literal["LLEN", "ZCARD"]
    """The Redis command that counts the jobs in this state."""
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
    """The purpose of a Redis key within a queue."""

    JOB = "job"
    JOB_PART = "job part"
    """Job logs or parent-child links."""
    LOCK = "lock"
    STATE = "state"
    """The job IDs in a given state."""
    SETTINGS = "settings"
    COUNTER = "counter"
    SCHEDULERS = "schedulers"
    """The index of schedulers and repeatable jobs, with their next run times."""
    SCHEDULER = "scheduler"
    DEDUPLICATION = "deduplication"
    METRICS = "metrics"
    EVENTS = "events"
    TRANSIENT = "transient"
    """Keys that workers can rebuild, that derive from the jobs, or that belong to Sturdis."""
    UNKNOWN = "unknown"


class KeyKind(NamedTuple):
    """A key's role, Redis type and owner (a job, scheduler or deduplication ID)."""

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
"""Redis types of the `<job id>:<name>` keys. A child job moves from `dependencies` to one of the
next three keys."""

RESERVED_SUFFIXES = frozenset(QUEUE_KEYS) - {b"delay", b"limiter", b"meta-paused", b"priority"}
"""Key suffixes that are never job IDs.

`delay`, `limiter`, `meta-paused` and `priority` can be job IDs if the queue does not use those
keys."""

BULLMQ_ONLY_SUFFIXES = frozenset(
    {b"events", b"marker", b"meta", b"pc", b"prioritized", b"waiting-children"}
)
"""Reserved suffixes that Bull does not use, and therefore accepts as job IDs."""

QUEUE_KEY_SUFFIXES = tuple(sorted(suffix.decode() for suffix in QUEUE_KEYS))
"""The `QUEUE_KEYS` suffixes as strings."""

JOB_KEY_SUFFIXES = ("", *sorted(f":{name}" for name in (*PART_TYPES, "lock")))
"""Job key suffixes, appended to `<prefix>:<queue>:<job id>`."""


def get_queue_keys(prefix: str, queue: str) -> tuple[str, ...]:
    """Return a queue's keys, excluding per-job keys."""
    return tuple(f"{prefix}:{queue}:{part}" for part in QUEUE_KEY_SUFFIXES)


def get_job_keys(prefix: str, queue: str, job_id: str) -> tuple[str, ...]:
    return tuple(f"{prefix}:{queue}:{job_id}{part}" for part in JOB_KEY_SUFFIXES)


def common_prefix(keys: Sequence[str]) -> str:
    """Return the longest common prefix of the keys."""
    first = min(keys, default="")
    last = max(keys, default="")
    differing = (index for index in range(len(first)) if first[index] != last[index])
    return first[: next(differing, len(first))]
