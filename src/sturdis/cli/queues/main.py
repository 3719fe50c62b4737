"""`sturdis queues`: list a server's queues and manage individual queues."""

import contextlib
import functools
import math
import os
import shutil
import sys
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
from sturdis.cli.queues.coverage import exit_code_for_read, search_progress
from sturdis.cli.queues.group import QueuesGroup
from sturdis.cli.queues.history_options import history_option, until_option
from sturdis.cli.queues.options import ServerOptions, add_server_options, queue_argument
from sturdis.cli.shared.durations import TIME_OR_AGE
from sturdis.cli.shared.options import json_option
from sturdis.cli.shared.output import Output
from sturdis.cli.shared.targets import TargetCommand
from sturdis.cli.shared.terminal import encode, is_terminal

if TYPE_CHECKING:
    from collections.abc import Iterator

    from sturdis.access.connect.connected_server import ConnectedServer
    from sturdis.queues.run import QueueTable
    from sturdis.queues.table import QueueRow

SAMPLE_INTERVAL_SECONDS = 1.0
"""Interval between the two samples used to compute rates."""

WATCH_INTERVAL_SECONDS = 2.0
"""Refresh interval for `--watch`."""

MAX_QUEUES_SHOWN = 20
"""Maximum number of queues shown on a terminal without `--all`."""


@click.group("queues", cls=QueuesGroup)
def command() -> None:
    """List queues, and find, retry or remove their jobs.

    Without a subcommand, this runs `queues list`, which takes an optional Redis URL.
    """


for task in (
    queue_memory.memory,
    queue_changes.clean,
    queue_jobs.find,
    queue_jobs.retry,
    queue_jobs.remove,
    queue_jobs.promote,
    queue_pause.pause,
    queue_pause.resume,
    queue_restore.restore,
    queue_export.export,
    queue_check.check,
    queue_repair.repair,
    queue_board.board,
):
    command.add_command(task)


@command.command("list", cls=TargetCommand)
@click.option("--watch", is_flag=True, help="Refresh the table until you press Ctrl-C.")
@click.option(
    "--all",
    "shows_all",
    is_flag=True,
    help="Search every key without a time limit, and show more than 20 queues.",
)
@add_server_options
@json_option
@click.pass_obj
def list_queues(
    output: Output, watch: bool, shows_all: bool, target: str | None, server_options: ServerOptions
) -> int:
    """List all queues, with problems first.

    Shows each queue's job counts, the age of its next waiting job (OLDEST) and of its oldest
    active job (RUNNING), the jobs added and finished per second, and the number of connected
    workers.
    """
    from sturdis.cli.queues import overview as queue_overview
    from sturdis.queues import run

    seconds = math.inf if shows_all else run.SEARCH_TIMEOUT_SECONDS
    with server_options.connect(output, target, "queues", reads_only=True) as server:
        if watch:
            on_interrupted = functools.partial(_warn_about_retry, output)
            tables = run.watch_server(
                server,
                every=WATCH_INTERVAL_SECONDS,
                search_seconds=seconds,
                interrupted=on_interrupted,
            )
            with contextlib.suppress(KeyboardInterrupt):
                _print_live_tables(output, server, tables)
            return errors.OK
        with search_progress(output, "looking for queues") as progress:
            tables = run.watch_server(
                server, every=SAMPLE_INTERVAL_SECONDS, search_seconds=seconds, progress=progress
            )
            (overview,) = islice(tables, 1)
    name = server.name
    max_rows = None if shows_all or not is_terminal(sys.stdout) else MAX_QUEUES_SHOWN
    if output.json:
        output.print_json(_overview_to_dict(name, overview))
    else:
        output.text(queue_overview.format_overview(name, overview, max_rows, server.commands))
    return exit_code_for_read(overview.coverage)


def _warn_about_retry(output: Output, error: errors.TargetError) -> None:
    output.warning(f"{error.what}. Waiting for a failover")


@command.command("show", cls=TargetCommand)
@add_server_options
@json_option
@queue_argument
@click.argument("job", required=False, metavar="[ID]")
@click.pass_obj
@history_option(
    "show",
    "Show the job's life from the backup, even if it was removed.",
    since=click.option(
        "--since",
        type=TIME_OR_AGE,
        metavar="AGE",
        help="With --history, only search this period, such as 2h, or since this time.",
    ),
    until=until_option,
)
def show(
    output: Output,
    target: str | None,
    queue: str,
    server_options: ServerOptions,
    job: str | None = None,
) -> None:
    """Show the details of a queue or a job.

    For a queue, shows its job counts, recent failures, slowest jobs, workers and schedulers. With
    a job ID, shows that job's data, options, attempts, error, logs, parent and children.
    """
    from sturdis.access.bullmq import discovery
    from sturdis.cli.doctor.profiles import profile_to_dict
    from sturdis.cli.queues import detail as queue_detail
    from sturdis.cli.queues import job as queue_job
    from sturdis.cli.queues.attempts import attempts_to_dict
    from sturdis.queues import detail, lookup

    with server_options.open_connection(output, target, "queues show", queue, reads_only=True) as (
        conn,
        _name,
        commands,
    ):
        name = discovery.resolve_name(conn, queue)
        if job is not None:
            job_info = lookup.inspect_job(conn, name, os.fsencode(job))
            if output.json:
                output.print_json(queue_job.job_to_dict(job_info))
            else:
                output.text(queue_job.format_job(job_info))
            return
        queue_info = detail.inspect_queue(conn, name)
        facts, attempts, profile = queue_detail.read_health(conn, queue_info)
    if output.json:
        health = {"facts": facts, "attempts": attempts_to_dict(attempts)}
        health["profile"] = profile_to_dict(profile)
        output.print_json(queue_detail.queue_to_dict(queue_info, commands) | health)
    else:
        output.text(queue_detail.format_queue(queue_info, commands, facts, attempts, profile))


def _print_live_tables(
    output: Output, server: "ConnectedServer", tables: "Iterator[QueueTable]"
) -> None:
    """Print each table. On a terminal, redraw it in place and truncate it to fit."""
    from sturdis.cli.queues import overview as queue_overview

    for overview in tables:
        name = overview.server if server.kind == "sentinel" else server.name
        render = functools.partial(
            queue_overview.format_overview, name, overview, commands=server.commands
        )
        if output.json:
            output.print_json(_overview_to_dict(name, overview))
        elif not is_terminal(sys.stdout):
            output.text(render(None))
        else:
            max_lines = shutil.get_terminal_size().lines - 1
            max_rows = max(1, max_lines - MIN_RESERVED_LINES)
            while len(lines := render(max_rows).split("\n")) > max_lines and max_rows > 1:
                max_rows = max(1, min(max_rows, len(overview.rows)) - (len(lines) - max_lines))
            frame = b"\x1b[K\n".join(encode(line, sys.stdout) for line in lines[:max_lines])
            output.text(b"\x1b[H" + frame + b"\x1b[K\x1b[J")
        if output.is_closed:
            return


MIN_RESERVED_LINES = 5
"""Minimum number of terminal lines used by the headline, table header and totals."""


def _overview_to_dict(target: str, overview: "QueueTable") -> dict[str, object]:
    return {
        "target": target,
        "queues": [_row_to_dict(row) for row in overview.rows],
        "seconds": round(overview.seconds, 3),
        "unreadable": overview.unreadable,
        "keys": overview.total,
        "searched": overview.searched,
        "coverage": overview.coverage.to_dict(),
    }


def _row_to_dict(row: "QueueRow") -> dict[str, object]:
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
