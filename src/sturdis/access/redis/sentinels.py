"""Queries Redis Sentinel for masters, replicas and quorum."""

from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import replace
from functools import partial

from sturdis.access.redis import client
from sturdis.access.redis.client import RedisConnection
from sturdis.access.redis.reconnecting import ReconnectingConnection
from sturdis.errors import SturdisError, suppress_codes
from sturdis.model import replies
from sturdis.model.address import Address, Sentinels
from sturdis.model.aof import election
from sturdis.model.facts import ReplicaView, SentinelFacts, SentinelView, Unavailable
from sturdis.model.replies import Reply

SENTINEL_TIMEOUT_SECONDS = 2.0
"""Timeout for a sentinel's reply."""


class SentinelConnections:
    """Connections to a deployment's sentinels, some of which may be unreachable."""

    def __init__(self, master_name: str, sentinels: Sequence[Address]) -> None:
        self._name = master_name
        self._conns = [ReconnectingConnection(address) for address in sentinels]

    def master(self) -> tuple[str, int] | None:
        """Return the master's host and port, or None if no sentinel responds."""
        views = (query_master(partial(_try_command, conn), self._name) for conn in self._conns)
        return get_host_and_port(choose_master(views))

    def close(self) -> None:
        """Close the connections."""
        for conn in self._conns:
            conn.close()


def query_master(call: Callable[..., Reply], master_name: str) -> dict[str, str]:
    """Return one sentinel's view of a master, or an empty dict if it reports none.

    Args:
        call: Executes a command on the sentinel.
        master_name: The name of the monitored master.
    """
    master = parse_fields(call("SENTINEL", "MASTER", master_name))
    if "ip" not in master:
        return {}
    # Until a failover has ended, its leader lists the former master with the new epoch.
    current = replies.decode_strings(call("SENTINEL", "GET-MASTER-ADDR-BY-NAME", master_name))
    return master | dict(zip(("ip", "port"), current, strict=False))


def choose_master(views: Iterable[Mapping[str, str]]) -> Mapping[str, str]:
    """Return the master view with the highest epoch, or an empty mapping if there is none."""
    valid_views = [view for view in views if view]
    ranked = [
        (replies.get_int_field(view, "config-epoch"), get_host_and_port(view))
        for view in valid_views
    ]
    master_address = election.pick_reported_master(ranked)
    return next((view for view in valid_views if get_host_and_port(view) == master_address), {})


def get_host_and_port(master: Mapping[str, str]) -> tuple[str, int] | None:
    """Return the host and port from a `query_master` result, or None if it is empty."""
    return (master["ip"], replies.get_int_field(master, "port")) if master else None


def get_reported_master(views: Iterable[SentinelView]) -> str | None:
    """Return the master reported by these sentinels, or None if they report none."""
    return election.pick_reported_master(
        [(view.epoch, view.master) for view in views if view.master]
    )


def is_sentinel(info: Mapping[str, str] | Unavailable) -> bool:
    """Return whether the INFO fields come from a sentinel."""
    if isinstance(info, Unavailable):
        return False
    return "sentinel" in (info.get("redis_mode"), info.get("server_mode"))  # Redis and Valkey


def add_credentials(sentinel: Address, master: Address) -> Address:
    """Return a sentinel's address with its own password, or else the master's credentials."""
    return replace(
        master.without_db(),
        host=sentinel.host,
        port=sentinel.port,
        path="",
        password=sentinel.password or master.password,
        password_offered=True,
    )


def query_all_sentinels(sentinels: Sentinels | None, master: Address) -> SentinelFacts | None:
    """Query all sentinels about their master, using the credentials in `master`."""
    if sentinels is None:
        return None
    views: list[SentinelView] = []
    replicas: list[ReplicaView] = []
    for sentinel in sentinels.addresses:
        address = _drop_unneeded_login(add_credentials(sentinel, master))
        view, reported_replicas = query_sentinel(
            str(sentinel), address, sentinels.master_name, retry_timeout=True
        )
        views.append(view)
        replicas += reported_replicas
    return SentinelFacts(sentinels.master_name, tuple(views), merge_replica_views(replicas))


def _drop_unneeded_login(sentinel: Address) -> Address:
    """Remove the login if the sentinel is open, since it then rejects the master's ACL user."""
    if sentinel.username and _is_login_rejected(sentinel):
        anonymous = sentinel.without_login()
        return sentinel if _is_login_rejected(anonymous) else anonymous
    return sentinel


def _is_login_rejected(address: Address) -> bool:
    try:
        client.resolve_credentials(address)
    except SturdisError as error:
        return error.code == "access.denied"
    return False


def merge_replica_views(views: list[ReplicaView]) -> tuple[ReplicaView, ...]:
    """Return one view of each replica. It is unhealthy if most sentinels that list it say so."""
    by_address: dict[str, list[ReplicaView]] = {}
    for view in views:
        by_address.setdefault(view.address, []).append(view)
    return tuple(
        sorted(reports, key=lambda view: not view.problem)[len(reports) // 2]
        for reports in by_address.values()
    )


def query_sentinel(
    name: str, address: Address, master_name: str, *, retry_timeout: bool = False
) -> tuple[SentinelView, tuple[ReplicaView, ...]]:
    """Return one sentinel's view of the master, and of the replicas.

    Args:
        name: The sentinel's display name.
        address: The sentinel's address, with credentials.
        master_name: The name of the monitored master.
        retry_timeout: Whether to ask again, with a longer timeout, if the sentinel does not reply.
            A slow disk or DNS lookup blocks a healthy sentinel for seconds.
    """
    try:
        if retry_timeout:
            with suppress_codes("target.silent"):
                return _read_views(name, address, master_name, SENTINEL_TIMEOUT_SECONDS)
        seconds = client.REPLY_TIMEOUT_SECONDS if retry_timeout else SENTINEL_TIMEOUT_SECONDS
        return _read_views(name, address, master_name, seconds)
    except SturdisError as error:
        return SentinelView(name, problem=error.why), ()


def _read_views(
    name: str, address: Address, master_name: str, reply_seconds: float
) -> tuple[SentinelView, tuple[ReplicaView, ...]]:
    with RedisConnection(client.resolve_credentials(address), reply_seconds=reply_seconds) as conn:
        master_fields = query_master(conn.call, master_name)
        quorum_reply = replies.as_text(conn.call("SENTINEL", "CKQUORUM", master_name))
        entries = replies.as_array(conn.call("SENTINEL", "REPLICAS", master_name))
    master = f"{master_fields['ip']}:{master_fields['port']}" if "ip" in master_fields else ""
    # Skip backup processes, which replicate with port 0 and stay in the sentinels' lists forever.
    replicas = tuple(
        _parse_replica(entry) for entry in entries if parse_fields(entry).get("port") != "0"
    )
    down_after = replies.get_int_field(master_fields, "down-after-milliseconds")
    epoch = replies.get_int_field(master_fields, "config-epoch")
    voters = replies.get_int_field(master_fields, "num-other-sentinels") + 1
    return SentinelView(
        address=name,
        problem="",
        master=master,
        agreement=quorum_reply,
        down_after=down_after,
        epoch=epoch,
        votes_needed=max(replies.get_int_field(master_fields, "quorum"), voters // 2 + 1),
    ), replicas


def _parse_replica(entry: Reply) -> ReplicaView:
    replica = parse_fields(entry)
    flags = replica.get("flags", "").split(",")
    problems = {
        "it is down": "s_down" in flags or "disconnected" in flags,
        "it reports itself as a master": replica.get("role-reported") == "master",
        "its link to the master is down": replica.get("master-link-status") != "ok",
        "its replica-priority is 0": replica.get("slave-priority") == "0",
    }
    first_problem = next((problem for problem, applies in problems.items() if applies), "")
    return ReplicaView(str(_parse_address(replica)), first_problem)


def _parse_address(entry: Mapping[str, str]) -> Address:
    return Address(entry.get("ip", ""), replies.get_int_field(entry, "port"))


def _try_command(conn: ReconnectingConnection, *command: str) -> Reply:
    try:
        (reply,) = conn.call_all([command])
    except SturdisError:
        return None
    return reply


def parse_fields(reply: Reply) -> dict[str, str]:
    """Parse a sentinel's field-value reply into a dict, which is empty for an error reply."""
    items = replies.decode_strings(reply)
    return dict(zip(items[::2], items[1::2], strict=False))
