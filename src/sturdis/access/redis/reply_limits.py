"""Computes safe reply sizes for a server. See docs/decisions/queues.md#reply-sizes.

A reply counts against `maxmemory` until it is sent. One that is too large makes the server evict
keys, or refuse the application's writes.
"""

import math
from collections.abc import Iterator, Mapping, Sequence
from typing import Literal, NamedTuple

from sturdis.model.replies import get_effective_memory_usage, get_int_field, parse_subfields

MIN_BYTES = 16 << 10
"""Size of the reply buffer that the server allocates for every connection."""

MAX_BYTES = 8 << 20
"""Maximum size of a batch of replies. Upstash rejects replies of 10 MB."""

BATCH_MEMORY_FRACTION = 1 / 6
"""Fraction of free memory that a batch of items may use."""

ITEM_MEMORY_FRACTION = 1 / 3
"""Fraction of free memory allowed for a single item that cannot be split.

A second Sturdis process may ask for as much at the same time, and the allocator adds up to 25%.
"""

CLIENT_BATCH_FRACTION = 1 / 4
CLIENT_ITEM_FRACTION = 3 / 4
"""Usable fractions of the client buffer limit. Exceeding it only closes our connection."""

MIN_FREE_BYTES = 256 << 10
"""A server with less free memory counts as full, since a few new connections use this much."""

MAX_ITEM_BYTES = 32 << 20
"""The size that is assumed for an event or a log line that cannot be measured."""


ReadPurpose = Literal["look", "save", "change"]
"""The purpose of a job read. Saving jobs prevents data loss, and changing them frees memory."""


class ReplyLimits(NamedTuple):
    """A server's reply size limits in bytes."""

    item: float
    """Limit for a single job, event or log line."""
    batch: int
    """Limit for multiple items read in one command or pipeline."""
    used: float
    """The server's used memory, which bounds the size of any key. Infinite if unknown."""

    @property
    def fits_any_item(self) -> bool:
        """Whether it is safe to read any item without measuring it first."""
        return min(self.used, MAX_ITEM_BYTES) <= self.item


def compute_reply_limits(
    memory: Mapping[str, str], purpose: ReadPurpose = "look", client_limit: float = math.inf
) -> ReplyLimits:
    """Compute a server's reply size limits.

    Args:
        memory: The INFO fields, or an empty mapping if INFO was rejected.
        purpose: The reason for reading jobs.
        client_limit: The reply size at which the server closes the connection.
    """
    limits = _compute_memory_limits(memory, purpose)
    batch = max(MIN_BYTES, int(min(limits.batch, client_limit * CLIENT_BATCH_FRACTION)))
    item = max(batch, min(limits.item, client_limit * CLIENT_ITEM_FRACTION))
    return ReplyLimits(item, batch, limits.used)


def _compute_memory_limits(memory: Mapping[str, str], purpose: ReadPurpose) -> ReplyLimits:
    used = get_int_field(memory, "used_memory") or math.inf
    if not memory:
        return ReplyLimits(math.inf, MIN_FREE_BYTES, used)
    if not (limit := get_int_field(memory, "maxmemory")):
        return ReplyLimits(math.inf, MAX_BYTES, used)
    free = limit - get_effective_memory_usage(memory)
    batch = min(MAX_BYTES, int(free * BATCH_MEMORY_FRACTION))
    if _is_any_size_acceptable(memory, free, purpose):
        return ReplyLimits(math.inf, batch, used)
    return ReplyLimits(free * ITEM_MEMORY_FRACTION, batch, used)


def _is_any_size_acceptable(memory: Mapping[str, str], free: int, purpose: ReadPurpose) -> bool:
    """Return whether it is acceptable to read a job larger than the free memory."""
    policy = memory.get("maxmemory_policy", "")
    if policy == "noeviction":
        # A full server already refuses writes, so leaving a job unread protects nothing.
        # And removing a large job, which first saves it, is how memory is freed.
        return free < MIN_FREE_BYTES or purpose == "change"
    if policy.startswith("volatile"):
        # Such a server evicts the locks of running jobs. It refuses writes once none is left.
        return free < 0 and not has_expiring_keys(memory)
    return False


def has_expiring_keys(info: Mapping[str, str]) -> bool:
    """Return whether any database has a key with a TTL."""
    databases = (parse_subfields(text) for name, text in info.items() if name.startswith("db"))
    return any(get_int_field(database, "expires") for database in databases)


def parse_client_limit(settings: Mapping[str, str], maxmemory: int) -> float:
    """Return the configured reply size at which the server closes a connection."""
    limits = []
    all_clients = settings.get("maxmemory-clients", "")
    if all_clients.isdecimal():
        limits.append(int(all_clients))
    elif all_clients.removesuffix("%").isdecimal():
        limits.append(maxmemory * int(all_clients.removesuffix("%")) // 100)
    match settings.get("client-output-buffer-limit", "").split():
        case ["normal", hard_limit, *_others] if hard_limit.isdecimal():
            limits.append(int(hard_limit))
    return min((limit for limit in limits if limit), default=math.inf)  # 0 means no limit


def split_by_size(sizes: Sequence[float], limit: int) -> Iterator[slice]:
    """Split items into batches of at most `limit` bytes. A larger item gets its own batch."""
    start = 0
    total = 0.0
    for index, size in enumerate(sizes):
        if index > start and total + size > limit:
            yield slice(start, index)
            start = index
            total = 0.0
        total += size
    if sizes:
        yield slice(start, len(sizes))
