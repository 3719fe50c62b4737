"""Longhorn's policy for the pods on a node that is down."""

from typing import TYPE_CHECKING

from sturdis.facts import NotVisible, Unseen
from sturdis.manifests import Kind, Manifest, Ref

if TYPE_CHECKING:
    from sturdis.kubernetes.api import Cluster

DRIVER = "driver.longhorn.io"

NAMESPACE = "longhorn-system"
"""Where Longhorn is usually installed."""

SETTING = Kind("longhorn.io", "v1beta2", "Setting", "settings")
RESOURCE = "settings.longhorn.io"
"""The same kind, for kubectl."""

POLICY = "node-down-pod-deletion-policy"
NOTHING = "do-nothing"
STATEFUL_SETS = "delete-statefulset-pod"
DEPLOYMENTS = "delete-deployment-pod"
BOTH = "delete-both-statefulset-and-deployment-pod"
"""The setting, and its values."""


def read_policy(cluster: "Cluster") -> Manifest | NotVisible | Unseen:
    """Return the Setting with the policy, from whichever namespace Longhorn is in.

    Raises:
        ClusterError: The user may not read it, or the cluster does not answer.
    """
    if not cluster.serves(SETTING):
        return NotVisible("the cluster has no Longhorn")
    # One object takes fewer rights than a list of all namespaces.
    if setting := cluster.get(Ref(SETTING, POLICY, NAMESPACE)):
        return setting
    elsewhere = cluster.list(SETTING, fields={"metadata.name": POLICY})
    return elsewhere[0] if elsewhere else Unseen(f"Longhorn has no setting {POLICY}")


def provisioner(claim: Manifest) -> str:
    """Return the driver that made a claim's volume; empty: the volume was made by hand."""
    annotations = claim["metadata"].get("annotations") or {}
    return str(annotations.get("volume.kubernetes.io/storage-provisioner", ""))
