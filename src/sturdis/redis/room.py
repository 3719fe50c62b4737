"""Decides how many bytes a server may be asked for: docs/decisions/queues.md#reply-sizes.

A reply counts against `maxmemory` until it is sent. One that is too large makes the server evict
keys, or refuse the application's writes.
"""

import math
from collections.abc import Iterator, Mapping, Sequence
from typing import NamedTuple

from sturdis.replies import counted_memory, number

MIN_BYTES = 16 << 10
"""The reply buffer that every connection gets anyway."""

MAX_BYTES = 8 << 20
"""Upstash refuses a reply of 10 MB."""

SHARE = 3
"""A reply gets a third of the free memory: a script holds a second copy, and others write too."""

FULL_BYTES = 256 << 10
"""With less free memory, a server is full: a few new connections take as much."""

LARGEST_ITEM = 32 << 20
"""The size that is assumed for an event or a log line that cannot be measured."""


class Room(NamedTuple):
    """The limits for the replies of one server, in bytes."""

    item: float
    """For a job, an event or a log line that is read by itself."""
    batch: int
    """For several of them, in one command or one pipeline."""
    used: float
    """What the server holds, and so the most that a key can have; infinite if it does not say."""

    @property
    def fits_any_item(self) -> bool:
        """Whether an item may be read without measuring it."""
        return min(self.used, LARGEST_ITEM) <= self.item


def room_of(memory: Mapping[str, str], *, is_changing: bool = False) -> Room:
    """Return the limits, given the fields of INFO memory.

    Args:
        memory: The fields; empty if INFO is refused.
        is_changing: Whether jobs are read in order to change them, which is how memory is freed.
    """
    used = number(memory, "used_memory") or math.inf
    if not memory:
        return Room(math.inf, FULL_BYTES, used)
    if not (limit := number(memory, "maxmemory")):
        return Room(math.inf, MAX_BYTES, used)
    free, policy = limit - counted_memory(memory), memory.get("maxmemory_policy", "")
    share = max(MIN_BYTES, free // SHARE)
    # A full server that cannot evict jobs refuses writes anyway, and its jobs must be saved.
    is_full = free < (FULL_BYTES if policy == "noeviction" else 0)
    may_exceed = (is_full or is_changing) and not policy.startswith("allkeys")
    return Room(math.inf if may_exceed else share, min(share, MAX_BYTES), used)


def batches(sizes: Sequence[float], limit: int) -> Iterator[slice]:
    """Split items into runs of at most `limit` bytes. A larger item is a run by itself."""
    start, total = 0, 0.0
    for index, size in enumerate(sizes):
        if index > start and total + size > limit:
            yield slice(start, index)
            start, total = index, 0.0
        total += size
    if sizes:
        yield slice(start, len(sizes))
