"""Helpers for running drills from the CLI, or with a fault supplied by the test."""

import json
import uuid
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from sturdis.drill import run as drill_run
from sturdis.drill.cluster import target as cluster_target
from sturdis.drill.cluster.deployment import DeploymentUnderTest
from sturdis.drill.cluster.target import ClusterDrillTarget
from sturdis.drill.events import Event
from sturdis.drill.fault_options import PodDelete
from sturdis.drill.ledger import JobOutcome
from sturdis.drill.load import log as load_log
from sturdis.drill.report import DrillOptions
from sturdis.drill.scenario import LoadSpec, Measurements, Scenario, SteadyState
from sturdis.drill.stage import DrillEnvironment, DrillRun, FaultInjector
from sturdis.drill.verdict import DrillOutcome
from sturdis.model.report import Verdict
from tests.cluster.drills.faulty import FaultyDeployment
from tests.cluster.machine.places import HOOKS
from tests.support.running import sturdis

LOAD = LoadSpec(rate=20.0, lock_duration=2000, stalled_interval=1000)
"""BullMQ's 30-second defaults would delay the final verdict by 90 seconds."""

SCENARIO = Scenario(
    name="of-a-test",
    hypothesis="What the test does costs no acknowledged job.",
    fault=PodDelete(),  # replaced by the test's fault
    undo="The test does it.",
    needs=(),
    load=LOAD,
    steady=SteadyState(acknowledged=50, processed=25),
    rounds=1,
    under_load=(2.0, 3.0),
    observe=4.0,
    serves_again_within=120.0,
)


@dataclass
class CallbackFault:
    """A fault that runs a callback and ends when the callback returns."""

    do: Callable[[], object]

    def prepare(self) -> None:
        """Do nothing."""

    def inject(self, _number: int) -> Sequence[Event]:
        self.do()
        return ()

    def undo(self, _number: int, _seconds: float) -> Sequence[Event]:
        return ()

    def figures(self) -> Measurements:
        return {}


@dataclass
class _CustomFaultTarget:
    """A drill target that injects a fault supplied by the test."""

    target: ClusterDrillTarget
    fault: Callable[[DeploymentUnderTest, DrillRun], FaultInjector]

    @property
    def server(self) -> str:
        return self.target.server

    def lacking(self, _scenario: Scenario) -> Sequence[str]:
        return ()

    @contextmanager
    def stage(self, run: DrillRun) -> Iterator[DrillEnvironment]:
        with self.target.stage(run, lambda on: self.fault(on, run)) as stage:
            yield stage


def run_under_load(
    redis: FaultyDeployment,
    folder: Path,
    fault: Callable[[DeploymentUnderTest, DrillRun], FaultInjector],
    scenario: Scenario = SCENARIO,
) -> DrillOutcome:
    """Inject a fault while a workload runs, and check the outcome of every job."""
    choices = DrillOptions(
        redis.deployed.cluster.context,
        in_cluster=True,
        spec=str(redis.deployed.file),
        hooks=str(HOOKS),
    )
    run = DrillRun(
        scenario=scenario,
        seed=9,
        rounds=scenario.rounds,
        folder=folder / uuid.uuid4().hex,
        name=uuid.uuid4().hex,
    )
    with cluster_target.open_cluster_target(choices) as target:
        outcome, _survey = drill_run.run_on_target(_CustomFaultTarget(target, fault), run)
    return outcome


def make_fault(
    do: Callable[[], object],
) -> Callable[[DeploymentUnderTest, DrillRun], FaultInjector]:
    """Wrap a callback as a fault factory."""
    return lambda _on, _run: CallbackFault(do)


def count_events(run: DrillRun, kind: type[Event], since: int = 0) -> int:
    """Count the events of a given type that were logged at or after `since`."""
    events = load_log.read_events(run.folder)
    return sum(isinstance(event, kind) and event.at >= since for event in events)


def get_first_event_time(run: DrillRun, kind: type[Event]) -> int:
    """Return the time of the first event of a given type, in Unix milliseconds."""
    events = load_log.read_events(run.folder)
    return min(event.at for event in events if isinstance(event, kind))


def format_outcome(what: str, outcome: DrillOutcome) -> str:
    """Return a one-line summary of a drill's outcome."""
    assert outcome.account, outcome.reasons
    return _format_stats(what, outcome.figures)


def _format_stats(what: str, figures: Measurements) -> str:
    names = ("double_adds", "redeliveries", "replays", "refused", "in_doubt")
    rest = ", ".join(f"{name} {figures[name]:g}" for name in names)
    return (
        f"fault {what}: acknowledged {figures['acknowledged']:g}, LOST {figures['lost']:g}, "
        f"downtime {figures['downtime']}s, {rest}"
    )


def assert_no_loss(outcome: DrillOutcome) -> None:
    """Assert that every acknowledged job was processed."""
    assert outcome.account
    assert outcome.verdict is Verdict.PASS, outcome.reasons
    assert outcome.account.outcome_counts[JobOutcome.PROCESSED] == len(outcome.account.entries) > 0


@dataclass(frozen=True)
class DrillResult:
    """The result of `sturdis drill run`."""

    status: int
    run: dict[str, Any]
    """The report of the run, or an empty dict if nothing ran."""
    aside: str

    def line(self, what: str) -> str:
        return _format_stats(what, self.run["figures"])


def build_target_args(redis: FaultyDeployment, *, context: str = "") -> Sequence[str]:
    """Return the options that name the deployment."""
    deployed = redis.deployed
    return ("--context", context or deployed.cluster.context, "--spec", str(deployed.file))


def build_drill_args(
    redis: FaultyDeployment, name: str, *, hooks: bool = True, context: str = ""
) -> Sequence[str]:
    """Return the command-line arguments for running a drill."""
    hands = ("--hooks", str(HOOKS)) if hooks else ()
    return ("drill", "run", name, "--seed", "9", *build_target_args(redis, context=context), *hands)


def list_leftovers(redis: FaultyDeployment) -> list[str]:
    """Return the pods and ConfigMaps left behind by a drill."""
    listed = redis.deployed.kubectl("get", "pods,configmaps", "--output=name").split()
    return [name for name in listed if "-drill-" in name]


def drill(redis: FaultyDeployment, name: str, *args: str, **how: Any) -> DrillResult:
    """Run a drill through the CLI."""
    result = sturdis(*build_drill_args(redis, name, **how), *args, "--json", timeout=400)
    report = json.loads(result.stdout)
    assert "runs" in report, report
    return DrillResult(result.returncode, report["runs"][0], result.stderr)


def assert_passed(drilled: DrillResult) -> None:
    """Assert that the drill passed without losing jobs."""
    assert drilled.status == 0, (drilled.run, drilled.aside)
    assert drilled.run["figures"]["lost"] == 0
    assert drilled.run["figures"]["processed"] == drilled.run["figures"]["acknowledged"] > 0
