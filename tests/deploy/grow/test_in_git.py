"""Growing a volume that is managed by Argo CD or Flux."""

import copy
from dataclasses import replace

import pytest

from sturdis.deploy.apply.facts import Facts
from sturdis.deploy.apply.plan import Action
from sturdis.deploy.gitops import tree
from sturdis.deploy.grow import plan
from sturdis.model.render.objects import Source
from sturdis.model.spec import file
from tests.support.growing import (
    SET,
    SMALL,
    WANTED,
    World,
    actions,
    decided,
    set_of,
)

pytestmark = pytest.mark.pure


def tracked(facts: Facts, kind: str = "StatefulSet") -> Facts:
    live = copy.deepcopy(dict(facts.live))
    note = {"argocd.argoproj.io/tracking-id": "cache:apps/StatefulSet:redis/redis"}
    for ref, manifest in live.items():
        if manifest is not None and ref.kind.kind == kind:
            manifest["metadata"]["annotations"] = note
            manifest["metadata"]["managedFields"] = [{"manager": "argocd", "operation": "Apply"}]
    return replace(facts, live=live)


@pytest.mark.parametrize("kind", ["StatefulSet", "Service"])
def test_changes_only_the_claim_under_argo_cd(kind):
    facts = tracked(World(SMALL, "10Gi").facts, kind)
    plan.refuse_growth(WANTED, facts)
    growth = decided(WANTED, facts)
    assert (actions(growth), growth.waits) == ([Action.GROW], True)
    assert growth.keeper == "Argo CD, Application cache"


def test_shows_what_to_commit_until_the_size_matches():
    grown = World(WANTED, "20Gi")
    assert decided(WANTED, tracked(grown.facts)).keeper == ""
    live = {**grown.facts.live, SET: set_of(SMALL)}
    behind = tracked(replace(grown.facts, live=live))
    growth = decided(WANTED, behind)
    assert (growth.is_done, growth.keeper) == (True, "Argo CD, Application cache")


def test_leaves_recreating_the_statefulset_to_argo_cd():
    facts = tracked(World(WANTED, "20Gi").facts, "Service")
    gone = replace(facts, live={**facts.live, SET: None})
    growth = decided(WANTED, gone)
    assert (actions(growth), bool(growth.keeper)) == ([], True)


SPEC_FILE = """
gitops: {{repoURL: ssh://git.local/app.git}}
storage: {{size: {base}}}
environments: {{stage: {{}}, prod: {{storage: {{size: {prod}}}}}}}
"""


@pytest.mark.slow
@pytest.mark.parametrize(
    ("environment", "before", "after"),
    [
        ("prod", {"base": "10Gi", "prod": "20Gi"}, {"base": "10Gi", "prod": "40Gi"}),
        ("prod", {"base": "10Gi", "prod": "10Gi"}, {"base": "10Gi", "prod": "40Gi"}),
        (None, {"base": "10Gi", "prod": "20Gi"}, {"base": "15Gi", "prod": "20Gi"}),
    ],
)
def test_lists_exactly_the_files_that_rendering_changes(environment, before, after):
    files = [
        file.read(SPEC_FILE.format(**sizes), source="sturdis.yaml") for sizes in (before, after)
    ]
    old, new = (tree.tree(file, Source("ssh://git.local/app.git")) for file in files)
    changed = {path for path in new if old.get(path) != new[path]}
    paths = plan.files(files[1], environment)
    assert paths[-1] == tree.sums_path(files[1])
    assert paths[0] in changed
    of_its_own = {path for path in changed if f"/{environment or 'base'}/" in path}
    assert of_its_own <= {*paths, paths[0].replace("statefulset.patch", "kustomization")}
