"""`sturdis queues restore`: undo `clean` and `remove`."""

import sys
from pathlib import Path
from typing import TYPE_CHECKING

import click

from sturdis.cli import output as cli_output
from sturdis.cli.options import json_option
from sturdis.cli.output import Output, is_terminal
from sturdis.cli.progress import LiveLine, shown_meanwhile
from sturdis.cli.queue_changes import logged
from sturdis.cli.queue_options import Place, place_options, release_option
from sturdis.cli.targets import TargetCommand
from sturdis.errors import UsageError

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

    from sturdis.queues.restore import Restored, Saved

SHOWN = 12
"""States of queues, or damaged lines, that are named."""

OFTEN = 100
"""Jobs after which the progress is shown again."""


@click.command("restore", cls=TargetCommand)
@click.option("--skip-damaged", is_flag=True, help="Leave out lines that cannot be read.")
@click.option("--again", is_flag=True, help="Put back also jobs that were back before.")
@click.option("--yes", is_flag=True, help="Do not ask for confirmation.")
@release_option
@place_options
@json_option
@click.argument("file", type=click.Path(path_type=Path), metavar="FILE")
@click.pass_obj
def restore(
    output: Output,
    skip_damaged: bool,
    again: bool,
    yes: bool,
    release: int | None,
    target: str | None,
    file: Path,
    place: Place,
) -> None:
    """Put jobs back that clean or remove saved in FILE.

    Jobs whose id is in use again are left out. Each waiting job is put back once, since it may have
    run by the time that this is repeated.
    """
    from sturdis.queues import restore as restoring

    with shown_meanwhile(f"reading {file}"):
        saved = restoring.read(file)
    total = saved.jobs.total()
    with place.opened(output, target, "queues restore", str(file)) as (link, server, commands):
        if saved.damaged and not skip_damaged:
            without = commands.sturdis("queues restore", str(file), "--skip-damaged")
            raise UsageError(
                "usage",
                f"{_lines(saved.damaged)} of {file} cannot be read, so no job was put back",
                why=f"the file was changed or damaged; {total:,} jobs of it can be read",
                do=f"{without}    puts those back",
            )
        output.text("\n".join(_plan(server, saved)), err=True)
        do = "add --yes to the same command"
        cli_output.ask("Continue?", yes=yes, refused="no job was put back", do=do)
        done: dict[str, object] = {"jobs": 0, "export": str(file.absolute())}
        line = LiveLine()

        def tell(back: int) -> None:
            done["jobs"] = back
            if back % OFTEN == 0 and is_terminal(sys.stderr):
                line.show(f"put back {back:,} of {total:,} jobs; Ctrl-C ends it safely")

        with logged(output, "restore", server, done):
            try:
                found = restoring.restore(
                    link, file, saved, tell, again=again, release=release or 0
                )
            finally:
                line.end()
    _report(output, server, saved, found)


def _report(output: Output, server: str, saved: "Saved", found: "Restored") -> None:
    if output.json:
        left = {"left_out": found.in_use + found.before, "before": found.before}
        lines = {"damaged_lines": saved.damaged, "is_cut_off": saved.is_cut}
        output.value({"target": server, "jobs": found.back, **left, **lines})
        return
    others = f"; {found.in_use:,} ids are in use" if found.in_use else ""
    output.text(f"put back {found.back:,} jobs{others}")
    if found.before:
        output.text(
            f"left out {found.before:,} that were put back before, or never removed:\n"
            "they may be done    (--again runs them again)"
        )


def _lines(numbers: "Sequence[int]") -> str:
    more = f" and {len(numbers) - SHOWN:,} more" if len(numbers) > SHOWN else ""
    word = "line" if len(numbers) == 1 else "lines"
    return f"{word} {', '.join(map(str, numbers[:SHOWN]))}{more}"


def _plan(server: str, saved: "Saved") -> "Iterator[str]":
    yield f"puts back into {server}:"
    found = saved.jobs.most_common()
    for (queue, state), number in found[:SHOWN]:
        yield f"  {number:,} {state} jobs of {queue}"
    if more := found[SHOWN:]:
        jobs = sum(number for _queue, number in more)
        yield f"  {jobs:,} jobs in {len(more):,} more states and queues"
    if saved.damaged:
        yield f"{_lines(saved.damaged)} cannot be read and will be left out"
    if saved.is_cut:
        yield f"the file is cut off: its last job is incomplete; {saved.jobs.total():,} can be read"
