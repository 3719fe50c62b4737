"""Tracks how much of a server was covered by a search for queues."""

from collections.abc import Sequence

from msgspec import Struct

UNREADABLE_SERVER_MESSAGE = "the server could not be read"


class SearchCoverage(Struct, frozen=True):
    """The keys, databases and nodes that a search covered, and how many there are.

    Only a complete search shows that a queue does not exist. The default is that of a result that
    needs no search: one server, and nothing left out.
    """

    keys: int = 0
    """Keys on the nodes that answered."""
    keys_searched: int = 0
    """An estimate while the search is incomplete, and then always less than `keys`."""
    databases: int = 1
    databases_searched: int = 1
    """Databases that were searched to the end on every node that answered."""
    nodes: int = 1
    """The masters of a Redis Cluster; 1 for any other server."""
    nodes_searched: int = 1
    """The number of nodes that responded for the whole search."""
    unread: int = 0
    """Number of candidate queues that were not read, for lack of time or permission."""
    failures: tuple[str, ...] = ()
    """A message for each node or database that could not be searched."""
    has_unlisted_nodes: bool = False
    """Whether a part of a cluster is missing that `nodes` cannot count; `failures` says which."""

    @property
    def is_complete(self) -> bool:
        """Whether every queue of the target was seen."""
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
        """Return the gaps in one line, or else what was searched."""
        if gaps := self.gaps:
            return "; ".join(gaps)
        databases = f" in {self.databases} databases" if self.databases > 1 else ""
        nodes = f" on {self.nodes} masters" if self.nodes > 1 else ""
        return f"all {self.keys:,} keys{databases}{nodes} were searched"

    def to_dict(self) -> dict[str, object]:
        """Return the field `coverage` of JSON output."""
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
"""The coverage of a result that leaves nothing out."""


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
