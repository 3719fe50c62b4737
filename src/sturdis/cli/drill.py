"""`sturdis drill`: inject faults, and account for every job."""

import functools
import sys
import textwrap
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click
from click.core import ParameterSource
from msgspec import structs

from sturdis.cli.shared import completion
from sturdis.cli.shared.help import FoldingGroup
from sturdis.cli.shared.options import (
    ClusterOptions,
    Command,
    cluster_options,
    json_option,
    spec_option,
)
from sturdis.cli.shared.output import Output, labelled
from sturdis.cli.shared.targets import OPTION, TargetCommand
from sturdis.cli.shared.terminal import columns, is_terminal, paint
from sturdis.errors import SturdisError, UsageError
from sturdis.former.screens import LiveLine
from sturdis.model.report import Verdict, exit_status, tally
from sturdis.text.invocation import sturdis

if TYPE_CHECKING:
    from sturdis.drill.report import Choices, StoredRun
    from sturdis.drill.run import ListedDrill, Notice
    from sturdis.drill.undo import Step

COLOURS = {Verdict.PASS: "green", Verdict.UNKNOWN: "yellow", Verdict.FAIL: "red"}

SHOWN = 6
"""Most reasons that are shown for a run; `drill report` shows all."""

NAME, TEXT = 20, 78
"""Column widths in `drill list -v`: the drill's name, and its description."""


@click.group(cls=FoldingGroup)
def command() -> None:
    """Inject faults into a test server, and count lost jobs. A drill can destroy its data."""


class DrillCommand(TargetCommand):
    """A command whose target may also be `local` or `up`."""

    def __init__(self, *arguments: Any, **options: Any) -> None:
        super().__init__(*arguments, **options)
        self.params[0] = click.Option(
            [OPTION],
            metavar="TARGET",
            help="`local`, a temporary server (default); or `up` or the address of an "
            "`up --drills`.",
        )


_TARGET_OPTIONS: "tuple[Callable[[Any], Any], ...]" = (
    cluster_options,
    click.option(
        "--hooks",
        metavar="FILE",
        envvar="STURDIS_DRILL_HOOKS",
        help="Commands that control the cluster's nodes (default: $STURDIS_DRILL_HOOKS).",
    ),
    spec_option(),
    click.option(
        "--server",
        metavar="PATH",
        help="Server binary for a local drill, or `embedded`.",
    ),
)


def target_options(command: Command) -> Command:
    """Add the cluster and server options to a `DrillCommand`, which receives them as `choices`."""

    @functools.wraps(command)
    def with_choices(
        *arguments: Any,
        target: str | None,
        where: ClusterOptions,
        hooks: str | None,
        spec_file: Path | None,
        environment: str | None,
        server: str | None,
        **options: Any,
    ) -> Any:
        from sturdis.drill.report import LOCAL, Choices

        if where.names_a_cluster(target):
            choices = Choices(
                target=where.context or "",
                server=server,
                hooks=hooks,
                namespace=where.namespace,
                in_cluster=True,
                spec=None if spec_file is None else str(spec_file),
                environment=environment,
            )
        else:
            _refuse_hooks_without_cluster()
            choices = Choices(target or LOCAL, server=server)
        return command(*arguments, choices=choices, **options)

    return functools.reduce(
        lambda inner, option: option(inner), reversed(_TARGET_OPTIONS), with_choices
    )


def _refuse_hooks_without_cluster() -> None:
    typed = click.get_current_context().get_parameter_source("hooks")
    if typed is ParameterSource.COMMANDLINE:
        raise UsageError(
            "usage",
            "--hooks needs --context",
            why="its commands control the nodes of a cluster, and no cluster is named",
            do="name the cluster with --context, or leave --hooks out",
        )


@command.command(name="list", cls=DrillCommand)
@target_options
@click.option("-v", "--verbose", is_flag=True, help="Show what each drill expects and needs.")
@json_option
@click.pass_obj
def list_drills(output: Output, choices: "Choices", *, verbose: bool = False) -> None:
    """List the drills, and whether each can run here."""
    from sturdis.drill import run as drill_run

    listed = drill_run.list_drills(choices)
    if output.json:
        output.value({"drills": [listed_values(drill) for drill in listed]})
    elif verbose:
        output.text("\n\n".join(map(listed_text, listed)))
    else:
        output.text("\n".join([*map(_listed_line, listed), "add -v for full descriptions"]))


def _listed_line(listed: "ListedDrill") -> str:
    """Return a drill on one line: the start of its hypothesis, or why it cannot run."""
    lacking = listed.lacking and f"cannot run here: {'; '.join(listed.lacking)}"
    about = textwrap.shorten(
        lacking or listed.scenario.hypothesis, columns(sys.stdout) - NAME, placeholder=" …"
    )
    name = paint(f"{listed.scenario.name:<{NAME - 1}}", "cyan")
    return f"{name} {paint(about, 'yellow') if lacking else about}"


def listed_text(listed: "ListedDrill") -> str:
    """Return a drill as text: what it expects, what it needs, and what of that is missing."""
    scenario = listed.scenario
    first, *rest = textwrap.wrap(" ".join(scenario.hypothesis.split()), TEXT)
    rest.append(f"needs: {', '.join(need.value for need in scenario.needs) or 'nothing'}")
    if listed.lacking:
        rest.append(f"{paint('cannot run here:', 'yellow')} {'; '.join(listed.lacking)}")
    head = f"{paint(f'{scenario.name:<{NAME}}', 'cyan')}{first}"
    return "\n".join([head, *(" " * NAME + line for line in rest)])


def listed_values(listed: "ListedDrill") -> Mapping[str, object]:
    """Return a drill for JSON."""
    scenario = listed.scenario
    return {
        "name": scenario.name,
        "hypothesis": scenario.hypothesis,
        "fault": scenario.fault.__struct_config__.tag,
        "undo": scenario.undo,
        "needs": [need.value for need in scenario.needs],
        "rounds": scenario.rounds,
        "lacking": list(listed.lacking),
    }


@command.command(cls=DrillCommand)
@target_options
@click.option("--all", "every", is_flag=True, help="Run every drill that suits the target.")
@click.option(
    "--seed",
    type=int,
    metavar="N",
    help="Seed for the faults and jobs (default: random).",
)
@click.option("--rounds", type=int, metavar="N", help="How many times to inject the fault.")
@click.option("--no-guard", is_flag=True, help="Skip the check of the data before each start.")
@click.option(
    "--configuration",
    metavar="NAME",
    help="Use another kind of deployment's server settings.",
)
@click.option(
    "--modules",
    metavar="DIR",
    help="Project whose Node BullMQ to use (default: examples/bullmq, or the current folder).",
)
@click.option("--keep", is_flag=True, help="Keep the server's data even if the drill passes.")
@json_option
@click.argument("drills", nargs=-1, metavar="[NAME|FILE]…", shell_complete=completion.drills)
@click.pass_obj
def run(
    output: Output,
    choices: "Choices",
    every: bool,
    seed: int | None,
    rounds: int | None,
    no_guard: bool,
    configuration: str | None,
    modules: str | None,
    keep: bool,
    drills: tuple[str, ...],
) -> int:
    """Run drills by name, or from YAML files.

    Ctrl-C undoes the fault and exits. Targets that are not marked for drills are refused.

    Exit status: 1 if a drill fails, else 3 if a result is unknown.
    """
    from sturdis.drill import run as drill_run

    if every == bool(drills):
        raise UsageError(
            "usage",
            "--all is given, and drills are named" if every else "no drill is named",
            why="name some drills, or run all",
            do=f"{sturdis()} drill run kill-9, or --all; {sturdis()} drill list    names them",
        )
    choices = structs.replace(
        choices, guarded=not no_guard, configuration=configuration, modules=modules
    )
    runs = drill_run.run_drills(
        drills, choices, seed=seed, rounds=rounds, keep=keep, notify=_progress(output),
        announce=lambda server: output.aside(f"server   {server}"),
    )  # fmt: skip
    if output.json:
        output.value({"runs": [run_values(run) for run in runs]})
    elif len(runs) > 1:
        output.text(table(runs))
    return exit_status(run.verdict for run in runs)


def _progress(output: Output) -> "Callable[[Notice], None]":
    """Return a function that shows progress on a terminal, and each result as it comes."""
    from sturdis.drill.run import Begun, Ended, PhaseBegun

    line = LiveLine() if is_terminal(sys.stderr) else None
    begun = Begun("", 0, 0)

    def show(notice: "Notice") -> None:
        nonlocal begun
        match notice:
            case Begun():
                begun = notice
                if line is None:
                    output.aside(
                        f"sturdis: {begun.drill}, seed {begun.seed}, {_rounds(begun.rounds)}"
                    )
            case PhaseBegun(phase=phase, round=number) if line:
                where = f"round {number} of {begun.rounds}: " if number else ""
                line.show(f"{begun.drill}  {where}{phase.value}")
            case Ended(run=ended, folder=folder):
                if line:
                    line.end()
                output.text(run_text(ended))
                if ended.verdict is not Verdict.PASS:
                    output.aside(f"sturdis: kept in {folder}; {sturdis()} drill report shows it")

    return (lambda _notice: None) if output.json else show


def _rounds(rounds: int) -> str:
    return "1 round" if rounds == 1 else f"{rounds} rounds"


def run_text(run: "StoredRun") -> str:
    """Return the result of a run as text: its verdict, and the first reasons."""
    from sturdis.drill.scenario import AS_EXPECTED

    verdict = paint(f"{run.verdict.value:<8}", COLOURS[run.verdict])
    seconds = (run.ended - run.began) / 1000
    facts = (*run.parts, f"seed {run.seed}", _rounds(run.rounds), f"{seconds:.1f}s")
    head = f"{verdict}{run.drill:<17} {', '.join(facts)}"
    reasons = [
        reason.what if reason.verdict is run.verdict else f"{reason.verdict.value}: {reason.what}"
        for reason in run.reasons
        if AS_EXPECTED not in reason.what  # `drill report` lists those
    ] or [reason.what for reason in run.reasons]
    if run.verdict is Verdict.PASS and (lost := run.figures.get("lost")):
        total = run.figures.get("acknowledged") or lost
        summary = f"{lost:,.0f} of {total:,.0f} jobs lost, all within what this drill expects:"
        reasons = [summary, *(reason.replace(" LOST ", " lost ") for reason in reasons)]
    hidden = len(reasons) - SHOWN
    shown = reasons[:SHOWN] + ([f"and {hidden} more reasons"] if hidden > 0 else [])
    return "\n".join([head, *(labelled("", reason, indent=" " * 3) for reason in shown)])


def run_values(run: "StoredRun") -> Mapping[str, object]:
    """Return the result of a run for JSON. Times are in milliseconds since 1970."""
    return {
        "drill": run.drill,
        "verdict": run.verdict.value,
        "reasons": [
            {"verdict": reason.verdict.value, "what": reason.what} for reason in run.reasons
        ],
        "figures": dict(run.figures),
        "server": run.server,
        "bullmq": run.bullmq,
        "target": run.choices.target,
        "seed": run.seed,
        "rounds": run.rounds,
        "began": run.began,
        "ended": run.ended,
        "again": run.command,
    }


def table(runs: "Sequence[StoredRun]") -> str:
    """Return a table of the runs, followed by the count of each verdict."""
    head = ("verdict", "drill", "acknowledged", "LOST", "again", "downtime")
    rows: list[tuple[str, ...]] = [head, *map(_row, runs)]
    widths = [max(map(len, column)) for column in zip(*rows, strict=True)]
    lines = [
        "  ".join(
            cell.rjust(width) if index > 1 else cell.ljust(width)
            for index, (cell, width) in enumerate(zip(row, widths, strict=True))
        ).rstrip()
        for row in rows
    ]
    counts = f"{len(runs)} drills: {tally(run.verdict for run in runs)}"
    return "\n" + "\n".join([*lines, "", counts])


def _row(run: "StoredRun") -> tuple[str, ...]:
    def total(*names: str) -> str:
        known = [figure for name in names if (figure := run.figures.get(name)) is not None]
        return f"{sum(known):.0f}" if known else "-"

    downtime = run.figures.get("downtime")
    return (
        run.verdict.value,
        run.drill,
        total("acknowledged"),
        total("lost"),
        total("double_adds", "redeliveries", "replays"),
        "-" if downtime is None else f"{downtime:.1f}s",
    )


@command.command
@click.option("--html", metavar="FILE", help="Write a self-contained HTML report.")
@json_option
@click.argument("run", required=False)
@click.pass_obj
def report(output: Output, html: str | None, run: str | None) -> None:
    """Show a run's timeline, and its lost and duplicated jobs.

    RUN is a run's name, a prefix of it, or its folder (default: the latest).
    """
    from sturdis.access.local import files
    from sturdis.drill import report as reports
    from sturdis.drill import report_html
    from sturdis.drill.run import report_drill

    result = report_drill(run)
    if html is not None:
        files.write_whole(html, report_html.page(result))
    if output.json:
        output.value({**run_values(result.run), **reports.values(result)})
    elif html is None:
        output.text("\n".join(reports.lines(result)))
    else:
        output.text(f"wrote {html}")


@command.command
@json_option
@click.pass_obj
def undo(output: Output) -> None:
    """Undo the faults that killed drills left in place."""
    from sturdis.drill.run import undo_drills

    steps: list[Step] = []
    try:
        undo_drills(steps.append)
    except SturdisError:
        for step in steps:
            output.text(f"undone   {step}", err=output.json)
        raise
    text = "\n".join(f"undone   {step}" for step in steps) or "nothing to undo"
    output.answer({"undone": [step_values(step) for step in steps]}, text)


def step_values(step: "Step") -> Mapping[str, object]:
    """Return a step of the undo journal for JSON."""
    return {"step": step.__struct_config__.tag, **structs.asdict(step)}
