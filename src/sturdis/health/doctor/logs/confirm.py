"""Check whether the conditions behind logged errors still exist on the server."""

from collections.abc import Callable, Mapping

from msgspec import Struct

from sturdis.health.doctor.logs.lines import ErrorOccurrences
from sturdis.model import replies
from sturdis.model.commands import Commands
from sturdis.model.providers import RedisProvider
from sturdis.model.steps import Steps
from sturdis.text.units import format_duration, human_bytes, pluralize

RESTART_WINDOW_SECONDS = 60
"""Maximum time between an error and a server restart to consider them related."""


class CurrentServerState(Struct, frozen=True):
    """The current state of a server, read after authenticating."""

    info: Mapping[str, str]
    """Parsed INFO output, or an empty mapping if INFO is denied."""
    commands: Commands
    now: float
    """When the state was read, in seconds since the epoch."""
    port: int = 0
    has_tls: bool = False
    has_password: bool = False
    settings: Mapping[str, str] = {}
    """The `timeout`, `bind` and `port` settings, or an empty mapping if CONFIG is denied."""
    provider: RedisProvider | None = None
    worker_ages: tuple[int, ...] | None = None
    """Seconds since each worker connected, or None if connections could not be listed."""
    clients: frozenset[str] = frozenset()
    """The client libraries reported by the workers."""
    failed_logins: Mapping[str, float] = {}
    """Seconds since the last failed login, keyed by reason (such as `unknown_user`)."""
    has_stopped_workers: bool = False
    """Whether `doctor` found missing or rejected workers.

    If so, other connected workers do not prove that an error is resolved."""
    last_completion: float | None = None
    """Seconds since the last job completed, or None if no completion was seen."""

    @property
    def uptime(self) -> int | None:
        """Seconds since the server started, or None if INFO does not report it."""
        seconds = self.info.get("uptime_in_seconds", "")
        return int(seconds) if seconds.isdecimal() else None

    def was_started_during(self, tally: ErrorOccurrences) -> bool:
        """Return whether an error began before the server started and ended around that time."""
        first = tally.first.time
        last = tally.last.time
        if self.uptime is None or not (first and first.epoch and last and last.epoch):
            return False
        start = self.now - self.uptime
        return first.epoch <= start + 1 and abs(last.epoch - start) <= RESTART_WINDOW_SECONDS


class ErrorConfirmation(Struct, frozen=True):
    """Evidence from the live server about a logged error."""

    seen: str
    do: Steps = ()
    """Optional override for the error's default advice in `table/`."""
    is_over: bool = False
    """Whether the condition has been resolved on the server."""


RESOLVED_SUFFIX = "so the error is over, or it came from another server"

LIMIT_REACHED_RATIO = 0.9
"""Fraction of a limit at which it counts as reached, since usage fluctuates."""


def _check_limit(
    used: int, limit: int, format_value: Callable[[int], str], name: str
) -> ErrorConfirmation | None:
    if not limit:
        return None
    evidence = f"the server uses {format_value(used)} of its {name} of {format_value(limit)}"
    if used >= LIMIT_REACHED_RATIO * limit:
        return ErrorConfirmation(evidence)
    return ErrorConfirmation(f"{evidence}, {RESOLVED_SUFFIX}", is_over=True)


def _check_memory(server: CurrentServerState) -> ErrorConfirmation | None:
    if server.info.get("maxmemory") == "0":
        evidence = f"the server has no maxmemory limit, {RESOLVED_SUFFIX}"
        return ErrorConfirmation(evidence, is_over=True)
    limit = replies.get_int_field(server.info, "maxmemory")
    return _check_limit(
        replies.get_effective_memory_usage(server.info), limit, human_bytes, "maxmemory"
    )


def _check_max_clients(server: CurrentServerState) -> ErrorConfirmation | None:
    used, limit = (
        replies.get_int_field(server.info, name) for name in ("connected_clients", "maxclients")
    )
    return _check_limit(used, limit, str, "maxclients")


def _check_persistence(server: CurrentServerState) -> ErrorConfirmation | None:
    names = ("rdb_last_bgsave_status", "aof_last_write_status", "aof_last_bgrewrite_status")
    states = {server.info.get(name) for name in names}
    if "err" in states:
        return ErrorConfirmation("the server still cannot save")
    evidence = f"the server reports no failed save, {RESOLVED_SUFFIX}"
    return ErrorConfirmation(evidence, is_over=True) if "ok" in states else None


def _check_eviction_policy(server: CurrentServerState) -> ErrorConfirmation | None:
    policy = server.info.get("maxmemory_policy")
    if policy == "noeviction":
        evidence = f"the server's policy is noeviction, {RESOLVED_SUFFIX}"
        return ErrorConfirmation(evidence, is_over=True)
    if policy is None:
        return None
    evicted = replies.get_int_field(server.info, "evicted_keys")
    evidence = f"the server's policy is {policy}, and it has evicted {pluralize(evicted, 'key')}"
    return ErrorConfirmation(evidence, do=server.provider.eviction_steps if server.provider else ())


def _describe_uptime(server: CurrentServerState) -> str:
    if server.uptime is None:
        return "its start time is unknown"
    return f"it started {format_duration(server.uptime)} ago"


def _confirm_reachable(server: CurrentServerState) -> ErrorConfirmation:
    return ErrorConfirmation(f"Sturdis can reach the server, and {_describe_uptime(server)}")


def _check_credentials(server: CurrentServerState) -> ErrorConfirmation:
    if server.has_password:
        return ErrorConfirmation("the server accepts the credentials that you passed to Sturdis")
    return ErrorConfirmation(
        "the server needs no password, so the client uses another user or server"
    )


def _check_loading(server: CurrentServerState) -> ErrorConfirmation | None:
    if server.info.get("loading") != "0":
        return None
    return ErrorConfirmation(
        f"the server has loaded its data, and {_describe_uptime(server)}", is_over=True
    )


def _check_cluster_mode(server: CurrentServerState) -> ErrorConfirmation | None:
    if server.info.get("cluster_enabled") == "1":
        return ErrorConfirmation("the server is in cluster mode")
    return None  # a provider's proxy may hide that it is clustered


def _check_role(server: CurrentServerState) -> ErrorConfirmation | None:
    if server.info.get("role") != "master":
        return None
    return ErrorConfirmation(f"the server is a master, {RESOLVED_SUFFIX}", is_over=True)


def _check_version(server: CurrentServerState) -> ErrorConfirmation | None:
    version = server.info.get("redis_version")
    return ErrorConfirmation(f"the server reports version {version}") if version else None


SERVER_CHECKS: Mapping[str, Callable[[CurrentServerState], ErrorConfirmation | None]] = {
    "oom": _check_memory,
    "max_clients": _check_max_clients,
    "eviction": _check_eviction_policy,
    "made_replica": _check_role,
    "reset": _confirm_reachable,
    "loading": _check_loading,
    **dict.fromkeys(
        ("snapshot_failed", "aof_failed", "disk_full", "save_failed"), _check_persistence
    ),
    **dict.fromkeys(
        ("refused", "loopback", "unknown_host", "ipv6", "unreachable"), _confirm_reachable
    ),
    **dict.fromkeys(("gave_up", "tls_mismatch", "not_redis"), _confirm_reachable),
    **dict.fromkeys(("no_password", "wrong_password"), _check_credentials),
    **dict.fromkeys(("crossslot", "moved"), _check_cluster_mode),
    **dict.fromkeys(("old_server", "aging_server", "command_missing"), _check_version),
}
"""Maps each error kind to a function that checks the server for that condition. The function
returns None if the check is inconclusive."""
