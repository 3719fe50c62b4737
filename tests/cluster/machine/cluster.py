"""Start and stop the test cluster, and inject node faults."""

import contextlib
import fcntl
import json
import shutil
import sys
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from datetime import UTC, datetime
from functools import partial
from pathlib import Path

from tests.cluster.machine import (
    binaries,
    control_plane,
    credentials,
    images,
    kernel,
    longhorn,
    needs,
    nodes,
    processes,
)
from tests.cluster.machine.places import (
    AGENTS_KUBECONFIG,
    COMMANDS,
    KUBECTL,
    LOGS,
    NODES,
    READY_MARKER,
    ROOT,
    STATE,
    TRIXIE,
    VOLUMES,
    MachineError,
    Node,
)

LOCK = Path("/run/sturdis-cluster.lock")
MANIFESTS = Path(__file__).with_name("manifests")
TIMEOUT = "--timeout=180s"


def is_up() -> bool:
    """Whether the cluster was brought up and its API server answers."""
    return READY_MARKER.exists() and control_plane.is_ready()


def kubectl(*args: str | Path, given: str | None = None) -> str:
    """Run kubectl as the cluster administrator and return its output."""
    return processes.run(KUBECTL, f"--kubeconfig={AGENTS_KUBECONFIG}", *args, given=given)


def up(say: Callable[[str], None]) -> None:
    """Start any stopped components, and wait until all nodes and DNS are ready.

    Raises:
        MachineError: Something is missing, was not built or did not start.
    """
    needs.check()
    with _lock_cluster():
        built = binaries.build(say)
        archives = images.make(say, built)
        if is_up() and READY_MARKER.read_text() == str(built):
            nodes.load_new(archives)
        else:
            _clear()
            _start(built, archives)
        for node in NODES:
            _revive(node, built)
        reset_node_down_policy()
        kubectl("rollout", "status", "-n", "kube-system", "daemonset/coredns", TIMEOUT)
        READY_MARKER.write_text(str(built))


def reset_node_down_policy() -> None:
    """Reset Longhorn's node-down policy to its default, which is to do nothing."""
    setting = {
        "apiVersion": "longhorn.io/v1beta2",
        "kind": "Setting",
        "metadata": {"name": longhorn.POLICY, "namespace": longhorn.NAMESPACE},
        "value": longhorn.DO_NOTHING,
    }
    kubectl("apply", "--server-side", "--force-conflicts", "-f", "-", given=json.dumps(setting))


def down() -> None:
    """Stop and remove the cluster, keeping the cache."""
    needs.check_root()
    with _lock_cluster():
        _clear()


def crash_node(node: Node) -> None:
    """Kill a node's processes and disconnect it without notifying the API server."""
    _check_up()
    nodes.crash(node)


def recover_node(node: Node) -> None:
    """Restart or reconnect a node, and wait until it is ready."""
    _check_up()
    _revive(node, Path(READY_MARKER.read_text()))


def power_on(node: Node) -> None:
    """Restart or reconnect a node without removing its out-of-service taint."""
    _check_up()
    _ensure_running(node, Path(READY_MARKER.read_text()))


def disconnect_node(node: Node) -> None:
    """Disconnect a node from the network, leaving its processes running."""
    _check_up()
    nodes.disconnect(node)


def _start(built: Path, archives: list[Path]) -> None:
    for folder in (STATE, LOGS, VOLUMES, COMMANDS):
        folder.mkdir(exist_ok=True)
    STATE.chmod(0o711)
    kernel.save_settings()
    credentials.make()
    KUBECTL.symlink_to(TRIXIE / "bin/kubectl")
    (COMMANDS / "sturdis").symlink_to(ROOT / ".venv/bin/sturdis")
    with ThreadPoolExecutor() as beside:
        prepared = beside.submit(nodes.prepare, archives)
        control_plane.start(built)
        prepared.result()
    for node in NODES:
        nodes.start(node, built)
    for part in ("claims", "volumes", "pods"):
        command = (sys.executable, "-m", "tests.cluster.machine.longhorn", part)
        env = {"PYTHONPATH": str(ROOT)}
        processes.spawn(f"longhorn-{part}", processes.CONTROL, *command, env=env)
    for manifests in (MANIFESTS, built / "crds"):
        kubectl("apply", "--server-side", "-f", manifests)
    kubectl("wait", "crd/settings.longhorn.io", "--for=condition=Established", TIMEOUT)


def _revive(node: Node, built: Path) -> None:
    """Restart or reconnect a node, and wait until it is schedulable."""
    _ensure_running(node, built)
    with contextlib.suppress(MachineError):  # it has no such taint
        kubectl("taint", "node", node.name, "node.kubernetes.io/out-of-service-")
    # The controllers remove their own taints once the node is ready.
    processes.wait(f"{node.name} takes pods", partial(_is_schedulable, node))


def _ensure_running(node: Node, built: Path) -> None:
    """Restart or reconnect a node, and wait until it is ready."""
    began = datetime.now(UTC)
    nodes.reconnect(node)
    if not nodes.is_running(node):
        nodes.start(node, built)
        # The node status on the API server is stale after a crash.
        processes.wait(f"{node.name} tells that it lives", partial(_has_renewed_lease, node, began))
    kubectl("wait", f"node/{node.name}", "--for=create", TIMEOUT)
    processes.wait(f"{node.name} has its images", partial(nodes.has_images, node))
    kubectl("wait", f"node/{node.name}", "--for=condition=Ready", TIMEOUT)


def _has_renewed_lease(node: Node, since: datetime) -> bool:
    """Whether the node has renewed its lease since that time."""
    renewed = kubectl(
        "get", "lease", "-n", "kube-node-lease", node.name, "--ignore-not-found",
        "--output=jsonpath={.spec.renewTime}",
    )  # fmt: skip
    return bool(renewed) and datetime.fromisoformat(renewed) > since


def _is_schedulable(node: Node) -> bool:
    return not kubectl("get", "node", node.name, "--output=jsonpath={.spec.taints}")


def _clear() -> None:
    READY_MARKER.unlink(missing_ok=True)
    processes.kill()
    for node in NODES:
        nodes.remove(node)
    control_plane.remove_bridge()
    kernel.restore_settings()
    shutil.rmtree(STATE, ignore_errors=True)


def _check_up() -> None:
    if not is_up():
        raise MachineError("no cluster runs here", why=f"no {READY_MARKER}", do="make cluster")


@contextlib.contextmanager
def _lock_cluster() -> Iterator[None]:
    with LOCK.open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        yield
