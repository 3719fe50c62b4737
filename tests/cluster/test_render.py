"""The API server accepts the rendered manifests and returns them unchanged."""

import contextlib
import json
import lzma
from collections.abc import Iterator
from typing import Any

import pytest
import yaml

from sturdis.deploy.gitops import tree
from sturdis.model import manifests
from sturdis.model.render import objects, operators
from sturdis.model.render.objects import GitSource
from sturdis.model.spec import Spec
from sturdis.model.spec import file as specfile
from tests.cluster.clusters import Cluster
from tests.support import SUPPORT
from tests.support.servers import wait_until
from tests.support.spec_text import parse

DEFINITIONS = SUPPORT / "definitions"

EVERYTHING = """\
engine: {kind: valkey, image: "registry.local:5000/valkey:9.1.2"}
memory: {limit: 1.5Gi}
persistence: {fsync: always}
storage: {size: 30G}
access: {passwordSecret: redis-auth, networkPolicy: true}
monitoring:
  queues: [mails, "a, b", "é", "on"]
  exporter: {port: 9200}
  thresholds: {connections: 1000000, memoryPercent: 1, waitingJobs: 1}
"""

QUANTITIES = ["10Gi", "1.5Gi", "1e9", "1073741824", "1000Mi", "2000000000", "1500000123"]


def dry_run_apply(cluster: Cluster, namespace: str, manifest: dict[str, Any]) -> Any:
    """Give what the API server would keep of an object; unknown fields are refused."""
    meta = manifest["metadata"]
    where = {"namespace": namespace} if "namespace" in meta else {}
    payload = json.dumps(manifest | {"metadata": meta | where})
    output = cluster.kubectl(
        "apply", "--server-side", "--field-manager=sturdis", "--dry-run=server",
        "--validate=strict", "--force-conflicts", "--output=json", "--filename=-", given=payload,
    )  # fmt: skip
    return json.loads(output)


def find_drift(manifest: dict[str, Any], kept: Any) -> list[str]:
    """Name the fields that came back otherwise; where it was tried is not one."""
    meta = {key: value for key, value in manifest["metadata"].items() if key != "namespace"}
    payload = {**manifest, "metadata": meta}
    return [str(difference) for difference in manifests.find_drift(payload, kept)]


SENTINEL = """\
topology: sentinel
access: {networkPolicy: true}
environments: {}
"""


@pytest.mark.parametrize(
    "text", ["", EVERYTHING, SENTINEL], ids=["defaults", "everything", "sentinel"]
)
@pytest.mark.thorough
def test_objects_pass_strict_validation_unchanged(text, cluster, namespace):
    file = specfile.read(text, source="sturdis.yaml")
    for deployment in (file.base, *file.environments.values()):
        for path, manifest in objects.deployment(deployment.spec).items():
            assert find_drift(manifest, dry_run_apply(cluster, namespace, manifest)) == [], path


@pytest.mark.parametrize("size", QUANTITIES)
def test_quantities_round_trip(size, cluster, namespace):
    text = f"{{storage: {{size: '{size}'}}, memory: {{limit: 64Mi}}, environments: {{}}}}"
    spec = parse(text, source="sturdis.yaml")
    manifest = objects.deployment(spec)["statefulset.yaml"]
    assert find_drift(manifest, dry_run_apply(cluster, namespace, manifest)) == []


@pytest.mark.parametrize(
    "path",
    ["apps/infrastructure/redis.yaml", "apps/infrastructure/storage/longhorn-replicated.yaml"],
)
def test_extra_objects_pass_strict_validation(path, cluster, namespace):
    file = specfile.read("", source="sturdis.yaml")
    manifest = yaml.safe_load(tree.render_tree(file, GitSource("ssh://git.local/app.git"))[path])
    manifest["metadata"]["name"] = f"tried-in-{namespace}"  # a class cannot be changed
    assert find_drift(manifest, dry_run_apply(cluster, namespace, manifest)) == []


def test_namespace_enforces_pod_security(cluster, namespace):
    spec = parse("", source="sturdis.yaml")
    levels = objects.deployment(spec)["namespace.yaml"]["metadata"]["labels"]
    labels = [f"{key}={value}" for key, value in levels.items() if key.startswith("pod-security")]
    cluster.kubectl("label", "namespace", namespace, *labels)
    template = objects.deployment(spec)["statefulset.yaml"]["spec"]["template"]
    data = {"name": "data", "emptyDir": {}}  # a pod of a set has its claim here
    inside = {**template["spec"], "volumes": [*template["spec"]["volumes"], data]}
    meta = {"name": "confined", "namespace": namespace}
    pod = {"apiVersion": "v1", "kind": "Pod", "metadata": meta, "spec": inside}
    dry_run_apply(cluster, namespace, pod)
    on_the_host = json.dumps(pod | {"spec": inside | {"hostNetwork": True}})
    result = cluster.try_kubectl("create", "--dry-run=server", "-f", "-", given=on_the_host)
    assert "violates PodSecurity" in result.stderr


def wait_established(cluster: Cluster, definition: str) -> None:
    """Return when a definition's resources are served."""

    def is_established() -> bool:
        # kubectl ends at once as long as there are no conditions at all.
        wait = ("wait", "--for=condition=established", "--timeout=5s", definition)
        return cluster.try_kubectl(*wait).returncode == 0

    wait_until(is_established, f"{definition} is established")


@contextlib.contextmanager
def install_crds(cluster: Cluster) -> Iterator[None]:
    """Let the API server know the resources of operators, where it does not."""
    created = []
    for path in DEFINITIONS.glob("*.xz"):
        definition = yaml.load(lzma.decompress(path.read_bytes()), Loader=yaml.CSafeLoader)
        name = f"crd/{definition['metadata']['name']}"
        if cluster.try_kubectl("get", name).returncode:
            cluster.kubectl("create", "--filename=-", given=json.dumps(definition))
            created.append(name)
            wait_established(cluster, name)
    try:
        yield
    finally:
        if created:
            cluster.kubectl("delete", *created)


@pytest.mark.thorough
def test_operator_resources_pass_strict_validation(cluster, namespace):
    with install_crds(cluster):
        for form in operators.RENDERERS.values():
            for manifest in form(Spec()).objects:
                assert dry_run_apply(cluster, namespace, manifest)["kind"] == manifest["kind"]
