"""Hash slots and node assignments for Redis Cluster and Valkey Cluster."""

from binascii import crc_hqx
from collections.abc import Sequence

from msgspec import Struct

SLOT_COUNT = 16_384

MIN_FIELD_SEPARATORS = 7
"""Minimum number of spaces in a valid line of CLUSTER NODES."""


def get_key_slot(key: str) -> int:
    """Return a key's hash slot, using its hash tag if it has one."""
    return crc_hqx((extract_hash_tag(key) or key).encode(errors="surrogateescape"), 0) % SLOT_COUNT


def extract_hash_tag(key: str) -> str:
    """Return a key's hash tag, such as `mails` in `bull:{mails}:wait`, or an empty string."""
    _before, _brace, rest = key.partition("{")
    tag, brace, _after = rest.partition("}")
    return tag if brace else ""


class ClusterNode(Struct, frozen=True):
    """A Redis Cluster node."""

    id: str
    address: str
    """The node address as HOST:PORT."""
    flags: frozenset[str]
    master: str
    """The master's node ID, or `-` if this node is a master."""
    slots: Sequence[range]
    hostname: str = ""
    """The node's `cluster-announce-hostname`, if set."""

    @property
    def is_myself(self) -> bool:
        """Whether this is the node that was queried."""
        return "myself" in self.flags

    @property
    def is_failed(self) -> bool:
        """Whether the cluster has marked this node as failed."""
        return "fail" in self.flags


class SlotMap(Struct, frozen=True):
    """One node's view of the cluster, from CLUSTER NODES."""

    nodes: Sequence[ClusterNode]

    @property
    def served_slot_count(self) -> int:
        """The number of slots on masters that have not failed."""
        return sum(len(part) for node in self.masters if not node.is_failed for part in node.slots)

    @property
    def masters(self) -> tuple[ClusterNode, ...]:
        """The nodes that have slots assigned."""
        return tuple(node for node in self.nodes if node.slots)

    @property
    def masters_without_replicas(self) -> tuple[ClusterNode, ...]:
        """The masters without a replica that could take over."""
        candidates = (node for node in self.nodes if "nofailover" not in node.flags)
        replicated_ids = {node.master for node in candidates if not node.is_failed}
        return tuple(node for node in self.masters if node.id not in replicated_ids)

    @property
    def local_slots(self) -> Sequence[range]:
        """The slots served by the queried node."""
        return [part for node in self.nodes if node.is_myself for part in node.slots]

    def find_master(self, key: str) -> ClusterNode | None:
        """Return the master that serves a key, or None if its slot is unassigned."""
        slot = get_key_slot(key)
        return next((node for node in self.nodes if any(slot in part for part in node.slots)), None)

    def is_local_key(self, key: str) -> bool:
        """Return whether the queried node serves a key."""
        slot = get_key_slot(key)
        return any(slot in part for part in self.local_slots)


def parse(text: str) -> SlotMap:
    """Parse a CLUSTER NODES reply."""
    return SlotMap(
        tuple(
            _parse_node(line)
            for line in text.splitlines()
            if line.count(" ") >= MIN_FIELD_SEPARATORS
        )
    )


def _parse_node(line: str) -> ClusterNode:
    node, address, flags, master, _ping, _pong, _epoch, _link, *parts = line.split(" ")
    # A bracket marks a slot that is being migrated.
    slots = [_parse_slot_range(part) for part in parts if not part.startswith("[")]
    host = address.partition("@")[0]
    _ports, hostname, *_more = *address.split(","), ""
    return ClusterNode(
        id=node,
        address=host,
        flags=frozenset(flags.split(",")),
        master=master,
        slots=tuple(slots),
        hostname=hostname,
    )


def _parse_slot_range(part: str) -> range:
    first, _dash, last = part.partition("-")
    return range(int(first), int(last or first) + 1)
