"""Longhorn's policy for the pods on a node that is down."""

from sturdis.manifests import Kind, Manifest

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


def provisioner(claim: Manifest) -> str:
    """Return the driver that made a claim's volume; empty: the volume was made by hand."""
    annotations = claim["metadata"].get("annotations") or {}
    return str(annotations.get("volume.kubernetes.io/storage-provisioner", ""))
