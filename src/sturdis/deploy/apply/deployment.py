"""Inspect, dry-run and modify a deployment in a Kubernetes cluster."""

import threading
import time
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import replace

from sturdis.access.kubernetes import errors, logins, owners, streams
from sturdis.access.kubernetes.api import Cluster, is_gone
from sturdis.access.kubernetes.pod import get_server_nodes
from sturdis.access.kubernetes.pod_problems import DeploymentState
from sturdis.access.kubernetes.progress import (
    REVISION_LABEL,
    ProblemTimer,
    RolloutProgress,
    is_observed,
)
from sturdis.access.kubernetes.rbac import Permission
from sturdis.access.kubernetes.watch import DeploymentWatch
from sturdis.deploy.apply import archiver as archiver_state
from sturdis.deploy.apply import facts, rewrite, running_server, takeover, topology
from sturdis.deploy.apply.facts import AofPersistenceState, ApplyFacts
from sturdis.deploy.apply.hand_over import SentinelPodGroup
from sturdis.deploy.apply.passwords import NewSecret
from sturdis.deploy.apply.plan import Action, ApplyStep
from sturdis.deploy.apply.proxy import diagnose_proxy_pods
from sturdis.deploy.apply.takeover import DEFAULT_AOF_SETTINGS, SETTING_PREFIX
from sturdis.errors import ClusterError, suppress_codes
from sturdis.model import liveness, servers
from sturdis.model import spec as specs
from sturdis.model.facts import AclCredential, Unavailable
from sturdis.model.manifests import (
    CLAIM,
    CONFIG_MAP,
    CRON_JOB,
    DAEMON_SET,
    DEPLOYMENT,
    NAMESPACE,
    NETWORK_POLICY,
    POD,
    REVISION,
    SECRET,
    SERVICE,
    STATEFUL_SET,
    STORAGE_CLASS,
    Manifest,
    Ref,
    count_ready_pods,
    get_ref,
    get_storage_class,
    is_ready,
)
from sturdis.model.render import dashboard, hand_over, metadata, objects, pod_scripts, workload
from sturdis.model.render import watch as render_watch
from sturdis.model.render.redis_conf import STURDIS_USER
from sturdis.model.servers import REDIS_PORT, SENTINEL_PORT, ServerBinary
from sturdis.model.spec import Spec

EXEC_TIMEOUT_SECONDS = 10.0
"""Maximum time to wait for the server to respond."""

PERSISTENCE_SCRIPT = rf"""{takeover.STDIN_LOGIN_SCRIPT}
"$cli" INFO persistence 2>&1
"$cli" INFO server 2>&1
for name in dir databases {" ".join(DEFAULT_AOF_SETTINGS)}; do
  echo "{SETTING_PREFIX}$name:$("$cli" CONFIG GET $name 2>/dev/null | sed -n 2p)"
done
"""
"""A script that prints a server's persistence state and file settings."""

TERMINAL_POD_PHASES = ("Succeeded", "Failed")


def query_persistence(
    cluster: Cluster, spec: Spec, pod: Manifest | None, live: Mapping[Ref, Manifest | None]
) -> AofPersistenceState | Unavailable | None:
    """Return the AOF state of a server not deployed by Sturdis, if one exists.

    Raises:
        ClusterError: The cluster is unreachable.
    """
    container = takeover.find_unmanaged_container(
        live.get(Ref(STATEFUL_SET, spec.name, spec.namespace)), pod
    )
    if container is None:
        return None
    ref = Ref(POD, metadata.pod_name(spec), spec.namespace)
    try:
        password = running_server.read_secret_password(cluster, spec)
        result = streams.exec_in_pod(
            cluster,
            ref,
            container,
            ("sh", "-c", PERSISTENCE_SCRIPT),
            seconds=EXEC_TIMEOUT_SECONDS,
            line=password,
        )
    except ClusterError as error:
        return errors.to_unavailable(error)
    return takeover.parse_persistence((result.out or result.err).decode(errors="replace"))


def find_service_pods(
    cluster: Cluster, spec: Spec, live: Mapping[Ref, Manifest | None]
) -> dict[Ref, tuple[str, ...] | Unavailable]:
    """For each Service that Sturdis did not create, return the other pods that it selects.

    Raises:
        ClusterError: The cluster is unreachable.
    """
    return {
        ref: _list_matching_pods(cluster, spec, service["spec"]["selector"])
        for ref, service in live.items()
        if service and ref.kind == SERVICE and service["spec"].get("selector")
        if not owners.is_managed_by_sturdis(service)
    }


def _list_matching_pods(
    cluster: Cluster, spec: Spec, selector: Mapping[str, str]
) -> tuple[str, ...] | Unavailable:
    try:
        pods = cluster.list(POD, spec.namespace, labels=selector)
    except ClusterError as error:
        if error.code != "cluster.forbidden":
            raise
        return errors.to_unavailable(error)
    alive = (
        pod for pod in pods if (pod.get("status") or {}).get("phase") not in TERMINAL_POD_PHASES
    )
    names = (str(item["metadata"]["name"]) for item in alive)
    return tuple(name for name in names if name != metadata.pod_name(spec))


DELETE_TIMEOUT_SECONDS = 60.0
"""How long to wait for a deletion. The garbage collector must orphan the pod first."""

POLL_SECONDS = 1.0
"""The polling interval while waiting for a workload or a deletion."""

VERSION_COMMAND = ("sh", "-c", "valkey-server --version 2>/dev/null || redis-server --version")
"""Command to print the server version. Tries Valkey first, as it also ships `redis-server`."""

VERSION_TIMEOUT_SECONDS = 10.0
"""Timeout for `VERSION_COMMAND`."""

READY_TIMEOUT_SECONDS = 180.0
"""How long to wait for a Deployment's first pod, including the image pull."""

FALLBACK_NAMESPACE = "default"
"""The namespace used for dry runs when the deployment's namespace does not exist yet."""


class LiveDeployment:
    """A deployment and its target cluster."""

    def __init__(
        self,
        cluster: Cluster,
        spec: Spec,
        secret: NewSecret | None = None,
        *,
        proxy_seconds: float | None = None,
        waiting: Callable[[RolloutProgress], None] = lambda _progress: None,
    ) -> None:
        self.cluster = cluster
        self.spec = spec
        self._secret = secret
        self._proxy_seconds = proxy_seconds
        """Timeout for the proxy. None or 0 selects the default, since later steps need it."""
        self._on_progress = waiting
        self._group = SentinelPodGroup(cluster, spec)
        secrets = [secret.to_manifest(spec)] if secret else []
        rendered = list(objects.deployment(spec).values())
        namespaces = [item for item in rendered if item["kind"] == NAMESPACE.kind]
        rest = [item for item in rendered if item["kind"] != NAMESPACE.kind]
        self.objects = (*namespaces, *secrets, *rest)
        """The manifests, in apply order."""

    def with_spec(self, spec: Spec) -> "LiveDeployment":
        """Return the same deployment with another config."""
        return LiveDeployment(self.cluster, spec, self._secret)

    def version(self) -> tuple[int, int]:
        """Return the major and minor version of the API server.

        Raises:
            ClusterError: The API server is unreachable.
        """
        return self.cluster.version()

    def look(self) -> ApplyFacts:
        """Read the deployment's current state from the cluster.

        Raises:
            ClusterError: Access is denied, or the cluster is unreachable.
        """
        cluster = self.cluster
        spec = self.spec
        refs = [get_ref(item) for item in self.objects if item["kind"] != NAMESPACE.kind]
        kinds = {ref.kind for ref in refs}
        unserved = frozenset(kind for kind in kinds if not cluster.supports_kind(kind))
        pod = self._get_server_pod()
        live = {ref: cluster.get(ref) for ref in refs if ref.kind not in unserved}
        claim = cluster.get(Ref(CLAIM, metadata.claim_name(spec), spec.namespace))
        return ApplyFacts(
            commands=cluster.commands,
            namespace=self._get_if_allowed(Ref(NAMESPACE, spec.namespace)),
            live=live,
            unserved=unserved,
            pod=pod,
            claim=claim,
            storage_class=self._get_storage_class(claim),
            secret_keys=(
                frozenset(self._secret.passwords)
                if self._secret
                else self.read_secret_keys(spec.access.password_secret)
            ),
            watch_secret_keys=self.read_secret_keys(spec.monitoring.watch.secret),
            page_secret_keys=self.read_secret_keys(spec.monitoring.board.password_secret),
            applications=self._list_argocd_applications(),
            server=self._query_server_version(pod),
            persistence=query_persistence(cluster, spec, pod, live),
            service_pods=find_service_pods(cluster, spec, live),
            logins=self._find_new_logins(pod),
        )

    def add_topology_facts(self, found: ApplyFacts) -> ApplyFacts:
        """Add the facts needed for a restart or topology change, including unused objects.

        Raises:
            ClusterError: The cluster is unreachable.
        """
        spec = self.spec
        live = found.stateful_set(spec)
        if found.claim is not None:
            found = replace(
                found, open_transaction=rewrite.find_open_transaction(self.cluster, found.pod)
            )
        if found.claim is not None or found.pod is not None:
            found = replace(found, running=running_server.query_server(self.cluster, spec, found))
        if takeover.is_pending(spec, found) and spec.access.password_secret is None:
            # If the server has a password, the refusal suggests this Secret.
            found = replace(found, secret_keys=self.read_secret_keys(metadata.secret_name(spec)))
        if found.claim is not None and takeover.is_pending(spec, found):
            applies = running_server.applies_fs_group(self.cluster, found.claim)
            found = replace(found, applies_fs_group=applies)
        if live is None:
            return found
        watcher = (
            Ref(kind, render_watch.deployment_name(spec), spec.namespace)
            for kind in (NETWORK_POLICY, DEPLOYMENT)
        )
        optional = (
            *topology.list_sentinel_only_refs(spec),
            *watcher,
            *self._iter_unused_config_maps(),
        )
        unwanted = (ref for ref in optional if ref not in found.live)
        found = replace(found, leftovers=self._fetch_existing(unwanted))
        if hand_over.has_sentinels(live):
            nodes = get_server_nodes(self.cluster, spec)
            found = replace(found, members=self._group.inspect_members(), nodes=nodes)
        if not topology.is_changed(spec, found):
            return found
        names = (
            metadata.claim_name(spec, number) for number in range(1, metadata.SENTINEL_POD_COUNT)
        )
        archiver = Ref(DEPLOYMENT, pod_scripts.archive_name(spec), spec.namespace)
        return replace(
            found,
            earlier_claims=tuple(
                self._fetch_existing(Ref(CLAIM, name, spec.namespace) for name in names)
            ),
            has_archiver=bool(self._fetch_existing([archiver])),
        )

    def _iter_unused_config_maps(self) -> Iterator[Ref]:
        """Yield ConfigMaps that are no longer used after switching to the plain profile."""
        spec = self.spec
        if not metadata.is_plain(spec):
            return
        yield Ref(CONFIG_MAP, dashboard.config_map_name(spec), spec.namespace)
        # `apply` never removes a backup, and its restore test mounts the scripts.
        if not self._fetch_existing(
            [Ref(CRON_JOB, metadata.restore_test_name(spec), spec.namespace)]
        ):
            yield Ref(CONFIG_MAP, workload.config_map_name(spec), spec.namespace)

    def _fetch_existing(self, refs: Iterable[Ref]) -> dict[Ref, Manifest]:
        """Fetch the given objects, skipping any that are missing or not readable."""
        return {
            ref: manifest for ref in refs if isinstance(manifest := self._get_if_allowed(ref), dict)
        }

    def _get_server_pod(self) -> Manifest | None:
        """Return the server's pod.

        If there are several, prefer an unready pod, since it would block a rollout.
        """
        pods = map(self.cluster.get, self._iter_pod_refs())
        existing = [pod for pod in pods if pod is not None]
        return next(
            (pod for pod in existing if not is_ready(pod)), existing[0] if existing else None
        )

    def _iter_pod_refs(self) -> Iterator[Ref]:
        for number in metadata.pod_numbers(self.spec):
            yield Ref(POD, metadata.pod_name(self.spec, number), self.spec.namespace)

    def _get_storage_class(self, claim: Manifest | None) -> Manifest | Unavailable | None:
        name = specs.storage_class(self.spec) or get_storage_class(claim)
        if not name:
            return Unavailable("the cluster will use its default StorageClass for a new PVC")
        return self._get_if_allowed(Ref(STORAGE_CLASS, name))

    def _find_new_logins(self, pod: Manifest | None) -> Sequence[AclCredential]:
        """Return the Secret's passwords that a running server or sentinel does not accept yet.

        With replicas this matters even while a pod is down: its peers must accept it when it
        restarts.
        """
        is_up = pod is not None and (is_ready(pod) or metadata.is_replicated(self.spec))
        if self._secret is not None or not is_up:
            return ()
        return tuple(
            dict.fromkeys(login for _endpoint, new in self._iter_missing_logins() for login in new)
        )

    def _iter_missing_logins(
        self,
    ) -> Iterator[tuple[tuple[Ref, str, int], Sequence[AclCredential]]]:
        """Yield ((pod, container, port), missing passwords) for each server and Sentinel."""
        containers = {objects.SERVER_CONTAINER_NAME: REDIS_PORT}
        if metadata.is_replicated(self.spec):
            containers[workload.SENTINEL_CONTAINER_NAME] = SENTINEL_PORT
        for pod in self._iter_pod_refs():
            for container, port in containers.items():
                missing = logins.find_pending_passwords(
                    self.cluster,
                    self.spec,
                    pod,
                    container=container,
                    port=port,
                    has_peers=metadata.is_replicated(self.spec) and port == REDIS_PORT,
                )
                if not isinstance(missing, Unavailable):
                    yield (pod, container, port), missing

    def template_of(self, pod: Manifest) -> Manifest | Unavailable | None:
        """Return the template a pod was created from, as stored in its ControllerRevision.

        Raises:
            ClusterError: The cluster is unreachable.
        """
        name = (pod["metadata"].get("labels") or {}).get(REVISION_LABEL)
        revision = self._get_if_allowed(Ref(REVISION, name, self.spec.namespace)) if name else None
        if not isinstance(revision, dict):
            return revision
        template: Manifest | None = ((revision.get("data") or {}).get("spec") or {}).get("template")
        return template

    def missing(self, rights: Sequence[Permission]) -> Sequence[Permission]:
        """Return which of the given permissions the user is missing.

        Raises:
            ClusterError: The cluster is unreachable.
        """
        return self.cluster.find_missing_permissions(rights)

    def dry_run(self, step: ApplyStep, *, has_namespace: bool) -> Manifest:
        """Dry-run a step, and return the object as the API server would store it.

        Args:
            step: A `CREATE`, `CHANGE` or `RECREATE` step.
            has_namespace: Whether the object's namespace exists.

        Raises:
            ClusterError: The API server rejected the dry run.
        """
        manifest = step.manifest or {}
        if not has_namespace and step.ref.kind.namespaced:
            return self.cluster.dry_run_create(manifest, FALLBACK_NAMESPACE)
        if step.action is Action.RECREATE:
            return self.cluster.dry_run_create(manifest)
        return self.cluster.apply(manifest, dry_run=True, force=step.force)

    def take_warnings(self) -> tuple[str, ...]:
        """Return the API server's admission warnings since the last call."""
        return self.cluster.take_warnings()

    def apply(self, manifest: Manifest, *, force: bool) -> None:
        """Apply a manifest. This operation is idempotent.

        Raises:
            ClusterError: The API server rejected the manifest.
        """
        self.cluster.apply(manifest, force=force)

    def admit(self, new: Sequence[AclCredential]) -> None:
        """Add passwords to the running servers' ACL users. Their old passwords stay valid.

        Raises:
            ClusterError: A server rejected the new passwords.
        """
        for (pod, container, port), unknown in self._iter_missing_logins():
            if to_add := [login for login in unknown if login in new]:
                logins.add_passwords(self.cluster, pod, container, logins=to_add, port=port)
        sturdis_login = next((login for login in new if login.user == STURDIS_USER.name), None)
        if sturdis_login is not None and metadata.is_replicated(self.spec):
            for pod in self._iter_pod_refs():
                logins.rotate_peer_password(
                    self.cluster, pod, workload.SENTINEL_CONTAINER_NAME, sturdis_login
                )

    def rewrite(self, pod: Ref) -> None:
        """Run an AOF rewrite on a server.

        Raises:
            ClusterError: The rewrite failed.
        """
        password = running_server.read_secret_password(self.cluster, self.spec)
        rewrite.rewrite_aof(self.cluster, pod, password)

    def hand_over(self) -> None:
        """Promote the first server to master and suspend failover.

        Raises:
            ClusterError: `cluster.not_serving` if the switchover timed out.
        """
        self._group.hand_over()

    def resume_failover(self) -> None:
        """Re-enable Sentinel failover if it was suspended for a switchover.

        Raises:
            ClusterError: A pod rejected the change.
        """
        self._group.resume_failover()

    def wait_available(self, ref: Ref, *, on_every_node: bool = True) -> None:
        """Wait until a workload has enough pods available for the next step.

        A Deployment needs one ready pod, and a DaemonSet one per node if `on_every_node` is set. A
        StatefulSet needs all pods, at least one of them updated. The archiver only needs its image.

        Raises:
            ClusterError: `cluster.not_serving` on timeout.
        """
        if ref == Ref(DEPLOYMENT, pod_scripts.archive_name(self.spec), self.spec.namespace):
            archiver_state.wait_for_image(self.cluster, self.spec)
            return
        is_proxy = ref.kind != STATEFUL_SET
        if is_proxy:
            seconds = self._proxy_seconds or READY_TIMEOUT_SECONDS
        else:
            seconds = READY_TIMEOUT_SECONDS + liveness.compute_start_timeout(
                specs.maxmemory(self.spec)
            )
        # Poll, because RBAC roles from earlier versions may not allow watching Deployments.
        start = time.monotonic()
        pause = threading.Event()
        timer = ProblemTimer()
        while True:
            live = self.cluster.get(ref)
            reason = _get_unavailable_reason(live, on_every_node=on_every_node)
            if not reason:
                return
            problems = diagnose_proxy_pods(self.cluster, self.spec, live) if is_proxy else ()
            elapsed = time.monotonic() - start
            stage = f"{ref} {reason}"
            if elapsed > seconds:
                raise RolloutProgress(elapsed, "no cause was found", problems).timeout_error(
                    "cluster.not_serving",
                    f"{stage} after {seconds:g}s",
                    "check the pods and events:\n  "
                    + self.cluster.commands.kubectl("get", "pods,events"),
                )
            self._on_progress(
                RolloutProgress(elapsed, stage, timer.filter_persistent(problems, elapsed))
            )
            pause.wait(POLL_SECONDS)

    def merge(self, ref: Ref, changes: Manifest) -> None:
        """Merge changes into an object.

        Raises:
            ClusterError: The patch was rejected, or the object does not exist.
        """
        self.cluster.patch(ref, changes)

    def delete(self, ref: Ref, uid: str, *, orphan: bool) -> None:
        """Delete the object with the given UID, if it exists, and wait until it is gone.

        Args:
            ref: The object to delete.
            uid: The expected UID. A newer object with the same name is not deleted.
            orphan: Whether to keep the object's dependents.

        Raises:
            ClusterError: The deletion was rejected or did not finish within a minute.
        """
        try:
            self.cluster.delete(ref, orphan=orphan, uid=uid)
        except ClusterError as error:
            # Ignore the conflict if the StatefulSet has already replaced the pod.
            if error.code != "cluster.conflict" or ref.kind != POD or self._exists(ref, uid):
                raise
        if ref.kind != POD:  # the StatefulSet recreates a pod once it has terminated
            _wait_until_gone(self.cluster, ref, uid)

    def scenes(self, seconds: float) -> Iterator[DeploymentState]:
        """Yield the deployment's state on every change and once per second, until timeout.

        Raises:
            ClusterError: The user lacks watch permission, or the connection was lost.
        """
        return DeploymentWatch(self.cluster, self.spec, seconds).watch_states()

    def _exists(self, ref: Ref, uid: str) -> bool:
        live = self.cluster.get(ref)
        return live is not None and live["metadata"]["uid"] == uid

    def _get_if_allowed(self, ref: Ref) -> Manifest | Unavailable | None:
        try:
            return self.cluster.get(ref)
        except ClusterError as error:
            if error.code != "cluster.forbidden":
                raise
            return Unavailable(error.why)

    def _query_server_version(self, pod: Manifest | None) -> ServerBinary | None:
        """Query the running server's version if the config specifies a different image."""
        image = takeover.get_running_image(pod)
        container = None if pod is None else takeover.find_server_container(pod["spec"])
        if image in {None, specs.engine_image(self.spec)} or container is None:
            return None
        ref = Ref(POD, metadata.pod_name(self.spec), self.spec.namespace)
        try:
            result = streams.exec_in_pod(
                self.cluster,
                ref,
                container["name"],
                VERSION_COMMAND,
                seconds=VERSION_TIMEOUT_SECONDS,
            )
        except ClusterError:  # fall back to the image tag
            return None
        return servers.parse_version_line(result.out.decode(errors="replace"), str(image))

    def read_secret_keys(self, name: str | None) -> frozenset[str] | Unavailable | None:
        """Return a Secret's non-empty keys, or None if it is missing or `name` is None."""
        if name is None:
            return None
        secret = self._get_if_allowed(Ref(SECRET, name, self.spec.namespace))
        if not isinstance(secret, dict):
            return secret
        return frozenset(key for key, value in (secret.get("data") or {}).items() if value)

    def _list_argocd_applications(self) -> frozenset[str]:
        with suppress_codes("cluster.forbidden"):
            if self.cluster.supports_kind(facts.ARGOCD_APPLICATION):
                applications = self.cluster.list(facts.ARGOCD_APPLICATION)
                return frozenset(item["metadata"]["name"] for item in applications)
        return frozenset()


def _get_unavailable_reason(workload: Manifest | None, *, on_every_node: bool) -> str:
    """Return a phrase saying why a workload is unavailable, or an empty string if ready."""
    if workload is None or not is_observed(workload):
        return "has no pod"
    if workload["kind"] == STATEFUL_SET.kind:
        status = workload["status"]
        is_steady = status.get("availableReplicas") == workload["spec"]["replicas"]
        return "" if is_steady and status.get("updatedReplicas") else "has no new pod that is ready"
    ready, desired = count_ready_pods(workload)
    if workload["kind"] == DAEMON_SET.kind and on_every_node and ready < desired:
        return f"is ready on only {ready} of {desired} nodes"
    return "" if ready else "has no ready pod"


def _wait_until_gone(cluster: Cluster, ref: Ref, uid: str) -> None:
    """Wait for an object to be deleted.

    Raises:
        ClusterError: `cluster.lost` if the object still exists after a minute.
    """
    deadline = time.monotonic() + DELETE_TIMEOUT_SECONDS
    while time.monotonic() < deadline:
        live = cluster.get(ref)
        if live is None or live["metadata"]["uid"] != uid:
            return
        # Watch only briefly, then check again: a watch misses a deletion that preceded it.
        changes = cluster.watch(ref.kind, ref.namespace, name=ref.name, seconds=POLL_SECONDS)
        if any(item["metadata"]["uid"] != uid or is_gone(item) for item in changes):
            return
    raise ClusterError(
        "cluster.lost",
        f"{ref} still exists {DELETE_TIMEOUT_SECONDS:.0f}s after it was deleted",
        why="a finalizer is blocking it, or the garbage collector is not running",
        do=f"check its finalizers:\n  {cluster.commands.kubectl('get', str(ref), '-o', 'yaml')}",
    )
