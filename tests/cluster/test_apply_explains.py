"""How `apply` explains a deployment that never becomes ready."""

import re
import uuid

import pytest

from sturdis.access.kubernetes.pod_problems import is_restoring
from tests.cluster.applying import FAILURE_WAIT_SECONDS, ApplyRunner
from tests.cluster.deployments import grant
from tests.cluster.machine.places import LIMITED
from tests.support.servers import wait_until


@pytest.fixture
def applying(cluster, namespace, tmp_path) -> ApplyRunner:
    return ApplyRunner(cluster, namespace, tmp_path)


def get_not_serving_error(applying: ApplyRunner) -> dict[str, str]:
    error = applying.refused(wait=FAILURE_WAIT_SECONDS)
    assert error["code"] == "cluster.not_serving"
    return error


def test_unprovisioned_claim_shows_provisioner(applying):
    name = f"silent-{uuid.uuid4().hex[:8]}"
    silent = {
        "apiVersion": "storage.k8s.io/v1",
        "kind": "StorageClass",
        "metadata": {"name": name},
        "provisioner": "silent.test/none",
    }
    applying.cluster.apply(silent)
    try:
        applying.spec(storage={"size": "1Gi", "class": name})
        error = get_not_serving_error(applying)
    finally:
        applying.cluster.kubectl("delete", "storageclass", name)
    assert "PVC data-redis-0 is waiting for a volume" in error["why"]
    assert "silent.test/none" in error["why"]
    assert name in error["do"]


def test_pull_failure_quotes_the_registry(applying):
    applying.spec(engine={"image": "registry.invalid/redis:8.0.99"})
    error = get_not_serving_error(applying)
    assert "cannot pull the image registry.invalid/redis:8.0.99 for container redis" in error["why"]
    assert "registry.invalid" in error["why"]


def test_pod_that_fits_no_node_shows_resource(applying):
    applying.spec(memory={"limit": "900Gi"}, storage={"size": "2Ti"})
    error = get_not_serving_error(applying)
    assert "Insufficient memory" in error["why"]
    assert "memory.limit" in error["do"]


def test_quotes_quota_error(applying):
    quota = {
        "apiVersion": "v1",
        "kind": "ResourceQuota",
        "metadata": {"name": "none"},
        "spec": {"hard": {"pods": "0"}},
    }
    applying.cluster.apply(quota, namespace=applying.namespace)
    applying.spec()
    error = get_not_serving_error(applying)
    assert "the StatefulSet cannot create its pod" in error["why"]
    assert "exceeded quota" in error["why"]


@pytest.mark.usefixtures("machine")
def test_reports_missing_secret_without_permission_to_read_secrets(applying):
    kinds = ("configmaps", "services", "statefulsets", "pods", "persistentvolumeclaims")
    rights = {kind: ["get", "list", "watch", "create", "patch"] for kind in kinds}
    grant(applying.cluster, applying.namespace, LIMITED, rights)
    applying.spec(
        access={"passwordSecret": "redis-access"},
        monitoring={"serviceMonitor": False, "rules": False},
    )
    error = applying.refused(wait=FAILURE_WAIT_SECONDS, context=LIMITED)
    assert error["code"] == "cluster.not_serving"
    assert 'secret "redis-access" not found' in error["why"]
    assert "access.passwordSecret" in error["do"]


def test_explains_crash_loop_from_a_damaged_file(applying):
    applying.spec()
    applying.apply()
    value = "x" * 100
    written = f"n=0; while [ $n -lt 50 ]; do redis-cli set key:$n {value}; n=$((n + 1)); done"
    applying.kubectl("exec", "redis-0", "-c", "redis", "--", "sh", "-c", written)
    # In the middle of the increment, and longer than a value: no interrupted write explains that.
    script = (
        "file=$(ls /data/appendonlydir/*.incr.aof | tail -n 1); "
        "head -c 400 /dev/zero | dd of=$file bs=1 seek=2000 conv=notrunc 2>&1"
    )
    applying.kubectl("exec", "redis-0", "-c", "redis", "--", "sh", "-c", script)
    applying.kubectl("delete", "pod", "redis-0", "--grace-period=0", "--force")
    error = applying.refused(wait="25")
    assert error["code"] == "cluster.not_serving"
    assert "container redis exited with code" in error["why"]
    assert re.search(r"\d+ restarts? so far", error["why"])
    assert error["do"]


@pytest.mark.thorough
def test_reports_tools_image_pull_failure_early(applying):
    image = "registry.invalid/sturdis:1"
    applying.spec(archive={"store": "s3://jobs/redis"}, tools={"image": image})
    not_pulled = f"cannot pull the image {image} for container archive"
    error = applying.refused(wait="60")
    if "the server was not created" in error["what"]:  # else the node was too slow to say
        assert not_pulled in error["what"]
        assert not applying.get("statefulsets")["items"]

    def is_waiting() -> bool:
        return any(map(is_restoring, applying.get("pods")["items"]))

    assert applying.run("--yes", wait="0").returncode == 0  # as Argo CD or Helm would
    wait_until(is_waiting, "the server asks for its archive", seconds=180, every=1)
    error = get_not_serving_error(applying)
    assert "pod redis-0 is waiting for the backup pod" in error["why"]
    assert not_pulled in error["why"]
