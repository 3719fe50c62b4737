"""`sturdis queues repair`: fixes what `queues check` finds."""

from typing import TYPE_CHECKING, Any

import click

from sturdis import errors
from sturdis.cli.queues import check as queue_check
from sturdis.cli.queues.changes import ChangeOptions, ask, change_options, logged
from sturdis.cli.queues.coverage import step_progress
from sturdis.cli.queues.options import Place, place_options, queues_argument, release_option
from sturdis.cli.shared.options import json_option
from sturdis.cli.shared.output import Output
from sturdis.cli.shared.targets import TargetCommand
from sturdis.text.invocation import sturdis

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence
    from pathlib import Path

    from sturdis.model.commands import Commands
    from sturdis.queues.check.run import Checked, Report
    from sturdis.queues.repair.plan import Choices, Plan, Step
    from sturdis.queues.repair.run import Outcome

SHOWN = 12
"""Maximum number of steps in the text output."""


@click.command("repair", cls=TargetCommand)
@click.option(
    "--lost-jobs",
    type=click.Choice(["requeue", "drop"]),
    help="Run or delete unfinished jobs that are in no state.",
)
@click.option(
    "--failed-jobs",
    type=click.Choice(["relist", "drop"]),
    help="Put failed jobs that are in no state back into failed, or delete them.",
)
@click.option(
    "--stuck-parents",
    type=click.Choice(["release", "fail"]),
    help="Run or fail parents whose child has failed or is gone.",
)
@click.option(
    "--dead-schedulers",
    type=click.Choice(["restart", "remove"]),
    help="Add the next job of schedulers that have none, or remove them.",
)
@click.option(
    "--displaced-jobs",
    type=click.Choice(["move"]),
    help="Move hashes that ioredis's keyPrefix has put under another name.",
)
@click.option(
    "--conflicts",
    type=click.Choice(["unlist"]),
    help="Remove the named queue's ids whose hashes another queue claims too.",
)
@click.option(
    "--unproven-keys",
    type=click.Choice(["drop"]),
    help="Delete the named queues' keys that look like leaks, though nothing proves it.",
)
@click.option("--abandoned", is_flag=True, help="Delete the named queues if idle for a week.")
@change_options
@release_option
@place_options
@json_option
@queues_argument
@click.pass_obj
def repair(
    output: Output,
    /,
    target: str | None,
    queues: tuple[str, ...],
    place: Place,
    how: ChangeOptions,
    release: int | None,
    **choices: Any,
) -> int:
    """Fix what `queues check` finds.

    Leaks and stale keys are deleted; what happens to jobs is your choice, by an option. Every fix
    is exported first, and `queues restore` undoes it. Exits with 1 if a problem is left.
    """
    from sturdis.model.bullmq.queues import named
    from sturdis.queues.check import run as check
    from sturdis.queues.repair import effects as repair_effects
    from sturdis.queues.repair import plan as repair_plan

    chosen = repair_plan.Choices(**{name: value for name, value in choices.items() if value})
    _require_names(chosen, queues)
    names = [*map(named, queues)]
    with (
        place.opened(output, target, "queues repair", *queues) as (link, server, commands),
        step_progress(output) as progress,
        check.checking(
            link, names=names, measure=check.can_measure(link), progress=progress
        ) as checked,
    ):
        progress("")
        plan = repair_plan.plan(checked.report.problems, chosen, checked.report.partial)
        outcomes = file = None
        if plan.steps and not how.dry_run:
            file = how.file("repair")
            output.text("\n".join(_plan_lines(server, plan, file)), err=True)
            ask(how, "nothing was changed")
            outcomes = _apply(output, checked, plan, file, release=release, at=(server, commands))
            plan = plan._replace(stuck=tuple(repair_effects.stuck_parents(checked, outcomes)))
    _show(output, checked.report, plan, outcomes, file, at=(server, commands))
    if plan.left or plan.stuck or any(outcome.skipped for outcome in outcomes or ()):
        return errors.CHECK_FAILED
    return errors.OK if checked.report.is_complete else errors.UNDETERMINED


def _require_names(chosen: "Choices", queues: "Sequence[str]") -> None:
    if chosen.abandoned and not queues:
        raise errors.UsageError(
            "usage",
            "--abandoned names no queue",
            why="a queue is deleted only if it is named",
            do=f"`{sturdis()} queues check` lists those that look abandoned; add their names",
        )
    if chosen.unproven_keys and not queues:
        raise errors.UsageError(
            "usage",
            "--unproven-keys names no queue",
            why="such keys may be those of another program",
            do=f"`{sturdis()} queues check` lists them; add the queues under which nothing else "
            "writes",
        )
    if chosen.conflicts and not queues:
        raise errors.UsageError(
            "usage",
            "--conflicts names no queue",
            why="all queues in a conflict would lose their ids",
            do=f"`{sturdis()} queues check` lists them; add the one whose jobs were overwritten",
        )


def _apply(
    output: Output,
    checked: "Checked",
    plan: "Plan",
    file: "Path | None",
    *,
    release: int | None,
    at: "tuple[str, Commands]",
) -> "list[Outcome]":
    from sturdis.queues.repair.run import repair as run
    from sturdis.queues.undo_file import Export

    server, commands = at
    log_entry: dict[str, object] = {"jobs": 0, "export": file and str(file.absolute())}
    with (
        logged(output, "repair", server, log_entry, f"\n{_undo(commands, file)}" if file else ""),
        Export(file, server=server, db=checked.masters.entry.db, reason="repair") as export,
        step_progress(output) as progress,
    ):

        def record_progress(fixed: int) -> None:
            log_entry["jobs"] = fixed
            progress(f"fixed {fixed:,}; Ctrl-C ends it safely")

        return run(checked, plan, export, release=release, done=record_progress)


def _undo(commands: "Commands", file: "Path") -> str:
    return f"{commands.sturdis('queues restore', str(file.absolute()))}\n  undoes it"


def _plan_lines(server: str, plan: "Plan", file: "Path | None") -> "Iterator[str]":
    yield f"repairs in {server}:" if plan.steps else f"nothing to repair in {server}"
    for step in plan.steps[:SHOWN]:
        yield f"  {queue_check.headline(step.problem)}: {step.description}"
    if more := plan.steps[SHOWN:]:
        yield f"  and {len(more):,} more; --dry-run --json lists all"
    if file:
        yield f"Each change is saved in {file} first."


def _show(
    output: Output,
    report: "Report",
    plan: "Plan",
    outcomes: "Sequence[Outcome] | None",
    file: "Path | None",
    *,
    at: "tuple[str, Commands]",
) -> None:
    """Print the plan, or what was done if there are outcomes; then the problems that are left."""
    server, commands = at
    files = [file, *(outcome.export for outcome in outcomes or ())]
    exports = [path for path in files if path and path.exists()]
    if output.json:
        fixed = [outcome.fixed for outcome in outcomes] if outcomes else [0] * len(plan.steps)
        output.value({
            "target": server,
            "dry_run": outcomes is None and bool(plan.steps),
            "fixed": sum(fixed),
            "steps": [_step_values(*row, commands) for row in zip(plan.steps, fixed, strict=True)],
            "left": [queue_check.problem_values(problem, commands) for problem in plan.left],
            "stuck": [queue_check.problem_values(problem, commands) for problem in plan.stuck],
            "exports": [str(path.absolute()) for path in exports],
            "gaps": report.gaps,
        })  # fmt: skip
        return
    lines = [*(_plan_lines(server, plan, None) if outcomes is None else _results(outcomes))]
    lines += [_undo(commands, path) for path in exports]
    for title, problems in (("not repaired:", plan.left), ("stuck now:", plan.stuck)):
        if problems:
            lines += ["", title, *queue_check.problem_lines(problems, commands)][:-1]
    output.text("\n".join([*lines, *(f"incomplete: {gap}" for gap in report.gaps)]))


def _step_values(step: "Step", fixed: int, commands: "Commands") -> dict[str, object]:
    values = queue_check.problem_values(step.problem, commands)
    return values | {"action": step.description, "fixed": fixed}


def _results(outcomes: "Sequence[Outcome]") -> "Iterator[str]":
    total = sum(outcome.step.problem.count for outcome in outcomes)
    yield f"fixed {sum(outcome.fixed for outcome in outcomes):,} of {total:,}"
    for outcome in [result for result in outcomes if result.skipped][:SHOWN]:
        problem = outcome.step.problem
        why = _WHY_SKIPPED.get(outcome.step.action, "")
        yield f"  left {outcome.skipped:,} of {problem.kind.value} in {problem.queue}: changed{why}"


_WHY_SKIPPED = {
    "delete": " or in use; if a part is deleted, restore the queue and repair it",
    "drop": ", or awaited by a parent",
    "move": ", active, or in a flow",
    "restart": ", or with neither template nor last job: add them again in the application",
    "single": ", or active",
}
