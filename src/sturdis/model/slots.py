"""The hash slots of Redis Cluster and Valkey Cluster, and the nodes that serve them."""

from binascii import crc_hqx
from collections.abc import Sequence

from msgspec import Struct

SLOTS = 16_384

FIELDS = 7
"""Minimum number of spaces in a valid line of CLUSTER NODES."""


def slot_of(key: str) -> int:
    """Return a key's hash slot, using its hash tag if it has one."""
    return crc_hqx((tag_of(key) or key).encode(errors="surrogateescape"), 0) % SLOTS


def tag_of(key: str) -> str:
    """Return a key's hash tag, such as `mails` in `bull:{mails}:wait`, or an empty string."""
    _before, _brace, rest = key.partition("{")
    tag, brace, _after = rest.partition("}")
    return tag if brace else ""


class Node(Struct, frozen=True):
    """A node of a cluster."""

    id: str
    address: str
    """HOST:PORT."""
    flags: frozenset[str]
    master: str
    """The id of its master, or `-` if it is a master."""
    slots: Sequence[range]
    hostname: str = ""
    """Its `cluster-announce-hostname`, if it has one."""

    @property
    def is_myself(self) -> bool:
        """Whether this is the node that was queried."""
        return "myself" in self.flags

    @property
    def is_failed(self) -> bool:
        """Whether the cluster has marked it as failed."""
        return "fail" in self.flags


class SlotMap(Struct, frozen=True):
    """One node's view of the cluster, from CLUSTER NODES."""

    nodes: Sequence[Node]

    @property
    def served_slot_count(self) -> int:
        """The number of slots on masters that have not failed."""
        return sum(len(part) for node in self.masters if not node.is_failed for part in node.slots)

    @property
    def masters(self) -> tuple[Node, ...]:
        """The nodes with slots."""
        return tuple(node for node in self.nodes if node.slots)

    @property
    def masters_without_replicas(self) -> tuple[Node, ...]:
        """The masters without a replica that could take over."""
        replicated_ids = {node.master for node in self.nodes if not node.is_failed}
        return tuple(node for node in self.masters if node.id not in replicated_ids)

    @property
    def local_slots(self) -> Sequence[range]:
        """The slots served by the queried node."""
        return [part for node in self.nodes if node.is_myself for part in node.slots]

    def find_master(self, key: str) -> Node | None:
        """Return the master that serves a key, or None if its slot is unassigned."""
        slot = slot_of(key)
        return next((node for node in self.nodes if any(slot in part for part in node.slots)), None)

    def is_local_key(self, key: str) -> bool:
        """Return whether the queried node serves a key."""
        slot = slot_of(key)
        return any(slot in part for part in self.local_slots)


def parse(text: str) -> SlotMap:
    """Return the nodes in a reply to CLUSTER NODES."""
    return SlotMap(tuple(_node(line) for line in text.splitlines() if line.count(" ") >= FIELDS))


def _node(line: str) -> Node:
    node, address, flags, master, _ping, _pong, _epoch, _link, *parts = line.split(" ")
    # A bracket marks a slot that is being migrated.
    slots = [_range(part) for part in parts if not part.startswith("[")]
    host = address.partition("@")[0]
    _ports, hostname, *_more = *address.split(","), ""
    return Node(
        id=node,
        address=host,
        flags=frozenset(flags.split(",")),
        master=master,
        slots=tuple(slots),
        hostname=hostname,
    )


def _range(part: str) -> range:
    first, _dash, last = part.partition("-")
    return range(int(first), int(last or first) + 1)
