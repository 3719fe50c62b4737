"""Run the `doctor` options that fix a server, promote a pod or recover from node failure."""

import time
from collections.abc import Callable
from dataclasses import dataclass
from typing import TYPE_CHECKING, TypeVar

from sturdis.access.connect.connected_server import ConnectedServer
from sturdis.access.connect.server import open_server
from sturdis.access.kubernetes import progress, rbac
from sturdis.access.kubernetes.pod_problems import DeploymentState, find_problems
from sturdis.access.kubernetes.progress import RolloutProgress
from sturdis.access.kubernetes.rbac import Permission
from sturdis.health.doctor import masters
from sturdis.health.doctor.fixes.heal import HealPlan, HealResult, HealTarget, heal_server
from sturdis.health.doctor.rules.kubernetes import nodes
from sturdis.health.doctor.rules.kubernetes.nodes import NodeOffPlan
from sturdis.model.manifests import NODE
from sturdis.model.render import metadata
from sturdis.model.spec import Spec
from sturdis.model.spec.load import load_spec
from sturdis.model.target import ClusterRequest, TargetRequest

if TYPE_CHECKING:
    from sturdis.access.kubernetes.api import Cluster
    from sturdis.health.doctor.fixes.aof_activation import EnableAofResult
    from sturdis.health.doctor.fixes.append_only import EnableAofPlan
    from sturdis.health.doctor.fixes.cleanup import CleanupPlan, FreeMemoryResult
    from sturdis.model.bullmq.coverage import SearchCoverage


_Result = TypeVar("_Result")


class DryRunExit(Exception):  # noqa: N818  no error
    """Raised by the `confirm` callback in a dry run. Propagates after all plans are shown."""


def promote(
    request: ClusterRequest, spec: Spec | None = None, *, pod: str, dry_run: bool = False
) -> None:
    """Make a pod the master when the pods cannot determine which has the newest data.

    Raises:
        UsageError: A master already exists, or the pod has no usable data.
        ClusterError: The cluster does not exist, or commands cannot be run in the pod.
    """
    from sturdis.health.doctor import pod_members
    from sturdis.health.verify.environment import connect_as_deployed

    with connect_as_deployed(request, spec) as (cluster, resolved_spec):
        pod_members.promote(cluster, resolved_spec, pod, dry_run=dry_run)


def _repair_each_node(
    server: ConnectedServer,
    option: str,
    repair: Callable[[ConnectedServer], _Result],
    *,
    named_too: bool = False,
) -> list[_Result]:
    def attempt(node: ConnectedServer) -> _Result | None:
        try:
            return repair(node)
        except DryRunExit:
            return None

    results = masters.repair_each_master(server, option, attempt, named_too=named_too)
    completed = [result for result in results if result is not None]
    if len(completed) < len(results):
        raise DryRunExit
    return completed


def heal(
    target: TargetRequest | ClusterRequest | str | None = None,
    spec: Spec | None = None,
    *,
    confirm: Callable[[HealPlan], None],
    on_step: Callable[[str], None] = lambda _step: None,
    reached: Callable[[ConnectedServer], None] = lambda _server: None,
) -> HealResult:
    """Make a server accept writes again after a failed fsync.

    Args:
        target: An address or a Kubernetes deployment. Defaults to the local server.
        spec: The Kubernetes deployment's configuration. Defaults to `load_spec()`.
        confirm: Called with the plan before any changes. Raise an exception to abort.
        on_step: Called after each step.
        reached: Called with the connected server before planning. Each Redis Cluster
            master gets a separate plan.

    Raises:
        UsageError: An address is invalid.
        TargetError: The disk is still failing (`target.not_healed`), or the server is
            unreachable.
        AccessError: Authentication failed.
        ClusterError: The cluster or pod does not exist, or the user lacks permission
            to access the pod's port.
    """

    def repair(node: ConnectedServer) -> HealResult:
        return heal_server(HealTarget(node.address, node.name), node.commands, confirm, on_step)

    with open_server(target, spec, redis_url=True) as server:
        reached(server)
        results = _repair_each_node(server, "--heal", repair)
    if server.kind != "cluster":
        return results[0]
    steps = tuple(f"{result.target}: {step}" for result in results for step in result.steps)
    return HealResult(server.name, steps, sum(result.seconds for result in results), tuple(results))


def enable_append_only(
    target: TargetRequest | ClusterRequest | str | None = None,
    spec: Spec | None = None,
    *,
    confirm: Callable[["EnableAofPlan"], None],
    on_step: Callable[[str], None] = lambda _step: None,
    reached: Callable[[ConnectedServer], None] = lambda _server: None,
) -> "EnableAofResult":
    """Enable a server's append-only file, backing up any existing AOF first.

    Args:
        target: An address or a Kubernetes deployment. Defaults to the local server.
        spec: The Kubernetes deployment's configuration. Defaults to `load_spec()`.
        confirm: Called with the plan before any changes. Raise an exception to abort.
        on_step: Called after each step.
        reached: Called with the connected server before planning.

    Raises:
        DataError: Another server is using the data directory, or there is not enough
            disk space.
        SturdisError: Same as `heal`.
    """
    from sturdis.health.doctor.fixes.aof_activation import EnableAofResult, enable_aof

    def repair(node: ConnectedServer) -> EnableAofResult:
        return enable_aof(node.address, node.name, node.commands, confirm, on_step)

    with open_server(target, spec, redis_url=True) as server:
        reached(server)
        results = _repair_each_node(server, "--append-only", repair, named_too=True)
    if server.kind != "cluster":
        return results[0]
    backup_paths = tuple(path for result in results for path in result.kept)
    seconds = sum(result.seconds for result in results)
    verify = server.commands.sturdis("verify")
    return EnableAofResult(
        facts=results[0].facts,
        kept=backup_paths,
        seconds=seconds,
        next=verify,
        nodes=tuple(results),
    )


def free_memory(
    target: TargetRequest | ClusterRequest | str | None = None,
    spec: Spec | None = None,
    *,
    confirm: Callable[["CleanupPlan"], None],
    reached: Callable[[ConnectedServer], None] = lambda _server: None,
    searching: Callable[["SearchCoverage"], None] | None = None,
    deleted: Callable[[int, int], None] = lambda _jobs, _events: None,
) -> "FreeMemoryResult":
    """Delete completed jobs and old events until memory is no longer full.

    Args:
        target: An address or a Kubernetes deployment. Defaults to the local server.
        spec: The Kubernetes deployment's configuration. Defaults to `load_spec()`.
        confirm: Called with the plan before any deletion. Raise an exception to abort.
        reached: Called with the connected server before planning.
        searching: Progress callback for the queue search.
        deleted: Called after each step with the jobs and events deleted so far on the
            current server.

    Raises:
        SturdisError: Same as `heal`.
    """
    from sturdis.health.doctor.fixes import cleanup

    def repair(node: ConnectedServer) -> "FreeMemoryResult":
        return cleanup.free_memory(
            node.address,
            node.name,
            node.commands,
            confirm,
            searching=searching,
            deleted=deleted,
            origin=server.origin,
        )

    with open_server(target, spec, redis_url=True) as server:
        server.require_master("doctor --free-memory")
        reached(server)
        results = _repair_each_node(server, "--free-memory", repair)
    return cleanup.sum_results(server.name, results) if server.kind == "cluster" else results[0]


@dataclass(frozen=True)
class MovedPod:
    """A pod that was moved off a node."""

    declared: NodeOffPlan
    node: str
    """The node that the pod was moved to."""
    seconds: float
    """Time from confirmation until the pod was ready."""


def mark_node_offline(
    request: ClusterRequest,
    spec: Spec | None = None,
    *,
    node: str,
    confirm: Callable[[NodeOffPlan], None],
    on_step: Callable[[str], None] = lambda _step: None,
    waiting: Callable[[RolloutProgress], None] = lambda _progress: None,
) -> MovedPod:
    """Mark a node as powered off and wait until the pod is ready on another node.

    Args:
        request: The cluster to connect to.
        spec: The deployment configuration. Defaults to `load_spec()`.
        node: The node name. The caller must ensure that the node is powered off.
        confirm: Called with the plan before any changes. Raise an exception to abort.
        on_step: Called after each step.
        waiting: Called at least once per second until the pod is ready.

    Raises:
        UsageError: The namespace is invalid.
        ClusterError: The node is still running (`cluster.node`), a permission is missing,
            a request was rejected, or the pod was not ready in time.
    """
    from sturdis.health.doctor.observe import cluster as observe_cluster
    from sturdis.health.verify.cluster_target import compute_restart_timeout
    from sturdis.health.verify.environment import connect_as_deployed
    from sturdis.model.render.network import get_node_failure_advice

    with connect_as_deployed(request, spec) as (cluster, resolved_spec):
        node_info = observe_cluster.find_node(cluster, node)
        observer = observe_cluster.ClusterObserver(
            cluster, resolved_spec, request.password, on_node=node
        )
        facts = observer.collect_facts()
        seconds = compute_restart_timeout(resolved_spec) + progress.STARTUP_MARGIN_SECONDS
        plan = nodes.plan_node_off(
            node_info, facts, seconds, clients_hang=bool(get_node_failure_advice(resolved_spec))
        )
        missing = cluster.find_missing_permissions(
            nodes.get_required_permissions(resolved_spec.namespace)
        )
        rbac.require_permissions(missing, cluster.commands)
        confirm(plan)
        start = time.monotonic()
        if not plan.is_declared:
            observe_cluster.set_taint(cluster, node)
            on_step(f"set the taint {nodes.TAINT_ARGUMENT} on node {node}")
        if plan.pod_uid is not None:
            # Don't wait for the pod garbage collector, which only runs every 20s.
            observe_cluster.delete_pod(cluster, resolved_spec, plan.pod_uid, plan.pod_name)
            on_step(f"deleted pod {plan.pod_name}")
        return MovedPod(
            plan,
            _wait_for_reschedule(cluster, resolved_spec, plan, waiting),
            time.monotonic() - start,
        )


def _wait_for_reschedule(
    cluster: "Cluster", spec: Spec, plan: NodeOffPlan, waiting: Callable[[RolloutProgress], None]
) -> str:
    """Wait until the pod is ready on another node, and return that node's name."""
    from sturdis.access.kubernetes import watch

    def has_moved(state: DeploymentState) -> bool:
        return _get_node_name(state) != plan.node and progress.is_serving(state)

    commands = cluster.commands
    member = int(plan.pod_name.rpartition("-")[2]) if metadata.is_replicated(spec) else None
    state = watch.wait(
        watch.DeploymentWatch(cluster, spec, plan.seconds, member).watch_states(),
        has_moved,
        lambda state: (progress.describe_stage(state), find_problems(state, commands)),
        waiting,
    )
    if isinstance(state, RolloutProgress):
        raise state.timeout_error(
            "cluster.not_serving",
            (
                f"node {plan.node} is marked as powered off, but {plan.pod_name} is not ready on "
                f"another node after {plan.seconds:.0f}s"
            ),
            commands.kubectl("get", "pods,pvc,events"),
        )
    return _get_node_name(state)


def _get_node_name(state: DeploymentState) -> str:
    return "" if state.pod is None else str(state.pod["spec"].get("nodeName", ""))


def mark_node_online(
    request: ClusterRequest, spec: Spec | None = None, *, node: str, dry_run: bool = False
) -> bool:
    """Remove a recovered node's out-of-service taint. Return False if it had none.

    Raises:
        UsageError: The namespace is invalid.
        ClusterError: The node does not exist or has not recovered (`cluster.node`),
            or a permission is missing.
    """
    from sturdis.access.kubernetes.api import connect
    from sturdis.health.doctor.observe import cluster as observe_cluster

    with connect(request, spec or load_spec()) as (cluster, _spec):
        if not nodes.should_remove_taint(
            observe_cluster.find_node(cluster, node), cluster.commands
        ):
            return False
        missing = cluster.find_missing_permissions([Permission("patch", NODE, "")])
        rbac.require_permissions(missing, cluster.commands)
        if not dry_run:
            observe_cluster.remove_taint(cluster, node)
        return True
