"""etcd, API server, controllers and scheduler, as processes of this machine."""

import json
import subprocess
from pathlib import Path

from tests.cluster.machine import credentials, processes
from tests.cluster.machine.places import (
    AGENTS_KUBECONFIG,
    BRIDGE,
    GATEWAY,
    KUBECTL,
    POOL_LABEL,
    SERVICES,
    STABLE_POOL,
    STATE,
    TRIXIE,
)

IP_FORWARD_PATH = Path("/proc/sys/net/ipv4/ip_forward")
SAVED_IP_FORWARD_PATH = STATE / "ip_forward"
"""Stores the host's original IP forwarding setting."""
BRIDGE_MAC = "02:00:0a:c9:00:01"
"""Without a fixed MAC, the bridge adopts the lowest address of its ports, and existing nodes keep
using the old address for 50 seconds."""
ETCD = "http://127.0.0.1:23790"
ETCD_PEER = "http://127.0.0.1:23800"
GRACE_SECONDS = 10
"""How long before an unresponsive node is NotReady. The 50s default would slow tests."""
ADMISSION = STATE / "admission.json"


def start(binaries: Path) -> None:
    """Start the control plane and wait until the API server is ready."""
    _make_bridge()
    _start_etcd()
    _start_api_server(binaries)
    processes.wait("the API server serves", is_ready)
    key = credentials.FOLDER / "sa.key"
    _spawn(
        binaries, "kube-controller-manager", f"--kubeconfig={AGENTS_KUBECONFIG}",
        f"--service-account-private-key-file={key}", f"--root-ca-file={credentials.CA}",
        "--use-service-account-credentials=true", "--leader-elect=false", "--secure-port=0",
        f"--node-monitor-grace-period={GRACE_SECONDS}s", "--node-monitor-period=1s",
    )  # fmt: skip
    _spawn(
        binaries, "kube-scheduler", f"--kubeconfig={AGENTS_KUBECONFIG}",
        "--leader-elect=false", "--secure-port=0",
    )  # fmt: skip


def is_ready() -> bool:
    """Whether the API server is ready."""
    result = subprocess.run(
        [KUBECTL, f"--kubeconfig={AGENTS_KUBECONFIG}", "get", "--raw", "/readyz",
         "--request-timeout=5s"],
        capture_output=True, check=False,
    )  # fmt: skip
    return result.stdout.strip() == b"ok"


def remove_bridge() -> None:
    """Remove the bridge and its routes, and restore the IP forwarding setting."""
    subprocess.run(["ip", "link", "del", BRIDGE], capture_output=True, check=False)
    if SAVED_IP_FORWARD_PATH.exists():
        IP_FORWARD_PATH.write_text(SAVED_IP_FORWARD_PATH.read_text())


def _make_bridge() -> None:
    SAVED_IP_FORWARD_PATH.write_text(IP_FORWARD_PATH.read_text())
    IP_FORWARD_PATH.write_text("1")
    processes.run("ip", "link", "add", BRIDGE, "address", BRIDGE_MAC, "type", "bridge")
    processes.run("ip", "address", "add", f"{GATEWAY}/24", "dev", BRIDGE)
    processes.run("ip", "link", "set", BRIDGE, "up")


def _start_etcd() -> None:
    _spawn(
        TRIXIE / "bin", "etcd",
        "--data-dir", STATE / "etcd", "--unsafe-no-fsync", "--log-level", "error",
        "--listen-client-urls", ETCD, "--advertise-client-urls", ETCD,
        "--listen-peer-urls", ETCD_PEER, "--initial-advertise-peer-urls", ETCD_PEER,
        "--initial-cluster", f"default={ETCD_PEER}",
    )  # fmt: skip


def _start_api_server(binaries: Path) -> None:
    folder = credentials.FOLDER
    ADMISSION.write_text(json.dumps(_build_admission_config()))
    _spawn(
        binaries, "kube-apiserver", f"--etcd-servers={ETCD}",
        f"--bind-address={GATEWAY}", f"--advertise-address={GATEWAY}", "--secure-port=6443",
        f"--tls-cert-file={folder}/api.crt", f"--tls-private-key-file={folder}/api.key",
        f"--token-auth-file={credentials.TOKENS}", "--authorization-mode=RBAC",
        f"--service-account-key-file={folder}/sa.pub",
        f"--service-account-signing-key-file={folder}/sa.key",
        "--service-account-issuer=https://kubernetes.default.svc",
        f"--service-cluster-ip-range={SERVICES}",
        "--enable-priority-and-fairness=false",
        "--kubelet-preferred-address-types=InternalIP",
        "--enable-admission-plugins=PodNodeSelector",
        f"--admission-control-config-file={ADMISSION}",
    )  # fmt: skip


def _build_admission_config() -> dict[str, object]:
    """Return an admission config that schedules pods on stable nodes by default."""
    selectors = {"clusterDefaultNodeSelector": f"{POOL_LABEL}={STABLE_POOL}"}
    return {
        "apiVersion": "apiserver.config.k8s.io/v1",
        "kind": "AdmissionConfiguration",
        "plugins": [
            {
                "name": "PodNodeSelector",
                "configuration": {"podNodeSelectorPluginConfig": selectors},
            }
        ],
    }


def _spawn(binaries: Path, name: str, *options: str | Path) -> None:
    processes.spawn(name, processes.CONTROL, binaries / name, *options)
