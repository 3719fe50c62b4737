"""Longhorn's policy for the pods on a node that is down."""

from sturdis.model.manifests import Kind, Manifest

DRIVER = "driver.longhorn.io"

NAMESPACE = "longhorn-system"
"""Where Longhorn is usually installed."""

SETTING = Kind("longhorn.io", "v1beta2", "Setting", "settings")
RESOURCE = "settings.longhorn.io"
"""The name of the kind `SETTING` for kubectl."""

POLICY = "node-down-pod-deletion-policy"
NOTHING = "do-nothing"
STATEFUL_SETS = "delete-statefulset-pod"
DEPLOYMENTS = "delete-deployment-pod"
BOTH = "delete-both-statefulset-and-deployment-pod"
"""The name of Longhorn's setting (`POLICY`), and its four values."""


def provisioner(claim: Manifest) -> str:
    """Return the driver that provisioned a PVC's volume; empty if it was created by hand."""
    annotations = claim["metadata"].get("annotations") or {}
    return str(annotations.get("volume.kubernetes.io/storage-provisioner", ""))
