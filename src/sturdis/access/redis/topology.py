"""Discovers all masters of a Redis Cluster from a single node."""

from dataclasses import replace
from typing import NamedTuple

from sturdis.access.redis import client
from sturdis.access.redis.client import RedisConnection
from sturdis.errors import AccessError, TargetError
from sturdis.model import slots
from sturdis.model.address import Address
from sturdis.model.replies import ErrorReply, as_text
from sturdis.model.slots import SLOT_COUNT, ClusterNode, SlotMap

MAX_CONCURRENT_PROBES = 16
"""Number of masters probed concurrently, as each unreachable one takes seconds."""


class Topology(NamedTuple):
    """A Redis Cluster's reachable masters, connection failures and slot map."""

    reached: tuple[Address, ...]
    unreached: dict[str, str]
    slots: SlotMap | None


def find_masters(named: Address) -> Topology:
    """Return the masters that accept the credentials in `named`, in slot order.

    Raises:
        SturdisError: The seed node no longer responds.
    """
    from concurrent.futures import ThreadPoolExecutor

    with RedisConnection(named, life_seconds=client.MAX_CONNECTION_SECONDS) as conn:
        reply = conn.call("CLUSTER", "NODES")
    if isinstance(reply, ErrorReply):
        why = f"the server rejected CLUSTER NODES: {reply.text}"
        return Topology((named,), {"the other masters": why}, None)
    nodes = slots.parse(as_text(reply))
    masters = sorted(nodes.masters, key=lambda node: node.slots[0].start)
    with ThreadPoolExecutor(MAX_CONCURRENT_PROBES) as pool:
        attempts = list(pool.map(lambda node: _probe_master(named, node), masters))
    unreached = {str(address.without_login()): why for address, why in attempts if why}
    if missing := SLOT_COUNT - sum(len(part) for node in masters for part in node.slots):
        unreached[f"{missing:,} slots"] = "not assigned to any master"
    return Topology(tuple(address for address, why in attempts if not why), unreached, nodes)


def get_node_address(named: Address, node: ClusterNode) -> Address:
    """Return a node's announced address, with the credentials from `named`."""
    host, _colon, port = node.address.rpartition(":")
    if named.tls is not None and node.hostname:  # certificates are issued for hostnames
        host = node.hostname
    return replace(named, host=host.strip("[]") or named.host, port=int(port or 0), path="")


def _probe_master(seed_address: Address, node: ClusterNode) -> tuple[Address, str]:
    """Return a master's working address, or its announced address and an error message.

    The announced address is tried first, since `seed_address` may reach another node on each
    connection.
    """
    announced = get_node_address(seed_address, node)
    why = _diagnose_node(announced, node)
    if why and node.is_myself and not _diagnose_node(seed_address, node):
        return seed_address, ""
    return announced, why


def _diagnose_node(address: Address, node: ClusterNode) -> str:
    try:
        with RedisConnection(address, life_seconds=client.REPLY_TIMEOUT_SECONDS) as conn:
            node_id = conn.call("CLUSTER", "MYID")
    except (AccessError, TargetError) as error:
        return error.why
    is_other = node_id != node.id.encode() and (
        not isinstance(node_id, ErrorReply) or "cluster support disabled" in node_id.text
    )
    return "another server answers at this address" if is_other else ""
