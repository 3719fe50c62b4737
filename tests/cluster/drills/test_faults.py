"""Job durability under faults that the built-in drills do not inject."""

import re

import msgspec
import pytest

from sturdis.drill.cluster.deployment import DeploymentUnderTest
from sturdis.drill.events import AddAcknowledged, AddRejected, JobProcessed
from sturdis.drill.faults.memory import clean_completed_jobs
from sturdis.drill.ledger import JobOutcome
from sturdis.drill.load.plan import JobKind
from sturdis.drill.stage import DRILL_QUEUES, DrillRun
from sturdis.model.report import Verdict
from tests.cluster.drills.faulty import TornWriteFault, deploy_for_faults, now
from tests.cluster.drills.scenes import (
    LOAD,
    SCENARIO,
    CallbackFault,
    assert_no_loss,
    count_events,
    format_outcome,
    get_first_event_time,
    make_fault,
    run_under_load,
)
from tests.support.servers import wait_until

pytestmark = pytest.mark.xdist_group("faults")

FILLING = 100_000
"""Bytes of a job that fills the memory: the limit is met in seconds."""
REFUSED = 20
WORKED_OFF = 20
"""Jobs done while adds are refused. Not all: who finishes a job is given the next one, but a worker
that has none is refused one."""


@pytest.fixture(scope="module")
def redis(cluster, tmp_path_factory):
    """Give a deployment that stays whole, one fault after the other."""
    with deploy_for_faults(cluster, tmp_path_factory.mktemp("faults")) as instance:
        yield instance


@pytest.mark.usefixtures("machine")
@pytest.mark.thorough
def test_kill_9_under_a_torn_transaction_loses_no_acknowledged_job(redis, tmp_path, report_metrics):
    twice = msgspec.structs.replace(SCENARIO, rounds=2, observe=0.0)
    before = redis.status()["restartCount"]
    repairs = []

    class Noted(TornWriteFault):
        def undo(self, number, seconds):
            served = super().undo(number, seconds)
            repairs.extend(re.findall(r"^mended: cut \d+ bytes .*", redis.log(), re.MULTILINE))
            return served

    outcome = run_under_load(redis, tmp_path, lambda _on, _run: Noted(redis), twice)
    assert redis.status()["restartCount"] - before == len(repairs) == 2
    report_metrics(format_outcome("kill -9 with a torn transaction, twice", outcome))
    assert_no_loss(outcome)


@pytest.mark.thorough
def test_changed_configuration_loses_no_acknowledged_job(redis, tmp_path, report_metrics):
    before = redis.uid()
    always = "persistence: {fsync: always}\n"
    outcome = run_under_load(redis, tmp_path, make_fault(lambda: redis.apply(always)))
    assert redis.uid() != before
    assert redis.says("CONFIG", "GET", "appendfsync").split() == ["appendfsync", "always"]
    report_metrics(format_outcome("configuration roll", outcome))
    assert_no_loss(outcome)


@pytest.mark.thorough
def test_counts_jobs_lost_to_a_fault(redis, tmp_path, report_metrics):
    delayed = msgspec.structs.replace(LOAD, longest_delay=5000)
    scenario = msgspec.structs.replace(SCENARIO, load=delayed)
    outcome = run_under_load(redis, tmp_path, make_fault(lambda: redis.says("FLUSHALL")), scenario)
    report_metrics(format_outcome("FLUSHALL, which no promise covers", outcome))
    assert outcome.account
    fates = outcome.account.outcome_counts
    assert outcome.verdict is Verdict.FAIL
    assert fates[JobOutcome.LOST] > 0
    assert fates[JobOutcome.LOST] + fates[JobOutcome.PROCESSED] == len(outcome.account.entries)


@pytest.mark.alone  # a busy machine fills it too slowly
@pytest.mark.thorough
def test_full_memory_drains_without_an_oom_kill(cluster, tmp_path, report_metrics):
    kinds = (JobKind.PLAIN, JobKind.FLOW)
    heavy = msgspec.structs.replace(
        LOAD, rate=40.0, filling=FILLING, work=200, jobs_at_once=3, mix=kinds
    )
    # The load fills it by itself, maybe while it gets steady.
    filling = msgspec.structs.replace(SCENARIO, load=heavy, under_load=(0.0, 0.0), observe=0.0)

    def fill(on: DeploymentUnderTest, run: DrillRun) -> CallbackFault:
        def filled() -> None:
            wait_until(
                lambda: count_events(run, AddRejected) >= REFUSED, "adds are refused", seconds=300
            )
            full = get_first_event_time(run, AddRejected)
            wait_until(
                lambda: count_events(run, JobProcessed, full) >= WORKED_OFF,
                "jobs are done",
                seconds=300,
            )
            cleaned = now()
            clean_completed_jobs(on.address, [(run.prefix, name) for name in DRILL_QUEUES])
            wait_until(
                lambda: count_events(run, AddAcknowledged, cleaned) > 0, "adds go on", seconds=300
            )

        return CallbackFault(filled)

    with deploy_for_faults(cluster, tmp_path, "memory: {limit: 64Mi}\n") as redis:
        outcome = run_under_load(redis, tmp_path, fill, filling)
        status = redis.status()
    report_metrics(format_outcome("memory full", outcome))
    assert (outcome.figures["refused"] or 0) >= REFUSED
    assert status["restartCount"] == 0
    assert status["lastState"] == {}
    assert_no_loss(outcome)
