"""Checks that the test cluster behaves like a real Kubernetes cluster."""

import json
import subprocess

import pytest
import redis

from sturdis.model.spec import load
from tests.cluster import pods
from tests.cluster.clusters import Cluster
from tests.cluster.machine.images import NODE, OLD_REDIS, REDIS, RELEASED_EXPORTER, VALKEY
from tests.cluster.machine.places import LIMITED, NODES, ROOT, VOLUMES

pytestmark = pytest.mark.usefixtures("machine")

GONE = "--timeout=60s"


@pytest.mark.xdist_group("crashes")  # no node is crashed meanwhile
def test_nodes_are_ready(cluster):
    cluster.kubectl("wait", "nodes", "--all", "--for=condition=Ready", "--timeout=90s")
    nodes = cluster.get("nodes")["items"]
    assert [node["metadata"]["name"] for node in nodes] == [node.name for node in NODES]
    for node in nodes:
        conditions = {
            condition["type"]: condition["status"] for condition in node["status"]["conditions"]
        }
        assert conditions["Ready"] == "True"


def test_pods_reach_each_other_by_service_name(cluster, namespace):
    server = pods.container("redis", REDIS, "redis-server", "--protected-mode", "no")
    cluster.apply(
        pods.pod("redis", server), pods.service("redis", 6379), pods.client(), namespace=namespace
    )
    cluster.wait_ready(namespace, "redis", "client")
    name = f"redis.{namespace}.svc.cluster.local"
    cluster.wait_routed(namespace, "client", name)
    assert execute(cluster, namespace, "client", "redis-cli", "-h", name, "ping") == "PONG\n"
    assert "Address" in execute(cluster, namespace, "client", "nslookup", name)


@pytest.mark.parametrize(
    ("image", "program"),
    [(REDIS, "redis-server"), (OLD_REDIS, "redis-server"), (VALKEY, "valkey-server")],
)
def test_server_version_matches_the_image_tag(cluster, namespace, image, program):
    cluster.apply(pods.pod("server", pods.container("server", image)), namespace=namespace)
    cluster.wait_ready(namespace, "server")
    version = image.rpartition(":")[2]
    for name in (program, "redis-server"):
        output = execute(cluster, namespace, "server", name, "--version")
        assert f"v={version} " in output
    # What the start script calls, beside the server's own programs.
    script = "redis-check-aof /none; for one in dd od sha256sum stat tail tr truncate; do"
    execute(cluster, namespace, "server", "sh", "-c", f"{script} command -v $one || exit 1; done")


def test_reads_shell_less_exporter_through_the_api_server(cluster, namespace):
    cluster.apply(
        pods.pod(
            "server", pods.container("redis", REDIS), pods.container("exporter", RELEASED_EXPORTER)
        ),
        namespace=namespace,
    )
    cluster.wait_ready(namespace, "server")
    where = f"/api/v1/namespaces/{namespace}/pods/server:9121/proxy/metrics"
    assert "\nredis_up 1\n" in cluster.kubectl("get", "--raw", where)
    shell = cluster.try_kubectl(
        "exec", "-n", namespace, "server", "-c", "exporter", "--", "sh", "-c", "true"
    )
    assert shell.returncode != 0


def test_node_image_adds_a_job_with_bullmq(cluster, namespace):
    script = (
        "const {Queue} = require('bullmq');"
        "const queue = new Queue('q', {connection: {host: '127.0.0.1', port: 6379}});"
        "queue.add('job', {}).then(job => { console.log('added', job.id); process.exit(0); });"
    )
    job = pods.container("job", NODE, "node", "-e", script)
    server = pods.container("redis", REDIS)
    cluster.apply(pods.pod("job", server, job, restartPolicy="Never"), namespace=namespace)
    reason = "{.status.containerStatuses[?(@.name=='job')].state.terminated.reason}"
    cluster.kubectl("wait", "-n", namespace, "pod/job", f"--for=jsonpath={reason}=Completed", GONE)
    assert cluster.kubectl("logs", "-n", namespace, "job", "-c", "job") == "added 1\n"


def test_exec_returns_status_and_logs_return_output(cluster, namespace):
    container = pods.container("client", pods.CLIENT, "sh", "-c", "echo said; exec sleep infinity")
    cluster.apply(pods.pod("client", container), namespace=namespace)
    cluster.wait_ready(namespace, "client")
    ended = cluster.try_kubectl("exec", "-n", namespace, "client", "--", "sh", "-c", "exit 7")
    assert ended.returncode == 7
    assert cluster.kubectl("logs", "-n", namespace, "client") == "said\n"


def test_port_forward_works(cluster, namespace):
    cluster.apply(pods.pod("server", pods.container("redis", REDIS)), namespace=namespace)
    cluster.wait_ready(namespace, "server")
    forward = [
        cluster.program, f"--kubeconfig={cluster.kubeconfig}", "port-forward", "-n", namespace,
        "pod/server", ":6379",
    ]  # fmt: skip
    with subprocess.Popen(forward, stdout=subprocess.PIPE, text=True) as process:
        try:
            assert process.stdout is not None
            # Forwarding from 127.0.0.1:PORT -> 6379
            port = int(process.stdout.readline().split(":")[1].split()[0])
            assert redis.Redis(port=port).ping()
        finally:
            process.terminate()


def test_claim_is_bound_and_grows_under_a_running_pod(cluster, namespace):
    cluster.apply(
        pods.stateful_redis("redis", REDIS, "1Gi"), pods.service("redis", 6379), namespace=namespace
    )
    cluster.wait_ready(namespace, "redis-0")
    patch = {"spec": {"resources": {"requests": {"storage": "2Gi"}}}}
    cluster.kubectl("patch", "pvc", "-n", namespace, "data-redis-0", "-p", json.dumps(patch))
    grown = "--for=jsonpath={.status.capacity.storage}=2Gi"
    cluster.kubectl("wait", "-n", namespace, "pvc/data-redis-0", grown, GONE)
    volume = cluster.get("pvc", "-n", namespace, "data-redis-0")["spec"]["volumeName"]
    assert cluster.get("pv", volume)["spec"]["capacity"]["storage"] == "2Gi"


def test_claim_does_not_shrink(cluster, namespace):
    cluster.apply(pods.claim("data", "2Gi"), namespace=namespace)
    bound = "--for=jsonpath={.status.phase}=Bound"
    cluster.kubectl("wait", "-n", namespace, "pvc/data", bound, GONE)
    less = {"spec": {"resources": {"requests": {"storage": "1Gi"}}}}
    result = cluster.try_kubectl("patch", "pvc", "-n", namespace, "data", "-p", json.dumps(less))
    assert result.returncode != 0


@pytest.mark.parametrize("policy", ["Delete", "Retain"])
def test_retained_volume_survives_claim_deletion(cluster, namespace, policy):
    cluster.apply(pods.claim("data", "1Gi"), namespace=namespace)
    bound = "--for=jsonpath={.status.phase}=Bound"
    cluster.kubectl("wait", "-n", namespace, "pvc/data", bound, GONE)
    volume = cluster.get("pvc", "-n", namespace, "data")["spec"]["volumeName"]
    change = {"spec": {"persistentVolumeReclaimPolicy": policy}}
    cluster.kubectl("patch", "pv", volume, "-p", json.dumps(change))
    cluster.kubectl("delete", "pvc", "-n", namespace, "data")
    ended = "--for=delete" if policy == "Delete" else "--for=jsonpath={.status.phase}=Released"
    cluster.kubectl("wait", f"pv/{volume}", ended, GONE)
    assert (VOLUMES / volume / "lost+found").exists() == (policy == "Retain")


def test_missing_image_is_reported_at_once(cluster, namespace):
    cluster.apply(
        pods.pod("none", pods.container("none", "cluster.test/none:1")), namespace=namespace
    )
    waits = "{.status.containerStatuses[0].state.waiting.reason}"
    cluster.kubectl(
        "wait", "-n", namespace, "pod/none", f"--for=jsonpath={waits}=ImagePullBackOff", GONE
    )


def test_restricted_pod_security_rejects_root_pod(cluster, namespace):
    enforce = "pod-security.kubernetes.io/enforce=restricted"
    cluster.kubectl("label", "namespace", namespace, enforce)
    rooted = pods.client()
    rooted["spec"]["securityContext"] = {"runAsUser": 0}
    result = cluster.try_kubectl("apply", "-n", namespace, "-f", "-", given=json.dumps(rooted))
    assert 'violates PodSecurity "restricted' in result.stderr
    cluster.apply(pods.client(), namespace=namespace)


def test_pod_over_its_memory_limit_is_killed(cluster, namespace):
    server = pods.container("redis", REDIS, resources={"limits": {"memory": "64Mi"}})
    cluster.apply(pods.pod("eater", server), namespace=namespace)
    cluster.wait_ready(namespace, "eater")
    fill = "for i = 1, 200 do redis.call('set', i, string.rep('x', 1e6)) end"
    filled = cluster.try_kubectl(
        "exec", "-n", namespace, "eater", "--", "redis-cli", "eval", fill, "0"
    )
    assert filled.returncode != 0
    reason = "{.status.containerStatuses[0].lastState.terminated.reason}"
    cluster.kubectl(
        "wait", "-n", namespace, "pod/eater", f"--for=jsonpath={reason}=OOMKilled", GONE
    )


def test_limited_user_has_only_granted_permissions(cluster, namespace):
    args = ("get", "pods", "-n", namespace)
    result = cluster.try_kubectl(*args, context=LIMITED)
    assert 'User "limited" cannot list resource "pods"' in result.stderr
    role = ("--role=reader", f"--user={LIMITED}")
    cluster.kubectl("create", "role", "reader", "-n", namespace, "--verb=list", "--resource=pods")
    cluster.kubectl("create", "rolebinding", "reader", "-n", namespace, *role)
    assert cluster.try_kubectl(*args, context=LIMITED).returncode == 0


def test_cluster_config_names_an_available_image():
    spec = load.load_spec(ROOT / "tests/cluster/sturdis.yaml")
    assert f"docker.io/library/{spec.engine.image}" == REDIS


def execute(cluster: Cluster, namespace: str, pod: str, *command: str) -> str:
    return cluster.kubectl("exec", "-n", namespace, pod, "--", *command)
