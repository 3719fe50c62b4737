"""`verify --restart` on a Kubernetes deployment; a stand-in is the API server."""

import json
import os

import pytest

from sturdis.access.kubernetes.api import connect
from sturdis.health.verify.cluster_target import ClusterTarget
from sturdis.model.facts import Unavailable
from sturdis.model.manifests import Manifest
from sturdis.model.spec import Spec
from sturdis.model.target import ClusterRequest
from tests.support.api_server import serve_objects
from tests.support.cluster_objects import make_pod
from tests.support.running import sturdis

OWNER = {"kind": "StatefulSet", "name": "redis", "controller": True}


def make_owned_pod(spec: Spec) -> Manifest:
    pod = make_pod(spec) | {"apiVersion": "v1", "kind": "Pod"}
    pod["metadata"]["ownerReferences"] = [OWNER]
    return pod


def remove_owner(pod: Manifest) -> None:
    del pod["metadata"]["ownerReferences"]


def use_empty_dir(pod: Manifest) -> None:
    pod["spec"]["volumes"][-1] = {"name": "data", "emptyDir": {}}


@pytest.mark.parametrize(
    ("change", "reason"), [(remove_owner, "no StatefulSet owns"), (use_empty_dir, "emptyDir")]
)
def test_pod_that_would_not_return_with_its_data_is_not_deleted(change, reason, tmp_path):
    pod = make_owned_pod(Spec())
    change(pod)
    with serve_objects([pod], tmp_path) as kubeconfig:
        os.environ["KUBECONFIG"] = str(kubeconfig)
        with (
            connect(ClusterRequest("there"), Spec()) as (cluster, spec),
            ClusterTarget(cluster, spec) as target,
        ):
            result = target.restart()
    assert isinstance(result, Unavailable)
    assert reason in result.reason


@pytest.mark.slow
def test_dry_run_skips_the_write_tests_of_a_sentinel_deployment(tmp_path):
    (tmp_path / "sturdis.yaml").write_text(
        "{topology: sentinel, monitoring: {serviceMonitor: false}}"
    )
    with serve_objects([make_owned_pod(Spec(topology="sentinel"))], tmp_path) as kubeconfig:
        environ = os.environ | {"KUBECONFIG": str(kubeconfig)}
        arguments = ("--context=there", "--restart", "--dry-run", "--json")
        result = sturdis("verify", *arguments, cwd=tmp_path, env=environ)
    checks = {check["id"]: check for check in json.loads(result.stdout)["checks"]}
    assert checks["cluster.address"]["verdict"] == "n/a"
    assert "failover" in checks["persistence.restart"]["seen"]
