"""Plan and execute the steps of `sturdis apply`."""

from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, replace
from enum import Enum
from typing import Any, Protocol

from msgspec import to_builtins

from sturdis.access.kubernetes import owners
from sturdis.access.kubernetes.progress import is_current
from sturdis.access.kubernetes.rbac import Permission
from sturdis.deploy.apply.comparison.difference import Difference
from sturdis.deploy.apply.facts import ApplyFacts
from sturdis.errors import ClusterError
from sturdis.model import manifests
from sturdis.model.commands import Commands
from sturdis.model.facts import AclCredential, Unavailable
from sturdis.model.manifests import (
    NAMESPACE,
    POD,
    SERVICE,
    STATEFUL_SET,
    FieldChange,
    Manifest,
    Ref,
    get_ref,
)
from sturdis.model.render import metadata
from sturdis.model.render.narrowing import get_stricter_policy_warnings
from sturdis.model.spec import Spec

IMMUTABLE_FIELDS = ("selector", "serviceName", "podManagementPolicy", "volumeClaimTemplates")
"""Immutable StatefulSet spec fields. See StatefulSetSpec in the Kubernetes API reference."""


API_SERVER_DEFAULTS = {"podManagementPolicy": "OrderedReady"}
"""Defaults that the API server fills in."""


class Action(Enum):
    """The action to take on a Kubernetes object."""

    CREATE = "create"
    CHANGE = "change"
    RECREATE = "re-create"
    LABEL = "label"
    GROW = "grow"
    REPLACE = "replace"
    REWRITE = "rewrite"
    ADMIT = "admit"
    HAND_OVER = "hand over"
    RESUME = "resume"
    AWAIT = "wait for"
    REMOVE = "remove"
    UNCHANGED = "unchanged"
    KEEP = "keep"
    SKIP = "skip"


MUTATING_ACTIONS = (
    Action.CREATE,
    Action.CHANGE,
    Action.RECREATE,
    Action.LABEL,
    Action.GROW,
    Action.REPLACE,
    Action.ADMIT,
    Action.HAND_OVER,
    Action.RESUME,
    Action.AWAIT,
    Action.REMOVE,
    Action.REWRITE,
)

PATCH_ACTIONS = (Action.LABEL, Action.GROW)
"""Actions that patch a controller-owned object, such as a pod or PVC."""

DELETE_ACTIONS = (Action.RECREATE, Action.REPLACE, Action.REMOVE)
"""Actions that delete the object first."""

DRY_RUN_ACTIONS = (Action.CREATE, Action.CHANGE, Action.RECREATE)
"""Actions that can be previewed with a dry run."""


@dataclass(frozen=True)
class ApplyStep:
    """A single action on a Kubernetes object."""

    action: Action
    ref: Ref
    manifest: Manifest | None = None
    """The manifest to apply, or the patch for a pod or PVC."""
    uid: str | None = None
    """UID of the object to delete, so that a newer object with the same name is not affected."""
    changes: Sequence[FieldChange] = ()
    note: str = ""
    force: bool = False
    """Whether to take ownership of fields from other field managers."""
    logins: Sequence[AclCredential] = ()
    """The passwords to add to the running server's ACL users."""

    @property
    def is_change(self) -> bool:
        """Whether this step modifies the cluster."""
        return self.action in MUTATING_ACTIONS

    def to_dict(self) -> dict[str, object]:
        """Return the JSON fields that `apply` and `grow` share."""
        return {
            "action": self.action.value,
            "object": str(self.ref),
            "note": self.note,
            "changes": to_builtins(self.changes),
        }


@dataclass(frozen=True)
class ApplyPlan:
    """The ordered steps needed to apply a deployment."""

    commands: Commands
    """Builds the command lines suggested in messages about this deployment."""
    steps: Sequence[ApplyStep]
    warnings: Sequence[str] = ()
    """Warnings about the plan, including admission warnings from the API server."""
    downtime: str = ""
    """Description of the expected write downtime. Empty if no server or proxy restarts."""
    unchecked: Sequence[str] = ()
    """Requirements of the new pod that could not be checked. Also included in the warnings."""
    differences: Sequence[Difference] = ()
    """What a takeover changes, except for changes that are known to be harmless."""
    suggested_config: Sequence[str] = ()
    """Lines for the config file that avoid some of the differences."""
    routed_services: frozenset[str] = frozenset()
    """The Services that must have an endpoint again after a takeover."""
    old_node: str = ""
    """The node of the pod that a takeover replaces, which pulls the new images first."""

    @property
    def mutating_steps(self) -> Sequence[ApplyStep]:
        """The steps that change the cluster."""
        return [step for step in self.steps if step.is_change]

    @property
    def is_create_only(self) -> bool:
        """Whether the plan only creates new objects."""
        return all(step.action is Action.CREATE for step in self.mutating_steps)


def plan_initial_steps(
    spec: Spec, objects: Sequence[Manifest], facts: ApplyFacts, *, adopt: bool
) -> tuple[ApplyStep, ...]:
    """Return a preliminary step for each object, before any dry run.

    A dry run is needed to find out what a `CHANGE` step would actually modify.

    Args:
        spec: The deployment config.
        objects: The rendered manifests, in apply order.
        facts: The cluster state, which has passed the checks in `preflight`.
        adopt: Whether to take over objects not created by Sturdis.
    """
    label = plan_label_step(spec, facts)
    steps = tuple(_plan_object_step(manifest, facts, adopt=adopt) for manifest in objects)
    # The label comes first, so that the Services and the StatefulSet never lose the pod.
    return (label, *steps) if label else steps


def _plan_object_step(manifest: Manifest, facts: ApplyFacts, *, adopt: bool) -> ApplyStep:
    ref = get_ref(manifest)
    live = facts.live.get(get_ref(manifest))
    if ref.kind == NAMESPACE:
        return _plan_namespace_step(manifest, facts)
    if ref.kind in facts.unserved:
        return ApplyStep(Action.SKIP, ref, note=f"the {ref.kind.kind} CRD is not installed")
    if live is None:
        return ApplyStep(Action.CREATE, ref, manifest)
    if ref.kind == STATEFUL_SET:
        return _plan_stateful_set_step(manifest, live, adopt=adopt)
    if ref.kind == SERVICE and _is_headless(live) != _is_headless(manifest):
        note = "clusterIP cannot be changed, so the Service is briefly unavailable"
        return ApplyStep(Action.RECREATE, ref, manifest, _get_uid(live), note=note)
    return ApplyStep(Action.CHANGE, ref, manifest, force=adopt)


def _plan_namespace_step(manifest: Manifest, facts: ApplyFacts) -> ApplyStep:
    ref = get_ref(manifest)
    live = facts.namespace
    if isinstance(live, Unavailable):
        return ApplyStep(Action.KEEP, ref, note="no permission to read it; assuming that it exists")
    if live is None:
        return ApplyStep(Action.CREATE, ref, manifest)
    if not owners.is_managed_by_sturdis(live):
        return ApplyStep(Action.KEEP, ref, note="already exists, and is not managed by Sturdis")
    return ApplyStep(Action.CHANGE, ref, manifest)


def _plan_stateful_set_step(manifest: Manifest, live: Manifest, *, adopt: bool) -> ApplyStep:
    ref = get_ref(manifest)
    immutable_fields = find_immutable_changes(manifest, live)
    if (
        immutable_fields
        or not owners.is_managed_by_sturdis(live)
        or live["metadata"].get("deletionTimestamp")
    ):
        why = f"{', '.join(immutable_fields)} cannot be changed. " if immutable_fields else ""
        note = (
            f"{why}The PVC is kept, and the pod keeps running until the new StatefulSet replaces it"
        )
        return ApplyStep(Action.RECREATE, ref, manifest, _get_uid(live), note=note, force=adopt)
    return ApplyStep(Action.CHANGE, ref, manifest, force=adopt)


def find_immutable_changes(manifest: Manifest, live: Manifest) -> list[str]:
    """Return the immutable fields that differ from the live object."""
    desired = API_SERVER_DEFAULTS | manifest["spec"]
    actual = API_SERVER_DEFAULTS | live["spec"]
    return [
        field
        for field in IMMUTABLE_FIELDS
        if any(
            manifests.find_drift(
                _normalize_claim_templates(desired.get(field)),
                _normalize_claim_templates(actual.get(field)),
            )
        )
    ]


def _normalize_claim_templates(value: Any) -> Any:
    """Reduce volumeClaimTemplates to their names and specs, for comparison.

    The API server never defaults `storageClassName` there, so a missing class counts as a value.
    """
    if not isinstance(value, list):
        return value
    return [
        {"name": item["metadata"]["name"], "spec": {"storageClassName": None} | item["spec"]}
        for item in value
    ]


def plan_label_step(spec: Spec, facts: ApplyFacts) -> ApplyStep | None:
    """Return the step that lets the new StatefulSet adopt the existing pod."""
    pod = facts.pod
    live = facts.stateful_set(spec)
    if pod is None or metadata.is_replicated(spec):
        return None
    if live is not None and owners.is_managed_by_sturdis(live) and not _is_orphaned(spec, pod):
        return None
    desired = metadata.pod_selector(spec)
    labels = pod["metadata"].get("labels") or {}
    missing = {key: value for key, value in desired.items() if labels.get(key) != value}
    if not missing:
        return None
    changes = tuple(
        FieldChange(f"metadata.labels[{key}]", labels.get(key, manifests.ABSENT.value), value)
        for key, value in missing.items()
    )
    ref = Ref(POD, metadata.pod_name(spec), spec.namespace)
    note = "so that the new StatefulSet adopts it"
    patch = {"metadata": {"labels": missing, "uid": _get_uid(pod)}}
    return ApplyStep(
        action=Action.LABEL, ref=ref, manifest=patch, uid=_get_uid(pod), changes=changes, note=note
    )


def _is_orphaned(spec: Spec, pod: Manifest) -> bool:
    """Return whether a pod mounts the deployment's PVC but has no controller."""
    has_claim = metadata.claim_name(spec) in manifests.get_claim_names(pod["spec"]).values()
    return has_claim and not owners.get_controller(pod)


def merge_dry_run_result(step: ApplyStep, live: Manifest | None, result: Manifest) -> ApplyStep:
    """Return a step updated with the changes from its dry run.

    Args:
        step: A `CREATE`, `CHANGE` or `RECREATE` step.
        live: The object currently in the cluster.
        result: The object returned by the dry run.
    """
    if live is None or step.action is Action.CREATE:
        return step
    foreign = not owners.is_managed_by_sturdis(live)
    changes = manifests.readable_differences(live, result, foreign=foreign)
    if step.action is not Action.CHANGE or changes:
        return replace(step, changes=changes)
    if owners.is_managed_by_sturdis(live):
        return ApplyStep(Action.UNCHANGED, step.ref)
    return replace(step, note="only its owner changes")


def handle_dry_run_failure(
    step: ApplyStep, live: Manifest | None, refusal: ClusterError, *, has_namespace: bool
) -> ApplyStep | None:
    """Return a fallback for a step whose dry run was rejected, or None if that is fatal.

    Args:
        step: The rejected step.
        live: The object currently in the cluster.
        refusal: The error from the API server.
        has_namespace: Whether the step's namespace exists. If not, the dry run used another
            namespace, which may have different policies.
    """
    if step.ref.kind == NAMESPACE and live is not None and refusal.code == "cluster.forbidden":
        difference = next(manifests.find_drift(step.manifest, live), None)
        if difference is None:
            return ApplyStep(Action.UNCHANGED, step.ref)
        return ApplyStep(Action.KEEP, step.ref, note=f"{difference}; no permission to change it")
    used_fallback_namespace = step.ref.kind.namespaced and not has_namespace
    if used_fallback_namespace and refusal.code in {"cluster.forbidden", "cluster.refused"}:
        return replace(
            step, note=f"not validated, because its namespace does not exist yet: {refusal.why}"
        )
    return None


def append_pod_steps(
    spec: Spec, facts: ApplyFacts, steps: Sequence[ApplyStep]
) -> tuple[ApplyStep, ...]:
    """Append steps to add new passwords and replace any pod that would block the rollout."""
    return (*steps, *_plan_password_update(spec, facts), *_plan_pod_replacement(spec, facts, steps))


def _plan_password_update(spec: Spec, facts: ApplyFacts) -> Iterator[ApplyStep]:
    """Yield the step that adds the Secret's new passwords to the running server."""
    if facts.logins:
        keys = ", ".join(login.key for login in facts.logins)
        note = (
            f"adds {keys} from secret/{spec.access.password_secret}; the old passwords stay valid"
        )
        ref = Ref(POD, metadata.pod_name(spec), spec.namespace)
        yield ApplyStep(
            Action.ADMIT, ref, note=f"{note} until the next restart", logins=facts.logins
        )


def policy_warnings(spec: Spec, facts: ApplyFacts) -> Iterator[str]:
    """Yield warnings about clients that lose access when the NetworkPolicy is replaced."""
    for ref, live in facts.live.items():
        if (ref.kind.kind, ref.name) == ("NetworkPolicy", spec.name):
            yield from get_stricter_policy_warnings(spec, live)


def get_extra_permissions(steps: Sequence[ApplyStep]) -> list[Permission]:
    """Return the additional permissions that the given steps require."""
    needed = []
    for step in steps:
        if step.action in DELETE_ACTIONS:
            needed.append(Permission("delete", step.ref.kind, step.ref.namespace))
        if step.action is Action.RECREATE:
            needed += [
                Permission(verb, step.ref.kind, step.ref.namespace) for verb in ("create", "watch")
            ]
        if step.action in PATCH_ACTIONS:
            needed.append(Permission("patch", step.ref.kind, step.ref.namespace))
    return needed


def _plan_pod_replacement(
    spec: Spec, facts: ApplyFacts, steps: Sequence[ApplyStep]
) -> Iterator[ApplyStep]:
    """Yield a step that replaces an unready pod, which would otherwise block the rollout.

    This is a known issue. See "Forced rollback" in the Kubernetes StatefulSet documentation.
    """
    pod = facts.pod
    if pod is None or manifests.is_ready(pod) or pod["metadata"].get("deletionTimestamp"):
        return
    live = facts.stateful_set(spec)
    needs_rollout = live is not None and not is_current(live, pod)
    needs_rollout |= any(
        step.ref.kind == STATEFUL_SET
        and step.action in {Action.CHANGE, Action.RECREATE}
        and any(change.path.startswith("spec.template") for change in step.changes)
        for step in steps
    )
    if needs_rollout:
        ref = Ref(POD, pod["metadata"]["name"], spec.namespace)
        note = "the pod is not ready, and would block the rollout"
        yield ApplyStep(Action.REPLACE, ref, uid=_get_uid(pod), note=note)


def _is_headless(service: Manifest) -> bool:
    return bool(service["spec"].get("clusterIP") == "None")


def _get_uid(manifest: Manifest) -> str:
    return str(manifest["metadata"]["uid"])


class ClusterWriter(Protocol):
    """Interface for modifying cluster objects. All methods are idempotent."""

    def apply(self, manifest: Manifest, *, force: bool) -> None:
        """Apply an object."""

    def merge(self, ref: Ref, changes: Manifest) -> None:
        """Merge changes into an object."""

    def admit(self, logins: Sequence[AclCredential]) -> None:
        """Add passwords to the running servers' ACL users."""

    def delete(self, ref: Ref, uid: str, *, orphan: bool) -> None:
        """Delete the object with the given UID and wait until it is gone."""

    def rewrite(self, pod: Ref) -> None:
        """Run an AOF rewrite on a server."""

    def hand_over(self) -> None:
        """Promote the first server to master and suspend failover."""

    def resume_failover(self) -> None:
        """Re-enable automatic Sentinel failover."""

    def wait_available(self, ref: Ref) -> None:
        """Wait until a workload has enough pods available for the next step."""


def execute(plan: ApplyPlan, writer: ClusterWriter, on_step: Callable[[ApplyStep], None]) -> None:
    """Execute the steps of a plan that modify the cluster.

    Args:
        plan: The confirmed plan.
        writer: Applies changes to the cluster.
        on_step: Called with each completed step.

    Raises:
        ClusterError: A step was rejected. The next run resumes from that step.
    """
    for step in plan.mutating_steps:
        if step.uid is not None and step.action in DELETE_ACTIONS:
            writer.delete(step.ref, step.uid, orphan=step.ref.kind == STATEFUL_SET)
        if step.manifest is not None and step.action in PATCH_ACTIONS:
            writer.merge(step.ref, step.manifest)
        elif step.manifest is not None:
            writer.apply(step.manifest, force=step.force)
        elif step.logins:
            writer.admit(step.logins)
        elif step.action is Action.REWRITE:
            writer.rewrite(step.ref)
        elif step.action is Action.HAND_OVER:
            writer.hand_over()
        elif step.action is Action.RESUME:
            writer.resume_failover()
        elif step.action is Action.AWAIT:
            writer.wait_available(step.ref)
        on_step(step)
