"""Detects who manages an object: Sturdis, Argo CD, Flux, Helm, an operator or a user."""

from collections.abc import Collection, Iterator

from sturdis.model.manifests import Manifest
from sturdis.model.render.metadata import FIELD_MANAGER

TRACKING_ID = "argocd.argoproj.io/tracking-id"
INSTANCE_LABEL = "app.kubernetes.io/instance"
"""The annotation and label that Argo CD uses to track an Application's objects."""

ARGO_INSTANCE_LABEL = "argocd.argoproj.io/instance"
"""The tracking label that Argo CD's Helm chart configures instead."""

ARGO_MANAGERS = ("argocd-controller", "argocd-application-controller")
FLUX_MANAGERS = ("kustomize-controller", "helm-controller")
FLUX_LABELS = ("kustomize.toolkit.fluxcd.io/name", "helm.toolkit.fluxcd.io/name")

HELM_RELEASE = "meta.helm.sh/release-name"


def is_managed_by_sturdis(manifest: Manifest) -> bool:
    """Return whether Sturdis has applied this object."""
    entries = manifest["metadata"].get("managedFields") or ()
    return any(
        entry["manager"] == FIELD_MANAGER and entry["operation"] == "Apply" for entry in entries
    )


def get_other_managers(manifest: Manifest) -> list[str]:
    """Return the other field managers, except those that only write the status."""
    entries = manifest["metadata"].get("managedFields") or ()
    managers = (entry["manager"] for entry in entries if not entry.get("subresource"))
    return list(dict.fromkeys(name for name in managers if name != FIELD_MANAGER))


def get_controller(manifest: Manifest) -> str:
    """Return the owning controller, which would revert changes, or an empty string."""
    for owner in manifest["metadata"].get("ownerReferences") or ():
        if owner.get("controller"):
            return f"{owner['kind']}/{owner['name']}"
    return ""


def is_tracking_label(key: str) -> bool:
    """Return whether a deployment tool sets a label on the objects that it manages."""
    return key in (INSTANCE_LABEL, ARGO_INSTANCE_LABEL, "helm.sh/chart") or ".fluxcd.io/" in key


def get_helm_release(manifest: Manifest) -> str:
    """Return the object's Helm release name, or an empty string if it has none."""
    return str((manifest["metadata"].get("annotations") or {}).get(HELM_RELEASE, ""))


def detect_gitops_tool(manifest: Manifest, applications: Collection[str]) -> str:
    """Return the GitOps tool that would revert changes to an object, or an empty string.

    Args:
        manifest: The object.
        applications: Names of Argo CD's Applications.
    """
    return next(_iter_gitops_tools(manifest, applications), "")


def find_argocd_application(manifest: Manifest, applications: Collection[str]) -> str | None:
    """Return the name of an object's Application: empty if unknown, or None if it has none."""
    meta = manifest["metadata"]
    if tracking := (meta.get("annotations") or {}).get(TRACKING_ID):
        return str(tracking.partition(":")[0])
    if instance := (meta.get("labels") or {}).get(ARGO_INSTANCE_LABEL):
        return str(instance)
    if (instance := (meta.get("labels") or {}).get(INSTANCE_LABEL)) in applications:
        return str(instance)
    managers = {field["manager"] for field in meta.get("managedFields") or ()}
    return "" if managers.intersection(ARGO_MANAGERS) else None


def _iter_gitops_tools(manifest: Manifest, applications: Collection[str]) -> Iterator[str]:
    meta = manifest["metadata"]
    labels = meta.get("labels") or {}
    managers = {field["manager"] for field in meta.get("managedFields") or ()}
    application = find_argocd_application(manifest, applications)
    if application is not None:
        yield f"Argo CD, Application {application}" if application else "Argo CD"
    for label in FLUX_LABELS:
        if label in labels:
            yield f"Flux, {labels[label]}"
    if managers.intersection(FLUX_MANAGERS):
        yield "Flux"
