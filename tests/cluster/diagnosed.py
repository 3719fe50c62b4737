"""Helpers for running `sturdis doctor` on a cluster deployment."""

import json
import shutil
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from tests.cluster.deployments import POD, RunningDeployment
from tests.cluster.machine import processes
from tests.cluster.machine.places import NODES, STABLE_POOL, VOLUMES

SLOW_DISK_FINDINGS = {"persistence.fsync", "disk.slow"}
"""Findings that can appear in any test on a busy machine."""


UNRELATED_FINDINGS = {"node.returned"}
"""Findings caused by node tests that run concurrently."""


@dataclass(frozen=True)
class DoctorResult:
    """The result of a `doctor` run."""

    status: int
    findings: tuple[dict[str, str], ...]
    unseen: tuple[str, ...]
    output: str
    """The combined stdout and stderr."""

    @property
    def ids(self) -> set[str]:
        return (
            {finding["id"] for finding in self.findings} - SLOW_DISK_FINDINGS - UNRELATED_FINDINGS
        )

    def find(self, name: str) -> dict[str, str]:
        """Return the finding with the given ID, asserting that it exists."""
        matches = [finding for finding in self.findings if finding["id"] == name]
        assert matches, f"no {name} in {self.output}"
        return matches[0]


def doctor(deployed: RunningDeployment, *args: str, **kwargs: Any) -> DoctorResult:
    """Run `doctor` on the deployment and return its findings."""
    result = deployed.sturdis("doctor", "--json", *args, **kwargs)
    assert result.returncode in {0, 1, 3}, result.stdout + result.stderr
    report = json.loads(result.stdout)
    return DoctorResult(
        result.returncode,
        tuple(report["findings"]),
        tuple(report["unseen"]),
        result.stdout + result.stderr,
    )


def redis(deployed: RunningDeployment, *args: str) -> str:
    """Send a command from the server's own container."""
    command = ("exec", POD, "-c", "redis", "--", "redis-cli", "--no-auth-warning", *args)
    return deployed.kubectl(*command).strip()


def wait_for_restarts(deployed: RunningDeployment, times: int) -> None:
    """Wait until the Redis container has restarted the given number of times."""
    count = "{.status.containerStatuses[?(@.name=='redis')].restartCount}"
    deployed.kubectl("wait", f"pod/{POD}", f"--for=jsonpath={count}={times}", "--timeout=120s")


def scale(deployed: RunningDeployment, replicas: int) -> None:
    """Scale the StatefulSet and wait until its pod is deleted or ready."""
    deployed.kubectl("scale", "statefulset", "redis", f"--replicas={replicas}")
    if replicas:
        deployed.cluster.wait_ready(deployed.namespace, POD)
    else:
        deployed.kubectl("wait", f"pod/{POD}", "--for=delete", "--timeout=60s")


def get_volume_path(deployed: RunningDeployment) -> Path:
    """Return the host path of the pod's volume on the local cluster."""
    name = deployed.get("pvc", f"data-{POD}")["spec"]["volumeName"]
    return VOLUMES / str(name)


def find_server_pid(deployed: RunningDeployment) -> int:
    """Return the PID of the Redis server on the local cluster."""
    uid = deployed.get("pod", POD)["metadata"]["uid"]
    (pid,) = [pid for pid in _iter_server_pids() if uid in Path(f"/proc/{pid}/cgroup").read_text()]
    return pid


def _iter_server_pids() -> Iterator[int]:
    for folder in Path("/proc").glob("[0-9]*"):
        with suppress(OSError):  # the process has exited
            if (folder / "comm").read_text().strip() == "redis-server":
                yield int(folder.name)


@contextmanager
def small_disk(folder: Path, size: str) -> Iterator[None]:
    """Mount a tmpfs of the given size on every stable node."""
    steady = (node.name for node in NODES if node.pool == STABLE_POOL)
    entered = [("nsenter", "--mount", "--target", str(find_kubelet_pid(name))) for name in steady]
    try:
        for enter in entered:
            mount = ("mount", "-t", "tmpfs", "-o", f"size={size}", "test", str(folder))
            subprocess.run([*enter, *mount], check=True)
        yield
    finally:
        for enter in entered:
            unmount = ("umount", "--lazy", str(folder))
            subprocess.run([*enter, *unmount], capture_output=True, check=False)
        shutil.rmtree(folder, ignore_errors=True)


def find_kubelet_pid(node: str) -> int:
    """Return the PID of a local node's kubelet."""
    (pid,) = [
        pid for pid in processes.iter_member_pids(node) if _read_process_name(pid) == "kubelet"
    ]
    return pid


def _read_process_name(pid: int) -> str:
    """Return the name of a process, or an empty string if it has exited."""
    with suppress(OSError):
        return Path(f"/proc/{pid}/comm").read_text().strip()
    return ""
