"""Expanding a volume managed by Argo CD, following the steps that `grow` prints."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.cluster.clusters import Cluster
from tests.cluster.gitops import ArgoDeployment, Status, deploy_with_argocd
from tests.cluster.machine import argocd

pytestmark = [pytest.mark.tier("gitops"), pytest.mark.xdist_group("namespace redis or Argo CD")]

NAME = "redis-grow"


@pytest.fixture
def deployed(cluster: Cluster, tmp_path: Path) -> Iterator[ArgoDeployment]:
    """Give a deployment of the base, by Argo CD."""
    with argocd.run_argocd(), deploy_with_argocd(cluster, tmp_path, "base", NAME) as deployment:
        deployment.application.settled(deployment.repository.git("rev-parse", "HEAD"))
        yield deployment


def fails_at_the_set(status: Status) -> bool:
    return "updates to statefulset spec" in status.get("operationState", {}).get("message", "")


@pytest.mark.thorough
def test_argo_cd_recreates_the_statefulset_after_the_claim_grows(deployed):
    deployed.write("kept")
    pod = deployed.get("pod", deployed.pod)["metadata"]["uid"]
    original_uid = deployed.get("statefulset", deployed.name)["metadata"]["uid"]
    deployed.repository.spec.write_text(deployed.text("storage: {size: 12Gi}\n"))
    result = deployed.deployed.sturdis("grow", "--yes")
    assert result.returncode == 0, result.stderr
    assert f"apps/infrastructure/{NAME}/base/statefulset.yaml" in result.stderr
    claim = deployed.get("persistentvolumeclaim", f"data-{deployed.pod}")
    assert claim["status"]["capacity"]["storage"] == "12Gi"
    commit = deployed.repository.commit(deployed.text("storage: {size: 12Gi}\n"))
    deployed.application.refresh()
    deployed.application.until(fails_at_the_set)
    assert deployed.get("statefulset", deployed.name)["metadata"]["uid"] == original_uid
    (orphaning,) = (line for line in result.stderr.splitlines() if "--cascade=orphan" in line)
    deployed.application.cluster.kubectl(*orphaning.split()[1:])
    deployed.application.settled(commit)
    stateful_set = deployed.get("statefulset", deployed.name)
    assert stateful_set["metadata"]["uid"] != original_uid
    (template,) = stateful_set["spec"]["volumeClaimTemplates"]
    assert template["spec"]["resources"]["requests"]["storage"] == "12Gi"
    assert deployed.get("pod", deployed.pod)["metadata"]["uid"] == pod
    assert deployed.redis("get", "kept") == "value"
    rerun = deployed.deployed.sturdis("grow")
    size = f"the size of PVC data-{deployed.pod} is already 12Gi"
    assert rerun.stdout.strip() == f"Nothing to expand: {size}"
