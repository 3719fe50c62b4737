"""How `doctor` diagnoses an unresponsive node and handles `--node-is-off`."""

import re
import subprocess
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from tests.cluster import deployments
from tests.cluster.clusters import Cluster
from tests.cluster.deployments import POD, RunningDeployment
from tests.cluster.diagnosed import doctor, find_kubelet_pid, find_server_pid, redis
from tests.cluster.machine import processes
from tests.cluster.machine.places import LIMITED
from tests.cluster.node_faults import (
    Machine,
    get_node_name,
    suspend_process,
    use_crash_pool,
    wait_until_unreachable,
)
from tests.support.running import error_code

OUT_OF_SERVICE = "node.kubernetes.io/out-of-service"
WRITES = 200

pytestmark = [pytest.mark.usefixtures("machine"), pytest.mark.xdist_group("crashes")]


@pytest.fixture(scope="module")
def cluster(cluster: Cluster) -> Cluster:
    return use_crash_pool(cluster)


@pytest.fixture
def deployed(cluster: Cluster, tmp_path: Path) -> Iterator[RunningDeployment]:
    with deployments.temporary_deployment(cluster, tmp_path) as deployment:
        yield deployment


def get_pod_uid(deployed: RunningDeployment) -> str:
    return str(deployed.get("pod", POD)["metadata"]["uid"])


def taints(cluster: Cluster, node: str) -> set[str]:
    return {taint["key"] for taint in cluster.get("node", node)["spec"].get("taints", ())}


@pytest.mark.thorough
def test_healthy_missing_or_unrelated_node_cannot_be_declared_off(cluster, deployed):
    here = get_node_name(deployed)
    for node, message in ((here, "is not powered off"), ("node9", "no node named node9")):
        result = deployed.sturdis("doctor", "--node-is-off", node, "--yes")
        assert result.returncode == 18
        assert error_code(result) == "cluster.node"
        assert message in result.stderr
    assert "did you mean node" in deployed.sturdis("doctor", "--node-is-off", "node9").stderr
    back = deployed.sturdis("doctor", "--node-returned", here)
    assert back.stdout == f"Nothing to change: node {here} is not marked as powered off\n"
    assert OUT_OF_SERVICE not in taints(cluster, here)


def test_node_with_a_dead_kubelet_is_not_considered_off(cluster, deployed):
    node = get_node_name(deployed)
    before = get_pod_uid(deployed)
    with suspend_process(find_kubelet_pid(node)):
        wait_until_unreachable(cluster, node)
        finding = doctor(deployed).find("node.kubelet")
        assert "still responds" in finding["what"]
        result = deployed.sturdis("doctor", "--node-is-off", node, "--yes")
        assert result.returncode == 18
        assert error_code(result) == "cluster.node"
        assert "responds through the API server" in result.stderr
    cluster.kubectl("wait", f"node/{node}", "--for=condition=Ready", "--timeout=90s")
    assert get_pod_uid(deployed) == before
    assert OUT_OF_SERVICE not in taints(cluster, node)


@pytest.mark.thorough
def test_two_servers_on_one_volume_lose_acknowledged_writes(
    cluster: Cluster,
    deployed: RunningDeployment,
    machine: Machine,
    report_metrics: Callable[[str], None],
) -> None:
    """The danger that the word of a person is there for, made on purpose."""
    node = get_node_name(deployed)
    before = get_pod_uid(deployed)
    old = find_server_pid(deployed)
    machine.cut(node)
    wait_until_unreachable(cluster, node)
    assert_needs_confirmation(deployed, node)
    assert get_pod_uid(deployed) == before
    assert OUT_OF_SERVICE not in taints(cluster, node)

    result = deployed.sturdis("doctor", "--node-is-off", node, "--yes")  # which is not true
    assert result.returncode == 0, result.stdout + result.stderr
    assert get_node_name(deployed) != node
    assert Path(f"/proc/{old}").exists(), "the server on the node that was cut off runs on"
    assert_split_brain_loss(deployed, old, report_metrics)

    machine.power_on(node)
    processes.wait("the old server ends", lambda: not Path(f"/proc/{old}").exists())
    assert doctor(deployed).find("node.returned")["do"].endswith(f"--node-returned {node}")
    back = deployed.sturdis("doctor", "--node-returned", node)
    assert back.returncode == 0, back.stderr
    assert OUT_OF_SERVICE not in taints(cluster, node), back.stderr
    assert Path(f"/proc/{find_server_pid(deployed)}").exists(), "and it is the only one"


def assert_needs_confirmation(deployed: RunningDeployment, node: str) -> None:
    """A node that may be off or partitioned is reported, but not changed."""
    finding = doctor(deployed).find("node.silent")
    assert finding["what"] == f"node {node} has stopped reporting, and pod {POD} is stuck on it"
    volume = deployed.get("pvc", f"data-{POD}")["spec"]["volumeName"]
    assert re.match(r"not ready for .* \(since 2", finding["seen"])
    assert f"volume {volume}" in finding["seen"].lower()
    assert "its server is still writing" in finding["why"]
    for phrase in ("power", "IPMI", "console", f"--node-is-off {node}", "fix its network instead"):
        assert phrase in finding["do"]
    unconfirmed = deployed.sturdis("doctor", "--node-is-off", node)
    assert unconfirmed.returncode == 2
    assert "error[usage.not_agreed]" in unconfirmed.stderr
    assert "Only you can confirm that the node is powered off." in unconfirmed.stderr
    deployments.grant(deployed.cluster, deployed.namespace, LIMITED, {"pods": ["get"]})
    few = deployed.sturdis("doctor", "--node-is-off", node, "--yes", context=LIMITED)
    assert few.returncode == 18
    assert error_code(few) == "cluster.forbidden"


def assert_split_brain_loss(
    deployed: RunningDeployment, old: int, tell: Callable[[str], None]
) -> None:
    """Have both servers acknowledge and fsync writes, and tell what a restart finds of them."""
    by_old = write_keys("old:1", run_on_node, old)
    by_new = write_keys("new:1", run_in_pod, deployed)
    rewrite(run_in_pod, deployed)
    by_old |= write_keys("old:2", run_on_node, old)
    left = restart_and_list_keys(deployed)
    tell(
        f"two writers, the new one rewrites: of {len(by_old)} writes that the old one "
        f"acknowledged and fsynced {len(by_old - left)} are lost, and {len(by_new - left)} of "
        f"{len(by_new)} of the new one's"
    )
    assert not by_old & left
    by_new |= write_keys("new:2", run_in_pod, deployed)
    rewrite(run_on_node, old)
    left = restart_and_list_keys(deployed)
    tell(
        f"two writers, then the old one rewrites: {len(by_new - left)} of {len(by_new)} of the new "
        f"one's are lost, and {len(by_old & left)} of the old one's are back"
    )
    assert by_new - left


def run_in_pod(deployed: RunningDeployment, *args: str) -> str:
    return deployed.kubectl("exec", POD, "-c", "redis", "--", *args)


def run_on_node(pid: int, *args: str) -> str:
    """Run a program in the container of a process that the API server does not reach."""
    enter = ("nsenter", "--target", str(pid), "--net", "--mount")
    return subprocess.run([*enter, *args], capture_output=True, text=True, check=True).stdout


def write_keys(prefix: str, run: Callable[..., str], where: object) -> set[str]:
    """Give the keys that were written one by one, each acknowledged, all on the disk."""
    names = [f"{prefix}:{number}" for number in range(WRITES)]
    sets = f"for i in $(seq 0 {WRITES - 1}); do echo set {prefix}:$i x; done"
    lines = f"({sets}; echo waitaof 1 0 10000) | redis-cli"  # it covers its own connection only
    assert run(where, "sh", "-c", lines).split()[:-1] == ["OK"] * WRITES + ["1"]
    return set(names)


def rewrite(run: Callable[..., str], where: object) -> None:
    over = "redis-cli info persistence | grep -q '^aof_rewrite_in_progress:0'"
    run(where, "sh", "-c", f"redis-cli bgrewriteaof; until {over}; do :; done")
    assert "aof_last_bgrewrite_status:ok" in run(where, "redis-cli", "info", "persistence")


def restart_and_list_keys(deployed: RunningDeployment) -> set[str]:
    """Restart the server that clients reach, and give the keys that it has."""
    deployed.delete_pods(POD)
    deployed.cluster.wait_ready(deployed.namespace, POD)
    return set(redis(deployed, "--scan").split())
