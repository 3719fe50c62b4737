"""The current cluster state of a deployment, used as the input for planning."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field

from sturdis.access.kubernetes import owners
from sturdis.access.kubernetes.rbac import Permission
from sturdis.deploy.apply.members import SentinelPodState
from sturdis.model import manifests
from sturdis.model.commands import Commands
from sturdis.model.facts import AclCredential, Unavailable
from sturdis.model.manifests import Manifest, Ref, ResourceKind
from sturdis.model.servers import DEFAULT_DATABASE_COUNT, ServerBinary
from sturdis.model.spec import Spec

ARGOCD_APPLICATION = ResourceKind("argoproj.io", "v1alpha1", "Application", "applications")
"""The Argo CD Application resource kind."""

POD_LOG = ResourceKind("", "v1", "Pod", "pods/log")

ObservedManifest = Manifest | Unavailable | None
"""A live object, None if it does not exist, or `Unavailable` if access is denied."""


@dataclass(frozen=True)
class ApplyFacts:
    """The current state of a deployment in the cluster."""

    commands: Commands
    """Builds the command lines suggested in messages about this deployment."""
    namespace: ObservedManifest
    live: Mapping[Ref, Manifest | None]
    """Each of the deployment's objects, or None if it is missing.

    Kinds in `unserved` are omitted.
    """
    unserved: frozenset[ResourceKind]
    """Resource kinds that the deployment uses but the API server does not support."""
    pod: Manifest | None
    claim: Manifest | None
    storage_class: ObservedManifest
    secret_keys: frozenset[str] | Unavailable | None
    """Non-empty keys in the `access.passwordSecret` Secret, or None if it does not exist."""
    page_secret_keys: frozenset[str] | Unavailable | None = None
    """Same as `secret_keys`, but for `monitoring.board.passwordSecret`."""
    applications: frozenset[str] = frozenset()
    """Names of the Argo CD Applications visible to the user."""
    server: ServerBinary | None = None
    """The version reported by the running server, or None if unknown."""

    persistence: "AofPersistenceState | Unavailable | None" = None
    """AOF state of a server not deployed by Sturdis, or None if there is no such server."""
    logins: Sequence[AclCredential] = ()
    """Passwords in the Secret that the running server does not accept yet."""
    service_pods: Mapping[Ref, Sequence[str] | Unavailable] = field(default_factory=dict)
    """For each Service that Sturdis did not create, the other pods that it selects."""
    members: Sequence[SentinelPodState] = ()
    """The state of each pod, if the StatefulSet runs sentinels."""
    leftovers: Mapping[Ref, Manifest] = field(default_factory=dict)
    """Sentinel, `watch` or full-profile objects that the config no longer includes."""
    earlier_claims: Sequence[Ref] = ()
    """Existing PVCs for all pods except the first. Only populated for topology changes."""
    has_archiver: bool = False
    """Whether a backup pod is deployed. Only populated for topology changes."""
    nodes: Mapping[str, str] = field(default_factory=dict)
    """Maps each scheduled server pod to its node, if the StatefulSet runs sentinels."""
    watch_secret_keys: frozenset[str] | Unavailable | None = None
    """Same as `secret_keys`, but for `monitoring.watch.secret`."""
    open_transaction: str | Unavailable = ""
    """The unfinished transaction (no EXEC) in the pod's AOF, or an empty string."""
    running: "PodServerInfo | Unavailable | None" = None
    """The running server's state, or None if there is no data yet or it was not queried."""
    applies_fs_group: bool | Unavailable = True
    """Whether Kubernetes applies fsGroup to the volume. Only checked for a takeover."""

    @property
    def adopt_command(self) -> str:
        """The command that adopts existing objects, or prepares them for a GitOps tool."""
        existing = filter(None, self.live.values())
        is_in_git = any(
            owners.detect_gitops_tool(manifest, self.applications) for manifest in existing
        )
        return self.commands.sturdis("apply", "--prepare" if is_in_git else "--adopt")

    def stateful_set(self, spec: Spec) -> Manifest | None:
        """Return the deployment's StatefulSet, or None if it does not exist."""
        return self.live.get(Ref(manifests.STATEFUL_SET, spec.name, spec.namespace))

    def find(self, ref: Ref) -> Manifest | None:
        """Return a live object, or None if it does not exist or access is denied."""
        if ref.kind == manifests.NAMESPACE:
            return self.namespace if isinstance(self.namespace, dict) else None
        return self.live.get(ref)


def required_permissions(spec: Spec, facts: ApplyFacts) -> list[Permission]:
    """Return the permissions required to apply the deployment.

    Args:
        spec: The deployment config.
        facts: The current cluster state.
    """
    namespace = spec.namespace
    missing = {ref.kind for ref, live in facts.live.items() if live is None}
    permissions = [Permission("create", manifests.NAMESPACE, "")] if facts.namespace is None else []
    for kind in dict.fromkeys(ref.kind for ref in facts.live):
        permissions.append(Permission("patch", kind, namespace))
        permissions += [Permission("create", kind, namespace)] if kind in missing else []
    permissions += [
        Permission("watch", kind, namespace) for kind in (manifests.STATEFUL_SET, manifests.POD)
    ]
    return permissions


def optional_permissions(spec: Spec) -> list[Permission]:
    """Return the permissions that are only needed for more detailed reports."""
    namespace = spec.namespace
    return [
        Permission("watch", manifests.EVENT, namespace),
        Permission("watch", manifests.CLAIM, namespace),
        Permission("get", POD_LOG, namespace),
        Permission("get", manifests.STORAGE_CLASS, ""),
        *([Permission("list", manifests.POD, namespace)] if spec.archive.store else []),
        *([Permission("get", manifests.SECRET, namespace)] if spec.access.password_secret else []),
    ]


@dataclass(frozen=True)
class AofPersistenceState:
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
    databases: int = DEFAULT_DATABASE_COUNT
    """The `databases` setting."""


@dataclass(frozen=True)
class DataFile:
    """A file or directory that the server must be able to write."""

    path: str
    owner: int
    group: int
    mode: int


@dataclass(frozen=True)
class PodServerInfo:
    """Information reported by the server running in the pod. Sizes are in bytes."""

    used_memory: int | Unavailable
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
