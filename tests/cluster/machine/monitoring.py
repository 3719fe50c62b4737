"""Run the Prometheus operator as a local process that only generates configuration.

Prometheus itself is Debian's. The operator also lists the kubelets for Prometheus, in a Service.
"""

import json
import urllib.request
from urllib.error import URLError

from tests.cluster.machine import binaries, cluster, processes
from tests.cluster.machine.places import AGENTS_KUBECONFIG

MEMBER = "monitoring"
ADDRESS = "127.0.0.1:23814"
KUBELETS = ("kube-system", "kubelet")
"""Namespace and name of the Service that lists the kubelets."""

CATCH_ALL = {
    "apiVersion": "monitoring.coreos.com/v1",
    "kind": "Prometheus",
    "metadata": {"name": "all", "namespace": "default"},
    "spec": {"replicas": 0, "serviceMonitorSelector": {}, "serviceMonitorNamespaceSelector": {}},
}
"""Without it, a Prometheus of one test would fail `cluster.monitor` in the namespaces of others."""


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
    cluster.kubectl("apply", "--server-side", "--filename=-", given=json.dumps(CATCH_ALL))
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
