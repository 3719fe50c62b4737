"""Collects facts about a Kubernetes deployment, and sets or removes the out-of-service taint."""

from collections.abc import Callable, Iterator, Sequence
from datetime import UTC, datetime

from msgspec.structs import replace

from sturdis.access.connect import sentinel_pods
from sturdis.access.kubernetes import errors, logins, streams
from sturdis.access.kubernetes import pod as kubernetes_pod
from sturdis.access.kubernetes.api import Cluster
from sturdis.access.kubernetes.pod import parse_integers
from sturdis.access.kubernetes.pod_problems import DeploymentState, container_statuses
from sturdis.access.kubernetes.watch import find_archiver_pod
from sturdis.errors import AccessError, ClusterError, TargetError, suppress_codes
from sturdis.health.doctor.facts import (
    NO_POD,
    NOT_SAMPLED,
    VOLUME_ATTACHMENT,
    ContainerFacts,
    DeploymentFacts,
    Filesystem,
    ServerActivity,
)
from sturdis.health.doctor.observe import reachability
from sturdis.health.doctor.observe import server as observe_server
from sturdis.health.doctor.observe.routine import DoctorSession
from sturdis.health.doctor.rules.kubernetes import companions, network_policy, nodes
from sturdis.health.doctor.rules.kubernetes.nodes import OUT_OF_SERVICE_TAINT, RequestedNode
from sturdis.health.verify.cluster_target import ClusterTarget
from sturdis.model.facts import ServerFacts, Unavailable
from sturdis.model.manifests import (
    EVENT,
    NAMESPACE,
    NETWORK_POLICY,
    NODE,
    POD,
    SERVICE,
    STATEFUL_SET,
    Manifest,
    Ref,
    ResourceKind,
)
from sturdis.model.render import metadata, network, objects
from sturdis.model.render.objects import ClusterDeployment
from sturdis.model.spec import Spec

EXEC_TIMEOUT_SECONDS = 20.0
"""Timeout for running `DISK_USAGE_SCRIPT` in the container."""

DISK_USAGE_SCRIPT = """echo "disk $(stat -f -c '%a %b %f %S' "$1" 2>&1)"\n"""
"""Prints the block counts and block size of the file system containing directory $1."""


def inspect_container(
    cluster: Cluster, spec: Spec, ref: Ref, container: str
) -> ContainerFacts | Unavailable:
    """Exec into the server's container to check free disk space and outdated passwords."""
    command = ["sh", "-c", DISK_USAGE_SCRIPT, "sh", metadata.DATA_FOLDER]
    try:
        result = streams.exec_in_pod(cluster, ref, container, command, seconds=EXEC_TIMEOUT_SECONDS)
    except ClusterError as error:
        return errors.to_unavailable(error)
    rejected_logins = logins.find_pending_passwords(cluster, spec, ref, container)
    stale_keys = (
        rejected_logins
        if isinstance(rejected_logins, Unavailable)
        else frozenset(login.key for login in rejected_logins)
    )
    return ContainerFacts(
        _parse_disk_usage(result.out.decode(errors="replace").removeprefix("disk ")), stale_keys
    )


def _parse_disk_usage(output: str) -> Filesystem | Unavailable:
    match parse_integers(output):
        case free, blocks, unused, size:
            # Exclude the blocks reserved for root, as df does.
            return Filesystem(free * size, (blocks - unused + free) * size)
    return Unavailable(
        f"cannot read the disk usage in the container (stat -f): {output.strip() or 'no output'}"
    )


MAX_PATCH_ATTEMPTS = 5
"""Patches are retried because controllers may modify the node concurrently."""


def set_taint(cluster: Cluster, name: str) -> None:
    """Add the out-of-service taint to a node if it is not already set.

    Raises:
        ClusterError: The request was rejected, or the node does not exist.
    """
    _update_taints(cluster, name, lambda node: [*_get_other_taints(node), OUT_OF_SERVICE_TAINT])


def remove_taint(cluster: Cluster, name: str) -> None:
    """Remove a node's out-of-service taint, if it has one.

    Raises:
        ClusterError: The request was rejected, or the node does not exist.
    """
    _update_taints(cluster, name, _get_other_taints)


def _get_other_taints(node: Manifest) -> list[Manifest]:
    return [taint for taint in nodes.get_taints(node) if taint["key"] != nodes.OUT_OF_SERVICE_KEY]


def _update_taints(
    cluster: Cluster, name: str, build_taints: Callable[[Manifest], list[Manifest]]
) -> None:
    ref = Ref(NODE, name)
    for attempt in range(MAX_PATCH_ATTEMPTS):
        node = cluster.get(ref) or {"metadata": {}, "spec": {}}
        # The patch replaces the whole list, so resourceVersion guards against concurrent changes.
        version = {"resourceVersion": node["metadata"].get("resourceVersion", "")}
        try:
            cluster.patch(ref, {"metadata": version, "spec": {"taints": build_taints(node)}})
        except ClusterError as error:
            if error.code != "cluster.conflict" or attempt == MAX_PATCH_ATTEMPTS - 1:
                raise
        else:
            return


NODE_NAME_FIELD = "spec.nodeName"


def find_node(cluster: Cluster, name: str) -> RequestedNode:
    """Look up a node by its name.

    Raises:
        ClusterError: The user lacks permission to read the node.
    """
    node = cluster.get(Ref(NODE, name))
    names = [] if node else [other["metadata"]["name"] for other in cluster.list(NODE)]
    try:
        pods: int | Unavailable = len(cluster.list(POD, fields={NODE_NAME_FIELD: name}))
    except ClusterError as error:
        pods = _to_unavailable(error)
    return RequestedNode(name, node, names, pods)


def delete_pod(cluster: Cluster, spec: Spec, uid: str, name: str = "") -> None:
    """Force-delete the pod with this UID. `name` defaults to the deployment's first pod.

    Raises:
        ClusterError: The request was rejected.
    """
    pod = Ref(POD, name or metadata.pod_name(spec), spec.namespace)
    try:
        cluster.delete(pod, uid=uid, at_once=True)
    except ClusterError as error:
        if error.code != "cluster.conflict":  # a conflict means the pod was already replaced
            raise


class ClusterObserver:
    """Collects facts about a Kubernetes deployment without modifying it.

    Args:
        cluster: The Kubernetes cluster.
        spec: The deployment configuration.
        password: Password for the `sturdis` ACL user, or None to read it from the
            configured Secret.
        on_node: The node passed to `--node-is-off`. The pod on that node is inspected
            instead of the master, and a temporary pod may be started to PING it.
    """

    def __init__(
        self, cluster: Cluster, spec: Spec, password: str | None, *, on_node: str = ""
    ) -> None:
        self.cluster = cluster
        self.spec = spec
        self._password = password
        login = kubernetes_pod.read_password(cluster, spec, password)
        self._node_name = on_node
        self._unavailable: list[Unavailable] = []
        member = self._find_member_on_node(on_node) if on_node else None
        self._serving = member or sentinel_pods.find_master_pod(cluster, spec, login)
        self.deployment = self._serving.deployment

    def _iter_members(self) -> Iterator[ClusterDeployment]:
        if metadata.is_replicated(self.spec):
            for number in metadata.pod_numbers(self.spec):
                yield objects.build_cluster_deployment(self.spec, number)

    def _find_member_on_node(self, node: str) -> sentinel_pods.MasterPod | None:
        """Find the Sentinel deployment member on a node, matching by pod and then by volume."""
        for deployment in self._iter_members():
            if (self.cluster.get(deployment.pod) or {"spec": {}})["spec"].get("nodeName") == node:
                return sentinel_pods.MasterPod(deployment)
        for deployment in self._iter_members():
            attachments = self._list_attachments(_manifest_or_none(self._get(deployment.claim)))
            if isinstance(attachments, Sequence) and nodes.is_attached(attachments, node):
                return sentinel_pods.MasterPod(deployment)
        return None

    def _inspect_stranded_pods(self, facts: DeploymentFacts) -> Iterator[DeploymentFacts]:
        """Yield facts for the other server pods that are on unresponsive nodes."""
        for deployment in self._iter_members():
            pod = (
                None
                if deployment.pod == self.deployment.pod
                else _manifest_or_none(self._get(deployment.pod))
            )
            node = self._get_node(pod)
            if pod is not None and isinstance(node, dict) and nodes.has_stopped_reporting(node):
                claim = _manifest_or_none(self._get(deployment.claim))
                yield replace(
                    facts,
                    state=DeploymentState(facts.state.stateful_set, pod, claim),
                    node=node,
                    attached=self._list_attachments(claim),
                    answers=self._is_reachable(pod),
                )

    def collect_facts(self, routine: DoctorSession | None = None) -> DeploymentFacts:
        """Collect all facts, marking anything the user cannot read as unavailable.

        Raises:
            ClusterError: The deployment does not exist (`cluster.no_pod`), the user lacks
                permission to read the pod, or the cluster is unreachable.
        """
        self._unavailable, deployment = [], self.deployment
        pod = self.cluster.get(deployment.pod)
        node = self._get_node(pod)
        is_unresponsive = isinstance(node, dict) and nodes.has_stopped_reporting(node)
        container = deployment.container
        kubelet_error = ""
        is_running = pod is not None and _is_running(pod, container)
        if is_running and not is_unresponsive:
            kubelet_error = reachability.probe_kubelet(self.cluster, deployment.pod, container)
        is_unreachable = is_unresponsive or bool(kubelet_error)
        stateful_set = self._get(Ref(STATEFUL_SET, self.spec.name, self.spec.namespace))
        claim = self._get(deployment.claim)
        if pod is None and stateful_set is None and claim is None:
            kubernetes_pod.find_pod(self.cluster, deployment)  # raises cluster.no_pod
        is_up = is_running and not is_unreachable
        server, activity = self._inspect_server(routine) if is_up else (NO_POD, NOT_SAMPLED)
        container_facts = (
            inspect_container(self.cluster, self.spec, deployment.pod, container)
            if is_up
            else NO_POD
        )
        all_nodes = self._list_resources(NODE)
        facts = DeploymentFacts(
            target=f"{deployment.pod} in namespace {deployment.pod.namespace} "
            f"of {self.cluster.name}",
            commands=self.cluster.commands,
            now=datetime.now(UTC),
            state=self._read_state(
                _manifest_or_none(stateful_set),
                pod,
                _manifest_or_none(claim),
                is_unreachable=is_unreachable,
            ),
            node=node,
            is_set_seen=not isinstance(stateful_set, Unavailable),
            declared=[other for other in all_nodes if nodes.is_out_of_service(other)],
            silent_nodes=[other for other in all_nodes if nodes.has_stopped_reporting(other)],
            attached=self._list_attachments(_manifest_or_none(claim)),
            answers=self._is_reachable(pod) if is_unresponsive and pod is not None else False,
            server=server,
            activity=activity,
            log=self._read_log(pod) if is_up and pod else "",
            inside=container_facts,
            kubelet_error=kubelet_error,
            companions=self._read_companions(all_nodes),
            is_takeover_unfinished=pod is None
            and self._is_takeover_unfinished(_manifest_or_none(stateful_set)),
        )
        # Listing the pods of all namespaces is too costly for every check of `watch`.
        if self.spec.access.network_policy and not (routine and routine.repeats):
            facts = self._add_policy_facts(facts)
        stranded = () if self._node_name else tuple(self._inspect_stranded_pods(facts))
        return replace(facts, stranded=stranded, unseen=tuple(self._unavailable))

    def _add_policy_facts(self, facts: DeploymentFacts) -> DeploymentFacts:
        spec = self.spec
        if self._get(Ref(NETWORK_POLICY, spec.name, spec.namespace)) is None:
            return facts
        pods: list[Manifest] = []
        with suppress_codes("cluster.forbidden"):  # the report then has a note instead
            namespaces = self.cluster.list(NAMESPACE)
            pods = [
                pod
                for pod in self.cluster.list(POD, fields={"status.phase": "Running"})
                if network_policy.mentions_service(spec, pod)
                and not metadata.selector(spec).items() <= pod["metadata"].get("labels", {}).items()
                and not network.admits_pod(spec, pod, namespaces)
            ]
        return replace(facts, has_network_policy=True, unadmitted_pods=pods)

    def _read_state(
        self,
        stateful_set: Manifest | None,
        pod: Manifest | None,
        claim: Manifest | None,
        *,
        is_unreachable: bool,
    ) -> DeploymentState:
        return DeploymentState(
            stateful_set=stateful_set,
            pod=pod,
            claim=claim,
            events=tuple(self._list_resources(EVENT, self.spec.namespace)),
            # reading logs from an unresponsive node would block until the timeout
            logs={}
            if pod is None or is_unreachable
            else kubernetes_pod.read_termination_logs(self.cluster, pod),
            archiver=self._find_archiver_pod(),
        )

    def _is_takeover_unfinished(self, stateful_set: Manifest | None) -> bool:
        if stateful_set is None or metadata.is_rendered(stateful_set):
            return False
        service = _manifest_or_none(self._get(Ref(SERVICE, self.spec.name, self.spec.namespace)))
        labels = (service and service["metadata"].get("labels")) or {}
        return labels.get(metadata.MANAGED_BY_LABEL) == metadata.FIELD_MANAGER

    def _read_companions(self, all_nodes: Sequence[Manifest]) -> dict[str, list[DeploymentState]]:
        silent_nodes = {
            node["metadata"]["name"] for node in all_nodes if nodes.has_stopped_reporting(node)
        }

        def read_state(pod: Manifest) -> DeploymentState:
            if not companions.is_down(pod) or pod["spec"].get("nodeName") in silent_nodes:
                return DeploymentState(pod=pod)
            logs = kubernetes_pod.read_termination_logs(self.cluster, pod)
            return DeploymentState(pod=pod, logs=logs)

        states = {}
        try:
            for companion in companions.iter_companions(self.spec):
                labels = metadata.workload_selector(companion.name)
                pods = self.cluster.list(POD, self.spec.namespace, labels=labels)
                states[companion.name] = [*map(read_state, pods)]
        except ClusterError as error:
            self._unavailable.append(_to_unavailable(error))
        return states

    def _find_archiver_pod(self) -> Manifest | None:
        try:
            return find_archiver_pod(self.cluster, self.spec) if self.spec.archive.store else None
        except ClusterError as error:
            self._unavailable.append(_to_unavailable(error))
            return None

    def _get_node(self, pod: Manifest | None) -> Manifest | Unavailable | None:
        name = None if pod is None else pod["spec"].get("nodeName")
        if not name:
            return None
        try:
            return self.cluster.get(Ref(NODE, name))
        except ClusterError as error:
            return _to_unavailable(error)

    def _get(self, ref: Ref) -> Manifest | Unavailable | None:
        try:
            return self.cluster.get(ref)
        except ClusterError as error:
            self._unavailable.append(_to_unavailable(error))
            return self._unavailable[-1]

    def _list_resources(self, kind: ResourceKind, namespace: str | None = None) -> list[Manifest]:
        try:
            return self.cluster.list(kind, namespace)
        except ClusterError as error:
            self._unavailable.append(_to_unavailable(error))
            return []

    def _list_attachments(self, claim: Manifest | None) -> Sequence[Manifest] | Unavailable:
        volume = ((claim or {}).get("spec") or {}).get("volumeName")
        try:
            attachments = self.cluster.list(VOLUME_ATTACHMENT)
        except ClusterError as error:
            return _to_unavailable(error)
        return [attachment for attachment in attachments if _get_volume_name(attachment) == volume]

    def _is_reachable(self, pod: Manifest) -> bool | Unavailable:
        return reachability.probe_pod(
            self.cluster, self.spec, pod, may_start_pod=bool(self._node_name)
        )

    def _inspect_server(
        self, routine: DoctorSession | None
    ) -> tuple[ServerFacts | Unavailable, ServerActivity | Unavailable]:
        try:
            with ClusterTarget(
                self.cluster,
                self.spec,
                self._password,
                read_only=True,
                serving=self._serving,
                known=routine.known if routine else None,
            ) as target:
                facts = target.observe()
                is_unavailable = isinstance(facts.info, Unavailable)
                return facts, NOT_SAMPLED if is_unavailable else _sample_activity(target, routine)
        except ClusterError as error:
            return _to_unavailable(error), NOT_SAMPLED

    def _read_log(self, pod: Manifest) -> str:
        return kubernetes_pod.read_container_log(
            self.cluster, pod, self.deployment.container, lines=kubernetes_pod.SERVER_LOG_LINES
        )


def _manifest_or_none(manifest: Manifest | Unavailable | None) -> Manifest | None:
    return manifest if isinstance(manifest, dict) else None


def _is_running(pod: Manifest, container: str) -> bool:
    return any(
        status["name"] == container and "running" in (status.get("state") or {})
        for status in container_statuses(pod)
    )


def _get_volume_name(attachment: Manifest) -> str:
    return str((attachment["spec"].get("source") or {}).get("persistentVolumeName"))


def _to_unavailable(error: ClusterError) -> Unavailable:
    """Convert a cluster error into an `Unavailable` result.

    Raises:
        ClusterError: `error` itself, if its code is `cluster.unreachable` or `cluster.denied`.
    """
    if error.code in {"cluster.unreachable", "cluster.denied"}:
        raise error
    return errors.to_unavailable(error)


def _sample_activity(
    target: ClusterTarget, routine: DoctorSession | None
) -> ServerActivity | Unavailable:
    """Sample the server through the forwarded port."""
    try:
        with target.translate_errors():
            return observe_server.sample_server(target.address, routine=routine)
    except (ClusterError, TargetError, AccessError) as error:
        return errors.to_unavailable(error)
