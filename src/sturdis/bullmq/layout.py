"""What every key of a queue is, as the Lua scripts of BullMQ 3 to 6 and Bull write them.

A key's suffix is what follows `<prefix>:<queue>:`. Custom job ids may contain colons, so a suffix
with a colon, such as `order:7:logs`, can always be a job too: only its fields tell.
"""

import hashlib
from collections.abc import Iterable, Iterator, Mapping
from enum import Enum
from typing import Literal, NamedTuple

from sturdis.bullmq.keys import STATES
from sturdis.bullmq.queues import Queue

RedisType = Literal["hash", "list", "set", "stream", "string", "zset"]


class Role(Enum):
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
    """Rebuilt by workers or from the jobs, or Sturdis's own."""
    UNKNOWN = "unknown"


class KeyKind(NamedTuple):
    """The role of a key, its Redis type, and the job, scheduler or deduplication id it is of."""

    role: Role
    type: RedisType | None
    owner: bytes = b""


QUEUE_KEYS: Mapping[bytes, KeyKind] = {
    **{
        state.part.encode(): KeyKind(Role.STATE, "list" if state.count == "LLEN" else "zset")
        for state in STATES
    },
    b"meta": KeyKind(Role.SETTINGS, "hash"),
    b"meta-paused": KeyKind(Role.SETTINGS, "string"),  # Bull
    b"id": KeyKind(Role.COUNTER, "string"),
    b"pc": KeyKind(Role.COUNTER, "string"),
    b"repeat": KeyKind(Role.SCHEDULERS, "zset"),
    b"events": KeyKind(Role.EVENTS, "stream"),
    b"metrics:completed": KeyKind(Role.METRICS, "hash"),
    b"metrics:completed:data": KeyKind(Role.METRICS, "list"),
    b"metrics:failed": KeyKind(Role.METRICS, "hash"),
    b"metrics:failed:data": KeyKind(Role.METRICS, "list"),
    b"delay": KeyKind(Role.TRANSIENT, "stream"),  # BullMQ 1
    b"limiter": KeyKind(Role.TRANSIENT, "string"),
    b"marker": KeyKind(Role.TRANSIENT, "zset"),
    b"priority": KeyKind(Role.TRANSIENT, "zset"),  # Bull and BullMQ 3
    b"stalled": KeyKind(Role.TRANSIENT, "set"),
    b"stalled-check": KeyKind(Role.TRANSIENT, "string"),
}
"""The keys that a queue has once, by suffix."""

JOB_PARTS: Mapping[str, RedisType] = {
    "logs": "list",
    "dependencies": "set",
    "processed": "hash",
    "failed": "hash",
    "unsuccessful": "zset",
}
"""The keys `<job id>:<name>`. A child moves from `dependencies` to one of the three after it."""

ENDED_CHILDREN = ("processed", "failed", "unsuccessful")
"""The parts of a parent that name children which it no longer waits for."""

SCHEDULED = b"repeat:"
"""Prefix of the ids of jobs that a scheduler or repeatable has added."""

_FAMILIES: Mapping[bytes, KeyKind] = {
    b"de": KeyKind(Role.DEDUPLICATION, "string"),
    b"dn": KeyKind(Role.DEDUPLICATION, "hash"),
    b"groups": KeyKind(Role.UNKNOWN, None),  # BullMQ Pro; a group may be named `logs`
    b"repeat": KeyKind(Role.SCHEDULER, "hash"),
    b"limiter": KeyKind(Role.TRANSIENT, None),  # rate limits of groups in Bull and BullMQ 1
    b"sturdis": KeyKind(Role.TRANSIENT, None),
}
_JOB_KEYS: Mapping[bytes, KeyKind] = {
    b"lock": KeyKind(Role.LOCK, "string"),
    **{name.encode(): KeyKind(Role.JOB_PART, kind) for name, kind in JOB_PARTS.items()},
}


def classify(suffix: bytes) -> KeyKind:
    """Return what a key is, unless it has a colon and turns out to be the hash of a job."""
    if known := QUEUE_KEYS.get(suffix):
        return known
    first, colon, rest = suffix.partition(b":")
    if not colon:
        return KeyKind(Role.JOB, "hash", suffix)
    job, _colon, last = suffix.rpartition(b":")
    family, part = _FAMILIES.get(first), _JOB_KEYS.get(last)
    if part and (family is None or family.role is Role.SCHEDULER):
        return part._replace(owner=job)
    return family._replace(owner=rest) if family else KeyKind(Role.UNKNOWN, None)


class Owners:
    """Finds the queue that a key belongs to; of nested queues, that with the longest name."""

    def __init__(self, queues: Iterable[Queue]) -> None:
        self._queues = {queue.base.encode(): queue for queue in queues}

    def locate(self, key: bytes) -> tuple[Queue, bytes] | None:
        """Return the queue and the suffix; None: the key is of none of the queues."""
        end = len(key)
        while (end := key.rfind(b":", 0, end)) >= 0:
            if queue := self._queues.get(key[:end]):
                return queue, key[end + 1 :]
        return None


def next_job_ids(scheduler: bytes, due_ms: int) -> Iterator[bytes]:
    """Yield the ids that the next job of a member of `repeat` has in the various releases.

    Schedulers put their own id into it. Repeatables of Bull and of BullMQ before 5.10 are named
    `name:jobId:endDate:tz:pattern`, and put a digest there.
    """
    yield b"repeat:%s:%d" % (scheduler, due_ms)
    fields = scheduler.split(b":")
    for words in (fields[:-3], fields[:-2]):  # Bull has no `tz` before an interval
        for at in range(1, len(words)):  # both name and jobId may contain colons
            stem = b":".join(words[:at]) + b":".join(words[at:])
            for separator in (b"", b":"):  # BullMQ, Bull
                yield b"repeat:%s:%d" % (_md5(stem + separator + _md5(scheduler)), due_ms)


def _md5(data: bytes) -> bytes:
    return hashlib.md5(data, usedforsecurity=False).hexdigest().encode()
