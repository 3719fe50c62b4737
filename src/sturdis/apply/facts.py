"""The state of a deployment in its cluster before it is applied: what a plan is based on."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field

from sturdis import manifests
from sturdis.apply.members import Member
from sturdis.commands import Commands
from sturdis.facts import Login, Unseen
from sturdis.kubernetes.rights import Right
from sturdis.manifests import Kind, Manifest, Ref
from sturdis.servers import DATABASES, Server
from sturdis.spec import Spec

APPLICATION = Kind("argoproj.io", "v1alpha1", "Application", "applications")
"""What Argo CD deploys."""

POD_LOG = Kind("", "v1", "Pod", "pods/log")

Observed = Manifest | Unseen | None
"""An object; None: there is none. Unseen: the user may not read it."""


@dataclass(frozen=True)
class Facts:
    """The deployment as it is in the cluster."""

    commands: Commands
    """Commands for the deployment."""
    namespace: Observed
    live: Mapping[Ref, Manifest | None]
    """Each object of the deployment in its namespace, without those of unserved kinds."""
    unserved: frozenset[Kind]
    """Kinds of the deployment that the API server does not know."""
    pod: Manifest | None
    claim: Manifest | None
    storage_class: Observed
    secret_keys: frozenset[str] | Unseen | None
    """Keys of the Secret `access.passwordSecret` that have a value; None: it is not there."""
    page_secret_keys: frozenset[str] | Unseen | None = None
    """The same of the Secret `monitoring.board.passwordSecret`."""
    applications: frozenset[str] = frozenset()
    """Names of the Applications of Argo CD that can be seen."""
    server: Server | None = None
    """The version that the server in the pod reports; None: it was not asked, or did not answer."""

    persistence: "Persistence | Unseen | None" = None
    """The append-only file of a server that others started; None: there is no such server."""
    logins: Sequence[Login] = ()
    """Passwords in the Secret that the running server does not know."""
    service_pods: Mapping[Ref, Sequence[str] | Unseen] = field(default_factory=dict)
    """Each Service that others made, to the pods it selects beside the deployment's."""
    members: Sequence[Member] = ()
    """What each pod reports, if the StatefulSet has sentinels."""
    leftovers: Mapping[Ref, Manifest] = field(default_factory=dict)
    """Objects of the sentinels, of `watch` or of the full profile that the spec no longer has."""
    earlier_claims: Sequence[Ref] = ()
    """The claims of other pods than the first, if the topology changes."""
    has_archiver: bool = False
    """Whether an archiver is deployed, if the topology changes."""
    nodes: Mapping[str, str] = field(default_factory=dict)
    """The node of each server's pod that has one, if the StatefulSet has sentinels."""
    watch_secret_keys: frozenset[str] | Unseen | None = None
    """As `secret_keys`, of the Secret `monitoring.watch.secret`."""

    @property
    def adopt_command(self) -> str:
        """The command that takes over objects that others made."""
        return self.commands.sturdis("apply", "--adopt")

    def find(self, ref: Ref) -> Manifest | None:
        """Return the object as it is; None: there is none, or it may not be read."""
        if ref.kind == manifests.NAMESPACE:
            return self.namespace if isinstance(self.namespace, dict) else None
        return self.live.get(ref)


def required_rights(spec: Spec, facts: Facts) -> list[Right]:
    """Return what the user must be allowed to do to apply the deployment.

    Args:
        spec: The deployment.
        facts: Its state in the cluster.
    """
    here = spec.namespace
    missing = {ref.kind for ref, one in facts.live.items() if one is None}
    rights = [Right("create", manifests.NAMESPACE, "")] if facts.namespace is None else []
    for kind in dict.fromkeys(ref.kind for ref in facts.live):
        rights.append(Right("patch", kind, here))
        rights += [Right("create", kind, here)] if kind in missing else []
    rights += [Right("watch", kind, here) for kind in (manifests.STATEFUL_SET, manifests.POD)]
    return rights


def optional_rights(spec: Spec) -> list[Right]:
    """Return the rights that only make reports more complete."""
    here = spec.namespace
    return [
        Right("watch", manifests.EVENT, here),
        Right("watch", manifests.CLAIM, here),
        Right("get", POD_LOG, here),
        Right("get", manifests.STORAGE_CLASS, ""),
        *([Right("list", manifests.POD, here)] if spec.archive.store else []),
        *([Right("get", manifests.SECRET, here)] if spec.access.password_secret else []),
    ]


@dataclass(frozen=True)
class Persistence:
    """The state of a server's append-only file, as it reports it."""

    is_on: bool
    is_rewriting: bool
    """Whether it is being written for the first time, or rewritten."""
    has_failed: bool
    """Whether its last rewrite failed."""
    version: str
    """Of Redis, or the one that a Valkey is compatible with; empty: not reported."""
    settings: Mapping[str, str]
    """`dir` and the names of `OURS`, as far as they are reported."""
    databases: int = DATABASES
    """How many it has, with the empty ones."""
