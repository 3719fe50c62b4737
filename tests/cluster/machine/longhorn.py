"""A stand-in for Longhorn: provides, grows and deletes volumes, and frees pods on dead nodes.

A volume is a folder that every node sees, so a pod that moves finds its data, as with replicas. It
has no limit of size, and no attachment: an old and a new pod write to the same files. Each part is
a process of `make cluster`, not a thread, since msgspec 0.22 crashes where two decode a type of
lightkube's first at once.
"""

import contextlib
import shutil
import sys
import time
from collections.abc import Callable
from datetime import UTC, datetime
from functools import partial

import httpx2
from lightkube import ApiError, Client, KubeConfig
from lightkube.generic_resource import create_namespaced_resource
from lightkube.models.core_v1 import (
    LocalVolumeSource,
    NodeSelector,
    NodeSelectorRequirement,
    NodeSelectorTerm,
    ObjectReference,
    PersistentVolumeSpec,
    VolumeNodeAffinity,
)
from lightkube.models.meta_v1 import ObjectMeta
from lightkube.resources.core_v1 import (
    Node,
    PersistentVolume,
    PersistentVolumeClaim,
    PersistentVolumeClaimStatus,
    Pod,
)
from lightkube.resources.storage_v1 import StorageClass
from lightkube.utils.quantity import parse_quantity

from tests.cluster.machine.places import AGENTS_KUBECONFIG, VOLUMES

DRIVER = "driver.longhorn.io"
PROVISIONER_ANNOTATION = "volume.kubernetes.io/storage-provisioner"
PROVISIONED_BY_ANNOTATION = "pv.kubernetes.io/provisioned-by"

Setting = create_namespaced_resource("longhorn.io", "v1beta2", "Setting", "settings")
NAMESPACE = "longhorn-system"
POLICY = "node-down-pod-deletion-policy"
DO_NOTHING = "do-nothing"
DELETED_OWNERS = {
    "delete-statefulset-pod": {"StatefulSet"},
    "delete-deployment-pod": {"ReplicaSet"},
    "delete-both-statefulset-and-deployment-pod": {"StatefulSet", "ReplicaSet"},
}
"""For each policy, the kinds of controllers whose pods it deletes."""
RESYNC_SECONDS = 30
"""Longhorn's resync interval. No event signals the end of a pod's grace period."""


def provision(client: Client, claim: PersistentVolumeClaim) -> None:
    """Create or expand the volume for a claim that uses this driver."""
    assert claim.metadata is not None
    assert claim.spec is not None
    waits = (claim.metadata.annotations or {}).get(PROVISIONER_ANNOTATION) == DRIVER
    if waits and not claim.spec.volumeName:
        _create(client, claim)
    elif waits and claim.status is not None and claim.status.phase == "Bound":
        _grow(client, claim)


def _create(client: Client, claim: PersistentVolumeClaim) -> None:
    assert claim.metadata is not None
    assert claim.spec is not None
    name = f"pvc-{claim.metadata.uid}"
    storage_class = client.get(StorageClass, str(claim.spec.storageClassName))
    # Mimic a freshly formatted disk, where lost+found shows up in /data.
    (VOLUMES / name / "lost+found").mkdir(mode=0o700, parents=True, exist_ok=True)
    owner = ObjectReference(
        apiVersion="v1",
        kind="PersistentVolumeClaim",
        namespace=claim.metadata.namespace,
        name=claim.metadata.name,
        uid=claim.metadata.uid,
    )
    volume = PersistentVolume(
        metadata=ObjectMeta(name=name, annotations={PROVISIONED_BY_ANNOTATION: DRIVER}),
        spec=PersistentVolumeSpec(
            accessModes=claim.spec.accessModes,
            capacity={"storage": _get_requested_size(claim)},
            claimRef=owner,
            # Avoid hostPath, because the kubelet does not apply fsGroup to it.
            local=LocalVolumeSource(path=str(VOLUMES / name)),
            nodeAffinity=_build_node_affinity(),
            persistentVolumeReclaimPolicy=storage_class.reclaimPolicy,
            storageClassName=claim.spec.storageClassName,
        ),
    )
    client.create(volume)


def _grow(client: Client, claim: PersistentVolumeClaim) -> None:
    """Resize the volume and then update the claim's status, like the external resizer."""
    assert claim.metadata is not None
    assert claim.spec is not None
    assert claim.status is not None
    requested = _get_requested_size(claim)
    capacity = (claim.status.capacity or {}).get("storage", "0")
    if _bytes(requested) <= _bytes(capacity):
        return
    grown = {"spec": {"capacity": {"storage": requested}}}
    client.patch(PersistentVolume, str(claim.spec.volumeName), grown)
    status_patch = {"status": {"capacity": {"storage": requested}, "conditions": []}}
    name = str(claim.metadata.name)
    namespace = str(claim.metadata.namespace)
    client.patch(PersistentVolumeClaimStatus, name, status_patch, namespace=namespace)


def reclaim(client: Client, volume: PersistentVolume) -> None:
    """Delete a volume whose claim is gone, unless its policy is to retain it."""
    assert volume.metadata is not None
    assert volume.spec is not None
    is_ours = (volume.metadata.annotations or {}).get(PROVISIONED_BY_ANNOTATION) == DRIVER
    is_released = volume.status is not None and volume.status.phase == "Released"
    if is_ours and is_released and volume.spec.persistentVolumeReclaimPolicy == "Delete":
        client.delete(PersistentVolume, str(volume.metadata.name))
        shutil.rmtree(VOLUMES / str(volume.metadata.name), ignore_errors=True)


def delete_if_node_down(client: Client, pod: Pod, policy: str) -> None:
    """Delete a pod by force on the conditions of `handlePodDeletionIfNodeDown` in longhorn-manager.

    Longhorn first deletes the pod's VolumeAttachments; a folder has none.
    """
    assert pod.metadata is not None
    assert pod.spec is not None
    owners = {owner.kind for owner in pod.metadata.ownerReferences or () if owner.controller}
    if owners.isdisjoint(DELETED_OWNERS.get(policy, ())) or not pod.spec.nodeName:
        return
    deadline = pod.metadata.deletionTimestamp
    if deadline is None or deadline > datetime.now(UTC):
        return
    if _is_down(client, pod.spec.nodeName) and _has_our_volume(client, pod):
        client.delete(Pod, str(pod.metadata.name), namespace=pod.metadata.namespace, grace_period=0)


def _is_down(client: Client, name: str) -> bool:
    """Return whether a node is gone or not ready, as `IsNodeDownOrDeleted` does."""
    for node in client.list(Node, fields={"metadata.name": name}):
        conditions = node.to_dict()["status"]["conditions"]
        return any(item["type"] == "Ready" and item["status"] != "True" for item in conditions)
    return True


def _has_our_volume(client: Client, pod: Pod) -> bool:
    manifest = pod.to_dict()
    for volume in manifest["spec"].get("volumes", ()):
        if name := volume.get("persistentVolumeClaim", {}).get("claimName"):
            claim = client.get(
                PersistentVolumeClaim, name, namespace=manifest["metadata"]["namespace"]
            )
            if (
                claim.to_dict()["metadata"].get("annotations", {}).get(PROVISIONER_ANNOTATION)
                == DRIVER
            ):
                return True
    return False


def _get_requested_size(claim: PersistentVolumeClaim) -> str:
    assert claim.spec is not None
    assert claim.spec.resources is not None
    return str((claim.spec.resources.requests or {})["storage"])


def _bytes(quantity: str) -> int:
    return int(parse_quantity(quantity) or 0)


def _build_node_affinity() -> VolumeNodeAffinity:
    linux = NodeSelectorRequirement(key="kubernetes.io/os", operator="In", values=["linux"])
    term = NodeSelectorTerm(matchExpressions=[linux])
    return VolumeNodeAffinity(required=NodeSelector(nodeSelectorTerms=[term]))


def watch_claims() -> None:
    """Watch claims and provision their volumes until the process exits."""
    client = _client()
    while True:
        # The API server can close a watch at any time. A new watch lists all objects again.
        with contextlib.suppress(httpx2.HTTPError, ApiError):
            for change, claim in client.watch(PersistentVolumeClaim, namespace="*"):
                if change != "DELETED":
                    _run_logging_errors(partial(provision, client, claim))


def watch_volumes() -> None:
    """Reclaim every volume that is released, for as long as the process lives."""
    client = _client()
    while True:
        with contextlib.suppress(httpx2.HTTPError, ApiError):
            for change, volume in client.watch(PersistentVolume):
                if change != "DELETED":
                    _run_logging_errors(partial(reclaim, client, volume))


def watch_pods() -> None:
    """Apply the policy for nodes that are down, for as long as the process lives."""
    client = _client()
    while True:
        # Without the setting, Longhorn does nothing too.
        with contextlib.suppress(httpx2.HTTPError, ApiError):
            policy = client.get(Setting, POLICY, namespace=NAMESPACE)["value"]
            for pod in client.list(Pod, namespace="*") if policy in DELETED_OWNERS else ():
                _run_logging_errors(partial(delete_if_node_down, client, pod, policy))
        time.sleep(RESYNC_SECONDS)


def _client() -> Client:
    return Client(config=KubeConfig.from_file(AGENTS_KUBECONFIG), trust_env=False)


def _run_logging_errors(act: Callable[[], None]) -> None:
    try:
        act()
    except ApiError as error:
        # A concurrent change triggers its own event.
        sys.stderr.write(f"{error}\n")


if __name__ == "__main__":
    {"claims": watch_claims, "volumes": watch_volumes, "pods": watch_pods}[sys.argv[1]]()
