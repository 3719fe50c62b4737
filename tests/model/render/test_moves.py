"""Tests for data compatibility checks when the rendered server image changes."""

import json
from typing import Any

import pytest
from hypothesis import given, settings

from sturdis.cli.shared import plan_screen
from sturdis.deploy.gitops import tree as trees
from sturdis.model.render.objects import GitSource
from sturdis.model.servers import ServerChangeVerdict
from sturdis.model.spec import engine_image
from sturdis.model.spec import file as specfile
from sturdis.model.spec.file import SpecFile
from tests.support.valid_specs import files

pytestmark = pytest.mark.pure

ROOT = "apps/infrastructure/redis"
NEVER = "cannot read data written by redis 8.0.2"


def render_tree(**spec_values: Any) -> trees.FileTree:
    spec_values["gitops"] = {"repoURL": "ssh://git.local/app.git"}
    return _build_tree(specfile.read(json.dumps(spec_values), source="sturdis.yaml"))


def _build_tree(file: SpecFile) -> trees.FileTree:
    return trees.render_tree(file, GitSource("ssh://git.local/app.git"))


def make_engine(image: str) -> dict[str, str]:
    return {"kind": "valkey" if "valkey" in image else "redis", "image": image}


def make_plan(old: trees.FileTree, new: trees.FileTree) -> trees.RenderPlan:
    sums = f"{ROOT}/{trees.CHECKSUM_FILENAME}"
    return trees.plan_changes("out", new, sums, {**old, sums: trees.format_checksums(old)})


@pytest.mark.parametrize("image", ["redis:7.0.15", "valkey/valkey:9.1.2"])
def test_reports_incompatible_server_in_every_environment(image):
    old, new = (
        render_tree(engine=make_engine(image_name)) for image_name in ("redis:8.0.2", image)
    )
    plan = make_plan(old, new)
    assert [problem.partition(":")[0] for problem in plan.problems] == [
        "base",
        "overlays/prod",
        "overlays/stage",
    ]
    assert all(NEVER in problem for problem in plan.problems)
    assert plan_screen.format_message("problem", plan.problems[0]) == f"problem: {plan.problems[0]}"


def test_irreversible_upgrade_is_a_note():
    old, new = (
        render_tree(engine=make_engine(image_name))
        for image_name in ("redis:7.0.15", "redis:8.0.2")
    )
    plan = make_plan(old, new)
    assert plan.problems == ()
    assert "cannot be rolled back" in plan.notes[0]


@pytest.mark.parametrize(("old", "new"), [("redis:8.0.2", "redis:7.0.15")])
def test_each_environment_is_evaluated_by_its_own_server(old, new):
    before = render_tree(environments={"prod": {"engine": make_engine(old)}, "stage": {}})
    after = render_tree(environments={"prod": {"engine": make_engine(new)}, "stage": {}})
    (problem,) = make_plan(before, after).problems
    assert problem.startswith("overlays/prod: redis 7.0.15")


def test_new_environment_needs_no_upgrade_check():
    before = render_tree(engine=make_engine("redis:8.0.2"), environments={})
    after = render_tree(
        engine=make_engine("redis:8.0.2"),
        environments={"prod": {"engine": make_engine("redis:7.0.15")}},
    )
    assert make_plan(before, after).problems == ()


@pytest.mark.parametrize("overrides", [{}, {"topology": "sentinel"}], ids=["single", "sentinel"])
def test_reports_a_downgrade_when_an_environment_drops_its_image(overrides):
    old_engine = make_engine("redis:7.0.15")
    newer = overrides | {"engine": make_engine("redis:8.0.2")}
    before = render_tree(engine=old_engine, environments={"test": newer, "prod": {}})
    after = render_tree(engine=old_engine, environments={"test": overrides, "prod": {}})
    (problem,) = make_plan(before, after).problems
    assert problem.startswith("overlays/test: ")


@pytest.mark.parametrize("text", ["", "a: [", "- 1", "spec: {template: {spec: {containers: 7}}}"])
def test_ignores_malformed_edited_files(text):
    new = render_tree(engine=make_engine("redis:7.0.15"))
    old = {**render_tree(engine=make_engine("redis:8.0.2")), f"{ROOT}/base/statefulset.yaml": text}
    assert make_plan(old, new).problems == ()


@pytest.mark.slow
@given(files())
@settings(max_examples=25)
def test_images_in_a_tree_match_the_config_files(file):
    root = f"{trees.APPS_DIR}/{file.base.spec.name}"
    expected = {"base": engine_image(file.base.spec)}
    for name, deployment in file.environments.items():
        expected[f"overlays/{name}"] = engine_image(deployment.spec)
    assert trees.find_server_images(root, _build_tree(file)) == expected


def test_unchanged_server_gives_no_note():
    tree = render_tree()
    assert list(trees.find_image_changes(ROOT, tree, tree)) == []
    assert all(
        move.verdict is not ServerChangeVerdict.FORBIDDEN
        for _name, move in trees.find_image_changes(
            ROOT, tree, render_tree(memory={"limit": "2Gi"})
        )
    )
