"""Finds a server's current address after a failover, for long-running commands."""

from dataclasses import replace

from sturdis.access.connect import login
from sturdis.access.connect.connected_server import ConnectedServer
from sturdis.access.redis import sentinels
from sturdis.errors import AccessError, TargetError
from sturdis.model.address import Address


def can_fail_over(server: ConnectedServer) -> bool:
    """Return whether another server takes over when this one fails."""
    return server.follows_sentinels or server.kind == "cluster"


def sentinel_addresses(server: ConnectedServer) -> list[Address]:
    """Return the reachable sentinels, each with the credentials that it accepts."""
    candidates = server.sentinels.addresses if server.sentinels else ()
    addresses = (
        _log_in(sentinels.add_credentials(address, server.address))
        for address in candidates
        if address.without_login() not in server.foreign_sentinels
    )
    return [address for address in addresses if address]


def current_address(server: ConnectedServer) -> Address:
    """Return the master reported by the sentinels, or a reachable Redis Cluster node.

    Falls back to the original address.
    """
    if server.kind == "cluster":
        nodes = map(_log_in, (server.address, *server.masters))
        return next(filter(None, nodes), server.address)
    if not server.follows_sentinels or server.sentinels is None:
        return server.address
    name = server.sentinels.master_name
    views = (
        sentinels.query_sentinel(str(address), address, name)[0]
        for address in sentinel_addresses(server)
    )
    if master := sentinels.get_reported_master(views):
        host, _colon, port = master.rpartition(":")
        return replace(server.address, host=host, port=int(port))
    return server.address


def _log_in(address: Address) -> Address | None:
    try:
        return login.identify(address).address
    except (AccessError, TargetError):
        return None
