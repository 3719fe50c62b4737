"""Queries Redis Sentinel for masters, replicas and quorum."""

from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import replace
from functools import partial

from msgspec import structs

from sturdis.access.redis import client
from sturdis.access.redis.client import Link
from sturdis.access.redis.reconnecting import ReconnectingLink
from sturdis.errors import SturdisError
from sturdis.model import replies
from sturdis.model.address import Address, Sentinels
from sturdis.model.aof import election
from sturdis.model.facts import ReplicaView, SentinelFacts, SentinelView, Unseen
from sturdis.model.replies import Reply
from sturdis.model.target import ResolvedTarget

SENTINEL_SECONDS = 2.0
"""Timeout for a sentinel's reply."""


class SentinelLinks:
    """Connections to a deployment's sentinels, some of which may be unreachable."""

    def __init__(self, master_name: str, sentinels: Sequence[Address]) -> None:
        self._name = master_name
        self._links = [ReconnectingLink(address) for address in sentinels]

    def master(self) -> tuple[str, int] | None:
        """Return the master's host and port, or None if no sentinel responds."""
        views = (ask_master(partial(_ask, link), self._name) for link in self._links)
        return place(choose_master(views))

    def has_quorum(self) -> bool:
        """Return whether every sentinel reports a quorum for failover (CKQUORUM)."""
        command = ("SENTINEL", "CKQUORUM", self._name)
        return all(replies.text(_ask(link, *command)).startswith("OK") for link in self._links)

    def close(self) -> None:
        """Close the connections."""
        for link in self._links:
            link.close()


def ask_master(call: Callable[..., Reply], master_name: str) -> dict[str, str]:
    """Return one sentinel's view of a master, or an empty dict if it reports none.

    Args:
        call: Sends the words of a command to the sentinel.
        master_name: The name under which the master is monitored.
    """
    master = fields(call("SENTINEL", "MASTER", master_name))
    if "ip" not in master:
        return {}
    # Until a failover has ended, its leader lists the former master with the new epoch.
    current = replies.texts(call("SENTINEL", "GET-MASTER-ADDR-BY-NAME", master_name))
    return master | dict(zip(("ip", "port"), current, strict=False))


def choose_master(views: Iterable[Mapping[str, str]]) -> Mapping[str, str]:
    """Return the view of the master with the highest epoch; empty if no sentinel knows one."""
    valid_views = [view for view in views if view]
    ranked = [(replies.number(view, "config-epoch"), place(view)) for view in valid_views]
    master_address = election.named_master(ranked)
    return next((view for view in valid_views if place(view) == master_address), {})


def place(master: Mapping[str, str]) -> tuple[str, int] | None:
    """Return the host and port in a result of `ask_master`; None if that result is empty."""
    return (master["ip"], replies.number(master, "port")) if master else None


def named_in(views: Iterable[SentinelView]) -> str | None:
    """Return the master reported by these sentinels, or None if they report none."""
    return election.named_master([(view.epoch, view.master) for view in views if view.master])


def find(found: ResolvedTarget) -> tuple[ResolvedTarget, Sentinels | None]:
    """Return the master of the sentinel at an address, and all its sentinels.

    Any other target is returned as it is, and so is a sentinel with no master, or several.

    Raises:
        TargetError: No Redis answers at the address.
        AccessError: The server refuses the credentials.
    """
    if found.running and found.address.points_to(found.running.at.host, found.running.at.port):
        return found, found.running.at.sentinels
    with Link(client.admitted(found.address), life_seconds=client.LINK_SECONDS) as link:
        if not is_sentinel(client.info(link)):
            return found, None
        masters = link.call("SENTINEL", "MASTERS")
        if not isinstance(masters, tuple) or len(masters) != 1:
            return found, None
        (master,) = map(fields, masters)
        master = ask_master(link.call, master["name"]) or master
        peer_replies = link.call("SENTINEL", "SENTINELS", master["name"])
    peers = map(_address, map(fields, replies.array(peer_replies)))
    sentinels = Sentinels(master["name"], (found.address.without_login(), *peers))
    master_address = _address(master)
    address = replace(found.address, host=master_address.host, port=master_address.port)
    commands = replace(found.commands, address=str(address))
    return structs.replace(found, address=address, commands=commands), sentinels


def is_sentinel(info: Mapping[str, str] | Unseen) -> bool:
    """Return whether the INFO fields come from a sentinel."""
    if isinstance(info, Unseen):
        return False
    return "sentinel" in (info.get("redis_mode"), info.get("server_mode"))  # Redis', Valkey's


def observe(sentinels: Sentinels | None, master: Address) -> SentinelFacts | None:
    """Query all sentinels about their master, using the credentials in `master`."""
    if sentinels is None:
        return None
    views: list[SentinelView] = []
    replicas: tuple[ReplicaView, ...] = ()
    for sentinel in sentinels.addresses:
        address = replace(master, host=sentinel.host, port=sentinel.port, db=0)
        view, reported_replicas = ask(str(sentinel), address, sentinels.master_name)
        views.append(view)
        replicas = replicas or reported_replicas
    return SentinelFacts(sentinels.master_name, tuple(views), replicas)


def ask(
    name: str, address: Address, master_name: str
) -> tuple[SentinelView, tuple[ReplicaView, ...]]:
    """Return one sentinel's view of the master, and of the replicas.

    Args:
        name: The sentinel's name in messages.
        address: Where it answers, with the login.
        master_name: The name under which the master is monitored.
    """
    try:
        with Link(client.admitted(address), reply_seconds=SENTINEL_SECONDS) as link:
            master_fields = ask_master(link.call, master_name)
            quorum_reply = replies.text(link.call("SENTINEL", "CKQUORUM", master_name))
            entries = replies.array(link.call("SENTINEL", "REPLICAS", master_name))
    except SturdisError as error:
        return SentinelView(name, trouble=error.why), ()
    master = f"{master_fields['ip']}:{master_fields['port']}" if "ip" in master_fields else ""
    # Skip backup processes, which replicate with port 0 and stay in the sentinels' lists forever.
    replicas = tuple(_replica(entry) for entry in entries if fields(entry).get("port") != "0")
    down_after = replies.number(master_fields, "down-after-milliseconds")
    epoch = replies.number(master_fields, "config-epoch")
    return SentinelView(
        address=name,
        trouble="",
        master=master,
        agreement=quorum_reply,
        down_after=down_after,
        epoch=epoch,
    ), replicas


def _replica(entry: Reply) -> ReplicaView:
    replica = fields(entry)
    flags = replica.get("flags", "").split(",")
    problems = {
        "it is down": "s_down" in flags or "disconnected" in flags,
        "it reports itself as a master": replica.get("role-reported") == "master",
        "its link to the master is down": replica.get("master-link-status") != "ok",
        "its replica-priority is 0": replica.get("slave-priority") == "0",
    }
    first_problem = next((problem for problem, applies in problems.items() if applies), "")
    return ReplicaView(str(_address(replica)), first_problem)


def _address(entry: Mapping[str, str]) -> Address:
    return Address(entry.get("ip", ""), replies.number(entry, "port"))


def _ask(link: ReconnectingLink, *command: str) -> Reply:
    try:
        (reply,) = link.call_all([command])
    except SturdisError:
        return None
    return reply


def fields(reply: Reply) -> dict[str, str]:
    """Parse a sentinel's field-value reply into a dict, which is empty for an error reply."""
    items = replies.texts(reply)
    return dict(zip(items[::2], items[1::2], strict=False))
