"""`sturdis copy`: a consistent backup of a running server."""

from pathlib import Path
from typing import TYPE_CHECKING

import click

from sturdis.cli.queues.options import Place, place_options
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
    """Back up a running server once, to a folder.

    Rewrites the append-only file, which needs disk space for a second one, and copies it to DIR
    (empty or new) while the server keeps serving. The copy has every write acknowledged before it
    began, and `up --data DIR` starts on it. Needs Redis 7 or newer, on this machine or in
    the pod of --context.
    """
    from sturdis.data.copy import run

    request, spec = place.request(output, target, "copy", str(folder))
    copied = run.copy(folder, request, show_copying, spec)
    if output.json:
        output.value(_values(copied))
    else:
        output.text(_text(copied))


def _values(copied: "Copied") -> dict[str, object]:
    return {
        "source": copied.address,
        "target": copied.address,
        "folder": copied.folder,
        "files": copied.files,
        "bytes": copied.size,
        "left_out": copied.left_out,
        "server": copied.server,
    }


def _text(copied: "Copied") -> str:
    from sturdis.data.shared.copy_folder import installed_server
    from sturdis.text import units

    size = units.human_bytes(copied.size)
    named = () if installed_server(Path(copied.folder)) else ("--server", "PATH")
    return "\n".join(
        (
            f"copied   {copied.address}, {len(copied.files)} files, {size}",
            f"to       {copied.folder}",
            f"next     {PLAIN.sturdis('up', '--data', copied.folder, *named)}",
        )
    )
