"""The Helm chart is valid and produces the same objects as Kustomize."""

import pytest

from sturdis.deploy.gitops import tree
from sturdis.model.render import objects
from sturdis.model.spec import file as specfile
from tests.support.gitops_tools import (
    ENVIRONMENTS_DIFFER,
    helm,
    index_by_name,
    parse_release,
    render_chart,
    run_kustomize,
    write,
)

pytestmark = [pytest.mark.tier("helm"), pytest.mark.tier("kubectl")]

DIFFERING = ENVIRONMENTS_DIFFER.replace(
    "{networkPolicy: true}", "{networkPolicy: true, passwordSecret: auth}"
)

PARENT = """\
apiVersion: v2
name: shop
version: 1.0.0
dependencies: [{name: redis, version: 1.x.x, repository: "file://../redis"}]
"""


@pytest.mark.slow
@pytest.mark.parametrize(
    "text", ["environments: {}\naccess: {passwordSecret: auth}", DIFFERING], ids=["base", "many"]
)
def test_helm_matches_kustomize_except_for_the_namespace(text, tmp_path):
    file = specfile.read(text, source="sturdis.yaml")
    charts = render_chart(text, tmp_path)
    write(tree.render_tree(file, None), tmp_path)
    tree_of = tmp_path / "apps/infrastructure/redis"
    folders = {name: f"overlays/{name}" for name in file.environments} or {"base": "base"}
    for name, folder in folders.items():
        result = helm("template", "redis", charts, "-n", "redis", "--set", f"environment={name}")
        kept = (
            manifest
            for manifest in run_kustomize(tree_of / folder)
            if manifest["kind"] != "Namespace"
        )
        assert parse_release(result) == index_by_name(map(objects.relabel_for_helm, kept))


@pytest.mark.slow
def test_chart_is_valid_and_works_as_a_dependency(tmp_path):
    render_chart("", tmp_path)
    checked = helm("lint", "--strict", tmp_path / "charts/redis")
    assert checked.returncode == 0, checked.stdout + checked.stderr
    parent = tmp_path / "charts/shop"
    parent.mkdir()
    (parent / "Chart.yaml").write_text(PARENT)
    assert helm("dependency", "update", parent).returncode == 0
    result = helm("template", "shop", parent, "--set", "redis.environment=stage")
    assert "storage: 5Gi" in result.stdout, result.stderr
    (parent / "values.yaml").write_text('redis: {storage: {class: ""}}')
    result = helm("template", "shop", parent, "-n", "shop")
    assert parse_release(result)["StatefulSet", "shop-redis"]["metadata"]["namespace"] == "shop"
    assert "storageClassName" not in result.stdout
    rejected = helm("template", "shop", parent, "--set", "redis.environment=prdo")
    assert 'there is no environment "prdo"; there are: prod, stage' in rejected.stderr
