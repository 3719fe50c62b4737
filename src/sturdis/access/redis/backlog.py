"""Checks whether a server has enough memory to accept a replica.

When its first replica attaches, a server starts to keep the latest `repl-backlog-size` bytes of
writes. They count against maxmemory, so they can make it evict jobs or refuse writes.
"""

from collections.abc import Mapping
from typing import NamedTuple

from sturdis.model.replies import get_effective_memory_usage, get_int_field
from sturdis.text.units import human_bytes

RESERVE_BYTES = 1 << 20
"""Memory to keep free beyond the backlog, for application connections and writes."""

MIN_BACKLOG_BYTES = 64 << 10
"""Minimum backlog size to suggest. Below this, every reconnect would need a full sync."""


class BacklogShortfall(NamedTuple):
    """Describes a replication backlog that does not fit in memory. Sizes are in bytes."""

    backlog: int
    free: int
    maxmemory: int
    policy: str

    @property
    def why(self) -> str:
        """An explanation of the memory shortage and its consequences."""
        effect = "reject writes" if self.policy == "noeviction" else "evict keys"
        return (
            f"Redis would allocate a replication backlog of {human_bytes(self.backlog)} "
            f"(repl-backlog-size) but has only {human_bytes(max(0, self.free))} free. With less "
            f"than {human_bytes(RESERVE_BYTES)} to spare, it could {effect}"
        )

    @property
    def fix(self) -> str:
        """The suggested settings that would let the backlog fit in memory."""
        needed = self.maxmemory - self.free + self.backlog + 2 * RESERVE_BYTES
        raise_limit = f"raise maxmemory to at least {(needed >> 20) + 1}mb"
        smaller = (self.free - RESERVE_BYTES) // 2
        if smaller < MIN_BACKLOG_BYTES:
            return raise_limit
        return f"{raise_limit}, or lower repl-backlog-size to {smaller >> 10}kb"


def check_backlog_memory(info: Mapping[str, str]) -> BacklogShortfall | None:
    """Return the memory shortfall for a new replica, or None if it fits or sizes are unknown."""
    maxmemory = get_int_field(info, "maxmemory")
    backlog = get_int_field(info, "repl_backlog_size")
    if not maxmemory or not backlog:
        return None
    if info.get("repl_backlog_active") == "1":  # all replicas share the existing backlog
        return None
    free = maxmemory - get_effective_memory_usage(info)
    if free >= backlog + RESERVE_BYTES:
        return None
    return BacklogShortfall(backlog, free, maxmemory, info.get("maxmemory_policy", ""))


def clamp_backlog_size(wanted: int, info: Mapping[str, str]) -> int:
    """Limit the backlog size to a quarter of the free memory."""
    maxmemory = get_int_field(info, "maxmemory")
    if not maxmemory:
        return wanted
    free = maxmemory - get_effective_memory_usage(info)
    return max(MIN_BACKLOG_BYTES, min(wanted, free // 4))
