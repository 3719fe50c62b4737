"""The chart never exposes data that may have had a password (fake API server)."""

import pytest

from sturdis.deploy.gitops import chart
from sturdis.model.render import objects
from sturdis.model.spec import file as specfile
from tests.support.api_server import serve_objects
from tests.support.gitops_tools import helm, write

pytestmark = pytest.mark.tier("helm")

CLOSED = "access: {passwordSecret: auth}"


def read(text):
    return specfile.read(f"environments: {{}}\n{text}", source="sturdis.yaml")


def make_stateful_set(text):
    manifests = objects.build_cluster_deployment(read(text).base.spec).wanted
    return next(manifest for manifest in manifests if manifest["kind"] == "StatefulSet")


def make_pod(text):
    spec = make_stateful_set(text)["spec"]["template"]["spec"]
    return {"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "redis-0"}, "spec": spec}


def make_claim(name="data-redis-0"):
    return {"apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": {"name": name}}


CASES = {
    "new": ("", "", [], ""),
    "kept": ("", "", [make_claim()], "the claim data-redis-0 exists"),
    "named": ("storage: {existingClaim: old}", "", [make_claim("old")], "the claim old exists"),
    "given": ("", "access.passwordSecret=auth", [make_claim()], ""),
    "meant": ("access: {open: true}", "", [make_claim()], ""),
    "sentinel": ("topology: sentinel", "", [make_claim()], ""),  # it always has a password
    "closed": ("", "", [make_claim(), make_stateful_set(CLOSED)], "access.passwordSecret=auth"),
    "open": ("", "", [make_claim(), make_stateful_set("")], ""),
    "growing-closed": ("", "", [make_claim(), make_pod(CLOSED)], "access.passwordSecret=auth"),
    "growing-open": ("", "", [make_claim(), make_pod("")], ""),
}


@pytest.mark.slow
@pytest.mark.parametrize(("text", "values", "held", "refusal"), CASES.values(), ids=CASES)
def test_removing_the_password_must_be_explicit(text, values, held, refusal, tmp_path):
    write(chart.render_chart(read(text)), tmp_path)
    with serve_objects(held, tmp_path) as kubeconfig:
        result = helm(
            "template", "any", tmp_path / "charts/redis", "--set", values,
            "--dry-run=server", "--disable-openapi-validation", "--take-ownership",
            "--kubeconfig", kubeconfig,
        )  # fmt: skip
    assert bool(result.returncode) == bool(refusal), result.stderr
    assert refusal in result.stderr
