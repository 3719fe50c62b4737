"""`verify` and `doctor` find the environment that is deployed; a stand-in is the API server."""

import copy
import json
import os
import random
import subprocess
import sys

import pytest

from sturdis.access.kubernetes.owners import TRACKING_ID
from sturdis.health.verify.environment import find_closest_environment, match_environment
from sturdis.model.manifests import get_ref
from sturdis.model.render import objects
from sturdis.model.spec.load import load_spec_file
from tests.support.api_server import serve_objects
from tests.support.http_servers import fixed_response_server
from tests.support.running import sturdis

ALIKE = "environments: {stage: {}, prod: {}}\n"


CONNECTING = """
from sturdis.model.commands import Commands
from sturdis.model.spec.load import load_spec
from sturdis.model.target import ClusterRequest
from sturdis.health.verify.environment import connect_as_deployed
for typed in (None, "stage"):
    request = ClusterRequest("there", commands=Commands(environment=typed))
    with connect_as_deployed(request, load_spec(None, typed)) as (cluster, spec):
        print(cluster.commands.environment, spec.storage.size)
"""


def make_deployment(folder, text, environment):
    """Give a spec file, and the StatefulSet of one of its environments."""
    path = folder / "sturdis.yaml"
    path.write_text(f"access: {{passwordSecret: auth}}\n{text}")
    file = load_spec_file(path)
    manifests = objects.build_cluster_deployment(file.get_deployment(environment).spec).wanted
    (live,) = (
        copy.deepcopy(manifest) for manifest in manifests if manifest["kind"] == "StatefulSet"
    )
    live["spec"]["replicas"] = 0  # drift that is no matter of the environment
    return file, live


@pytest.mark.parametrize(
    ("text", "environment"), [("", "prod"), ("", "stage"), ("", None), (ALIKE, "prod")]
)
def test_detects_deployed_environment_by_best_match(text, environment, tmp_path):
    assert find_closest_environment(*make_deployment(tmp_path, text, environment)) == environment


@pytest.mark.slow
@pytest.mark.parametrize(
    ("annotations", "found"), [({TRACKING_ID: "redis:apps"}, "prod 20Gi"), ({}, "None 10Gi")]
)
def test_environment_is_inferred_only_under_gitops_and_if_not_given(annotations, found, tmp_path):
    _file, live = make_deployment(tmp_path, "", "prod")
    live["metadata"].setdefault("annotations", {}).update(annotations)
    with fixed_response_server("application/json", json.dumps(live).encode()) as server:
        (tmp_path / "config").write_text(
            f'clusters: [{{name: there, cluster: {{server: "{server}"}}}}]\n'
            "users: [{name: nobody, user: {}}]\n"
            "contexts: [{name: there, context: {cluster: there, user: nobody}}]\n"
        )
        environ = os.environ | {"KUBECONFIG": str(tmp_path / "config")}
        printed = subprocess.check_output(
            [sys.executable, "-c", CONNECTING], cwd=tmp_path, env=environ, text=True
        )
    assert printed.splitlines() == [found, "stage 5Gi"]


@pytest.mark.slow
@pytest.mark.parametrize("annotations", [{TRACKING_ID: "redis:apps"}, {}])
def test_doctor_advises_commands_for_the_deployed_environment(annotations, tmp_path):
    _file, live = make_deployment(tmp_path, "", "prod")
    live["metadata"].setdefault("annotations", {}).update(annotations)
    live["spec"]["replicas"] = 1
    with serve_objects([live], tmp_path) as kubeconfig:
        result = subprocess.run(
            [sys.executable, "-m", "sturdis", "doctor", "--context", "there", "--json"],
            cwd=tmp_path, env=os.environ | {"KUBECONFIG": str(kubeconfig)},
            capture_output=True, text=True, check=False,
        )  # fmt: skip
    assert result.returncode == 1, result.stdout + result.stderr
    (finding,) = json.loads(result.stdout)["findings"]
    assert finding["id"] == "pod.waiting"
    assert "--env prod" in finding["do"]
    assert "Using --env prod" in json.loads(result.stdout)["notes"][0]


OVERRIDES = (
    "storage: {size: 7Gi}",
    "memory: {limit: 2Gi}",
    "labels: {team: shop}",
    "monitoring: {dashboard: false}",
    "monitoring: {thresholds: {connections: 77}}",
)


def match_deployed(file, spec):
    rendered = objects.deployment(spec)
    live = {get_ref(manifest): manifest for manifest in rendered.values()}
    return match_environment(file, rendered["statefulset.yaml"], live.get)


@pytest.mark.parametrize("seed", range(8))
def test_matches_the_deployed_environment_whichever_object_differs(seed, tmp_path):
    stage, prod = random.Random(seed).sample(OVERRIDES, 2)  # noqa: S311
    text = f"environments:\n  stage:\n    {stage}\n  prod:\n    {prod}\n"
    file, _live = make_deployment(tmp_path, text, None)
    for name in (None, "stage", "prod"):
        assert match_deployed(file, file.get_deployment(name).spec).option_value == name


@pytest.mark.parametrize(
    ("edited", "option"),
    [
        ("environments: {prod: {storage: {size: 30Gi}}}", "ENV"),
        ("environments: {prod: {storage: {size: 7Gi}, memory: {limit: 2Gi}}}", "prod"),
        ("storage: {size: 30Gi}", None),
    ],
)
def test_undeployed_edit_does_not_select_another_environment(edited, option, tmp_path):
    deployed, _live = make_deployment(tmp_path, "storage: {size: 7Gi}", None)
    file, _live = make_deployment(tmp_path, edited, None)
    assert match_deployed(file, deployed.base.spec).option_value == option


@pytest.mark.slow
def test_verify_restart_detects_the_environment_too(tmp_path):
    _file, live = make_deployment(tmp_path, "", "prod")
    with serve_objects([live], tmp_path) as kubeconfig:
        environ = os.environ | {"KUBECONFIG": str(kubeconfig)}
        result = sturdis("verify", "--context=there", "--restart", cwd=tmp_path, env=environ)
    assert result.returncode == 18
    assert "error[cluster.no_pod]" in result.stderr  # the stand-in only has the StatefulSet
    assert "--env prod" in result.stderr
