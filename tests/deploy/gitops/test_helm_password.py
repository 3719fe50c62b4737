"""The chart changes a running server's password only if asked to (fake API server)."""

import pytest

from sturdis.deploy.gitops import run
from sturdis.model.render import objects
from sturdis.model.spec import file as specfile
from tests.support.api_server import serve_objects
from tests.support.gitops_tools import helm

pytestmark = pytest.mark.tier("helm")

CLOSED = "access: {passwordSecret: auth}"
DEFAULT = "access: {passwordSecret: redis-passwords}"
OPEN = "access: {open: true}"


def read(text):
    return specfile.read(f"environments: {{}}\n{text}", source="sturdis.yaml")


def make_stateful_set(text):
    manifests = objects.build_cluster_deployment(read(text).base.spec).wanted
    return next(manifest for manifest in manifests if manifest["kind"] == "StatefulSet")


def make_pod(text):
    spec = make_stateful_set(text)["spec"]["template"]["spec"]
    return {"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "redis-0"}, "spec": spec}


CASES = {
    "new": ("", "", [], ""),
    "same": ("", "", [make_stateful_set(DEFAULT)], ""),
    "closed": ("", "", [make_stateful_set(CLOSED)], "access.passwordSecret=auth"),
    "closed-given": ("", "access.passwordSecret=auth", [make_stateful_set(CLOSED)], ""),
    "closed-meant": (OPEN, "", [make_stateful_set(CLOSED)], ""),
    "emptied": ("", "access.passwordSecret=", [make_stateful_set(DEFAULT)], "passwordSecret"),
    "open": ("", "", [make_stateful_set(OPEN)], "the running server has no password"),
    "open-given": ("", "access.passwordSecret=auth", [make_stateful_set(OPEN)], ""),
    "open-meant": (CLOSED, "", [make_stateful_set(OPEN)], ""),
    "sentinel": ("topology: sentinel", "", [make_stateful_set("topology: sentinel")], ""),
    "growing-closed": ("", "", [make_pod(CLOSED)], "access.passwordSecret=auth"),
    "growing-open": ("", "", [make_pod(OPEN)], "the running server has no password"),
}


@pytest.mark.slow
@pytest.mark.parametrize(("text", "values", "held", "refusal"), CASES.values(), ids=CASES)
def test_changing_the_password_must_be_explicit(text, values, held, refusal, tmp_path):
    (tmp_path / "sturdis.yaml").write_text(f"environments: {{}}\n{text}")
    run.render(tmp_path, spec_file=tmp_path / "sturdis.yaml", confirm=lambda _plan: None, helm=True)
    with serve_objects(held, tmp_path) as kubeconfig:
        result = helm(
            "template", "any", tmp_path / "charts/redis", "--set", values,
            "--dry-run=server", "--disable-openapi-validation", "--take-ownership",
            "--kubeconfig", kubeconfig,
        )  # fmt: skip
    assert bool(result.returncode) == bool(refusal), result.stderr
    assert refusal in result.stderr
