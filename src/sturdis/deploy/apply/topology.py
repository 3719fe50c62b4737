"""Validate and plan a change of `topology`. See docs/move-or-scale.md."""

from collections.abc import Iterator, Sequence
from dataclasses import replace

from msgspec import structs

from sturdis.access.kubernetes import owners, placement
from sturdis.access.kubernetes.pod_problems import container_statuses
from sturdis.deploy.apply import members
from sturdis.deploy.apply.facts import ApplyFacts
from sturdis.deploy.apply.members import HandoverAction
from sturdis.deploy.apply.plan import Action, ApplyStep
from sturdis.errors import ClusterError, SpecError, SturdisError
from sturdis.model import manifests
from sturdis.model.manifests import (
    CONFIG_MAP,
    DEPLOYMENT,
    POD,
    SERVICE,
    STATEFUL_SET,
    Manifest,
    Ref,
)
from sturdis.model.render import (
    downtime,
    hand_over,
    metadata,
    network,
    objects,
    plain,
    pod_scripts,
    workload,
)
from sturdis.model.render.proxy import workload_ref
from sturdis.model.spec import Access, Spec
from sturdis.model.spec.proxy import Proxy

_PAUSE_ANNOTATION = "argocd.argoproj.io/skip-reconcile"
"""Pauses an Application. Unlike an edit to its sync policy, a parent Application keeps it."""


def list_sentinel_only_refs(spec: Spec) -> list[Ref]:
    """Return references to the objects that only exist in a Sentinel deployment."""
    single = Spec(name=spec.name, namespace=spec.namespace, access=Access(network_policy=True))
    group = structs.replace(single, topology="sentinel")
    shared = set(map(manifests.get_ref, objects.deployment(single).values()))
    refs = map(manifests.get_ref, objects.deployment(group).values())
    daemon_set = workload_ref(structs.replace(group, proxy=Proxy(every_node=True)))
    return [*(ref for ref in refs if ref not in shared), daemon_set]


def is_scale_out(spec: Spec, facts: ApplyFacts) -> bool:
    """Return whether the config scales a single server out to a Sentinel group."""
    live = facts.stateful_set(spec)
    return live is not None and metadata.is_replicated(spec) and not hand_over.has_sentinels(live)


def is_scale_in(spec: Spec, facts: ApplyFacts) -> bool:
    """Return whether the config scales a Sentinel group in to a single server."""
    live = facts.stateful_set(spec)
    return live is not None and not metadata.is_replicated(spec) and hand_over.has_sentinels(live)


def is_changed(spec: Spec, facts: ApplyFacts) -> bool:
    """Return whether the configured topology differs from the live StatefulSet's."""
    return is_scale_out(spec, facts) or is_scale_in(spec, facts)


def check_adoptable(spec: Spec, facts: ApplyFacts) -> Iterator[SpecError]:
    """Yield an error when adopting a StatefulSet if it or the config uses Sentinel."""
    live = facts.stateful_set(spec)
    if live is None or owners.is_managed_by_sturdis(live):
        return
    if hand_over.has_sentinels(live):
        yield _topology_error(
            spec,
            "it runs its own sentinels, and any of its servers may have the newest jobs",
            "deploy under another name in sturdis.yaml, then move the jobs (see docs/migrate.md)",
        )
    elif metadata.is_replicated(spec):
        yield _topology_error(
            spec,
            "it was not created by `sturdis apply`",
            (
                "adopt it with topology: single first, and change the topology afterwards:\n"
                f"  {facts.adopt_command}"
            ),
        )


def check_topology_change(spec: Spec, facts: ApplyFacts) -> Iterator[SturdisError]:
    """Yield the errors that currently prevent a topology change."""
    live = facts.stateful_set(spec)
    if live is None or not is_changed(spec, facts):
        return
    if metadata.is_plain(spec) or not workload.has_start_script(live):
        yield _topology_error(
            spec, plain.UNSAFE_TOPOLOGY_CHANGE_MESSAGE, plain.TOPOLOGY_CHANGE_ADVICE
        )
    if spec.storage.existing_claim or not live["spec"].get("volumeClaimTemplates"):
        yield _topology_error(
            spec,
            f"with storage.existingClaim, {metadata.pod_name(spec)} would get a different volume",
            "deploy under another name in sturdis.yaml, then move the jobs (see docs/migrate.md)",
        )
    if is_scale_in(spec, facts):
        yield from _check_scale_in(spec, facts)
    elif not _is_stuck_after_scale_in(
        facts.pod
    ):  # if it does, going back to three servers is the fix
        yield from _check_scale_out(spec, facts, live)


def ensure_can_prepare(spec: Spec, facts: ApplyFacts) -> None:
    """Raise an error if the running servers cannot be prepared for the new topology.

    Raises:
        ClusterError: The deployment does not exist or is not ready for the change.
        SpecError: `spec.topology`.
    """
    if facts.stateful_set(spec) is None and facts.pod is None:
        raise ClusterError(
            "cluster.not_found",
            f"statefulset/{spec.name} does not exist in namespace {spec.namespace}",
            why="--prepare only works on a running deployment",
            do="select the deployment's cluster with --context, and its environment with --env",
        )
    if error := next(check_topology_change(spec, facts), None):
        raise error


def _check_scale_in(spec: Spec, facts: ApplyFacts) -> Iterator[ClusterError]:
    move = members.plan_next_step(facts.members)
    if move.verb is HandoverAction.BLOCKED:
        yield ClusterError(
            "cluster.not_serving",
            f"cannot make {metadata.pod_name(spec)} the only server right now",
            why=move.why,
            do="wait until all pods are ready, then run this command again:\n"
            f"  {facts.commands.kubectl('get', 'pods')}\n"
            "To find out why a pod is not ready, set topology: sentinel in sturdis.yaml and "
            "run:\n"
            f"  {facts.commands.sturdis('doctor')}",
        )


def _check_scale_out(spec: Spec, facts: ApplyFacts, live: Manifest) -> Iterator[SturdisError]:
    commands = facts.commands
    first = metadata.pod_name(spec)
    secret = objects.ensure_sentinel_password(spec).access.password_secret
    if hand_over.get_password_secret(live) != secret or facts.logins:
        yield _topology_error(
            spec,
            (
                f"the new servers log in with the passwords in secret/{secret}, which {first} does "
                "not use"
            ),
            (
                f"first deploy topology: single with access: {{passwordSecret: {secret}}}:\n"
                f"  {commands.sturdis('apply')}\n"
                "Change the topology once all clients have the password"
            ),
        )
    if facts.has_archiver:
        yield _topology_error(
            spec,
            f"deployment/{pod_scripts.archive_name(spec)} is still replicating from the server, "
            "and the sentinels would mistake it for a replica",
            _suggest_stopping_backup(spec, facts, live),
        )
    if facts.pod and manifests.is_ready(facts.pod):
        return
    if facts.earlier_claims:
        yield ClusterError(
            "cluster.not_serving",
            f"pod/{first} is not ready, and {facts.earlier_claims[0].name} contains older data",
            why="the new replicas must connect to a running server to detect that their volumes "
            "are out of date",
            do="fix the pod first. To find the cause, set topology: single and run:\n"
            f"  {commands.sturdis('doctor')}",
        )
    else:
        yield ClusterError(
            "cluster.not_serving",
            f"pod/{first} is not ready, so the change to Sentinel could not finish",
            why="the two new servers must copy its data before the rollout replaces that pod",
            do="fix the pod first. To find the cause, set topology: single and run:\n"
            f"  {commands.sturdis('doctor')}",
        )


def _suggest_stopping_backup(spec: Spec, facts: ApplyFacts, live: Manifest) -> str:
    """Return steps that stop the backup process, and keep a GitOps tool from restarting it."""
    commands = facts.commands
    delete = commands.kubectl("delete", f"deployment/{pod_scripts.archive_name(spec)}")
    prepare = commands.sturdis("apply", "--prepare")
    until = "until the new topology is deployed" if spec.archive.store else "from then on"
    risk = f"The existing backup is kept, but new jobs are not backed up {until}"
    if not owners.detect_gitops_tool(live, facts.applications):
        return f"delete that Deployment. {risk}:\n  {delete}"
    application = owners.find_argocd_application(live, facts.applications)
    if application is not None:
        # The tracking ID has NAMESPACE_NAME for an Application outside Argo CD's namespace.
        namespace, _, name = application.rpartition("_")
        annotate = commands.kubectl(
            "annotate", "--overwrite", "application", name or spec.name,
            namespace=namespace or spec.gitops.application_namespace,
        )  # fmt: skip
        pause = f"{annotate} {_PAUSE_ANNOTATION}=true"
        # Without a refresh, Argo CD could sync the previous commit from its cache.
        resume = f"{annotate} {_PAUSE_ANNOTATION}- argocd.argoproj.io/refresh=normal"
        steps = [
            f"pause Argo CD, which would recreate the Deployment:\n  {pause}",
            f"delete the Deployment:\n  {delete}",
            f"prepare the server again:\n  {prepare}",
            "commit and push the rendered change",
            f"resume Argo CD, even if you cancel the change:\n  {resume}",
        ]
    else:
        steps = [
            "in sturdis.yaml, undo the topology change and remove `archive`",
            "render, commit and push. Redis restarts, and no longer restores a lost volume",
            f"after the sync, delete the Deployment if it remains:\n  {delete} --ignore-not-found",
            f"put both settings back, render, and prepare the server again:\n  {prepare}",
            "commit and push the rendered change",
        ]
    return f"stop the backup process first. {risk}.\n{hand_over.format_numbered_steps(steps)}"


def _is_stuck_after_scale_in(pod: Manifest | None) -> bool:
    """Return whether a pod fails to start because it was scaled in without a handover."""
    if pod is None or manifests.is_ready(pod):
        return False
    terminations = (
        (status.get(state) or {}).get("terminated") or {}
        for status in container_statuses(pod)
        for state in ("state", "lastState")
    )
    return any(
        hand_over.MEMBER_VOLUME_MESSAGE in termination.get("message", "")
        for termination in terminations
    )


def _topology_error(spec: Spec, why: str, advice: str) -> SpecError:
    what = f"cannot change statefulset/{spec.name} to topology: {spec.topology}"
    return SpecError("spec.topology", what, why=why, do=advice)


def plan_server_steps(spec: Spec, facts: ApplyFacts) -> Iterator[ApplyStep]:
    """Yield any handover or resume-failover step that must run before objects are changed."""
    first = Ref(POD, metadata.pod_name(spec), spec.namespace)
    if (
        is_scale_in(spec, facts)
        and members.plan_next_step(facts.members).verb is not HandoverAction.DONE
    ):
        master = next(
            (member.name for member in facts.members if member.role == "master"), first.name
        )
        role = "stays master" if master == first.name else f"takes over from {master} as master"
        yield ApplyStep(Action.HAND_OVER, first, note=f"this pod {role}, and failover is suspended")
    elif metadata.is_replicated(spec) and any(member.is_suspended for member in facts.members):
        yield ApplyStep(Action.RESUME, first, note="failover was suspended for topology: single")


def order_steps(spec: Spec, facts: ApplyFacts, steps: Sequence[ApplyStep]) -> tuple[ApplyStep, ...]:
    """Add the steps required for a topology change, and order all steps safely.

    The clients' Service never routes to a replica, even if `apply` is interrupted between steps.
    """
    ordered = list(steps)
    clients = Ref(SERVICE, spec.name, spec.namespace)
    stateful_set = Ref(STATEFUL_SET, spec.name, spec.namespace)
    if is_changed(spec, facts):
        # A restarted container would read the new scripts, which only work in the new pod.
        _move_step(
            ordered, Ref(CONFIG_MAP, workload.config_map_name(spec), spec.namespace), stateful_set
        )
    if is_scale_in(spec, facts):
        _move_step(ordered, clients, stateful_set, after=True)
    for index, step in enumerate(tuple(ordered)):
        is_rerouted = _has_changes_under(step, "spec.selector", "spec.internalTrafficPolicy")
        if step.ref == clients and metadata.has_proxy(spec) and is_rerouted:
            proxy = workload_ref(spec)
            ordered.insert(
                index, ApplyStep(Action.AWAIT, proxy, note="before clients are sent to it")
            )
    return (
        *plan_server_steps(spec, facts),
        *ordered,
        *_plan_removal_steps(facts),
        *_plan_pvc_steps(spec, facts),
    )


def add_image_pull_step(
    spec: Spec, facts: ApplyFacts, steps: Sequence[ApplyStep]
) -> tuple[ApplyStep, ...]:
    """Reorder the steps so that the archiver's image is pulled before a new server is created.

    An empty server waits for the archiver, so a wrong image would leave it hanging.
    """
    ordered = list(steps)
    stateful_set = Ref(STATEFUL_SET, spec.name, spec.namespace)
    is_new = any(step.ref == stateful_set and step.action is Action.CREATE for step in steps)
    if is_new and spec.archive.store and facts.claim is None:  # only an empty server waits for it
        archiver = Ref(DEPLOYMENT, pod_scripts.archive_name(spec), spec.namespace)
        _move_step(ordered, archiver, stateful_set)
        wait_step = ApplyStep(Action.AWAIT, archiver, note="until its image is pulled")
        ordered.insert([step.ref for step in ordered].index(stateful_set), wait_step)
    return tuple(ordered)


def avoid_double_failover(
    spec: Spec, facts: ApplyFacts, steps: Sequence[ApplyStep]
) -> tuple[ApplyStep, ...]:
    """Add steps that avoid a second failover in a rollout when the last pod is master.

    Kubernetes replaces the last pod first. The first pod would become master and then fail over
    again when it is replaced. To avoid this, the rollout is delayed until the first pod has been
    replaced.
    """
    pod = facts.pod
    roles = [member.role for member in facts.members]
    if pod is None or roles != ["slave", "slave", "master"]:
        return tuple(steps)
    if not (manifests.is_ready(pod) and hand_over.has_pre_stop_hook(pod)):
        return tuple(steps)
    # The replaced pod starts with the new passwords, so its peers must already accept them.
    ordered = [step for step in steps if step.action is Action.ADMIT]
    other_steps = [step for step in steps if step.action is not Action.ADMIT]
    for step in other_steps:
        triggers_rollout = step.ref.kind == STATEFUL_SET and _has_changes_under(
            step, "spec.template"
        )
        if triggers_rollout and step.action is Action.CHANGE and not is_changed(spec, facts):
            desired = step.manifest or {}
            paused_manifest = desired | {
                "spec": desired["spec"] | {"updateStrategy": {"type": "OnDelete"}}
            }
            first = Ref(POD, metadata.pod_name(spec), spec.namespace)
            note = "replaced first, so that the master changes only once"
            ordered += [
                replace(step, manifest=paused_manifest, note="the rollout is paused"),
                ApplyStep(Action.REPLACE, first, uid=pod["metadata"]["uid"], note=note),
                ApplyStep(Action.AWAIT, step.ref, note=f"until {first.name} is ready"),
                replace(step, changes=(), note="the rollout continues"),
            ]
        else:
            ordered.append(step)
    is_paused = len(ordered) > len(steps)
    return tuple(ordered if is_paused else steps)


def _move_step(steps: list[ApplyStep], ref: Ref, anchor: Ref, *, after: bool = False) -> None:
    moved = steps.pop([step.ref for step in steps].index(ref))
    steps.insert([step.ref for step in steps].index(anchor) + after, moved)


def _has_changes_under(step: ApplyStep, *paths: str) -> bool:
    return step.is_change and any(change.path.startswith(paths) for change in step.changes)


def _plan_removal_steps(facts: ApplyFacts) -> Iterator[ApplyStep]:
    for ref, live in reversed(list(facts.leftovers.items())):
        if owners.is_managed_by_sturdis(live):
            uid = live["metadata"]["uid"]
            yield ApplyStep(Action.REMOVE, ref, uid=uid, note="no longer in the config file")


def _plan_pvc_steps(spec: Spec, facts: ApplyFacts) -> Iterator[ApplyStep]:
    note = "its data is out of date, so it is set aside and the server syncs from the master"
    if is_scale_in(spec, facts):
        note = "no longer used; you can delete it"
    if is_changed(spec, facts):
        yield from (ApplyStep(Action.KEEP, ref, note=note) for ref in facts.earlier_claims)


def iter_warnings(spec: Spec, facts: ApplyFacts) -> Iterator[str]:
    """Yield warnings about profile or topology changes, or a quorum of pods on one node."""
    live = facts.stateful_set(spec)
    if live is not None and workload.has_start_script(live) and metadata.is_plain(spec):
        yield plain.SCRIPT_REMOVED_WARNING
    if placement_warning := placement.check_quorum_placement(facts.nodes, facts.commands):
        yield "\n".join(placement_warning)
    if is_scale_in(spec, facts):
        yield hand_over.sentinel_clients_warning(spec)
    elif is_scale_out(spec, facts) and not metadata.has_proxy(spec):
        yield hand_over.plain_clients_warning(spec)
    elif is_scale_out(spec, facts) and (notice := network.get_node_failure_advice(spec)):
        yield notice


def describe_downtime(spec: Spec, facts: ApplyFacts, steps: Sequence[ApplyStep]) -> str:
    """Describe the expected write downtime, or return an empty string if there is none."""
    notices = []
    if any(step.action is Action.HAND_OVER for step in steps) and facts.members[0].role != "master":
        notices.append(downtime.switchover_notice(spec))
    updated_refs = {step.ref for step in steps if _has_changes_under(step, "spec.template")}
    is_replaced = Ref(STATEFUL_SET, spec.name, spec.namespace) in updated_refs or any(
        step.action is Action.REPLACE
        or (step.action is Action.CREATE and _will_adopt_pod(step, facts))
        for step in steps
    )
    if is_replaced and is_scale_out(spec, facts):
        notices.append(downtime.scale_out_notice(spec))
    elif is_replaced:
        hands_over = facts.pod is not None and hand_over.has_pre_stop_hook(facts.pod)
        notices.append(downtime.restart_notice(spec, hands_over=hands_over))
    elif workload_ref(spec) in updated_refs or _is_proxy_replaced(spec, steps):
        notices.append(downtime.PROXY_NOTICE)
    return ". Then ".join(notices)


def _is_proxy_replaced(spec: Spec, steps: Sequence[ApplyStep]) -> bool:
    """Return whether the proxy switches between a Deployment and a DaemonSet."""
    proxy_steps = [step for step in steps if step.ref.name == metadata.proxy_name(spec)]
    removed = {step.ref.kind for step in proxy_steps if step.action is Action.REMOVE}
    return metadata.has_proxy(spec) and bool(removed & {manifests.DEPLOYMENT, manifests.DAEMON_SET})


def _will_adopt_pod(step: ApplyStep, facts: ApplyFacts) -> bool:
    """Return whether a step applies to a StatefulSet that will adopt an existing pod."""
    return step.ref.kind == STATEFUL_SET and facts.pod is not None
