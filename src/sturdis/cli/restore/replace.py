"""`sturdis restore --replace`: the plan, the question, and the command that undoes it."""

from collections.abc import Callable
from typing import TYPE_CHECKING

import click

from sturdis.cli.shared import output as cli_output
from sturdis.cli.shared.output import Output
from sturdis.cli.shared.progress import show_copying
from sturdis.model.commands import PLAIN

if TYPE_CHECKING:
    from sturdis.data.restore.replacing import Replacement
    from sturdis.data.restore.run import Restored, RestoreRequest
    from sturdis.model.target import TargetRequest

option = click.option(
    "--replace",
    is_flag=True,
    help="Replace all data on the running server that STORE is the backup of. --context implies "
    "this, unless you specify queues.",
)


def run(
    output: Output,
    request: "RestoreRequest",
    target: "TargetRequest",
    describe: Callable[["Restored"], str],
    *,
    yes: bool,
    dry_run: bool,
) -> None:
    """Show the plan, ask, and replace the server's data; `describe` formats the restore point."""
    import msgspec

    from sturdis.data.restore import replacing

    def command(position: str, *words: str) -> str:
        into = ("--into", str(target.address), "--replace")
        return PLAIN.sturdis("restore", request.store, "--to", position, *into, *words)

    def agree(planned: "Replacement") -> bool:
        if not output.json:
            output.text(f"{describe(planned.restored)}\n{_plan(planned)}", err=not dry_run)
        if not dry_run:
            pause = {None: (), True: ("--pause",), False: ("--no-pause",)}[request.pause]
            again = command(planned.restored.position, *pause, "--yes")
            do = f"to replace the data without being asked, run:\n  {again}"
            cli_output.ask("Replace its data?", yes=yes, refused="nothing was changed", do=do)
        return not dry_run

    def emptied(position: str) -> None:
        output.aside(f"emptied  to undo that: {command(position)}")

    result = replacing.replace_data(request, target, agree, show_copying, emptied)
    if output.json:
        values = msgspec.to_builtins(result)
        places = {"target": result.restored.place, "store": request.store}
        output.value(values.pop("restored") | values | places)
    elif not dry_run:
        output.text(f"restored {result.restored.keys} keys, as of {result.restored.position}")
        if result.undo is not None:
            output.text(f"undo     {command(result.undo)}")


def _plan(planned: "Replacement") -> str:
    if not planned.replaced_keys:
        return "replaces nothing: the server is empty"
    lines = [
        f"replaces all {planned.replaced_keys} keys, also newer jobs; --queue restores one queue",
        "undo     the archive keeps them; the command is printed at the end",
    ]
    if planned.empties_first:
        lines.append("empty    while the keys are copied: old and new do not fit in maxmemory")
    return "\n".join(lines)
