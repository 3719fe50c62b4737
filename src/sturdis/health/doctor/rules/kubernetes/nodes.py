"""Diagnoses unresponsive Kubernetes nodes and plans how to mark them out of service."""

import difflib
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from datetime import datetime

from msgspec.structs import replace

from sturdis.access.kubernetes import longhorn
from sturdis.access.kubernetes.rbac import Permission
from sturdis.errors import ClusterError
from sturdis.health.doctor.clients import detect_library
from sturdis.health.doctor.diagnosis import Diagnosis
from sturdis.health.doctor.facts import DeploymentFacts, QueueSamples, ServerActivity
from sturdis.health.doctor.outline import PlanSummary
from sturdis.health.doctor.rules.advice import format_ids, join_sentences, suggest_start
from sturdis.health.doctor.rules.clients.workers import MAX_RECONNECT_SECONDS
from sturdis.model.commands import Commands
from sturdis.model.explanation import UNCONFIRMED
from sturdis.model.facts import Unavailable
from sturdis.model.manifests import NODE, POD, STATEFUL_SET, Manifest, get_ready_condition, is_ready
from sturdis.model.report import Severity
from sturdis.model.steps import keep_together, make_step
from sturdis.text.units import format_duration, pluralize

OUT_OF_SERVICE_KEY = "node.kubernetes.io/out-of-service"
"""Taint key that marks a node as powered off (non-graceful node shutdown).

Kubernetes then moves the node's pods and detaches its volumes."""

SPLIT_BRAIN_WARNING = (
    "A person has to confirm that the node is powered off. If the node has only lost its "
    "network, its server is still writing, and starting a second server on the same volume would "
    "lose acknowledged jobs (see docs/decisions/kubernetes.md#lost-nodes)."
)

CHECK_POWER_ADVICE = (
    "check whether the machine is powered off: in person, through its management interface "
    "(IPMI), or in the provider's console"
)


def has_stopped_reporting(node: Manifest) -> bool:
    """Return whether a node has stopped reporting, as opposed to reporting a problem."""
    return bool(get_ready_condition(node).get("status", "Unknown") == "Unknown")


def is_out_of_service(node: Manifest) -> bool:
    """Return whether a node has the out-of-service taint."""
    return any(taint["key"] == OUT_OF_SERVICE_KEY for taint in get_taints(node))


def is_attached(attachments: Sequence[Manifest], node: str) -> bool:
    """Return whether a volume is attached to the given node."""
    return any(attachment["spec"].get("nodeName") == node for attachment in attachments)


def get_taints(node: Manifest) -> list[Manifest]:
    return list(node["spec"].get("taints") or ())


def diagnose(deployment: DeploymentFacts) -> Iterator[Diagnosis]:
    """Diagnose Kubernetes node problems, starting with the server pod's node."""
    node = deployment.node
    reported_nodes = set()
    if isinstance(node, dict) and not is_ready(node):
        reported_nodes.add(node["metadata"]["name"])
        yield (
            _diagnose_unresponsive_node(deployment, node)
            if has_stopped_reporting(node)
            else _diagnose_unhealthy_node(node)
        )
    if deployment.kubelet_error and deployment.state.pod:
        yield _diagnose_unreachable_node(
            deployment, deployment.state.pod["spec"].get("nodeName", "")
        )
    for other in deployment.stranded:
        if isinstance(other.node, dict) and other.node["metadata"]["name"] not in reported_nodes:
            reported_nodes.add(other.node["metadata"]["name"])
            # After a failover, another pod serves the jobs and only a replica is missing.
            is_served = not isinstance(deployment.server, Unavailable)
            diagnosis = _diagnose_unresponsive_node(other, other.node)
            yield replace(diagnosis, severity=Severity.SERIOUS, now=not is_served)
    for tainted_node in deployment.declared:
        if is_ready(tainted_node):
            yield _diagnose_leftover_taint(deployment, tainted_node["metadata"]["name"])


TCP_TIMEOUT_SECONDS = 1000
"""How long Linux retransmits to an unresponsive peer before giving up, plus a margin."""

MAX_DETECTION_SECONDS = 90
"""Maximum time for Kubernetes to mark a crashed node as not ready, including a margin."""


def diagnose_hung_clients(deployment: DeploymentFacts) -> Iterator[Diagnosis]:
    """Yield a diagnosis if workers have been inactive since a node was lost.

    The queues may be empty, because producers hang on their dead connections too.
    """
    for diagnosis, _queues in _find_hung_clients(deployment):
        yield diagnosis


def blame_hung_clients(
    findings: Iterable[Diagnosis], deployment: DeploymentFacts
) -> list[Diagnosis]:
    """Make hung clients the cause of their queues' waiting jobs, in place of other guesses."""
    causes = {
        (symptom, queue.name): diagnosis
        for diagnosis, queues in _find_hung_clients(deployment)
        for queue in queues
        for symptom in ("workers.idle", "workers.none")
    }
    return [
        replace(finding.with_causes_of(cause), caused_by=cause.id)
        if (cause := causes.get((finding.id, finding.queue_label)))
        else finding
        for finding in findings
    ]


def _find_hung_clients(
    deployment: DeploymentFacts,
) -> Iterator[tuple[Diagnosis, Sequence[QueueSamples]]]:
    activity = deployment.activity
    if isinstance(activity, Unavailable) or activity.nameless_workers:
        return
    if isinstance(activity.queues, Unavailable) or isinstance(activity.clients, Unavailable):
        return
    for node in deployment.silent_nodes:
        down_seconds = _get_seconds_not_ready(deployment, node)
        if down_seconds is None or down_seconds > TCP_TIMEOUT_SECONDS:
            continue
        hung_queues = [
            queue for queue in activity.queues if _has_hung_workers(queue, activity, down_seconds)
        ]
        if hung_queues:
            name = node["metadata"]["name"]
            yield _build_hung_diagnosis(name, down_seconds, hung_queues, activity), hung_queues
            return


def _has_hung_workers(queue: QueueSamples, activity: ServerActivity, down_seconds: float) -> bool:
    """Return whether job processing stopped just before the node became NotReady.

    A worker in CLIENT LIST may still hang: BullMQ reopens its named, blocking connection, but not
    its connection for scripts.
    """
    history = queue.history
    if history is None or history.last_activity_age is None:
        return False
    has_checked = history.checked is not None and history.checked < down_seconds
    if has_checked or any(worker.is_blocked for worker in activity.get_workers(queue.queue)):
        return False
    return down_seconds <= history.last_activity_age <= down_seconds + MAX_DETECTION_SECONDS


def _build_hung_diagnosis(
    node: str, down_seconds: float, queues: Sequence[QueueSamples], activity: ServerActivity
) -> Diagnosis:
    names = format_ids(queue.name for queue in queues)
    evidence = ["no worker is waiting for jobs or checking for stalled jobs now"]
    severity = Severity.CRITICAL
    advice = "restart the workers and the producers. The jobs are intact"
    if (uptime := activity.get_info_number("uptime_in_seconds")) <= MAX_RECONNECT_SECONDS:
        evidence.append(f"the server started {uptime}s ago")
        severity = Severity.SERIOUS
        advice = f"if they have not reconnected within {MAX_RECONNECT_SECONDS}s, {advice}"
    return Diagnosis.create(
        id="clients.hung",
        severity=severity,
        title=f"workers have not reconnected since node {node} went down",
        summary=f"jobs in {names} were being processed until {node} stopped responding "
        f"{format_duration(down_seconds)} ago",
        evidence=evidence,
        impact=(
            "Unless the workers were running on that node, they are still waiting on their old "
            "connections to it. A crashed node does not close its connections, so workers and "
            "producers hang for up to 15 minutes without logging an error."
        ),
        steps=(
            suggest_start(advice),
            "to prevent this in the future, set proxy.everyNode: true in sturdis.yaml",
            detect_library(queues[0], activity).format_option_advice("dead_connections"),
        ),
    )


def _get_seconds_not_ready(deployment: DeploymentFacts, node: Manifest) -> float | None:
    transition_time = get_ready_condition(node).get("lastTransitionTime")
    return (
        (deployment.now - datetime.fromisoformat(transition_time)).total_seconds()
        if transition_time
        else None
    )


def _diagnose_unresponsive_node(deployment: DeploymentFacts, node: Manifest) -> Diagnosis:
    name = node["metadata"]["name"]
    pod = _pod_name(deployment)
    if deployment.answers is True:
        return Diagnosis.create(
            id="node.kubelet",
            severity=Severity.SERIOUS,
            title=f"node {name} has stopped reporting, but pod {pod} on it still responds",
            summary=describe_node_outage(deployment, node),
            evidence=["the pod responds through the API server"],
            impact=(
                "The machine is running, but its kubelet is down or cannot reach the API server. "
                "If the pod exits, it will not be restarted. The Service may also have stopped "
                "routing traffic to the pod."
            ),
            steps=f"restart the kubelet on {name}. Do not mark the node as powered off",
        )
    what = f"node {name} has stopped reporting, and pod {pod} is stuck on it"
    move_command = deployment.commands.sturdis("doctor", "--node-is-off", name)
    summary, *evidence = _list_evidence(deployment, node)
    if is_out_of_service(node):
        return Diagnosis.create(
            id="node.silent",
            severity=Severity.CRITICAL,
            title=what,
            summary=summary,
            evidence=(*evidence, "the node is marked as powered off"),
            impact="The node has the out-of-service taint, but the pod has not been moved yet.",
            steps=make_step("finish moving the pod, and wait until it is ready", move_command),
        )
    why = "Kubernetes does not move the pod automatically."
    if deployment.state.pod and deployment.state.pod["metadata"].get("deletionTimestamp"):
        why = (
            "Kubernetes has evicted the pod, but does not replace it automatically. Longhorn "
            "replaces it within a minute if its "
            f"{longhorn.POLICY_SETTING_NAME} setting allows that."
        )
    return Diagnosis.create(
        id="node.silent",
        severity=Severity.CRITICAL,
        title=what,
        summary=summary,
        evidence=evidence,
        impact=f"{why} {SPLIT_BRAIN_WARNING}",
        steps=keep_together(
            CHECK_POWER_ADVICE,
            make_step("only if it is powered off, move the pod to another node", move_command),
            (
                "if the machine is running, fix its network instead. The pod then continues "
                "on that node"
            ),
        ),
    )


def _list_evidence(deployment: DeploymentFacts, node: Manifest) -> list[str]:
    details = [
        describe_node_outage(deployment, node),
        describe_stuck_pod(deployment),
        describe_volume_attachment(deployment),
    ]
    if isinstance(deployment.answers, Unavailable):
        details.append(
            f"could not check whether the pod still responds: {deployment.answers.reason}"
        )
    return details


def _diagnose_unreachable_node(deployment: DeploymentFacts, name: str) -> Diagnosis:
    return Diagnosis.create(
        id="node.unreachable",
        severity=Severity.SERIOUS,
        title=f"node {name} is not responding, so pod {_pod_name(deployment)} cannot be checked",
        summary="the API server responds, but cannot reach the node's kubelet: "
        f"{deployment.kubelet_error}",
        causes=UNCONFIRMED,
        steps=keep_together(
            CHECK_POWER_ADVICE,
            make_step(
                "check again in a minute. If the node has stopped reporting by then, this "
                "shows how to move the pod",
                deployment.commands.sturdis("doctor"),
            ),
            (
                "if the node is still reporting, allow traffic from the API server to its "
                "kubelet (port 10250)"
            ),
        ),
    )


def _diagnose_unhealthy_node(node: Manifest) -> Diagnosis:
    name = node["metadata"]["name"]
    condition = get_ready_condition(node)
    return Diagnosis.create(
        id="node.unwell",
        severity=Severity.SERIOUS,
        title=f"node {name} reports that it is not ready",
        summary=f"not ready since {condition.get('lastTransitionTime')} "
        f"({condition.get('reason')}): {condition.get('message')}",
        impact="The kubelet is still reporting, so the machine is up. Its pods may still be "
        "running.",
        steps=f"fix the problem that {name} reports. Check its container runtime, disk and network",
    )


def _diagnose_leftover_taint(deployment: DeploymentFacts, name: str) -> Diagnosis:
    return Diagnosis.create(
        id="node.returned",
        severity=Severity.MINOR,
        title=f"node {name} is back online, but is still marked as powered off",
        summary=f"the node is Ready, and has the taint {OUT_OF_SERVICE_KEY}",
        impact="No pods can run on the node until the taint is removed.",
        steps=make_step(
            "remove the taint", deployment.commands.sturdis("doctor", "--node-returned", name)
        ),
    )


def describe_node_outage(deployment: DeploymentFacts, node: Manifest) -> str:
    """Describe how long a node has been unresponsive and when it last sent a heartbeat."""
    condition = get_ready_condition(node)
    transition_time = condition.get("lastTransitionTime")
    seconds = _get_seconds_not_ready(deployment, node)
    if seconds is None:
        return "the node has never reported its status"
    last = condition.get("lastHeartbeatTime", "never")
    message = condition.get("message", "")
    reason = f": {message.removesuffix('.')}" if message else ""
    return (
        f"not ready for {format_duration(seconds)} (since {transition_time}){reason}. "
        f"Last heartbeat: {last}"
    )


def describe_stuck_pod(deployment: DeploymentFacts) -> str:
    """Describe the reported status of a pod on an unresponsive node."""
    pod = deployment.state.pod
    if pod is None:
        return "the pod no longer exists"
    deleted_at = pod["metadata"].get("deletionTimestamp")
    status = (
        f"has been Terminating since {deleted_at}" if deleted_at else "is still shown as running"
    )
    return f"pod {_pod_name(deployment)} {status}"


def describe_volume_attachment(deployment: DeploymentFacts) -> str:
    """Describe the pod's volume and where it is attached."""
    claim = deployment.state.claim
    name = ((claim or {}).get("spec") or {}).get("volumeName")
    if not name:
        return "the pod has no volume"
    if isinstance(deployment.attached, Unavailable):
        return f"could not check where volume {name} is attached: {deployment.attached.reason}"
    nodes = [attachment["spec"]["nodeName"] for attachment in deployment.attached]
    if not nodes:
        return f"no storage driver reports volume {name} as attached"
    return f"volume {name} is attached to {', '.join(nodes)}"


OUT_OF_SERVICE_TAINT = {"key": OUT_OF_SERVICE_KEY, "value": "nodeshutdown", "effect": "NoExecute"}
"""The taint that the Kubernetes docs specify for a non-graceful node shutdown."""

TAINT_ARGUMENT = (
    f"{OUT_OF_SERVICE_TAINT['key']}={OUT_OF_SERVICE_TAINT['value']}:"
    f"{OUT_OF_SERVICE_TAINT['effect']}"
)


@dataclass(frozen=True)
class RequestedNode:
    """The node that the user specified."""

    name: str
    node: Manifest | None
    """The Node object, or None if the node does not exist."""
    names: Sequence[str] = ()
    """All node names, used for suggestions. Only populated if `node` is None."""
    pods: int | Unavailable = 0
    """The number of pods on the node, across all namespaces."""


@dataclass(frozen=True)
class NodeOffPlan:
    """The plan for `--node-is-off`."""

    node: str
    target: str
    is_declared: bool
    """Whether the node already has the out-of-service taint."""
    pod_name: str
    pod_uid: str | None
    """UID of the pod to delete, or None if the pod is not on this node."""
    evidence: str
    pods: int | Unavailable
    seconds: float
    """Seconds to wait for the pod to become ready on another node."""
    commands: Commands
    warnings: Sequence[str] = ()
    clients: str = ""
    """Advice for clients once the pod is ready, or empty if they recover automatically."""

    @property
    def retry_command(self) -> str:
        """The command that repeats or resumes this plan."""
        return self.commands.sturdis("doctor", "--node-is-off", self.node)

    @property
    def outline(self) -> PlanSummary:
        """The summary to display before asking for confirmation."""
        pods = "pods" if isinstance(self.pods, Unavailable) else pluralize(self.pods, "pod")
        taint = (
            f"Add the taint {TAINT_ARGUMENT} to node {self.node}. This evicts the node's {pods}, "
            "including pods of other deployments."
        )
        if self.is_declared:
            taint = f"Keep the taint {TAINT_ARGUMENT}, which node {self.node} already has."
        pod = f"Delete pod {self.pod_name} without waiting for its node."
        if self.pod_uid is None:
            pod = f"Keep pod {self.pod_name}, because it is not on that node."
        wait = f"Wait up to {self.seconds:.0f}s for the pod to be ready on another node."
        warning = (
            "Only you can confirm that the node is powered off. If its server is still running, "
            "two servers will write to the same volume, and acknowledged jobs will be lost."
        )
        title = f"Plan: move {self.target} off node {self.node}"
        return PlanSummary(title, (taint, pod, wait), evidence=self.evidence, notes=(warning,))

    def __str__(self) -> str:
        """Return the plan as plain text."""
        return str(self.outline)


RESTART_CLIENTS_ADVICE = (
    "Restart the workers and producers that do not set socketTimeout. Otherwise, they keep "
    "waiting on their connections to the old node for up to 15 minutes."
)


def plan_node_off(
    named: RequestedNode, deployment: DeploymentFacts, seconds: float, *, clients_hang: bool = True
) -> NodeOffPlan:
    """Return the plan for a node that the user says is powered off.

    `clients_hang` is False if a proxy on each client's own node closes its connections.

    Raises:
        ClusterError: `cluster.node`: the node does not exist, is still running, or has neither the
            pod nor its volume.
    """
    node = _require_node(named, deployment.commands)
    pod = deployment.state.pod
    is_pod_on_node = pod is not None and pod["spec"].get("nodeName") == named.name
    _reject_running_node(named.name, node, deployment, is_pod_on_node=is_pod_on_node)
    warnings = () if is_pod_on_node else (_format_volume_warning(named.name, deployment),)
    if is_pod_on_node and isinstance(deployment.answers, Unavailable):
        name = _pod_name(deployment)
        why = deployment.answers.reason
        warnings = (f"could not check pod {name}, so it may still be running: {why}",)
    return NodeOffPlan(
        node=named.name,
        target=deployment.target,
        is_declared=is_out_of_service(node),
        pod_name=_pod_name(deployment),
        pod_uid=pod["metadata"]["uid"] if pod and is_pod_on_node else None,
        evidence=join_sentences(*_list_evidence(deployment, node)),
        pods=named.pods,
        seconds=seconds,
        commands=deployment.commands,
        warnings=warnings,
        clients=RESTART_CLIENTS_ADVICE if clients_hang else "",
    )


def _require_node(requested_node: RequestedNode, commands: Commands) -> Manifest:
    if requested_node.node is not None:
        return requested_node.node
    list_command = commands.kubectl("get", "nodes", namespace="")
    matches = difflib.get_close_matches(requested_node.name, requested_node.names, 1)
    raise ClusterError(
        "cluster.node",
        f"the cluster has no node named {requested_node.name}",
        why=f"its nodes are {', '.join(requested_node.names)}"
        if requested_node.names
        else "the cluster has no nodes",
        do=f"did you mean {matches[0]}?" if matches else f"list the nodes:\n  {list_command}",
    )


def _reject_running_node(
    name: str, node: Manifest, deployment: DeploymentFacts, *, is_pod_on_node: bool
) -> None:
    condition = get_ready_condition(node)
    why = ""
    if is_ready(node):
        why = f"the node is Ready, and last reported at {condition.get('lastHeartbeatTime')}"
    elif not has_stopped_reporting(node):
        why = f"its kubelet reports {condition.get('reason')}: {condition.get('message')}"
    elif is_pod_on_node and deployment.answers is True:
        why = f"pod {_pod_name(deployment)} on that node still responds through the API server"
    if why:
        commands = deployment.commands
        drain = commands.kubectl("drain", name, "--ignore-daemonsets", namespace="")
        raise ClusterError(
            "cluster.node",
            f"node {name} is not powered off",
            why=f"{why}. Nothing was changed",
            do="find out what is wrong:\n"
            f"  {commands.sturdis('doctor')}\n"
            "To move the pods off a running node instead, run:\n"
            f"  {drain}",
        )


def _format_volume_warning(name: str, deployment: DeploymentFacts) -> str:
    """Return the warning that only the pod's volume is still on this node.

    Raises:
        ClusterError: `cluster.node`: the volume is not attached to this node either.
    """
    pod = deployment.state.pod
    pod_node = (pod or {"spec": {}})["spec"].get("nodeName") or "no node"
    attachments = deployment.attached if isinstance(deployment.attached, Sequence) else ()
    if is_attached(attachments, name):
        return (
            f"pod {_pod_name(deployment)} is on {pod_node}, "
            f"but its volume is still attached to {name}"
        )
    taint = deployment.commands.kubectl("taint", "nodes", name, TAINT_ARGUMENT, namespace="")
    raise ClusterError(
        "cluster.node",
        f"this deployment has no pod on node {name}",
        why=f"pod {_pod_name(deployment)} is on {pod_node}. Nothing was changed",
        do="find out what is wrong:\n"
        f"  {deployment.commands.sturdis('doctor')}\n"
        "To set the taint for other deployments, run:\n"
        f"  {taint}",
    )


def _pod_name(deployment: DeploymentFacts) -> str:
    pod = deployment.state.pod
    owner = deployment.state.stateful_set
    if pod is not None:
        return str(pod["metadata"]["name"])
    return f"{owner['metadata']['name']}-0" if owner else "of this deployment"


def should_remove_taint(named: RequestedNode, commands: Commands) -> bool:
    """Return whether a recovered node still has the out-of-service taint.

    Raises:
        ClusterError: The node does not exist or is not Ready (`cluster.node`).
    """
    node = _require_node(named, commands)
    if not is_out_of_service(node):
        return False
    if is_ready(node):
        return True
    condition = get_ready_condition(node)
    raise ClusterError(
        "cluster.node",
        f"node {named.name} is not back online",
        why=f"it has not been Ready since {condition.get('lastTransitionTime')}: "
        f"{condition.get('message')}",
        do="wait until the node is Ready. Without the taint, pods stay assigned to a node that "
        "is still unreachable",
    )


def get_required_permissions(namespace: str) -> list[Permission]:
    """Return the permissions required to mark a node as powered off."""
    return [
        Permission("patch", NODE, ""),
        Permission("delete", POD, namespace),
        Permission("watch", POD, namespace),
        Permission("watch", STATEFUL_SET, namespace),
    ]
