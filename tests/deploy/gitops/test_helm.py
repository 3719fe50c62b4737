"""The Helm chart is valid and produces the same objects as Kustomize."""

import pytest
import yaml

from sturdis.deploy.gitops import chart, tree
from sturdis.model.render import objects
from sturdis.model.spec import file as specfile
from tests.support.gitops_tools import (
    ENVIRONMENTS_DIFFER,
    helm,
    index_by_name,
    run_kustomize,
    write,
)

pytestmark = [pytest.mark.tier("helm"), pytest.mark.tier("kubectl")]

PARENT = """\
apiVersion: v2
name: shop
version: 1.0.0
dependencies: [{name: redis, version: 1.x.x, repository: "file://../redis"}]
"""


@pytest.mark.slow
@pytest.mark.parametrize("text", ["environments: {}", ENVIRONMENTS_DIFFER], ids=["base", "many"])
def test_helm_matches_kustomize_except_for_the_namespace(text, tmp_path):
    file = specfile.read(text, source="sturdis.yaml")
    write(chart.render_chart(file), tmp_path)
    write(tree.render_tree(file, None), tmp_path)
    charts = tmp_path / "charts/redis"
    tree_of = tmp_path / "apps/infrastructure/redis"
    folders = {name: f"overlays/{name}" for name in file.environments} or {"base": "base"}
    for name, folder in folders.items():
        result = helm("template", "any", charts, "--set", f"environment={name}")
        assert result.returncode == 0, result.stderr
        kept = (
            manifest
            for manifest in run_kustomize(tree_of / folder)
            if manifest["kind"] != "Namespace"
        )
        assert index_by_name(yaml.safe_load_all(result.stdout)) == index_by_name(
            map(objects.relabel_for_helm, kept)
        )


@pytest.mark.slow
def test_chart_is_valid_and_works_as_a_dependency(tmp_path):
    write(chart.render_chart(specfile.read("", source="sturdis.yaml")), tmp_path)
    checked = helm("lint", "--strict", tmp_path / "charts/redis")
    assert checked.returncode == 0, checked.stdout + checked.stderr
    parent = tmp_path / "charts/shop"
    parent.mkdir()
    (parent / "Chart.yaml").write_text(PARENT)
    assert helm("dependency", "update", parent).returncode == 0
    result = helm("template", "shop", parent, "--set", "redis.environment=stage")
    assert 'storage: "5Gi"' in result.stdout, result.stderr
    (parent / "values.yaml").write_text('redis: {storage: {class: ""}}')
    result = helm("template", "shop", parent, "-n", "shop")
    assert result.returncode == 0
    assert "storageClassName" not in result.stdout
    rejected = helm("template", "shop", parent, "--set", "redis.environment=prdo")
    assert 'there is no environment "prdo"; there are: stage, prod' in rejected.stderr


@pytest.mark.slow
def test_release_in_another_namespace_works_with_a_note(tmp_path):
    text = "namespace: queues"
    write(chart.render_chart(specfile.read(text, source="sturdis.yaml")), tmp_path)
    args = ("any", tmp_path / "charts/redis", "--set", "environment=stage", "-n")
    warning = "WARNING: redis is installed into the configured namespace queues, not into"
    for namespace in ("staging", "queues", "default"):
        result = helm("template", *args, namespace)
        assert result.returncode == 0
        assert (warning in result.stdout) == (namespace == "staging")
        namespaces = {
            manifest["metadata"]["namespace"] for manifest in yaml.safe_load_all(result.stdout)
        }
        assert namespaces == {"queues"}
    # Only `install` prints the notes, and it needs a cluster.
    notes = tmp_path / "charts/redis/templates/NOTES.txt"
    template = f'{{{{ define "notes" }}}}{notes.read_text()}{{{{ end }}}}'
    notes.with_name("notes.yaml").write_text(template + 'notes: {{ include "notes" . | toJson }}')
    result = helm("template", *args, "staging", "-s", "templates/notes.yaml")
    assert (
        f"redis.queues.svc.cluster.local:6379\n{warning}" in yaml.safe_load(result.stdout)["notes"]
    )
