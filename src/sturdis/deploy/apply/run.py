"""`apply`: plan the changes to a cluster, confirm and execute them, and wait for readiness."""

import time
from collections.abc import Callable
from dataclasses import dataclass, replace

from sturdis.access.kubernetes import placement, progress, rbac, watch
from sturdis.access.kubernetes.api import connect
from sturdis.access.kubernetes.pod import get_server_nodes
from sturdis.access.kubernetes.pod_problems import DeploymentProblem, DeploymentState, find_problems
from sturdis.access.kubernetes.progress import RolloutProgress
from sturdis.deploy.apply import (
    archiver,
    assessment,
    endpoints,
    image_pull,
    passwords,
    plan,
    preflight,
    rewrite,
    takeover,
    topology,
)
from sturdis.deploy.apply import facts as apply_facts
from sturdis.deploy.apply.deployment import LiveDeployment
from sturdis.deploy.apply.facts import ApplyFacts
from sturdis.deploy.apply.passwords import NewSecret
from sturdis.deploy.apply.plan import ApplyPlan, ApplyStep
from sturdis.errors import ClusterError, SturdisError
from sturdis.model import liveness
from sturdis.model import spec as specs
from sturdis.model.render import hand_over, metadata
from sturdis.model.render.network import get_access_warnings
from sturdis.model.render.proxy import workload_ref
from sturdis.model.spec import Spec
from sturdis.model.spec.load import load_spec
from sturdis.model.target import ClusterRequest


@dataclass(frozen=True)
class ApplyResult:
    """The result of applying a deployment."""

    plan: ApplyPlan
    is_applied: bool
    """Whether the plan was carried out."""
    serves: bool
    """Whether the deployment became ready. False if nothing was applied or waiting was disabled."""
    seconds: float
    """The time from the first change until the deployment was ready."""
    secret: NewSecret | None = None
    """The generated passwords, or None if none were needed."""
    not_archived: DeploymentProblem | None = None
    """The problem preventing backups, or None if backups work or were not checked."""
    crowded: tuple[str, str] | None = None
    """Details and advice if a quorum of pods was found on one node, otherwise None."""
    first_proof: str = ""
    """A status message about the first restore test, or empty if none was due."""


def apply(
    target: ClusterRequest | None = None,
    spec: Spec | None = None,
    *,
    confirm: Callable[[ApplyPlan], bool],
    adopt: bool = False,
    seconds: float | None = None,
    on_step: Callable[[ApplyStep], None] = lambda _step: None,
    waiting: Callable[[RolloutProgress], None] = lambda _progress: None,
) -> ApplyResult:
    """Deploy a spec to a cluster, and wait until the deployment is ready.

    Args:
        target: The cluster. Defaults to the current context.
        spec: The deployment config. Defaults to `load_spec()`.
        confirm: Called with the plan before any changes. Returns whether to continue.
        adopt: Take over objects not created by Sturdis, including their PVC.
        seconds: Readiness timeout, or 0 to skip waiting. The default for each pod is
            its startup timeout plus 120s.
        on_step: Called with each completed step.
        waiting: Called at least once per second until the deployment is ready.

    Raises:
        ClusterError: The plan or a step was rejected, or `cluster.not_serving`.
        DataError: `data.newer_server` if the new server cannot read the existing data.
    """
    request = target or ClusterRequest()
    with connect(request, spec or load_spec(), helm_values=False) as (cluster, resolved):
        desired_spec, secret = passwords.ensure_passwords(cluster, resolved)
        deployment = LiveDeployment(
            cluster, desired_spec, secret, proxy_seconds=seconds, waiting=waiting
        )
        apply_plan = _build_plan(deployment, adopt=adopt, waits=seconds != 0)
        if not confirm(apply_plan):
            return ApplyResult(apply_plan, is_applied=False, serves=False, seconds=0.0)
        apply_plan = _pull_images(deployment, apply_plan)
        start = time.monotonic()
        plan.execute(apply_plan, deployment, on_step)
        if seconds is None:
            seconds = _default_rollout_timeout(desired_spec)
        if seconds:
            _wait_for_rollout(deployment, seconds, waiting)
            _wait_for_group(deployment)
            endpoints.wait_until_routed(cluster, desired_spec, apply_plan.routed_services)
        elapsed = time.monotonic() - start
        problem = (
            archiver.wait_until_healthy(cluster, desired_spec)
            if seconds and desired_spec.archive.store
            else None
        )
        should_test_restore = (
            seconds and desired_spec.archive.store and desired_spec.archive.prove and not problem
        )
        nodes = get_server_nodes(cluster, desired_spec) if seconds else {}
        return ApplyResult(
            apply_plan,
            is_applied=True,
            serves=seconds > 0,
            seconds=elapsed,
            secret=secret,
            not_archived=problem,
            crowded=placement.check_quorum_placement(nodes, cluster.commands),
            first_proof=archiver.start_first_restore_test(cluster, desired_spec)
            if should_test_restore
            else "",
        )


def prepare(
    target: ClusterRequest | None = None,
    spec: Spec | None = None,
    *,
    confirm: Callable[[ApplyPlan], bool],
    on_step: Callable[[ApplyStep], None] = lambda _step: None,
) -> ApplyResult:
    """Prepare the running servers for manifests that Argo CD, Flux or Helm will apply.

    This is needed for a topology change, after a partial AOF write, and when adopting a manually
    created deployment. The arguments are the same as for `apply`.

    Raises:
        ClusterError: The deployment does not exist or is not ready for the change.
        SpecError: `spec.topology` if another change is required first.
    """
    with connect(target or ClusterRequest(), spec or load_spec()) as (cluster, desired_spec):
        deployment = LiveDeployment(cluster, desired_spec)
        facts = deployment.add_topology_facts(deployment.look())
        topology.ensure_can_prepare(desired_spec, facts)
        steps = [
            *rewrite.plan_steps(desired_spec, facts),
            *topology.plan_server_steps(desired_spec, facts),
        ]
        warnings = [
            *rewrite.iter_warnings(desired_spec, facts),
            *topology.iter_warnings(desired_spec, facts),
        ]
        _require_preparable(desired_spec, facts)
        checks, suggestion = assessment.require_safe(deployment, facts, is_gitops=True)
        comparison = checks.comparison
        if takeover.is_pending(desired_spec, facts):
            _prepare_takeover(desired_spec, facts, steps, warnings)
        downtime = topology.describe_downtime(desired_spec, facts, steps)
        unchecked = comparison.unchecked
        apply_plan = ApplyPlan(
            commands=cluster.commands,
            steps=tuple(steps),
            warnings=(*warnings, *unchecked),
            downtime=downtime,
            unchecked=unchecked,
            differences=comparison.differences,
            suggested_config=suggestion.lines,
            old_node=takeover.get_old_node(desired_spec, facts),
        )
        if not confirm(apply_plan):
            return ApplyResult(apply_plan, is_applied=False, serves=False, seconds=0.0)
        apply_plan = _pull_images(deployment, apply_plan)
        start = time.monotonic()
        plan.execute(apply_plan, deployment, on_step)
        return ApplyResult(
            apply_plan, is_applied=True, serves=False, seconds=time.monotonic() - start
        )


def _require_preparable(spec: Spec, facts: ApplyFacts) -> None:
    """Raise an error if no config would make a sync safe."""
    errors: list[SturdisError] = [*preflight.check_pvc_not_terminating(spec, facts)]
    if takeover.is_pending(spec, facts):
        errors += [*takeover.check_bare_pod(spec, facts), *topology.check_adoptable(spec, facts)]
    if errors:
        raise errors[0]


def _pull_images(deployment: LiveDeployment, apply_plan: ApplyPlan) -> ApplyPlan:
    """Pull the images for a takeover, and add what could not be checked to the plan."""
    unchecked = image_pull.require_images(deployment.cluster, deployment.spec, apply_plan.old_node)
    return replace(
        apply_plan,
        warnings=(*apply_plan.warnings, *unchecked),
        unchecked=(*apply_plan.unchecked, *unchecked),
    )


def _prepare_takeover(
    spec: Spec, facts: ApplyFacts, steps: list[ApplyStep], warnings: list[str]
) -> None:
    """Add the step that labels the pod, and the instructions for the sync."""
    warnings += takeover.iter_warnings(spec, facts)
    label = plan.plan_label_step(spec, facts)
    # Those labels would remove the pod from a Service until the sync has replaced that.
    must_wait = bool(label) and takeover.has_selector_conflict(spec, facts)
    if label and not must_wait:
        steps.append(label)
    if must_wait or takeover.is_handwritten(spec, facts):
        next_steps = hand_over.takeover_steps(spec, facts.commands, needs_label=must_wait)
        warnings.append(
            "the sync will not complete on its own\n"
            f"after you push, follow these steps:\n{hand_over.format_numbered_steps(next_steps)}"
        )


def _default_rollout_timeout(spec: Spec) -> float:
    """Return the default rollout timeout, allowing for pods to be replaced one at a time."""
    per_pod = (
        liveness.compute_start_timeout(specs.maxmemory(spec)) + progress.STARTUP_MARGIN_SECONDS
    )
    return per_pod * len(metadata.pod_numbers(spec))


def _build_plan(deployment: LiveDeployment, *, adopt: bool, waits: bool) -> ApplyPlan:
    """Run the preflight checks and build the plan without changing anything."""
    spec = deployment.spec
    commands = deployment.cluster.commands
    rbac.require_supported_version(deployment.version())
    facts = deployment.add_topology_facts(deployment.look())
    rbac.require_permissions(
        deployment.missing(apply_facts.required_permissions(spec, facts)), commands
    )
    preflight.require_changeable(spec, facts, adopt=adopt)
    checks, suggestion = assessment.require_safe(deployment, facts, is_gitops=False)
    comparison = checks.comparison
    initial_steps = plan.plan_initial_steps(spec, deployment.objects, facts, adopt=adopt)
    steps = plan.append_pod_steps(
        spec, facts, [_dry_run_step(step, facts, deployment) for step in initial_steps]
    )
    steps = (*rewrite.plan_steps(spec, facts), *topology.order_steps(spec, facts, steps))
    if waits:
        steps = topology.avoid_double_failover(spec, facts, steps)
        steps = topology.add_image_pull_step(spec, facts, steps)
    rbac.require_permissions(deployment.missing(plan.get_extra_permissions(steps)), commands)
    missing = deployment.missing(apply_facts.optional_permissions(spec))
    warnings = (
        *comparison.unchecked,
        *get_access_warnings(spec),
        *topology.iter_warnings(spec, facts),
        *plan.policy_warnings(spec, facts),
        *takeover.iter_warnings(spec, facts),
        *rewrite.iter_warnings(spec, facts),
        *deployment.take_warnings(),
        *(f"reports may be incomplete without permission to {right}" for right in missing),
    )
    return ApplyPlan(
        commands=commands,
        steps=steps,
        warnings=warnings,
        downtime=topology.describe_downtime(spec, facts, steps),
        unchecked=comparison.unchecked,
        differences=comparison.differences,
        suggested_config=suggestion.lines,
        old_node=takeover.get_old_node(spec, facts),
        routed_services=checks.routed_services,
    )


def _dry_run_step(step: ApplyStep, facts: ApplyFacts, deployment: LiveDeployment) -> ApplyStep:
    """Dry-run a step and return it with the resulting changes."""
    if step.action not in plan.DRY_RUN_ACTIONS or step.manifest is None:
        return step
    existing = facts.find(step.ref)
    has_namespace = facts.namespace is not None
    try:
        result = deployment.dry_run(step, has_namespace=has_namespace)
    except ClusterError as error:
        fallback_step = plan.handle_dry_run_failure(
            step, existing, error, has_namespace=has_namespace
        )
        if fallback_step is None:
            raise
        return fallback_step
    return plan.merge_dry_run_result(step, existing, result)


def _wait_for_group(deployment: LiveDeployment) -> None:
    """Resume any suspended failover, and wait for the proxy that routes clients to the master."""
    spec = deployment.spec
    if metadata.is_replicated(spec):
        # A pod that was down at the time of the plan may still need it.
        deployment.resume_failover()
    if metadata.has_proxy(spec):
        deployment.wait_available(workload_ref(spec), on_every_node=False)  # a node may be down


def _wait_for_rollout(
    deployment: LiveDeployment, seconds: float, on_progress: Callable[[RolloutProgress], None]
) -> None:
    commands = deployment.cluster.commands

    def explain(state: DeploymentState) -> tuple[str, tuple[DeploymentProblem, ...]]:
        problems = find_problems(state, commands)
        if (
            not problems and deployment.spec.archive.store
        ):  # an empty server waits for the backup pod
            problem = archiver.inspect_archiver(deployment.cluster, deployment.spec).problem
            problems = (problem,) if problem else ()
        return progress.describe_stage(state), problems

    state = watch.wait(deployment.scenes(seconds), progress.is_available, explain, on_progress)
    if isinstance(state, RolloutProgress):
        raise state.timeout_error(
            "cluster.not_serving",
            f"statefulset/{deployment.spec.name} was applied, but is not ready after {seconds:g}s",
            f"check the pods, PVCs and events:\n  {commands.kubectl('get', 'pods,pvc,events')}",
        )
