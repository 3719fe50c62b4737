"""`verify --context` reports checks that the user may not run as unknown."""

from collections.abc import Iterator

import pytest

from tests.cluster import deployments
from tests.cluster.clusters import Cluster
from tests.cluster.deployments import POD, SECRET, Deployed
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
def guarded(cluster: Cluster, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Deployed]:
    folder = tmp_path_factory.mktemp("guarded")
    with deployments.deployed(cluster, folder, password=True) as found:
        yield found


def test_names_missing_permission_to_read_the_pod(guarded):
    answer = guarded.sturdis("verify", context=LIMITED)
    assert (answer.returncode, error_code(answer)) == (18, "cluster.forbidden")
    assert "permission to get pod/redis-0" in answer.stderr


def test_missing_permission_is_named_and_its_checks_are_unknown(guarded):
    deployments.grant(guarded.cluster, guarded.namespace, LIMITED, LOOKING)
    found = guarded.verify(context=LIMITED)
    assert found.status == 3
    for check, told in {
        "ping": f"permission to get secret/{SECRET}",
        "bullmq.job": f"permission to get secret/{SECRET}",
        "memory.overcommit": f"permission to get pods/exec of {POD}",
        "metrics": f"permission to get pods/portforward of {POD}",
        "cluster.address": "permission to delete pods",
        "cluster.monitor": "permission to get servicemonitor/redis",
        "cluster.drift": "permission to get servicemonitor/redis",
    }.items():
        assert found.verdict(check) == "unknown"
        assert told in found.seen(check)
    for check in ("cluster.pod", "cluster.image", "cluster.claim", "cluster.service"):
        assert found.verdict(check) == "pass"


def test_uses_granted_permissions(guarded):
    ways = {f"pods/{part}": ["get", "create"] for part in ("exec", "portforward", "proxy")}
    rights = LOOKING | ways | {"secrets": ["get"]}
    deployments.grant(guarded.cluster, guarded.namespace, LIMITED, rights)
    found = guarded.verify(context=LIMITED)
    for check in ("ping", "bullmq.job", "memory.overcommit", "metrics"):
        assert found.verdict(check) == "pass"
    assert found.verdict("cluster.address") == "unknown"
    host = f"redis.{guarded.namespace}.svc.cluster.local"
    assert f"own pod, {host} answers: PONG" in found.seen("cluster.address")


def test_given_password_replaces_an_unreadable_secret(guarded, tmp_path):
    rights = LOOKING | {"pods/portforward": ["get", "create"]}
    deployments.grant(guarded.cluster, guarded.namespace, LIMITED, rights)
    missed = guarded.sturdis("cli", "ping", context=LIMITED)
    assert (missed.returncode, error_code(missed)) == (18, "cluster.forbidden")
    assert f"secret/{SECRET}" in missed.stderr
    file = tmp_path / "password"
    file.write_text(guarded.passwords[2])
    file.chmod(0o600)
    given = ("--password-file", str(file))
    answer = guarded.sturdis("cli", *given, "acl", "whoami", context=LIMITED)
    assert (answer.stdout, answer.stderr) == ("sturdis\n", "")


def test_forbidden_restart_is_unknown_and_keeps_the_pod(guarded):
    rights = LOOKING | {"pods/portforward": ["get", "create"], "secrets": ["get"]}
    deployments.grant(guarded.cluster, guarded.namespace, LIMITED, rights)
    before = guarded.get("pod", POD)["metadata"]["uid"]
    found = guarded.verify("--restart", "--yes", context=LIMITED)
    assert found.verdict("persistence.restart") == "unknown"
    assert "permission to delete pod/redis-0" in found.seen("persistence.restart")
    assert guarded.get("pod", POD)["metadata"]["uid"] == before
