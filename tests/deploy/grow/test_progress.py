"""How far a volume has grown, and what keeps it from growing."""

import copy
from typing import Any

import pytest

from sturdis.access.kubernetes.pod_problems import DeploymentState
from sturdis.deploy.grow import plan, resize_status
from sturdis.model.manifests import Manifest
from tests.support.cluster_objects import COMMANDS
from tests.support.growing import DESIRED_SPEC, GI, SMALL, SimulatedCluster, event

pytestmark = pytest.mark.pure


def make_claim(**status: Any) -> Manifest:
    claim: Manifest = copy.deepcopy(SimulatedCluster(DESIRED_SPEC, "10Gi").claim)
    claim["status"] |= status
    return claim


def make_condition(kind: str, message: str = "") -> dict[str, Any]:
    return {"conditions": [{"type": kind, "status": "True", "message": message}]}


@pytest.mark.parametrize(
    ("status", "stage"),
    [
        ({}, "PVC data-redis-0 is at 10Gi of 20Gi"),
        (make_condition("Resizing"), "the storage driver is expanding the volume"),
        (make_condition("FileSystemResizePending"), "the node is resizing the file system"),
    ],
)
def test_reports_the_current_stage(status, stage):
    assert stage in resize_status.describe_resize_progress(
        DeploymentState(claim=make_claim(**status)), 20 * GI
    )


@pytest.mark.parametrize(
    ("status", "events", "words"),
    [
        ({}, (), "no resizer has reported anything"),
        ({}, (event("ExternalExpanding", "waits for a resizer"),), "waits for a resizer"),
        (make_condition("Resizing"), (event("VolumeResizeFailed", "no space"),), "no space"),
        (make_condition("ControllerResizeError", "a quota"), (), "a quota"),
        (make_condition("FileSystemResizePending", "waiting for user"), (), "waiting for user"),
        (
            make_condition("FileSystemResizePending"),
            (event("FileSystemResizeFailed", "resize2fs", "uid-of-pod"),),
            "resize2fs",
        ),
    ],
)
def test_reports_the_original_resize_error(status, events, words):
    pod = SimulatedCluster(SMALL, "10Gi").facts.pod
    scene = DeploymentState(pod=pod, claim=make_claim(**status), events=events)
    (problem,) = resize_status.find_resize_problems(scene, COMMANDS)
    assert words in problem.why
    assert problem.do


@pytest.mark.parametrize("name", ["redis-0", "data-redis-0"])
def test_suggests_restarting_the_pod_of_this_deployment(name):
    pod = {"metadata": {"name": name, "uid": "uid-of-pod"}}
    scene = DeploymentState(pod=pod, claim=make_claim(**make_condition("FileSystemResizePending")))
    (problem,) = resize_status.find_resize_problems(scene, COMMANDS)
    assert problem.do.endswith(f"delete pod {name}")


def test_resize_in_progress_is_not_a_problem():
    scene = DeploymentState(claim=make_claim(**make_condition("Resizing")))
    assert resize_status.find_resize_problems(scene, COMMANDS) == ()


def test_pending_file_system_resize_counts_as_done_only_without_a_pod():
    waiting = make_claim(**make_condition("FileSystemResizePending"))
    pod = SimulatedCluster(SMALL, "1Gi").facts.pod
    assert plan.is_expanded(waiting, None, 20 * GI)
    assert not plan.is_expanded(waiting, pod, 20 * GI)
    assert not plan.is_expanded(waiting, None, 40 * GI)
