"""Preflight checks for growing a volume."""

import copy
from dataclasses import replace
from typing import Any

import pytest

from sturdis.deploy.apply.facts import Facts
from sturdis.deploy.apply.plan import Action
from sturdis.deploy.grow import plan
from sturdis.errors import ClusterError
from sturdis.model.facts import Unseen
from sturdis.model.manifests import Manifest
from sturdis.model.spec import Spec, Storage
from tests.support.cluster_objects import KUBECTL, running
from tests.support.growing import SMALL, WANTED, World, actions, decided

pytestmark = pytest.mark.pure


def refusal(spec: Spec, facts: Facts) -> ClusterError:
    with pytest.raises(ClusterError) as exc_info:
        plan.refuse_growth(spec, facts)
    return exc_info.value


def of_a_claim(**changes: Any) -> Facts:
    """Give a deployment of 10Gi with another claim."""
    facts = World(SMALL, "10Gi").facts
    claim = copy.deepcopy(facts.claim) or {}
    for section, values in changes.items():
        claim[section] |= values
    return replace(facts, claim=claim)


def test_accepts_growing_and_already_grown_claims():
    plan.refuse_growth(WANTED, World(SMALL, "10Gi").facts)
    plan.refuse_growth(WANTED, World(WANTED, "20Gi").facts)


def test_a_volume_never_shrinks():
    error = refusal(SMALL, World(WANTED, "20Gi").facts)
    assert (error.code, "cannot shrink" in error.why) == ("cluster.claim", True)
    assert "size: 20Gi" in error.do


def test_a_claim_of_another_class_is_refused():
    error = refusal(WANTED, of_a_claim(spec={"storageClassName": "other"}))
    assert (error.code, "class: other" in error.do) == ("cluster.claim", True)


def test_existing_claim_grows_without_changing_the_statefulset():
    theirs = Spec(storage=Storage(size="20Gi", existing_claim="data-redis-0"))
    facts = replace(World(SMALL, "10Gi").facts, live=running(theirs).live)
    assert actions(plan.decide(theirs, {}, facts, None)) == [Action.GROW]


def test_missing_claim_is_left_to_apply():
    error = refusal(WANTED, replace(World(SMALL, "10Gi").facts, claim=None))
    assert error.code == "cluster.not_found"
    assert "sturdis apply" in error.do


@pytest.mark.parametrize("phase", ["Pending", "Lost"])
def test_a_claim_without_a_volume_is_refused(phase):
    error = refusal(WANTED, of_a_claim(status={"phase": phase}))
    assert (error.code, phase in error.what) == ("cluster.not_grown", True)


@pytest.mark.parametrize("said", [{}, {"allowVolumeExpansion": False}])
def test_rejects_class_without_expansion_and_gives_advice(said):
    stiff = {"metadata": {"name": "longhorn-replicated"}, "provisioner": "driver.x", **said}
    facts = replace(World(SMALL, "10Gi").facts, storage_class=stiff)
    error = refusal(WANTED, facts)
    assert error.code == "cluster.not_grown"
    assert "longhorn-replicated" in error.what
    assert "driver.x" in error.do
    assert '{"allowVolumeExpansion":true}' in error.do


def test_skips_class_check_if_the_size_is_already_requested():
    facts = of_a_claim(spec={"resources": {"requests": {"storage": "20Gi"}}})
    plan.refuse_growth(WANTED, replace(facts, storage_class=None))


def test_rejects_missing_class():
    error = refusal(WANTED, replace(World(SMALL, "10Gi").facts, storage_class=None))
    assert error.code == "cluster.storage_class"


def test_reports_unreadable_class():
    facts = replace(World(SMALL, "10Gi").facts, storage_class=Unseen("forbidden"))
    plan.refuse_growth(WANTED, facts)
    assert any("no permission to read" in warning for warning in decided(WANTED, facts).warnings)


def with_set(change: Manifest) -> Facts:
    world = World(SMALL, "10Gi")
    assert world.stateful_set is not None
    world.stateful_set["metadata"] |= change
    return world.facts


def test_foreign_statefulset_is_not_recreated():
    error = refusal(WANTED, with_set({"managedFields": [{"manager": "x", "operation": "Update"}]}))
    assert error.code == "cluster.foreign"
    assert f"{KUBECTL} patch pvc data-redis-0" in error.do
    assert error.do.endswith("sturdis apply --context test --adopt")


def test_operator_statefulset_is_not_recreated():
    owner = {"kind": "RedisReplication", "name": "cache", "controller": True}
    error = refusal(WANTED, with_set({"ownerReferences": [owner]}))
    assert (error.code, "redisreplication/cache" in error.do) == ("cluster.foreign", True)


def test_requests_only_needed_permissions():
    world = World(SMALL, "10Gi")
    growth = decided(WANTED, world.facts)
    needed = {str(permission) for permission in plan.rights(WANTED, growth)}
    assert {
        "patch persistentvolumeclaims in namespace redis",
        "watch persistentvolumeclaims in namespace redis",
        "delete statefulsets.apps in namespace redis",
        "create statefulsets.apps in namespace redis",
        "patch statefulsets.apps in namespace redis",
    } <= needed
    assert plan.rights(WANTED, decided(WANTED, World(WANTED, "20Gi").facts)) == []
