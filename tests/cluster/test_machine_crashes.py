"""What a crash of a node and a cut link do on the tests' own Kubernetes."""

import pytest

from tests.cluster import pods
from tests.cluster.clusters import Cluster
from tests.cluster.machine.images import REDIS
from tests.cluster.node_faults import use_crash_pool

pytestmark = pytest.mark.xdist_group("crashes")

OUT_OF_SERVICE = "node.kubernetes.io/out-of-service=nodeshutdown:NoExecute"
GONE = "--timeout=60s"


@pytest.fixture(scope="module")
def cluster(cluster: Cluster) -> Cluster:
    return use_crash_pool(cluster)


@pytest.mark.thorough
def test_pod_moves_with_its_data_once_its_crashed_node_is_tainted(cluster, namespace, machine):
    node = start_redis_with_key(cluster, namespace)
    machine.crash(node)
    cluster.kubectl("wait", f"node/{node}", "--for=condition=Ready=Unknown", GONE)
    # Nothing moves by itself: the pod is still reported on the dead node.
    assert get_node(cluster, namespace) == node
    cluster.kubectl("taint", "node", node, OUT_OF_SERVICE)
    cluster.kubectl("wait", "-n", namespace, "pod/redis-0", "--for=delete", GONE)
    cluster.wait_ready(namespace, "redis-0")
    assert get_node(cluster, namespace) != node
    assert redis_cli(cluster, namespace, "get", "key") == "value\n"
    machine.bring_back(node)
    assert "taints" not in cluster.get("node", node)["spec"]


def test_pods_keep_running_on_a_partitioned_node(cluster, namespace, machine):
    node = start_redis_with_key(cluster, namespace)
    machine.cut(node)
    cluster.kubectl("wait", f"node/{node}", "--for=condition=Ready=Unknown", GONE)
    machine.bring_back(node)
    cluster.wait_ready(namespace, "redis-0")
    status = cluster.get("pod", "-n", namespace, "redis-0")["status"]["containerStatuses"][0]
    assert status["restartCount"] == 0
    assert get_node(cluster, namespace) == node


def get_node(cluster: Cluster, namespace: str) -> str:
    return str(cluster.get("pod", "-n", namespace, "redis-0")["spec"]["nodeName"])


def start_redis_with_key(cluster: Cluster, namespace: str) -> str:
    """Start a Redis, have a key on its disk, and give the node that it is on."""
    cluster.apply(
        pods.stateful_redis("redis", REDIS, "1Gi"), pods.service("redis", 6379), namespace=namespace
    )
    cluster.wait_ready(namespace, "redis-0")
    cluster.kubectl("exec", "-n", namespace, "redis-0", "--", *pods.durable_set("key", "value"))
    return get_node(cluster, namespace)


def redis_cli(cluster: Cluster, namespace: str, *args: str) -> str:
    return cluster.kubectl("exec", "-n", namespace, "redis-0", "--", "redis-cli", *args)
