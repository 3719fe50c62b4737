"""Plan a volume expansion from the cluster state, so interrupted runs can be resumed.

- If the PVC request is too small, increase it.
- If the volume is too small, wait for the resize.
- If the claim template is too small, recreate the StatefulSet, keeping its pod.
- If the pod has no StatefulSet, recreate the original one.

Completed steps are skipped. The PVC is resized first, so that a storage failure is detected before
the StatefulSet is changed.
"""

import copy
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any

from sturdis.access.kubernetes import owners as kubernetes_owners
from sturdis.access.kubernetes.rbac import Permission
from sturdis.deploy.apply import plan, preflight
from sturdis.deploy.apply.facts import ApplyFacts
from sturdis.deploy.apply.plan import Action, ApplyPlan, ApplyStep
from sturdis.deploy.apply.takeover import DATA_VOLUME_NAME
from sturdis.deploy.gitops import tree
from sturdis.errors import ClusterError
from sturdis.model import manifests
from sturdis.model import spec as specs
from sturdis.model.commands import Commands
from sturdis.model.facts import Unavailable
from sturdis.model.manifests import (
    CLAIM,
    LAST_APPLIED,
    POD,
    STATEFUL_SET,
    FieldChange,
    Manifest,
    Ref,
)
from sturdis.model.render import metadata, objects
from sturdis.model.render.downtime import restart_notice
from sturdis.model.spec import Spec
from sturdis.model.spec.file import SpecFile
from sturdis.text import units

FS_RESIZE_PENDING_CONDITION = "FileSystemResizePending"
"""PVC condition set when the volume is expanded but its file system is not yet resized."""

RESIZING_CONDITION = "Resizing"
"""PVC condition set while the volume is being expanded."""


def get_requested_bytes(claim: Manifest) -> int:
    """Return the size that a PVC requests, in bytes."""
    return units.parse_live_bytes(claim["spec"]["resources"]["requests"]["storage"])


def get_capacity_bytes(claim: Manifest) -> int:
    """Return a PVC's actual capacity in bytes, or 0 if unknown."""
    capacity = (claim.get("status") or {}).get("capacity") or {}
    return units.parse_live_bytes(capacity.get("storage", "0"))


def get_active_conditions(claim: Manifest) -> Mapping[str, Manifest]:
    """Return the PVC conditions whose status is True, keyed by type."""
    conditions = (claim.get("status") or {}).get("conditions") or ()
    return {
        condition["type"]: condition
        for condition in conditions
        if condition.get("status") == "True"
    }


def is_expanded(claim: Manifest, pod: Manifest | None, wanted: int) -> bool:
    """Return whether a PVC has reached the desired size.

    If there is no pod, a pending file system resize counts as done, because it happens when the
    next pod starts.
    """
    waits_for_a_pod = pod is None and FS_RESIZE_PENDING_CONDITION in get_active_conditions(claim)
    return get_capacity_bytes(claim) >= wanted or (
        get_requested_bytes(claim) >= wanted and waits_for_a_pod
    )


def get_template_size(stateful_set: Manifest) -> int:
    """Return the size in bytes of a StatefulSet's `data` claim template, or 0 if missing."""
    for template in stateful_set["spec"].get("volumeClaimTemplates") or ():
        if template["metadata"]["name"] == DATA_VOLUME_NAME:
            return get_requested_bytes(template)
    return 0


PATCH_DIRECTIVE_KEY = "$patch"
"""The key that a ControllerRevision adds to its pod template."""


def build_resized_stateful_set(live: Manifest, wanted: int) -> Manifest:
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
    spec: Manifest = _strip_nulls(copy.deepcopy(live["spec"]))
    if templates := spec.get("volumeClaimTemplates"):
        spec["volumeClaimTemplates"] = [
            _resize_claim_template(template, wanted) for template in templates
        ]
    return {"apiVersion": "apps/v1", "kind": "StatefulSet", "metadata": new_meta, "spec": spec}


def rebuild_stateful_set(rendered: Manifest, template: Manifest | None) -> Manifest:
    """Return the StatefulSet to create for a pod whose StatefulSet was deleted.

    Args:
        rendered: The StatefulSet rendered from the config.
        template: The template that the pod was created from, or None if unknown.
    """
    if template is None:
        return rendered
    pod_template = {
        key: value for key, value in _strip_nulls(template).items() if key != PATCH_DIRECTIVE_KEY
    }
    return rendered | {"spec": rendered["spec"] | {"template": pod_template}}


def find_pod_template_changes(rendered: Manifest, made: Manifest) -> tuple[str, ...]:
    """Return the pod template fields that differ from the config and require `apply`.

    Args:
        rendered: The StatefulSet rendered from the config.
        made: The StatefulSet being applied.
    """
    desired = rendered["spec"]["template"]
    current = made["spec"]["template"]
    return tuple(item.path for item in manifests.find_drift(desired, current, ("spec", "template")))


def _resize_claim_template(template: Manifest, desired_size: int) -> Manifest:
    """Copy a claim template's metadata and spec, resizing it if it is the `data` template."""
    meta = template["metadata"]
    spec = copy.deepcopy(template["spec"])
    if meta["name"] == DATA_VOLUME_NAME:
        spec["resources"]["requests"]["storage"] = units.canonical_bytes(desired_size)
    return {"metadata": meta, "spec": spec}


def _strip_nulls(value: Any) -> Any:
    """Recursively remove null fields added by the API server."""
    if isinstance(value, dict):
        return {key: _strip_nulls(child) for key, child in value.items() if child is not None}
    if isinstance(value, list):
        return [_strip_nulls(item) for item in value]
    return value


STORAGE_REQUEST_PATH = "spec.resources.requests.storage"


@dataclass(frozen=True)
class GrowPlan:
    """A volume expansion plan."""

    commands: Commands
    """Builds the command lines suggested in messages about this deployment."""
    size: str
    """The desired volume size."""
    claim: ApplyStep | None
    """The PVC resize step, or None if the PVC already requests the desired size."""
    waits: bool
    """Whether `grow` needs to wait for the volume to reach the desired size."""
    stateful_set: ApplyStep | None
    """The step that recreates the StatefulSet, or None if it is up to date or managed in Git."""
    keeper: str = ""
    """The GitOps tool or Helm release that needs the new size, if any."""
    warnings: Sequence[str] = ()
    other_claims: Sequence[ApplyStep] = ()
    """The steps for the remaining PVCs when there are several servers."""
    downtime: str = ""
    """A description of how long writes will pause, or empty if no pod restarts."""
    helm_release: str = ""
    """The Helm release to upgrade with the new size. Empty if there is none or GitOps is used."""

    @property
    def resize_steps(self) -> Sequence[ApplyStep]:
        """The steps that resize PVCs."""
        return [*([self.claim] if self.claim else []), *self.other_claims]

    @property
    def mutating_steps(self) -> Sequence[ApplyStep]:
        """The steps that change the cluster."""
        return [*self.resize_steps, *([self.stateful_set] if self.stateful_set else [])]

    @property
    def is_done(self) -> bool:
        """Whether there is nothing left to change or wait for."""
        return not self.mutating_steps and not self.waits

    def build_resize_plan(self) -> ApplyPlan:
        """Return the steps to run before waiting for the volume to expand."""
        return ApplyPlan(self.commands, self.resize_steps)

    def build_recreate_plan(self) -> ApplyPlan:
        """Return the steps to run once the volume has expanded."""
        return ApplyPlan(self.commands, [self.stateful_set] if self.stateful_set else [])


def plan_expansion(
    spec: Spec, rendered: Manifest, facts: ApplyFacts, former: Manifest | Unavailable | None
) -> GrowPlan:
    """Build the expansion plan. Call `ensure_expandable` first.

    Args:
        spec: The deployment config, with the desired size.
        rendered: The StatefulSet rendered from the config.
        facts: The current cluster state.
        former: The orphaned pod's template, or None if unknown.
    """
    claim = facts.claim or {}
    desired_size = specs.storage_size(spec)
    release = _find_helm_release(spec, facts)
    manager = f"Helm, release {release}" if release else find_gitops_tool(facts)
    step = None if manager else _plan_stateful_set_step(spec, rendered, facts, former)
    return GrowPlan(
        commands=facts.commands,
        size=units.canonical_bytes(desired_size),
        claim=_plan_resize_step(spec, claim) if get_requested_bytes(claim) < desired_size else None,
        waits=not is_expanded(claim, facts.pod, desired_size),
        stateful_set=step,
        keeper=""
        if get_stateful_set(spec, facts) is not None and not _is_template_outdated(spec, facts)
        else manager,
        warnings=tuple(_iter_warnings(spec, rendered, facts, old_template=former, step=step)),
        downtime=_describe_downtime(spec, former, step),
        helm_release=release,
    )


def _describe_downtime(
    spec: Spec, old_template: Manifest | Unavailable | None, step: ApplyStep | None
) -> str:
    """Describe the expected downtime. Pods only restart if the old template is unknown."""
    if step is None or step.action is not Action.CREATE or isinstance(old_template, dict):
        return ""
    return f"if the config file differs from the running pod, {restart_notice(spec)}"


def add_member_claims(spec: Spec, growth: GrowPlan, members: Sequence[ApplyFacts]) -> GrowPlan:
    """Extend the plan to cover the PVC of every server.

    Args:
        spec: The deployment config, with the desired size.
        growth: The plan for the StatefulSet.
        members: Each server's state, including its pod and PVC. Missing PVCs are
            skipped because the StatefulSet creates them.

    Raises:
        ClusterError: A PVC cannot be expanded, or exceeds the configured size.
    """
    desired_size = specs.storage_size(spec)
    claims = [(member.claim, member) for member in members if member.claim is not None]
    for claim, member in claims:
        if error := next(_check_pvc(spec, member, claim), None):
            raise error
    steps = [
        _plan_resize_step(spec, claim)
        for claim, _ in claims
        if get_requested_bytes(claim) < desired_size
    ]
    waits = not all(is_expanded(claim, member.pod, desired_size) for claim, member in claims)
    return replace(growth, claim=next(iter(steps), None), other_claims=steps[1:], waits=waits)


def refresh_stateful_set_step(spec: Spec, growth: GrowPlan, facts: ApplyFacts) -> GrowPlan:
    """Return the plan with a new copy of the StatefulSet, which may have been edited meanwhile.

    The older copy would revert a new image or replica count, and restart the pod.
    """
    step = growth.stateful_set
    live = get_stateful_set(spec, facts)
    if step is None or live is None or live["metadata"]["uid"] != step.uid:
        return growth
    manifest = build_resized_stateful_set(live, specs.storage_size(spec))
    return replace(growth, stateful_set=replace(step, manifest=manifest))


def find_gitops_tool(facts: ApplyFacts) -> str:
    """Return the GitOps tool managing the deployment, or an empty string if none is found."""
    tools = (
        kubernetes_owners.detect_gitops_tool(manifest, facts.applications)
        for manifest in facts.live.values()
        if manifest
    )
    return next(filter(None, tools), "")


def _find_helm_release(spec: Spec, facts: ApplyFacts) -> str:
    """Return the Helm release name, or an empty string if there is none or GitOps is used."""
    # The Service stays while the StatefulSet is deleted for the upgrade.
    service = facts.live.get(Ref(manifests.SERVICE, metadata.headless_name(spec), spec.namespace))
    if service is None or not objects.is_labeled_for_helm(service):
        return ""
    return "" if find_gitops_tool(facts) else kubernetes_owners.get_helm_release(service)


def get_stateful_set(spec: Spec, facts: ApplyFacts) -> Manifest | None:
    """Return the deployment's live StatefulSet, or None if it does not exist."""
    return facts.stateful_set(spec)


def is_orphaned(spec: Spec, facts: ApplyFacts) -> bool:
    """Return whether the pod has no StatefulSet, as after an interrupted expansion."""
    return facts.pod is not None and get_stateful_set(spec, facts) is None


def required_permissions(spec: Spec, growth: GrowPlan) -> list[Permission]:
    """Return the permissions required to execute the plan."""
    namespace = spec.namespace
    needed = plan.get_extra_permissions(growth.mutating_steps)
    if growth.stateful_set is not None:
        needed += [Permission(verb, STATEFUL_SET, namespace) for verb in ("create", "patch")]
    if not growth.is_done:
        needed += [Permission("watch", kind, namespace) for kind in (CLAIM, STATEFUL_SET, POD)]
    return list(dict.fromkeys(needed))


def _plan_resize_step(spec: Spec, claim: Manifest) -> ApplyStep:
    size = units.canonical_bytes(specs.storage_size(spec))
    uid = claim["metadata"]["uid"]
    changes = {"metadata": {"uid": uid}, "spec": {"resources": {"requests": {"storage": size}}}}
    before = units.canonical_bytes(get_requested_bytes(claim))
    ref = Ref(CLAIM, claim["metadata"]["name"], spec.namespace)
    return ApplyStep(
        action=Action.GROW,
        ref=ref,
        manifest=changes,
        uid=uid,
        changes=(FieldChange(STORAGE_REQUEST_PATH, before, size),),
    )


def _plan_stateful_set_step(
    spec: Spec, rendered: Manifest, facts: ApplyFacts, old_template: Manifest | Unavailable | None
) -> ApplyStep | None:
    ref = Ref(STATEFUL_SET, spec.name, spec.namespace)
    live = get_stateful_set(spec, facts)
    if live is None:
        if facts.pod is None:
            return None
        template = old_template if isinstance(old_template, dict) else None
        note = "the pod has no StatefulSet, because an earlier run was interrupted"
        return ApplyStep(Action.CREATE, ref, rebuild_stateful_set(rendered, template), note=note)
    if not _is_template_outdated(spec, facts) and not live["metadata"].get("deletionTimestamp"):
        return None
    desired_size = specs.storage_size(spec)
    current = get_template_size(live)
    changes = (
        FieldChange(
            f"spec.volumeClaimTemplates[data].{STORAGE_REQUEST_PATH}",
            units.canonical_bytes(current),
            units.canonical_bytes(desired_size),
        ),
    )
    note = "its volume claim template cannot be changed; the pod keeps running"
    manifest = build_resized_stateful_set(live, desired_size)
    return ApplyStep(
        action=Action.RECREATE,
        ref=ref,
        manifest=manifest,
        uid=live["metadata"]["uid"],
        changes=changes,
        note=note,
    )


def _is_template_outdated(spec: Spec, facts: ApplyFacts) -> bool:
    """Return whether the claim template's size differs from the configured size."""
    live = get_stateful_set(spec, facts)
    if live is None or spec.storage.existing_claim:
        return False
    return get_template_size(live) != specs.storage_size(spec)


def _iter_warnings(
    spec: Spec,
    rendered: Manifest,
    facts: ApplyFacts,
    old_template: Manifest | Unavailable | None,
    step: ApplyStep | None,
) -> Iterator[str]:
    if isinstance(facts.storage_class, Unavailable):
        yield (
            "cannot check whether StorageClass "
            f"{manifests.get_storage_class(facts.claim)} allows volume "
            "expansion: no permission to read it"
        )
    if step is None or step.manifest is None:
        if facts.pod is None and get_stateful_set(spec, facts) is None:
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
    if changed_paths := find_pod_template_changes(rendered, step.manifest):
        suffix = f" and {len(changed_paths) - 1} more" if len(changed_paths) > 1 else ""
        summary = f"{changed_paths[0]}{suffix}"
        yield (
            f"the config file changes more than the volume size: {summary}\n"
            "apply the other changes afterwards:\n"
            f"  {facts.commands.sturdis('apply')}"
        )


def ensure_expandable(spec: Spec, facts: ApplyFacts) -> None:
    """Raise an error if the resize would fail, shrink the volume, or be reverted.

    Args:
        spec: The deployment config, with the desired size.
        facts: The current cluster state.

    Raises:
        ClusterError: A preflight check failed.
    """
    error = next(_iter_preflight_errors(spec, facts), None)
    if error is not None:
        raise error


def _iter_preflight_errors(spec: Spec, facts: ApplyFacts) -> Iterator[ClusterError]:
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
    yield from _check_ownership(spec, facts)
    yield from preflight.check_storage_class(spec, claim)
    yield from _check_pvc(spec, facts, claim)


def _check_pvc(spec: Spec, facts: ApplyFacts, claim: Manifest) -> Iterator[ClusterError]:
    if get_requested_bytes(claim) > specs.storage_size(spec):
        yield preflight.claim_too_large_error(
            spec, get_requested_bytes(claim), claim["metadata"]["name"]
        )
    if is_expanded(claim, facts.pod, specs.storage_size(spec)):
        return
    yield from _check_pvc_bound(facts, claim)
    if get_requested_bytes(claim) < specs.storage_size(spec):
        yield from _check_storage_class(spec, facts)


def _check_ownership(spec: Spec, facts: ApplyFacts) -> Iterator[ClusterError]:
    live = get_stateful_set(spec, facts)
    if live is None:
        yield from preflight.check_pod_adoptable(spec, facts)
    elif owner := kubernetes_owners.get_controller(live):
        yield ClusterError(
            "cluster.foreign",
            f"statefulset/{spec.name} belongs to {owner}",
            why="its controller would revert the change",
            do="change the size in the owner instead:\n"
            f"  {facts.commands.kubectl('edit', owner.lower())}",
        )
    elif not (
        find_gitops_tool(facts)
        or _find_helm_release(spec, facts)
        or kubernetes_owners.is_managed_by_sturdis(live)
    ):
        patch = preflight.build_pvc_resize_command(spec, facts)
        yield preflight.unmanaged_object_error(
            Ref(STATEFUL_SET, spec.name, spec.namespace),
            why="expanding the volume would re-create the StatefulSet",
            do="expand the PVC yourself:\n"
            f"  {patch}\n"
            "Then adopt the StatefulSet:\n"
            f"  {facts.adopt_command}",
        )


def _check_pvc_bound(facts: ApplyFacts, claim: Manifest) -> Iterator[ClusterError]:
    name = claim["metadata"]["name"]
    phase = (claim.get("status") or {}).get("phase", "Pending")
    if phase != "Bound":
        describe = facts.commands.kubectl("describe", "pvc", name)
        yield ClusterError(
            "cluster.not_grown",
            f"PVC {name} is {phase}, so it has no volume yet",
            why="only a bound PVC can be expanded",
            do=f"check what it is waiting for:\n  {describe}",
        )


def _check_storage_class(spec: Spec, facts: ApplyFacts) -> Iterator[ClusterError]:
    storage_class = facts.storage_class
    name = manifests.get_storage_class(facts.claim)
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


def list_affected_files(file: SpecFile, environment: str | None) -> tuple[str, ...]:
    """Return the paths of the manifest that sets the volume size and the checksum file.

    Args:
        file: The config file.
        environment: The environment name, or None for the base.

    Raises:
        UsageError: `usage` if the environment does not exist.
    """
    base = file.base.spec
    spec = file.get_deployment(environment).spec
    inherits = specs.storage_size(spec) == specs.storage_size(base)
    folder = f"{tree.APPS_DIR}/{base.name}"
    size_file = "base/statefulset.yaml"
    if environment is not None and not inherits:
        size_file = f"overlays/{environment}/statefulset.patch.yaml"
    return (f"{folder}/{size_file}", tree.checksum_file_path(file))
