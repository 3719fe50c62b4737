"""Rendering and applying over what an earlier or a later release rendered."""

import shutil
from dataclasses import replace

import pytest
import yaml

from sturdis.deploy.apply import plan
from sturdis.deploy.gitops import tree
from sturdis.errors import FormatError
from sturdis.model.manifests import get_ref
from sturdis.model.render.narrowing import get_stricter_policy_warnings
from sturdis.model.spec import Access, Spec
from tests.promises import releases
from tests.promises.today import CurrentBuild
from tests.support.cluster_objects import make_running_facts

ROOT = "apps/infrastructure/jobs"
OLD = releases.FOLDER / "71b5e86/samples"
RENDER = ("render", "--spec", "spec.yaml", "-o", "tree")
SPEC = Spec(name="jobs", namespace="queues", access=Access(network_policy=True))


@pytest.fixture
def build(tmp_path):
    shutil.copytree(OLD / "tree", tmp_path / "tree")
    shutil.copy(OLD / "spec.yaml", tmp_path)
    return CurrentBuild(tmp_path)


def load_old_policy():
    return yaml.safe_load((OLD / "tree" / ROOT / "base/networkpolicy.yaml").read_text())


def append(path, text):
    path.write_text(path.read_text() + text)


@pytest.mark.slow
@pytest.mark.parametrize("options", [(), ("--check",), ("--helm",), ("--env", "stage")])
def test_render_warns_that_the_policy_gets_narrower(build, options):
    warnings = build.run(*RENDER, *options, statuses=(0, 1)).stderr.split("warning: ")
    clients, metrics = (warning for warning in warnings if "becomes stricter" in warning)
    assert "from every namespace, and will only allow them from queues\n" in clients
    assert "access.clientNamespaces" in clients
    assert "only pods labeled app.kubernetes.io/name=prometheus" in metrics


def test_warnings_are_in_the_json_until_the_policy_is_replaced(build):
    assert len(build.json(*RENDER)["warnings"]) == 2
    assert build.json(*RENDER)["warnings"] == []


def test_policy_of_one_environment_is_detected(build):
    root = build.folder / "tree" / ROOT
    (root / "base/networkpolicy.yaml").rename(root / "overlays/prod/networkpolicy.yaml")
    spec = build.folder / "spec.yaml"
    spec.write_text(spec.read_text().replace(", networkPolicy: true", ""))
    append(spec, "environments: {prod: {access: {networkPolicy: true, clientNamespaces: [shop]}}}")
    clients, _metrics = build.json(*RENDER, "--check", statuses=(1,))["warnings"]
    assert "only allow them from queues, shop\n" in clients


def test_apply_warns_of_an_old_policy_only():
    facts = make_running_facts(SPEC)
    policy = load_old_policy()
    assert list(plan.policy_warnings(SPEC, facts)) == []
    clients, metrics = plan.policy_warnings(
        SPEC, replace(facts, live={**facts.live, get_ref(policy): policy})
    )
    assert "access.clientNamespaces" in clients
    assert "metrics" in metrics


def test_removed_policy_blocks_no_client():
    assert list(get_stricter_policy_warnings(Spec(), load_old_policy())) == []


@pytest.mark.parametrize(
    "text",
    ["", "[]", "spec: 1", "spec: {ingress: [1, {ports: [1]}, {from: 1, ports: [{port: redis}]}]}"],
)
def test_file_that_is_no_policy_gives_no_warning(text):
    assert list(get_stricter_policy_warnings(SPEC, yaml.safe_load(text))) == []


@pytest.mark.slow
@pytest.mark.parametrize("options", [("--yes",), ("--check",), ("--helm", "--yes")])
def test_newer_tree_is_rejected_and_left_alone(build, options):
    build.run(*RENDER, *(["--helm"] if "--helm" in options else []))
    sums = (
        build.folder
        / "tree"
        / ("charts/jobs" if "--helm" in options else ROOT)
        / tree.CHECKSUM_FILENAME
    )
    version = 2 if "--helm" in options else 1
    assert sums.read_text().startswith(f"# format: {version}\n")
    sums.write_text(sums.read_text().replace(f"format: {version}", f"format: {version + 1}"))
    append(build.folder / "spec.yaml", "labels: {team: mail}\n")

    def contents():
        return {
            path: path.read_bytes() for path in build.folder.glob("tree/**/*") if path.is_file()
        }

    before = contents()
    assert (
        build.json(*RENDER, *options, statuses=(FormatError.exit_status,))["error"]["code"]
        == "format.newer"
    )
    assert contents() == before


def test_unversioned_tree_is_current_and_gets_a_version_on_change(build):
    build.run(*RENDER)
    sums = build.folder / "tree" / ROOT / tree.CHECKSUM_FILENAME
    sums.write_text(sums.read_text().removeprefix("# format: 1\n"))
    assert build.json(*RENDER, "--check")["changes"] == []
    append(build.folder / "spec.yaml", "labels: {team: mail}\n")
    build.run(*RENDER)
    assert sums.read_text().startswith("# format: 1\n")
