"""`grow`: expand the PVC, then recreate the StatefulSet without restarting its pod."""

import time
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, replace
from typing import Protocol

from msgspec import structs

from sturdis.access.kubernetes import rbac, watch
from sturdis.access.kubernetes.api import Cluster, connect
from sturdis.access.kubernetes.pod_problems import DeploymentState
from sturdis.access.kubernetes.progress import RolloutProgress
from sturdis.access.kubernetes.rbac import Permission
from sturdis.deploy.apply import deployment
from sturdis.deploy.apply.facts import ApplyFacts
from sturdis.deploy.apply.plan import ApplyStep, ClusterWriter, execute
from sturdis.deploy.grow import plan, resize_status
from sturdis.deploy.grow.plan import GrowPlan
from sturdis.errors import ClusterError
from sturdis.model import spec as specs
from sturdis.model.facts import Unavailable
from sturdis.model.manifests import Manifest
from sturdis.model.render import metadata, objects
from sturdis.model.spec import Spec
from sturdis.model.spec.load import load_spec
from sturdis.model.target import ClusterRequest

RESIZE_TIMEOUT_SECONDS = 600.0
"""Default volume resize timeout. Cloud storage can take minutes to resize."""

ADOPTION_TIMEOUT_SECONDS = 60.0
"""How long to wait for the new StatefulSet to adopt the pod, which is normally quick."""


class ResizableDeployment(ClusterWriter, Protocol):
    """Interface to a real or simulated Kubernetes deployment."""

    def version(self) -> tuple[int, int]:
        """Return the major and minor version of the API server."""

    def look(self) -> ApplyFacts:
        """Read the deployment's current state from the cluster."""

    def template_of(self, pod: Manifest) -> Manifest | Unavailable | None:
        """Return the template that a pod was created from."""

    def missing(self, rights: Sequence[Permission]) -> Sequence[Permission]:
        """Return the given permissions that the user lacks."""

    def scenes(self, seconds: float) -> Iterator[DeploymentState]:
        """Yield the deployment's state on every change and once per second, until timeout."""


@dataclass(frozen=True)
class StatefulSetMember:
    """One server of a replicated deployment, with its own pod and PVC."""

    cluster: Cluster
    spec: Spec
    number: int

    def gather_facts(self, facts: ApplyFacts) -> ApplyFacts:
        """Return a copy of `facts` with this server's pod and PVC."""
        refs = objects.build_cluster_deployment(self.spec, self.number)
        return replace(facts, pod=self.cluster.get(refs.pod), claim=self.cluster.get(refs.claim))

    def scenes(self, seconds: float) -> Iterator[DeploymentState]:
        """Yield this server's state on every change and once per second, until timeout."""
        return watch.DeploymentWatch(self.cluster, self.spec, seconds, self.number).watch_states()


@dataclass(frozen=True)
class GrowResult:
    """The result of a volume expansion."""

    growth: GrowPlan
    is_applied: bool
    """Whether the plan was carried out."""
    seconds: float
    """Seconds from the first change until the new StatefulSet adopted its pod."""
    ran_on: bool | None
    """Whether all pods kept running, or None if there was no pod or nothing was done."""


def grow(
    target: ClusterRequest | None = None,
    spec: Spec | None = None,
    *,
    confirm: Callable[[GrowPlan], bool],
    seconds: float = RESIZE_TIMEOUT_SECONDS,
    on_step: Callable[[ApplyStep], None] = lambda _step: None,
    waiting: Callable[[RolloutProgress], None] = lambda _progress: None,
) -> GrowResult:
    """Expand a deployment's volume to the configured size while its pod keeps running.

    Args:
        target: The cluster. Defaults to the current context.
        spec: The deployment config. Defaults to `load_spec()`.
        confirm: Called with the plan before any changes. Returns whether to continue.
        seconds: Timeout for each volume resize.
        on_step: Called with each completed step.
        waiting: Called at least once per second during the resize.

    Raises:
        ClusterError: A preflight check or step failed. After `cluster.not_grown`,
            the next run resumes the expansion.
    """
    spec = spec or load_spec()
    with connect(target or ClusterRequest(), spec) as (cluster, installed):
        # The Helm release values still have the old size.
        desired_spec = structs.replace(
            installed, storage=structs.replace(installed.storage, size=spec.storage.size)
        )
        live = deployment.LiveDeployment(cluster, desired_spec)
        ordinals = (
            metadata.pod_numbers(desired_spec) if metadata.is_replicated(desired_spec) else ()
        )
        members = [StatefulSetMember(cluster, desired_spec, number) for number in ordinals]
        return grow_deployment(
            desired_spec,
            live,
            confirm,
            on_step=on_step,
            waiting=waiting,
            seconds=seconds,
            members=members,
        )


def grow_deployment(
    spec: Spec,
    live: ResizableDeployment,
    confirm: Callable[[GrowPlan], bool],
    *,
    on_step: Callable[[ApplyStep], None] = lambda _step: None,
    waiting: Callable[[RolloutProgress], None] = lambda _progress: None,
    seconds: float = RESIZE_TIMEOUT_SECONDS,
    members: Sequence[StatefulSetMember] = (),
) -> GrowResult:
    """Expand the volume of `live`, or of each of its `members`. See `grow`."""
    rbac.require_supported_version(live.version())
    facts = live.look()
    member_facts = [member.gather_facts(facts) for member in members]
    grow_plan = _build_plan(spec, facts, live, member_facts)
    if not confirm(grow_plan):
        return GrowResult(grow_plan, is_applied=False, seconds=0.0, ran_on=None)
    start = time.monotonic()
    execute(grow_plan.build_resize_plan(), live, on_step)
    servers: Sequence[ResizableDeployment | StatefulSetMember] = members or [live]
    for server, state in zip(servers, member_facts or [facts], strict=True):
        if grow_plan.waits and state.claim is not None:
            _wait_for_resize(spec, live=server, growth=grow_plan, waiting=waiting, seconds=seconds)
    # The confirmation and the resize can take minutes.
    current_facts = facts if grow_plan.is_done else live.look()
    grow_plan = plan.refresh_stateful_set_step(spec, grow_plan, current_facts)
    execute(grow_plan.build_recreate_plan(), live, on_step)
    old_pods = [state.pod for state in member_facts or [facts]]
    pods = (
        [_wait_for_adoption(server, grow_plan) for server in servers]
        if grow_plan.stateful_set
        else [member.gather_facts(current_facts).pod for member in members] or [current_facts.pod]
    )
    same_pods = [
        _get_uid(old) == _get_uid(new) for old, new in zip(old_pods, pods, strict=True) if old
    ]
    kept_running = all(same_pods) if same_pods else None
    return GrowResult(
        grow_plan, is_applied=True, seconds=time.monotonic() - start, ran_on=kept_running
    )


def _build_plan(
    spec: Spec, facts: ApplyFacts, live: ResizableDeployment, members: Sequence[ApplyFacts]
) -> GrowPlan:
    plan.ensure_expandable(spec, members[0] if members else facts)
    orphan = facts.pod if plan.is_orphaned(spec, facts) else None
    template = None if orphan is None else live.template_of(orphan)
    growth = plan.plan_expansion(
        spec, objects.deployment(spec)["statefulset.yaml"], facts, template
    )
    if members:
        growth = plan.add_member_claims(spec, growth, members)
    rbac.require_permissions(live.missing(plan.required_permissions(spec, growth)), facts.commands)
    return growth


def _wait_for_resize(
    spec: Spec,
    live: ResizableDeployment | StatefulSetMember,
    growth: GrowPlan,
    waiting: Callable[[RolloutProgress], None],
    seconds: float,
) -> None:
    size = specs.storage_size(spec)
    commands = growth.commands
    state = watch.wait(
        live.scenes(seconds),
        lambda state: resize_status.has_reached_size(state, size),
        lambda state: (
            resize_status.describe_resize_progress(state, size),
            resize_status.find_resize_problems(state, commands),
        ),
        waiting,
    )
    if isinstance(state, RolloutProgress):
        error = state.timeout_error(
            "cluster.not_grown",
            f"the PVC requests {growth.size}, but its volume was not expanded within {seconds:g}s",
            f"check the PVC and its events:\n  {commands.kubectl('get', 'pvc,events')}",
        )
        error.do += f"\nThen continue the expansion:\n  {commands.sturdis('grow')}"
        raise error


def _wait_for_adoption(
    live: ResizableDeployment | StatefulSetMember, growth: GrowPlan
) -> Manifest | None:
    """Wait until the new StatefulSet owns the pod, and return that pod."""
    for state in live.scenes(ADOPTION_TIMEOUT_SECONDS):
        if resize_status.is_pod_adopted(state):
            return state.pod
    raise ClusterError(
        "cluster.not_serving",
        f"the new StatefulSet did not adopt its pod within {ADOPTION_TIMEOUT_SECONDS:.0f}s",
        why="the StatefulSet controller has not processed the change",
        do="check the StatefulSet, its pods and the events:\n  "
        + growth.commands.kubectl("get", "statefulsets,pods,events"),
    )


def _get_uid(pod: Manifest | None) -> str | None:
    return None if pod is None else str(pod["metadata"]["uid"])
