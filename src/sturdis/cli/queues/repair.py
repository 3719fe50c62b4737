"""`sturdis queues repair`: fix the problems found by `queues check`."""

from typing import TYPE_CHECKING, Any

import click

from sturdis import errors
from sturdis.cli.queues import check as queue_check
from sturdis.cli.queues.changes import (
    ChangeOptions,
    add_change_options,
    choose_export_path,
    confirm_change,
    log_change,
)
from sturdis.cli.queues.coverage import format_gaps, step_progress
from sturdis.cli.queues.options import (
    ServerOptions,
    add_server_options,
    bullmq_version_option,
    queues_argument,
)
from sturdis.cli.shared import progress as live_progress
from sturdis.cli.shared import screen
from sturdis.cli.shared.options import json_option
from sturdis.cli.shared.output import Output
from sturdis.cli.shared.targets import TargetCommand
from sturdis.model.running_command import suggest
from sturdis.text.units import pluralize

if TYPE_CHECKING:
    from collections.abc import Sequence
    from pathlib import Path

    from sturdis.model.commands import Commands
    from sturdis.queues.check.run import CheckSession, QueueCheckReport
    from sturdis.queues.repair.plan import QueueRepairPlan, RepairChoices, RepairStep
    from sturdis.queues.repair.run import RepairStepResult

MAX_STEPS_SHOWN = 12
"""Maximum number of steps in the text output."""


@click.command("repair", cls=TargetCommand)
@click.option(
    "--lost-jobs",
    type=click.Choice(["requeue", "drop"]),
    help="Requeue or delete unfinished jobs that are not in any state.",
)
@click.option(
    "--failed-jobs",
    type=click.Choice(["relist", "drop"]),
    help="Move failed jobs that are missing from the failed set back to that set, or delete them.",
)
@click.option(
    "--stuck-parents",
    type=click.Choice(["release", "fail"]),
    help="Run or fail parent jobs that are waiting for a failed or missing child.",
)
@click.option(
    "--dead-schedulers",
    type=click.Choice(["restart", "remove"]),
    help="Restart or remove schedulers that have no next job.",
)
@click.option(
    "--displaced-jobs",
    type=click.Choice(["move"]),
    help="Move job hashes that ioredis's keyPrefix option stored under the wrong prefix.",
)
@click.option(
    "--conflicts",
    type=click.Choice(["unlist"]),
    help="Remove job IDs from the given queue if another queue also uses their hashes.",
)
@click.option(
    "--unverified-keys",
    "unproven_keys",
    type=click.Choice(["drop"]),
    help="Delete keys in the given queues that look like leaks but may belong to another program.",
)
@click.option(
    "--abandoned", is_flag=True, help="Delete the given queues if they have been idle for a week."
)
@add_change_options
@bullmq_version_option
@add_server_options
@json_option
@queues_argument
@click.pass_obj
def repair(
    output: Output,
    /,
    target: str | None,
    queues: tuple[str, ...],
    server_options: ServerOptions,
    change_options: ChangeOptions,
    release: int | None,
    **choices: Any,
) -> int:
    """Fix the problems that `queues check` finds.

    Deletes leaked and stale keys by default. Fixes that run, fail or delete unfinished jobs must
    each be enabled with an option. Every change is saved to a file first, so you can undo the
    repair with `queues restore`.

    Exit code: 1 if a problem remains.
    """
    from sturdis.model.bullmq.queues import parse_queue_name
    from sturdis.queues.check import run as check
    from sturdis.queues.repair import effects as repair_effects
    from sturdis.queues.repair import plan as repair_plan

    repair_choices = repair_plan.RepairChoices(
        **{name: value for name, value in choices.items() if value}
    )
    _require_queue_names(repair_choices, queues)
    names = [*map(parse_queue_name, queues)]
    with (
        server_options.open_connection(output, target, "queues repair", *queues) as (
            conn,
            server,
            commands,
        ),
        step_progress(output) as progress,
        check.open_check_session(
            conn, names=names, measure=check.can_measure_memory(conn), progress=progress
        ) as check_result,
    ):
        progress("")
        plan = repair_plan.plan_repair(
            check_result.report.problems, repair_choices, check_result.report.partial
        )
        outcomes = file = None
        if plan.steps and not change_options.dry_run:
            file = choose_export_path(output, change_options, "repair")
            output.text(_format_plan(server, plan, file) + "\n", err=True)
            confirm_change(change_options, "nothing was changed")
            outcomes = _apply_repairs(
                output, check_result, plan, file, release=release, server_info=(server, commands)
            )
            plan = plan._replace(
                stuck=tuple(repair_effects.find_stuck_parents(check_result, outcomes))
            )
    _print_result(
        output,
        check_result.report,
        plan,
        outcomes=outcomes,
        file=file,
        server_info=(server, commands),
        dry_run=change_options.dry_run,
    )
    is_unrepaired = plan.left or (change_options.dry_run and plan.steps)
    if is_unrepaired or plan.stuck or any(outcome.skipped for outcome in outcomes or ()):
        return errors.CHECK_FAILED
    return errors.OK if check_result.report.is_complete else errors.UNDETERMINED


def _require_queue_names(repair_choices: "RepairChoices", queues: "Sequence[str]") -> None:
    if repair_choices.abandoned and not queues:
        raise errors.UsageError(
            "usage",
            "--abandoned requires a queue name",
            why="a queue is deleted only if you specify it",
            do=f"pass the queues to delete. Run `{suggest('queues check')}` to see which queues "
            "look abandoned",
        )
    if repair_choices.unproven_keys and not queues:
        raise errors.UsageError(
            "usage",
            "--unverified-keys requires a queue name",
            why="these keys may belong to another program",
            do="pass only queues whose prefix no other program writes to. Run "
            f"`{suggest('queues check')}`"
            " to list the keys",
        )
    if repair_choices.conflicts and not queues:
        raise errors.UsageError(
            "usage",
            "--conflicts requires a queue name",
            why="otherwise the job IDs would be removed from every queue in the conflict",
            do=f"pass the queue whose jobs were overwritten. Run `{suggest('queues check')}` to "
            "list the conflicts",
        )


def _apply_repairs(
    output: Output,
    check_result: "CheckSession",
    plan: "QueueRepairPlan",
    file: "Path | None",
    *,
    release: int | None,
    server_info: "tuple[str, Commands]",
) -> "list[RepairStepResult]":
    from sturdis.queues.repair.run import repair as run
    from sturdis.queues.undo_file import UndoFile

    server, commands = server_info
    log_entry: dict[str, object] = {"jobs": 0, "export": file and str(file.absolute())}
    total = sum(step.problem.count for step in plan.steps)
    with (
        log_change(
            output,
            task="repair",
            target=server,
            details=log_entry,
            undoing=_format_undo_hint(commands, file) if file else "",
        ),
        UndoFile(file, server=server, db=check_result.masters.entry.db, reason="repair") as export,
        live_progress.track_task(output, _REPAIRING_MESSAGE) as show,
    ):

        def record_progress(fixed: int) -> None:
            log_entry["jobs"] = fixed
            show(_REPAIRING_MESSAGE, fixed, total, "fixes")

        return run(check_result, plan, export, release=release, on_progress=record_progress)


def _format_undo_hint(commands: "Commands", file: "Path") -> str:
    restore = commands.sturdis("queues restore", str(file.absolute()))
    return screen.format_suggestion("To undo the repair, run:", restore)


def _format_plan(server: str, plan: "QueueRepairPlan", file: "Path | None") -> str:
    if not plan.steps:
        reason = " automatically" if plan.left else ""
        return screen.format_headline(f"Nothing to repair{reason} on {server}")
    rows = (
        (queue_check.format_headline(step.problem), step.description)
        for step in plan.steps[:MAX_STEPS_SHOWN]
    )
    hidden_count = len(plan.steps[MAX_STEPS_SHOWN:])
    hidden = f"{pluralize(hidden_count, 'more repair is', 'more repairs are')} not shown."
    return screen.join_sections(
        screen.format_headline(f"{pluralize(len(plan.steps), 'repair')} planned on {server}"),
        screen.format_table(("problem", "action"), rows),
        screen.join_lines(
            screen.wrap_paragraph(f"{hidden} Use --dry-run --json to list all.")
            if hidden_count
            else "",
            screen.wrap_paragraph(f"Every change will be saved to {file} first.") if file else "",
        ),
    )


def _print_result(
    output: Output,
    report: "QueueCheckReport",
    plan: "QueueRepairPlan",
    outcomes: "Sequence[RepairStepResult] | None",
    file: "Path | None",
    *,
    server_info: "tuple[str, Commands]",
    dry_run: bool,
) -> None:
    """Print the repair outcomes (or the plan if there are none) and remaining problems."""
    server, commands = server_info
    files = [file, *(outcome.export for outcome in outcomes or ())]
    exports = [path for path in files if path and path.exists()]
    if output.json:
        fixed = [outcome.fixed for outcome in outcomes] if outcomes else [0] * len(plan.steps)
        output.print_json(
            {
                "target": server,
                "dry_run": dry_run,
                "fixed": sum(fixed),
                "steps": [
                    _step_to_dict(*row, commands) for row in zip(plan.steps, fixed, strict=True)
                ],
                "left": [queue_check.problem_to_dict(problem, commands) for problem in plan.left],
                "stuck": [queue_check.problem_to_dict(problem, commands) for problem in plan.stuck],
                "exports": [str(path.absolute()) for path in exports],
                "gaps": report.gaps,
            }
        )
        return
    parts = [_format_plan(server, plan, None) if outcomes is None else _format_outcomes(outcomes)]
    parts += [_format_undo_hint(commands, path) for path in exports]
    for title, problems in (("Not repaired:", plan.left), ("Stuck after the repair:", plan.stuck)):
        if problems:
            lines = queue_check.format_problems(problems, commands)
            parts.append("\n".join((screen.format_headline(title), *lines)).rstrip())
    parts.append(format_gaps(queue_check.INCOMPLETE_MESSAGE, report.gaps))
    output.text(
        screen.join_sections(
            *parts, screen.DRY_RUN_MESSAGE if outcomes is None and plan.steps else ""
        )
    )


def _step_to_dict(step: "RepairStep", fixed: int, commands: "Commands") -> dict[str, object]:
    values = queue_check.problem_to_dict(step.problem, commands)
    return values | {"action": step.description, "fixed": fixed}


def _format_outcomes(outcomes: "Sequence[RepairStepResult]") -> str:
    total = sum(outcome.step.problem.count for outcome in outcomes)
    fixed = sum(outcome.fixed for outcome in outcomes)
    skipped = [
        (
            f"{outcome.skipped:,}",
            outcome.step.problem.kind.value,
            str(outcome.step.problem.queue),
            f"changed since the check{_SKIP_REASONS.get(outcome.step.action, '')}",
        )
        for outcome in outcomes
        if outcome.skipped
    ]
    return screen.join_sections(
        screen.format_headline(
            f"Fixed {fixed:,} of {pluralize(total, 'item')}", "yellow" if skipped else "green"
        ),
        screen.format_table(
            ("skipped", "problem", "queue", "reason"), skipped[:MAX_STEPS_SHOWN], right={"skipped"}
        ),
    )


_REPAIRING_MESSAGE = "Repairing (Ctrl-C stops safely)"

_SKIP_REASONS = {
    "delete": ", or in use (if it was partly deleted, restore the queue and repair it)",
    "drop": ", or a parent is waiting for it",
    "move": ", active, or part of a flow",
    "restart": ", or its template and last job are gone (add it again from your application)",
    "single": ", or active",
}
