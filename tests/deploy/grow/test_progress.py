"""How far a volume has grown, and what keeps it from growing."""

import copy
from typing import Any

import pytest

from sturdis.access.kubernetes.pod_problems import DeploymentState
from sturdis.deploy.grow import plan
from sturdis.model.manifests import Manifest
from tests.support.cluster_objects import COMMANDS
from tests.support.growing import GI, SMALL, WANTED, World, event

pytestmark = pytest.mark.pure


def claim_with(**status: Any) -> Manifest:
    claim: Manifest = copy.deepcopy(World(WANTED, "10Gi").claim)
    claim["status"] |= status
    return claim


def condition(kind: str, message: str = "") -> dict[str, Any]:
    return {"conditions": [{"type": kind, "status": "True", "message": message}]}


@pytest.mark.parametrize(
    ("status", "stage"),
    [
        ({}, "PVC data-redis-0 is at 10Gi of 20Gi"),
        (condition("Resizing"), "the storage driver is expanding the volume"),
        (condition("FileSystemResizePending"), "the node is resizing the file system"),
    ],
)
def test_reports_the_current_stage(status, stage):
    assert stage in plan.growth_stage(DeploymentState(claim=claim_with(**status)), 20 * GI)


@pytest.mark.parametrize(
    ("status", "events", "words"),
    [
        ({}, (), "no resizer has reported anything"),
        ({}, (event("ExternalExpanding", "waits for a resizer"),), "waits for a resizer"),
        (condition("Resizing"), (event("VolumeResizeFailed", "no space"),), "no space"),
        (condition("ControllerResizeError", "a quota"), (), "a quota"),
        (condition("FileSystemResizePending", "waiting for user"), (), "waiting for user"),
        (
            condition("FileSystemResizePending"),
            (event("FileSystemResizeFailed", "resize2fs", "uid-of-pod"),),
            "resize2fs",
        ),
    ],
)
def test_reports_the_original_resize_error(status, events, words):
    pod = World(SMALL, "10Gi").facts.pod
    scene = DeploymentState(pod=pod, claim=claim_with(**status), events=events)
    (trouble,) = plan.growth_troubles(scene, COMMANDS)
    assert words in trouble.why
    assert trouble.do


def test_resize_in_progress_is_not_a_problem():
    scene = DeploymentState(claim=claim_with(**condition("Resizing")))
    assert plan.growth_troubles(scene, COMMANDS) == ()


def test_pending_file_system_resize_counts_as_done_only_without_a_pod():
    waiting, pod = claim_with(**condition("FileSystemResizePending")), World(SMALL, "1Gi").facts.pod
    assert plan.is_grown(waiting, None, 20 * GI)
    assert not plan.is_grown(waiting, pod, 20 * GI)
    assert not plan.is_grown(waiting, None, 40 * GI)
