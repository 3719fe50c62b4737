"""Questions to sentinels."""

from collections.abc import Mapping, Sequence
from dataclasses import replace

from msgspec import structs

from sturdis import replies
from sturdis.address import Address, Sentinels
from sturdis.errors import SturdisError
from sturdis.facts import ReplicaView, SentinelFacts, SentinelView, Unseen
from sturdis.redis import client
from sturdis.redis.client import Link
from sturdis.redis.reconnecting import ReconnectingLink
from sturdis.replies import Reply
from sturdis.target import ResolvedTarget

SENTINEL_SECONDS = 2.0
"""Longest wait for a sentinel's reply."""


class SentinelLinks:
    """Connections to the sentinels of one deployment, which need not all answer."""

    def __init__(self, master_name: str, sentinels: Sequence[Address]) -> None:
        self._name = master_name
        self._links = [ReconnectingLink(address) for address in sentinels]

    def master(self) -> tuple[str, int] | None:
        """Return host and port of the master after the latest failover that a sentinel knows of.

        None: no sentinel answers.
        """
        known = [fields for fields in map(self._ask_master, self._links) if fields]
        if not known:
            return None
        latest = max(known, key=lambda fields: replies.number(fields, "config-epoch"))
        return latest["ip"], replies.number(latest, "port")

    def agree(self) -> bool:
        """Return whether each sentinel could promote a replica with the others."""
        asked = ("SENTINEL", "CKQUORUM", self._name)
        return all(replies.text(_ask(link, asked)).startswith("OK") for link in self._links)

    def _ask_master(self, link: ReconnectingLink) -> Mapping[str, str]:
        return fields(_ask(link, ("SENTINEL", "MASTER", self._name)))

    def close(self) -> None:
        """Close the connections."""
        for link in self._links:
            link.close()


def find(found: ResolvedTarget) -> tuple[ResolvedTarget, Sentinels | None]:
    """Return the master of the sentinel at an address, and all its sentinels.

    Any other target is returned as it is, and so is a sentinel with no master, or several.

    Raises:
        TargetError: No Redis answers at the address.
        AccessError: It refuses the credentials.
    """
    if found.running and found.address.reaches(found.running.at.host, found.running.at.port):
        return found, found.running.at.sentinels
    with Link(client.admitted(found.address), life_seconds=client.LINK_SECONDS) as link:
        if not is_sentinel(client.info(link)):
            return found, None
        masters = link.call("SENTINEL", "MASTERS")
        if not isinstance(masters, tuple) or len(masters) != 1:
            return found, None
        (master,) = map(fields, masters)
        others = link.call("SENTINEL", "SENTINELS", master["name"])
    peers = map(_address, map(fields, others if isinstance(others, tuple) else ()))
    sentinels = Sentinels(master["name"], (found.address.without_login(), *peers))
    at = _address(master)
    address = replace(found.address, host=at.host, port=at.port)
    commands = replace(found.commands, address=str(address))
    return structs.replace(found, address=address, commands=commands), sentinels


def is_sentinel(info: Mapping[str, str] | Unseen) -> bool:
    """Return whether INFO is that of a sentinel."""
    if isinstance(info, Unseen):
        return False
    return "sentinel" in (info.get("redis_mode"), info.get("server_mode"))  # Redis', Valkey's


def observe(sentinels: Sentinels | None, master: Address) -> SentinelFacts | None:
    """Ask all sentinels about their master; `master` has the login for them too."""
    if sentinels is None:
        return None
    views: list[SentinelView] = []
    replicas: tuple[ReplicaView, ...] = ()
    for at in sentinels.addresses:
        address = replace(master, host=at.host, port=at.port, db=0)
        view, seen = ask(str(at), address, sentinels.master_name)
        views.append(view)
        replicas = replicas or seen
    return SentinelFacts(sentinels.master_name, tuple(views), replicas)


def ask(
    name: str, address: Address, master_name: str
) -> tuple[SentinelView, tuple[ReplicaView, ...]]:
    """Return what a sentinel says of its master, and the replicas that it knows.

    Args:
        name: The sentinel's, for people.
        address: Where it answers, with the login.
        master_name: The master's.
    """
    try:
        with Link(client.admitted(address), reply_seconds=SENTINEL_SECONDS) as link:
            named = fields(link.call("SENTINEL", "MASTER", master_name))
            agreement = replies.text(link.call("SENTINEL", "CKQUORUM", master_name))
            listed = link.call("SENTINEL", "REPLICAS", master_name)
    except SturdisError as error:
        return SentinelView(name, trouble=error.why), ()
    place = f"{named['ip']}:{named['port']}" if "ip" in named else ""
    entries = listed if isinstance(listed, tuple) else ()
    # An archiver follows the master with port 0. It is no server, and sentinels never forget it.
    replicas = tuple(_replica(one) for one in entries if fields(one).get("port") != "0")
    down_after = replies.number(named, "down-after-milliseconds")
    return SentinelView(name, master=place, agreement=agreement, down_after=down_after), replicas


def _replica(listed: Reply) -> ReplicaView:
    found = fields(listed)
    flags = found.get("flags", "").split(",")
    problems = {
        "it is down": "s_down" in flags or "disconnected" in flags,
        "it says that it is master": found.get("role-reported") == "master",
        "its link to the master is down": found.get("master-link-status") != "ok",
        "its replica-priority is 0": found.get("slave-priority") == "0",
    }
    trouble = next((problem for problem, is_so in problems.items() if is_so), "")
    return ReplicaView(str(_address(found)), trouble)


def _address(found: Mapping[str, str]) -> Address:
    return Address(found.get("ip", ""), replies.number(found, "port"))


def _ask(link: ReconnectingLink, command: Sequence[str]) -> Reply:
    try:
        (reply,) = link.call_all([command])
    except SturdisError:
        return None
    return reply


def fields(reply: Reply) -> dict[str, str]:
    """Return the fields of a server or sentinel as a sentinel lists them; empty: an error."""
    words = replies.texts(reply)
    return dict(zip(words[::2], words[1::2], strict=False))
