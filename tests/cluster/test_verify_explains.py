"""Errors and advice from `verify` and `cli` refer to the actual deployment."""

import base64
import json
import os
import re
import secrets
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.cluster import deployments
from tests.cluster.applying import ApplyRunner, extract_commands
from tests.cluster.clusters import Cluster
from tests.cluster.deployments import POD, SECRET, RunningDeployment
from tests.support.running import error_code, sturdis

pytestmark = pytest.mark.xdist_group("verify explains")


@pytest.fixture(scope="module")
def guarded(
    cluster: Cluster, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[RunningDeployment]:
    """Yield a shared deployment whose Secret no longer matches the server's password."""
    folder = tmp_path_factory.mktemp("guarded")
    with deployments.temporary_deployment(cluster, folder, password=True) as deployment:
        other = base64.b64encode(secrets.token_hex(12).encode()).decode()
        patch = json.dumps({"data": {"sturdis-password": other}})
        file = folder / "patch"
        file.write_text(patch)
        deployment.kubectl("patch", "secret", SECRET, "--type=merge", "--patch-file", str(file))
        yield deployment


def test_reports_changed_secret_with_its_key(guarded):
    result = guarded.sturdis("cli", "ping", env=os.environ | {"REDISCLI_AUTH": "does not count"})
    assert result.returncode == 14
    assert error_code(result) == "access.denied"
    assert f"secret/{SECRET}" in result.stderr
    assert "sturdis-password" in result.stderr
    context = guarded.cluster.context
    namespace = guarded.namespace
    assert f"kubectl --context {context} -n {namespace} delete pod {POD}" in result.stderr
    assert "unix:" not in result.stderr
    assert "REDISCLI_AUTH" not in result.stderr


def test_checks_blocked_by_a_wrong_password_name_the_pod(guarded):
    report = guarded.verify()
    assert report.verdict("ping") == "unknown"
    assert f"secret/{SECRET}" in report.seen("ping")
    assert "unix:" not in json.dumps(report.checks)


def test_login_error_points_to_given_password(guarded, tmp_path):
    file = tmp_path / "password"
    file.write_text("wrong")
    file.chmod(0o600)
    result = guarded.sturdis("cli", "--password-file", str(file), "ping")
    assert result.returncode == 14
    assert error_code(result) == "access.denied"
    assert "rejected the password for the user sturdis" in result.stderr
    file.write_text(guarded.passwords[2])
    assert guarded.sturdis("cli", "--password-file", str(file), "ping").stdout == "PONG\n"


def test_finds_secret_not_named_in_the_config(guarded):
    lines = guarded.file.read_text().splitlines(keepends=True)
    other = guarded.file.with_name("open.yaml")
    other.write_text("".join(line for line in lines if not line.startswith("access:")))
    result = guarded.sturdis("cli", "ping", spec=other)
    assert result.returncode == 14
    assert error_code(result) == "access.denied"
    assert f"secret/{SECRET}" in result.stderr


def test_never_suggests_apply_for_another_namespace(guarded, tmp_path):
    elsewhere = tmp_path / "elsewhere.yaml"
    text = guarded.file.read_text().replace(guarded.namespace, "elsewhere")
    elsewhere.write_text(text.replace("limit: 128Mi", "limit: 256Mi"))
    report = guarded.verify("-n", guarded.namespace, spec=elsewhere)
    context = guarded.cluster.context
    apply = f"sturdis apply --context {context} -n {guarded.namespace} --spec {elsewhere}"
    assert extract_commands(report.checks["cluster.drift"]["do"]) == [apply]
    result = guarded.sturdis("verify", "-n", guarded.namespace, "--restart", spec=elsewhere)
    command = f"sturdis verify --context {context} -n {guarded.namespace} --spec {elsewhere}"
    assert f"{command} --restart --yes" in result.stderr


def test_works_with_a_long_tmpdir(guarded, tmp_path):
    folder = tmp_path / ("long" * 30)
    folder.mkdir()
    file = tmp_path / "password"
    file.write_text(guarded.passwords[2])
    file.chmod(0o600)
    env = os.environ | {"TMPDIR": str(folder)}
    result = guarded.sturdis("cli", "--password-file", str(file), "ping", env=env)
    assert result.stdout == "PONG\n"
    assert result.stderr == ""
    assert list(folder.iterdir()) == []


DOCUMENT = Path(__file__).parents[2] / "docs" / "kubernetes.md"


def read_secret_commands(namespace: str, kubectl: str) -> str:
    """Return the documented commands that create the Secret, adapted to `namespace`."""
    match = re.search(r"```sh\n(kubectl apply .*?)```", DOCUMENT.read_text(), re.DOTALL)
    assert match, "docs/kubernetes.md does not say how the Secret is made"
    return match[1].replace("-n redis ", f"-n {namespace} ").replace("kubectl ", f"{kubectl} ")


def test_documented_password_setup_passes(cluster, tmp_path):
    name = f"sturdis-{secrets.token_hex(4)}"
    with cluster.namespace(name, create=False):
        applying = ApplyRunner(cluster, name, tmp_path)
        gitops = {"repoURL": "ssh://git.test/app.git"}
        spec = applying.spec(access={"passwordSecret": SECRET}, gitops=gitops)
        assert sturdis("render", "--spec", str(spec), "-o", str(tmp_path)).returncode == 0
        kubectl = f"{cluster.program} --context {cluster.context}"
        subprocess.run(["sh", "-ec", read_secret_commands(name, kubectl)], cwd=tmp_path, check=True)
        applying.apply()
        target_args = ("--context", cluster.context, "--spec", str(spec))
        result = sturdis("verify", *target_args, "--json", timeout=300)
        checks = {check["id"]: check for check in json.loads(result.stdout)["checks"]}
        assert result.returncode == 0, checks
        assert "not created by Sturdis" not in checks["cluster.drift"]["seen"]


def test_foreign_namespace_causes_no_drift(cluster, namespace, tmp_path):
    applying = ApplyRunner(cluster, namespace, tmp_path)
    spec = applying.spec()
    applying.apply()
    result = sturdis(
        "verify", "--context", cluster.context, "--spec", str(spec), "--json", timeout=300
    )
    checks = {check["id"]: check for check in json.loads(result.stdout)["checks"]}
    assert result.returncode == 0, checks
    assert f"namespace/{namespace}: not created by Sturdis" in checks["cluster.drift"]["seen"]
