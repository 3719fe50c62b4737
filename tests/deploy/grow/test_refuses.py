"""Preflight checks for growing a volume."""

import copy
from dataclasses import replace
from typing import Any

import pytest

from sturdis.deploy.apply.facts import ApplyFacts
from sturdis.deploy.apply.plan import Action
from sturdis.deploy.grow import plan
from sturdis.errors import ClusterError
from sturdis.model.facts import Unavailable
from sturdis.model.manifests import Manifest
from sturdis.model.spec import Spec, Storage
from tests.support.cluster_objects import KUBECTL, make_running_facts
from tests.support.growing import DESIRED_SPEC, SMALL, SimulatedCluster, get_actions, plan_growth

pytestmark = pytest.mark.pure


def catch_error(spec: Spec, facts: ApplyFacts) -> ClusterError:
    with pytest.raises(ClusterError) as exc_info:
        plan.ensure_expandable(spec, facts)
    return exc_info.value


def make_claim_facts(**changes: Any) -> ApplyFacts:
    """Give a deployment of 10Gi with another claim."""
    facts = SimulatedCluster(SMALL, "10Gi").facts
    claim = copy.deepcopy(facts.claim) or {}
    for section, values in changes.items():
        claim[section] |= values
    return replace(facts, claim=claim)


def test_accepts_growing_and_already_grown_claims():
    plan.ensure_expandable(DESIRED_SPEC, SimulatedCluster(SMALL, "10Gi").facts)
    plan.ensure_expandable(DESIRED_SPEC, SimulatedCluster(DESIRED_SPEC, "20Gi").facts)


def test_rejects_shrinking_a_volume():
    error = catch_error(SMALL, SimulatedCluster(DESIRED_SPEC, "20Gi").facts)
    assert error.code == "cluster.claim"
    assert "cannot shrink" in error.why
    assert "size: 20Gi" in error.do


def test_claim_of_another_class_is_rejected():
    error = catch_error(DESIRED_SPEC, make_claim_facts(spec={"storageClassName": "other"}))
    assert error.code == "cluster.claim"
    assert "class: other" in error.do


def test_existing_claim_grows_without_changing_the_statefulset():
    theirs = Spec(storage=Storage(size="20Gi", existing_claim="data-redis-0"))
    facts = replace(SimulatedCluster(SMALL, "10Gi").facts, live=make_running_facts(theirs).live)
    assert get_actions(plan.plan_expansion(theirs, {}, facts, None)) == [Action.GROW]


def test_missing_claim_suggests_apply():
    error = catch_error(DESIRED_SPEC, replace(SimulatedCluster(SMALL, "10Gi").facts, claim=None))
    assert error.code == "cluster.not_found"
    assert "sturdis apply" in error.do


@pytest.mark.parametrize("phase", ["Pending", "Lost"])
def test_claim_without_a_volume_is_rejected(phase):
    error = catch_error(DESIRED_SPEC, make_claim_facts(status={"phase": phase}))
    assert error.code == "cluster.not_grown"
    assert phase in error.what


@pytest.mark.parametrize("fields", [{}, {"allowVolumeExpansion": False}])
def test_rejects_class_without_expansion_and_gives_advice(fields):
    stiff = {"metadata": {"name": "longhorn-replicated"}, "provisioner": "driver.x", **fields}
    facts = replace(SimulatedCluster(SMALL, "10Gi").facts, storage_class=stiff)
    error = catch_error(DESIRED_SPEC, facts)
    assert error.code == "cluster.not_grown"
    assert "longhorn-replicated" in error.what
    assert "driver.x" in error.do
    assert '{"allowVolumeExpansion":true}' in error.do


def test_skips_class_check_if_the_size_is_already_requested():
    facts = make_claim_facts(spec={"resources": {"requests": {"storage": "20Gi"}}})
    plan.ensure_expandable(DESIRED_SPEC, replace(facts, storage_class=None))


def test_rejects_missing_class():
    error = catch_error(
        DESIRED_SPEC, replace(SimulatedCluster(SMALL, "10Gi").facts, storage_class=None)
    )
    assert error.code == "cluster.storage_class"


def test_reports_unreadable_class():
    facts = replace(SimulatedCluster(SMALL, "10Gi").facts, storage_class=Unavailable("forbidden"))
    plan.ensure_expandable(DESIRED_SPEC, facts)
    assert any(
        "no permission to read" in warning for warning in plan_growth(DESIRED_SPEC, facts).warnings
    )


def make_stateful_set_facts(change: Manifest) -> ApplyFacts:
    world = SimulatedCluster(SMALL, "10Gi")
    assert world.stateful_set is not None
    world.stateful_set["metadata"] |= change
    return world.facts


def test_foreign_statefulset_is_not_recreated():
    error = catch_error(
        DESIRED_SPEC,
        make_stateful_set_facts({"managedFields": [{"manager": "x", "operation": "Update"}]}),
    )
    assert error.code == "cluster.foreign"
    assert f"{KUBECTL} patch pvc data-redis-0" in error.do
    assert error.do.endswith("sturdis apply --context test --adopt")


def test_operator_statefulset_is_not_recreated():
    owner = {"kind": "RedisReplication", "name": "cache", "controller": True}
    error = catch_error(DESIRED_SPEC, make_stateful_set_facts({"ownerReferences": [owner]}))
    assert error.code == "cluster.foreign"
    assert "redisreplication/cache" in error.do


def test_requests_only_needed_permissions():
    world = SimulatedCluster(SMALL, "10Gi")
    growth = plan_growth(DESIRED_SPEC, world.facts)
    needed = {str(permission) for permission in plan.required_permissions(DESIRED_SPEC, growth)}
    assert {
        "patch persistentvolumeclaims in namespace redis",
        "watch persistentvolumeclaims in namespace redis",
        "delete statefulsets.apps in namespace redis",
        "create statefulsets.apps in namespace redis",
        "patch statefulsets.apps in namespace redis",
    } <= needed
    assert (
        plan.required_permissions(
            DESIRED_SPEC, plan_growth(DESIRED_SPEC, SimulatedCluster(DESIRED_SPEC, "20Gi").facts)
        )
        == []
    )
