"""`drill`: list and run drills, report on a run, and undo what a killed drill left behind."""

import random
import shutil
import tempfile
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, nullcontext, suppress
from dataclasses import dataclass, replace
from pathlib import Path
from typing import TYPE_CHECKING, Any
from uuid import uuid4

from sturdis.drill import configurations, scenario_files, verdict
from sturdis.drill.report import LOCAL, UP, Choices, StoredReason, StoredRun
from sturdis.drill.scenario import MOST_ROUNDS, NEVER, Scenario
from sturdis.drill.verdict import Outcome
from sturdis.errors import FormatError, SturdisError, UsageError
from sturdis.model.report import Verdict

if TYPE_CHECKING:
    from sturdis.drill.events import PhaseName, Survey
    from sturdis.drill.report import Report
    from sturdis.drill.rounds import NotifyPhase
    from sturdis.drill.stage import DrillRun, Target
    from sturdis.drill.undo import Step

USUAL_MODULES = ("examples/bullmq", ".")
"""Directories searched for BullMQ for Node.js if none is specified."""

MOST_SEED = (1 << 31) - 1

WITHOUT_VERDICT = frozenset({"drill.log_lost", "drill.not_undone", "drill.not_marked"})
"""Errors that are raised instead of becoming a verdict, because the user must act first."""


@dataclass(frozen=True)
class ListedDrill:
    """A drill and any reasons why it cannot run on the target."""

    scenario: Scenario
    lacking: tuple[str, ...]
    """Reasons why the drill cannot run; empty if it can."""


@dataclass(frozen=True)
class Begun:
    """Emitted when a drill starts."""

    drill: str
    seed: int
    rounds: int


@dataclass(frozen=True)
class PhaseBegun:
    """Emitted when a phase starts. `round` is 0 for phases outside any round."""

    phase: "PhaseName"
    round: int


@dataclass(frozen=True)
class Ended:
    """Emitted after a drill has finished and its result has been saved."""

    run: StoredRun
    folder: Path


Notice = Begun | PhaseBegun | Ended


def list_drills(choices: Choices) -> tuple[ListedDrill, ...]:
    """Return all drills, and whether each can run on the target. Nothing is changed.

    Raises:
        SturdisError: The target does not exist, or is not marked for drills.
    """
    with _target(choices) as target:
        return tuple(
            ListedDrill(scenario, tuple(target.lacking(scenario)))
            for scenario in scenario_files.shipped()
        )


def run_drills(
    drills: Sequence[str],
    choices: Choices,
    *,
    seed: int | None = None,
    rounds: int | None = None,
    keep: bool = False,
    notify: Callable[[Notice], None] = lambda _notice: None,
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
        DrillError: `drill.running`, `drill.left_behind` or `drill.not_marked`. Also raised
            for an invalid or unknown drill, an unwritable log, or a failed undo step.
        SturdisError: The target does not exist.
    """
    from sturdis.drill import store
    from sturdis.drill.load import process

    _check_request(drills, choices, seed, rounds)
    modules = _modules(choices)
    process.commands(modules)  # Fail before making any changes.
    seed = random.SystemRandom().randrange(MOST_SEED) if seed is None else seed
    with store.alone(), _target(choices) as target:
        store.refuse_left_behind()
        if server := _describe(target, choices):
            announce(server)
        runs = []
        for name in drills or _all_for(target):
            scenario = scenario_files.find(name)
            folder = store.new_folder(scenario.name, seed)
            run = _drill_run(scenario, seed, rounds, folder=folder, modules=modules)
            runs.append(_run_stored(target, run, name, choices=choices, notify=notify))
            if runs[-1].verdict is Verdict.PASS and not keep:
                store.forget_data(folder)
        return tuple(runs)


def _check_request(
    drills: Sequence[str], choices: Choices, seed: int | None, rounds: int | None
) -> None:
    check_options(choices, seed, rounds)
    for name in drills:
        scenario_files.find(name)


def check_options(choices: Choices, seed: int | None, rounds: int | None) -> None:
    """Validate the options up front, before any changes are made.

    Raises:
        UsageError: `usage`.
    """
    for option, value, minimum, maximum in (
        ("--rounds", rounds, 1, MOST_ROUNDS), ("--seed", seed, 0, MOST_SEED),
    ):  # fmt: skip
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
        if is_given and choices.target != LOCAL:
            raise UsageError(
                "usage",
                f"{option} only works with --target local",
                why="it affects how the server is started, and other servers are already running",
                do=f"remove {option}, or remove --target and --context",
            )


def _describe(target: "Target", choices: Choices) -> str:
    """Describe the server and the source of its address. Empty for a temporary server."""
    from sturdis.drill.local.target import UpTarget

    if choices.in_cluster:
        from sturdis.drill.cluster.target import ClusterDrillTarget

        if isinstance(target, ClusterDrillTarget):
            return f"{target.spec.namespace}/{target.spec.name} (from --context {choices.target})"
    return target.described if isinstance(target, UpTarget) else ""


def _all_for(target: "Target") -> list[str]:
    """Return the names of the built-in drills that this type of target supports."""
    return [
        scenario.name
        for scenario in scenario_files.shipped()
        if not any(reason.endswith(NEVER) for reason in target.lacking(scenario))
    ]


def _modules(choices: Choices) -> Path | None:
    """Return the folder with Node's BullMQ: the user's choice, else one of `USUAL_MODULES`."""
    if choices.modules is not None:
        return Path(choices.modules)
    candidates = map(Path, USUAL_MODULES if shutil.which("node") else ())
    return next(
        (folder for folder in candidates if (folder / "node_modules/bullmq").is_dir()), None
    )


def _drill_run(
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


def _run_stored(
    target: "Target",
    run: "DrillRun",
    name: str,
    choices: Choices,
    notify: Callable[[Notice], None],
) -> StoredRun:
    """Run one drill and store its result. If it is aborted, store the reason."""
    from sturdis.access.local import signals
    from sturdis.drill import store
    from sturdis.drill.local.server import CLOCK

    started_at = CLOCK.now()
    notify(Begun(name, run.seed, run.rounds))

    def finish(outcome: Outcome, survey: "Survey | None") -> StoredRun:
        stored = _stored(
            run,
            outcome,
            drill=name,
            choices=choices.without_password(),
            server=target.server,
            began=started_at,
            ended=CLOCK.now(),
        )
        with signals.deferred():
            store.write(run.folder, stored, survey)
        return stored

    abort_reason = "the drill stopped because of a bug in Sturdis"
    with signals.once():  # a second Ctrl-C would leave the run without a result
        try:
            result = finish(
                *run_on(target, run, lambda phase, number: notify(PhaseBegun(phase, number)))
            )
        except KeyboardInterrupt:
            abort_reason = "the drill was interrupted"
            raise
        except SturdisError as error:
            abort_reason = _reason(error)
            raise
        finally:
            if not (run.folder / store.RESULT).exists():
                with signals.deferred(), suppress(SturdisError):  # the first error is reported
                    finish(verdict.not_run([abort_reason]), None)
    notify(Ended(result, run.folder))
    return result


def _stored(run: "DrillRun", outcome: Outcome, **known: Any) -> StoredRun:
    """Build the stored result of a run; `known` supplies the remaining fields."""
    from sturdis.drill.load import process

    scenario = run.scenario
    return StoredRun(
        bullmq=process.release(run.modules) if scenario.load and run.modules else "",
        hypothesis=scenario.hypothesis,
        fault=str(scenario.fault.__struct_config__.tag),
        undo=scenario.undo,
        seed=run.seed,
        rounds=run.rounds,
        reasons=tuple(StoredReason(verdict, what) for verdict, what in outcome.found),
        figures=outcome.figures,
        longest_fsync=outcome.timing.longest_fsync,
        lock_duration=scenario.load.lock_duration if scenario.load else 0,
        stalled_interval=scenario.load.stalled_interval if scenario.load else 0,
        **known,
    )


def run_on(
    target: "Target", run: "DrillRun", notify: "NotifyPhase" = lambda _phase, _round: None
) -> "tuple[Outcome, Survey | None]":
    """Run a drill on a target, and return its outcome and the final scan of its jobs.

    Raises:
        DrillError: The log cannot be written, or something could not be undone.
    """
    from sturdis.drill import rounds
    from sturdis.drill.load import log

    if blockers := target.lacking(run.scenario):
        return verdict.not_run(blockers), None
    result, cleanup_error = None, None
    try:
        with target.stage(run) as stage:
            result = rounds.run_rounds(stage, notify)
    except SturdisError as error:
        if error.code in WITHOUT_VERDICT:
            raise
        if result is None:
            return verdict.not_run([_reason(error)]), None
        cleanup_error = _reason(error)
    outcome = verdict.conclude(run.scenario, log.read(run.folder), result)
    if cleanup_error:  # Downgrade a pass to unknown, but keep a failure.
        findings = verdict.worst_first([*outcome.found, (Verdict.UNKNOWN, cleanup_error)])
        outcome = replace(outcome, found=findings)
    return outcome, result.survey


def _reason(error: SturdisError) -> str:
    return f"{error.what}: {error.why}"


def drill(
    scenario: Scenario | str,
    choices: Choices | None = None,
    *,
    seed: int,
    rounds: int | None = None,
    folder: Path | None = None,
) -> Outcome:
    """Run one drill and return its outcome, which is not stored.

    Args:
        scenario: The drill, its name, or the path of its file.
        choices: See `run_drills`. Without `modules`, only Python generates load.
        seed: See `run_drills`.
        rounds: See `run_drills`.
        folder: A new or empty directory for the logs and data, or None to discard them.

    Raises:
        SturdisError: As for `run_drills`.
    """
    resolved_scenario = scenario_files.find(scenario) if isinstance(scenario, str) else scenario
    choices = choices or Choices()
    modules = Path(choices.modules) if choices.modules else None
    with (
        _target(choices) as target,
        nullcontext(folder) if folder else tempfile.TemporaryDirectory() as run_dir,
    ):
        return run_on(
            target,
            _drill_run(
                scenario=resolved_scenario,
                seed=seed,
                rounds=rounds,
                folder=Path(run_dir),
                modules=modules,
            ),
        )[0]


@contextmanager
def _target(choices: Choices) -> "Iterator[Target]":
    """Yield the target selected by `choices`, after checking that it allows drills."""
    if choices.in_cluster:
        from sturdis.drill.cluster import target as cluster_target

        with cluster_target.find(choices) as target:
            yield target
        return
    from sturdis.drill.local import target as local_target

    if choices.target == LOCAL:
        name = choices.configuration or configurations.DEPLOYMENT
        settings = configurations.settings_of(name)
        guarded = choices.guarded and name == configurations.DEPLOYMENT
        yield local_target.LocalTarget(choices.server, guarded=guarded, settings=settings)
    else:
        yield local_target.find_up(None if choices.target == UP else choices.target)


def undo_drills(notify: "Callable[[Step], None]" = lambda _step: None) -> None:
    """Undo what killed drills left behind; `notify` is called with each step that was undone.

    A step that fails does not stop the others.

    Raises:
        DrillError: `drill.running`: a drill is running. `drill.not_undone`, `drill.log_damaged` or
            `drill.log_lost`: something is left, after everything was tried.
        FormatError: `format.newer`: a journal was left alone; the others were undone.
    """
    from sturdis.drill import journal, store

    failed: list[SturdisError] = []
    with store.alone():
        for folder in journal.left_behind(store.home()):
            try:
                journal.Journal(folder).close(notify)
            except SturdisError as error:
                failed.append(error)
    journal.refuse_failed(failed)


def report_drill(named: str | None = None) -> "Report":
    """Return the report of a stored run.

    Args:
        named: The run's name, a prefix of it, or its folder; None for the latest run.

    Raises:
        DrillError: `drill.no_run`, `drill.log_damaged` or `drill.log_lost`. A run also counts
            as damaged if its logs and final scan do not match the stored result.
        FormatError: `format.newer`.
    """
    from sturdis.drill import report, store
    from sturdis.drill.load import log

    folder = store.find(named)
    try:
        run, survey = store.read(folder)
        events = log.read(folder)
    except FormatError as error:
        if named is None and (advice := store.readable_alternative()):
            error.do += f"\n{advice}"
        raise
    drill_report = report.report(run, events, survey, str(folder))
    if differences := report.differences(run, events, drill_report.account):
        raise store.damaged(folder, differences)
    return drill_report
