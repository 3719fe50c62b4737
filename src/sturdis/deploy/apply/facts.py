"""The state of a deployment in its cluster before it is applied: what a plan is based on."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field

from sturdis.access.kubernetes import owners
from sturdis.access.kubernetes.rights import Right
from sturdis.deploy.apply.members import Member
from sturdis.model import manifests
from sturdis.model.commands import Commands
from sturdis.model.facts import Login, Unseen
from sturdis.model.manifests import Kind, Manifest, Ref
from sturdis.model.servers import DATABASES, Server
from sturdis.model.spec import Spec

APPLICATION = Kind("argoproj.io", "v1alpha1", "Application", "applications")
"""The kind of Argo CD's Application."""

POD_LOG = Kind("", "v1", "Pod", "pods/log")

Observed = Manifest | Unseen | None
"""A live object; None if it does not exist, and `Unseen` if the user may not read it."""


@dataclass(frozen=True)
class Facts:
    """The deployment as it is in the cluster."""

    commands: Commands
    """Builds the command lines that messages suggest for the deployment."""
    namespace: Observed
    live: Mapping[Ref, Manifest | None]
    """Each of the deployment's objects, or None if it is missing.

    Kinds in `unserved` are omitted.
    """
    unserved: frozenset[Kind]
    """Kinds of the deployment that the API server does not know."""
    pod: Manifest | None
    claim: Manifest | None
    storage_class: Observed
    secret_keys: frozenset[str] | Unseen | None
    """The non-empty keys of the Secret `access.passwordSecret`; None if it does not exist."""
    page_secret_keys: frozenset[str] | Unseen | None = None
    """Like `secret_keys`, for the Secret `monitoring.board.passwordSecret`."""
    applications: frozenset[str] = frozenset()
    """Names of the Applications of Argo CD that can be seen."""
    server: Server | None = None
    """The version that the server in the pod reports; None: it was not asked, or did not answer."""

    persistence: "Persistence | Unseen | None" = None
    """The AOF state of a server that Sturdis did not deploy; None if there is no such server."""
    logins: Sequence[Login] = ()
    """Passwords in the Secret that the running server does not know."""
    service_pods: Mapping[Ref, Sequence[str] | Unseen] = field(default_factory=dict)
    """For each Service that Sturdis did not create, the other pods that it selects."""
    members: Sequence[Member] = ()
    """What each pod reports, if the StatefulSet has sentinels."""
    leftovers: Mapping[Ref, Manifest] = field(default_factory=dict)
    """Objects of the sentinels, of `watch` or of the full profile that the spec no longer has."""
    earlier_claims: Sequence[Ref] = ()
    """The existing PVCs of all pods but the first. Read only when the topology changes."""
    has_archiver: bool = False
    """Whether an archiver is deployed. Read only when the topology changes."""
    nodes: Mapping[str, str] = field(default_factory=dict)
    """The node of each server's pod that has one, if the StatefulSet has sentinels."""
    watch_secret_keys: frozenset[str] | Unseen | None = None
    """As `secret_keys`, of the Secret `monitoring.watch.secret`."""
    open_transaction: str | Unseen = ""
    """The transaction of the pod's append-only file that has no EXEC; empty if there is none."""
    running: "RunningServer | Unseen | None" = None
    """What the new pod must fit; None if there is no data yet, or the server was not asked."""
    applies_fs_group: bool | Unseen = True
    """Whether Kubernetes gives the volume's files to a pod's fsGroup. Read only for a takeover."""

    @property
    def adopt_command(self) -> str:
        """The command that takes over objects that others made, or lets Git's tool do that."""
        existing = filter(None, self.live.values())
        is_in_git = any(owners.git_keeper(manifest, self.applications) for manifest in existing)
        return self.commands.sturdis("apply", "--prepare" if is_in_git else "--adopt")

    def stateful_set(self, spec: Spec) -> Manifest | None:
        """Return the deployment's StatefulSet; None if it does not exist."""
        return self.live.get(Ref(manifests.STATEFUL_SET, spec.name, spec.namespace))

    def find(self, ref: Ref) -> Manifest | None:
        """Return a live object; None if it does not exist or may not be read."""
        if ref.kind == manifests.NAMESPACE:
            return self.namespace if isinstance(self.namespace, dict) else None
        return self.live.get(ref)


def required_rights(spec: Spec, facts: Facts) -> list[Right]:
    """Return what the user must be allowed to do to apply the deployment.

    Args:
        spec: The deployment.
        facts: Its state in the cluster.
    """
    namespace = spec.namespace
    missing = {ref.kind for ref, live in facts.live.items() if live is None}
    rights = [Right("create", manifests.NAMESPACE, "")] if facts.namespace is None else []
    for kind in dict.fromkeys(ref.kind for ref in facts.live):
        rights.append(Right("patch", kind, namespace))
        rights += [Right("create", kind, namespace)] if kind in missing else []
    rights += [Right("watch", kind, namespace) for kind in (manifests.STATEFUL_SET, manifests.POD)]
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
    """INFO's `redis_version`, which on Valkey is the compatible one; empty if not reported."""
    settings: Mapping[str, str]
    """The values of `dir`, `appendfilename` and `appenddirname`, as far as they are reported."""
    databases: int = DATABASES
    """The `databases` setting."""


@dataclass(frozen=True)
class DataFile:
    """A file or directory that the server must be able to write."""

    path: str
    owner: int
    group: int
    mode: int


@dataclass(frozen=True)
class RunningServer:
    """The server in the pod, as it reports itself. Sizes are in bytes."""

    used_memory: int | Unseen
    maxmemory: int = 0
    """0 if it has no limit."""
    policy: str = ""
    needs_password: bool | None = None
    """None if it was not asked, as a server that Sturdis rendered is not."""
    accepts_secret: bool | None = None
    """Whether it accepts the password of the spec's Secret; None if that was not tried."""
    user: int | None = None
    """The user ID of its process, if that is visible."""
    files: Sequence[DataFile] = ()
