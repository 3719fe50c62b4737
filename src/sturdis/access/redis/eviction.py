"""Checks whether reads would affect the eviction order on a nearly full server.

Under an LRU or LFU policy, a read makes a key look recently used. After a search through old
completed jobs, the server would evict waiting jobs first. CLIENT NO-TOUCH prevents that.

The invariant: NO-TOUCH is off whenever a connection may write. Some versions, such as Redis 8.0.2,
crash if a connection with NO-TOUCH wakes a blocked worker (redis/redis#14415). A job that was just
changed should also count as used, so that it is not evicted next.
"""

from collections.abc import Iterable, Mapping

from sturdis.model import servers
from sturdis.model.replies import Command, command_name, get_effective_memory_usage, get_int_field
from sturdis.text.units import human_bytes

NO_TOUCH: Command = ("CLIENT", "NO-TOUCH", "ON")
TOUCH: Command = ("CLIENT", "NO-TOUCH", "OFF")

MIN_NO_TOUCH_VERSION = (7, 2)

NEARLY_FULL_RATIO = 0.75
"""Fraction of maxmemory above which evictions may start before the access order recovers."""

_KEY_READS = frozenset({
    "DUMP", "EVAL_RO", "EXISTS", "GET", "HEXISTS", "HGET", "HGETALL", "HKEYS", "HLEN", "HMGET",
    "HPEXPIRETIME", "HRANDFIELD", "HSCAN", "HSTRLEN", "HTTL", "LINDEX", "LLEN", "LPOS", "LRANGE",
    "MEMORY", "MGET", "OBJECT", "PEXPIRETIME", "PTTL", "SCAN", "SCARD", "SISMEMBER", "SMEMBERS",
    "SMISMEMBER", "SRANDMEMBER", "SSCAN", "STRLEN", "TTL", "TYPE", "XINFO", "XLEN", "XPENDING",
    "XRANGE", "XREAD", "XREVRANGE", "ZCARD", "ZCOUNT", "ZMSCORE", "ZRANGE", "ZRANGEBYSCORE",
    "ZRANK", "ZREVRANGE", "ZREVRANGEBYSCORE", "ZSCAN", "ZSCORE",
})  # fmt: skip

_KEYLESS_COMMANDS = frozenset({
    "ACL", "ASKING", "AUTH", "CLIENT", "CLUSTER", "COMMAND", "CONFIG", "DBSIZE", "HELLO", "INFO",
    "LATENCY", "PING", "PSUBSCRIBE", "PUBSUB", "SELECT", "SLOWLOG", "SUBSCRIBE", "TIME",
})  # fmt: skip


def choose_touch_mode(commands: Iterable[Command]) -> Command | None:
    """Return `NO_TOUCH` for reads, `TOUCH` for possible writes, or None if no keys are used."""
    names = set(map(command_name, commands)) - _KEYLESS_COMMANDS
    if not names:
        return None
    return NO_TOUCH if names <= _KEY_READS else TOUCH


def depends_on_reads(info: Mapping[str, str]) -> bool:
    """Return whether reads affect eviction. Assume they do if the policy is unknown."""
    policy = info.get("maxmemory_policy")
    return policy is None or policy.endswith(("-lru", "-lfu"))


def may_support_no_touch(info: Mapping[str, str]) -> bool:
    """Return whether a server is new enough for CLIENT NO-TOUCH, or hides its version."""
    release = servers.parse_product_version(*servers.get_reported_version(info))
    return release is None or release.version >= MIN_NO_TOUCH_VERSION


def is_imminent(info: Mapping[str, str]) -> bool:
    """Return whether a server is about to evict keys under an LRU or LFU policy."""
    limit = get_int_field(info, "maxmemory")
    is_nearly_full = limit > 0 and get_effective_memory_usage(info) >= NEARLY_FULL_RATIO * limit
    return is_nearly_full and "maxmemory_policy" in info and depends_on_reads(info)


def format_warning(info: Mapping[str, str], reason: str) -> str:
    """Format the bulk read warning. `reason` explains why CLIENT NO-TOUCH is unavailable."""
    used = human_bytes(get_effective_memory_usage(info))
    limit = human_bytes(get_int_field(info, "maxmemory"))
    policy = info["maxmemory_policy"]
    at_risk = "waiting jobs" if policy.startswith("allkeys") else "the locks of running jobs"
    return (
        f"Redis is using {used} of {limit}, and evicts keys when it is full ({policy}).\n"
        f"Keys that this command reads count as recently used, so Redis may evict {at_risk} "
        "before older keys.\n"
        f"CLIENT NO-TOUCH would prevent that, but {reason}.\n"
        "To be safe, press Ctrl-C and raise maxmemory first."
    )


def may_evict_jobs(fields: Mapping[str, str]) -> bool:
    """Check a server's INFO to see whether evicted keys could include jobs.

    BullMQ sets no expiry on job keys. A policy of `noeviction` means that it was changed after the
    eviction.
    """
    return not fields.get("maxmemory_policy", "").startswith("volatile")
