"""Crashing, freezing and disconnecting the nodes of the test cluster."""

import contextlib
import os
import signal
from collections.abc import Iterator
from dataclasses import replace

import pytest

from tests.cluster.clusters import NODE_SELECTOR, Cluster
from tests.cluster.deployments import POD, RunningDeployment
from tests.cluster.machine import cluster as machines
from tests.cluster.machine.places import CRASH_POOL, NODES, Node

UNKNOWN = "--for=condition=Ready=Unknown"


def allow_all_nodes(cluster, namespace):
    cluster.kubectl("annotate", "--overwrite", "namespace", namespace, f"{NODE_SELECTOR}=")


def get_node_name(deployed: RunningDeployment) -> str:
    return str(deployed.get("pod", POD)["spec"]["nodeName"])


def wait_until_unreachable(cluster: Cluster, node: str) -> None:
    """Wait until the API server marks the node as unreachable."""
    cluster.kubectl("wait", f"node/{node}", UNKNOWN, "--timeout=90s")


@contextlib.contextmanager
def suspend_process(pid: int) -> Iterator[None]:
    os.kill(pid, signal.SIGSTOP)
    try:
        yield
    finally:
        os.kill(pid, signal.SIGCONT)


def use_crash_pool(cluster: Cluster) -> Cluster:
    """Return the cluster with new namespaces on nodes that no other test uses meanwhile."""
    if not cluster.node_faults:
        pytest.skip(f"the nodes of {cluster.context} are not ours to crash")
    return replace(cluster, pool=CRASH_POOL)


class Machine:
    """Injects faults into nodes by name, blocking until each takes effect."""

    def __init__(self) -> None:
        self.disturbed: list[Node] = []

    def watch(self, name: str) -> None:
        """Register a node for recovery when other code injects the fault."""
        self._disturb(name)

    def crash(self, name: str) -> None:
        """Power off."""
        machines.crash_node(self._disturb(name))

    def cut(self, name: str) -> None:
        """Disconnect the node, leaving its processes running."""
        machines.disconnect_node(self._disturb(name))

    def power_on(self, name: str) -> None:
        """Restart or reconnect the node, keeping its out-of-service taint."""
        machines.power_on(self._disturb(name))

    def bring_back(self, name: str) -> None:
        """Restart or reconnect the node, and wait until it is ready."""
        node = self._disturb(name)
        machines.recover_node(node)
        self.disturbed = [other for other in self.disturbed if other != node]

    def _disturb(self, name: str) -> Node:
        (node,) = (node for node in NODES if node.name == name)
        self.disturbed.append(node)
        return node
