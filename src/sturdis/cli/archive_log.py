"""`sturdis archive log`: the commands that the server executed."""

from typing import TYPE_CHECKING

import click

from sturdis import units
from sturdis.cli.archive_options import store_options
from sturdis.cli.options import json_option
from sturdis.cli.output import Output

if TYPE_CHECKING:
    from sturdis.archive.log import Logged
    from sturdis.archive.stream_commands import StreamCommand


@click.command("log")
@click.option("--queue", metavar="NAME", help="Only keys of this queue.")
@click.option("--job", metavar="ID", help="Only keys that belong to this job, or name it.")
@click.option("--command", "name", metavar="NAME", help="Only this command, such as FLUSHALL.")
@json_option
@store_options
@click.pass_obj
def log_command(
    output: Output, store: str, queue: str | None, job: str | None, name: str | None
) -> None:
    """Show what the server executed: what became of a job, or who deleted these keys.

    Each line begins with the moment and the position, which `sturdis restore --to` takes.
    """
    from sturdis.archive.log import log
    from sturdis.archive.stream_commands import NOISE

    def is_wanted(found: "StreamCommand") -> bool:
        return (
            (found.name not in NOISE if name is None else found.name == name.upper().encode())
            and (queue is None or found.is_of_queue(queue.encode()))
            and (job is None or found.names_job(job.encode()))
        )

    for found in log(store, is_wanted):
        if output.json:
            output.value(_logged_values(found))
        else:
            output.text(_logged_text(found))


def _logged_values(found: "Logged") -> dict[str, object]:
    words = [word.decode(errors="backslashreplace") for word in found.command.words]
    return {
        "time_ms": found.time_ms, "position": found.position, "db": found.command.db,
        "command": words,
    }  # fmt: skip


def _logged_text(found: "Logged") -> str:
    from sturdis.archive.layout import shown_time

    words = (word.decode(errors="backslashreplace") for word in found.command.words)
    shown = " ".join(units.printable(word) for word in words)
    return f"{shown_time(found.time_ms)}  {found.position:>21}  {shown}"
