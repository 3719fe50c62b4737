"""Tests for the headroom estimates and tuning advice derived from server metrics."""

import pytest
from hypothesis import given
from hypothesis import strategies as st
from msgspec.structs import replace

from sturdis.health.advise import resource_headroom, scaling, tuning
from sturdis.health.advise.resource_headroom import Benchmark
from sturdis.health.advise.workload import (
    QueueSize,
    Workload,
    WorkloadSample,
    compute_workload,
    find_unserved_queues,
)
from sturdis.model.bullmq.queues import Queue
from sturdis.model.facts import NotVisible
from sturdis.model.spec import Spec
from tests.support.healthy_facts import HEALTHY, INFO

pytestmark = pytest.mark.pure

MAILS = Queue("bull", "mails")
MIB = 2**20


def make_sample(at: float, counter: int, counts: dict[str, int], **info: object) -> WorkloadSample:
    fields = {name: str(value) for name, value in info.items()}
    return WorkloadSample(at, INFO | fields, {MAILS: QueueSize(counter, counts)})


LOAD = Workload(
    seconds=10,
    queues=1,
    added=100,
    finished=100,
    waiting=0,
    kept=0,
    commands=5000,
    processor=0.1,
    system=0.02,
    lasting=None,
    growth=0,
    mix=(),
)


def test_removed_jobs_count_as_finished():
    first = make_sample(0, 1000, {"waiting": 50, "active": 5, "completed": 7})
    last = make_sample(10, 1200, {"waiting": 70, "active": 5, "completed": 7})
    load = compute_workload(first, last)
    assert load.added == 20
    assert load.finished == 18
    assert load.waiting == 70
    assert load.kept == 0


@given(st.integers(0, 10**6), st.integers(0, 10**6), st.integers(0, 10**4), st.integers(0, 10**4))
def test_rates_are_never_negative(before, after, waited, waits):
    load = compute_workload(
        make_sample(0, before, {"waiting": waited}), make_sample(5, after, {"waiting": waits})
    )
    assert load.added >= 0
    assert load.finished >= 0


def test_commands_are_sorted_by_total_time():
    before = {"cmdstat_get": "calls=10,usec=10", "cmdstat_evalsha": "calls=1,usec=100"}
    after = before | {
        "cmdstat_get": "calls=30,usec=20",
        "cmdstat_evalsha": "calls=11,usec=2000100",
        "cmdstat_config|get": "calls=1,usec=1",
    }
    load = compute_workload(make_sample(0, 0, {}, **before), make_sample(4, 0, {}, **after))
    assert [command.name for command in load.mix] == ["evalsha", "get", "config get"]
    assert load.script_time_share == 0.5


def test_cpu_usage_is_that_of_the_main_thread():
    def seconds(own: int, other: int) -> dict[str, int]:
        threads = {"used_cpu_user_main_thread": own, "used_cpu_sys_main_thread": own}
        return threads | {"used_cpu_user": own + other, "used_cpu_sys": own}

    load = compute_workload(
        make_sample(0, 0, {}, **seconds(0, 0)), make_sample(10, 0, {}, **seconds(1, 7))
    )
    assert load.processor == pytest.approx(0.2)


def compute_headroom(
    load: Workload = LOAD, downtime: float = 60, **info: object
) -> dict[str, float | None]:
    fields = INFO | {name: str(value) for name, value in info.items()}
    facts = replace(HEALTHY, info=fields)
    return {
        resource.name: resource.times
        for resource in resource_headroom.estimate_headroom(facts, load, downtime)
    }


def test_limits_are_sorted_by_headroom_with_unknown_last():
    headroom = compute_headroom(
        replace(LOAD, processor=None), used_memory=200 * MIB, used_memory_startup=MIB
    )
    assert next(iter(headroom)) == "memory"
    assert list(headroom)[-1] == "processor"
    assert headroom["memory"] == pytest.approx((0.8 * 614.4 - 1) / 199, rel=0.01)


def test_uses_average_cpu_since_start_if_higher():
    assert compute_headroom()["processor"] == pytest.approx(8)
    assert compute_headroom(replace(LOAD, lasting=0.4))["processor"] == pytest.approx(2)


def test_restart_time_is_compared_with_allowed_downtime():
    assert compute_headroom(downtime=60, aof_current_size=10**9)["restart"] == pytest.approx(3)
    assert compute_headroom(downtime=10, aof_current_size=10**9)["restart"] == pytest.approx(0.5)


def test_unset_and_invisible_limit_is_unknown():
    hidden = replace(HEALTHY, machine=NotVisible("elsewhere"), info=INFO | {"maxmemory": "0"})
    headroom = {
        resource.name: resource.times
        for resource in resource_headroom.estimate_headroom(hidden, LOAD, 60)
    }
    assert headroom["memory"] is None
    assert headroom["disk"] is None


def test_benchmark_estimates_maximum_throughput():
    measured = Benchmark("valkey 9.1.2", 3000, 150, processor=0.6)
    headroom = {
        resource.name: resource
        for resource in resource_headroom.estimate_headroom(HEALTHY, LOAD, 60, measured)
    }
    assert headroom["benchmark"].times == pytest.approx(40)
    assert "100 of 4000 jobs/s" in headroom["benchmark"].seen


def get_tip_topics(load: Workload) -> list[str]:
    return [tip.about for tip in tuning.collect_tips(Spec(), HEALTHY, load)]


def test_healthy_server_has_nothing_to_tune():
    assert get_tip_topics(LOAD) == []


def test_workers_are_the_bottleneck_when_the_server_is_idle():
    behind = replace(LOAD, finished=50, waiting=1000)
    assert get_tip_topics(behind) == ["workers"]
    assert get_tip_topics(replace(behind, processor=0.9)) == []


def test_distinguishes_cpu_starvation_from_a_busy_server():
    script = compute_workload(
        make_sample(0, 0, {}), make_sample(10, 0, {}, cmdstat_evalsha="calls=10000,usec=6000000")
    )
    (tip,) = tuning.collect_tips(Spec(), HEALTHY, replace(LOAD, mix=script.mix))
    assert "waiting for CPU" in tip.seen
    assert get_tip_topics(replace(LOAD, processor=0.6, mix=script.mix)) == []


def evaluate_load(
    load: Workload = LOAD, *, is_replica: bool = False, **info: object
) -> scaling.ScalingVerdict:
    facts = replace(HEALTHY, info=INFO | {name: str(value) for name, value in info.items()})
    return scaling.evaluate_capacity(
        resource_headroom.estimate_headroom(facts, load, 60), load, is_replica=is_replica
    )


def test_server_with_headroom_needs_no_change():
    verdict = evaluate_load()
    assert verdict.stay is True
    assert "8.0x the current load (limiting resource: processor)" in verdict.text


def test_server_without_headroom_gets_scaling_advice():
    verdict = evaluate_load(replace(LOAD, processor=0.5))
    assert verdict.stay is False
    assert "Cluster" in verdict.text
    assert "Dragonfly" not in verdict.text


def test_idle_server_or_replica_gives_no_verdict():
    assert evaluate_load(replace(LOAD, added=0, finished=0)).stay is None
    assert evaluate_load(is_replica=True).stay is None


def test_every_limit_has_advice():
    names = {
        resource.name
        for resource in resource_headroom.estimate_headroom(
            HEALTHY, LOAD, 60, Benchmark("", 1, 1, 1)
        )
    }
    names |= set(compute_headroom(latest_fork_usec=1000))
    assert names == frozenset().union(*(move.helps for move in scaling.SCALING_OPTIONS))


@pytest.mark.parametrize(
    "load", [LOAD, replace(LOAD, processor=0.5), replace(LOAD, added=0, finished=0)]
)
def test_verdict_text_is_built_from_its_fields(load):
    verdict = evaluate_load(load)
    assert verdict.text == f"{verdict.headline}. {verdict.next_step}"


@pytest.mark.parametrize(
    ("has_workers", "active", "finished", "advice"),
    [
        (False, 0, 0, "start the workers"),
        (False, 1, 0, "start the workers"),
        (None, 0, 0, "start the workers"),
        (None, 1, 0, "concurrency"),
        (True, 1, 0, "concurrency"),
        (False, 1, 50, "concurrency"),
    ],
)
def test_more_concurrency_is_advised_only_if_there_are_workers(
    has_workers, active, finished, advice
):
    first = make_sample(0, 0, {"active": active})
    size = QueueSize(100, {"waiting": 100 - finished, "active": active}, has_workers=has_workers)
    last = WorkloadSample(10, INFO, {MAILS: size})
    load = replace(compute_workload(first, last), processor=0.1)
    (tip,) = tuning.collect_tips(Spec(), HEALTHY, load, find_unserved_queues(first, last))
    assert advice in tip.do


@pytest.mark.parametrize(("name", "stay"), [("memory", False), ("CPU", None)])
def test_idle_server_must_scale_only_if_it_is_full(name, stay):
    idle = replace(LOAD, added=0, finished=0)
    headroom = [resource_headroom.Headroom(name, 0.9, "")]
    assert scaling.evaluate_capacity(headroom, idle, is_replica=False).stay is stay
