"""The rights that the user needs in a cluster, and the errors if they are missing."""

from collections.abc import Sequence

from msgspec import Struct

from sturdis.errors import ClusterError
from sturdis.model.commands import Commands
from sturdis.model.manifests import Kind
from sturdis.text.units import joined


class Right(Struct, frozen=True):
    """An RBAC permission."""

    verb: str
    kind: Kind
    namespace: str
    """Empty for a cluster-wide permission."""

    def __str__(self) -> str:
        where = f" in namespace {self.namespace}" if self.namespace else ""
        return f"{self.verb} {self.kind.resource}{where}"


OLDEST = (1, 27)
"""Oldest release that supports persistentVolumeClaimRetentionPolicy by default (feature gate
StatefulSetAutoDeletePVC)."""


RIGHTS_SHOWN = 8
"""Maximum number of missing permissions that an error names; the rest are counted."""


def refuse_old(version: tuple[int, int]) -> None:
    """Raise `cluster.too_old` for an API server that would drop fields."""
    if version < OLDEST:
        wanted = ".".join(map(str, OLDEST))
        raise ClusterError(
            "cluster.too_old",
            f"the API server runs Kubernetes {version[0]}.{version[1]}",
            why="it would ignore persistentVolumeClaimRetentionPolicy, which protects the data",
            do=f"upgrade the cluster to {wanted} or newer",
        )


def refuse_unallowed(missing: Sequence[Right], commands: Commands) -> None:
    """Raise `cluster.forbidden` if any right is missing, before anything is changed."""
    if not missing:
        return
    raise ClusterError(
        "cluster.forbidden",
        f"the user of this context may not {missing[0]}",
        why=f"missing rights: {joined(map(str, missing), RIGHTS_SHOWN)}; nothing was changed",
        do=f"{commands.kubectl('auth', 'can-i', '--list')}    shows the rights you have; ask the "
        "cluster's administrator for the others",
    )
