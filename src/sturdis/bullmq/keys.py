"""The keys that BullMQ keeps, the states of its jobs, and their ids."""

from collections.abc import Iterable, Sequence
from typing import Literal, NamedTuple

from msgspec import Struct

QUEUE_PARTS = (
    "active",
    "completed",
    "delayed",
    "events",
    "failed",
    "id",
    "limiter",
    "marker",
    "meta",
    "metrics:completed",
    "metrics:completed:data",
    "metrics:failed",
    "metrics:failed:data",
    "paused",
    "pc",
    "prioritized",
    "repeat",
    "stalled",
    "stalled-check",
    "wait",
    "waiting-children",
)
"""Keys of a queue except those of single jobs, after `<prefix>:<queue>:`."""

JOB_PARTS = ("", ":dependencies", ":failed", ":lock", ":logs", ":processed", ":unsuccessful")
"""Keys of a job, after `<prefix>:<queue>:<job id>`."""


def of_queue(prefix: str, queue: str) -> tuple[str, ...]:
    """Return the keys of a queue except those of single jobs."""
    return tuple(f"{prefix}:{queue}:{part}" for part in QUEUE_PARTS)


def of_job(prefix: str, queue: str, job_id: str) -> tuple[str, ...]:
    """Return the keys of one job."""
    return tuple(f"{prefix}:{queue}:{job_id}{part}" for part in JOB_PARTS)


JOB_FIELDS = ("opts", "timestamp")
"""Fields of a job's hash in every version of BullMQ and Bull."""


def is_marker(job_id: str | bytes) -> bool:
    """Return whether an entry is not a job: BullMQ 3 to 5 add `0:…` to `wait` to wake workers."""
    return job_id[:2] in ("0:", b"0:")


ID_DIGITS = 13
"""Longer ids do not come from a counter. BullMQ's Lua formats numbers with `%.14g`, so that from
10^14 on ids are no longer unique."""

LONGEST_ID = 20
"""Digits of the longest id that counts as a number: as many as 2^64 has."""


class Numbers(NamedTuple):
    """The highest numeric ids among some; 0: there is none."""

    given: int
    """The highest that a counter may have assigned."""
    beyond: int
    """The highest that is too high for a counter: chosen by a user, or damaged."""

    @classmethod
    def of(cls, ids: Iterable[bytes]) -> "Numbers":
        """Return the highest of some ids."""
        numbers = [int(job) for job in ids if job.isdigit() and len(job) <= LONGEST_ID]
        bound = 10**ID_DIGITS
        return cls(
            max((number for number in numbers if number < bound), default=0),
            max((number for number in numbers if number >= bound), default=0),
        )


class State(Struct, frozen=True):
    """A state of jobs."""

    name: str
    """Its name in `getJobCounts`."""
    part: str
    """Its key, after `<prefix>:<queue>:`."""
    count: Literal["LLEN", "ZCARD"]
    """The command that counts its jobs."""


STATES = (
    State("active", "active", "LLEN"),
    State("completed", "completed", "ZCARD"),
    State("delayed", "delayed", "ZCARD"),
    State("failed", "failed", "ZCARD"),
    State("paused", "paused", "LLEN"),
    State("prioritized", "prioritized", "ZCARD"),
    State("waiting", "wait", "LLEN"),
    State("waiting-children", "waiting-children", "ZCARD"),
)
"""BullMQ 5 and older move the waiting jobs of a paused queue to `paused`; 6 leaves them in `wait`,
and does not count those in `paused`."""


def common_prefix(keys: Sequence[str]) -> str:
    """Return what all keys begin with."""
    first, last = min(keys, default=""), max(keys, default="")
    differing = (at for at in range(len(first)) if first[at] != last[at])
    return first[: next(differing, len(first))]
