"""Growing a volume that is managed by Argo CD or Flux."""

import copy
from dataclasses import replace

import pytest

from sturdis.deploy.apply.facts import ApplyFacts
from sturdis.deploy.apply.plan import Action
from sturdis.deploy.gitops import tree
from sturdis.deploy.grow import plan
from sturdis.model.render.objects import GitSource
from sturdis.model.spec import file
from tests.support.growing import (
    DESIRED_SPEC,
    SET,
    SMALL,
    SimulatedCluster,
    get_actions,
    plan_growth,
    render_stateful_set,
)

pytestmark = pytest.mark.pure


def add_argo_tracking(facts: ApplyFacts, kind: str = "StatefulSet") -> ApplyFacts:
    live = copy.deepcopy(dict(facts.live))
    note = {"argocd.argoproj.io/tracking-id": "cache:apps/StatefulSet:redis/redis"}
    for ref, manifest in live.items():
        if manifest is not None and ref.kind.kind == kind:
            manifest["metadata"]["annotations"] = note
            manifest["metadata"]["managedFields"] = [{"manager": "argocd", "operation": "Apply"}]
    return replace(facts, live=live)


@pytest.mark.parametrize("kind", ["StatefulSet", "Service"])
def test_changes_only_the_claim_under_argo_cd(kind):
    facts = add_argo_tracking(SimulatedCluster(SMALL, "10Gi").facts, kind)
    plan.ensure_expandable(DESIRED_SPEC, facts)
    growth = plan_growth(DESIRED_SPEC, facts)
    assert get_actions(growth) == [Action.GROW]
    assert growth.waits is True
    assert growth.keeper == "Argo CD, Application cache"


def test_shows_required_git_change_until_volume_size_matches():
    grown = SimulatedCluster(DESIRED_SPEC, "20Gi")
    assert plan_growth(DESIRED_SPEC, add_argo_tracking(grown.facts)).keeper == ""
    live = {**grown.facts.live, SET: render_stateful_set(SMALL)}
    behind = add_argo_tracking(replace(grown.facts, live=live))
    growth = plan_growth(DESIRED_SPEC, behind)
    assert growth.is_done is True
    assert growth.keeper == "Argo CD, Application cache"


def test_leaves_recreating_the_statefulset_to_argo_cd():
    facts = add_argo_tracking(SimulatedCluster(DESIRED_SPEC, "20Gi").facts, "Service")
    gone = replace(facts, live={**facts.live, SET: None})
    growth = plan_growth(DESIRED_SPEC, gone)
    assert get_actions(growth) == []
    assert bool(growth.keeper)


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
    old, new = (tree.render_tree(file, GitSource("ssh://git.local/app.git")) for file in files)
    changed = {path for path in new if old.get(path) != new[path]}
    paths = plan.list_affected_files(files[1], environment)
    assert paths[-1] == tree.checksum_file_path(files[1])
    assert paths[0] in changed
    of_its_own = {path for path in changed if f"/{environment or 'base'}/" in path}
    assert of_its_own <= {*paths, paths[0].replace("statefulset.patch", "kustomization")}
