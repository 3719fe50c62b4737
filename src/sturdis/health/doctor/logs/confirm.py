"""Check whether the conditions behind logged errors still exist on the server."""

from collections.abc import Callable, Mapping

from msgspec import Struct

from sturdis.health.doctor.logs.lines import Tally
from sturdis.model import replies
from sturdis.model.commands import Commands
from sturdis.model.providers import Provider
from sturdis.text.units import counted, human_bytes, lasting

RESTART_SECONDS = 60
"""Maximum time between the last error and a server's start for the two to be related."""


class ServerNow(Struct, frozen=True):
    """The current state of a server, read after authenticating."""

    info: Mapping[str, str]
    """The fields of INFO; empty if it is refused."""
    commands: Commands
    now: float
    """When the state was read, in seconds since the epoch."""
    port: int = 0
    has_tls: bool = False
    has_password: bool = False
    settings: Mapping[str, str] = {}
    """`timeout`, `bind` and `port`; empty if CONFIG is refused."""
    provider: Provider | None = None
    worker_ages: tuple[int, ...] | None = None
    """Seconds since each worker connected; None if the connections could not be listed."""
    clients: frozenset[str] = frozenset()
    """The Redis clients that the workers use, if they report them."""
    failed_logins: Mapping[str, float] = {}
    """Seconds since the last failed login, by its reason, such as `unknown_user`."""
    has_stopped_workers: bool = False
    """Whether `doctor` found missing or rejected workers.

    If so, other connected workers do not prove that an error is resolved."""
    last_completion: float | None = None
    """Seconds since a job completed; None if none was seen."""

    @property
    def uptime(self) -> int | None:
        """Seconds since the server started, or None if INFO does not report it."""
        seconds = self.info.get("uptime_in_seconds", "")
        return int(seconds) if seconds.isdecimal() else None

    def was_started_during(self, tally: Tally) -> bool:
        """Return whether an error began before the server started and ended around that time."""
        first, last = tally.first.time, tally.last.time
        if self.uptime is None or not (first and first.epoch and last and last.epoch):
            return False
        start = self.now - self.uptime
        return first.epoch <= start + 1 and abs(last.epoch - start) <= RESTART_SECONDS


class Comparison(Struct, frozen=True):
    """The server's evidence for a finding."""

    seen: str
    do: str = ""
    """Advice that replaces the error's standard advice from `table/`; empty for no change."""
    is_over: bool = False
    """Whether the server no longer has the condition."""


NOT_NOW = "so the error is over, or it came from another server"

FULL = 0.9
"""Fraction of a limit at which it counts as reached, since usage fluctuates."""


def _limit(
    used: int, limit: int, format_value: Callable[[int], str], name: str
) -> Comparison | None:
    if not limit:
        return None
    evidence = f"the server uses {format_value(used)} of its {name} of {format_value(limit)}"
    if used >= FULL * limit:
        return Comparison(evidence)
    return Comparison(f"{evidence}, {NOT_NOW}", is_over=True)


def _memory(server: ServerNow) -> Comparison | None:
    if server.info.get("maxmemory") == "0":
        evidence = f"the server has no maxmemory limit, {NOT_NOW}"
        return Comparison(evidence, is_over=True)
    limit = replies.number(server.info, "maxmemory")
    return _limit(replies.counted_memory(server.info), limit, human_bytes, "maxmemory")


def _clients(server: ServerNow) -> Comparison | None:
    used, limit = (
        replies.number(server.info, name) for name in ("connected_clients", "maxclients")
    )
    return _limit(used, limit, str, "maxclients")


def _saving(server: ServerNow) -> Comparison | None:
    names = ("rdb_last_bgsave_status", "aof_last_write_status", "aof_last_bgrewrite_status")
    states = {server.info.get(name) for name in names}
    if "err" in states:
        return Comparison("the server still cannot save")
    evidence = f"the server reports no failed save, {NOT_NOW}"
    return Comparison(evidence, is_over=True) if "ok" in states else None


def _eviction(server: ServerNow) -> Comparison | None:
    policy = server.info.get("maxmemory_policy")
    if policy == "noeviction":
        evidence = f"the server's policy is noeviction, {NOT_NOW}"
        return Comparison(evidence, is_over=True)
    if policy is None:
        return None
    evicted = replies.number(server.info, "evicted_keys")
    evidence = f"the server's policy is {policy}, and it has evicted {counted(evicted, 'key')}"
    return Comparison(evidence, do=server.provider.no_eviction if server.provider else "")


def _uptime(server: ServerNow) -> str:
    if server.uptime is None:
        return "its start time is unknown"
    return f"it started {lasting(server.uptime)} ago"


def _answers(server: ServerNow) -> Comparison:
    return Comparison(f"Sturdis can reach the server, and {_uptime(server)}")


def _login(server: ServerNow) -> Comparison:
    if server.has_password:
        return Comparison("the server accepts the credentials that you passed to Sturdis")
    return Comparison("the server needs no password, so the client uses another user or server")


def _started(server: ServerNow) -> Comparison | None:
    if server.info.get("loading") != "0":
        return None
    return Comparison(f"the server has loaded its data, and {_uptime(server)}", is_over=True)


def _clustered(server: ServerNow) -> Comparison | None:
    if server.info.get("cluster_enabled") == "1":
        return Comparison("the server is in cluster mode")
    return None  # a provider's proxy may hide that it is clustered


def _is_master(server: ServerNow) -> Comparison | None:
    if server.info.get("role") != "master":
        return None
    return Comparison(f"the server is a master, {NOT_NOW}", is_over=True)


def _version(server: ServerNow) -> Comparison | None:
    version = server.info.get("redis_version")
    return Comparison(f"the server reports version {version}") if version else None


COMPARISONS: Mapping[str, Callable[[ServerNow], Comparison | None]] = {
    "oom": _memory,
    "max_clients": _clients,
    "eviction": _eviction,
    "made_replica": _is_master,
    "reset": _answers,
    "loading": _started,
    **dict.fromkeys(("snapshot_failed", "aof_failed", "disk_full", "save_failed"), _saving),
    **dict.fromkeys(("refused", "loopback", "unknown_host", "ipv6", "unreachable"), _answers),
    **dict.fromkeys(("gave_up", "tls_mismatch", "not_redis"), _answers),
    **dict.fromkeys(("no_password", "wrong_password"), _login),
    **dict.fromkeys(("crossslot", "moved"), _clustered),
    **dict.fromkeys(("old_server", "aging_server", "command_missing"), _version),
}
"""For each kind of error, the function that checks the server for the same condition. The
function returns None if the server shows nothing useful."""
