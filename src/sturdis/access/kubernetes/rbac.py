"""Checks the cluster version and the RBAC permissions that Sturdis requires."""

from collections.abc import Sequence

from msgspec import Struct

from sturdis.errors import ClusterError
from sturdis.model.commands import Commands
from sturdis.model.manifests import ResourceKind
from sturdis.text.units import join_with_semicolons


class Permission(Struct, frozen=True):
    """An RBAC permission."""

    verb: str
    kind: ResourceKind
    namespace: str
    """The namespace, or an empty string for a cluster-wide permission."""

    def __str__(self) -> str:
        where = f" in namespace {self.namespace}" if self.namespace else ""
        return f"{self.verb} {self.kind.resource}{where}"


MIN_KUBERNETES_VERSION = (1, 27)
"""The oldest version that enables persistentVolumeClaimRetentionPolicy by default.

The feature gate is StatefulSetAutoDeletePVC."""


MAX_PERMISSIONS_SHOWN = 8
"""Maximum number of missing permissions listed in an error. The rest are only counted."""


def require_supported_version(version: tuple[int, int]) -> None:
    """Raise `cluster.too_old` if the API server is so old that it would drop fields."""
    if version < MIN_KUBERNETES_VERSION:
        min_version = ".".join(map(str, MIN_KUBERNETES_VERSION))
        raise ClusterError(
            "cluster.too_old",
            f"Kubernetes {version[0]}.{version[1]} is too old",
            why="it would ignore persistentVolumeClaimRetentionPolicy, which protects the data",
            do=f"upgrade the cluster to {min_version} or newer",
        )


def require_permissions(missing: Sequence[Permission], commands: Commands) -> None:
    """Raise `cluster.forbidden` if any permission is missing, before making changes."""
    if not missing:
        return
    raise ClusterError(
        "cluster.forbidden",
        f"you do not have permission to {missing[0]}",
        why="nothing was changed, because these permissions are missing: "
        f"{join_with_semicolons(map(str, missing), MAX_PERMISSIONS_SHOWN)}",
        do="ask your cluster administrator for the missing permissions. To list the ones you "
        "have, run:\n"
        f"  {commands.kubectl('auth', 'can-i', '--list')}",
    )
