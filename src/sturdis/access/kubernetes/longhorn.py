"""Longhorn's policy for the pods on a node that is down."""

from sturdis.model.manifests import Manifest, ResourceKind

DRIVER = "driver.longhorn.io"

NAMESPACE = "longhorn-system"
"""Where Longhorn is usually installed."""

SETTING_KIND = ResourceKind("longhorn.io", "v1beta2", "Setting", "settings")
RESOURCE = "settings.longhorn.io"
"""The name of the kind `SETTING_KIND` for kubectl."""

POLICY_SETTING_NAME = "node-down-pod-deletion-policy"
POLICY_DO_NOTHING = "do-nothing"
POLICY_DELETE_STATEFULSET = "delete-statefulset-pod"
POLICY_DELETE_DEPLOYMENT = "delete-deployment-pod"
POLICY_DELETE_BOTH = "delete-both-statefulset-and-deployment-pod"
"""The name of Longhorn's setting (`POLICY_SETTING_NAME`), and its four values."""


def get_provisioner(claim: Manifest) -> str:
    """Return the driver that provisioned a PVC's volume; empty if it was created by hand."""
    annotations = claim["metadata"].get("annotations") or {}
    return str(annotations.get("volume.kubernetes.io/storage-provisioner", ""))
