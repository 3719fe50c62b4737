"""What `grow` refuses on a real cluster, before anything is changed."""

import json
import uuid
from collections.abc import Iterator

import pytest

from tests.cluster.deployments import grant
from tests.cluster.growing import GrowRunner
from tests.cluster.machine.places import LIMITED


@pytest.fixture
def growing(cluster, namespace, tmp_path) -> GrowRunner:
    """Give a namespace of its own with nothing in it yet."""
    runner = GrowRunner(cluster, namespace, tmp_path)
    runner.sized("1Gi")
    return runner


@pytest.fixture
def fixed_size_class(growing) -> Iterator[str]:
    """Give a class whose volumes may not grow."""
    name = f"stiff-{uuid.uuid4().hex[:8]}"
    of = {"provisioner": "driver.longhorn.io", "volumeBindingMode": "Immediate"}
    head = {"apiVersion": "storage.k8s.io/v1", "kind": "StorageClass", "metadata": {"name": name}}
    growing.cluster.apply(head | of)
    yield name
    growing.cluster.kubectl("delete", "storageclass", name)


def test_grow_never_creates_a_claim(growing):
    error = growing.not_grown()
    assert error["code"] == "cluster.not_found"
    assert growing.kubectl("get", "all,pvc", "-o", "name") == ""


def test_reports_unknown_cluster(growing):
    error = growing.not_grown(context=f"{growing.cluster.context}x")
    assert error["code"] == "cluster.unknown_context"


def test_reports_class_without_expansion(growing, fixed_size_class):
    growing.sized("1Gi", storage_class=fixed_size_class)
    growing.apply()
    growing.sized("2Gi", storage_class=fixed_size_class)
    error = growing.not_grown()
    assert error["code"] == "cluster.not_grown"
    assert fixed_size_class in error["what"]
    assert growing.sizes() == ("1Gi", "1Gi", "1Gi")
    patch = error["do"].partition("\n  kubectl ")[2].partition("\n")[0]
    name, given = patch.split(" -p ")
    growing.cluster.kubectl(*name.split(), "-p", given.strip("'"))
    assert growing.grow()["podRanOn"]


def test_rejects_smaller_size_other_class_and_exceeded_quota(growing):
    growing.sized("2Gi")
    growing.apply()
    growing.sized("1Gi")
    smaller = growing.not_grown()
    assert smaller["code"] == "cluster.claim"
    assert "size: 2Gi" in smaller["do"]
    growing.sized("4Gi", storage_class="other")
    other = growing.not_grown()
    assert other["code"] == "cluster.claim"
    assert "class: longhorn-replicated" in other["do"]
    growing.kubectl("create", "quota", "small", "--hard=requests.storage=3Gi")
    growing.sized("4Gi")
    quota = growing.not_grown()
    assert quota["code"] == "cluster.refused"
    assert "exceeded quota" in quota["why"]
    assert growing.sizes() == ("2Gi", "2Gi", "2Gi")


@pytest.mark.usefixtures("machine")
@pytest.mark.thorough
def test_reports_missing_permission(growing):
    monitoring = {"serviceMonitor": False, "rules": False}
    growing.sized("1Gi", monitoring=monitoring)
    growing.apply()
    growing.sized("2Gi", monitoring=monitoring)
    read_verbs = ["get", "list", "watch"]
    rights = dict.fromkeys(("configmaps", "services", "pods", "statefulsets"), read_verbs)
    rights["persistentvolumeclaims"] = [*read_verbs, "patch"]
    grant(growing.cluster, growing.namespace, LIMITED, rights)
    error = growing.not_grown(context=LIMITED)
    assert error["code"] == "cluster.forbidden"
    assert "do not have permission to delete statefulsets.apps" in error["what"]
    assert growing.sizes() == ("1Gi", "1Gi", "1Gi")
    rights["statefulsets"] = [*read_verbs, "delete", "create", "patch"]
    grant(growing.cluster, growing.namespace, LIMITED, rights)
    report = growing.grow(context=LIMITED)
    assert report["podRanOn"]
    assert any("StorageClass" in warning for warning in report["warnings"])


@pytest.mark.thorough
def test_stuck_resize_is_awaited_and_its_error_reported(growing, fixed_size_class):
    """The class lets volumes grow, and nobody is there to do it."""
    growing.sized("1Gi", storage_class=fixed_size_class)
    growing.apply()
    allow = json.dumps({"allowVolumeExpansion": True})
    growing.cluster.kubectl("patch", "storageclass", fixed_size_class, "-p", allow)
    claim = growing.get("pvc", "data-redis-0")["metadata"]
    note = "volume.kubernetes.io/storage-provisioner"
    growing.kubectl("annotate", "pvc", claim["name"], f"{note}=nobody", "--overwrite")
    growing.sized("2Gi", storage_class=fixed_size_class)
    error = growing.not_grown("--wait", "5")
    assert error["code"] == "cluster.not_grown"
    assert "the expansion of PVC data-redis-0 has not started" in error["why"]
    assert growing.sizes() == ("2Gi", "1Gi", "1Gi")
    growing.kubectl(
        "annotate", "pvc", claim["name"], f"{note}={'driver.longhorn.io'}", "--overwrite"
    )
    assert growing.grow()["podRanOn"]
    assert growing.sizes() == ("2Gi", "2Gi", "2Gi")
