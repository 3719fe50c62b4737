"""Growing a volume: what is done, what is refused, and that every run cut short is completed."""

import contextlib
import json
from dataclasses import replace
from typing import Any

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from sturdis.access.kubernetes.pod_problems import DeploymentState
from sturdis.deploy.apply.plan import Action
from sturdis.deploy.grow import plan, run
from sturdis.errors import ClusterError
from sturdis.model.facts import Unavailable
from sturdis.model.spec import Memory, Spec, Storage
from tests.support.growing import (
    DESIRED_SPEC,
    GI,
    SET,
    SMALL,
    CutOffError,
    SimulatedCluster,
    event,
    get_actions,
    plan_growth,
)

pytestmark = pytest.mark.pure

MORE = Spec(storage=Storage(size="20Gi"), memory=Memory(limit="2Gi"))


def grow(world: SimulatedCluster, wanted: Spec = DESIRED_SPEC) -> run.GrowResult:
    """Run to the end; the model's storage grows in a few looks."""
    return run.grow_deployment(wanted, world, confirm=lambda _growth: True)


def test_grows_claim_waits_and_recreates_the_statefulset():
    world = SimulatedCluster(SMALL, "10Gi")
    growth = plan_growth(DESIRED_SPEC, world.facts)
    assert get_actions(growth) == [Action.GROW, Action.RECREATE]
    assert growth.waits is True
    claim = growth.claim
    assert claim is not None
    assert claim.manifest == {
        "metadata": {"uid": "uid-of-claim"},
        "spec": {"resources": {"requests": {"storage": "20Gi"}}},
    }
    assert claim.changes[0].before == "10Gi"
    assert claim.changes[0].after == "20Gi"


def test_does_nothing_when_sizes_match():
    world = SimulatedCluster(DESIRED_SPEC, "20Gi")
    assert plan_growth(DESIRED_SPEC, world.facts).is_done
    assert grow(world).growth.is_done


def test_equivalent_quantity_is_the_same_size():
    world = SimulatedCluster(
        msgspec.structs.replace(DESIRED_SPEC, storage=Storage(size="20480Mi")), "20480Mi"
    )
    assert plan_growth(DESIRED_SPEC, world.facts).is_done


@pytest.mark.slow
@given(
    capacity=st.sampled_from(["5Gi", "10Gi"]),
    storage_steps=st.integers(0, 3),
    restarted=st.booleans(),
    wanted=st.sampled_from([DESIRED_SPEC, MORE]),
    cuts=st.lists(st.integers(0, 16), max_size=8),
)
def test_next_run_completes_after_any_interruptions(
    capacity, storage_steps, restarted, wanted, cuts
):
    world = SimulatedCluster(SMALL, capacity, storage_steps, restarted)
    pod = world.pod_uid
    template = world.pod_template
    for cut in cuts:
        world.requests_left = cut
        with contextlib.suppress(CutOffError):
            grow(world, wanted)
        assert world.pod_uid == pod
    world.requests_left = 1_000_000
    grown = grow(world, wanted)
    assert grown.ran_on
    assert world.pod_uid == pod
    assert world.pod_template == template
    assert plan.get_requested_bytes(world.claim) == plan.get_capacity_bytes(world.claim) == 20 * GI
    assert world.stateful_set is not None
    assert plan.get_template_size(world.stateful_set) == 20 * GI
    assert "deletionTimestamp" not in world.stateful_set["metadata"]
    assert plan_growth(wanted, world.facts).is_done


def test_every_interruption_is_resumable():
    """Walks through all the states a run passes, so that none of them is missed by chance."""
    begun = []
    for cut in range(16):
        world = SimulatedCluster(SMALL, "10Gi", requests_left=cut)
        try:
            grow(world)
        except CutOffError:
            former = world.template_of({}) if world.stateful_set is None else None
            growth = plan_growth(DESIRED_SPEC, world.facts, former)
            begun.append((*get_actions(growth), growth.waits))
    assert list(dict.fromkeys(begun)) == [
        (Action.GROW, Action.RECREATE, True),
        (Action.RECREATE, True),
        (Action.RECREATE, False),
        (Action.CREATE, False),
        (False,),
    ]


def test_statefulset_is_untouched_until_the_volume_has_grown():
    world = SimulatedCluster(SMALL, "10Gi", storage_steps=1000, requests_left=40)
    with pytest.raises(CutOffError):
        grow(world)
    assert world.stateful_set is not None
    assert plan.get_template_size(world.stateful_set) == 10 * GI
    assert "deletionTimestamp" not in world.stateful_set["metadata"]


def test_other_config_changes_are_reported_and_left_to_apply():
    world = SimulatedCluster(SMALL, "10Gi")
    growth = plan_growth(MORE, world.facts)
    assert growth.stateful_set is not None
    manifest = growth.stateful_set.manifest
    assert manifest is not None
    (redis, _exporter) = manifest["spec"]["template"]["spec"]["containers"]
    assert redis["resources"]["limits"]["memory"] == "1Gi"
    (warning,) = growth.warnings
    assert "apply the other changes afterwards:\n  sturdis apply" in warning
    assert not plan_growth(DESIRED_SPEC, world.facts).warnings


def test_keeps_zero_replicas():
    world = SimulatedCluster(SMALL, "10Gi")
    live = world.stateful_set
    assert live is not None
    live["spec"]["replicas"] = 0
    assert plan.build_resized_stateful_set(live, 20 * GI)["spec"]["replicas"] == 0


def test_recreated_statefulset_omits_server_managed_fields():
    world = SimulatedCluster(SMALL, "10Gi")
    live = world.stateful_set
    assert live is not None
    last = "kubectl.kubernetes.io/last-applied-configuration"
    live["metadata"]["annotations"][last] = "{}"
    manifest = plan.build_resized_stateful_set(live, 20 * GI)
    assert set(manifest["metadata"]) == {"name", "namespace", "labels", "annotations"}
    assert last not in manifest["metadata"]["annotations"]
    assert "status" not in manifest
    assert "null" not in json.dumps(manifest)
    (template,) = manifest["spec"]["volumeClaimTemplates"]
    assert set(template) == {"metadata", "spec"}
    assert template["spec"]["resources"]["requests"]["storage"] == "20Gi"


def test_missing_template_falls_back_to_the_config_with_a_note():
    world = SimulatedCluster(SMALL, "10Gi")
    gone = replace(world.facts, live={**world.facts.live, SET: None})
    growth = plan_growth(DESIRED_SPEC, gone, Unavailable("forbidden"))
    assert get_actions(growth) == [Action.GROW, Action.CREATE]
    assert any("is unknown" in warning for warning in growth.warnings)


def test_grows_claim_without_a_statefulset():
    world = SimulatedCluster(SMALL, "10Gi")
    alone = replace(world.facts, live={**world.facts.live, SET: None}, pod=None)
    plan.ensure_expandable(DESIRED_SPEC, alone)
    growth = plan_growth(DESIRED_SPEC, alone)
    assert get_actions(growth) == [Action.GROW]
    assert any("sturdis apply" in warning for warning in growth.warnings)


def test_stuck_resize_fails_with_reason_and_keeps_the_statefulset():
    class Stuck(SimulatedCluster):
        def scenes(self, _seconds: float) -> Any:
            resize_event = event("VolumeResizeFailed", "the pool is full")
            yield DeploymentState(
                self.stateful_set, self.facts.pod, self.facts.claim, (resize_event,)
            )

    world = Stuck(SMALL, "10Gi")
    with pytest.raises(ClusterError) as exc_info:
        grow(world)
    assert exc_info.value.code == "cluster.not_grown"
    assert "the pool is full" in exc_info.value.why
    assert world.stateful_set is not None
    assert plan.get_template_size(world.stateful_set) == 10 * GI


def test_keeps_changes_made_to_the_statefulset_after_planning():
    world = SimulatedCluster(SMALL, "10Gi")

    def get_server_container() -> Any:
        assert world.stateful_set is not None
        return world.stateful_set["spec"]["template"]["spec"]["containers"][0]

    def change_image(_step: object) -> None:
        if plan.get_capacity_bytes(world.claim) < 20 * GI:
            get_server_container()["image"] = "redis:99.0"

    run.grow_deployment(DESIRED_SPEC, world, confirm=lambda _growth: True, on_step=change_image)
    assert get_server_container()["image"] == "redis:99.0"


@pytest.mark.parametrize("deployed", [SMALL, DESIRED_SPEC], ids=["recreated", "only the claim"])
def test_reports_a_pod_that_was_replaced_during_the_resize(deployed):
    world = SimulatedCluster(deployed, "10Gi")

    def replace_pod(_growth: object) -> bool:
        assert world.facts.pod is not None
        world.facts.pod["metadata"]["uid"] = "another-pod"
        return True

    assert run.grow_deployment(DESIRED_SPEC, world, confirm=replace_pod).ran_on is False
