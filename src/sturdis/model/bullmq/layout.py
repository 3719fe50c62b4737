"""Maps key names to their queue, job or scheduler, using the tables in `keys`.

A key's suffix is the part after `<prefix>:<queue>:`. Custom job IDs can contain colons, so a suffix
such as `order:7:logs` could also be a job ID. The only way to tell is to inspect the key's fields.
"""

import hashlib
import math
import re
from collections.abc import Iterable, Iterator, Mapping

from sturdis.model.bullmq.keys import PART_TYPES, QUEUE_KEYS, KeyKind, KeyRole
from sturdis.model.bullmq.queues import Queue

FINISHED_CHILD_SUFFIXES = ("processed", "failed", "unsuccessful")
"""Suffixes of the keys that track a parent job's finished children."""

SCHEDULED_JOB_PREFIX = b"repeat:"
"""ID prefix for jobs created by a scheduler or repeatable job."""

_KEY_KINDS_BY_PREFIX: Mapping[bytes, KeyKind] = {
    b"de": KeyKind(KeyRole.DEDUPLICATION, "string"),
    b"dn": KeyKind(KeyRole.DEDUPLICATION, "hash"),
    b"groups": KeyKind(KeyRole.UNKNOWN, None),  # BullMQ Pro; a group may be named `logs`
    b"repeat": KeyKind(KeyRole.SCHEDULER, "hash"),
    b"limiter": KeyKind(KeyRole.TRANSIENT, None),  # group rate limits in Bull and BullMQ 1
    b"sturdis": KeyKind(KeyRole.TRANSIENT, None),
}
_JOB_KEYS: Mapping[bytes, KeyKind] = {
    b"lock": KeyKind(KeyRole.LOCK, "string"),
    **{name.encode(): KeyKind(KeyRole.JOB_PART, kind) for name, kind in PART_TYPES.items()},
}


def classify(suffix: bytes) -> KeyKind:
    """Classify a key by its suffix alone. The result can be wrong if it contains a colon.

    Such a key could be a job hash, or the hash of a scheduler named `x:failed`. See also
    `classify_job_key`.
    """
    if kind := QUEUE_KEYS.get(suffix):
        return kind
    first, colon, rest = suffix.partition(b":")
    if not colon:
        return KeyKind(KeyRole.JOB, "hash", suffix)
    family = _KEY_KINDS_BY_PREFIX.get(first)
    part = classify_job_key(suffix)
    if part and (family is None or (family.role is KeyRole.SCHEDULER and part.owner != first)):
        return part
    return family._replace(owner=rest) if family else KeyKind(KeyRole.UNKNOWN, None)


def classify_job_key(suffix: bytes) -> KeyKind | None:
    """Classify `<job id>:<part>` as a lock, log or flow key, or return None otherwise."""
    job, _colon, last = suffix.rpartition(b":")
    part = _JOB_KEYS.get(last)
    return part._replace(owner=job) if part and job and suffix not in QUEUE_KEYS else None


def extract_scheduler_id(job_id: bytes) -> bytes:
    """Return the scheduler in a `repeat:<scheduler>:<time>` ID, or empty bytes otherwise."""
    match = re.fullmatch(rb"repeat:(.+):[0-9]{13,}", job_id, re.DOTALL)
    return match[1] if match else b""


def may_be_job_key(member: bytes) -> bool:
    """Return whether a name has the `<prefix>:<queue>:<id>` form of a flow's child key."""
    return member.count(b":") > 1


def iter_key_splits(key: bytes) -> Iterator[tuple[bytes, bytes]]:
    """Yield each way to split a key into `<prefix>:<queue>` and a suffix."""
    parts = key.split(b":")
    for length in range(2, len(parts)):
        yield b":".join(parts[:length]), b":".join(parts[length:])


class KeyOwnerIndex:
    """Finds the queue that a key belongs to. For nested queue names, the longest match wins."""

    def __init__(self, queues: Iterable[Queue]) -> None:
        self._queues = {queue.base_bytes: queue for queue in queues}

    def locate(self, key: bytes) -> tuple[Queue, bytes] | None:
        """Return the key's queue and suffix, or None if it belongs to none of the queues."""
        end = len(key)
        while (end := key.rfind(b":", 0, end)) >= 0:
            if queue := self._queues.get(key[:end]):
                return queue, key[end + 1 :]
        return None


def parse_due_time(score: str | bytes) -> int:
    """Convert a scheduler's score to Unix time in ms, or to 0 if it is empty or infinite."""
    due = float(score or 0)
    return int(due) if math.isfinite(due) else 0


_LUA_DIGITS = 14
"""Lua writes longer numbers with an exponent, including in the job IDs that BullMQ builds."""


def next_job_ids(scheduler: bytes, due_ms: int) -> Iterator[bytes]:
    """Yield the possible IDs of a scheduler's next job across library versions.

    Job schedulers embed their own ID in the job ID. Repeatable jobs in Bull and in BullMQ before
    5.10 are named `name:jobId:endDate:tz:pattern` and embed a digest instead. Some IDs cannot be
    derived: see `identity.NextJobIndex`.
    """
    yield b"repeat:%s:%d" % (scheduler, due_ms)
    if due_ms >= 10**_LUA_DIGITS:  # a `startDate` in microseconds gives such a time
        yield b"repeat:%s:%.*g" % (scheduler, _LUA_DIGITS, due_ms)
    fields = scheduler.split(b":")
    for parts in (fields[:-3], fields[:-2]):  # Bull has no `tz` before an interval
        for split in range(1, len(parts)):  # both name and jobId may contain colons
            stem = b":".join(parts[:split]) + b":".join(parts[split:])
            for separator in (b"", b":"):  # BullMQ, Bull
                yield b"repeat:%s:%d" % (_md5(stem + separator + _md5(scheduler)), due_ms)


def build_hashed_job_id(scheduler: bytes, name: bytes, due_ms: int) -> bytes:
    """Return the ID that `identity.may_hash_job_ids` describes, for job data without an `id`."""
    return b"repeat:%s:%d" % (_md5(name + _md5(scheduler)), due_ms)


def _md5(data: bytes) -> bytes:
    return hashlib.md5(data, usedforsecurity=False).hexdigest().encode()
