"""Backward-compatible wrappers for the drill functions of `sturdis.wiring`."""

import tempfile
from collections.abc import Callable, Mapping
from contextlib import nullcontext
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Protocol

from msgspec.structs import replace

from sturdis.drill import report, run, scenario_files, verdict
from sturdis.drill.events import PhaseEvent, PhaseName
from sturdis.drill.load import log
from sturdis.drill.report import DrillOptions, StoredRun
from sturdis.drill.undo import UndoStep
from sturdis.errors import UsageError
from sturdis.model.spec import Spec
from sturdis.model.spec.load import load_spec
from sturdis.model.target import ClusterRequest

TEXT = 78
"""Description column width used by `drill list -v` in older versions."""


@dataclass(frozen=True)
class Changes:
    """Overrides for the settings in a drill file."""

    seed: int
    rounds: int | None = None
    modules: str | None = None
    """Directory with BullMQ in its node_modules, or None to generate load only from Python."""
    load: Mapping[str, Any] = field(default_factory=dict)
    """Overrides for the load settings."""
    scenario: Mapping[str, Any] = field(default_factory=dict)
    """Overrides for the other fields of the drill file."""


@dataclass(frozen=True)
class Outcome(verdict.DrillOutcome):
    """The result of a run, including its phases."""

    phases: tuple[PhaseEvent, ...] = ()

    def lines(self) -> list[str]:
        """Format the job counts and verdict reasons as lines of text."""
        return list(report.format_outcome(self))


@dataclass(frozen=True)
class DrillRequest:
    """A request to run or list drills. See `run.run_drills` for the fields."""

    choices: DrillOptions = field(default_factory=DrillOptions)
    drills: tuple[str, ...] = ()
    seed: int | None = None
    rounds: int | None = None
    keep: bool = False
    cluster: ClusterRequest | None = None
    spec: Spec = field(default_factory=Spec)
    """The configuration of the deployment in the cluster."""


class Hear(Protocol):
    """Callbacks for drill progress."""

    def begins(self, drill: str, seed: int, rounds: int) -> None:
        """Handle the start of a drill."""

    def part(self, part: PhaseName, number: int) -> None:
        """Handle the start of a phase, in round `number`."""

    def ended(self, run: StoredRun, folder: str) -> None:
        """Handle the result of a drill, which is stored in `folder`."""


def drill(
    named: str,
    changes: Changes,
    *,
    target: str = report.LOCAL_TARGET,
    server: str | None = None,
    guarded: bool = True,
    configuration: str | None = None,
    folder: Path | None = None,
) -> Outcome:
    """Run a drill. See `run.run_drill`."""
    scenario = scenario_files.load_scenario(named)
    load = scenario.load and replace(scenario.load, **changes.load)
    scenario = replace(scenario, load=load, **changes.scenario)
    choices = DrillOptions(
        target=target,
        server=server,
        guarded=guarded,
        configuration=configuration,
        modules=changes.modules,
    )
    with nullcontext(folder) if folder else tempfile.TemporaryDirectory() as name:
        run_dir = Path(name)
        result = run.run_drill(
            scenario, choices, seed=changes.seed, rounds=changes.rounds, folder=run_dir
        )
        events = log.read_events(run_dir) if result.account else ()
    phases = sorted(
        (event for event in events if isinstance(event, PhaseEvent)), key=lambda event: event.at
    )
    return Outcome(**vars(result), phases=tuple(phases))


def list_drills(request: DrillRequest) -> tuple[run.DrillAvailability, ...]:
    """List the requested drills (all by default) and whether each can run on the target."""
    scenarios = [scenario_files.load_scenario(name) for name in request.drills]
    if not scenarios:
        return run.list_drills(_build_options(request))
    with run._open_target(_build_options(request)) as target:  # noqa: SLF001  it lists shipped drills only
        return tuple(
            run.DrillAvailability(scenario, tuple(target.lacking(scenario)))
            for scenario in scenarios
        )


def run_drills(request: DrillRequest, hear: Hear) -> tuple[StoredRun, ...]:
    """Run drills and save their results. See `run.run_drills`."""

    def notify(notice: run.DrillProgressEvent) -> None:
        match notice:
            case run.DrillStarted():
                hear.begins(notice.drill, notice.seed, notice.rounds)
            case run.PhaseStarted():
                hear.part(notice.phase, notice.round)
            case run.DrillFinished():
                hear.ended(notice.run, str(notice.folder))

    return run.run_drills(
        request.drills,
        _build_options(request),
        seed=request.seed,
        rounds=request.rounds,
        keep=request.keep,
        notify=notify,
    )


def undo_drills(tell: Callable[[UndoStep], None] = lambda _step: None) -> None:
    """Clean up after killed drills. See `run.undo_drills`."""
    run.undo_drills(tell)


def _build_options(request: DrillRequest) -> DrillOptions:
    """Return the drill options, targeting the request's cluster if it has one."""
    choices = request.choices
    cluster = request.cluster
    if cluster is None:
        return choices
    choices = replace(
        choices,
        target=cluster.context or "",
        in_cluster=True,
        namespace=cluster.namespace,
        spec=choices.spec or cluster.commands.spec_file,
        environment=choices.environment or cluster.commands.environment,
    )
    file = Path(choices.spec) if choices.spec else None
    # Drills read the config from its file, so a mismatch would target the wrong deployment.
    if cluster.context is None or load_spec(file, choices.environment) != request.spec:
        raise UsageError(
            "usage",
            "a drill in a cluster needs a context, and the file of its spec",
            why="the request names no context, or its spec is not that of the file",
            do="call drill.run.run_drills with Choices(CONTEXT, in_cluster=True, spec=FILE)",
        )
    return choices
