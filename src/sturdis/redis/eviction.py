"""Whether reading from a nearly full server would make it evict keys, or other keys than before.

Under an LRU or LFU policy, a read makes a key look recently used. After a search through old
completed jobs, the server would evict waiting jobs first. CLIENT NO-TOUCH prevents that.

Also, since Redis 7 the first use of each command allocates a latency histogram, which stays.
"""

from collections.abc import Mapping

from sturdis import servers
from sturdis.replies import Command, counted_memory, number
from sturdis.units import human_bytes

NO_TOUCH: Command = ("CLIENT", "NO-TOUCH", "ON")
TOUCH: Command = ("CLIENT", "NO-TOUCH", "OFF")

NO_TOUCH_SINCE = (7, 2)

NEARLY_FULL = 0.75
"""The share of maxmemory from which evictions are expected before other reads restore the order."""


HISTOGRAM_BYTES = 25 << 10

USUAL_COMMANDS = (
    "client|id", "client|list", "config|get", "dbsize", "exists", "get", "hmget", "hstrlen",
    "latency|latest", "llen", "lrange", "memory|usage", "pttl", "scan", "slowlog|get", "time",
    "type", "xlen", "xrevrange", "zcard", "zcount", "zrange", "zrevrange",
)  # fmt: skip
"""What Sturdis sends to examine queues, as INFO latencystats names it."""

FEW_HISTOGRAMS = 8
"""With fewer missing, Sturdis has been here before, and has had no use for the others."""


def depends_on_reads(info: Mapping[str, str]) -> bool:
    """Return whether reads affect evictions, or may because INFO does not show the policy."""
    policy = info.get("maxmemory_policy")
    return policy is None or policy.endswith(("-lru", "-lfu"))


def may_have_no_touch(info: Mapping[str, str]) -> bool:
    """Return whether a server is new enough for CLIENT NO-TOUCH, or hides its version."""
    release = servers.release_of(*servers.told(info))
    return release is None or release.version >= NO_TOUCH_SINCE


def is_imminent(info: Mapping[str, str]) -> bool:
    """Return whether a server is about to evict the keys that were read least."""
    limit = number(info, "maxmemory")
    is_nearly_full = limit > 0 and counted_memory(info) >= NEARLY_FULL * limit
    return is_nearly_full and "maxmemory_policy" in info and depends_on_reads(info)


def warning(info: Mapping[str, str], reason: str) -> str:
    """Return the warning before a bulk read. `reason` says why CLIENT NO-TOUCH is unavailable."""
    used = human_bytes(counted_memory(info))
    limit = human_bytes(number(info, "maxmemory"))
    policy = info["maxmemory_policy"]
    at_risk = "waiting jobs" if policy.startswith("allkeys") else "the locks of running jobs"
    return (
        f"Redis uses {used} of {limit}, and evicts keys when it is full ({policy}).\n"
        f"Keys that this command reads count as recently used, so Redis may evict {at_risk} "
        "before older keys.\n"
        f"CLIENT NO-TOUCH would prevent that, but {reason}.\n"
        "To be safe, press Ctrl-C and raise maxmemory first."
    )


def may_lack_histogram_room(info: Mapping[str, str]) -> bool:
    """Return whether the free memory is so low that new latency histograms could use it up."""
    limit = number(info, "maxmemory")
    free = limit - counted_memory(info)
    is_refusing_already = info.get("maxmemory_policy") == "noeviction" and free <= 0
    return limit > 0 and free < HISTOGRAM_BYTES * len(USUAL_COMMANDS) and not is_refusing_already


def histogram_warning(info: Mapping[str, str], latencystats: Mapping[str, str]) -> str:
    """Return a warning if the histograms of our commands would not fit; otherwise ""."""
    if not latencystats:  # the server has no latency tracking, or it is off
        return ""
    missing = sum(f"latency_percentiles_usec_{name}" not in latencystats for name in USUAL_COMMANDS)
    needed = missing * HISTOGRAM_BYTES
    free = max(0, number(info, "maxmemory") - counted_memory(info))
    if missing < FEW_HISTOGRAMS or needed <= free:
        return ""
    is_evicting = info.get("maxmemory_policy") != "noeviction"
    effect = "evict keys, which may be jobs" if is_evicting else "refuse writes"
    return (
        f"Redis has only {human_bytes(free)} of free memory, and this command needs about "
        f"{human_bytes(needed)}.\n"
        "Redis keeps latency statistics for each kind of command from its first use on. "
        f"That would make it {effect}.\n"
        "To be safe, press Ctrl-C. Then raise maxmemory by 1mb, or set latency-tracking to no."
    )
