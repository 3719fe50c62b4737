"""Validation of the options that select a Kubernetes deployment."""

import os
import threading

import pytest

from tests.support.running import error_code, sturdis

NOWHERE = {"KUBECONFIG": "/nonexistent/config"}


@pytest.mark.parametrize(
    ("words", "expected"),
    [
        (("verify", "redis://127.0.0.1:1", "--context", "c"), "both an address and --context"),
        (("cli", "--target", "redis://127.0.0.1:1", "--context", "c", "ping"), "both an address"),
        (("verify", "-n", "redis"), "--namespace requires --context"),
        (("cli", "-n", "redis", "ping"), "--namespace requires --context"),
        (
            ("verify", "--context", "c", "--tls-ca", "ca.pem"),
            "--tls-* options cannot be combined with --context",
        ),
        (("verify", "--context", "c", "-n", "../other"), "'../other' is not a valid name"),
        (("verify", "--context", "c", "--metrics", "ftp://x"), "the metrics URL"),
        (("verify", "--context", ""), "--context is empty"),
        (("cli", "--context", "", "ping"), "--context is empty"),
        (("doctor", "--context", ""), "--context is empty"),
        (("apply", "--context", ""), "--context is empty"),
        (("grow", "--context="), "--context is empty"),
    ],
)
def test_rejects_conflicting_options_before_connecting(words, expected):
    result = sturdis(*words, env=os.environ | NOWHERE)
    assert result.returncode == 2
    assert error_code(result).startswith("usage")
    assert expected in result.stderr


@pytest.mark.parametrize("verb", ["verify", "cli"])
def test_rejects_unknown_environment_first(verb, tmp_path):
    spec = tmp_path / "sturdis.yaml"
    spec.write_text("name: redis\n")
    where = ("--context", "c", "--spec", str(spec), "--env", "nope")
    result = sturdis(verb, *where, *(["ping"] if verb == "cli" else []), env=os.environ | NOWHERE)
    assert result.returncode == 2


@pytest.mark.parametrize("verb", ["verify", "cli"])
def test_reports_missing_kubeconfig(verb):
    args = ("--context", "c", *(["ping"] if verb == "cli" else []))
    result = sturdis(verb, *args, env=os.environ | NOWHERE)
    assert result.returncode == 18
    assert error_code(result).startswith("cluster.")


GONE = """\
apiVersion: v1
kind: Config
clusters: [{name: gone, cluster: {server: "https://127.0.0.1:1"}}]
users: [{name: nobody, user: {token: x}}]
contexts: [{name: gone, context: {cluster: gone, user: nobody}}]
"""


def test_reports_unreachable_api_server(tmp_path):
    config = tmp_path / "config"
    config.write_text(GONE)
    for args in (("verify", "--context", "gone"), ("cli", "--context", "gone", "ping")):
        result = sturdis(*args, env=os.environ | {"KUBECONFIG": str(config)})
        assert result.returncode == 18
        assert error_code(result) == "cluster.unreachable"


def test_kubeconfig_may_come_through_a_pipe(tmp_path):
    pipe = tmp_path / "config"
    os.mkfifo(pipe)
    writing = threading.Thread(target=pipe.write_text, args=(GONE,))
    writing.start()
    result = sturdis("verify", "--context", "gone", env=os.environ | {"KUBECONFIG": str(pipe)})
    writing.join()
    assert result.returncode == 18
    assert error_code(result) == "cluster.unreachable"


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        (GONE + "current-context: 5\n", "current-context is not a string"),
        (GONE + "current-context: [gone]\n", "current-context is not a string"),
    ],
)
@pytest.mark.parametrize("words", [("apply", "--dry-run"), ("verify", "--context", "gone")])
def test_reports_invalid_current_context(tmp_path, words, text, expected):
    config = tmp_path / "config"
    config.write_text(text)
    result = sturdis(*words, env=os.environ | {"KUBECONFIG": str(config)})
    assert result.returncode == 18
    assert error_code(result) == "cluster.kubeconfig"
    assert expected in result.stderr


@pytest.mark.parametrize(
    ("there", "wrong"),
    [
        ("user: {token: x}", "user: 5"),
        ("user: {token: x}", "user: {client-certificate: 5}"),
        ("user: {token: x}", "user: {exec: 5}"),
        ('server: "https', '"certificate-authority": [5], server: "https'),
        ("https://127.0.0.1:1", "\\0"),
        ("cluster: gone, user", "cluster: 5, user"),
    ],
)
def test_reports_invalid_kubeconfig(tmp_path, there, wrong):
    config = tmp_path / "config"
    config.write_text(GONE.replace(there, wrong))
    result = sturdis(
        "cli", "--context", "gone", "ping", env=os.environ | {"KUBECONFIG": str(config)}
    )
    assert result.returncode == 18
    assert error_code(result) == "cluster.kubeconfig"


def test_reports_login_helper_that_cannot_run(tmp_path):
    helper = tmp_path / "helper"
    helper.touch()  # without the right to run it
    called = f"{{apiVersion: client.authentication.k8s.io/v1, command: {helper}}}"
    config = tmp_path / "config"
    config.write_text(GONE.replace("token: x", f"exec: {called}"))
    result = sturdis("verify", "--context", "gone", env=os.environ | {"KUBECONFIG": str(config)})
    assert result.returncode == 18
    assert error_code(result) == "cluster.kubeconfig"
    assert "cannot log in: " in result.stderr


def test_reports_kubeconfig_that_is_a_directory(tmp_path):
    result = sturdis("apply", "--dry-run", env=os.environ | {"KUBECONFIG": str(tmp_path)})
    assert result.returncode == 18
    assert error_code(result) == "cluster.kubeconfig"
    assert f"{tmp_path}: Is a directory" in result.stderr
