"""Paths, network addresses and errors of the test cluster."""

import hashlib
import os
from collections.abc import Iterable
from dataclasses import dataclass
from pathlib import Path

ROOT = Path(__file__).parents[3]
MODULES = ROOT / "tests/cluster/modules"
SPEC = ROOT / "tests/cluster/sturdis.yaml"
"""The default config file exported by `make cluster-env`."""

HOOKS = ROOT / "tests/cluster/hooks.yaml"
"""The hooks that drills use to inject node faults."""

HOME_CACHE = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache") / "sturdis"
CACHE = HOME_CACHE / "cluster"
"""Cached build artifacts: `bin/KEY`, `images/KEY.tar` and `crds/KEY`."""
TRIXIE = HOME_CACHE / "trixie"
"""Where scripts/trixie-packages unpacks; read before the tests get a home of their own."""

STATE = Path("/var/lib/sturdis-cluster")
"""The cluster's state directory. Kept short, as socket paths allow only 107 characters."""
LOGS = STATE / "log"
VOLUMES = STATE / "volumes"
KUBECONFIG = STATE / "kubeconfig"
"""The kubeconfig with the `test` and `limited` contexts, readable only by its owner."""
AGENTS_KUBECONFIG = STATE / "pki/agents.kubeconfig"
"""A separate kubeconfig, so that `kubectl config use-context` cannot affect components."""
READY_MARKER = STATE / "up"
"""Created once the cluster is ready. Contains the path of the running binaries."""
COMMANDS = STATE / "path"
"""Put on PATH by `make cluster-env`: kubectl and sturdis alone."""
KUBECTL = COMMANDS / "kubectl"
"""A fixed path, because drill hooks run with a different home directory."""

BRIDGE = "sturdis0"
GATEWAY = "10.201.0.1"
SERVER = f"https://{GATEWAY}:6443"
PODS = "10.202.0.0/16"
SERVICES = "10.203.0.0/16"
KUBERNETES_SERVICE = "10.203.0.1"
DNS = "10.203.0.10"

POOL_LABEL = "cluster.test/pool"
"""The label that separates stable nodes from the nodes that tests may crash."""
STABLE_POOL = "steady"
CRASH_POOL = "crashed"

CONTEXT = "test"
LIMITED = "limited"
"""A user and context with no permissions except those granted by a test."""


class MachineError(Exception):
    """A test cluster error with a cause and a suggested fix."""

    def __init__(self, what: str, *, why: str, do: str) -> None:
        super().__init__(f"error: {what}\nwhy:   {why}\ndo:    {do}")


@dataclass(frozen=True)
class Node:
    """A node: network namespace, link to the bridge, address, and the range of its pods."""

    number: int

    @property
    def name(self) -> str:
        return f"node{self.number}"

    @property
    def namespace(self) -> str:
        """Network namespace, and the cgroup that all its pods are in."""
        return f"sturdis-{self.name}"

    @property
    def link(self) -> str:
        """The bridge-side interface name, which is limited to 15 characters."""
        return f"sturdis-{self.number}"

    @property
    def address(self) -> str:
        return f"10.201.0.{10 + self.number}"

    @property
    def pods(self) -> str:
        return f"10.202.{self.number}.0/24"

    @property
    def folder(self) -> Path:
        return STATE / self.name

    @property
    def pool(self) -> str:
        return STABLE_POOL if self.number in {1, 2} else CRASH_POOL


NODES = tuple(Node(number) for number in (1, 2, 3, 4))


def get_node(name: str) -> Node:
    """Return the node with the given name.

    Raises:
        MachineError: There is none.
    """
    for node in NODES:
        if node.name == name:
            return node
    names = ", ".join(node.name for node in NODES)
    raise MachineError(f"no node {name!r}", why=f"the nodes are {names}", do="name one of them")


def compute_cache_key(parts: Iterable[bytes]) -> str:
    """Return a cache key derived from `parts`."""
    made_from = hashlib.sha256()
    for part in parts:
        made_from.update(hashlib.sha256(part).digest())
    return made_from.hexdigest()[:16]
