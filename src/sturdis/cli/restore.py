"""`sturdis restore`: a moment of an archive, back in a folder."""

import time
from pathlib import Path
from typing import TYPE_CHECKING

import click

from sturdis import units
from sturdis.cli import output as cli_output
from sturdis.cli.options import ReachOptions, json_option, reach_options, store_argument
from sturdis.cli.output import Output
from sturdis.cli.progress import show_copying
from sturdis.cli.targets import TargetCommand, refuse_addresses, several_targets
from sturdis.commands import PLAIN
from sturdis.errors import UsageError

if TYPE_CHECKING:
    from sturdis.restore.run import Restored

SHOWN = 10
"""Queues that people see; JSON has all."""

SHOWN_GAPS = 3
"""The same for gaps."""


@click.command(cls=TargetCommand)
@click.option(
    "--to",
    "moment",
    default="latest",
    metavar="MOMENT",
    help="latest, 2026-12-17T14:02:11Z, before:flushall, or a position that `archive log` shows.",
)
@click.option(
    "--into",
    "place",
    metavar="PLACE",
    help="A folder that is empty or not there, or redis://… of a server without keys and clients.",
)
@click.option(
    "--pause/--no-pause",
    default=None,
    help="Whether to pause the queues; default: if something was written since.",
)
@click.option(
    "--server",
    metavar="PATH",
    help="Server to load it with; default: one at hand that reads the snapshot.",
)
@click.option("--dry-run", is_flag=True, help="Show what the moment holds; nothing is kept.")
@click.option("--yes", is_flag=True, help="Write into a server without being asked.")
@reach_options
@json_option
@store_argument
@click.pass_obj
def command(
    output: Output,
    target: str | None,
    store: str,
    moment: str,
    place: str | None,
    *,
    pause: bool | None,
    server: str | None,
    dry_run: bool,
    yes: bool,
    reach: ReachOptions,
) -> None:
    """Bring a moment back from an archive.

    Every object is checked, and a real server has loaded all before anything gets its new place. At
    an earlier moment the queues are paused: work that was finished since would run again.
    TARGET is the same as --into with an address.
    """
    from sturdis.restore import plan, run

    if target is not None and place is not None:
        raise several_targets(click.get_current_context())
    place = place if target is None else target
    wanted = plan.parse_moment(moment, time.time_ns() // 1_000_000)
    request = run.RestoreRequest(store, wanted, server, pause)
    if dry_run:
        restored = run.look(request, show_copying)
    elif place is None:
        raise UsageError(
            "usage",
            "where to restore the moment is not named",
            why="a restore never replaces what is there",
            do="sturdis restore … --into DIR, or --dry-run to see what the moment holds",
        )
    elif target is None and "://" not in place:
        refuse_addresses([place])
        restored = run.restore(request, Path(place), show_copying)
    else:

        def agree(found: "Restored") -> None:
            output.text(_text(found), err=True)
            do = PLAIN.sturdis("restore", store, "--to", moment, "--into", place, "--yes")
            cli_output.ask("Write it there?", yes=yes, refused="nothing was written", do=do)

        asked = reach.server(output, place, "restore", store)
        restored = run.restore_into(request, asked, agree, show_copying)
    output.value(_values(restored)) if output.json else output.text(_text(restored))


def _values(restored: "Restored") -> dict[str, object]:
    import msgspec

    values: dict[str, object] = msgspec.to_builtins(restored)
    return values


def _text(restored: "Restored") -> str:
    from sturdis.archive.layout import shown_time

    latest = ", the last that is stored" if restored.is_latest else ""
    lines = [f"moment   {shown_time(restored.time_ms)}{latest}, {restored.position}"]
    if restored.unfinished_ms:
        begun = shown_time(restored.unfinished_ms)
        lines.append(f"missing  what was written since: the snapshot of {begun} is not complete")
    for gap in restored.gaps[:SHOWN_GAPS]:
        since, until = shown_time(gap.since_ms), shown_time(gap.until_ms)
        keys = "" if gap.keys is None else f"; {gap.keys} keys followed"
        lines.append(f"gap      {since} to {until}: nothing was archived{keys}")
        lines.append(f"         if the FLUSHALL was then, --to {since}")
    for queue, states in list(restored.jobs.items())[:SHOWN]:
        counted = ", ".join(f"{count} {state}" for state, count in states.items())
        lines.append(f"queue    {units.printable(queue)}: {counted or 'no jobs'}")
    if left := len(restored.jobs) - SHOWN:
        lines += [f"queue    and {left} more"] if left > 0 else []
    functions = f", functions of {restored.libraries} libraries" if restored.libraries else ""
    lines.append(f"keys     {restored.keys}{functions}")
    if restored.place and restored.paused and restored.jobs:
        lines.append("paused   all queues; `sturdis queues resume QUEUE` lets workers go on")
    if restored.place:
        lines.append(f"to       {restored.described or restored.place}")
    if "://" in restored.place:
        lines.append("without  users and settings: an archive has none")
    elif restored.place:
        named = () if restored.server else ("--server", "PATH")
        lines.append(f"next     {PLAIN.sturdis('up', '--data', restored.place, *named)}")
    return "\n".join(lines)
