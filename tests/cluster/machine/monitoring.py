"""Run the Prometheus operator as a local process that only generates configuration.

Prometheus itself is Debian's. The operator also lists the kubelets for Prometheus, in a Service.
"""

import contextlib
import fcntl
import json
import urllib.request
from collections.abc import Iterator, Sequence
from pathlib import Path
from urllib.error import URLError

from tests.cluster.machine import binaries, cluster, processes
from tests.cluster.machine.places import AGENTS_KUBECONFIG

MEMBER = "monitoring"
ADDRESS = "127.0.0.1:23814"
KUBELETS = ("kube-system", "kubelet")
"""Namespace and name of the Service that lists the kubelets."""
USERS_LOCK = Path("/run/sturdis-monitoring.users")
GATE_LOCK = Path("/run/sturdis-monitoring.gate")

CATCH_ALL = {
    "apiVersion": "monitoring.coreos.com/v1",
    "kind": "Prometheus",
    "metadata": {"name": "all", "namespace": "default"},
    "spec": {"replicas": 0, "serviceMonitorSelector": {}, "serviceMonitorNamespaceSelector": {}},
}
"""Without it, a Prometheus of one test would fail `cluster.monitor` in the namespaces of others."""


@contextlib.contextmanager
def run_operator() -> Iterator[None]:
    """Share the operator with parallel tests. The first starts it, and the last stops it."""
    with USERS_LOCK.open("w") as users:
        with GATE_LOCK.open("w") as gate:
            fcntl.flock(gate, fcntl.LOCK_EX)
            fcntl.flock(users, fcntl.LOCK_SH)
            if not _is_healthy():
                start()
        try:
            yield
        finally:
            with contextlib.suppress(BlockingIOError):
                fcntl.flock(users, fcntl.LOCK_EX | fcntl.LOCK_NB)
                stop()


def apply_catch_all(excluded: Sequence[str] = ()) -> None:
    """Apply the Prometheus that selects every ServiceMonitor outside the excluded namespaces."""
    rule = {"key": "kubernetes.io/metadata.name", "operator": "NotIn", "values": list(excluded)}
    selector = {"matchExpressions": [rule]} if excluded else {}
    spec = CATCH_ALL["spec"] | {"serviceMonitorNamespaceSelector": selector}
    manifest = json.dumps(CATCH_ALL | {"spec": spec})
    cluster.kubectl("apply", "--server-side", "--filename=-", given=manifest)


def start() -> None:
    """Restart the operator and wait until it is ready.

    Raises:
        MachineError: It did not.
    """
    stop()
    built = binaries.folder(binaries.GITOPS)
    definitions = sorted((built / "crds").glob("monitoring.coreos.com_*.yaml"))
    files = [f"--filename={file}" for file in definitions]
    cluster.kubectl("apply", "--server-side", *files)
    cluster.kubectl("wait", "--for=condition=Established", *files, "--timeout=60s")
    apply_catch_all()
    processes.spawn(
        "prometheus-operator", MEMBER, built / "prometheus-operator",
        f"--web.listen-address={ADDRESS}", f"--kubelet-service={'/'.join(KUBELETS)}",
        "--kubelet-sync-period=10s", env={"KUBECONFIG": str(AGENTS_KUBECONFIG)},
    )  # fmt: skip
    processes.wait("Prometheus' operator serves", _is_healthy)


def stop() -> None:
    """Stop the operator, leaving its Kubernetes objects in place."""
    processes.kill(MEMBER)


def _is_healthy() -> bool:
    try:
        with urllib.request.urlopen(f"http://{ADDRESS}/healthz", timeout=5) as response:
            return bool(response.status == 200)
    except (URLError, OSError):
        return False
