"""A real Redis Cluster on this machine."""

import contextlib
from collections.abc import Iterator, Sequence
from pathlib import Path

from sturdis.access.local import ports
from sturdis.model import slots
from sturdis.model.replies import text
from sturdis.model.slots import SLOTS
from tests.support.servers import LOOPBACK, Server, start_server, wait_until

WELL = ("--appendonly", "yes", "--maxmemory", "64mb")


@contextlib.contextmanager
def clustered(
    folder: Path, program: str, masters: int = 2, replicas: int = 0
) -> Iterator[list[Server]]:
    """Run a cluster, the masters first; replica n follows master n."""
    with contextlib.ExitStack() as stack:
        buses = [ports.free_port() for _ in range(masters + replicas)]
        servers = [
            stack.enter_context(
                start_server(folder / str(bus), *WELL, *_joined(bus), server=program)
            )
            for bus in buses
        ]
        first = servers[0]
        for number, (server, bus) in enumerate(zip(servers, buses, strict=True)):
            if number < masters:
                begin, end = (SLOTS * n // masters for n in (number, number + 1))
                server.call("CLUSTER", "ADDSLOTSRANGE", begin, end - 1)
            if number:
                first.call("CLUSTER", "MEET", LOOPBACK, server.port, bus)
        wait_until(lambda: all(_knows(server, len(servers)) for server in servers), "a cluster")
        for master, replica in zip(servers, servers[masters:], strict=False):
            replica.call("CLUSTER", "REPLICATE", text(master.call("CLUSTER", "MYID")))
        wait_until(lambda: _follow(first, replicas), "the replicas are known")
        yield servers


def owner(servers: Sequence[Server], key: str) -> Server:
    """Return the master that serves a key."""
    node = slots.parse(text(servers[0].call("CLUSTER", "NODES"))).find_master(key)
    return next(server for server in servers if node and node.address.endswith(f":{server.port}"))


def _joined(bus: int) -> Sequence[str]:
    return "--cluster-enabled", "yes", "--cluster-port", str(bus), "--cluster-node-timeout", "5000"


def _knows(server: Server, count: int) -> bool:
    info = str(server.call("CLUSTER", "INFO"))
    return "cluster_state:ok" in info and f"cluster_known_nodes:{count}\\r" in info


def _follow(server: Server, count: int) -> bool:
    return str(server.call("CLUSTER", "NODES")).count("slave") == count
