"""Cluster selection and authentication with common kubeconfig layouts."""

import os
import stat
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest
import yaml

from tests.cluster import clusters
from tests.cluster.machine.places import LIMITED

ASK = """
from sturdis.access.kubernetes.api import Cluster
from sturdis.model.manifests import NAMESPACE, Ref
from sturdis.errors import SturdisError
try:
    with Cluster({context!r}) as cluster:
        print("there" if cluster.get(Ref(NAMESPACE, "default")) else "not there")
except SturdisError as error:
    print(error.code, error.why)
"""


@pytest.fixture
def parts(cluster: clusters.Cluster) -> dict[str, Any]:
    """Give what the cluster's own kubeconfig says."""
    content: dict[str, Any] = yaml.safe_load(cluster.kubeconfig.read_text())
    return {"apiVersion": "v1", "kind": "Config"} | content


def query_cluster(*files: Path, context: str | None = None) -> str:
    """Give what was answered to who goes by these files."""
    joined = os.pathsep.join(map(str, files))
    result = subprocess.run(
        [sys.executable, "-c", ASK.format(context=context)],
        env={**os.environ, "KUBECONFIG": joined},
        capture_output=True,
        text=True,
        check=False,
    )
    assert not result.stderr, result.stderr
    return result.stdout.strip()


def write(path: Path, content: dict[str, Any]) -> Path:
    path.write_text(yaml.safe_dump(content))
    return path


def test_merges_files_and_first_definition_wins(cluster, parts, tmp_path):
    contexts = {key: parts[key] for key in ("apiVersion", "kind", "contexts")}
    wrong = (
        {"name": entry["name"], "user": {"token": "wrong"}} if (entry := parts["users"][0]) else {}
    )
    files = (
        write(tmp_path / "a", contexts | {"current-context": cluster.context}),
        write(tmp_path / "b", {"clusters": parts["clusters"], "users": parts["users"]}),
        write(tmp_path / "c", {"users": [wrong], "current-context": "elsewhere"}),
    )
    assert query_cluster(*files) == "there"
    assert (
        query_cluster(tmp_path / "none", *files) == "there"
    )  # kubectl passes over those not there
    assert "cluster.denied" in query_cluster(files[2], *files, context=cluster.context)


@pytest.mark.parametrize("version", ["v1", "v1beta1"])
def test_login_helper_is_run_for_a_token(cluster, parts, tmp_path, version):
    (user,) = (entry for entry in parts["users"] if entry["name"] != LIMITED)
    token = user["user"].get("token")
    if token is None:
        pytest.skip("the context of this cluster has no token to hand on")
    api = f"client.authentication.k8s.io/{version}"
    helper = tmp_path / "helper"
    helper.write_text(
        f'#!/bin/sh\necho \'{{"apiVersion":"{api}","kind":"ExecCredential",'
        f'"status":{{"token":"\'$TOKEN\'"}}}}\'\n'
    )
    helper.chmod(helper.stat().st_mode | stat.S_IXUSR)
    called = {
        "apiVersion": api,
        "command": str(helper),
        "env": [{"name": "TOKEN", "value": token}],
        "interactiveMode": "Never",
    }
    user["user"] = {"exec": called}
    assert query_cluster(write(tmp_path / "config", parts), context=cluster.context) == "there"
    user["user"]["exec"]["command"] = str(tmp_path / "not-there")
    output = query_cluster(write(tmp_path / "config", parts), context=cluster.context)
    assert output.startswith("cluster.kubeconfig")


@pytest.mark.parametrize("text", ["{", "[]", "clusters: 1", "contexts: [{}]", "\x00"])
def test_reports_invalid_kubeconfig_without_its_contents(tmp_path, text):
    file = tmp_path / "config"
    file.write_text(f"users: [{{name: a, user: {{token: a-secret}}}}]\n{text}")
    output = query_cluster(file)
    assert output.startswith(("cluster.kubeconfig", "cluster.none"))
    assert "a-secret" not in output


def test_fails_without_current_context(cluster, parts, tmp_path):
    parts.pop("current-context", None)
    file = write(tmp_path / "config", parts)
    assert query_cluster(file).startswith("cluster.none")
    assert query_cluster(file, context=cluster.context) == "there"


def test_impersonated_user_has_only_their_own_permissions(cluster, parts, tmp_path):
    (context,) = (
        entry["context"] for entry in parts["contexts"] if entry["name"] == cluster.context
    )
    (user,) = (entry["user"] for entry in parts["users"] if entry["name"] == context["user"])
    user["as"] = "sturdis-test-nobody"
    output = query_cluster(write(tmp_path / "config", parts), context=cluster.context)
    assert output.startswith("cluster.forbidden")
    user["as-groups"] = ["system:masters"]
    assert query_cluster(write(tmp_path / "config", parts), context=cluster.context) == "there"
