"""Discovers all masters of a Redis Cluster from a single node."""

from dataclasses import replace
from typing import NamedTuple

from sturdis.access.redis import client
from sturdis.access.redis.client import Link
from sturdis.errors import AccessError, TargetError
from sturdis.model import slots
from sturdis.model.address import Address
from sturdis.model.replies import ErrorReply, text
from sturdis.model.slots import SLOTS, Node, SlotMap

AT_ONCE = 16
"""Number of masters probed concurrently, as each unreachable one takes seconds."""


class Topology(NamedTuple):
    """A Redis Cluster's reachable masters, why each other one is unreachable, and its slot map."""

    reached: tuple[Address, ...]
    unreached: dict[str, str]
    slots: SlotMap | None


def find_masters(named: Address) -> Topology:
    """Return the masters that accept the login of `named`, in the order of their slots.

    Raises:
        SturdisError: The node that was named no longer answers.
    """
    from concurrent.futures import ThreadPoolExecutor

    with Link(named, life_seconds=client.LINK_SECONDS) as conn:
        reply = conn.call("CLUSTER", "NODES")
    if isinstance(reply, ErrorReply):
        why = f"the server rejected CLUSTER NODES: {reply.text}"
        return Topology((named,), {"the other masters": why}, None)
    nodes = slots.parse(text(reply))
    masters = sorted(nodes.masters, key=lambda node: node.slots[0].start)
    with ThreadPoolExecutor(AT_ONCE) as pool:
        attempts = list(pool.map(lambda node: _try(named, node), masters))
    unreached = {str(address.without_login()): why for address, why in attempts if why}
    if missing := SLOTS - sum(len(part) for node in masters for part in node.slots):
        unreached[f"{missing:,} slots"] = "not assigned to any master"
    return Topology(tuple(address for address, why in attempts if not why), unreached, nodes)


def address_of(named: Address, node: Node) -> Address:
    """Return the address that a node announces, with the login of `named`."""
    host, _colon, port = node.address.rpartition(":")
    if named.tls is not None and node.hostname:  # certificates name hosts
        host = node.hostname
    return replace(named, host=host.strip("[]") or named.host, port=int(port or 0), path="")


def _try(seed_address: Address, node: Node) -> tuple[Address, str]:
    """Return a master's working address; or its announced address and why that fails.

    The announced address is tried first, since `seed_address` may reach another node on each connection.
    """
    announced = address_of(seed_address, node)
    why = _trouble(announced, node)
    if why and node.is_myself and not _trouble(seed_address, node):
        return seed_address, ""
    return announced, why


def _trouble(address: Address, node: Node) -> str:
    try:
        with Link(address, life_seconds=client.REPLY_SECONDS) as conn:
            node_id = conn.call("CLUSTER", "MYID")
    except (AccessError, TargetError) as error:
        return error.why
    is_other = node_id != node.id.encode() and (
        not isinstance(node_id, ErrorReply) or "cluster support disabled" in node_id.text
    )
    return "another server answers at this address" if is_other else ""
