"""Builders for Kubernetes objects in the form that an API server returns them."""

import copy
from typing import Any

from sturdis.deploy.apply import plan
from sturdis.deploy.apply.facts import ApplyFacts
from sturdis.deploy.apply.plan import ApplyStep
from sturdis.model.commands import Commands
from sturdis.model.manifests import NAMESPACE, Manifest, get_ref
from sturdis.model.render import metadata, objects
from sturdis.model.spec import Spec

COMMANDS = Commands(context="test", namespace="redis", spec_namespace="redis")
KUBECTL = COMMANDS.kubectl()


def render_objects(spec: Spec) -> list[Manifest]:
    return list(objects.deployment(spec).values())


def make_live_object(
    manifest: Manifest, *, by: str = "sturdis", operation: str = "Apply"
) -> Manifest:
    """Return a manifest as it looks after the field manager `by` has applied it."""
    live = copy.deepcopy(manifest)
    live["metadata"] |= {
        "uid": f"uid-of-{manifest['metadata']['name']}",
        "resourceVersion": "7",
        "managedFields": [{"manager": by, "operation": operation}],
    }
    return live


def make_claim(size: str = "10Gi", storage_class: str = "longhorn-replicated") -> Manifest:
    return {
        "metadata": {"name": "data-redis-0", "uid": "uid-of-claim"},
        "spec": {
            "storageClassName": storage_class,
            "resources": {"requests": {"storage": size}},
        },
        "status": {"phase": "Bound"},
    }


def make_pod(
    spec: Spec, *, ready: bool = True, revision: str = "redis-1", **labels: str
) -> Manifest:
    all_labels = {**metadata.pod_selector(spec), "controller-revision-hash": revision, **labels}
    return {
        "metadata": {"name": f"{spec.name}-0", "uid": "uid-of-pod", "labels": all_labels},
        "spec": _pod_spec(spec),
        "status": {
            "conditions": [{"type": "Ready", "status": "True" if ready else "False"}],
        },
    }


def _pod_spec(spec: Spec) -> Manifest:
    (stateful_set,) = (
        manifest for manifest in render_objects(spec) if manifest["kind"] == "StatefulSet"
    )
    pod_spec: Manifest = copy.deepcopy(stateful_set["spec"]["template"]["spec"])
    claims = {"claimName": metadata.claim_name(spec)}
    volume = {"name": "data", "persistentVolumeClaim": claims}
    return pod_spec | {"nodeName": "node1", "volumes": [*pod_spec.get("volumes", ()), volume]}


def make_empty_facts(spec: Spec, **overrides: Any) -> ApplyFacts:
    """Return the facts of a cluster where nothing is deployed."""
    live = {
        get_ref(manifest): None
        for manifest in render_objects(spec)
        if manifest["kind"] != NAMESPACE.kind
    }
    defaults: dict[str, Any] = {
        "commands": COMMANDS,
        "namespace": None,
        "live": live,
        "unserved": frozenset(),
        "pod": None,
        "claim": None,
        "storage_class": {"metadata": {"name": spec.storage.storage_class}},
        "secret_keys": None,
    }
    return ApplyFacts(**defaults | overrides)


def make_running_facts(
    spec: Spec, *, by: str = "sturdis", operation: str = "Apply", **overrides: Any
) -> ApplyFacts:
    """Return the facts of a cluster where the deployment is running."""
    live = {
        get_ref(manifest): make_live_object(manifest, by=by, operation=operation)
        for manifest in render_objects(spec)
        if manifest["kind"] != NAMESPACE.kind
    }
    for manifest in live.values():
        if manifest["kind"] == "StatefulSet":
            manifest["status"] = {"updateRevision": "redis-1", "observedGeneration": 1}
    namespace = make_live_object({"metadata": {"name": spec.namespace}}, by=by, operation=operation)
    defaults = {"namespace": namespace, "live": live, "pod": make_pod(spec), "claim": make_claim()}
    return make_empty_facts(spec, **defaults | overrides)


def plan_steps(spec: Spec, facts: ApplyFacts, *, adopt: bool = False) -> tuple[ApplyStep, ...]:
    """Build an apply plan, using a simulated dry run."""
    intended = plan.plan_initial_steps(spec, render_objects(spec), facts, adopt=adopt)
    steps = []
    for step in intended:
        if step.action in plan.DRY_RUN_ACTIONS and step.manifest is not None:
            live = facts.find(step.ref)
            steps.append(
                plan.merge_dry_run_result(step, live, _simulate_dry_run(step.manifest, live))
            )
        else:
            steps.append(step)
    return plan.append_pod_steps(spec, facts, steps)


def _simulate_dry_run(manifest: Manifest, live: Manifest | None) -> Manifest:
    """Return the object that an API server would store, without filling in defaults."""
    return copy.deepcopy(manifest) if live is None else make_live_object(manifest)
