"""Plans a volume expansion from the cluster's state, so a rerun completes an interrupted one.

    claim requests less         grow it
    volume has less             wait until it has grown
    template requests less      re-create the StatefulSet, whose pod keeps running
    pod without StatefulSet     re-create the one that it came from

Completed steps are skipped. The PVC is resized first, so that a storage failure is detected before
the StatefulSet is changed.
"""

import copy
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any

from sturdis.access.kubernetes import owners as kubernetes_owners
from sturdis.access.kubernetes.pod_problems import DeploymentState, Trouble, latest
from sturdis.access.kubernetes.progress import is_observed
from sturdis.access.kubernetes.rbac import Right
from sturdis.deploy.apply import plan, preflight
from sturdis.deploy.apply.facts import Facts
from sturdis.deploy.apply.plan import Action, Plan, Step
from sturdis.deploy.apply.takeover import VOLUME
from sturdis.deploy.gitops import tree
from sturdis.errors import ClusterError
from sturdis.model import manifests
from sturdis.model import spec as specs
from sturdis.model.commands import Commands
from sturdis.model.facts import Unseen
from sturdis.model.manifests import CLAIM, LAST_APPLIED, POD, STATEFUL_SET, Change, Manifest, Ref
from sturdis.model.render import metadata
from sturdis.model.render.downtime import restart_notice
from sturdis.model.spec import Spec
from sturdis.model.spec.file import SpecFile
from sturdis.text import units

ON_A_NODE = "FileSystemResizePending"
"""PVC condition set when the volume is expanded but its file system is not yet resized."""

AT_THE_STORAGE = "Resizing"
"""PVC condition set while the volume is being expanded."""


def asked_bytes(claim: Manifest) -> int:
    """Return the size that a PVC requests, in bytes."""
    return units.parse_bytes(claim["spec"]["resources"]["requests"]["storage"])


def actual_bytes(claim: Manifest) -> int:
    """Return a PVC's actual capacity in bytes; 0 if unknown."""
    capacity = (claim.get("status") or {}).get("capacity") or {}
    return units.parse_bytes(capacity.get("storage", "0"))


def claim_conditions(claim: Manifest) -> Mapping[str, Manifest]:
    """Return the PVC conditions whose status is True, keyed by type."""
    conditions = (claim.get("status") or {}).get("conditions") or ()
    return {
        condition["type"]: condition
        for condition in conditions
        if condition.get("status") == "True"
    }


def is_grown(claim: Manifest, pod: Manifest | None, wanted: int) -> bool:
    """Return whether a PVC has reached the desired size.

    If there is no pod, a pending file system resize counts as done, because it happens when the
    next pod starts.
    """
    waits_for_a_pod = pod is None and ON_A_NODE in claim_conditions(claim)
    return actual_bytes(claim) >= wanted or (asked_bytes(claim) >= wanted and waits_for_a_pod)


def template_size(stateful_set: Manifest) -> int:
    """Return the bytes that a StatefulSet's `data` claim template requests; 0 without one."""
    for template in stateful_set["spec"].get("volumeClaimTemplates") or ():
        if template["metadata"]["name"] == VOLUME:
            return asked_bytes(template)
    return 0


PATCH = "$patch"
"""The key that a ControllerRevision adds to its pod template."""


def grown_set(live: Manifest, wanted: int) -> Manifest:
    """Return a copy of a StatefulSet with a resized claim template, ready to apply.

    Args:
        live: The StatefulSet.
        wanted: Size of the volume, in bytes.
    """
    meta = live["metadata"]
    annotations = dict(meta.get("annotations") or {})
    annotations.pop(LAST_APPLIED, None)
    new_meta: Manifest = {"name": meta["name"], "namespace": meta["namespace"]}
    new_meta |= {"labels": meta["labels"]} if meta.get("labels") else {}
    new_meta |= {"annotations": annotations} if annotations else {}
    spec: Manifest = _without_nulls(copy.deepcopy(live["spec"]))
    if templates := spec.get("volumeClaimTemplates"):
        spec["volumeClaimTemplates"] = [_claim(template, wanted) for template in templates]
    return {"apiVersion": "apps/v1", "kind": "StatefulSet", "metadata": new_meta, "spec": spec}


def restored_set(rendered: Manifest, template: Manifest | None) -> Manifest:
    """Return the StatefulSet to create for a pod whose StatefulSet was deleted.

    Args:
        rendered: The StatefulSet of the spec.
        template: The template that the pod was created from; None: not known.
    """
    if template is None:
        return rendered
    pod_template = {key: value for key, value in _without_nulls(template).items() if key != PATCH}
    return rendered | {"spec": rendered["spec"] | {"template": pod_template}}


def other_changes(rendered: Manifest, made: Manifest) -> tuple[str, ...]:
    """Return the pod template fields that differ from the config and require `apply`.

    Args:
        rendered: The StatefulSet of the spec.
        made: The StatefulSet that is applied.
    """
    desired, current = rendered["spec"]["template"], made["spec"]["template"]
    return tuple(item.path for item in manifests.drift(desired, current, ("spec", "template")))


def _claim(template: Manifest, desired_size: int) -> Manifest:
    """Return a claim template's metadata and spec. The `data` template gets the wanted size."""
    meta, spec = template["metadata"], copy.deepcopy(template["spec"])
    if meta["name"] == VOLUME:
        spec["resources"]["requests"]["storage"] = units.canonical_bytes(desired_size)
    return {"metadata": meta, "spec": spec}


def _without_nulls(value: Any) -> Any:
    """Return a value without the nulls that the API server adds."""
    if isinstance(value, dict):
        return {key: _without_nulls(child) for key, child in value.items() if child is not None}
    if isinstance(value, list):
        return [_without_nulls(item) for item in value]
    return value


REQUEST = "spec.resources.requests.storage"


@dataclass(frozen=True)
class GrowPlan:
    """The plan of a volume expansion."""

    commands: Commands
    """Builds the command lines suggested in messages about this deployment."""
    size: str
    """The desired volume size."""
    claim: Step | None
    """The step that resizes the PVC; None if it already requests that size."""
    waits: bool
    """Whether the volume is still too small, so that `grow` must wait for it."""
    stateful_set: Step | None
    """The step that re-creates the StatefulSet; None if it is up to date or managed in Git."""
    keeper: str = ""
    """The GitOps tool or Helm release that must be given the new size; empty if none."""
    warnings: Sequence[str] = ()
    other_claims: Sequence[Step] = ()
    """The steps for the remaining PVCs when there are several servers."""
    downtime: str = ""
    """A description of how long writes will pause, or empty if no pod restarts."""
    helm_release: str = ""
    """The Helm release whose next upgrade must set the new size; empty if none, or under GitOps."""

    @property
    def resize_steps(self) -> Sequence[Step]:
        """The steps that resize PVCs."""
        return [*([self.claim] if self.claim else []), *self.other_claims]

    @property
    def mutating_steps(self) -> Sequence[Step]:
        """The steps that change the cluster."""
        return [*self.resize_steps, *([self.stateful_set] if self.stateful_set else [])]

    @property
    def is_done(self) -> bool:
        """Whether there is nothing left to change or wait for."""
        return not self.mutating_steps and not self.waits

    def build_resize_plan(self) -> Plan:
        """Return the steps to run before waiting for the volume to expand."""
        return Plan(self.commands, self.resize_steps)

    def build_recreate_plan(self) -> Plan:
        """Return the steps to run once the volume has expanded."""
        return Plan(self.commands, [self.stateful_set] if self.stateful_set else [])


def decide(
    spec: Spec, rendered: Manifest, facts: Facts, former: Manifest | Unseen | None
) -> GrowPlan:
    """Build the expansion plan. Call `refuse_growth` first.

    Args:
        spec: The deployment, with the wanted size.
        rendered: Its StatefulSet.
        facts: Its state in the cluster.
        former: The template of a pod whose StatefulSet is gone; None: not known.
    """
    claim, desired_size = facts.claim or {}, specs.storage_size(spec)
    release = _helm_release(spec, facts)
    manager = f"Helm, release {release}" if release else git_keeper_of(facts)
    step = None if manager else _stateful_set_step(spec, rendered, facts, former)
    return GrowPlan(
        commands=facts.commands,
        size=units.canonical_bytes(desired_size),
        claim=_claim_step(spec, claim) if asked_bytes(claim) < desired_size else None,
        waits=not is_grown(claim, facts.pod, desired_size),
        stateful_set=step,
        keeper="" if set_of(spec, facts) is not None and not _is_behind(spec, facts) else manager,
        warnings=tuple(_warnings(spec, rendered, facts, old_template=former, step=step)),
        downtime=_downtime(spec, former, step),
        helm_release=release,
    )


def _downtime(spec: Spec, old_template: Manifest | Unseen | None, step: Step | None) -> str:
    """Describe the expected downtime. Pods only restart if the old template is unknown."""
    if step is None or step.action is not Action.CREATE or isinstance(old_template, dict):
        return ""
    return f"if the config file differs from the running pod, {restart_notice(spec)}"


def with_members(spec: Spec, growth: GrowPlan, members: Sequence[Facts]) -> GrowPlan:
    """Extend the plan to cover the PVC of every server.

    Args:
        spec: The deployment, with the wanted size.
        growth: The plan for its StatefulSet.
        members: The facts of each server, with its own pod and claim. A missing claim is left out:
            the StatefulSet creates it.

    Raises:
        ClusterError: A claim cannot grow, or is larger than the spec.
    """
    desired_size = specs.storage_size(spec)
    claims = [(member.claim, member) for member in members if member.claim is not None]
    for claim, member in claims:
        if error := next(_claim_objections(spec, member, claim), None):
            raise error
    steps = [_claim_step(spec, claim) for claim, _ in claims if asked_bytes(claim) < desired_size]
    waits = not all(is_grown(claim, member.pod, desired_size) for claim, member in claims)
    return replace(growth, claim=next(iter(steps), None), other_claims=steps[1:], waits=waits)


def git_keeper_of(facts: Facts) -> str:
    """Return the GitOps tool that manages the deployment; empty if none is visible."""
    tools = (
        kubernetes_owners.git_keeper(manifest, facts.applications)
        for manifest in facts.live.values()
        if manifest
    )
    return next(filter(None, tools), "")


def _helm_release(spec: Spec, facts: Facts) -> str:
    """Return the Helm release of the deployment; empty if it has none, or is managed in Git."""
    # The Service stays while the StatefulSet is deleted for the upgrade.
    service = facts.live.get(Ref(manifests.SERVICE, metadata.headless_name(spec), spec.namespace))
    if service is None or service["spec"].get("selector") != metadata.selector(spec):
        return ""
    return "" if git_keeper_of(facts) else kubernetes_owners.helm_release(service)


def set_of(spec: Spec, facts: Facts) -> Manifest | None:
    """Return the deployment's live StatefulSet, or None if it does not exist."""
    return facts.stateful_set(spec)


def is_orphaned(spec: Spec, facts: Facts) -> bool:
    """Return whether the pod has no StatefulSet, as after an interrupted expansion."""
    return facts.pod is not None and set_of(spec, facts) is None


def rights(spec: Spec, growth: GrowPlan) -> list[Right]:
    """Return the permissions required to execute the plan."""
    namespace = spec.namespace
    needed = plan.rights(growth.mutating_steps)
    if growth.stateful_set is not None:
        needed += [Right(verb, STATEFUL_SET, namespace) for verb in ("create", "patch")]
    if not growth.is_done:
        needed += [Right("watch", kind, namespace) for kind in (CLAIM, STATEFUL_SET, POD)]
    return list(dict.fromkeys(needed))


def _claim_step(spec: Spec, claim: Manifest) -> Step:
    size = units.canonical_bytes(specs.storage_size(spec))
    uid = claim["metadata"]["uid"]
    changes = {"metadata": {"uid": uid}, "spec": {"resources": {"requests": {"storage": size}}}}
    before = units.canonical_bytes(asked_bytes(claim))
    ref = Ref(CLAIM, claim["metadata"]["name"], spec.namespace)
    return Step(
        action=Action.GROW,
        ref=ref,
        manifest=changes,
        uid=uid,
        changes=(Change(REQUEST, before, size),),
    )


def _stateful_set_step(
    spec: Spec, rendered: Manifest, facts: Facts, old_template: Manifest | Unseen | None
) -> Step | None:
    ref, live = Ref(STATEFUL_SET, spec.name, spec.namespace), set_of(spec, facts)
    if live is None:
        if facts.pod is None:
            return None
        template = old_template if isinstance(old_template, dict) else None
        note = "the pod has no StatefulSet, because an earlier run was interrupted"
        return Step(Action.CREATE, ref, restored_set(rendered, template), note=note)
    if not _is_behind(spec, facts) and not live["metadata"].get("deletionTimestamp"):
        return None
    desired_size, current = specs.storage_size(spec), template_size(live)
    changes = (
        Change(
            f"spec.volumeClaimTemplates[data].{REQUEST}",
            units.canonical_bytes(current),
            units.canonical_bytes(desired_size),
        ),
    )
    note = "its volume claim template cannot be changed; the pod keeps running"
    manifest = grown_set(live, desired_size)
    return Step(
        action=Action.RECREATE,
        ref=ref,
        manifest=manifest,
        uid=live["metadata"]["uid"],
        changes=changes,
        note=note,
    )


def _is_behind(spec: Spec, facts: Facts) -> bool:
    """Return whether the claim template's size differs from the configured size."""
    live = set_of(spec, facts)
    if live is None or spec.storage.existing_claim:
        return False
    return template_size(live) != specs.storage_size(spec)


def _warnings(
    spec: Spec,
    rendered: Manifest,
    facts: Facts,
    old_template: Manifest | Unseen | None,
    step: Step | None,
) -> Iterator[str]:
    if isinstance(facts.storage_class, Unseen):
        yield (
            f"cannot check whether StorageClass {manifests.class_of(facts.claim)} allows volume "
            "expansion: no permission to read it"
        )
    if step is None or step.manifest is None:
        if facts.pod is None and set_of(spec, facts) is None:
            yield (
                "the StatefulSet does not exist\n"
                "create it after the PVC has been expanded:\n"
                f"  {facts.commands.sturdis('apply')}"
            )
        return
    if step.action is Action.CREATE and not isinstance(old_template, dict):
        yield (
            "the running pod's template is unknown, so the pod will be replaced if it differs "
            "from the config file"
        )
        return
    if changed_paths := other_changes(rendered, step.manifest):
        suffix = f" and {len(changed_paths) - 1} more" if len(changed_paths) > 1 else ""
        summary = f"{changed_paths[0]}{suffix}"
        yield (
            f"the config file changes more than the volume size: {summary}\n"
            "apply the other changes afterwards:\n"
            f"  {facts.commands.sturdis('apply')}"
        )


FAILED = ("ControllerResizeError", "NodeResizeError")
"""PVC conditions that indicate a failed resize."""


def grown(scene: DeploymentState, wanted: int) -> bool:
    """Return whether the PVC has reached `wanted` bytes."""
    return scene.claim is not None and is_grown(scene.claim, scene.pod, wanted)


def growth_stage(scene: DeploymentState, wanted: int) -> str:
    """Briefly describe the progress of a resize to `wanted` bytes."""
    if scene.claim is None:
        return "the PVC does not exist"
    conditions, name = claim_conditions(scene.claim), scene.claim["metadata"]["name"]
    if ON_A_NODE in conditions:
        return "the volume is expanded, and the node is resizing the file system"
    if AT_THE_STORAGE in conditions:
        return "the storage driver is expanding the volume"
    actual, size = (units.canonical_bytes(item) for item in (actual_bytes(scene.claim), wanted))
    return f"PVC {name} is at {actual} of {size}"


def growth_troubles(scene: DeploymentState, commands: Commands) -> tuple[Trouble, ...]:
    """Return the problems reported by Kubernetes that block the PVC resize.

    Args:
        scene: The state of the deployment.
        commands: Builds the command lines that messages suggest for the deployment.
    """
    return () if scene.claim is None else tuple(_troubles(scene, scene.claim, commands))


def _troubles(state: DeploymentState, claim: Manifest, commands: Commands) -> Iterator[Trouble]:
    name = claim["metadata"]["name"]
    describe = f"inspect the PVC:\n  {commands.kubectl('describe', 'pvc', name)}"
    event = latest(state, claim, "VolumeResizeFailed")
    failed = [condition for kind, condition in claim_conditions(claim).items() if kind in FAILED]
    if event is not None or failed:
        message = event["message"] if event is not None else failed[0].get("message", "")
        yield Trouble(
            "growing", f"the storage driver failed to expand PVC {name}", message, describe
        )
        return
    node_event = latest(state, state.pod, "FileSystemResizeFailed", "VolumeResizeFailed")
    if node_event is not None:
        yield Trouble(
            "file system", f"resizing the file system of PVC {name} failed",
            node_event["message"], describe,
        )  # fmt: skip
    elif ON_A_NODE in claim_conditions(claim):
        pending = claim_conditions(claim)[ON_A_NODE].get("message", "")
        pod = name if state.pod is None else state.pod["metadata"]["name"]
        restart = commands.kubectl("delete", "pod", pod.removeprefix("data-"))
        yield Trouble(
            "file system",
            f"the file system of PVC {name} has not been resized yet",
            pending or "the volume is already expanded",
            (
                "wait for the resize. Some drivers only resize a volume when its pod restarts:\n"
                f"  {restart}"
            ),
        )
    elif AT_THE_STORAGE not in claim_conditions(claim):
        expanding = latest(state, claim, "ExternalExpanding")
        yield Trouble(
            "growing",
            f"the expansion of PVC {name} has not started",
            expanding["message"] if expanding is not None else "no resizer has reported anything",
            (
                f"check that the resizer for class {claim['spec'].get('storageClassName')} is "
                f"running, and read its log. Also {describe}"
            ),
        )


def is_taken_over(scene: DeploymentState) -> bool:
    """Return whether the StatefulSet has adopted the pod, or has no pod to adopt."""
    if scene.stateful_set is None or not is_observed(scene.stateful_set):
        return False
    if scene.pod is None:
        return True
    owners = scene.pod["metadata"].get("ownerReferences") or ()
    return any(owner["uid"] == scene.stateful_set["metadata"]["uid"] for owner in owners)


def refuse_growth(spec: Spec, facts: Facts) -> None:
    """Raise an error if the resize would fail, shrink the volume, or be reverted.

    Args:
        spec: The deployment, with the wanted size.
        facts: Its state in the cluster.

    Raises:
        ClusterError: A preflight check failed.
    """
    error = next(_objections(spec, facts), None)
    if error is not None:
        raise error


def _objections(spec: Spec, facts: Facts) -> Iterator[ClusterError]:
    claim = facts.claim
    if claim is None:
        yield ClusterError(
            "cluster.not_found",
            f"PVC {metadata.claim_name(spec)} does not exist",
            why=f"namespace {spec.namespace} has no PVC with that name",
            do="create the deployment, with the size in sturdis.yaml:\n"
            f"  {facts.commands.sturdis('apply')}",
        )
        return
    yield from _foreign_objects(spec, facts)
    yield from preflight.wrong_storage_class(spec, claim)
    yield from _claim_objections(spec, facts, claim)


def _claim_objections(spec: Spec, facts: Facts, claim: Manifest) -> Iterator[ClusterError]:
    if asked_bytes(claim) > specs.storage_size(spec):
        error = preflight.claim_too_large(spec, asked_bytes(claim))
        what = error.what.replace(metadata.claim_name(spec), claim["metadata"]["name"])
        yield ClusterError(error.code, what, why=error.why, do=error.do)
    if is_grown(claim, facts.pod, specs.storage_size(spec)):
        return
    yield from _unbound(facts, claim)
    if asked_bytes(claim) < specs.storage_size(spec):
        yield from _class_objections(spec, facts)


def _foreign_objects(spec: Spec, facts: Facts) -> Iterator[ClusterError]:
    live = set_of(spec, facts)
    if live is None:
        yield from preflight.foreign_pod(spec, facts)
    elif owner := kubernetes_owners.controller(live):
        yield ClusterError(
            "cluster.foreign",
            f"statefulset/{spec.name} belongs to {owner}",
            why="its controller would revert the change",
            do="change the size in the owner instead:\n"
            f"  {facts.commands.kubectl('edit', owner.lower())}",
        )
    elif not (
        git_keeper_of(facts) or _helm_release(spec, facts) or kubernetes_owners.is_ours(live)
    ):
        patch = preflight.grow_claim_command(spec, facts)
        yield preflight.applied_by_others(
            Ref(STATEFUL_SET, spec.name, spec.namespace),
            why="expanding the volume would re-create the StatefulSet",
            do="expand the PVC yourself:\n"
            f"  {patch}\n"
            "Then adopt the StatefulSet:\n"
            f"  {facts.adopt_command}",
        )


def _unbound(facts: Facts, claim: Manifest) -> Iterator[ClusterError]:
    name, phase = claim["metadata"]["name"], (claim.get("status") or {}).get("phase", "Pending")
    if phase != "Bound":
        describe = facts.commands.kubectl("describe", "pvc", name)
        yield ClusterError(
            "cluster.not_grown",
            f"PVC {name} is {phase}, so it has no volume yet",
            why="only a bound PVC can be expanded",
            do=f"check what it is waiting for:\n  {describe}",
        )


def _class_objections(spec: Spec, facts: Facts) -> Iterator[ClusterError]:
    storage_class, name = facts.storage_class, manifests.class_of(facts.claim)
    if storage_class is None:
        yield ClusterError(
            "cluster.storage_class",
            f"StorageClass {name} does not exist in this cluster",
            why="a volume can only be expanded if its StorageClass allows it",
            do=f"re-create StorageClass {name} with allowVolumeExpansion: true",
        )
    elif isinstance(storage_class, dict) and not storage_class.get("allowVolumeExpansion"):
        driver = storage_class.get("provisioner", "its driver")
        allow = ("patch", "storageclass", name, "-p", '{"allowVolumeExpansion":true}')
        patch = facts.commands.kubectl(*allow, namespace="")
        yield ClusterError(
            "cluster.not_grown",
            f"StorageClass {name} does not allow volume expansion",
            why="allowVolumeExpansion: true is not set",
            do=f"if {driver} supports expansion, enable it:\n"
            f"  {patch}\n"
            "Otherwise, move the jobs to a new deployment with a "
            f"{units.canonical_bytes(specs.storage_size(spec))} volume",
        )


def files(file: SpecFile, environment: str | None) -> tuple[str, ...]:
    """Return the rendered file that holds a deployment's volume size, and the checksum file.

    Args:
        file: The whole spec.
        environment: Which deployment; None: the base.

    Raises:
        UsageError: `usage`: there is no such environment.
    """
    base, spec = file.base.spec, file.get_deployment(environment).spec
    inherits = specs.storage_size(spec) == specs.storage_size(base)
    folder = f"{tree.APPS}/{base.name}"
    size_file = "base/statefulset.yaml"
    if environment is not None and not inherits:
        size_file = f"overlays/{environment}/statefulset.patch.yaml"
    return (f"{folder}/{size_file}", tree.sums_path(file))
