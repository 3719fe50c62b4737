"""Longhorn's pod deletion policy for failed nodes."""

from sturdis.model.manifests import Manifest, ResourceKind

DRIVER = "driver.longhorn.io"

NAMESPACE = "longhorn-system"
"""Longhorn's default namespace."""

SETTING_KIND = ResourceKind("longhorn.io", "v1beta2", "Setting", "settings")
RESOURCE = "settings.longhorn.io"
"""The kubectl resource name for `SETTING_KIND`."""

POLICY_SETTING_NAME = "node-down-pod-deletion-policy"
POLICY_DO_NOTHING = "do-nothing"
POLICY_DELETE_STATEFULSET = "delete-statefulset-pod"
POLICY_DELETE_DEPLOYMENT = "delete-deployment-pod"
POLICY_DELETE_BOTH = "delete-both-statefulset-and-deployment-pod"
"""One of the four values of Longhorn's `POLICY_SETTING_NAME` setting."""


def get_provisioner(claim: Manifest) -> str:
    """Return a PVC's provisioner, or an empty string for a manually created volume."""
    annotations = claim["metadata"].get("annotations") or {}
    return str(annotations.get("volume.kubernetes.io/storage-provisioner", ""))
