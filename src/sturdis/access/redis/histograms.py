"""Checks whether a server has enough memory for our connections and latency histograms.

Since Redis 7, the first use of each command allocates a histogram, which stays and counts against
maxmemory. So even a series of tiny reads can make a nearly full server evict jobs.
"""

from collections.abc import Mapping

from sturdis.access.redis.reply_limits import has_expiring_keys
from sturdis.errors import TargetError
from sturdis.model.replies import get_effective_memory_usage, get_int_field
from sturdis.model.target import ALLOW_EVICTION_ENV_VAR, EvictionRisk
from sturdis.text.units import human_bytes

HISTOGRAM_BYTES = 25 << 10

READING_BYTES = 192 << 10
"""Memory for our connections and smallest replies. `doctor` was measured at about 150 KB."""

USUAL_COMMANDS = (
    "client|id", "client|list", "config|get", "dbsize", "eval", "exists", "get", "hget", "hgetall",
    "hlen", "hmget", "hstrlen", "latency|latest", "lindex", "llen", "lrange", "memory|usage",
    "mget", "pfcount", "pttl", "scan", "scard", "slowlog|get", "time", "type", "xinfo|stream",
    "xlen", "xrange", "xread", "xrevrange", "zcard", "zcount", "zmscore", "zrange", "zrevrange",
    "zscan",
)  # fmt: skip
"""Commands used to inspect and export queues, as named in INFO latencystats."""

MIN_MISSING_HISTOGRAMS = 12
"""If fewer histograms are missing, Sturdis has run before without needing those commands."""


class NearlyFullError(TargetError):
    """Raised when further commands could cause evictions. `info` holds the INFO fields."""

    def __init__(self, what: str, *, why: str, do: str, info: Mapping[str, str]) -> None:
        super().__init__("target.nearly_full", what, why=why, do=do)
        self.info = info


def is_memory_low(info: Mapping[str, str]) -> bool:
    """Return whether the free memory is so low that new histograms could use it up."""
    limit = get_int_field(info, "maxmemory")
    free = limit - get_effective_memory_usage(info)
    is_refusing_already = not _can_evict(info) and free <= 0
    return limit > 0 and free < HISTOGRAM_BYTES * len(USUAL_COMMANDS) and not is_refusing_already


def assess_risk(info: Mapping[str, str], latencystats: Mapping[str, str]) -> EvictionRisk:
    """Assess whether the missing histograms, or reading at all, could exceed maxmemory."""
    missing = sum(f"latency_percentiles_usec_{name}" not in latencystats for name in USUAL_COMMANDS)
    if not latencystats:  # the server has no latency tracking, or it is off
        missing = 0
    needed, purpose = max(
        (missing * HISTOGRAM_BYTES, "latency statistics"), (READING_BYTES, "connection buffers")
    )
    free = max(0, get_int_field(info, "maxmemory") - get_effective_memory_usage(info))
    if needed <= free:
        return EvictionRisk()

    why = (
        f"Redis has only {human_bytes(free)} of free memory, and allocates up to "
        f"{human_bytes(needed)} of {purpose} for the commands that Sturdis sends"
    )
    enough_mb = ((get_effective_memory_usage(info) + needed) >> 20) + 2
    fix = f"raise maxmemory to at least {enough_mb}mb"
    # Without the histograms, our connections and replies can still cause an eviction.
    if not _can_evict(info):
        fix += ", or set latency-tracking to no"

    # A server that is already evicting keys must still be diagnosed, watched and backed up.
    refusal = None
    if _can_evict(info) and not get_int_field(info, "evicted_keys"):
        policy = info["maxmemory_policy"]
        at_risk = "jobs" if policy.startswith("allkeys") else "the locks of running jobs"
        refusal = NearlyFullError(
            f"Redis is nearly full, and this command could make it evict {at_risk}",
            why=f"{why}. Its maxmemory-policy is {policy}",
            do=f"{fix}.\nTo accept the risk instead, set {ALLOW_EVICTION_ENV_VAR}=1",
            info=info,
        )
    if missing < MIN_MISSING_HISTOGRAMS and refusal is None:
        return EvictionRisk()

    effect = "evict keys, including jobs" if _can_evict(info) else "reject writes"
    warning = f"{why}.\nThat could make it {effect}.\nTo be safe, press Ctrl-C. Then {fix}."
    return EvictionRisk(warning, refusal)


def _can_evict(info: Mapping[str, str]) -> bool:
    policy = info.get("maxmemory_policy", "")
    if policy.startswith("volatile"):
        return has_expiring_keys(info)
    return policy.startswith("allkeys")
