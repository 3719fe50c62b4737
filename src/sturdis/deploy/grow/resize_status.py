"""Report the progress of a volume expansion, and the problems that block it."""

from collections.abc import Iterator

from sturdis.access.kubernetes.pod_problems import (
    DeploymentProblem,
    DeploymentState,
    find_latest_event,
)
from sturdis.access.kubernetes.progress import is_observed
from sturdis.deploy.grow.plan import (
    FS_RESIZE_PENDING_CONDITION,
    RESIZING_CONDITION,
    get_active_conditions,
    get_capacity_bytes,
    is_expanded,
)
from sturdis.model.commands import Commands
from sturdis.model.manifests import Manifest
from sturdis.text import units

RESIZE_ERROR_CONDITIONS = ("ControllerResizeError", "NodeResizeError")
"""PVC conditions that indicate a failed resize."""


def has_reached_size(scene: DeploymentState, wanted: int) -> bool:
    """Return whether the PVC has reached `wanted` bytes."""
    return scene.claim is not None and is_expanded(scene.claim, scene.pod, wanted)


def describe_resize_progress(scene: DeploymentState, wanted: int) -> str:
    """Briefly describe the progress of a resize to `wanted` bytes."""
    if scene.claim is None:
        return "the PVC does not exist"
    conditions = get_active_conditions(scene.claim)
    name = scene.claim["metadata"]["name"]
    if FS_RESIZE_PENDING_CONDITION in conditions:
        return "the volume is expanded, and the node is resizing the file system"
    if RESIZING_CONDITION in conditions:
        return "the storage driver is expanding the volume"
    actual, size = (
        units.canonical_bytes(item) for item in (get_capacity_bytes(scene.claim), wanted)
    )
    return f"PVC {name} is at {actual} of {size}"


def find_resize_problems(
    scene: DeploymentState, commands: Commands
) -> tuple[DeploymentProblem, ...]:
    """Return the problems reported by Kubernetes that block the PVC resize.

    Args:
        scene: The deployment's current state.
        commands: Builds suggested commands for the deployment.
    """
    return () if scene.claim is None else tuple(_iter_resize_problems(scene, scene.claim, commands))


def _iter_resize_problems(
    state: DeploymentState, claim: Manifest, commands: Commands
) -> Iterator[DeploymentProblem]:
    name = claim["metadata"]["name"]
    describe = f"inspect the PVC:\n  {commands.kubectl('describe', 'pvc', name)}"
    event = find_latest_event(state, claim, "VolumeResizeFailed")
    failed = [
        condition
        for kind, condition in get_active_conditions(claim).items()
        if kind in RESIZE_ERROR_CONDITIONS
    ]
    if event is not None or failed:
        message = event["message"] if event is not None else failed[0].get("message", "")
        yield DeploymentProblem(
            "growing", f"the storage driver failed to expand PVC {name}", message, describe
        )
        return
    node_event = find_latest_event(state, state.pod, "FileSystemResizeFailed", "VolumeResizeFailed")
    if node_event is not None:
        yield DeploymentProblem(
            "file system",
            f"resizing the file system of PVC {name} failed",
            node_event["message"],
            describe,
        )
    elif FS_RESIZE_PENDING_CONDITION in get_active_conditions(claim):
        pending = get_active_conditions(claim)[FS_RESIZE_PENDING_CONDITION].get("message", "")
        pod = name.removeprefix("data-") if state.pod is None else state.pod["metadata"]["name"]
        restart = commands.kubectl("delete", "pod", pod)
        yield DeploymentProblem(
            "file system",
            f"the file system of PVC {name} has not been resized yet",
            pending or "the volume is already expanded",
            (
                "wait for the resize. Some drivers only resize a volume when its pod restarts:\n"
                f"  {restart}"
            ),
        )
    elif RESIZING_CONDITION not in get_active_conditions(claim):
        expanding = find_latest_event(state, claim, "ExternalExpanding")
        yield DeploymentProblem(
            "growing",
            f"the expansion of PVC {name} has not started",
            expanding["message"] if expanding is not None else "no resizer has reported anything",
            (
                f"check that the resizer for class {claim['spec'].get('storageClassName')} is "
                f"running, and read its log. Also {describe}"
            ),
        )


def is_pod_adopted(scene: DeploymentState) -> bool:
    """Return whether the StatefulSet has adopted the pod, or has no pod to adopt."""
    if scene.stateful_set is None or not is_observed(scene.stateful_set):
        return False
    if scene.pod is None:
        return True
    owners = scene.pod["metadata"].get("ownerReferences") or ()
    return any(owner["uid"] == scene.stateful_set["metadata"]["uid"] for owner in owners)
