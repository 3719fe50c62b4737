"""Error reporting for unexpected API server responses and local failures."""

import json
import os
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

import pytest

from sturdis.model.render import objects
from sturdis.model.spec import Access, Spec
from tests.support.http_servers import fixed_response_server
from tests.support.running import STURDIS, error_code, sturdis

VERBS = [
    ("apply", "--dry-run"),
    ("grow", "--dry-run"),
    ("doctor", "--context", "there"),
    ("verify", "--context", "there"),
    ("cli", "--context", "there", "ping"),
    ("connect", "--context", "there"),
]


@pytest.fixture
def environ(tmp_path: Path) -> Callable[[str], dict[str, str]]:
    """Give a function that gives an environment whose current context leads to an address."""

    def write_kubeconfig(server: str) -> dict[str, str]:
        config = tmp_path / "config"
        config.write_text(
            f"""\
apiVersion: v1
kind: Config
clusters: [{{name: there, cluster: {{server: "{server}"}}}}]
users: [{{name: nobody, user: {{}}}}]
contexts: [{{name: there, context: {{cluster: there, user: nobody}}}}]
current-context: there
"""
        )
        return os.environ | {"KUBECONFIG": str(config)}

    return write_kubeconfig


@pytest.mark.slow
@pytest.mark.parametrize("words", VERBS, ids=lambda words: words[0])
def test_rejects_html_response(environ, words):
    with fixed_response_server("text/html", b"<html>Please log in</html>") as server:
        result = sturdis(*words, env=environ(server))
    assert result.returncode == 18
    assert error_code(result) == "cluster.unreachable"
    assert f"{server} responded, but is not a Kubernetes API server" in result.stderr
    assert "status 200 with text/html" in result.stderr


@pytest.mark.slow
@pytest.mark.parametrize(("body", "status"), [(b"[]", 200), (b"{}", 200), (b"{", 200), (b"", 302)])
def test_rejects_non_kubernetes_response(environ, body, status):
    with fixed_response_server("application/json", body, status) as server:
        for args in (("apply", "--dry-run"), ("verify", "--context", "there")):
            result = sturdis(*args, env=environ(server))
            assert result.returncode == 18
            assert error_code(result) == "cluster.unreachable"
            assert f"status {status}" in result.stderr


ASKING = """
from sturdis.errors import ClusterError
from sturdis.access.kubernetes.api import Cluster
from sturdis.model.manifests import POD, Ref
with Cluster() as cluster:
    try:
        print({ask})
    except ClusterError as error:
        print(error.code)
"""
READ = "cluster.get(Ref(POD, 'redis-0', 'redis'))['kind']"
WATCH = "next(cluster.watch(POD, 'redis', seconds=10))['kind']"


@pytest.mark.slow
@pytest.mark.parametrize(
    ("ask", "busy", "printed"),
    [(READ, "1", "Pod"), (WATCH, "1", "Pod"), (READ, "3600", "cluster.refused")],
)
def test_retries_busy_api_server_after_a_short_delay(environ, ask, busy, printed):
    body = b'{"kind": "Pod", "type": "ADDED", "object": {"kind": "Pod"}}'
    with fixed_response_server("application/json", body, busy=busy) as server:
        result = subprocess.run(
            [sys.executable, "-c", ASKING.format(ask=ask)],
            env=environ(server),
            capture_output=True,
            text=True,
            check=True,
        )
    assert result.stdout == f"{printed}\n"


def test_ctrl_c_during_import_is_not_reported_as_error(tmp_path):
    (tmp_path / "hiredis.py").write_text(
        "import signal\n"
        "class Interrupted:\n"
        "    def __set_name__(self, owner, name):\n"
        "        signal.raise_signal(signal.SIGINT)\n"
        "class Loaded:\n"
        "    field = Interrupted()\n"
    )
    result = subprocess.run(
        [*STURDIS, "cli", "--target", "redis://127.0.0.1:1", "ping"],
        env=os.environ | {"PYTHONPATH": str(tmp_path)},
        capture_output=True,
        text=True,
        check=False,
    )
    # From Python 3.12 on click sees the interrupt, and ends the line on which a terminal shows ^C.
    expected = "Interrupted.\n" if sys.version_info < (3, 12) else "\nInterrupted.\n"
    assert result.returncode == 130
    assert result.stdout == ""
    assert result.stderr == expected


@pytest.mark.slow
@pytest.mark.parametrize("manager", ["sturdis", "argocd-controller"])
def test_connect_uses_name_of_deployed_secret(environ, manager):
    spec = Spec(access=Access(password_secret="of-the-team"))
    objects_of_spec = objects.deployment(spec).values()
    (running,) = (manifest for manifest in objects_of_spec if manifest["kind"] == "StatefulSet")
    running["metadata"]["managedFields"] = [{"manager": manager, "operation": "Apply"}]
    with fixed_response_server("application/json", json.dumps(running).encode()) as server:
        result = sturdis("connect", "--context", "there", "--variables", env=environ(server))
    assert result.returncode == 0
    assert 'value: "redis://redis.redis.svc.cluster.local:6379"' in result.stdout
    assert "secretKeyRef: {name: of-the-team, key: password}" in result.stdout


def test_connect_fails_if_deployment_is_missing(environ):
    missing = b'{"kind": "Status", "reason": "NotFound", "code": 404}'
    with fixed_response_server("application/json", missing, 404) as server:
        result = sturdis("connect", "--context", "there", env=environ(server))
    assert error_code(result) == "cluster.no_pod"


@pytest.mark.parametrize(
    ("verb", "namespace", "why"),
    [
        ("apply", "kube-system", "is a system namespace"),
        ("apply", "", "not a valid name"),
        ("grow", "Not_A_Label", "not a valid name"),
    ],
)
def test_rejects_invalid_namespace(environ, verb, namespace, why):
    with fixed_response_server("text/html", b"") as server:
        result = sturdis(verb, "-n", namespace, "--dry-run", env=environ(server))
    assert result.returncode == 2
    assert error_code(result) == "usage"
    assert why in result.stderr
