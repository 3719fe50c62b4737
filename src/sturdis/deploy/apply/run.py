"""`apply`: plan the changes to a cluster, confirm and execute them, and wait for readiness."""

import time
from collections.abc import Callable
from dataclasses import dataclass

from sturdis.access.kubernetes import placement, progress, rbac, watch
from sturdis.access.kubernetes.api import connect
from sturdis.access.kubernetes.pod import nodes_of_servers
from sturdis.access.kubernetes.pod_problems import DeploymentState, Trouble, troubles
from sturdis.access.kubernetes.progress import Progress
from sturdis.deploy.apply import (
    archiver,
    passwords,
    plan,
    pod_compatibility,
    preflight,
    rewrite,
    takeover,
    topology,
)
from sturdis.deploy.apply import facts as apply_facts
from sturdis.deploy.apply.deployment import Deployment
from sturdis.deploy.apply.facts import Facts
from sturdis.deploy.apply.passwords import NewSecret
from sturdis.deploy.apply.plan import Plan, Step
from sturdis.errors import ClusterError
from sturdis.model import liveness
from sturdis.model import spec as specs
from sturdis.model.render import hand_over, metadata
from sturdis.model.render.network import access_warnings
from sturdis.model.render.proxy import workload_ref
from sturdis.model.spec import Spec
from sturdis.model.spec.load import load_spec
from sturdis.model.target import ClusterRequest


@dataclass(frozen=True)
class Applied:
    """The result of applying a deployment."""

    plan: Plan
    done: bool
    """Whether the plan was carried out."""
    serves: bool
    """Whether the deployment became ready; False if nothing was applied, or waiting was off."""
    seconds: float
    """The time from the first change until the deployment was ready."""
    secret: NewSecret | None = None
    """The generated passwords; None if none were needed."""
    not_archived: Trouble | None = None
    """The problem preventing backups, or None if backups work or were not checked."""
    crowded: tuple[str, str] | None = None
    """Details and advice if a quorum of pods was found on one node, otherwise None."""
    first_proof: str = ""
    """A status message about the first restore test, or empty if none was due."""


def apply(
    target: ClusterRequest | None = None,
    spec: Spec | None = None,
    *,
    agree: Callable[[Plan], bool],
    adopt: bool = False,
    seconds: float | None = None,
    done: Callable[[Step], None] = lambda _step: None,
    waiting: Callable[[Progress], None] = lambda _progress: None,
) -> Applied:
    """Deploy a spec to a cluster, and wait until the deployment is ready.

    Args:
        target: The cluster; None: that of the current context.
        spec: The deployment; None: `load_spec()`.
        agree: Called with the plan before anything is changed; returns whether to continue.
        adopt: Take over objects that others created, and their volume claim.
        seconds: Readiness timeout. 0 does not wait; None is the start budget plus 120 s, per pod.
        done: Called with each completed step.
        waiting: Called at least once a second until the deployment is ready.

    Raises:
        ClusterError: The plan or one of its steps was refused; or `cluster.not_serving`.
        DataError: `data.newer_server`: the server could not read what the running one wrote.
    """
    request = target or ClusterRequest()
    with connect(request, spec or load_spec(), helm_values=False) as (cluster, resolved):
        desired_spec, secret = passwords.close(cluster, resolved)
        deployment = Deployment(
            cluster, desired_spec, secret, proxy_seconds=seconds, waiting=waiting
        )
        apply_plan = _plan(deployment, adopt=adopt, waits=seconds != 0)
        if not agree(apply_plan):
            return Applied(apply_plan, done=False, serves=False, seconds=0.0)
        start = time.monotonic()
        plan.execute(apply_plan, deployment, done)
        if seconds is None:
            seconds = _rollout_seconds(desired_spec)
        if seconds:
            _wait(deployment, seconds, waiting)
            _wait_for_group(deployment)
        elapsed = time.monotonic() - start
        problem = (
            archiver.wait(cluster, desired_spec) if seconds and desired_spec.archive.store else None
        )
        should_test_restore = (
            seconds and desired_spec.archive.store and desired_spec.archive.prove and not problem
        )
        nodes = nodes_of_servers(cluster, desired_spec) if seconds else {}
        return Applied(
            apply_plan, done=True, serves=seconds > 0, seconds=elapsed, secret=secret,
            not_archived=problem, crowded=placement.quorum_on_one_node(nodes, cluster.commands),
            first_proof=archiver.start_first_proof(cluster, desired_spec) if should_test_restore else "",
        )  # fmt: skip


def prepare(
    target: ClusterRequest | None = None,
    spec: Spec | None = None,
    *,
    agree: Callable[[Plan], bool],
    done: Callable[[Step], None] = lambda _step: None,
) -> Applied:
    """Prepare the running servers for manifests that Argo CD, Flux or Helm will apply.

    This is needed for a topology change, after a partial AOF write, and when adopting a manually
    created deployment. The arguments are the same as for `apply`.

    Raises:
        ClusterError: There is no such deployment, or its servers are not fit for the change.
        SpecError: `spec.topology`: something else must be changed first.
    """
    with connect(target or ClusterRequest(), spec or load_spec()) as (cluster, desired_spec):
        deployment = Deployment(cluster, desired_spec)
        facts = deployment.add_topology_facts(deployment.look())
        topology.refuse_to_prepare(desired_spec, facts)
        steps = [*rewrite.steps(desired_spec, facts), *topology.server_steps(desired_spec, facts)]
        warnings = [*rewrite.warnings(desired_spec, facts), *topology.warnings(desired_spec, facts)]
        if takeover.is_pending(desired_spec, facts):
            _prepare_takeover(desired_spec, facts, steps, warnings)
        for error in pod_compatibility.objections(desired_spec, facts):
            raise error
        downtime = topology.downtime_notice(desired_spec, facts, steps)
        unchecked = tuple(pod_compatibility.unchecked(desired_spec, facts))
        apply_plan = Plan(
            commands=cluster.commands,
            steps=tuple(steps),
            warnings=(*warnings, *unchecked),
            downtime=downtime,
            unchecked=unchecked,
        )
        if not agree(apply_plan):
            return Applied(apply_plan, done=False, serves=False, seconds=0.0)
        start = time.monotonic()
        plan.execute(apply_plan, deployment, done)
        return Applied(apply_plan, done=True, serves=False, seconds=time.monotonic() - start)


def _prepare_takeover(spec: Spec, facts: Facts, steps: list[Step], warnings: list[str]) -> None:
    """Check that the new pod would find the existing jobs, then add the labeling step."""
    for error in (
        *takeover.bare_pod(spec, facts),
        *topology.foreign_objections(spec, facts),
        *preflight.to_new_pod(spec, facts),
    ):
        raise error
    warnings += takeover.warnings(spec, facts)
    label = plan.label_step(spec, facts)
    is_handwritten = takeover.is_handwritten(spec, facts)
    if label and takeover.is_unselected_by_our_labels(spec, facts):
        warnings.append(
            "the pod was not labeled yet, because the new labels would remove it from the "
            "current Service\n"
            "after the sync has replaced that Service, run this command again:\n"
            f"  {facts.adopt_command}"
        )
    elif label:
        steps.append(label)
    if is_handwritten:
        next_steps = hand_over.takeover_steps(spec, facts.commands)
        warnings.append(
            "the sync will not complete on its own\n"
            f"after you push, follow these steps:\n{hand_over.numbered(next_steps)}"
        )


def _rollout_seconds(spec: Spec) -> float:
    """Return the default time limit of a rollout, which replaces the pods one by one."""
    per_pod = liveness.start_budget(specs.maxmemory(spec)) + progress.SPARE_SECONDS
    return per_pod * len(metadata.pod_numbers(spec))


def _plan(deployment: Deployment, *, adopt: bool, waits: bool) -> Plan:
    """Run the preflight checks and build the plan without changing anything."""
    spec, commands = deployment.spec, deployment.cluster.commands
    rbac.refuse_old(deployment.version())
    facts = deployment.add_topology_facts(deployment.look())
    rbac.refuse_unallowed(deployment.missing(apply_facts.required_rights(spec, facts)), commands)
    preflight.refuse(spec, facts, adopt=adopt)
    initial_steps = plan.intend(spec, deployment.objects, facts, adopt=adopt)
    steps = plan.complete(spec, facts, [_tried(step, facts, deployment) for step in initial_steps])
    steps = (*rewrite.steps(spec, facts), *topology.arrange(spec, facts, steps))
    if waits:
        steps = topology.spare_last_master(spec, facts, steps)
        steps = topology.try_tools_image(spec, facts, steps)
    rbac.refuse_unallowed(deployment.missing(plan.rights(steps)), commands)
    missing = deployment.missing(apply_facts.optional_rights(spec))
    unchecked = tuple(pod_compatibility.unchecked(spec, facts))
    warnings = (
        *unchecked,
        *access_warnings(spec),
        *topology.warnings(spec, facts),
        *plan.policy_warnings(spec, facts),
        *takeover.warnings(spec, facts),
        *rewrite.warnings(spec, facts),
        *deployment.take_warnings(),
        *(f"reports may be incomplete without permission to {right}" for right in missing),
    )
    return Plan(
        commands=commands,
        steps=steps,
        warnings=warnings,
        downtime=topology.downtime_notice(spec, facts, steps),
        unchecked=unchecked,
    )


def _tried(step: Step, facts: Facts, deployment: Deployment) -> Step:
    """Return a step with the changes that a dry run shows."""
    if step.action not in plan.TRIED or step.manifest is None:
        return step
    existing, has_namespace = facts.find(step.ref), facts.namespace is not None
    try:
        result = deployment.dry_run(step, has_namespace=has_namespace)
    except ClusterError as error:
        fallback_step = plan.untried(step, existing, error, has_namespace=has_namespace)
        if fallback_step is None:
            raise
        return fallback_step
    return plan.tried(step, existing, result)


def _wait_for_group(deployment: Deployment) -> None:
    """Resume any suspended failover, and wait for the proxy that routes clients to the master."""
    spec = deployment.spec
    if metadata.is_replicated(spec):
        deployment.resume_failover()  # a pod that was down at the time of the plan may still need it
    if metadata.has_proxy(spec):
        deployment.wait_available(workload_ref(spec), on_every_node=False)  # a node may be down


def _wait(deployment: Deployment, seconds: float, on_progress: Callable[[Progress], None]) -> None:
    commands = deployment.cluster.commands

    def explain(state: DeploymentState) -> tuple[str, tuple[Trouble, ...]]:
        problems = troubles(state, commands)
        if (
            not problems and deployment.spec.archive.store
        ):  # a server without data waits for its archive
            problem = archiver.look(deployment.cluster, deployment.spec).trouble
            problems = (problem,) if problem else ()
        return progress.stage(state), problems

    state = watch.wait(deployment.scenes(seconds), progress.is_available, explain, on_progress)
    if isinstance(state, Progress):
        raise state.timeout_error(
            "cluster.not_serving",
            f"statefulset/{deployment.spec.name} was applied, but is not ready after {seconds:g}s",
            f"check the pods, PVCs and events:\n  {commands.kubectl('get', 'pods,pvc,events')}",
        )
