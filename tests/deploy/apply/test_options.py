"""Options of `apply` and `grow` that are refused before a cluster is asked."""

import os

import pytest

from tests.support.running import error_code, sturdis

NOWHERE = {"KUBECONFIG": "/nonexistent/config"}


@pytest.mark.slow
@pytest.mark.parametrize("verb", ["apply", "grow"])
@pytest.mark.parametrize("seconds", ["nan", "inf", "-inf", "-1", "soon"])
def test_rejects_invalid_wait_time(verb, seconds):
    result = sturdis(verb, f"--wait={seconds}", env=os.environ | NOWHERE)
    assert result.returncode == 2
    assert error_code(result) == "usage"
    assert "--wait" in result.stderr


@pytest.mark.parametrize("verb", ["apply", "grow"])
def test_suggestions_include_config_and_context(verb, tmp_path):
    """An API server that is not there refuses at once."""
    config = tmp_path / "config"
    config.write_text(
        "apiVersion: v1\nkind: Config\n"
        'clusters: [{name: gone, cluster: {server: "https://127.0.0.1:1"}}]\n'
        "users: [{name: nobody, user: {token: x}}]\n"
        "contexts: [{name: gone, context: {cluster: gone, user: nobody}}]\n"
    )
    result = sturdis(verb, "--context", "gone", env={**os.environ, "KUBECONFIG": str(config)})
    assert error_code(result) == "cluster.unreachable"
    assert "kubectl --context gone cluster-info" in result.stderr
