"""The `verify` target for Kubernetes deployments."""

import datetime as dt
from collections.abc import Sequence
from contextlib import suppress
from uuid import uuid4

from msgspec.structs import replace

from sturdis.access.bullmq.known_queues import KnownQueues
from sturdis.access.connect.pod import PodConnection
from sturdis.access.connect.sentinel_pods import MasterPod
from sturdis.access.kubernetes import errors, longhorn, open_transaction
from sturdis.access.kubernetes import pod as kubernetes_pod
from sturdis.access.kubernetes.api import Cluster
from sturdis.access.kubernetes.port_forward import PortForward
from sturdis.access.metrics import http
from sturdis.errors import AccessError, ClusterError, TargetError
from sturdis.health.verify.redis_target import RedisTarget
from sturdis.health.verify.restart import RestartPlan, restart_server
from sturdis.model import liveness, manifests
from sturdis.model import spec as specs
from sturdis.model.facts import (
    SKIPPED_WRITE_CHECK,
    ClusterFacts,
    HostFacts,
    LiveObject,
    NotVisible,
    PingFromPod,
    RefusedAttempt,
    RestartTestResult,
    ScrapeFailure,
    ScrapeResult,
    ServerFacts,
    Unavailable,
    failed_search_coverage,
)
from sturdis.model.manifests import NAMESPACE, POD, SERVICE, Manifest, Ref, get_ref
from sturdis.model.prometheus_selection import PROMETHEUS_KINDS
from sturdis.model.render import metadata, objects, workload
from sturdis.model.render.workload import SERVER_UID
from sturdis.model.spec import Spec

POD_DEADLINE_SECONDS = 60
"""The test pod's activeDeadlineSeconds. Ensures that the pod exits even if Sturdis is killed."""

STALE_POD_SECONDS = 5 * POD_DEADLINE_SECONDS
"""Age at which a test pod is considered left over from an interrupted run."""

COMPONENT = "verify"

TERMINAL_PHASES = ("Succeeded", "Failed")

CONTAINER = "client"


def ping_from_new_pod(
    cluster: Cluster,
    spec: Spec,
    image: str,
    host: str,
    *,
    left_seconds: float = STALE_POD_SECONDS,
    port: int | None = None,
) -> PingFromPod | Unavailable:
    """PING `host` from a temporary pod, and clean up test pods left by earlier runs.

    Args:
        cluster: The Kubernetes cluster.
        spec: The deployment that `host` belongs to.
        image: The server image, which includes redis-cli and is known to be pullable.
        host: The address that clients connect to.
        left_seconds: Age at which test pods from earlier runs are deleted.
        port: The port to connect to. Defaults to `objects.client_port`.
    """
    try:
        if not cluster.is_allowed("delete", POD, spec.namespace):  # we could not clean up the pod
            return Unavailable(
                "not tested from another pod: you do not have permission to delete pods"
            )
        _delete_stale_pods(cluster, spec, left_seconds)
        return _run_pod(
            cluster, _build_test_pod(spec, image, host, port or objects.client_port(spec))
        )
    except ClusterError as error:
        return Unavailable(f"not tested from another pod: {errors.to_unavailable(error).reason}")


def _run_pod(cluster: Cluster, pod: Manifest) -> PingFromPod | Unavailable:
    ref = get_ref(pod)
    try:
        cluster.apply(pod)
        return _wait_for_ping_result(cluster, ref)
    finally:
        with suppress(ClusterError):  # the pod exits anyway, and the next run removes it
            cluster.delete(ref)


def _wait_for_ping_result(cluster: Cluster, ref: Ref) -> PingFromPod | Unavailable:
    last: Manifest = {}
    for last in cluster.watch(POD, ref.namespace, name=ref.name, seconds=POD_DEADLINE_SECONDS):
        status = last.get("status", {})
        if status.get("phase") in TERMINAL_PHASES or is_stuck(status):
            break
    status = last.get("status", {})
    output = "\n".join(
        _get_termination_message(container) for container in _get_container_statuses(status)
    )
    if "reply " not in output:
        return Unavailable(f"the test pod did not run: {describe_pod_status(status)}")
    lines = (line.split(" ", 1) for line in output.splitlines() if " " in line)
    return kubernetes_pod.parse_ping_output(dict(lines))


def _get_termination_message(container: Manifest) -> str:
    terminated = container.get("state", {}).get("terminated") or {}
    return str(terminated.get("message", ""))


def is_stuck(status: Manifest) -> bool:
    """Return whether a container is in a waiting state that needs manual intervention."""
    waiting = (
        container.get("state", {}).get("waiting", {})
        for container in _get_container_statuses(status)
    )
    return any(
        "Err" in state.get("reason", "") or "BackOff" in state.get("reason", "")
        for state in waiting
    )


def _get_container_statuses(status: Manifest) -> list[Manifest]:
    return list(status.get("containerStatuses", ()))


def describe_pod_status(status: Manifest) -> str:
    """Return why a pod is not running, from its status."""
    for container in _get_container_statuses(status):
        state = container.get("state", {})
        if details := state.get("waiting") or state.get("terminated"):
            return f"{details.get('reason', '')} {details.get('message', '')}".strip()
    for condition in status.get("conditions", ()):
        if condition.get("status") == "False" and condition.get("message"):
            return str(condition["message"])
    return str(status.get("message") or status.get("phase") or "its status is empty")


def _delete_stale_pods(cluster: Cluster, spec: Spec, max_age_seconds: float) -> None:
    """Delete test pods left behind by interrupted runs."""
    now = dt.datetime.now(dt.UTC)
    for pod in cluster.list(POD, spec.namespace, labels=_build_labels(spec)):
        created_at = dt.datetime.fromisoformat(pod["metadata"]["creationTimestamp"])
        if (now - created_at).total_seconds() > max_age_seconds:
            ref = Ref(POD, pod["metadata"]["name"], spec.namespace)
            with suppress(ClusterError):
                cluster.delete(ref, uid=pod["metadata"]["uid"])


def _build_labels(spec: Spec) -> dict[str, str]:
    """Build test pod labels that do not match any of the deployment's Service selectors."""
    return {"app.kubernetes.io/name": f"{spec.name}-verify", metadata.COMPONENT_LABEL: COMPONENT}


def _build_test_pod(spec: Spec, image: str, host: str, port: int) -> Manifest:
    script = f"{{ {kubernetes_pod.PING_SCRIPT}}} > /dev/termination-log"
    return {
        "apiVersion": "v1",
        "kind": "Pod",
        "metadata": {
            "name": f"{spec.name}-verify-{uuid4().hex[:8]}",
            "namespace": spec.namespace,
            "labels": _build_labels(spec) | metadata.client_label(spec),
        },
        "spec": build_restricted_pod_spec(
            [
                {
                    "name": CONTAINER,
                    "image": image,
                    "command": ["sh", "-c", script, "sh", host, "", str(port)],
                    "env": _build_password_env(spec),
                }
            ]
        ),
    }


def build_restricted_pod_spec(
    containers: Sequence[Manifest], *, seconds: int = POD_DEADLINE_SECONDS, memory: str = "64Mi"
) -> Manifest:
    """Build a short-lived pod spec that meets the `restricted` Pod Security Standard.

    Args:
        containers: Container specs without a security context or resources.
        seconds: The pod's activeDeadlineSeconds.
        memory: The memory limit for each container.
    """
    limits = {"requests": {"cpu": "10m", "memory": "16Mi"}, "limits": {"memory": memory}}
    return {
        "restartPolicy": "Never",
        "activeDeadlineSeconds": seconds,
        "terminationGracePeriodSeconds": 0,
        "automountServiceAccountToken": False,
        "enableServiceLinks": False,
        "securityContext": workload.build_pod_security_context(SERVER_UID),
        "containers": [
            {
                **container,
                "securityContext": workload.restricted_security_context(),
                "resources": limits,
            }
            for container in containers
        ],
    }


def _build_password_env(spec: Spec) -> list[Manifest]:
    """Build the environment variables that pass the password to the pod."""
    secret = spec.access.password_secret
    if secret is None:
        return []
    key = {"name": secret, "key": metadata.PASSWORD_KEY, "optional": True}
    return [{"name": "REDISCLI_AUTH", "valueFrom": {"secretKeyRef": key}}]


class ClusterTarget(PodConnection):
    """A Kubernetes deployment, accessed through the API server.

    Args:
        cluster: The Kubernetes cluster.
        spec: The deployment configuration.
        password: Password for the `sturdis` ACL user, or None to read it from the
            configured Secret.
        metrics_url: The metrics endpoint, or None to go through the API server.
        read_only: If True, do not write any data or start any pods.
        serving: The pod that clients write to, or None to look it up.
        known: Same as in `RedisTarget`.

    Raises:
        ClusterError: The pod does not exist (`cluster.no_pod`), or the user lacks
            permission to read it.
    """

    def __init__(
        self,
        cluster: Cluster,
        spec: Spec,
        password: str | None = None,
        *,
        metrics_url: str | None = None,
        read_only: bool = False,
        serving: MasterPod | None = None,
        known: KnownQueues | None = None,
    ) -> None:
        super().__init__(cluster, spec, password, serving=serving)
        self._metrics_url = metrics_url
        self._read_only = read_only
        self._queue_cache = known

    def observe(self) -> ServerFacts:
        """Collect facts about the server and its Kubernetes objects.

        Raises:
            ClusterError: The API server stopped responding.
        """
        pod_view = kubernetes_pod.inspect_from_pod(
            self._cluster,
            self._pod,
            self._deployment.pod,
            container=self._deployment.container,
            folder=metadata.DATA_FOLDER,
            host=self._deployment.host,
            port=self._get_client_port(),
        )
        facts = self._inspect_server()
        machine: HostFacts | Unavailable = (
            pod_view if isinstance(pod_view, Unavailable) else pod_view.machine
        )
        scrape = self._scrape() if self._metrics_url is None else facts.scrape
        return replace(
            facts,
            address=str(self),
            machine=machine,
            scrape=scrape,
            cluster=self._collect_cluster_facts(
                pod_view if isinstance(pod_view, Unavailable) else pod_view.asked
            ),
            sentinels=self._serving.sentinels,
        )

    def plan_restart(self) -> RestartPlan | NotVisible:
        """Return the restart plan, or `NotVisible` if a restart would cause a failover."""
        if metadata.is_replicated(self._spec):
            return NotVisible(
                "with several servers, a restart only causes a failover, and the restarted "
                "server copies its data from the new master"
            )
        method = "delete the pod. Its StatefulSet then creates a new pod"
        confirm_command = self._cluster.commands.sturdis("verify", "--restart", "--yes")
        return RestartPlan(str(self), method, compute_restart_timeout(self._spec), confirm_command)

    def restart(self) -> RestartTestResult | RefusedAttempt | Unavailable:
        """Restart the server and check whether a marker key survived.

        Raises:
            TargetError: The server is unreachable before the restart.
            AccessError: Authentication failed.
            ClusterError: The pod's port is unreachable.
        """
        if reason := _find_deletion_blocker(self._pod, self._deployment.container):
            return Unavailable(f"not restarted: {reason}")
        with self.translate_errors():
            return restart_server(
                self.address, self._delete_pod, compute_restart_timeout(self._spec)
            )

    def _delete_pod(self) -> RefusedAttempt | Unavailable | None:
        """Delete the pod, and return None on success or the reason for failure.

        Deleting by UID ensures that a replacement pod is never deleted.
        """
        pod = self._deployment.pod
        try:
            live = self._cluster.get(pod)
            if live is None:
                return Unavailable(f"{pod} no longer exists")
            self._cluster.delete(pod, uid=live["metadata"]["uid"])
        except ClusterError as error:
            forbidden = error.code == "cluster.forbidden"
            return (
                errors.to_unavailable(error)
                if forbidden
                else RefusedAttempt(f"{error.what}: {error.why}")
            )
        return None

    def _inspect_server(self) -> ServerFacts:
        """Collect facts from the server through the forwarded port."""
        try:
            with self.translate_errors():
                return RedisTarget(
                    self.address,
                    self._cluster.commands,
                    metrics_url=self._metrics_url,
                    guarded=self._is_guarded(),
                    read_only=self._read_only,
                    known=self._queue_cache,
                ).observe()
        except (ClusterError, TargetError, AccessError) as error:
            return self._build_unavailable_facts(errors.to_unavailable(error))

    def _build_unavailable_facts(self, reason: Unavailable) -> ServerFacts:
        return ServerFacts(
            address="",
            commands=self._cluster.commands,
            ping=reason,
            config=reason,
            info=reason,
            guarded=self._is_guarded(),
            machine=reason,
            password_required=reason,
            round_trip=reason,
            scrape=reason,
            job=reason,
            features=reason,
            sample=reason,
            queues=reason,
            coverage=failed_search_coverage(reason),
        )

    def _is_guarded(self) -> bool:
        """Return whether the pod was started by the spec's start script."""
        config = self._get_live_object(self._deployment.config)
        return objects.has_startup_aof_check(self._deployment, self._pod, config)

    def _scrape(self) -> ScrapeResult | ScrapeFailure | Unavailable:
        pod = self._deployment.pod
        port = workload.exporter_port(self._spec)
        path = f"/api/v1/namespaces/{pod.namespace}/pods/{pod.name}:{port}/proxy/metrics"
        try:
            # The NetworkPolicy allows Prometheus, but not the API server's proxy.
            if self._spec.access.network_policy:
                with PortForward(self._cluster, pod, port) as forward:
                    forward.check_access()
                    return http.fetch_via_socket(forward.path, path)
            return http.parse_scrape(path, self._cluster.proxy_get(path))
        except ClusterError as error:
            if error.code in {"cluster.forbidden", "cluster.lost"}:
                return errors.to_unavailable(error)
            return ScrapeFailure(path, f"{error.what}: {error.why}")

    def _collect_cluster_facts(self, local_ping: PingFromPod | Unavailable) -> ClusterFacts:
        is_ready = manifests.is_ready(self._pod)
        return ClusterFacts(
            events=()
            if is_ready
            else kubernetes_pod.list_events(self._cluster, self._spec.namespace),
            logs={} if is_ready else kubernetes_pod.read_termination_logs(self._cluster, self._pod),
            commands=self._cluster.commands,
            pod=self._pod,
            claim=self._get_live_object(self._deployment.claim),
            host=self._deployment.host,
            wanted=self._deployment.wanted,
            live={ref: self._get_live_object(ref) for ref in map(get_ref, self._deployment.wanted)},
            services=self._list_services(),
            pods=self._list_pods(),
            from_another_pod=self._ping_from_test_pod(),
            from_its_own_pod=local_ping,
            prometheuses=self._list_prometheus_objects(),
            namespace_labels=self._get_namespace_labels(),
            nodes=self._get_pod_nodes(),
            node_down_policy=self._get_node_down_policy(),
            open_transaction=self._find_open_transaction(),
        )

    def _find_open_transaction(self) -> str | Unavailable:
        if workload.has_start_script(self._pod):
            return ""
        return open_transaction.find(
            self._cluster, self._deployment.pod, self._deployment.container
        )

    def _get_node_down_policy(self) -> Manifest | NotVisible | Unavailable:
        if self._spec.pod.lost_node_seconds is None:
            return Unavailable("sturdis.yaml does not set pod.lostNodeSeconds")
        try:
            return _read_node_down_policy(self._cluster)
        except ClusterError as error:
            return _to_unavailable(error)

    def _get_pod_nodes(self) -> dict[str, str] | Unavailable:
        if not metadata.is_replicated(self._spec):
            return {}
        try:
            return kubernetes_pod.get_server_nodes(self._cluster, self._spec)
        except ClusterError as error:
            return _to_unavailable(error)

    def _list_prometheus_objects(self) -> tuple[Manifest, ...] | Unavailable:
        if not self._spec.monitoring.service_monitor:
            return Unavailable("sturdis.yaml does not define a ServiceMonitor")
        try:
            return tuple(self._cluster.list_installed(PROMETHEUS_KINDS))
        except ClusterError as error:
            return _to_unavailable(error)

    def _get_namespace_labels(self) -> dict[str, str] | Unavailable:
        live = self._get_live_object(Ref(NAMESPACE, self._spec.namespace))
        if isinstance(live, dict):
            return dict(live["metadata"].get("labels") or {})
        return Unavailable(live.reason if live else "the namespace does not exist")

    def _get_live_object(self, ref: Ref) -> LiveObject:
        try:
            live = self._cluster.get(ref)
            if live is None and ref.kind.group and not self._cluster.supports_kind(ref.kind):
                return NotVisible(f"the cluster has no {ref.kind.kind} resource type")
        except ClusterError as error:
            return _to_unavailable(error)
        return live

    def _list_services(self) -> tuple[Manifest, ...] | Unavailable:
        try:
            return tuple(self._cluster.list(SERVICE, self._spec.namespace))
        except ClusterError as error:
            return _to_unavailable(error)

    def _list_pods(self) -> tuple[Manifest, ...] | Unavailable:
        try:
            return tuple(self._cluster.list(POD, self._spec.namespace))
        except ClusterError as error:
            return _to_unavailable(error)

    def _ping_from_test_pod(self) -> PingFromPod | Unavailable:
        if self._read_only:
            return SKIPPED_WRITE_CHECK
        images = {
            container["name"]: container["image"] for container in self._pod["spec"]["containers"]
        }
        image = images.get(self._deployment.container)
        if image is None:
            return Unavailable(f"the pod has no container {self._deployment.container}")
        host = self._deployment.host
        port = self._get_client_port()
        return ping_from_new_pod(self._cluster, self._spec, image, host, port=port)

    def _get_client_port(self) -> int:
        spec = self._spec
        if not metadata.has_proxy(spec):
            return objects.client_port(spec)
        return objects.get_service_port(
            spec, self._get_live_object(Ref(SERVICE, spec.name, spec.namespace))
        )


def _find_deletion_blocker(pod: Manifest, container_name: str) -> str:
    """Return why a deleted pod would not come back with its data, or an empty string."""
    name = pod["metadata"]["name"]
    if not pod["metadata"].get("ownerReferences"):  # as after `kubectl delete --cascade=orphan`
        return f"no StatefulSet owns {name}, so the pod may not be created again"
    temporary_volumes = {
        volume["name"] for volume in pod["spec"].get("volumes") or () if "emptyDir" in volume
    }
    is_data_temporary = any(
        mount["mountPath"] == metadata.DATA_FOLDER and mount["name"] in temporary_volumes
        for container in pod["spec"]["containers"]
        if container["name"] == container_name
        for mount in container.get("volumeMounts") or ()
    )
    if is_data_temporary:
        return f"{metadata.DATA_FOLDER} is an emptyDir volume, so deleting {name} loses all data"
    return ""


def _to_unavailable(error: ClusterError) -> Unavailable:
    """Convert an error from reading an object into an `Unavailable` result.

    Raises:
        ClusterError: `error` itself, if the API server is unreachable or rejects the login.
    """
    if error.code in {"cluster.unreachable", "cluster.lost", "cluster.denied"}:
        raise error
    return errors.to_unavailable(error)


def compute_restart_timeout(spec: Spec) -> float:
    """Return the timeout for stopping a pod and starting its replacement."""
    return liveness.STOP_GRACE_SECONDS + liveness.compute_start_timeout(specs.maxmemory(spec))


def _read_node_down_policy(cluster: Cluster) -> Manifest | NotVisible | Unavailable:
    """Read Longhorn's node-down policy Setting, regardless of its namespace.

    Raises:
        ClusterError: The user lacks permission to read the Setting, or the cluster is
            unreachable.
    """
    if not cluster.supports_kind(longhorn.SETTING_KIND):
        return NotVisible("Longhorn is not installed in the cluster")
    # Reading one object needs fewer permissions than listing across all namespaces.
    if setting := cluster.get(
        Ref(longhorn.SETTING_KIND, longhorn.POLICY_SETTING_NAME, longhorn.NAMESPACE)
    ):
        return setting
    matches = cluster.list(
        longhorn.SETTING_KIND, fields={"metadata.name": longhorn.POLICY_SETTING_NAME}
    )
    return (
        matches[0]
        if matches
        else Unavailable(f"Longhorn has no setting {longhorn.POLICY_SETTING_NAME}")
    )
