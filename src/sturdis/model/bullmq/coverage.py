"""Tracks how much of a server was covered by a search for queues."""

from collections.abc import Sequence

from msgspec import Struct

UNREADABLE_SERVER_MESSAGE = "the server could not be read"


class SearchCoverage(Struct, frozen=True):
    """Searched and total counts of keys, databases and nodes for a queue search.

    Only a complete search can prove that a queue does not exist. The defaults represent full
    coverage of a single server, for results that need no search.
    """

    keys: int = 0
    """Total number of keys on the nodes that responded."""
    keys_searched: int = 0
    """Number of keys searched. For an incomplete search, this is an estimate and is always less
    than `keys`."""
    databases: int = 1
    databases_searched: int = 1
    """Number of databases fully searched on every node that responded."""
    nodes: int = 1
    """Number of Redis Cluster masters, or 1 for a non-cluster server."""
    nodes_searched: int = 1
    """The number of nodes that responded for the whole search."""
    unread: int = 0
    """Number of candidate queues skipped because of timeouts or permissions."""
    failures: tuple[str, ...] = ()
    """A message for each node or database that could not be searched."""
    has_unlisted_nodes: bool = False
    """Whether part of the cluster is missing and not counted in `nodes`. See `failures` for
    details."""

    @property
    def is_complete(self) -> bool:
        """Whether the search covered every queue on the target."""
        return not self.gaps

    @property
    def has_missing_nodes(self) -> bool:
        """Whether a node was unreachable, so that a longer search would not have helped."""
        return self.nodes_searched < self.nodes or self.has_unlisted_nodes

    @property
    def gaps(self) -> tuple[str, ...]:
        """Descriptions of whatever the search did not cover."""
        masters = f"only {self.nodes_searched} of {self.nodes} masters were searched"
        keys = f"only {self.keys_searched:,} of {self.keys:,} keys were searched"
        names = (
            "1 possible queue was" if self.unread == 1 else f"{self.unread:,} possible queues were"
        )
        gaps = (
            (
                self.nodes_searched < self.nodes,
                masters if self.nodes > 1 else UNREADABLE_SERVER_MESSAGE,
            ),
            (self.keys_searched < self.keys, keys),
            (self.unread > 0, f"{names} not read"),
        )
        return (*(gap for applies, gap in gaps if applies), *self.failures)

    def __str__(self) -> str:
        """Return a one-line summary of the gaps, or of what was searched if there are none."""
        if gaps := self.gaps:
            return "; ".join(gaps)
        databases = f" in {self.databases} databases" if self.databases > 1 else ""
        nodes = f" on {self.nodes} masters" if self.nodes > 1 else ""
        return f"all {self.keys:,} keys{databases}{nodes} were searched"

    def to_dict(self) -> dict[str, object]:
        """Return the `coverage` field for JSON output."""
        return {
            "complete": self.is_complete,
            "keys": self.keys,
            "keys_searched": self.keys_searched,
            "databases": self.databases,
            "databases_searched": self.databases_searched,
            "nodes": self.nodes,
            "nodes_searched": self.nodes_searched,
            "unread": self.unread,
            "gaps": list(self.gaps),
        }


FULL_COVERAGE = SearchCoverage()
"""Coverage value for a complete result."""


def merge_node_coverage(
    searched: Sequence[SearchCoverage], failures: Sequence[str] = (), *, unlisted: int = 0
) -> SearchCoverage:
    """Combine the coverage of a cluster's nodes.

    Each failure counts as one unsearched node, except for `unlisted` of them, which describe parts
    of the cluster whose nodes are unknown.
    """
    databases = max(node.databases for node in searched)
    unfinished = max(node.databases - node.databases_searched for node in searched)
    return SearchCoverage(
        keys=sum(node.keys for node in searched),
        keys_searched=sum(node.keys_searched for node in searched),
        databases=databases,
        databases_searched=databases - unfinished,
        nodes=len(searched) + len(failures) - unlisted,
        nodes_searched=len(searched),
        unread=sum(node.unread for node in searched),
        failures=(*(failure for node in searched for failure in node.failures), *failures),
        has_unlisted_nodes=unlisted > 0,
    )
