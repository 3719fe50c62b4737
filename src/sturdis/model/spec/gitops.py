"""The `gitops` section of the config file."""

from typing import Annotated, Any

import msgspec
from msgspec import Meta

from sturdis.model.spec.value_types import (
    DNS_LABEL_PATTERN,
    VISIBLE_ASCII_PATTERN,
    Section,
    Subdomain,
)

ARGOCD_NAMESPACE = "argocd"
"""The default namespace for Argo CD and its Applications."""


class _Automated(Section, frozen=True):
    enabled: bool | None = None
    prune: bool = False
    self_heal: bool = False
    allow_empty: bool = False


class _SyncPolicy(Section, frozen=True):
    automated: _Automated | None = None
    sync_options: tuple[str, ...] = ()
    retry: dict[str, Any] | None = None
    managed_namespace_metadata: dict[str, Any] | None = None


def find_sync_policy_error(policy: dict[str, Any] | None) -> str:
    """Return why Argo CD would reject or ignore a part of a sync policy, or an empty string."""
    try:
        msgspec.convert(policy or {}, _SyncPolicy)
    except msgspec.ValidationError as error:
        return f"this is not an Argo CD sync policy: {error}"
    return ""


class GitOps(Section, frozen=True):
    """How Argo CD finds the deployment."""

    application: Annotated[
        bool,
        Meta(
            description="Whether `render` writes an Argo CD Application. Default true. Set it to "
            "false for Flux or kubectl, which do not need a repoURL."
        ),
    ] = True
    repo_url: Annotated[
        Annotated[str, Meta(pattern=VISIBLE_ASCII_PATTERN, max_length=2048)] | None,
        Meta(
            description="URL of the Git repository that Argo CD reads, without a password. "
            "Default: the current repository's origin remote."
        ),
    ] = msgspec.field(default=None, name="repoURL")
    revision: Annotated[
        str,
        Meta(
            pattern=VISIBLE_ASCII_PATTERN,
            max_length=256,
            description="Branch, tag or commit that Argo CD tracks. Default main, or HEAD if the "
            "repository has no such branch.",
        ),
    ] = "main"
    project: Annotated[
        Subdomain, Meta(description="Argo CD project. Default: `default`, which always exists.")
    ] = "default"
    environment: Annotated[
        str,
        Meta(
            pattern=DNS_LABEL_PATTERN,
            description="Environment that the Argo CD Application deploys. Default prod.",
        ),
    ] = "prod"
    cluster: Annotated[
        str,
        Meta(
            pattern=VISIBLE_ASCII_PATTERN,
            max_length=2048,
            description="URL or Argo CD name of the destination cluster. Default: the cluster "
            "that Argo CD runs in.",
        ),
    ] = "https://kubernetes.default.svc"
    application_namespace: Annotated[
        str,
        Meta(
            pattern=DNS_LABEL_PATTERN,
            description="Namespace of the Application itself. Default argocd.",
        ),
    ] = ARGOCD_NAMESPACE
    sync_policy: Annotated[
        dict[str, Any] | None,
        Meta(
            description="The Application's syncPolicy, as in Argo CD. Without `automated`, syncs "
            "are manual. "
            "Sturdis adds the option ServerSideApply=true. Default: automated, with prune and "
            "selfHeal."
        ),
    ] = None
    include_namespace: Annotated[
        bool,
        Meta(
            description="Whether the manifests include the Namespace. Default true. Set it to "
            "false if something else deploys it. access.podSecurity then has no effect."
        ),
    ] = True
