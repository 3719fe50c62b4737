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
            description="Branch, tag or commit that Argo CD tracks. Default main.",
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
            description="The Application's syncPolicy, as in Argo CD. Use {} for manual syncs. "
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
