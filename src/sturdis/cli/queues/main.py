"""`sturdis queues`: the queues of a server in one table, and tasks for single ones."""

import contextlib
import functools
import math
import os
import shutil
import sys
from collections.abc import Iterator, Mapping, Sequence
from itertools import islice
from typing import TYPE_CHECKING

import click

from sturdis import errors
from sturdis.cli.queues import board as queue_board
from sturdis.cli.queues import changes as queue_changes
from sturdis.cli.queues import check as queue_check
from sturdis.cli.queues import export as queue_export
from sturdis.cli.queues import jobs as queue_jobs
from sturdis.cli.queues import memory as queue_memory
from sturdis.cli.queues import pause as queue_pause
from sturdis.cli.queues import repair as queue_repair
from sturdis.cli.queues import restore as queue_restore
from sturdis.cli.queues.coverage import reading_status, search_progress
from sturdis.cli.queues.group import TaskGroup
from sturdis.cli.queues.options import Place, place_options, queue_argument
from sturdis.cli.shared.options import json_option
from sturdis.cli.shared.output import Output
from sturdis.cli.shared.targets import TargetCommand
from sturdis.cli.shared.terminal import columns, is_terminal, paint
from sturdis.text.invocation import sturdis
from sturdis.text.units import counted, lasting

if TYPE_CHECKING:
    from sturdis.access.reach.reached import Reached
    from sturdis.queues.run import Table
    from sturdis.queues.table import Row

LOOK_SECONDS = 1.0
"""Interval between the two readings from which the rates are computed."""

WATCH_SECONDS = 2.0
"""Refresh interval of `--watch`."""

SHOWN = 20
"""Maximum number of queues shown on a terminal without `--all`."""


@click.group("queues", cls=TaskGroup)
def command() -> None:
    """Show all queues, and work on their jobs.

    Without a task it is `list`, which takes [TARGET].
    """


for task in (
    queue_memory.memory, queue_changes.clean, queue_jobs.find, queue_jobs.retry, queue_jobs.remove,
    queue_jobs.promote, queue_pause.pause, queue_pause.resume, queue_restore.restore,
    queue_export.export, queue_check.check, queue_repair.repair, queue_board.board,
):  # fmt: skip
    command.add_command(task)


@command.command("list", cls=TargetCommand)
@click.option("--watch", is_flag=True, help="Refresh the table until Ctrl-C.")
@click.option(
    "--all", "shows_all", is_flag=True, help="Search all keys, and show more than 20 queues."
)
@place_options
@json_option
@click.pass_obj
def list_queues(
    output: Output, watch: bool, shows_all: bool, target: str | None, place: Place
) -> int:
    """List all queues, those in trouble first."""
    from sturdis.queues import run

    seconds = math.inf if shows_all else run.SEARCH_SECONDS
    with place.reached(output, target, "queues", reads_only=True) as server:
        if watch:
            retrying = functools.partial(_retrying, output)
            tables = run.watch_server(
                server, every=WATCH_SECONDS, search_seconds=seconds, interrupted=retrying
            )
            with contextlib.suppress(KeyboardInterrupt):
                _follow(output, server, tables)
            return errors.OK
        with search_progress(output, "looking for queues") as progress:
            tables = run.watch_server(
                server, every=LOOK_SECONDS, search_seconds=seconds, progress=progress
            )
            (overview,) = islice(tables, 1)
    name, most = server.name, None if shows_all or not is_terminal(sys.stdout) else SHOWN
    if output.json:
        output.value(_values(name, overview))
    else:
        output.text(_text(name, overview, most))
    return reading_status(overview.coverage)


def _retrying(output: Output, error: errors.TargetError) -> None:
    output.warning(f"{error.what}; waiting for a failover")


@command.command("show", cls=TargetCommand)
@place_options
@json_option
@queue_argument
@click.argument("job", required=False, metavar="[ID]")
@click.pass_obj
def show(
    output: Output, target: str | None, queue: str, place: Place, job: str | None = None
) -> None:
    """Show one queue, or one of its jobs.

    Of a queue: its jobs by state, latest failures, slowest jobs and workers. Of a job: its data,
    options, attempts, error, logs, parent and children.
    """
    from sturdis.cli.queues import detail as queue_detail
    from sturdis.cli.queues import job as queue_job
    from sturdis.model.bullmq import queues
    from sturdis.queues import detail, lookup

    with place.opened(output, target, "queues show", queue, reads_only=True) as (
        link,
        _name,
        commands,
    ):
        if job is not None:
            job_info = lookup.look(link, queues.named(queue), os.fsencode(job))
            if output.json:
                output.value(queue_job.values(job_info))
            else:
                output.text(queue_job.text(job_info))
            return
        queue_info = detail.look(link, queues.named(queue))
        facts = queue_detail.vitals(link, queue_info)
    if output.json:
        output.value(queue_detail.values(queue_info, commands) | {"facts": facts})
    else:
        output.text(queue_detail.text(queue_info, commands, facts))


def _follow(output: Output, server: "Reached", tables: "Iterator[Table]") -> None:
    """Print each new table. On a terminal, it replaces the last one and is cut to fit."""
    for overview in tables:
        name = overview.server if server.kind == "sentinel" else server.name
        if output.json:
            output.value(_values(name, overview))
        elif not is_terminal(sys.stdout):
            output.text(_text(name, overview, None))
        else:
            room = shutil.get_terminal_size().lines - 1
            max_rows = max(1, room - AROUND - len(overview.coverage.gaps))
            lines = _text(name, overview, max_rows).split("\n")[:room]
            screen = "\x1b[K\n".join(lines)
            click.echo(f"\x1b[H{screen}\x1b[K\x1b[J")


AROUND = 4
"""Screen lines reserved for the table's header, totals and notes."""

ALIGNED = 60
"""Queue names of this length or more do not widen the name column."""

ROOMY = 90
"""Minimum terminal width at which all columns are shown."""

WIDTHS = {
    "waiting": 8, "active": 7, "delayed": 8, "failed": 7, "oldest": 8, "running": 8,
    "in/s": 6, "out/s": 6, "workers": 8, "parents": 8,
}  # fmt: skip
"""Column widths. Scripts rely on column positions, so the optional `parents` comes last."""


def _text(target: str, overview: "Table", most: int | None) -> str:
    from sturdis.queues import table

    shown = overview.rows[:most]
    widths = _widths(shown)
    name_width = max(12, columns(sys.stdout) - sum(widths.values()))
    names = [row.queue.short for row in overview.rows]
    names = (table.abbreviated(names, name_width - 1) if is_terminal(sys.stdout) else names)[:most]
    name_width = max([name_width, *(len(name) + 1 for name in names if len(name) < ALIGNED)])
    head = "queue".ljust(name_width) + "".join(name.rjust(width) for name, width in widths.items())
    sums = ", ".join(f"{count:,} {state}" for state, count in table.total(overview.rows).items())
    if parents := sum(row.parents for row in overview.rows):
        sums += f", {parents:,} waiting for children"
    rows = (
        f"{name} ".ljust(name_width) + _cells(row, widths)
        for name, row in zip(names, shown, strict=True)
    )
    lines = [paint(head, "cyan"), *rows] if shown else []
    lines += [f"{row.queue} was paused {row.pause}" for row in shown if row.pause]
    if overview.coverage.nodes > 1:
        target += f" (a Redis Cluster with {overview.coverage.nodes} masters)"
    none = (
        "no queues" if overview.coverage.is_complete else "the search is incomplete, and found none"
    )
    lines.append(
        f"{target}: {counted(len(overview.rows), 'queue')}; {sums}"
        if shown
        else f"{target}: {none}"
    )
    lines += _notes(overview, len(overview.rows) - len(shown))
    return "\n".join(lines)


def _widths(rows: "Sequence[Row]") -> "Mapping[str, int]":
    """Return the widths of the columns to show.

    `parents` appears only if a parent waits. A narrow terminal drops `running`, unless a job has
    been active for long.
    """
    from sturdis.queues.table import SLOW_SECONDS

    widths = dict(WIDTHS)
    if not any(row.parents for row in rows):
        del widths["parents"]
    is_narrow = is_terminal(sys.stdout) and columns(sys.stdout) < ROOMY + widths.get("parents", 0)
    if is_narrow and all(row.running < SLOW_SECONDS for row in rows):
        del widths["running"]
    return widths


def _notes(overview: "Table", hidden: int) -> Iterator[str]:
    """Yield what the table leaves out."""
    from msgspec.structs import replace

    if hidden:
        yield f"{hidden:,} more: {sturdis()} queues --all"
    if overview.unreadable:
        yield f"{overview.unreadable:,} more may be queues, but this user may not read their keys"
    if overview.searched < overview.total and not overview.coverage.failures:
        searched = f"only {overview.searched:,} of {overview.total:,} keys were searched"
        yield f"{searched}: there may be more; --all searches to the end"
    elif gaps := replace(overview.coverage, unread=0).gaps:
        yield from gaps


def _cells(row: "Row", widths: "Mapping[str, int]") -> str:
    workers = "?" if row.workers is None else str(row.workers)
    cells = {
        "waiting": _short(row.waiting),
        "active": _short(row.active),
        "delayed": _short(row.delayed),
        "parents": _short(row.parents),
        "failed": _short(row.failed),
        "oldest": _age(row.oldest),
        "running": _age(row.running),
        "in/s": "?" if row.added is None else _short(row.added),
        "out/s": "?" if row.finished is None else _short(row.finished),
        "workers": "paused" if row.is_paused else workers,
    }
    marked = {"no workers": "workers", "failing": "failed", "paused": "workers", "behind": "oldest"}
    colour = "yellow" if row.state in {"paused", "behind"} else "red"
    line = ""
    for column, width in widths.items():
        cell = cells[column].rjust(width)
        line += paint(cell, colour) if column == marked.get(row.state) else cell
    return line


def _age(seconds: float) -> str:
    return lasting(seconds).replace("days", "d") if seconds else "-"


def _short(number: float) -> str:
    """Return a number in at most six characters: 0.4, 12, 99999, 1.2M."""
    if number < 10:  # noqa: PLR2004  where a fraction matters
        return f"{number:.1f}".removesuffix(".0")
    for unit in ("", "k", "M", "G"):
        if number < 100_000 and not unit:  # noqa: PLR2004  five digits
            return f"{number:.0f}"
        if unit and number < 1000:  # noqa: PLR2004  else the next unit
            return f"{number:.1f}".removesuffix(".0") + unit
        number = number / 1000
    return f"{number:.0f}T"


def _values(target: str, overview: "Table") -> dict[str, object]:
    return {
        "target": target,
        "queues": [_row_values(row) for row in overview.rows],
        "seconds": round(overview.seconds, 3),
        "unreadable": overview.unreadable,
        "keys": overview.total,
        "searched": overview.searched,
        "coverage": overview.coverage.values(),
    }


def _row_values(row: "Row") -> dict[str, object]:
    return {
        "prefix": row.queue.prefix,
        "queue": row.queue.name,
        "db": row.queue.db,
        "state": row.state or "ok",
        "waiting": row.waiting,
        "active": row.active,
        "delayed": row.delayed,
        "waiting_children": row.parents,
        "failed": row.failed,
        "failed_lately": row.failed_lately,
        "oldest_seconds": row.oldest,
        "oldest_active_seconds": row.running,
        "added_per_second": row.added,
        "finished_per_second": row.finished,
        "workers": row.workers,
        "paused": row.is_paused,
        "pause": row.pause,
    }
