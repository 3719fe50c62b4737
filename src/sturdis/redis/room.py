"""Decides how many bytes a server may be asked for: docs/decisions/queues.md#reply-sizes.

A reply counts against `maxmemory` until it is sent. One that is too large makes the server evict
keys, or refuse the application's writes.
"""

import math
from collections.abc import Iterator, Mapping, Sequence
from typing import Literal, NamedTuple

from sturdis.replies import counted_memory, errors, number

MIN_BYTES = 16 << 10
"""The reply buffer that every connection gets anyway."""

MAX_BYTES = 8 << 20
"""Upstash refuses a reply of 10 MB."""

BATCH_SHARE, ITEM_SHARE = 1 / 3, 3 / 4
"""The shares of the free memory for a batch, and for an item that cannot be read in parts."""

FULL_BYTES = 256 << 10
"""With less free memory, a server is full: a few new connections take as much."""

LARGEST_ITEM = 32 << 20
"""The size that is assumed for an event or a log line that cannot be measured."""


Purpose = Literal["look", "save", "change"]
"""Why jobs are read. Saving them prevents a loss, and changing them is how memory is freed."""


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


def room_of(memory: Mapping[str, str], purpose: Purpose = "look") -> Room:
    """Return the limits, given the fields of INFO memory and errorstats; none if it is refused."""
    used = number(memory, "used_memory") or math.inf
    if not memory:
        return Room(math.inf, FULL_BYTES, used)
    if not (limit := number(memory, "maxmemory")):
        return Room(math.inf, MAX_BYTES, used)
    free, policy = limit - counted_memory(memory), memory.get("maxmemory_policy", "")
    batch = min(MAX_BYTES, max(MIN_BYTES, int(free * BATCH_SHARE)))
    # A server that cannot evict jobs refuses writes instead. Once it does, a job that is larger
    # than the free memory could not be added either, and leaving it unread protects nothing.
    is_full = free < (FULL_BYTES if policy == "noeviction" else 0)
    is_urgent = purpose == "change" or (purpose == "save" and errors(memory, "OOM") > 0)
    if (is_full or is_urgent) and not policy.startswith("allkeys"):
        return Room(math.inf, batch, used)
    return Room(max(batch, free * ITEM_SHARE), batch, used)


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
