"""`sturdis restore --replace`: replace a running server's data after confirmation."""

from collections.abc import Callable
from typing import TYPE_CHECKING

import click

from sturdis.cli.restore.result import RestoreCommandResult
from sturdis.cli.shared import output as cli_output
from sturdis.cli.shared import rerun, screen
from sturdis.cli.shared.output import Output
from sturdis.cli.shared.progress import show_copy_progress
from sturdis.model.command_line import CommandLine
from sturdis.text import units

if TYPE_CHECKING:
    from sturdis.data.restore.replacing import Replacement
    from sturdis.data.restore.run import RestoreRequest, RestoreResult
    from sturdis.model.target import TargetRequest

_UNDO_HINT = "To undo this, run:"

replace_option = click.option(
    "--replace",
    is_flag=True,
    help="Replace all data on the running server that STORE is the backup of. --context implies "
    "this, unless you pass --loss, --queue or --all-queues.",
)


def run(
    output: Output,
    request: "RestoreRequest",
    target: "TargetRequest",
    describe: Callable[["RestoreResult"], str],
    *,
    yes: bool,
    dry_run: bool,
) -> int:
    """Show the plan, ask for confirmation, replace the server's data, and return the exit code.

    `describe` formats the restore point.
    """
    import msgspec

    from sturdis.cli.restore.point import format_resume_hint
    from sturdis.data.restore import replacing

    def confirm(replacement: "Replacement") -> bool:
        if not output.json:
            text = screen.join_sections(describe(replacement.restored), _format_plan(replacement))
            output.text(
                f"{text}\n\n{screen.DRY_RUN_MESSAGE}" if dry_run else f"{text}\n", err=not dry_run
            )
        if not dry_run:
            line = rerun.get_command_line().with_option("--to", replacement.restored.position)
            rerun_command = line.with_option("--yes").render()
            advice = f"to replace the data without being asked, run:\n  {rerun_command}"
            cli_output.confirm(
                "Replace its data?", yes=yes, refused="nothing was changed", do=advice
            )
        return not dry_run

    def on_emptied(position: str) -> None:
        output.info(
            screen.format_suggestion(
                f"The server was emptied. {_UNDO_HINT}", _build_undo_command(position)
            )
        )

    result = replacing.replace_data(
        request, target, confirm=confirm, on_progress=show_copy_progress, on_undo=on_emptied
    )
    text = ""
    if not dry_run:
        keys = units.pluralize(result.restored.keys, "key")
        undo = (
            ""
            if result.undo is None
            else screen.format_suggestion(_UNDO_HINT, _build_undo_command(result.undo))
        )
        headline = screen.format_headline(
            f"Restored {keys} as of {result.restored.position}", "green"
        )
        interim = _suggest_interim_restore(result.interim) if result.interim else ""
        text = screen.join_sections(
            headline, screen.join_lines(format_resume_hint(result.restored), interim, undo)
        )
    values = msgspec.to_builtins(result)
    return RestoreCommandResult(
        store=request.store,
        dry_run=dry_run,
        target=result.restored.destination,
        details=values.pop("restored") | values,
    ).report(output, text)


def _build_restore_line(position: str) -> CommandLine:
    line = rerun.get_command_line().without("--yes", "--json", "--pause", "--no-pause")
    return line.with_option("--to", position)


def _build_undo_command(position: str) -> str:
    return _build_restore_line(position).render()


def _suggest_interim_restore(position: str) -> str:
    return screen.format_suggestion(
        "Any jobs that were added while the server was empty were replaced too. To restore them, "
        "run this now, or after the undo if you need one:",
        _build_restore_line(position).without("--replace").with_option("--all-queues").render(),
    )


def _format_plan(replacement: "Replacement") -> str:
    if not replacement.replaced_keys:
        return screen.wrap_paragraph("The server is empty, so nothing is replaced.")
    keys = units.pluralize(replacement.replaced_keys, "key")
    lines = [
        (
            f"This replaces all data on the server ({keys}), "
            "including newer jobs. To restore only one queue, use --queue."
        ),
        "The backup keeps the replaced data. The command to undo this is printed at the end.",
    ]
    if replacement.empties_first:
        lines.append(
            "The server is empty while the keys are copied, because the old and the new data "
            "do not both fit in maxmemory. Stop your producers first, or their new jobs will need "
            "a separate restore."
        )
    return screen.wrap_paragraph("\n".join(lines))
