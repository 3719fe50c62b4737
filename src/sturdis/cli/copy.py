"""`sturdis copy`: take a consistent backup of a running server."""

from pathlib import Path
from typing import TYPE_CHECKING

import click

from sturdis.cli.queues.options import ServerOptions, add_server_options
from sturdis.cli.shared import screen
from sturdis.cli.shared.options import json_option
from sturdis.cli.shared.output import Output
from sturdis.cli.shared.progress import show_copy_progress
from sturdis.cli.shared.targets import TargetCommand
from sturdis.model.commands import DEFAULT_COMMANDS

if TYPE_CHECKING:
    from sturdis.model.aof.copying import AofCopyResult


@click.command(cls=TargetCommand)
@add_server_options
@json_option
@click.argument("folder", type=click.Path(path_type=Path), metavar="DIR")
@click.pass_obj
def command(
    output: Output, target: str | None, folder: Path, server_options: ServerOptions
) -> None:
    """Make a one-time copy of a running server's data.

    Rewrites the append-only file and copies it to DIR, which must be empty or new. The server keeps
    running, but needs enough disk space for a second append-only file. The copy contains every
    write that was acknowledged before it started. To start a server from the copy, use
    `up --data DIR`.

    Requires Redis 7 or later. The server must run on this machine, or in a pod that you select with
    --context.
    """
    from sturdis.data.copy import run

    request, spec = server_options.resolve_target_and_spec(output, target, "copy", str(folder))
    result = run.copy(folder, request, show_copy_progress, spec)
    if result.replica_of:
        output.warning(
            f"{result.address} is a replica of {result.replica_of}, so the copy may lack the "
            "latest writes"
        )
    if output.json:
        output.print_json(_result_to_dict(result))
    else:
        output.text(_format_result(result))


def _result_to_dict(result: "AofCopyResult") -> dict[str, object]:
    return {
        "target": result.address,
        "folder": result.folder,
        "files": result.files,
        "bytes": result.size,
        "left_out": result.left_out,
        "server": result.server,
        "replica_of": result.replica_of or None,
    }


def _format_result(result: "AofCopyResult") -> str:
    from sturdis.data.shared.copy_folder import find_installed_server
    from sturdis.text import units

    size = units.human_bytes(result.size)
    server_args = () if find_installed_server(Path(result.folder)) else ("--server", "PATH")
    files = units.pluralize(len(result.files), "file")
    return screen.join_sections(
        screen.format_headline(
            f"Copied {result.address} to {result.folder} ({files}, {size}).", "green"
        ),
        screen.format_suggestion(
            "To start a server from the copy:",
            DEFAULT_COMMANDS.sturdis("up", "--data", result.folder, *server_args),
        ),
    )
