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

from sturdis.cli.shared import completion, live, progress, screen
from sturdis.cli.shared.help import SturdisGroup
from sturdis.cli.shared.options import (
    ClusterOptions,
    Command,
    EnvironmentOption,
    cluster_options,
    json_option,
    spec_option,
)
from sturdis.cli.shared.output import Output
from sturdis.cli.shared.targets import TARGET_FLAG, TargetCommand
from sturdis.cli.shared.terminal import colorize, get_text_width, is_terminal
from sturdis.errors import SturdisError, UsageError
from sturdis.model.commands import DEFAULT_COMMANDS
from sturdis.model.report import Verdict, exit_status, format_verdict_counts
from sturdis.text.units import pluralize

if TYPE_CHECKING:
    from sturdis.drill.report import DrillOptions, StoredRun
    from sturdis.drill.run import DrillAvailability, DrillProgressEvent
    from sturdis.drill.undo import UndoStep

VERDICT_COLORS = {Verdict.PASS: "green", Verdict.UNKNOWN: "yellow", Verdict.FAIL: "red"}

MAX_REASONS_SHOWN = 6
"""Maximum number of reasons printed per run. `drill report` prints all of them."""

NAME_COLUMN_WIDTH = 20
"""Width of the name column in `drill list`."""


@click.group(cls=SturdisGroup)
def command() -> None:
    """Inject faults into a test server and count lost jobs.

    A drill runs BullMQ jobs while it causes a failure, such as a crash, a full disk or a network
    outage. It then checks what happened to every job. Drills can destroy data, so they only run on
    a temporary server or on a server that you have marked for drills.
    """


class DrillCommand(TargetCommand):
    """A command whose target may also be `local` or `up`."""

    def __init__(self, *arguments: Any, **options: Any) -> None:
        super().__init__(*arguments, **options)
        self.params[0] = click.Option(
            [TARGET_FLAG],
            metavar="TARGET",
            help="Server to run the drill on: `local` for a temporary server, or `up` or a Redis "
            "URL for a local server started with `up --drills` (default: local).",
        )


_TARGET_OPTIONS: "tuple[Callable[[Any], Any], ...]" = (
    cluster_options,
    click.option(
        "--hooks",
        metavar="FILE",
        cls=EnvironmentOption,
        envvar=["STURDIS_DRILL_HOOKS"],
        help="YAML file with the commands that control the cluster's nodes "
        "(default: $STURDIS_DRILL_HOOKS).",
    ),
    spec_option(),
    click.option(
        "--server",
        metavar="PATH",
        help="Redis or Valkey binary for the temporary server, or `embedded`.",
    ),
)


def target_options(command: Command) -> Command:
    """Add the cluster and server options to a `DrillCommand`, which receives them as `choices`."""

    @functools.wraps(command)
    def wrapper(
        *arguments: Any,
        target: str | None,
        where: ClusterOptions,
        hooks: str | None,
        spec_file: Path | None,
        environment: str | None,
        server: str | None,
        **options: Any,
    ) -> Any:
        from sturdis.drill.report import LOCAL_TARGET, DrillOptions

        if where.is_cluster_selected(target):
            choices = DrillOptions(
                target=where.context or "",
                server=server,
                hooks=hooks,
                namespace=where.namespace,
                in_cluster=True,
                spec=None if spec_file is None else str(spec_file),
                environment=environment,
            )
        else:
            _reject_hooks_without_cluster()
            _warn_about_unused_config()
            choices = DrillOptions(target or LOCAL_TARGET, server=server)
        return command(*arguments, choices=choices, **options)

    return functools.reduce(lambda inner, option: option(inner), reversed(_TARGET_OPTIONS), wrapper)


def _warn_about_unused_config() -> None:
    ctx = click.get_current_context()
    sources = map(ctx.get_parameter_source, ("spec_file", "environment"))
    if ParameterSource.COMMANDLINE in sources:
        ctx.ensure_object(Output).warning("--spec and --env are ignored without --context")


def _reject_hooks_without_cluster() -> None:
    source = click.get_current_context().get_parameter_source("hooks")
    if source is ParameterSource.COMMANDLINE:
        raise UsageError(
            "usage",
            "--hooks requires --context",
            why="hooks control the nodes of a Kubernetes cluster, but no cluster was specified",
            do="specify the cluster with --context, or remove --hooks",
        )


@command.command(name="list", cls=DrillCommand)
@target_options
@click.option(
    "-v", "--verbose", is_flag=True, help="Show each drill's full description and requirements."
)
@json_option
@click.pass_obj
def list_drills(output: Output, choices: "DrillOptions", *, verbose: bool = False) -> None:
    """List the available drills.

    Shows what each built-in drill does, and whether it can run on this machine or cluster.
    """
    from sturdis.drill import run as drill_run

    drills = drill_run.list_drills(choices)
    if output.json:
        output.print_json({"drills": [drill_to_dict(drill) for drill in drills]})
    elif verbose:
        output.text("\n\n".join(map(format_drill_details, drills)))
    else:
        rows = (
            (colorize(drill.scenario.name, "cyan"), _format_drill_summary(drill))
            for drill in drills
        )
        hint = "Add --verbose for full descriptions."
        output.text(screen.join_sections(screen.format_table(("drill", "description"), rows), hint))


def _format_drill_summary(drill: "DrillAvailability") -> str:
    """Return a one-line summary of a drill, or the reason it cannot run."""
    unsupported_note = drill.lacking and f"Cannot run here: {'; '.join(drill.lacking)}"
    first_sentence = " ".join(drill.scenario.hypothesis.split()).partition(". ")[0]
    description = textwrap.shorten(
        unsupported_note or first_sentence.removesuffix("."),
        get_text_width(sys.stdout) - NAME_COLUMN_WIDTH,
        placeholder=" …",
    )
    return colorize(description, "yellow") if unsupported_note else description


def format_drill_details(listed: "DrillAvailability") -> str:
    """Format a drill's hypothesis, its requirements, and any unmet requirements."""
    scenario = listed.scenario
    needs = ", ".join(need.value for need in scenario.needs) or "nothing"
    unsupported_note = f"{colorize('Cannot run here:', 'yellow')} {'; '.join(listed.lacking)}"
    description = screen.join_lines(
        " ".join(scenario.hypothesis.split()),
        f"Requires: {needs}",
        unsupported_note if listed.lacking else "",
    )
    return screen.join_lines(
        colorize(scenario.name, "cyan"), screen.wrap_paragraph(description, screen.INDENT)
    )


def drill_to_dict(listed: "DrillAvailability") -> Mapping[str, object]:
    """Convert a drill to a JSON-serializable dict."""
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
@click.option("--all", "every", is_flag=True, help="Run every drill that the server supports.")
@click.option(
    "--seed",
    type=int,
    metavar="N",
    help="Random seed for the faults and jobs, to repeat a run (default: random).",
)
@click.option(
    "--rounds",
    type=int,
    metavar="N",
    help="How many times to inject the fault (default: set by the drill).",
)
@click.option(
    "--no-guard", is_flag=True, help="Skip the startup AOF check, to see what happens without it."
)
@click.option(
    "--configuration",
    metavar="NAME",
    help="Run the server with the settings of another kind of deployment, for comparison.",
)
@click.option(
    "--modules",
    metavar="DIR",
    help="Node.js project whose BullMQ version generates the load (default: examples/bullmq, or "
    "the current directory).",
)
@click.option("--keep", is_flag=True, help="Keep the server's data even if the drill passes.")
@json_option
@click.argument(
    "drills", nargs=-1, metavar="[NAME|FILE]…", shell_complete=completion.complete_drills
)
@click.pass_obj
def run(
    output: Output,
    choices: "DrillOptions",
    every: bool,
    seed: int | None,
    rounds: int | None,
    no_guard: bool,
    configuration: str | None,
    modules: str | None,
    keep: bool,
    drills: tuple[str, ...],
) -> int:
    """Run drills by name or from YAML files.

    By default, each drill runs on a temporary server. Any other server must be marked for drills.
    Press Ctrl-C to undo the fault and exit.

    Exit code: 1 if a drill fails, or 3 if none fails but a result is unknown.
    """
    from sturdis.drill import run as drill_run

    if every == bool(drills):
        raise UsageError(
            "usage",
            "cannot combine --all with drill names" if every else "no drill specified",
            why="this command needs either drill names or --all",
            do=f"run a drill by name:\n  {DEFAULT_COMMANDS.sturdis('drill run', 'kill-9')}\n"
            f"To list the available drills:\n  {DEFAULT_COMMANDS.sturdis('drill list')}",
        )
    choices = structs.replace(
        choices, guarded=not no_guard, configuration=configuration, modules=modules
    )
    runs = drill_run.run_drills(
        drills,
        choices,
        seed=seed,
        rounds=rounds,
        keep=keep,
        notify=_make_progress_callback(output),
        announce=lambda server: output.info(f"Server: {server}"),
    )
    if output.json:
        output.print_json({"runs": [run_to_dict(run) for run in runs]})
    elif len(runs) > 1:
        output.text(format_runs_table(runs))
    return exit_status(run.verdict for run in runs)


def _make_progress_callback(output: Output) -> "Callable[[DrillProgressEvent], None]":
    """Create a callback that shows terminal progress and prints results as they arrive."""
    from sturdis.drill.run import DrillFinished, DrillStarted, PhaseStarted

    is_live = is_terminal(sys.stderr)
    current_drill = DrillStarted("", 0, 0)

    def show(notice: "DrillProgressEvent") -> None:
        nonlocal current_drill
        match notice:
            case DrillStarted():
                current_drill = notice
                if not is_live:
                    rounds = pluralize(current_drill.rounds, "round")
                    output.info(
                        f"Running {current_drill.drill} (seed {current_drill.seed}, {rounds})"
                    )
            case PhaseStarted(phase=phase, round=number):
                where = f", round {number} of {current_drill.rounds}" if number else ""
                progress.show(f"Running {current_drill.drill}{where}: {phase.value}")
            case DrillFinished(run=finished_run, folder=folder):
                live.clear()
                output.text(format_run(finished_run))
                if finished_run.verdict is not Verdict.PASS:
                    hint = f"The run's files are in {folder}. To see its report:"
                    output.info(
                        screen.format_suggestion(hint, DEFAULT_COMMANDS.sturdis("drill report"))
                    )

    return (lambda _notice: None) if output.json else show


def format_run(run: "StoredRun") -> str:
    """Format a run's verdict and the first few reasons for it."""
    verdict = colorize(run.verdict.value, VERDICT_COLORS[run.verdict])
    seconds = (run.ended - run.began) / 1000
    facts = (
        *run.version_labels,
        f"seed {run.seed}",
        pluralize(run.rounds, "round"),
        f"{seconds:.1f}s",
    )
    reasons = [
        reason.what if reason.verdict is run.verdict else f"{reason.verdict.value}: {reason.what}"
        for reason in run.reasons
        if not (reason.is_metric and reason.verdict is Verdict.PASS)  # `drill report` lists those
    ] or [reason.what for reason in run.reasons]
    summary = ""
    if run.verdict is Verdict.PASS and (lost := run.figures.get("lost")):
        total = pluralize(int(run.figures.get("acknowledged") or lost), "job")
        summary = f"Lost {lost:,.0f} of {total}, which is within what this drill allows:"
    hidden_count = len(reasons) - MAX_REASONS_SHOWN
    items = reasons[:MAX_REASONS_SHOWN] + ([f"and {hidden_count} more"] if hidden_count > 0 else [])
    return screen.join_lines(
        f"{verdict}: {run.drill} ({', '.join(facts)})",
        screen.wrap_paragraph(summary, screen.INDENT),
        screen.format_bullets(items),
    )


def run_to_dict(run: "StoredRun") -> Mapping[str, object]:
    """Convert a run to a JSON-serializable dict, with Unix timestamps in milliseconds."""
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


def format_runs_table(runs: "Sequence[StoredRun]") -> str:
    """Return a table of the runs, followed by the count of each verdict."""
    headers = ("result", "drill", "acknowledged", "lost", "duplicates", "downtime")
    counts = (
        f"Ran {pluralize(len(runs), 'drill')}: {format_verdict_counts(run.verdict for run in runs)}"
    )
    rows = screen.format_table(headers, map(_format_row, runs), right=headers[2:])
    return "\n" + screen.join_sections(rows, screen.format_headline(counts))


def _format_row(run: "StoredRun") -> tuple[str, ...]:
    def total(*names: str) -> str:
        values = [value for name in names if (value := run.figures.get(name)) is not None]
        return f"{sum(values):.0f}" if values else "-"

    downtime = run.figures.get("downtime")
    return (
        colorize(run.verdict.value, VERDICT_COLORS[run.verdict]),
        run.drill,
        total("acknowledged"),
        total("lost"),
        total("double_adds", "redeliveries", "replays"),
        "-" if downtime is None else f"{downtime:.1f}s",
    )


@command.command
@click.option(
    "--html", metavar="FILE", help="Write the report to this file as a self-contained HTML page."
)
@json_option
@click.argument("run", required=False)
@click.pass_obj
def report(output: Output, html: str | None, run: str | None) -> None:
    """Show the report of a drill run.

    The report includes the result, a timeline, and every lost or duplicated job. RUN is the name of
    a run, a prefix of its name, or its directory (default: the latest run).
    """
    from sturdis.access.local import files
    from sturdis.cli import drill_report
    from sturdis.drill import report as reports
    from sturdis.drill import report_html
    from sturdis.drill.run import report_drill

    result = report_drill(run)
    if html is not None:
        files.write_atomically(html, report_html.render_page(result))
    if output.json:
        output.print_json({**run_to_dict(result.run), **reports.report_to_dict(result)})
    elif html is None:
        output.text("\n".join(drill_report.format_report_lines(result)))
    else:
        output.text(f"Wrote the report to {html}.")


@command.command
@json_option
@click.pass_obj
def undo(output: Output) -> None:
    """Clean up after a drill that was killed.

    A drill normally undoes its faults when it exits. If its process was killed, this command undoes
    what it left behind, such as server processes, mounts and firewall rules.
    """
    from sturdis.drill.run import undo_drills

    steps: list[UndoStep] = []
    try:
        undo_drills(steps.append)
    except SturdisError:
        if steps:
            output.text(_format_undo_steps(steps), err=output.json)
        raise
    text = _format_undo_steps(steps) if steps else "Nothing to undo."
    output.print_result({"undone": [step_to_dict(step) for step in steps]}, text)


def _format_undo_steps(steps: "Sequence[UndoStep]") -> str:
    head = screen.format_headline(f"Completed {pluralize(len(steps), 'cleanup step')}:")
    return screen.join_lines(head, screen.format_bullets(map(str, steps)))


def step_to_dict(step: "UndoStep") -> Mapping[str, object]:
    """Convert an undo step to a JSON-serializable dict."""
    return {"step": step.__struct_config__.tag, **structs.asdict(step)}
