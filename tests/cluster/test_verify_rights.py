"""`verify --context` reports checks that the user may not run as unknown."""

from collections.abc import Iterator

import pytest

from tests.cluster import deployments
from tests.cluster.clusters import Cluster
from tests.cluster.deployments import POD, SECRET, RunningDeployment
from tests.cluster.machine.places import LIMITED
from tests.support.running import error_code

# The restricted user exists only in our test cluster.
pytestmark = [pytest.mark.usefixtures("machine"), pytest.mark.xdist_group("verify rights")]

LOOKING = {
    "pods": ["get"],
    "services": ["get", "list"],
    "configmaps": ["get"],
    "statefulsets": ["get"],
    "persistentvolumeclaims": ["get"],
}


@pytest.fixture(scope="module")
def guarded(
    cluster: Cluster, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[RunningDeployment]:
    folder = tmp_path_factory.mktemp("guarded")
    with deployments.temporary_deployment(cluster, folder, password=True) as deployment:
        yield deployment


def test_reports_missing_permission_to_read_the_pod(guarded):
    result = guarded.sturdis("verify", context=LIMITED)
    assert result.returncode == 18
    assert error_code(result) == "cluster.forbidden"
    assert "permission to get pod/redis-0" in result.stderr


def test_missing_permission_is_named_and_its_checks_are_unknown(guarded):
    deployments.grant(guarded.cluster, guarded.namespace, LIMITED, LOOKING)
    report = guarded.verify(context=LIMITED)
    assert report.status == 3
    for check, expected in {
        "ping": f"permission to get secret/{SECRET}",
        "bullmq.job": f"permission to get secret/{SECRET}",
        "memory.overcommit": f"permission to get pods/exec of {POD}",
        "metrics": f"permission to get pods/portforward of {POD}",
        "cluster.address": "permission to delete pods",
        "cluster.monitor": "permission to get servicemonitor/redis",
        "cluster.drift": "permission to get servicemonitor/redis",
    }.items():
        assert report.verdict(check) == "unknown"
        assert expected in report.seen(check)
    for check in ("cluster.pod", "cluster.image", "cluster.claim", "cluster.service"):
        assert report.verdict(check) == "pass"


def test_uses_granted_permissions(guarded):
    subresources = {f"pods/{part}": ["get", "create"] for part in ("exec", "portforward", "proxy")}
    permissions = LOOKING | subresources | {"secrets": ["get"]}
    deployments.grant(guarded.cluster, guarded.namespace, LIMITED, permissions)
    report = guarded.verify(context=LIMITED)
    for check in ("ping", "bullmq.job", "memory.overcommit", "metrics"):
        assert report.verdict(check) == "pass"
    assert report.verdict("cluster.address") == "unknown"
    host = f"redis.{guarded.namespace}.svc.cluster.local"
    assert f"own pod, {host} answers: PONG" in report.seen("cluster.address")


def test_given_password_replaces_an_unreadable_secret(guarded, tmp_path):
    permissions = LOOKING | {"pods/portforward": ["get", "create"]}
    deployments.grant(guarded.cluster, guarded.namespace, LIMITED, permissions)
    denied = guarded.sturdis("cli", "ping", context=LIMITED)
    assert denied.returncode == 18
    assert error_code(denied) == "cluster.forbidden"
    assert f"secret/{SECRET}" in denied.stderr
    file = tmp_path / "password"
    file.write_text(guarded.passwords[2])
    file.chmod(0o600)
    password_args = ("--password-file", str(file))
    result = guarded.sturdis("cli", *password_args, "acl", "whoami", context=LIMITED)
    assert result.stdout == "sturdis\n"
    assert result.stderr == ""


def test_forbidden_restart_is_unknown_and_keeps_the_pod(guarded):
    permissions = LOOKING | {"pods/portforward": ["get", "create"], "secrets": ["get"]}
    deployments.grant(guarded.cluster, guarded.namespace, LIMITED, permissions)
    before = guarded.get("pod", POD)["metadata"]["uid"]
    report = guarded.verify("--restart", "--yes", context=LIMITED)
    assert report.verdict("persistence.restart") == "unknown"
    assert "permission to delete pod/redis-0" in report.seen("persistence.restart")
    assert guarded.get("pod", POD)["metadata"]["uid"] == before
