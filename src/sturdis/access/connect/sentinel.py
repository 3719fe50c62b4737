"""Resolves a sentinel's address to its current master."""

from collections.abc import Collection, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import replace
from functools import partial
from typing import NamedTuple

from sturdis.access.connect import login
from sturdis.access.connect.login import LoginResult
from sturdis.access.redis import client, sentinels
from sturdis.access.redis.client import RedisConnection
from sturdis.errors import SturdisError, TargetError
from sturdis.model import replies
from sturdis.model.address import Address, Sentinels
from sturdis.model.replies import ErrorReply, Reply
from sturdis.model.target import ResolvedTarget

Fields = Mapping[str, str]


class MonitoredMaster(NamedTuple):
    """A master as reported by its sentinels."""

    group: Sentinels
    master: Fields
    sentinel_ids: Collection[str]
    foreign_peers: tuple[Address, ...] = ()
    """Addresses in `group` at which this machine reaches a sentinel of another group."""


def discover_master(found: ResolvedTarget, sentinel: Address) -> MonitoredMaster:
    """Ask the sentinels for the requested master. `sentinel` includes accepted credentials.

    Raises:
        TargetError: `target.sentinel` if the master is ambiguous, or
            `target.not_allowed` if the query is rejected.
    """
    name = str(sentinel.without_login())
    with RedisConnection(sentinel, life_seconds=client.MAX_CONNECTION_SECONDS) as conn:
        masters_reply = client.require_allowed(
            conn.call("SENTINEL", "MASTERS"),
            f"sentinel {name} refused to list its masters",
            "connect to the master directly, or grant this user the +sentinel|masters permission",
        )
        master = _select_master(name, _parse_entries(masters_reply), found.master_name)
        master = sentinels.query_master(conn.call, master["name"]) or master
        peer_fields = _parse_entries(conn.call("SENTINEL", "SENTINELS", master["name"]))
        ids = {
            replies.as_text(conn.call("SENTINEL", "MYID")),
            *(peer["runid"] for peer in peer_fields),
        }
    peers = [
        Address(peer.get("ip", ""), replies.get_int_field(peer, "port")) for peer in peer_fields
    ]
    group = Sentinels(master["name"], (sentinel.without_login(), *peers))
    # This sentinel may have missed a failover. Unreachable ones cost one timeout, not one each.
    with ThreadPoolExecutor() as pool:
        views = list(pool.map(partial(_query_peer, sentinel, group.master_name, ids), peer_fields))
    foreign_peers = tuple(peer for peer, view in zip(peers, views, strict=True) if view is None)
    master = sentinels.choose_master([master, *filter(None, views)])
    return MonitoredMaster(group, master, ids, foreign_peers)


def _query_peer(
    credentials: Address, master_name: str, group_ids: Collection[str], peer: Fields
) -> Fields | None:
    """Return another sentinel's view of the master.

    The result is empty if the sentinel cannot be reached or identified, and None if it belongs to
    another group.
    """
    if {"s_down", "disconnected"} & set(peer.get("flags", "").split(",")):
        return {}
    peer_address = replace(
        credentials, host=peer.get("ip", ""), port=replies.get_int_field(peer, "port"), path=""
    )
    with (
        suppress(SturdisError),
        RedisConnection(peer_address, reply_seconds=sentinels.SENTINEL_TIMEOUT_SECONDS) as conn,
    ):
        # Through a tunnel or a mapped port, its address may be another sentinel's.
        own_id = conn.call("SENTINEL", "MYID")
        # Redis 6.0 has no MYID, and a sentinel that lost its config file has a new ID.
        if replies.as_text(own_id) == peer["runid"] or _knows_group(conn, master_name, group_ids):
            return sentinels.query_master(conn.call, master_name)
        has_third_member = len(group_ids) > 2  # noqa: PLR2004
        if has_third_member or not isinstance(own_id, ErrorReply):
            return None
    return {}


def _knows_group(conn: RedisConnection, master_name: str, group_ids: Collection[str]) -> bool:
    peers = _parse_entries(conn.call("SENTINEL", "SENTINELS", master_name))
    return any(peer["runid"] in group_ids for peer in peers)


def connect_to_master(
    found: ResolvedTarget, sentinel: Address
) -> tuple[LoginResult, MonitoredMaster]:
    """Log in to the master reported by a sentinel. `sentinel` includes valid credentials.

    Raises:
        TargetError: The master is ambiguous or a different server responds at its
            address (`target.sentinel`), the query is rejected (`target.not_allowed`),
            or the master does not respond.
        AccessError: The master rejects the credentials.
    """
    name = str(sentinel.without_login())
    monitored = discover_master(found, sentinel)
    group, master, ids, _foreign_peers = monitored
    host = master.get("ip", "")
    port = replies.get_int_field(master, "port")
    # The password may apply only to the sentinel.
    address = replace(found.address, host=host, port=port, path="", password_offered=True)
    try:
        identity = login.identify(address)
    except TargetError as error:
        if error.code not in ("target.unreachable", "target.silent"):
            raise
        raise _master_unreachable_error(name, master, error) from error
    expected = master.get("runid")
    if identity.mode != "standalone" or (
        expected and identity.run_id not in ("", expected) and not _is_monitored(identity, ids)
    ):
        raise _wrong_server_error(name, identity)
    if sentinel.password and not identity.address.password:
        addresses = (replace(member, password=sentinel.password) for member in group.addresses)
        group = replace(group, addresses=tuple(addresses))
    return identity, monitored._replace(group=group)


def _parse_entries(reply: Reply) -> list[Fields]:
    return [sentinels.parse_fields(entry) for entry in reply] if isinstance(reply, tuple) else []


def _select_master(sentinel: str, masters: Sequence[Fields], requested_name: str | None) -> Fields:
    matching = [master for master in masters if requested_name in (None, master["name"])]
    if len(matching) == 1:
        return matching[0]
    names = sorted(master["name"] for master in masters)
    if not names:
        what = "does not monitor any master"
        advice = "connect to the Redis server directly"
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


def _is_monitored(identity: LoginResult, sentinel_ids: Collection[str]) -> bool:
    """Check the server for a hello message (sent every 2s) from one of the sentinels.

    A master that has just restarted has a run ID that its sentinels do not know yet.
    """
    try:
        with RedisConnection(identity.address, life_seconds=client.REPLY_TIMEOUT_SECONDS) as conn:
            if not isinstance(conn.call("SUBSCRIBE", "__sentinel__:hello"), tuple):
                return False
            while True:
                hello = replies.decode_strings(conn.receive())[-1].split(",")
                if any(word in sentinel_ids for word in hello):
                    return True
    except TargetError:
        return False


def _master_unreachable_error(sentinel: str, master: Fields, error: TargetError) -> TargetError:
    advice = (
        "try again, in case the master has just stopped. Otherwise, run the command from a "
        "machine that can reach that address"
    )
    if "down" in master.get("flags", ""):
        advice = "try again after the failover has finished"
    return TargetError(
        error.code,
        f"{error.what} (the master reported by sentinel {sentinel})",
        server_text=error.server_text,
        why=f"{error.why}. The sentinel reports these flags for it: "
        f"{master.get('flags', 'unknown')}",
        do=advice,
    )


def _wrong_server_error(sentinel: str, identity: LoginResult) -> TargetError:
    return TargetError(
        "target.sentinel",
        f"{identity.address.without_login()} is not the master that {sentinel} monitors",
        why="the sentinel reports this address, but the server that answers there has a "
        "different run ID",
        do="if you reach the sentinel through a tunnel or a mapped port, connect to the master "
        "directly",
    )
