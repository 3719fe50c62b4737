"""`sturdis copy`: a consistent backup of a running server."""

from pathlib import Path
from typing import TYPE_CHECKING

import click

from sturdis.cli.queues.options import Place, place_options
from sturdis.cli.shared import screen
from sturdis.cli.shared.options import json_option
from sturdis.cli.shared.output import Output
from sturdis.cli.shared.progress import show_copying
from sturdis.cli.shared.targets import TargetCommand
from sturdis.model.commands import PLAIN

if TYPE_CHECKING:
    from sturdis.model.aof.copying import Copied


@click.command(cls=TargetCommand)
@place_options
@json_option
@click.argument("folder", type=click.Path(path_type=Path), metavar="DIR")
@click.pass_obj
def command(output: Output, target: str | None, folder: Path, place: Place) -> None:
    """Make a one-time copy of a running server's data.

    Rewrites the append-only file and copies it to DIR, which must be empty or new. The server keeps
    running, but needs enough disk space for a second append-only file. The copy contains every
    write that was acknowledged before it started. To start a server from the copy, use
    `up --data DIR`.

    Requires Redis 7 or later. The server must run on this machine, or in a pod that you select with
    --context.
    """
    from sturdis.data.copy import run

    request, spec = place.resolve_target_and_spec(output, target, "copy", str(folder))
    result = run.copy(folder, request, show_copying, spec)
    if output.json:
        output.print_json(_values(result))
    else:
        output.text(_text(result))


def _values(result: "Copied") -> dict[str, object]:
    return {
        "source": result.address,
        "target": result.address,
        "folder": result.folder,
        "files": result.files,
        "bytes": result.size,
        "left_out": result.left_out,
        "server": result.server,
    }


def _text(result: "Copied") -> str:
    from sturdis.data.shared.copy_folder import installed_server
    from sturdis.text import units

    size = units.human_bytes(result.size)
    server_args = () if installed_server(Path(result.folder)) else ("--server", "PATH")
    files = units.counted(len(result.files), "file")
    return screen.sections(
        screen.headline(f"Copied {result.address} to {result.folder} ({files}, {size}).", "green"),
        screen.suggestion(
            "To start a server from the copy:",
            PLAIN.sturdis("up", "--data", result.folder, *server_args),
        ),
    )
