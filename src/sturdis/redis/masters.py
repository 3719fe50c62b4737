"""Connections to every master of a Redis Cluster; any other server is its own only master."""

from collections.abc import Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import AbstractContextManager, contextmanager
from dataclasses import replace

from sturdis import slots
from sturdis.address import Address
from sturdis.bullmq.queues import Queue
from sturdis.errors import AccessError, TargetError
from sturdis.facts import Unseen
from sturdis.redis.client import Link, RefusedError, info
from sturdis.replies import ErrorReply, text
from sturdis.slots import Node, SlotMap

CONNECTING = 16
"""Masters that are connected to at once, so that dead ones cost one timeout together."""


class Masters(AbstractContextManager["Masters"]):
    """One connection to each master that holds keys of the server behind `link`.

    Commands without a key (SCAN, INFO, CLIENT LIST, our scripts) are never redirected, so each
    master must be asked itself. A master that fails is dropped, and named in `failures`. `link`
    stays the caller's to close. With `one_node` the target is that node alone.

    Raises:
        TargetError: The server behind `link` does not answer.
    """

    def __init__(self, link: Link, *, one_node: bool = False) -> None:
        self.entry = link
        self.links: dict[str, Link] = {}
        """The masters that answer, by HOST:PORT; a server outside a cluster has the empty name."""
        self.failures: dict[str, str] = {}
        """Why each other master cannot be used, for people."""
        self._slots: SlotMap | None = None
        is_cluster = not one_node and _may_be_cluster(link)
        reply = link.call("CLUSTER", "NODES") if is_cluster else None
        if isinstance(reply, bytes) and (found := slots.parse(text(reply))).masters:
            self._slots = found
            self._connect(found.masters)
            return
        self.links[""] = link
        if isinstance(reply, ErrorReply) and "cluster support disabled" not in reply.text:
            self.failures["others"] = f"other masters are not known: {reply.text}"

    def __exit__(self, *_error: object) -> None:
        for link in self.links.values():
            if link is not self.entry:
                link.close()

    @property
    def is_cluster(self) -> bool:
        """Whether the server is a node of a Redis Cluster that has told its masters."""
        return self._slots is not None

    @property
    def count(self) -> int:
        """How many masters there are, with those that failed."""
        return len(self.links) + len(self.failures)

    def name_of(self, queue: Queue) -> str:
        """Return the name of the master that has a queue's keys."""
        node = self._slots and self._slots.master_of(queue.key("meta"))
        return node.address if node else next(iter(self.links), "")

    def is_on(self, name: str, queue: Queue) -> bool:
        """Return whether the master of this name has a queue's keys."""
        return self.name_of(queue) == name

    def link_of(self, queue: Queue) -> Link:
        """Return the connection to the master that has a queue's keys.

        Raises:
            TargetError: `target.unreachable`: that master has failed.
        """
        name = self.name_of(queue)
        if name not in self.links:
            raise TargetError(
                "target.unreachable",
                f"{queue} is on a master of the cluster that cannot be used",
                why=self.failures.get(name, "no master answers"),
                do="run this where the addresses that CLUSTER NODES lists can be reached",
            )
        return self.links[name]

    def split(self, queues: Iterable[Queue]) -> dict[str, list[Queue]]:
        """Return queues by the name of their master, without those of masters that failed.

        The keys of a name without a hash tag are on all masters.
        """
        found: dict[str, list[Queue]] = {name: [] for name in self.links}
        for queue in queues:
            if not (self.is_cluster and self.failures) or slots.tag_of(queue.base):
                found.get(self.name_of(queue), []).append(queue)
        return found

    @contextmanager
    def using(self, name: str) -> Iterator[Link]:
        """Yield a master's connection; in a cluster, a failure ends the block and drops the master.

        Raises:
            TargetError: The only server, or the last master, does not answer.
            RefusedError: It refuses a command.
        """
        link = self.links[name]
        try:
            yield link
        except (AccessError, RefusedError, TargetError) as error:
            if len(self.links) == 1:
                raise
            self.failures[name] = _describe(name, error)
            del self.links[name]
            if link is not self.entry:
                link.close()

    def _connect(self, nodes: Iterable[Node]) -> None:
        ordered = sorted(nodes, key=lambda node: node.slots[0].start)
        with ThreadPoolExecutor(CONNECTING) as pool:
            for node, opened in zip(ordered, pool.map(self._open, ordered), strict=True):
                if isinstance(opened, Link):
                    self.links[node.address] = opened
                else:
                    self.failures[node.address] = opened

    def _open(self, node: Node) -> Link | str:
        """Return a connection to a master, or why there is none."""
        if node.is_here:
            return self.entry
        try:
            link = type(self.entry)(_address_of(node, self.entry._address))  # noqa: SLF001
            found = link.call("CLUSTER", "MYID")
        except (AccessError, TargetError) as error:
            return _describe(node.address, error)
        if found == node.id.encode() or (isinstance(found, ErrorReply) and found.withheld):
            return link
        link.close()  # through a tunnel, the address that a node announces can be anybody's
        return f"master {node.address} cannot be reached (another server answers there)"


def _may_be_cluster(link: Link) -> bool:
    fields = info(link, "cluster")
    return not isinstance(fields, Unseen) and fields.get("cluster_enabled") == "1"


def _address_of(node: Node, entry: Address) -> Address:
    """Return a node's address with the login of `entry`. Certificates name hosts, not their IPs."""
    host, _colon, port = node.address.rpartition(":")
    host = (node.hostname if entry.tls else "") or host or entry.host or "127.0.0.1"
    return replace(entry, host=host, port=int(port), path="")


def _describe(name: str, error: AccessError | RefusedError | TargetError) -> str:
    if isinstance(error, RefusedError):
        return f"master {name}: {error}"
    problem = "refuses the login" if isinstance(error, AccessError) else "cannot be reached"
    return f"master {name} {problem} ({error.why})"
