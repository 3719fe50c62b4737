"""`apply` plans an action for each object from the live cluster state."""

import copy
from dataclasses import replace

import msgspec
import pytest

from sturdis.deploy.apply import plan
from sturdis.deploy.apply.plan import Action, ApplyStep
from sturdis.errors import ClusterError
from sturdis.model.facts import Unavailable
from sturdis.model.manifests import (
    NAMESPACE,
    POD,
    SERVICE,
    SERVICE_MONITOR,
    STATEFUL_SET,
    Ref,
    get_ref,
)
from sturdis.model.spec import Memory, Spec, Storage
from tests.support.cluster_objects import (
    make_empty_facts,
    make_live_object,
    make_pod,
    make_running_facts,
    plan_steps,
    render_objects,
)

pytestmark = pytest.mark.pure

SPEC = Spec()
SET = Ref(STATEFUL_SET, "redis", "redis")
CLIENTS = Ref(SERVICE, "redis", "redis")


def get_actions(steps: tuple[ApplyStep, ...]) -> dict[Ref, Action]:
    return {step.ref: step.action for step in steps}


def test_empty_cluster_creates_everything_in_file_order():
    steps = plan_steps(SPEC, make_empty_facts(SPEC))
    assert [step.ref for step in steps] == [get_ref(manifest) for manifest in render_objects(SPEC)]
    assert {step.action for step in steps} == {Action.CREATE}


def test_matching_cluster_needs_no_change():
    steps = plan_steps(SPEC, make_running_facts(SPEC))
    assert {step.action for step in steps if step.ref.kind != NAMESPACE} == {Action.UNCHANGED}


def test_config_change_touches_only_affected_objects():
    desired = Spec(memory=Memory(limit="2Gi"))
    steps = plan_steps(desired, make_running_facts(SPEC))
    changed = {str(step.ref) for step in steps if step.action is Action.CHANGE}
    assert {"statefulset/redis", "configmap/redis-config"} <= changed
    assert "service/redis" not in changed
    (stateful_set,) = (step for step in steps if step.ref == SET)
    paths = {change.path: (change.before, change.after) for change in stateful_set.changes}
    limit = "spec.template.spec.containers[redis].resources.limits.memory"
    assert paths[limit] == ("1Gi", "2Gi")


def test_unsupported_kinds_are_skipped_with_a_note():
    facts = make_empty_facts(SPEC, unserved=frozenset({SERVICE_MONITOR}))
    (skipped,) = (step for step in plan_steps(SPEC, facts) if step.action is Action.SKIP)
    assert skipped.ref.kind == SERVICE_MONITOR
    assert "ServiceMonitor" in skipped.note


def test_foreign_namespace_is_unchanged():
    facts = make_empty_facts(
        SPEC, namespace=make_live_object({"metadata": {"name": "redis"}}, by="kubectl-create")
    )
    (first, *_rest) = plan_steps(SPEC, facts)
    assert first.ref.kind == NAMESPACE
    assert first.action == Action.KEEP


def test_unreadable_namespace_is_assumed_to_exist():
    (first, *_rest) = plan_steps(SPEC, make_empty_facts(SPEC, namespace=Unavailable("forbidden")))
    assert first.ref.kind == NAMESPACE
    assert first.action == Action.KEEP


def test_new_claim_template_recreates_statefulset_and_keeps_the_pod():
    desired = Spec(storage=Storage(size="20Gi"))
    facts = make_running_facts(SPEC)
    (step,) = (step for step in plan_steps(desired, facts) if step.ref == SET)
    assert step.action is Action.RECREATE
    assert step.uid == "uid-of-redis"
    assert "volumeClaimTemplates" in step.note


def test_recreates_terminating_statefulset():
    """As it stands when adopt_command was cut short behind its deletion."""
    facts = make_running_facts(SPEC)
    live = copy.deepcopy(dict(facts.live))
    live[SET]["metadata"] |= {"deletionTimestamp": "2026-11-25T12:00:00Z", "finalizers": ["orphan"]}  # type: ignore[index]
    (step,) = (step for step in plan_steps(SPEC, replace(facts, live=live)) if step.ref == SET)
    assert step.action is Action.RECREATE


def test_server_defaults_do_not_recreate_the_statefulset():
    facts = make_running_facts(SPEC)
    live = copy.deepcopy(facts.live[SET])
    assert live is not None
    live["spec"]["podManagementPolicy"] = "OrderedReady"
    template = live["spec"]["volumeClaimTemplates"][0]
    template |= {"apiVersion": "v1", "kind": "PersistentVolumeClaim", "status": {"phase": "P"}}
    (desired,) = (
        manifest for manifest in render_objects(SPEC) if manifest["kind"] == "StatefulSet"
    )
    del desired["spec"]["podManagementPolicy"]
    assert plan.find_immutable_changes(desired, live) == []


@pytest.mark.parametrize("storage", [Storage(storage_class=None), Storage(existing_claim="jobs")])
def test_changed_volume_source_recreates_the_statefulset(storage):
    (live,) = (manifest for manifest in render_objects(SPEC) if manifest["kind"] == "StatefulSet")
    (desired,) = (
        manifest
        for manifest in render_objects(Spec(storage=storage))
        if manifest["kind"] == "StatefulSet"
    )
    assert plan.find_immutable_changes(desired, live) == ["volumeClaimTemplates"]
    assert plan.find_immutable_changes(live, desired) == ["volumeClaimTemplates"]


@pytest.mark.parametrize("field", ["selector", "serviceName"])
def test_reports_every_immutable_field(field):
    (desired,) = (
        manifest for manifest in render_objects(SPEC) if manifest["kind"] == "StatefulSet"
    )
    live = make_live_object(desired)
    live["spec"][field] = {"matchLabels": {"app": "redis"}} if field == "selector" else "redis"
    assert plan.find_immutable_changes(desired, live) == [field]


def test_adoption_labels_the_pod_first_and_recreates_the_statefulset():
    facts = make_running_facts(SPEC, by="kubectl-client-side-apply", operation="Update")
    foreign = make_pod(SPEC)
    foreign["metadata"]["labels"] = {"app": "redis"}
    steps = plan_steps(SPEC, replace(facts, pod=foreign), adopt=True)
    first = steps[0]
    assert first.ref == Ref(POD, "redis-0", "redis")
    assert first.action == Action.LABEL
    assert first.manifest is not None
    assert first.manifest["metadata"]["labels"]["app.kubernetes.io/managed-by"] == "sturdis"
    assert get_actions(steps)[SET] is Action.RECREATE
    assert all(step.force for step in steps if step.action is Action.CHANGE)


def test_resumes_interrupted_adoption():
    """The set is gone, its pod runs on with our labels: only the set is created."""
    facts = make_running_facts(SPEC)
    live = {**facts.live, SET: None}
    steps = plan_steps(SPEC, replace(facts, live=live), adopt=True)
    changing = [step for step in steps if step.is_change and step.ref.kind != NAMESPACE]
    assert [(step.ref, step.action) for step in changing] == [(SET, Action.CREATE)]


def test_recreates_headless_service_with_a_cluster_ip():
    facts = make_running_facts(SPEC, by="helm", operation="Update")
    live = copy.deepcopy(dict(facts.live))
    live[CLIENTS]["spec"]["clusterIP"] = "None"  # type: ignore[index]
    steps = plan_steps(SPEC, replace(facts, live=live), adopt=True)
    assert get_actions(steps)[CLIENTS] is Action.RECREATE


def test_replaces_unready_pod_when_the_statefulset_is_fixed():
    broken = make_running_facts(SPEC, pod=make_pod(SPEC, ready=False))
    desired = msgspec.structs.replace(SPEC, memory=Memory(limit="2Gi"))
    last = plan_steps(desired, broken)[-1]
    assert last.ref.kind == POD
    assert last.action == Action.REPLACE
    assert last.uid == "uid-of-pod"


def test_replaces_unready_pod_of_an_old_revision():
    """As it stands when the mending was cut short behind the change of the set."""
    last = plan_steps(
        SPEC, make_running_facts(SPEC, pod=make_pod(SPEC, ready=False, revision="redis-0"))
    )[-1]
    assert last.action is Action.REPLACE


@pytest.mark.parametrize("ready", [True, False])
def test_does_not_replace_starting_pod_of_current_revision(ready):
    steps = plan_steps(SPEC, make_running_facts(SPEC, pod=make_pod(SPEC, ready=ready)))
    assert all(step.action is not Action.REPLACE for step in steps)


def test_terminating_pod_is_not_replaced_again():
    ending = make_pod(SPEC, ready=False, revision="redis-0")
    ending["metadata"]["deletionTimestamp"] = "2026-11-25T12:00:00Z"
    assert POD not in {
        step.ref.kind for step in plan_steps(SPEC, make_running_facts(SPEC, pod=ending))
    }


def test_notes_ownership_only_change():
    facts = make_running_facts(SPEC, by="kubectl", operation="Apply")
    (step,) = (step for step in plan_steps(SPEC, facts, adopt=True) if step.ref == CLIENTS)
    assert step.action is Action.CHANGE
    assert not step.changes
    assert step.note


def test_requests_permissions_to_delete_and_label():
    desired = Spec(storage=Storage(size="20Gi"), memory=Memory(limit="2Gi"))
    steps = plan_steps(desired, make_running_facts(SPEC, pod=make_pod(SPEC, ready=False)))
    assert {"delete statefulsets.apps in namespace redis", "delete pods in namespace redis"} <= {
        str(permission) for permission in plan.get_extra_permissions(steps)
    }
    assert "watch statefulsets.apps in namespace redis" in {
        str(permission) for permission in plan.get_extra_permissions(steps)
    }


def make_error(code: str, why: str = "because") -> ClusterError:
    return ClusterError(code, "it is refused", why=why, do="mend it")


@pytest.mark.parametrize("code", ["cluster.refused", "cluster.forbidden"])
def test_dry_run_in_another_namespace_blocks_nothing(code):
    (step,) = (step for step in plan_steps(SPEC, make_empty_facts(SPEC)) if step.ref == SET)
    result = plan.handle_dry_run_failure(
        step, None, make_error(code, "policy 7"), has_namespace=False
    )
    assert result is not None
    assert result.action == Action.CREATE
    assert result.manifest == step.manifest
    assert "policy 7" in result.note
    assert plan.handle_dry_run_failure(step, None, make_error(code), has_namespace=True) is None
    assert (
        plan.handle_dry_run_failure(step, None, make_error("cluster.lost"), has_namespace=False)
        is None
    )


def test_read_only_namespace_is_kept_and_differences_are_noted():
    (manifest,) = (manifest for manifest in render_objects(SPEC) if manifest["kind"] == "Namespace")
    step = ApplyStep(Action.CHANGE, get_ref(manifest), manifest)
    forbidden = make_error("cluster.forbidden")
    same = plan.handle_dry_run_failure(
        step, make_live_object(manifest), forbidden, has_namespace=True
    )
    assert same is not None
    assert same.action is Action.UNCHANGED
    other = make_live_object(manifest)
    other["metadata"]["labels"]["pod-security.kubernetes.io/enforce"] = "baseline"
    kept = plan.handle_dry_run_failure(step, other, forbidden, has_namespace=True)
    assert kept is not None
    assert kept.action is Action.KEEP
    assert "enforce] baseline, not restricted" in kept.note
    assert (
        plan.handle_dry_run_failure(step, None, forbidden, has_namespace=False) is None
    )  # it must be made
    assert (
        plan.handle_dry_run_failure(step, other, make_error("cluster.refused"), has_namespace=True)
        is None
    )
