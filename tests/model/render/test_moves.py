"""Tests for data compatibility checks when the rendered server image changes."""

import json
from typing import Any

import pytest
from hypothesis import given, settings

from sturdis.cli.shared import plan_screen
from sturdis.deploy.gitops import tree as trees
from sturdis.model.render.objects import Source
from sturdis.model.servers import MoveVerdict
from sturdis.model.spec import engine_image
from sturdis.model.spec import file as specfile
from sturdis.model.spec.file import SpecFile
from tests.support.valid_specs import files

pytestmark = pytest.mark.pure

ROOT = "apps/infrastructure/redis"
NEVER = "cannot read data written by redis 8.0.2"


def rendered(**spec_values: Any) -> trees.Tree:
    spec_values["gitops"] = {"repoURL": "ssh://git.local/app.git"}
    return _tree(specfile.read(json.dumps(spec_values), source="sturdis.yaml"))


def _tree(file: SpecFile) -> trees.Tree:
    return trees.tree(file, Source("ssh://git.local/app.git"))


def engine(image: str) -> dict[str, str]:
    return {"kind": "valkey" if "valkey" in image else "redis", "image": image}


def planned(old: trees.Tree, new: trees.Tree) -> trees.RenderPlan:
    sums = f"{ROOT}/{trees.SUMS}"
    return trees.plan("out", new, sums, {**old, sums: trees.sums_text(old)})


@pytest.mark.parametrize("image", ["redis:7.0.15", "valkey/valkey:9.1.2"])
def test_reports_incompatible_server_in_every_environment(image):
    old, new = (rendered(engine=engine(image_name)) for image_name in ("redis:8.0.2", image))
    plan = planned(old, new)
    assert [problem.partition(":")[0] for problem in plan.problems] == [
        "base", "overlays/prod", "overlays/stage",
    ]  # fmt: skip
    assert all(NEVER in problem for problem in plan.problems)
    assert plan_screen.message("problem", plan.problems[0]) == f"problem: {plan.problems[0]}"


def test_irreversible_upgrade_is_a_note():
    old, new = (
        rendered(engine=engine(image_name)) for image_name in ("redis:7.0.15", "redis:8.0.2")
    )
    plan = planned(old, new)
    assert plan.problems == ()
    assert "cannot be rolled back" in plan.notes[0]


@pytest.mark.parametrize(("old", "new"), [("redis:8.0.2", "redis:7.0.15")])
def test_each_environment_is_judged_by_its_own_server(old, new):
    before = rendered(environments={"prod": {"engine": engine(old)}, "stage": {}})
    after = rendered(environments={"prod": {"engine": engine(new)}, "stage": {}})
    (problem,) = planned(before, after).problems
    assert problem.startswith("overlays/prod: redis 7.0.15")


def test_an_environment_that_is_new_has_no_data():
    before = rendered(engine=engine("redis:8.0.2"), environments={})
    after = rendered(
        engine=engine("redis:8.0.2"), environments={"prod": {"engine": engine("redis:7.0.15")}}
    )
    assert planned(before, after).problems == ()


@pytest.mark.parametrize("text", ["", "a: [", "- 1", "spec: {template: {spec: {containers: 7}}}"])
def test_ignores_malformed_edited_files(text):
    new = rendered(engine=engine("redis:7.0.15"))
    old = {**rendered(engine=engine("redis:8.0.2")), f"{ROOT}/base/statefulset.yaml": text}
    assert planned(old, new).problems == ()


@pytest.mark.slow
@given(files())
@settings(max_examples=25)
def test_images_in_a_tree_match_the_specs(file):
    root = f"{trees.APPS}/{file.base.spec.name}"
    expected = {"base": engine_image(file.base.spec)}
    for name, deployment in file.environments.items():
        expected[f"overlays/{name}"] = engine_image(deployment.spec)
    assert trees.images(root, _tree(file)) == expected


def test_unchanged_server_gives_no_note():
    tree = rendered()
    assert list(trees.server_moves(ROOT, tree, tree)) == []
    assert all(
        move.verdict is not MoveVerdict.FORBIDDEN
        for _name, move in trees.server_moves(ROOT, tree, rendered(memory={"limit": "2Gi"}))
    )
