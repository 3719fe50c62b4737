"""`sturdis archive log`: list the commands and bulk deletions recorded in a backup."""

import math
import os
from typing import TYPE_CHECKING

import click

from sturdis.cli.archive.options import store_options
from sturdis.cli.shared.help import SturdisCommand
from sturdis.cli.shared.options import json_option
from sturdis.cli.shared.output import Output
from sturdis.cli.shared.progress import track_task
from sturdis.errors import UsageError
from sturdis.text import units
from sturdis.text.redaction import redact_stored_value

if TYPE_CHECKING:
    from sturdis.data.archive.stream.log import LoggedCommand
    from sturdis.data.archive.stream.loss.deletions import DeletionEvent
    from sturdis.data.archive.stream.parsing import StreamCommand


@click.command("log", cls=SturdisCommand)
@click.option(
    "--losses",
    "accidents",
    is_flag=True,
    help="Show only bulk deletions, such as an obliterate or a flush.",
)
@click.option("--queue", metavar="QUEUE", help="Show only this queue.")
@click.option("--job", metavar="ID", help="Show only the commands that refer to this job.")
@click.option("--command", "name", metavar="NAME", help="Show only this command, such as DEL.")
@click.option("--since", metavar="TIME", help="Start at this time, such as 14:02 or '2h ago'.")
@click.option("--until", metavar="TIME", help="End at this time.")
@click.option(
    "--raw",
    is_flag=True,
    help="Also show the individual commands of each bulk deletion, as --json does.",
)
@json_option
@store_options
@click.pass_obj
def log_command(
    output: Output,
    store: str,
    queue: str | None,
    job: str | None,
    name: str | None,
    *,
    accidents: bool,
    raw: bool,
    since: str | None = None,
    until: str | None = None,
) -> None:
    """Show the Redis commands recorded in the backup.

    A bulk deletion (obliterate, drain, clean, flush or deleting a queue's keys) is shown as a
    single line. Each line starts with the time and the position just before the command, which
    you can pass to `restore --to`.
    """
    from sturdis.data.archive.stream import log
    from sturdis.data.archive.stream.parsing import NON_WRITE_COMMANDS

    wants_commands = raw or job is not None or name is not None
    if accidents and wants_commands:
        raise UsageError(
            "usage",
            "--losses cannot be combined with --job, --command or --raw",
            why="those options select individual commands, but --losses lists only bulk deletions",
            do="remove either --losses or the other options",
        )
    queue_name = os.fsencode(queue or "")

    def matches_filters(command: "StreamCommand") -> bool:
        if name is None:
            is_selected = command.name not in NON_WRITE_COMMANDS
        else:
            is_selected = command.name == os.fsencode(name.upper())
        return (
            is_selected
            and (queue is None or command.affects_queue(queue_name))
            and (job is None or command.references_job(os.fsencode(job), queue_name))
        )

    read = log.log if wants_commands or output.json else log.summarize_log
    period = _parse_period(since, until)
    text = "Reading the backup"
    with track_task(output, text) as show:
        scope = log.LogScope(
            *period, lambda completed, total: show(text, completed, total, "segments")
        )
        entries = (
            log.iter_bulk_deletions(store, scope)
            if accidents
            else read(store, matches_filters, scope)
        )
        for entry in entries:
            _print_entry(output, entry, queue_name)


def _parse_period(since: str | None, until: str | None) -> tuple[float, float]:
    since_ms = 0 if since is None else _parse_time("--since", since)
    until_ms = math.inf if until is None else _parse_time("--until", until)
    if since_ms > until_ms:
        raise UsageError(
            "usage",
            "the period is empty",
            why="--since is later than --until",
            do="swap them, or add a date, as in 'yesterday 14:02'",
        )
    return since_ms, until_ms


def _parse_time(option: str, text: str) -> int:
    from sturdis.access.local import clock
    from sturdis.data.restore import times

    try:
        return times.parse(text, clock.now_ms())
    except ValueError as error:
        raise UsageError(
            "usage",
            f"{option} is not a time",
            why=str(error) or "its format is unknown",
            do="use a time such as 14:02, 'yesterday 2pm' or '2h ago'",
        ) from error


def _print_entry(output: Output, entry: "LoggedCommand | DeletionEvent", queue: bytes) -> None:
    from sturdis.data.archive.layout import format_time_ms
    from sturdis.data.archive.stream.loss.deletions import DeletionEvent

    if not isinstance(entry, DeletionEvent):
        if output.json:
            output.print_json(_entry_to_dict(entry))
        else:
            output.text(_format_entry(entry))
    elif not (queue and entry.base) or (b":" + entry.base).endswith(b":" + queue):
        if output.json:
            output.print_json(entry.values())
        else:
            output.text(f"{format_time_ms(entry.time_ms)}  {entry.position:>21}  {entry}")


def _redact_words(entry: "LoggedCommand") -> list[bytes]:
    return [*map(redact_stored_value, entry.command.words)]


def _entry_to_dict(entry: "LoggedCommand") -> dict[str, object]:
    args = [arg.decode(errors="backslashreplace") for arg in _redact_words(entry)]
    return {
        "time_ms": entry.time_ms,
        "position": entry.position,
        "db": entry.command.db,
        "command": args,
    }


def _format_entry(entry: "LoggedCommand") -> str:
    from sturdis.data.archive.layout import format_time_ms

    args = (arg.decode(errors="backslashreplace") for arg in _redact_words(entry))
    command_line = " ".join(units.make_printable(arg) for arg in args)
    return f"{format_time_ms(entry.time_ms)}  {entry.position:>21}  {command_line}"
