"""Runs each command with only the permissions of its role in `examples/rights`."""

import json
import os
import subprocess
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest
import yaml

from tests import tiers
from tests.cluster import deployments, pods
from tests.cluster.clusters import Cluster
from tests.cluster.deployments import POD, RunningDeployment
from tests.cluster.machine.places import HOOKS
from tests.support.running import sturdis

pytestmark = pytest.mark.xdist_group("rights")

ROLES = tiers.ROOT / "examples/rights"
ACCOUNT = "limited"


@pytest.fixture(scope="module")
def guarded(
    cluster: Cluster, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[RunningDeployment]:
    folder = tmp_path_factory.mktemp("guarded")
    with deployments.temporary_deployment(cluster, folder, password=True) as deployment:
        yield deployment


def create_user(cluster: Cluster, namespace: str, role: str, file: Path) -> Path:
    """Make a service account with a role of ours, and return its kubeconfig."""

    def kubectl(*args: str) -> str:
        return cluster.kubectl("-n", namespace, *args)

    kubectl("create", "serviceaccount", f"{ACCOUNT}-{role}")
    kubectl("apply", "-f", str(ROLES / f"{role}.yaml"))
    kubectl(
        "create",
        "rolebinding",
        f"sturdis-{role}",
        f"--role=sturdis-{role}",
        f"--serviceaccount={namespace}:{ACCOUNT}-{role}",
    )
    kubectl("apply", "-f", str(ROLES / "nodes.yaml"))
    kubectl(
        "create", "clusterrolebinding", f"{namespace}-{role}", "--clusterrole=sturdis-nodes",
        f"--serviceaccount={namespace}:{ACCOUNT}-{role}",
    )  # fmt: skip
    config = yaml.safe_load(kubectl("config", "view", "--raw", "--minify", "--flatten"))
    token = kubectl("create", "token", f"{ACCOUNT}-{role}").strip()
    (user,) = config["users"]
    user["user"] = {"token": token}
    file.write_text(yaml.safe_dump(config))
    file.chmod(0o600)
    return file


@pytest.fixture(scope="module")
def as_user(
    guarded: RunningDeployment, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[Callable[..., subprocess.CompletedProcess[str]]]:
    """Give a function that runs a verb on the deployment as the user of a role."""
    folder = tmp_path_factory.mktemp("users")
    files: dict[str, Path] = {}

    def run(role: str, verb: str, *args: str, **how: Any) -> subprocess.CompletedProcess[str]:
        if role not in files:
            files[role] = create_user(guarded.cluster, guarded.namespace, role, folder / role)
        env = {**os.environ, "KUBECONFIG": str(files[role])}
        if verb == "drill":  # its options follow the second word
            where = ("--context", guarded.cluster.context, "--spec", str(guarded.file))
            return sturdis(verb, *args, *where, "--hooks", str(HOOKS), env=env)
        return guarded.sturdis(verb, *args, env=env, **how)

    yield run
    for role in files:  # it is in no namespace that goes
        guarded.cluster.kubectl("delete", "clusterrolebinding", f"{guarded.namespace}-{role}")


@pytest.mark.thorough
def test_role_suffices_for_verify_and_doctor(guarded, as_user):
    result = as_user("verify", "verify", "--json")
    checks = {check["id"]: check for check in json.loads(result.stdout)["checks"]}
    ill = {"unknown", "fail"}
    assert {name: check["seen"] for name, check in checks.items() if check["verdict"] in ill} == {}
    assert as_user("verify", "cli", "acl", "whoami").stdout == "sturdis\n"
    assert as_user("verify", "doctor").stdout == guarded.sturdis("doctor").stdout
    assert as_user("verify", "verify", "--restart", "--yes").returncode == 0
    guarded.cluster.wait_ready(guarded.namespace, POD)


def test_role_suffices_for_apply_and_grow(guarded, as_user):
    restarted = guarded.with_spec(memory="{limit: 160Mi}")
    for expected in ("Redis is ready at", "Nothing changed"):
        result = as_user("apply", "apply", "--yes", "--wait", "120", spec=restarted)
        assert result.returncode == 0, result.stderr
        assert expected in result.stdout
    larger = guarded.with_spec(memory="{limit: 160Mi}", storage="{size: 2Gi}")
    result = as_user("apply", "grow", "--yes", spec=larger)
    assert result.returncode == 0, result.stderr


@pytest.mark.thorough
def test_role_suffices_for_a_drill(guarded, as_user):
    guarded.kubectl("label", "namespace", guarded.namespace, "sturdis/drills=allowed")
    result = as_user("drill", "drill", "run", "pod-delete", "--rounds", "1")
    assert result.returncode == 0, result.stdout + result.stderr


@pytest.mark.thorough
def test_role_suffices_for_migrate(guarded, as_user):
    assert guarded.sturdis("cli", "flushall").stdout == "OK\n", "what other tests left"
    old = (pods.service("queue", 6379), pods.stateful_redis("queue", deployments.IMAGE, "1Gi"))
    guarded.cluster.apply(*old, namespace=guarded.namespace)
    guarded.cluster.wait_ready(guarded.namespace, "queue-0")
    for args in (("--yes",), ("--confirm", "--yes")):
        result = as_user("migrate", "migrate", "--from", "redis://queue", *args)
        assert result.returncode == 0, result.stderr
