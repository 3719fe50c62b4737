"""Plan and execute the steps of `sturdis apply`."""

from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, replace
from enum import Enum
from typing import Any, Protocol

from sturdis.access.kubernetes import owners
from sturdis.access.kubernetes.progress import is_current
from sturdis.access.kubernetes.rbac import Right
from sturdis.deploy.apply.facts import Facts
from sturdis.errors import ClusterError
from sturdis.model import manifests
from sturdis.model.commands import Commands
from sturdis.model.facts import Login, Unseen
from sturdis.model.manifests import (
    NAMESPACE,
    POD,
    SERVICE,
    STATEFUL_SET,
    Change,
    Manifest,
    Ref,
    ref_of,
)
from sturdis.model.render import metadata
from sturdis.model.render.narrowing import narrowing_warnings
from sturdis.model.spec import Spec

IMMUTABLE = ("selector", "serviceName", "podManagementPolicy", "volumeClaimTemplates")
"""Fields of a StatefulSet's spec that cannot be changed (Kubernetes API, StatefulSetSpec)."""


FILLED_IN = {"podManagementPolicy": "OrderedReady"}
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


CHANGING = (
    Action.CREATE, Action.CHANGE, Action.RECREATE, Action.LABEL, Action.GROW, Action.REPLACE,
    Action.ADMIT, Action.HAND_OVER, Action.RESUME, Action.AWAIT, Action.REMOVE, Action.REWRITE,
)  # fmt: skip

MERGED = (Action.LABEL, Action.GROW)
"""Actions that patch an object which a controller owns, such as a pod or a PVC."""

DELETING = (Action.RECREATE, Action.REPLACE, Action.REMOVE)
"""Actions that begin by deleting their object."""

TRIED = (Action.CREATE, Action.CHANGE, Action.RECREATE)
"""Actions that a dry run can show in detail."""


@dataclass(frozen=True)
class Step:
    """One action on one object."""

    action: Action
    ref: Ref
    manifest: Manifest | None = None
    """The manifest to apply, or the patch for a pod or PVC."""
    uid: str | None = None
    """The UID of the object to delete. A newer object of the same name is left alone."""
    changes: Sequence[Change] = ()
    note: str = ""
    force: bool = False
    """Whether to take ownership of fields from other field managers."""
    logins: Sequence[Login] = ()
    """The passwords to add to the running server's ACL users."""

    @property
    def is_change(self) -> bool:
        """Whether this step modifies the cluster."""
        return self.action in CHANGING


@dataclass(frozen=True)
class Plan:
    """The ordered steps needed to apply a deployment."""

    commands: Commands
    """Builds the command lines suggested in messages about this deployment."""
    steps: Sequence[Step]
    warnings: Sequence[str] = ()
    """Warnings about the plan, including admission warnings from the API server."""
    downtime: str = ""
    """A description of how long writes will pause; empty if no server or proxy restarts."""
    unchecked: Sequence[str] = ()
    """Requirements of the new pod that could not be checked. Also included in the warnings."""

    @property
    def mutating_steps(self) -> Sequence[Step]:
        """The steps that change the cluster."""
        return [step for step in self.steps if step.is_change]

    @property
    def is_create_only(self) -> bool:
        """Whether no existing object is changed."""
        return all(step.action is Action.CREATE for step in self.mutating_steps)


def intend(
    spec: Spec, objects: Sequence[Manifest], facts: Facts, *, adopt: bool
) -> tuple[Step, ...]:
    """Return a preliminary step for each object, before any dry run.

    A dry run is needed to find out what a `CHANGE` step would actually modify.

    Args:
        spec: The deployment.
        objects: Its objects, in the order in which they are applied.
        facts: The state of the deployment, after `objections.refuse` has passed.
        adopt: Whether to take over objects that others made.
    """
    label = label_step(spec, facts)
    steps = tuple(_object_step(manifest, facts, adopt=adopt) for manifest in objects)
    # The label comes first, so that the Services and the StatefulSet never lose the pod.
    return (label, *steps) if label else steps


def _object_step(manifest: Manifest, facts: Facts, *, adopt: bool) -> Step:
    ref, live = ref_of(manifest), facts.live.get(ref_of(manifest))
    if ref.kind == NAMESPACE:
        return _namespace_step(manifest, facts)
    if ref.kind in facts.unserved:
        return Step(Action.SKIP, ref, note=f"the {ref.kind.kind} CRD is not installed")
    if live is None:
        return Step(Action.CREATE, ref, manifest)
    if ref.kind == STATEFUL_SET:
        return _stateful_set_step(manifest, live, adopt=adopt)
    if ref.kind == SERVICE and _is_headless(live) != _is_headless(manifest):
        note = "clusterIP cannot be changed, so the Service is briefly unavailable"
        return Step(Action.RECREATE, ref, manifest, _uid(live), note=note)
    return Step(Action.CHANGE, ref, manifest, force=adopt)


def _namespace_step(manifest: Manifest, facts: Facts) -> Step:
    ref, live = ref_of(manifest), facts.namespace
    if isinstance(live, Unseen):
        return Step(Action.KEEP, ref, note="no permission to read it; assuming that it exists")
    if live is None:
        return Step(Action.CREATE, ref, manifest)
    if not owners.is_ours(live):
        return Step(Action.KEEP, ref, note="already exists, and is not managed by Sturdis")
    return Step(Action.CHANGE, ref, manifest)


def _stateful_set_step(manifest: Manifest, live: Manifest, *, adopt: bool) -> Step:
    ref = ref_of(manifest)
    immutable_fields = immutable_changes(manifest, live)
    if immutable_fields or not owners.is_ours(live) or live["metadata"].get("deletionTimestamp"):
        why = f"{', '.join(immutable_fields)} cannot be changed. " if immutable_fields else ""
        note = (
            f"{why}The PVC is kept, and the pod keeps running until the new StatefulSet replaces it"
        )
        return Step(Action.RECREATE, ref, manifest, _uid(live), note=note, force=adopt)
    return Step(Action.CHANGE, ref, manifest, force=adopt)


def immutable_changes(manifest: Manifest, live: Manifest) -> list[str]:
    """Return the fields that differ and cannot be changed."""
    desired, actual = FILLED_IN | manifest["spec"], FILLED_IN | live["spec"]
    return [
        field
        for field in IMMUTABLE
        if any(manifests.drift(_bare(desired.get(field)), _bare(actual.get(field))))
    ]


def _bare(value: Any) -> Any:
    """Reduce volumeClaimTemplates to their names and specs, for comparison.

    The API server never defaults `storageClassName` there, so a missing class counts as a value.
    """
    if not isinstance(value, list):
        return value
    return [
        {"name": item["metadata"]["name"], "spec": {"storageClassName": None} | item["spec"]}
        for item in value
    ]


def label_step(spec: Spec, facts: Facts) -> Step | None:
    """Return the step that lets the new StatefulSet adopt the existing pod."""
    pod, live = facts.pod, facts.stateful_set(spec)
    if pod is None or metadata.is_replicated(spec):
        return None
    if live is not None and owners.is_ours(live) and not _is_left_behind(spec, pod):
        return None
    desired, labels = metadata.pod_selector(spec), pod["metadata"].get("labels") or {}
    missing = {key: value for key, value in desired.items() if labels.get(key) != value}
    if not missing:
        return None
    changes = tuple(
        Change(f"metadata.labels[{key}]", labels.get(key, manifests.ABSENT.value), value)
        for key, value in missing.items()
    )
    ref = Ref(POD, metadata.pod_name(spec), spec.namespace)
    note = "so that the new StatefulSet adopts it"
    patch = {"metadata": {"labels": missing, "uid": _uid(pod)}}
    return Step(
        action=Action.LABEL, ref=ref, manifest=patch, uid=_uid(pod), changes=changes, note=note
    )


def _is_left_behind(spec: Spec, pod: Manifest) -> bool:
    """Return whether a pod mounts the deployment's PVC but has no controller."""
    has_claim = metadata.claim_name(spec) in manifests.claims_of(pod["spec"]).values()
    return has_claim and not owners.controller(pod)


def tried(step: Step, live: Manifest | None, result: Manifest) -> Step:
    """Return a step with the changes that a dry run showed.

    Args:
        step: A `CREATE`, `CHANGE` or `RECREATE` step.
        live: The object currently in the cluster.
        result: The object returned by the dry run.
    """
    if live is None or step.action is Action.CREATE:
        return step
    foreign = not owners.is_ours(live)
    changes = manifests.readable_differences(live, result, foreign=foreign)
    if step.action is not Action.CHANGE or changes:
        return replace(step, changes=changes)
    if owners.is_ours(live):
        return Step(Action.UNCHANGED, step.ref)
    return replace(step, note="only its owner changes")


def untried(
    step: Step, live: Manifest | None, refusal: ClusterError, *, has_namespace: bool
) -> Step | None:
    """Return a fallback for a step whose dry run was rejected, or None if that is fatal.

    Args:
        step: The rejected step.
        live: The object currently in the cluster.
        refusal: The error from the API server.
        has_namespace: Whether the step's namespace exists. If not, the dry run used another
            namespace, which may have different policies.
    """
    if step.ref.kind == NAMESPACE and live is not None and refusal.code == "cluster.forbidden":
        difference = next(manifests.drift(step.manifest, live), None)
        if difference is None:
            return Step(Action.UNCHANGED, step.ref)
        return Step(Action.KEEP, step.ref, note=f"{difference}; no permission to change it")
    used_fallback_namespace = step.ref.kind.namespaced and not has_namespace
    if used_fallback_namespace and refusal.code in {"cluster.forbidden", "cluster.refused"}:
        return replace(
            step, note=f"not validated, because its namespace does not exist yet: {refusal.why}"
        )
    return None


def complete(spec: Spec, facts: Facts, steps: Sequence[Step]) -> tuple[Step, ...]:
    """Append the steps that add new passwords, and replace a pod that would block the rollout."""
    return (*steps, *_admitted(spec, facts), *_blocked(spec, facts, steps))


def _admitted(spec: Spec, facts: Facts) -> Iterator[Step]:
    """Yield the step that adds the Secret's new passwords to the running server."""
    if facts.logins:
        keys = ", ".join(login.key for login in facts.logins)
        note = (
            f"adds {keys} from secret/{spec.access.password_secret}; the old passwords stay valid"
        )
        ref = Ref(POD, metadata.pod_name(spec), spec.namespace)
        yield Step(Action.ADMIT, ref, note=f"{note} until the next restart", logins=facts.logins)


def policy_warnings(spec: Spec, facts: Facts) -> Iterator[str]:
    """Yield warnings about clients that lose access when the NetworkPolicy is replaced."""
    for ref, live in facts.live.items():
        if (ref.kind.kind, ref.name) == ("NetworkPolicy", spec.name):
            yield from narrowing_warnings(spec, live)


def rights(steps: Sequence[Step]) -> list[Right]:
    """Return the additional permissions that the given steps require."""
    needed = []
    for step in steps:
        if step.action in DELETING:
            needed.append(Right("delete", step.ref.kind, step.ref.namespace))
        if step.action is Action.RECREATE:
            needed += [
                Right(verb, step.ref.kind, step.ref.namespace) for verb in ("create", "watch")
            ]
        if step.action in MERGED:
            needed.append(Right("patch", step.ref.kind, step.ref.namespace))
    return needed


def _blocked(spec: Spec, facts: Facts, steps: Sequence[Step]) -> Iterator[Step]:
    """Yield a step that replaces an unready pod, which would otherwise block the rollout.

    Kubernetes documents this as a known issue: StatefulSets, Forced rollback.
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
        yield Step(Action.REPLACE, ref, uid=_uid(pod), note=note)


def _is_headless(service: Manifest) -> bool:
    return bool(service["spec"].get("clusterIP") == "None")


def _uid(manifest: Manifest) -> str:
    return str(manifest["metadata"]["uid"])


class Writer(Protocol):
    """Interface for modifying cluster objects. All methods are idempotent."""

    def apply(self, manifest: Manifest, *, force: bool) -> None:
        """Apply an object."""

    def merge(self, ref: Ref, changes: Manifest) -> None:
        """Merge changes into an object."""

    def admit(self, logins: Sequence[Login]) -> None:
        """Add passwords to the running servers' ACL users."""

    def delete(self, ref: Ref, uid: str, *, orphan: bool) -> None:
        """Delete the object with that uid, and wait until it is gone."""

    def rewrite(self, pod: Ref) -> None:
        """Have a server rewrite its append-only file."""

    def hand_over(self) -> None:
        """Promote the first server to master and suspend failover."""

    def resume_failover(self) -> None:
        """Re-enable automatic Sentinel failover."""

    def wait_available(self, ref: Ref) -> None:
        """Wait until a workload has the pods that the next step needs."""


def execute(plan: Plan, writer: Writer, done: Callable[[Step], None]) -> None:
    """Execute the steps of a plan that modify the cluster.

    Args:
        plan: The plan that was confirmed.
        writer: Changes the objects.
        done: Called with each completed step.

    Raises:
        ClusterError: A step was refused. The next plan continues from there.
    """
    for step in plan.mutating_steps:
        if step.uid is not None and step.action in DELETING:
            writer.delete(step.ref, step.uid, orphan=step.ref.kind == STATEFUL_SET)
        if step.manifest is not None and step.action in MERGED:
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
        done(step)
