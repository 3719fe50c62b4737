"""Resolves a sentinel's address to its current master."""

from collections.abc import Collection, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import replace
from functools import partial
from typing import NamedTuple

from sturdis.access.connect import login
from sturdis.access.connect.login import Identity
from sturdis.access.redis import client, sentinels
from sturdis.access.redis.client import Link
from sturdis.errors import SturdisError, TargetError
from sturdis.model import replies
from sturdis.model.address import Address, Sentinels
from sturdis.model.replies import Reply
from sturdis.model.target import ResolvedTarget

Fields = Mapping[str, str]


class Watched(NamedTuple):
    """A master as reported by its sentinels."""

    group: Sentinels
    master: Fields
    sentinel_ids: Collection[str]


def ask(found: ResolvedTarget, sentinel: Address) -> Watched:
    """Ask the sentinels for the requested master. `sentinel` includes accepted credentials.

    Raises:
        TargetError: `target.sentinel`: it is not clear which is meant; `target.not_allowed`.
    """
    name = str(sentinel.without_login())
    with Link(sentinel, life_seconds=client.LINK_SECONDS) as link:
        masters_reply = client.allowed(
            link.call("SENTINEL", "MASTERS"),
            f"sentinel {name} refused to list its masters",
            "connect to the master directly, or grant this user the +sentinel|masters permission",
        )
        master = _choose(name, _entries(masters_reply), found.master_name)
        master = sentinels.ask_master(link.call, master["name"]) or master
        peer_fields = _entries(link.call("SENTINEL", "SENTINELS", master["name"]))
        ids = {
            replies.text(link.call("SENTINEL", "MYID")),
            *(peer["runid"] for peer in peer_fields),
        }
    peers = (Address(peer.get("ip", ""), replies.number(peer, "port")) for peer in peer_fields)
    group = Sentinels(master["name"], (sentinel.without_login(), *peers))
    # This sentinel may have missed a failover. Unreachable ones cost one timeout, not one each.
    with ThreadPoolExecutor() as pool:
        views = list(pool.map(partial(_ask_peer, sentinel, group.master_name), peer_fields))
    return Watched(group, sentinels.choose_master([master, *views]), ids)


def _ask_peer(credentials: Address, master_name: str, peer: Fields) -> Fields:
    """Return another sentinel's view of the master, or an empty dict if it is unreachable."""
    if {"s_down", "disconnected"} & set(peer.get("flags", "").split(",")):
        return {}
    peer_address = replace(
        credentials, host=peer.get("ip", ""), port=replies.number(peer, "port"), path=""
    )
    with (
        suppress(SturdisError),
        Link(peer_address, reply_seconds=sentinels.SENTINEL_SECONDS) as link,
    ):
        # Through a tunnel or a mapped port, its address may be another sentinel's.
        if replies.text(link.call("SENTINEL", "MYID")) == peer["runid"]:
            return sentinels.ask_master(link.call, master_name)
    return {}


def follow(found: ResolvedTarget, sentinel: Address) -> tuple[Identity, Sentinels]:
    """Log in to the master reported by a sentinel. `sentinel` includes valid credentials.

    Raises:
        TargetError: `target.sentinel`: it is not clear which master is meant, or another server
            answers in its place; `target.not_allowed`; the master does not answer.
        AccessError: The master refuses the credentials.
    """
    name = str(sentinel.without_login())
    group, master, ids = ask(found, sentinel)
    host, port = master.get("ip", ""), replies.number(master, "port")
    # The password may apply only to the sentinel.
    address = replace(found.address, host=host, port=port, path="", password_offered=True)
    try:
        identity = login.identify(address)
    except TargetError as error:
        if error.code not in ("target.unreachable", "target.silent"):
            raise
        raise _master_away(name, master, error) from error
    expected = master.get("runid")
    if identity.mode != "standalone" or (
        expected and identity.run_id not in ("", expected) and not _is_watched(identity, ids)
    ):
        raise _other_server(name, identity)
    return identity, group


def _entries(reply: Reply) -> list[Fields]:
    return [sentinels.fields(entry) for entry in reply] if isinstance(reply, tuple) else []


def _choose(sentinel: str, masters: Sequence[Fields], requested_name: str | None) -> Fields:
    matching = [master for master in masters if requested_name in (None, master["name"])]
    if len(matching) == 1:
        return matching[0]
    names = sorted(master["name"] for master in masters)
    if not names:
        what, advice = "does not monitor any master", "connect to the Redis server directly"
    else:
        what = (
            "monitors several masters"
            if requested_name is None
            else f"does not monitor a master named {requested_name}"
        )
        advice = "pass --master-name with the name that your application uses"
    raise TargetError(
        "target.sentinel",
        f"{sentinel} is a Sentinel that {what}",
        why=f"SENTINEL MASTERS returned {', '.join(names) or 'no masters'}",
        do=advice,
    )


def _is_watched(identity: Identity, sentinel_ids: Collection[str]) -> bool:
    """Return whether one of these sentinels publishes its hello on the server, due every 2 s.

    A master that has just restarted has a run ID that its sentinels do not know yet.
    """
    try:
        with Link(identity.address, life_seconds=client.REPLY_SECONDS) as link:
            if not isinstance(link.call("SUBSCRIBE", "__sentinel__:hello"), tuple):
                return False
            while True:
                hello = replies.texts(link.receive())[-1].split(",")
                if any(word in sentinel_ids for word in hello):
                    return True
    except TargetError:
        return False


def _master_away(sentinel: str, master: Fields, error: TargetError) -> TargetError:
    advice = (
        "try again, in case the master has just stopped. Otherwise, run the command from a "
        "machine that can reach that address"
    )
    if "down" in master.get("flags", ""):
        advice = "try again after the failover has finished"
    return TargetError(
        error.code,
        f"{error.what} (the master reported by sentinel {sentinel})",
        why=f"{error.why}. The sentinel reports these flags for it: "
        f"{master.get('flags', 'unknown')}",
        do=advice,
    )


def _other_server(sentinel: str, identity: Identity) -> TargetError:
    return TargetError(
        "target.sentinel",
        f"{identity.address.without_login()} is not the master that {sentinel} monitors",
        why="the sentinel reports this address, but the server that answers there has a "
        "different run ID",
        do="if you reach the sentinel through a tunnel or a mapped port, connect to the master "
        "directly",
    )
