"""A real Redis Cluster on this machine."""

import contextlib
from collections.abc import Iterator, Sequence
from pathlib import Path

from sturdis.access.local import ports
from sturdis.model import slots
from sturdis.model.replies import as_text
from sturdis.model.slots import SLOT_COUNT
from tests.support.servers import LOOPBACK, Server, start_server, wait_until

HEALTHY_SETTINGS = ("--appendonly", "yes", "--maxmemory", "64mb")


@contextlib.contextmanager
def running_cluster(
    folder: Path, program: str, masters: int = 2, replicas: int = 0
) -> Iterator[list[Server]]:
    """Run a cluster, the masters first; replica n follows master n."""
    with contextlib.ExitStack() as stack:
        buses = [ports.free_port() for _ in range(masters + replicas)]
        servers = [
            stack.enter_context(
                start_server(
                    folder / str(bus), *HEALTHY_SETTINGS, *_build_cluster_args(bus), server=program
                )
            )
            for bus in buses
        ]
        first = servers[0]
        for number, (server, bus) in enumerate(zip(servers, buses, strict=True)):
            if number < masters:
                begin, end = (SLOT_COUNT * n // masters for n in (number, number + 1))
                server.call("CLUSTER", "ADDSLOTSRANGE", begin, end - 1)
            if number:
                first.call("CLUSTER", "MEET", LOOPBACK, server.port, bus)
        wait_until(
            lambda: all(_has_joined(server, len(servers)) for server in servers), "a cluster"
        )
        for master, replica in zip(servers, servers[masters:], strict=False):
            replica.call("CLUSTER", "REPLICATE", as_text(master.call("CLUSTER", "MYID")))
        wait_until(lambda: _has_replicas(first, replicas), "the replicas are known")
        yield servers


def find_key_owner(servers: Sequence[Server], key: str) -> Server:
    """Return the master that serves a key."""
    node = slots.parse(as_text(servers[0].call("CLUSTER", "NODES"))).find_master(key)
    return next(server for server in servers if node and node.address.endswith(f":{server.port}"))


def _build_cluster_args(bus: int) -> Sequence[str]:
    return "--cluster-enabled", "yes", "--cluster-port", str(bus), "--cluster-node-timeout", "5000"


def _has_joined(server: Server, count: int) -> bool:
    info = str(server.call("CLUSTER", "INFO"))
    return "cluster_state:ok" in info and f"cluster_known_nodes:{count}\\r" in info


def _has_replicas(server: Server, count: int) -> bool:
    return str(server.call("CLUSTER", "NODES")).count("slave") == count
