"""Kustomize makes of the rendered tree what the spec says, object by object."""

import os
import subprocess
import sys
from pathlib import Path

import pytest
from hypothesis import HealthCheck, given, settings

from sturdis import __version__
from sturdis.deploy.gitops import tree
from sturdis.model.render import objects
from sturdis.model.render.objects import GitSource
from sturdis.model.spec import file as specfile
from sturdis.model.spec.file import SpecFile
from tests import tiers
from tests.support import valid_specs
from tests.support.gitops_tools import ENVIRONMENTS_DIFFER, index_by_name, run_kustomize, write

pytestmark = pytest.mark.tier("kubectl")

PLAIN = """\
profile: plain
access: {passwordSecret: redis-auth}
environments: {stage: {memory: {limit: 512Mi}}, prod: {profile: full}}
"""

PLAIN_STAGE = "environments: {stage: {profile: plain}, prod: {}}"


def check(file: SpecFile, root: Path) -> None:
    write(tree.render_tree(file, GitSource("ssh://git.local/app.git")), root)
    below = root / "apps/infrastructure" / file.base.spec.name
    folders = {"base": file.base} | {
        f"overlays/{name}": deployment for name, deployment in file.environments.items()
    }
    for folder, deployment in folders.items():
        ours = objects.deployment(deployment.spec).values()
        assert index_by_name(run_kustomize(below / folder)) == index_by_name(ours), folder


@pytest.mark.slow
@pytest.mark.parametrize(
    "text",
    ["", ENVIRONMENTS_DIFFER, PLAIN, PLAIN_STAGE],
    ids=["defaults", "differing", "plain", "plain stage"],
)
def test_kustomize_matches_render(text, tmp_path):
    check(specfile.read(text, source="sturdis.yaml"), tmp_path)


@pytest.mark.slow
@given(file=valid_specs.files())
@settings(max_examples=15, suppress_health_check=[HealthCheck.function_scoped_fixture])
def test_kustomize_matches_render_for_any_config(file, tmp_path_factory):
    check(file, tmp_path_factory.mktemp("tree"))


def test_kubectl_finds_sturdis_as_a_plugin():
    result = subprocess.run(
        [tiers.kubectl() or "kubectl", "sturdis", "--version"],
        env=os.environ | {"PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}"},
        capture_output=True,
        text=True,
        check=False,
    )
    assert result.stdout == f"sturdis {__version__}\n", result.stderr
