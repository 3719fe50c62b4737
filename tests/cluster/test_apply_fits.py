"""Changes to a deployment that its running server would not survive."""

import pytest
import yaml

from tests.cluster.applying import ApplyRunner
from tests.support.servers import wait_until


@pytest.fixture
def applying(cluster, namespace, tmp_path):
    return ApplyRunner(cluster, namespace, tmp_path)


def test_memory_is_not_lowered_below_the_data(applying):
    applying.spec(access={}, memory={"limit": "256Mi"})
    applying.apply()
    for number in range(5):
        applying.redis("setrange", f"cache:{number}", "10000000", "x")
    applying.spec(access={}, memory={"limit": "64Mi"})
    for args in ((), ("--prepare",)):
        error = applying.refused(*args)
        assert error["code"] == "cluster.memory"
        assert "set memory: {limit: " in error["do"]
    assert applying.get("pod", "redis-0")["spec"]["containers"][0]["resources"]["limits"] == {
        "memory": "256Mi"
    }


def test_single_server_restarts_with_the_scripts_for_sentinel(applying):
    """Through Git, the ConfigMap changes before the pod is replaced."""
    applying.spec(access={})
    applying.apply()
    applying.redis("set", "kept", "yes")
    spec = applying.spec(access={}, topology="sentinel")
    rendered = applying.sturdis("render", "--spec", str(spec), "--stdout").stdout
    (config,) = (o for o in yaml.safe_load_all(rendered) if o["metadata"]["name"] == "redis-config")
    applying.cluster.apply(config, namespace=applying.namespace)
    applying.kubectl(
        "annotate", "pod", "redis-0", "refresh=now"
    )  # so the kubelet syncs its volumes

    def inside(*args):
        exec_args = ("-n", applying.namespace, "exec", "redis-0", "-c", "redis", "--")
        return applying.cluster.try_kubectl(*exec_args, *args).stdout.strip()

    def restarts():
        statuses = applying.get("pod", "redis-0")["status"]["containerStatuses"]
        return next(status["restartCount"] for status in statuses if status["name"] == "redis")

    script = applying.get("pod", "redis-0")["spec"]["containers"][0]["command"][1]
    wait_until(lambda: "ADDRESSES" in inside("cat", script), "the new script", seconds=120, every=1)
    inside("sh", "-c", "kill 1")
    wait_until(restarts, "the restart", every=1)
    wait_until(lambda: inside("redis-cli", "set", "new", "yes") == "OK", "a write", every=1)
    applying.cluster.wait_ready(applying.namespace, "redis-0")
    assert applying.redis("get", "kept") == "yes"
    assert restarts() == 1
