"""The current cluster state of a deployment, used as the input for planning."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field

from sturdis.access.kubernetes import owners
from sturdis.access.kubernetes.rbac import Right
from sturdis.deploy.apply.members import Member
from sturdis.model import manifests
from sturdis.model.commands import Commands
from sturdis.model.facts import Login, Unseen
from sturdis.model.manifests import Kind, Manifest, Ref
from sturdis.model.servers import DATABASES, Server
from sturdis.model.spec import Spec

APPLICATION = Kind("argoproj.io", "v1alpha1", "Application", "applications")
"""The Argo CD Application resource kind."""

POD_LOG = Kind("", "v1", "Pod", "pods/log")

Observed = Manifest | Unseen | None
"""A live object; None if it does not exist, and `Unseen` if the user may not read it."""


@dataclass(frozen=True)
class Facts:
    """The current state of a deployment in the cluster."""

    commands: Commands
    """Builds the command lines suggested in messages about this deployment."""
    namespace: Observed
    live: Mapping[Ref, Manifest | None]
    """Each of the deployment's objects, or None if it is missing.

    Kinds in `unserved` are omitted.
    """
    unserved: frozenset[Kind]
    """Resource kinds that the deployment uses but the API server does not support."""
    pod: Manifest | None
    claim: Manifest | None
    storage_class: Observed
    secret_keys: frozenset[str] | Unseen | None
    """The non-empty keys of the Secret `access.passwordSecret`; None if it does not exist."""
    page_secret_keys: frozenset[str] | Unseen | None = None
    """Like `secret_keys`, for the Secret `monitoring.board.passwordSecret`."""
    applications: frozenset[str] = frozenset()
    """Names of the Argo CD Applications visible to the user."""
    server: Server | None = None
    """The version reported by the running server, or None if unknown."""

    persistence: "Persistence | Unseen | None" = None
    """The AOF state of a server that Sturdis did not deploy; None if there is no such server."""
    logins: Sequence[Login] = ()
    """Passwords in the Secret that the running server does not accept yet."""
    service_pods: Mapping[Ref, Sequence[str] | Unseen] = field(default_factory=dict)
    """For each Service that Sturdis did not create, the other pods that it selects."""
    members: Sequence[Member] = ()
    """The state of each pod, if the StatefulSet runs sentinels."""
    leftovers: Mapping[Ref, Manifest] = field(default_factory=dict)
    """Sentinel, `watch` or full-profile objects that the config no longer includes."""
    earlier_claims: Sequence[Ref] = ()
    """The existing PVCs of all pods but the first. Read only when the topology changes."""
    has_archiver: bool = False
    """Whether an archiver is deployed. Read only when the topology changes."""
    nodes: Mapping[str, str] = field(default_factory=dict)
    """Maps each scheduled server pod to its node, if the StatefulSet runs sentinels."""
    watch_secret_keys: frozenset[str] | Unseen | None = None
    """Like `secret_keys`, for the Secret `monitoring.watch.secret`."""
    open_transaction: str | Unseen = ""
    """The unfinished transaction (no EXEC) in the pod's AOF, or an empty string."""
    running: "RunningServer | Unseen | None" = None
    """The running server's state, or None if there is no data yet or it was not queried."""
    applies_fs_group: bool | Unseen = True
    """Whether Kubernetes applies fsGroup to the volume. Only checked for a takeover."""

    @property
    def adopt_command(self) -> str:
        """The command that adopts existing objects, or prepares them for a GitOps tool."""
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
    """Return the permissions required to apply the deployment.

    Args:
        spec: The deployment.
        facts: Its state in the cluster.
    """
    namespace = spec.namespace
    missing = {ref.kind for ref, live in facts.live.items() if live is None}
    permissions = [Right("create", manifests.NAMESPACE, "")] if facts.namespace is None else []
    for kind in dict.fromkeys(ref.kind for ref in facts.live):
        permissions.append(Right("patch", kind, namespace))
        permissions += [Right("create", kind, namespace)] if kind in missing else []
    permissions += [
        Right("watch", kind, namespace) for kind in (manifests.STATEFUL_SET, manifests.POD)
    ]
    return permissions


def optional_rights(spec: Spec) -> list[Right]:
    """Return the permissions that are only needed for more detailed reports."""
    namespace = spec.namespace
    return [
        Right("watch", manifests.EVENT, namespace),
        Right("watch", manifests.CLAIM, namespace),
        Right("get", POD_LOG, namespace),
        Right("get", manifests.STORAGE_CLASS, ""),
        *([Right("list", manifests.POD, namespace)] if spec.archive.store else []),
        *([Right("get", manifests.SECRET, namespace)] if spec.access.password_secret else []),
    ]


@dataclass(frozen=True)
class Persistence:
    """The AOF state reported by a server."""

    is_on: bool
    is_rewriting: bool
    """Whether an AOF rewrite, or the initial write, is in progress."""
    has_failed: bool
    """Whether the last AOF rewrite failed."""
    version: str
    """The `redis_version` from INFO, if any. Valkey reports a compatible Redis version."""
    settings: Mapping[str, str]
    """The values of `dir`, `appendfilename` and `appenddirname`, where available."""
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
    """Information reported by the server running in the pod. Sizes are in bytes."""

    used_memory: int | Unseen
    maxmemory: int = 0
    """The memory limit, or 0 if there is none."""
    policy: str = ""
    needs_password: bool | None = None
    """Whether a password is required. None if not checked, as for servers Sturdis deployed."""
    accepts_secret: bool | None = None
    """Whether the server accepts the configured Secret's password, or None if not tested."""
    user: int | None = None
    """The user ID of the server process, if known."""
    files: Sequence[DataFile] = ()
