"""The `drill` command: list and run drills, show reports, and clean up killed runs."""

import random
import shutil
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass, replace
from pathlib import Path
from typing import TYPE_CHECKING, Any
from uuid import uuid4

from sturdis.drill import configurations, scenario_files, verdict
from sturdis.drill.report import LOCAL_TARGET, UP_TARGET, DrillOptions, StoredReason, StoredRun
from sturdis.drill.scenario import MAX_ROUNDS, UNSUPPORTED_REASON, Scenario
from sturdis.drill.verdict import DrillOutcome
from sturdis.errors import FormatError, SturdisError, UsageError
from sturdis.model.report import Verdict

if TYPE_CHECKING:
    from sturdis.drill.events import JobScan, PhaseName
    from sturdis.drill.report import DrillReport
    from sturdis.drill.rounds import PhaseCallback
    from sturdis.drill.stage import DrillRun, DrillTarget
    from sturdis.drill.undo import UndoStep

DEFAULT_MODULE_DIRS = ("examples/bullmq", ".")
"""Directories searched for BullMQ for Node.js if none is specified."""

MAX_SEED = (1 << 31) - 1

FATAL_ERROR_CODES = frozenset({"drill.log_lost", "drill.not_undone", "drill.not_marked"})
"""Error codes that require user action, and are raised instead of reported as a verdict."""


@dataclass(frozen=True)
class DrillAvailability:
    """A drill and any reasons why it cannot run on the target."""

    scenario: Scenario
    lacking: tuple[str, ...]
    """Reasons why the drill cannot run, if any."""


@dataclass(frozen=True)
class DrillStarted:
    """Emitted when a drill starts."""

    drill: str
    seed: int
    rounds: int


@dataclass(frozen=True)
class PhaseStarted:
    """Emitted when a phase starts. `round` is 0 for phases outside any round."""

    phase: "PhaseName"
    round: int


@dataclass(frozen=True)
class DrillFinished:
    """Emitted after a drill has finished and its result has been saved."""

    run: StoredRun
    folder: Path


DrillProgressEvent = DrillStarted | PhaseStarted | DrillFinished


def list_drills(choices: DrillOptions) -> tuple[DrillAvailability, ...]:
    """List all drills and whether each can run on the target, without making changes.

    Raises:
        SturdisError: The target does not exist, or is not marked for drills.
    """
    with open_target(choices) as target:
        return tuple(
            DrillAvailability(scenario, tuple(target.lacking(scenario)))
            for scenario in scenario_files.load_builtin_scenarios()
        )


def run_drills(
    drills: Sequence[str],
    choices: DrillOptions,
    *,
    seed: int | None = None,
    rounds: int | None = None,
    keep: bool = False,
    notify: Callable[[DrillProgressEvent], None] = lambda _notice: None,
    announce: Callable[[str], None] = lambda _server: None,
) -> tuple[StoredRun, ...]:
    """Run drills sequentially and save each result in the user's state directory.

    If the target lacks a required capability, the drill is skipped and its verdict is unknown.

    Args:
        drills: Drill names or file paths. If empty, run all that the target type supports.
        choices: The target and the server configuration.
        seed: The random seed, or None to generate one.
        rounds: How many times to inject the fault, or None for each drill's default.
        keep: Keep the server's data even if the drill passes.
        notify: Called with each progress event.
        announce: Called first with the server under test, unless it is temporary.

    Raises:
        UsageError: An option is invalid.
        DrillError: `drill.running`, `drill.left_behind` or `drill.not_marked`. Also
            raised
            for an invalid or unknown drill, an unwritable log, or a failed undo step.
        SturdisError: The target does not exist.
    """
    from sturdis.drill import store
    from sturdis.drill.load import process

    _check_request(drills, choices, seed, rounds)
    modules = _find_modules_dir(choices)
    process.build_load_commands(modules)  # Fail before making any changes.
    seed = random.SystemRandom().randrange(MAX_SEED) if seed is None else seed
    with store.hold_drill_lock(), open_target(choices) as target:
        store.require_no_abandoned_runs()
        if server := _describe_target(target, choices):
            announce(server)
        runs = []
        for name in drills or _list_supported_drills(target):
            scenario = scenario_files.load_scenario(name)
            folder = store.create_run_dir(scenario.name, seed)
            run = create_run(scenario, seed, rounds, folder=folder, modules=modules)
            runs.append(_run_and_save(target, run, name, choices=choices, notify=notify))
            if runs[-1].verdict is Verdict.PASS and not keep:
                store.remove_server_data(folder)
        return tuple(runs)


def _check_request(
    drills: Sequence[str], choices: DrillOptions, seed: int | None, rounds: int | None
) -> None:
    check_options(choices, seed, rounds)
    for name in drills:
        scenario_files.load_scenario(name)


def check_options(choices: DrillOptions, seed: int | None, rounds: int | None) -> None:
    """Validate the options up front, before any changes are made.

    Raises:
        UsageError: `usage`.
    """
    for option, value, minimum, maximum in (
        ("--rounds", rounds, 1, MAX_ROUNDS),
        ("--seed", seed, 0, MAX_SEED),
    ):
        if value is not None and not minimum <= value <= maximum:
            raise UsageError(
                "usage",
                f"{option} {value} is out of range",
                why=f"the value must be a whole number from {minimum} to {maximum}",
                do=f"pass a number in that range, or omit {option}",
            )
    options = {
        "--server": choices.server is not None,
        "--configuration": choices.configuration is not None,
        "--no-guard": not choices.guarded,
    }
    for option, is_given in options.items():
        if is_given and choices.target != LOCAL_TARGET:
            raise UsageError(
                "usage",
                f"{option} only works with --target local",
                why="it affects how the server is started, and other servers are already running",
                do=f"remove {option}, or remove --target and --context",
            )


def _describe_target(target: "DrillTarget", choices: DrillOptions) -> str:
    """Describe the server and the source of its address. Empty for a temporary server."""
    from sturdis.drill.local.target import SupervisedTarget

    if choices.in_cluster:
        from sturdis.drill.cluster.target import ClusterDrillTarget

        if isinstance(target, ClusterDrillTarget):
            return f"{target.spec.namespace}/{target.spec.name} (from --context {choices.target})"
    return target.described if isinstance(target, SupervisedTarget) else ""


def _list_supported_drills(target: "DrillTarget") -> list[str]:
    """Return the names of the built-in drills that this type of target supports."""
    return [
        scenario.name
        for scenario in scenario_files.load_builtin_scenarios()
        if not any(reason.endswith(UNSUPPORTED_REASON) for reason in target.lacking(scenario))
    ]


def _find_modules_dir(choices: DrillOptions) -> Path | None:
    """Return the directory with BullMQ for Node.js, by default from `DEFAULT_MODULE_DIRS`."""
    if choices.modules is not None:
        return Path(choices.modules)
    candidates = map(Path, DEFAULT_MODULE_DIRS if shutil.which("node") else ())
    return next(
        (folder for folder in candidates if (folder / "node_modules/bullmq").is_dir()), None
    )


def create_run(
    scenario: Scenario, seed: int, rounds: int | None, folder: Path, modules: Path | None
) -> "DrillRun":
    from sturdis.drill.stage import DrillRun

    rounds = scenario.rounds if rounds is None else rounds
    return DrillRun(
        scenario=scenario,
        seed=seed,
        rounds=rounds,
        folder=folder,
        name=uuid4().hex,
        modules=modules,
    )


def _run_and_save(
    target: "DrillTarget",
    run: "DrillRun",
    name: str,
    choices: DrillOptions,
    notify: Callable[[DrillProgressEvent], None],
) -> StoredRun:
    """Run one drill and store its result. If it is aborted, store the reason."""
    from sturdis.access.local import signals
    from sturdis.drill import store
    from sturdis.drill.local.server import CLOCK

    started_at = CLOCK.now()
    notify(DrillStarted(name, run.seed, run.rounds))

    def finish(outcome: DrillOutcome, survey: "JobScan | None") -> StoredRun:
        stored = _build_stored_run(
            run,
            outcome,
            drill=name,
            choices=choices.without_password(),
            server=target.server,
            began=started_at,
            ended=CLOCK.now(),
        )
        with signals.defer_signals():
            store.write_result(run.folder, stored, survey)
        return stored

    abort_reason = "the drill stopped because of a bug in Sturdis"
    with signals.interrupt_once():  # a second Ctrl-C would leave the run without a result
        try:
            result = finish(
                *run_on_target(
                    target, run, lambda phase, number: notify(PhaseStarted(phase, number))
                )
            )
        except KeyboardInterrupt:
            abort_reason = "the drill was interrupted"
            raise
        except SturdisError as error:
            abort_reason = _format_reason(error)
            raise
        finally:
            if not (run.folder / store.RESULT_FILENAME).exists():
                with signals.defer_signals(), suppress(SturdisError):  # the first error is reported
                    finish(verdict.build_skipped_outcome([abort_reason]), None)
    notify(DrillFinished(result, run.folder))
    return result


def _build_stored_run(run: "DrillRun", outcome: DrillOutcome, **known: Any) -> StoredRun:
    """Build the stored result of a run; `known` supplies the remaining fields."""
    from sturdis.drill.load import process

    scenario = run.scenario
    return StoredRun(
        bullmq=process.read_bullmq_version(run.modules) if scenario.load and run.modules else "",
        hypothesis=scenario.hypothesis,
        fault=str(scenario.fault.__struct_config__.tag),
        undo=scenario.undo,
        seed=run.seed,
        rounds=run.rounds,
        reasons=tuple(
            StoredReason(*finding, is_metric=finding in outcome.metric_findings)
            for finding in outcome.found
        ),
        figures=outcome.figures,
        longest_fsync=outcome.timing.longest_fsync,
        lock_duration=scenario.load.lock_duration if scenario.load else 0,
        stalled_interval=scenario.load.stalled_interval if scenario.load else 0,
        **known,
    )


def run_on_target(
    target: "DrillTarget", run: "DrillRun", notify: "PhaseCallback" = lambda _phase, _round: None
) -> "tuple[DrillOutcome, JobScan | None]":
    """Run a drill on a target, and return its outcome and the final scan of its jobs.

    Raises:
        DrillError: The log cannot be written, or an undo step failed.
    """
    from sturdis.drill import rounds
    from sturdis.drill.load import log

    if blockers := target.lacking(run.scenario):
        return verdict.build_skipped_outcome(blockers), None
    result = None
    cleanup_error = None
    try:
        with target.stage(run) as stage:
            result = rounds.run_rounds(stage, notify)
    except SturdisError as error:
        if error.code in FATAL_ERROR_CODES:
            raise
        if result is None:
            return verdict.build_skipped_outcome([_format_reason(error)]), None
        cleanup_error = _format_reason(error)
    outcome = verdict.evaluate_run(run.scenario, log.read_events(run.folder), result)
    if cleanup_error:  # Downgrade a pass to unknown, but keep a failure.
        findings = verdict.sort_by_severity([*outcome.found, (Verdict.UNKNOWN, cleanup_error)])
        outcome = replace(outcome, found=findings)
    return outcome, result.survey


def _format_reason(error: SturdisError) -> str:
    return f"{error.what}: {error.why}"


@contextmanager
def open_target(choices: DrillOptions) -> "Iterator[DrillTarget]":
    """Yield the target selected by `choices`, after checking that it allows drills."""
    if choices.in_cluster:
        from sturdis.drill.cluster import target as cluster_target

        with cluster_target.open_cluster_target(choices) as target:
            yield target
        return
    from sturdis.drill.local import target as local_target

    if choices.target == LOCAL_TARGET:
        name = choices.configuration or configurations.DEFAULT_CONFIGURATION
        settings = configurations.get_settings(name)
        guarded = choices.guarded and name == configurations.DEFAULT_CONFIGURATION
        yield local_target.LocalTarget(choices.server, guarded=guarded, settings=settings)
    else:
        yield local_target.find_supervised_target(
            None if choices.target == UP_TARGET else choices.target
        )


def undo_drills(notify: "Callable[[UndoStep], None]" = lambda _step: None) -> None:
    """Clean up after killed drills, calling `notify` with each undone step.

    A step that fails does not stop the others.

    Raises:
        DrillError: `drill.running` if a drill is still running. `drill.not_undone`,
            `drill.log_damaged` or `drill.log_lost` if cleanup is incomplete after
            trying every step.
        FormatError: `format.newer` if a journal was skipped. The others are undone.
    """
    from sturdis.drill import journal, store

    failed: list[SturdisError] = []
    with store.hold_drill_lock():
        for folder in journal.find_abandoned_runs(store.get_runs_dir()):
            try:
                journal.Journal(folder).close(notify)
            except SturdisError as error:
                failed.append(error)
    journal.raise_combined_error(failed)


def report_drill(named: str | None = None) -> "DrillReport":
    """Return the report for a saved run.

    Args:
        named: The run's name, name prefix or directory. Defaults to the latest run.

    Raises:
        DrillError: `drill.no_run`, `drill.log_damaged` or `drill.log_lost`. A run is
            also considered damaged if its logs and final scan do not match its result.
        FormatError: `format.newer`.
    """
    from sturdis.drill import report, store
    from sturdis.drill.load import log

    folder = store.find_run_dir(named)
    try:
        run, survey = store.read_result(folder)
        events = log.read_events(folder)
    except FormatError as error:
        if named is None and (advice := store.suggest_readable_run()):
            error.do += f"\n{advice}"
        raise
    drill_report = report.build_report(run, events, survey, str(folder))
    if differences := report.describe_inconsistencies(run, events, drill_report.account):
        raise store.damaged_run_error(folder, differences)
    return drill_report
