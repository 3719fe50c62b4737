"""Growing the claims of several servers, and what the plan says of restarts."""

import copy
from dataclasses import replace

import pytest

from sturdis.deploy.grow import plan
from sturdis.errors import ClusterError
from sturdis.model.render import objects
from tests.support.growing import DESIRED_SPEC, SET, SMALL, SimulatedCluster, plan_growth

pytestmark = pytest.mark.pure

FACTS = SimulatedCluster(SMALL, "10Gi").facts


def build_growth_plan(*sizes):
    members = []
    for number, size in enumerate(sizes):
        claim = copy.deepcopy(FACTS.claim)
        claim["metadata"]["name"] = f"data-redis-{number}"
        claim["spec"]["resources"]["requests"]["storage"] = size
        claim["status"]["capacity"] = {"storage": size}
        members.append(replace(FACTS, claim=claim if size else None))
    return plan.add_member_claims(DESIRED_SPEC, plan_growth(DESIRED_SPEC, FACTS), members)


def test_interrupted_run_resumes_with_remaining_claims():
    growth = build_growth_plan("20Gi", "10Gi", "10Gi")
    assert [step.ref.name for step in growth.mutating_steps] == [
        "data-redis-1",
        "data-redis-2",
        "redis",
    ]
    assert growth.waits


def test_missing_claim_is_left_to_the_stateful_set():
    growth = build_growth_plan("20Gi", None, "20Gi")
    assert growth.resize_steps == []
    assert growth.waits is False


def test_reports_oversized_claim():
    with pytest.raises(ClusterError, match="data-redis-2"):
        build_growth_plan("10Gi", "10Gi", "30Gi")


def test_plan_shows_downtime_only_if_a_pod_may_restart():
    assert not plan_growth(DESIRED_SPEC, FACTS).downtime
    orphaned = replace(FACTS, live={**FACTS.live, SET: None})
    rendered = objects.deployment(DESIRED_SPEC)["statefulset.yaml"]
    assert (
        "writes pause while redis-0 restarts"
        in plan.plan_expansion(DESIRED_SPEC, rendered, orphaned, None).downtime
    )
