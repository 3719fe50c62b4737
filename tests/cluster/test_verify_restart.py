"""`verify --context --restart` deletes the pod and checks that the data survives."""

import subprocess
from collections.abc import Iterator

import pytest

from tests.cluster import deployments
from tests.cluster.clusters import Cluster
from tests.cluster.deployments import POD, RunningDeployment
from tests.support.running import error_code

pytestmark = pytest.mark.xdist_group("verify restart")

CHECK = "persistence.restart"


@pytest.fixture(scope="module", params=[False, True], ids=["open", "password"])
def running(
    request: pytest.FixtureRequest, cluster: Cluster, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[RunningDeployment]:
    folder = tmp_path_factory.mktemp("running")
    with deployments.temporary_deployment(cluster, folder, password=request.param) as deployment:
        yield deployment


def get_pod_uid(running: RunningDeployment) -> str:
    return str(running.get("pod", POD)["metadata"]["uid"])


@pytest.mark.thorough
def test_deleted_pod_keeps_data_and_downtime_is_reported(running):
    before = get_pod_uid(running)
    assert running.sturdis("cli", "set", "mine", "1").stdout == "OK\n"
    report = running.verify("--restart", "--yes")
    assert report.verdict(CHECK) == "pass"
    assert "survived. The server was down for" in report.seen(CHECK)
    assert "Delete the pod" in report.aside, "the plan"
    assert get_pod_uid(running) != before
    assert running.sturdis("cli", "get", "mine").stdout == "1\n"
    assert running.sturdis("cli", "keys", "sturdis:verify*").stdout.strip() == ""


def test_deleting_the_pod_requires_confirmation(running):
    before = get_pod_uid(running)
    result = running.sturdis("verify", "--restart")
    assert result.returncode == 2
    error_text = result.stderr[result.stderr.index("error[") :]
    assert error_code(subprocess.CompletedProcess([], 2, "", error_text)) == "usage.not_agreed"
    assert f"--context {running.cluster.context}" in error_text
    assert get_pod_uid(running) == before


def test_with_read_only_no_pod_is_deleted(running):
    before = get_pod_uid(running)
    report = running.verify("--restart", "--yes", "--read-only")
    assert report.verdict(CHECK) == "unknown"
    assert get_pod_uid(running) == before


def test_warns_of_an_earlier_exit_with_its_reason(running):
    assert running.sturdis("cli", "shutdown").returncode == 0
    restarted = "--for=jsonpath={.status.containerStatuses[?(@.name=='redis')].restartCount}=1"
    running.kubectl("wait", f"pod/{POD}", restarted, "--timeout=60s")
    running.kubectl("wait", f"pod/{POD}", "--for=condition=Ready", "--timeout=60s")
    report = running.verify()
    assert report.verdict("cluster.pod") == "warn"
    assert "Container redis was restarted once, most recently after" in report.seen("cluster.pod")
