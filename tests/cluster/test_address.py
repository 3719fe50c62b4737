"""With sentinels, clients that know only the address of the Service follow the master."""

import contextlib
import json
import os
import re
import shlex
import signal
import time
from pathlib import Path

import pytest

from sturdis.model.render.metadata import CONFIG_FOLDER
from tests.cluster import deployments, gitops
from tests.cluster.applying import ApplyRunner
from tests.cluster.deployments import RunningDeployment
from tests.cluster.diagnosed import doctor, find_kubelet_pid, redis
from tests.cluster.machine import argocd, places, processes
from tests.cluster.node_faults import (
    allow_all_nodes,
    suspend_process,
    use_crash_pool,
    wait_until_unreachable,
)
from tests.cluster.plain_client import PlainClient
from tests.support.running import sturdis
from tests.support.servers import wait_until

PODS = ("redis-0", "redis-1", "redis-2")
SECRET = "redis-passwords"


def deploy(cluster, namespace, folder, **keys):
    applying = ApplyRunner(cluster, namespace, folder)
    file = applying.spec(topology="sentinel", **({"access": {}} | keys))
    assert applying.apply()["serves"]
    return RunningDeployment(cluster, namespace, file)


def get_master(deployed, asking=PODS[0]):
    """Return the master's pod as a sentinel names it, reached at the address of the Service."""
    command = ("redis-cli", "-h", "redis", "-p", "26379", "sentinel", "get-master-addr-by-name")
    name = f"{deployed.namespace}.redis"
    address = deployed.kubectl("exec", asking, "-c", "redis", "--", *command, name).split()[0]
    services = deployed.get("services")["items"]
    return next(
        service["metadata"]["name"]
        for service in services
        if service["spec"]["clusterIP"] == address
    )


def get_server_pid(deployed, pod):
    """Return the process ID of a pod's server, on our own cluster."""
    statuses = deployed.get("pod", pod)["status"]["containerStatuses"]
    (container,) = (
        status["containerID"].split("//")[1] for status in statuses if status["name"] == "redis"
    )
    for folder in Path("/proc").glob("[0-9]*"):
        with contextlib.suppress(OSError):  # it has ended meanwhile
            is_inside = container in (folder / "cgroup").read_text()
            if is_inside and (folder / "comm").read_text() == "redis-server\n":
                return int(folder.name)
    raise AssertionError(f"{pod} runs no server")


def wait_steady(deployed):
    available = "--for=jsonpath={.status.availableReplicas}=3"
    deployed.kubectl("wait", "statefulset/redis", available, "--timeout=300s")


@pytest.fixture(scope="module")
def deployed(cluster, tmp_path_factory):
    folder = tmp_path_factory.mktemp("address")
    with cluster.namespace(f"sturdis-{os.urandom(4).hex()}") as namespace:
        crt = folder / "tls.crt"
        key = folder / "tls.key"
        name = f"subjectAltName=DNS:redis.{namespace}.svc.cluster.local"
        make = ("req", "-x509", "-newkey", "rsa:2048", "-nodes", "-subj", "/CN=redis")
        processes.run("openssl", *make, "-addext", name, "-keyout", key, "-out", crt)
        files = (f"--cert={crt}", f"--key={key}")
        cluster.kubectl("-n", namespace, "create", "secret", "tls", "redis-tls", *files)
        access = {"networkPolicy": True, "tlsSecret": "redis-tls"}
        yield deploy(cluster, namespace, folder, access=access)


def role_over_tls(deployed):
    tls = ("--tls", "--cacert", "/etc/redis-tls/tls.crt", "-p", "6380")
    command = ("redis-cli", "-h", f"redis.{deployed.namespace}.svc.cluster.local", *tls, "role")
    return deployed.kubectl("exec", PODS[0], "-c", "redis", "--", *command).split()[0]


@pytest.mark.xdist_group("address")
@pytest.mark.sentinels
@pytest.mark.thorough
def test_all_volumes_grow_while_the_pods_keep_running(deployed):
    deployed.file.write_text(deployed.file.read_text().replace('"1Gi"', '"2Gi"'))
    grown = json.loads(deployed.sturdis("grow", "--yes", "--json").stdout)
    assert grown["done"] is True
    assert grown["podRanOn"] is True
    assert grown["downtime"] is None
    claims = deployed.get("pvc")["items"]
    assert [claim["status"]["capacity"]["storage"] for claim in claims] == ["2Gi"] * 3
    assert "Nothing to change" in deployed.sturdis("apply", "--yes").stderr


@pytest.mark.xdist_group("address")
@pytest.mark.sentinels
@pytest.mark.thorough
def test_service_follows_master_without_losing_jobs(deployed, report_metrics):
    client = PlainClient(deployed.cluster, deployed.namespace)
    client.start(SECRET)
    deployed.wait_for_sentinels()
    deployed.assert_passes_verify()

    def delete(pod, _witness):
        deployed.delete_pods(pod)

    def freeze(pod, witness):
        pid = get_server_pid(deployed, pod)
        os.kill(pid, signal.SIGSTOP)
        try:
            wait_until(lambda: get_master(deployed, witness) != pod, "a failover")
        finally:
            os.kill(pid, signal.SIGCONT)

    for fault in (freeze, delete) if deployed.cluster.node_faults else (delete,):
        wait_steady(deployed)
        former, started_at = get_master(deployed), time.time()
        witness = next(pod for pod in PODS if pod != former)
        fault(former, witness)
        client.wait_flowing(time.time())
        report_metrics(
            f"plain client, {fault.__name__} the master: {client.longest_pause(started_at):.1f}s"
        )
        assert get_master(deployed, witness) != former
        assert not client.lost(get_master(deployed, witness))
        if fault is delete:  # it has handed over
            assert not [
                timestamp
                for timestamp in client.events("refused").values()
                if timestamp > started_at
            ]
        assert role_over_tls(deployed) == "master"
    assert "6380" in deployed.sturdis("connect").stdout


def run_advised_command(advice, option):
    """Run the command with that option, as doctor printed it."""
    (command,) = re.findall(rf"(?m)^  sturdis (doctor .*{option} .*)$", advice)
    result = sturdis(*shlex.split(command), "--yes", timeout=300)
    assert result.returncode == 0, result.stdout + result.stderr
    return result.stdout


@pytest.mark.xdist_group("crashes")
@pytest.mark.sentinels
@pytest.mark.thorough
def test_plain_client_survives_lost_node_and_advice_recovers_the_pod(
    cluster, machine, namespace, tmp_path, report_metrics
):
    allow_all_nodes(cluster, namespace)
    pod = {"nodeSelector": {places.POOL_LABEL: places.CRASH_POOL}}
    keys = {"access": {"networkPolicy": True}, "proxy": {"everyNode": True}, "pod": pod}
    deployed = deploy(cluster, namespace, tmp_path, **keys)
    nodes = get_pod_nodes(deployed)
    (lone,) = (pod for pod in PODS if list(nodes.values()).count(nodes[pod]) == 1)
    witness = next(pod for pod in PODS if pod != lone)
    make_master(deployed, lone)
    client = PlainClient(cluster, namespace)
    client.start(SECRET, nodeSelector={places.POOL_LABEL: places.STABLE_POOL})

    gap = crash(machine, client, nodes[lone])
    report_metrics(f"the seed's client, the master's node crashes: longest gap {gap:.1f}s")
    assert not client.lost(get_master(deployed, witness))

    seen = follow_advice(deployed, machine, lone, nodes[lone])
    assert "could not check" not in seen.lower(), "a pod that the policy admits has asked"
    assert not client.lost(get_master(deployed, witness))


def get_pod_nodes(deployed):
    return {pod: deployed.get("pod", pod)["spec"]["nodeName"] for pod in PODS}


def crash(machine, client, node):
    """Return the client's longest gap, once jobs flow again although the node stays off."""
    started_at = time.time()
    machine.crash(node)
    client.wait_flowing(time.time())
    return client.longest_gap(started_at)


@pytest.mark.thorough
@pytest.mark.alone
def test_survives_crash_of_each_node(cluster, machine, namespace, tmp_path, report_metrics):
    allow_all_nodes(cluster, namespace)
    deployed = deploy(cluster, namespace, tmp_path)
    nodes = get_pod_nodes(deployed)
    (client_node,) = {node.name for node in places.NODES} - set(nodes.values())
    client = PlainClient(cluster, namespace)
    client.start(SECRET, nodeName=client_node)
    change(deployed, client, report_metrics, "to a proxy on every node", proxy={"everyNode": True})
    for pod, node in nodes.items():
        role = "master" if get_master(deployed) == pod else "replica"
        gap = crash(machine, client, node)
        missing = client.lost(get_master(deployed, next(other for other in PODS if other != pod)))
        report_metrics(
            f"the seed's client, {node} ({role}) crashes: {len(missing)} lost, gap {gap:.1f}s"
        )
        assert not missing
        machine.bring_back(node)
        cluster.wait_ready(namespace, pod)
        wait_steady(deployed)
    change(deployed, client, report_metrics, "back to two proxies")


@pytest.mark.thorough
@pytest.mark.alone
def test_draining_node_triggers_planned_failover(cluster, namespace, tmp_path, report_metrics):
    allow_all_nodes(cluster, namespace)
    deployed = deploy(cluster, namespace, tmp_path)
    nodes = get_pod_nodes(deployed)
    (client_node,) = {node.name for node in places.NODES} - set(nodes.values())
    client = PlainClient(cluster, namespace)
    client.start(SECRET, nodeName=client_node)
    pod = get_master(deployed)
    started_at = time.time()
    ours = "--pod-selector=app.kubernetes.io/managed-by=sturdis"
    try:
        cluster.kubectl("drain", nodes[pod], ours, "--delete-emptydir-data", "--timeout=120s")
        client.wait_flowing(time.time())
    finally:
        cluster.kubectl("uncordon", nodes[pod])
    report_metrics(
        f"the seed's client, a drain: writes waited {client.longest_pause(started_at):.1f}s"
    )
    successor = get_master(deployed, next(other for other in PODS if other != pod))
    assert successor != pod
    assert not client.events("refused")
    assert not client.lost(successor)


@pytest.mark.thorough
@pytest.mark.timeout(1200)
def test_rollout_changes_the_master_once(cluster, namespace, tmp_path, report_metrics):
    deployed = deploy(cluster, namespace, tmp_path)
    client = PlainClient(cluster, namespace)
    client.start(SECRET)
    for number, pod in enumerate(reversed(PODS)):
        make_master(deployed, pod)
        epoch = get_epoch(deployed)
        change(
            deployed, client, report_metrics, f"rollout from {pod}", pod={"cpu": f"{101 + number}m"}
        )
        after = get_epoch(deployed)
        assert after == epoch + 1, "the master changed once"


@pytest.mark.thorough
@pytest.mark.tier("gitops")
def test_argo_cd_changes_the_proxies(cluster, tmp_path, report_metrics):
    lines = "topology: sentinel\nstorage: {size: 1Gi}\n"
    with (
        argocd.run_argocd(),
        gitops.deploy_with_argocd(
            cluster, folder=tmp_path, environment="base", name="redis", more=lines
        ) as kept,
    ):
        kept.application.until(lambda status: gitops.state(status)[0] == "Synced")
        allow_all_nodes(cluster, kept.namespace)
        keys = ("password", "exporter-password", "sturdis-password")
        values = (f"--from-literal={key}={os.urandom(12).hex()}" for key in keys)
        kept.kubectl("create", "secret", "generic", SECRET, *values)
        kept.application.settled(kept.repository.git("rev-parse", "HEAD"))
        client = PlainClient(cluster, kept.namespace)
        client.start(SECRET)
        for key, kind in (("true", "daemonset"), ("false", "deployment")):
            started_at = time.time()
            kept.change(f"{lines}proxy: {{everyNode: {key}}}\n")
            client.wait_flowing(time.time())
            report_metrics(
                f"Argo CD, to a {kind}: writes waited {client.longest_pause(started_at):.1f}s"
            )
            left = kept.kubectl("get", "daemonsets,deployments", "--output=name")
            assert left.split() == [f"{kind}.apps/redis-proxy"]
        assert not client.events("refused")
        assert not client.lost(get_master(kept.deployed))


def change(deployed, client, tell, what, **keys):
    """Apply another spec under load; no job is refused or lost."""
    applying = ApplyRunner(deployed.cluster, deployed.namespace, deployed.file.parent)
    applying.spec(topology="sentinel", access={}, **keys)
    started_at = time.time()
    result = applying.run("--yes", wait="600")
    assert result.returncode == 0, result.stdout + result.stderr
    client.wait_flowing(time.time())
    tell(f"the seed's client, {what}: writes waited {client.longest_pause(started_at):.1f}s")
    assert not [
        timestamp for timestamp in client.events("refused").values() if timestamp > started_at
    ]
    assert not client.lost(get_master(deployed))


@pytest.mark.xdist_group("crashes")
@pytest.mark.thorough
def test_server_behind_a_policy_is_probed_from_inside_before_moving(cluster, machine, tmp_path):
    with deployments.temporary_deployment(
        use_crash_pool(cluster), tmp_path, password=True
    ) as deployed:
        assert redis(deployed, "set", "job", "1") == "OK"
        pod = deployed.get("pod", PODS[0])
        node = pod["spec"]["nodeName"]
        # This cluster enforces no policy. A port on which no exporter listens stands in for one.
        shut_out = deployed.file.with_name("shut-out.yaml")
        shut_out.write_text(f"{deployed.file.read_text()}monitoring: {{exporter: {{port: 9}}}}\n")
        with suspend_process(find_kubelet_pid(node)):
            wait_until_unreachable(cluster, node)
            silent = doctor(deployed, spec=shut_out).find("node.silent")
            assert "Could not check whether the pod still responds" in silent["seen"]
            refused = deployed.sturdis("doctor", "--node-is-off", node, "--yes", spec=shut_out)
            assert f"node {node} is not powered off" in refused.stderr
        machine.crash(node)
        follow_advice(deployed, machine, PODS[0], node)
        assert redis(deployed, "get", "job") == "1"


def follow_advice(deployed, machine, pod, node):
    """Move a pod off a crashed node and take the node back, as advised; return the evidence."""
    wait_until_unreachable(deployed.cluster, node)
    finding = doctor(deployed).find("node.silent")
    assert pod in finding["what"]
    printed = run_advised_command(finding["do"], "--node-is-off")
    moved_to = deployed.get("pod", pod)["spec"]["nodeName"]
    assert moved_to != node
    assert f"is ready on node {moved_to} " in printed
    machine.power_on(node)
    deployed.cluster.kubectl("wait", f"node/{node}", "--for=condition=Ready", "--timeout=90s")
    run_advised_command(doctor(deployed).find("node.returned")["do"], "--node-returned")
    return finding["seen"]


def get_epoch(deployed):
    """Return the sentinels' count of failovers."""
    command = "REDISCLI_AUTH=$STURDIS_PASSWORD redis-cli --user sturdis -p 26379 sentinel masters"
    fields = deployed.kubectl("exec", PODS[0], "-c", "redis", "--", "sh", "-c", command).split()
    return int(fields[fields.index("config-epoch") + 1])


def make_master(deployed, pod):
    """Have each master hand over to the next pod, as before it stops, until that one is master."""
    while (now := get_master(deployed)) != pod:
        deployed.kubectl("exec", now, "-c", "redis", "--", "sh", f"{CONFIG_FOLDER}/stop.sh")
        wait_until(lambda now=now: get_master(deployed) != now, f"{now} to hand over")
