"""One server loses its node, and nobody acts. Longhorn is the stand-in of machine/longhorn.py."""

import contextlib
import re
import time

import pytest

from sturdis.health.doctor.rules.clients.workers import MAX_RECONNECT_SECONDS
from tests.cluster.applying import ApplyRunner, extract_commands, run_in_shell
from tests.cluster.deployments import POD, RunningDeployment
from tests.cluster.diagnosed import doctor, redis
from tests.cluster.machine import cluster as machines
from tests.cluster.machine import places
from tests.cluster.machine.images import STURDIS
from tests.cluster.node_faults import allow_all_nodes, get_node_name, wait_until_unreachable
from tests.cluster.plain_client import PlainClient
from tests.support.buckets import BUCKET
from tests.support.servers import wait_until

pytestmark = [pytest.mark.usefixtures("machine"), pytest.mark.xdist_group("crashes")]

CHECK = "cluster.lost_node"
CRASHED, STEADY = ({places.POOL_LABEL: pool} for pool in (places.CRASH_POOL, places.STABLE_POOL))
UNATTENDED = {"pod": {"nodeSelector": CRASHED, "lostNodeSeconds": 5}, "proxy": {"everyNode": True}}
GOAL_SECONDS = 120


def deploy(cluster, namespace, folder, **keys):
    allow_all_nodes(cluster, namespace)
    applying = ApplyRunner(cluster, namespace, folder)
    file = applying.spec(**keys)
    assert applying.apply()["serves"]
    return RunningDeployment(cluster, namespace, file)


@contextlib.contextmanager
def moved_by_longhorn(deployed):
    """Change the policy as `verify` advises; the other tests of nodes need its default."""
    check = deployed.verify("--read-only").checks[CHECK]
    assert check["verdict"] == "fail"
    assert check["seen"].split()[-1] == "do-nothing"
    (command,) = extract_commands(check["do"])
    assert "whole cluster" in check["do"].partition(command)[0]
    try:
        result = run_in_shell(command, deployed.file.parent)
        assert result.returncode == 0, result.stderr
        yield
    finally:
        machines.reset_node_down_policy()


@pytest.mark.thorough
def test_plain_client_resumes_within_two_minutes_without_loss(
    cluster, machine, namespace, tmp_path, report_metrics
):
    deployed = deploy(cluster, namespace, tmp_path, **UNATTENDED)
    client = PlainClient(cluster, namespace)
    client.start(nodeSelector=STEADY)
    with moved_by_longhorn(deployed):
        node = get_node_name(deployed)
        started_at = time.time()
        machine.crash(node)
        client.wait_flowing(time.time(), seconds=2 * GOAL_SECONDS)
    gap = client.longest_gap(started_at)
    missing = client.lost(POD)
    report_metrics(
        f"one server, its node crashes, nobody acts: gap {gap:.0f}s, {len(missing)} jobs lost"
    )
    assert get_node_name(deployed) != node
    assert gap < GOAL_SECONDS
    assert not missing


@pytest.mark.thorough
def test_partitioned_node_loses_jobs_of_local_clients(
    cluster, machine, namespace, tmp_path, report_metrics
):
    """A client beside the old server goes on adding jobs, which the new server never reads."""
    deployed = deploy(cluster, namespace, tmp_path, **UNATTENDED)
    node = get_node_name(deployed)
    outside = PlainClient(cluster, namespace)
    beside = PlainClient(cluster, namespace, "beside")
    outside.start(nodeSelector=STEADY)
    beside.start(nodeName=node, tolerations=[{"operator": "Exists"}])
    with moved_by_longhorn(deployed):
        assert deployed.verify("--read-only").verdict(CHECK) == "pass"
        started_at = time.time()
        machine.cut(node)
        outside.wait_flowing(time.time(), seconds=2 * GOAL_SECONDS)
        moved = time.time()
        wait_until(lambda: max(outside.events("added").values()) > moved + 30, "load", every=2)
        machine.bring_back(node)
        healed = time.time()
        beside.wait_flowing(healed + 60, seconds=2 * GOAL_SECONDS)
    added = beside.events("added")
    missing = beside.lost(POD)
    meanwhile = sum(started_at < timestamp < healed for timestamp in added.values())
    report_metrics(
        f"one server, its node is cut off for {healed - started_at:.0f}s: "
        "a client elsewhere waited "
        f"{outside.longest_gap(started_at):.0f}s and lost {len(outside.lost(POD))} jobs; "
        "one on that "
        f"node added {meanwhile} meanwhile and lost {len(missing)}"
    )
    assert missing, "two servers acknowledged jobs"
    deployed.delete_pods(POD)
    started = cluster.try_kubectl(
        "-n", namespace, "wait", f"pod/{POD}", "--for=condition=Ready", "--timeout=60s"
    )
    if started.returncode:
        report_metrics(
            f"at the next restart: {deployed.kubectl('logs', POD, '-c', 'redis', '--tail=6')}"
        )
    else:
        gone = len(outside.lost(POD)), len(beside.lost(POD))
        report_metrics(f"after the next restart, they lack {gone[0]} and {gone[1]}")


@pytest.mark.thorough
def test_doctor_reports_clients_that_hang_on_a_lost_node(cluster, machine, namespace, tmp_path):
    deployed = deploy(cluster, namespace, tmp_path, pod={"nodeSelector": CRASHED})
    PlainClient(cluster, namespace).start(nodeSelector=STEADY)
    node = get_node_name(deployed)
    machine.crash(node)
    wait_until_unreachable(cluster, node)
    moved = deployed.sturdis("doctor", "--node-is-off", node, "--yes")
    assert "Restart the workers and producers" in moved.stdout, moved.stdout + moved.stderr
    for _run in range(2):  # while workers might still reconnect, and afterwards
        diagnosed = doctor(deployed)
        assert "minor" not in {finding["severity"] for finding in diagnosed.findings}
        assert "restart" in diagnosed.find("clients.hung")["do"]
        wait_until(lambda: uptime(deployed) > MAX_RECONNECT_SECONDS, "time to reconnect", every=1)
    assert doctor(deployed).find("clients.hung")["severity"] == "critical"


def uptime(deployed):
    return int(re.search(r"uptime_in_seconds:(\d+)", redis(deployed, "info", "server"))[1])


@pytest.mark.thorough
@pytest.mark.tier("s3")
def test_backup_pod_is_evicted_from_failed_node(
    cluster, machine, bucket, namespace, tmp_path, *, report_metrics
):
    allow_all_nodes(cluster, namespace)
    literals = [f"--from-literal={name}={value}" for name, value in bucket.environ().items()]
    cluster.kubectl("-n", namespace, "create", "secret", "generic", "bucket", *literals)
    archive = {"store": f"s3://{BUCKET}/{namespace}", "secret": "bucket", "maxLoss": "10s"}
    keys = {"archive": archive, "tools": {"image": STURDIS}, "pod": {"nodeSelector": CRASHED}}
    deployed = deploy(cluster, namespace, tmp_path, **keys)
    (archiver,) = deployed.get("pods", "-l", "app.kubernetes.io/name=redis-archive")["items"]
    node = archiver["spec"]["nodeName"]
    assert node != get_node_name(deployed)

    def accepts_writes():
        return redis(deployed, "set", "job", "1") == "OK"

    wait_until(accepts_writes, "the archiver to follow", seconds=60, every=1)
    started_at = time.time()
    machine.crash(node)
    wait_until(lambda: not accepts_writes(), "maxLoss to apply", seconds=60, every=1)
    wait_until(accepts_writes, "another archiver", seconds=GOAL_SECONDS, every=1)
    report_metrics(
        f"maxLoss, the archiver's node crashes: writes resume after {time.time() - started_at:.0f}s"
    )
