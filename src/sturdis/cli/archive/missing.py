"""`sturdis archive missing`: list jobs that are in the backup but not on the server."""

from pathlib import Path
from typing import TYPE_CHECKING, Any

import click
from click.core import ParameterSource

from sturdis.access.local import clock
from sturdis.cli.shared import in_cluster, screen
from sturdis.cli.shared.options import (
    AGE,
    ReachOptions,
    json_option,
    key_option,
    loading_server_option,
    reach_options,
    store_argument,
)
from sturdis.cli.shared.output import Output
from sturdis.cli.shared.progress import show_copying
from sturdis.cli.shared.targets import TargetCommand
from sturdis.errors import CHECK_FAILED, OK
from sturdis.model.commands import PLAIN
from sturdis.text import units
from sturdis.text.invocation import sturdis

if TYPE_CHECKING:
    from collections.abc import Iterator

    from sturdis.data.archive.advice import Advice
    from sturdis.data.restore.queues.missing import Group, Report

SHOWN = 5
"""Maximum number of job IDs printed per state. JSON output is not truncated."""

MOST_LINES = 12
"""Maximum number of (queue, state) lines printed for each loss."""

RAN = {"yes": "yes", "no": "no", "perhaps": "was active", "unknown": "unknown"}


@click.command("missing", cls=TargetCommand)
@click.option(
    "--since",
    type=AGE,
    default="7d",
    metavar="AGE",
    help="List the IDs of jobs lost within this period, in replication mode only (default: 7d).",
)
@click.option(
    "--export",
    type=click.Path(path_type=Path),
    metavar="FILE",
    help=f"Save the lost jobs to this file, for `{sturdis()} queues restore`.",
)
@click.option(
    "--include-removed",
    is_flag=True,
    help="Also save jobs that may have run while the backup process was not running.",
)
@click.option(
    "--new-ids",
    is_flag=True,
    help="Also save jobs whose custom ID or deduplication ID has been reused.",
)
@click.option(
    "--rerun-active",
    is_flag=True,
    help="Save jobs that were active so that they run again (default: save them as failed).",
)
@loading_server_option
@in_cluster.cluster_options
@key_option
@reach_options
@json_option
@store_argument
@click.pass_obj
def command(
    output: Output,
    /,
    store: str,
    *,
    since: float,
    target: str | None,
    export: Path | None,
    server: str | None,
    reach: ReachOptions,
    **flags: Any,
) -> int:
    """List the jobs that are in the backup but missing from Redis.

    Covers jobs lost in a restart, and in any other loss that `status` reports, such as FLUSHALL.
    Jobs that are already back on TARGET are not listed.

    The exit code is 1 if jobs or schedulers are missing, or if `status` reports a loss.
    """
    from sturdis.access.bullmq.rules import Policy
    from sturdis.access.connect.server import at_address
    from sturdis.access.local import signals
    from sturdis.cli.restore.queues import wait_for_archiver
    from sturdis.data.archive.advice import Advice
    from sturdis.data.archive.kinds import open_backup
    from sturdis.data.restore.queues import missing, missing_exports

    policy = Policy(flags["include_removed"], flags["new_ids"], flags["rerun_active"])
    request = missing.MissingRequest(store, clock.now_ms() - round(1000 * since), server, policy)
    uses_local_backup = (
        click.get_current_context().get_parameter_source("store") is ParameterSource.DEFAULT
    )
    live_server, advice, backup = None, Advice(store), open_backup(store)
    if target is not None or uses_local_backup:
        target_request = reach.server(output, target, "archive", "missing", store)
        live_server = at_address(target_request, reads_only=True)
        advice = Advice.from_server(store, live_server)
    with signals.unwinding():
        if backup.kind == "exports":
            report = missing_exports.search(backup.store, request, live_server, export)
        elif live_server is None:
            report = missing.search(request, None, export, show_copying)
        else:
            live_server.require_one_server("archive missing", "omit the address")
            with live_server.link() as live:
                wait_for_archiver(output, store, live)  # only the stream shows the latest deletions
                report = missing.search(request, live, export, show_copying)
    _print(output, report, export, advice)
    return CHECK_FAILED if report.has_missing else OK


def _print(output: Output, report: "Report", export: Path | None, advice: "Advice") -> None:
    if output.json:
        groups = [_values(group, ids) for group, ids in report.ids.items()]
        output.print_json([*groups, *_unlisted(report)])
    else:
        output.text(_text(report, export, advice))


def _values(group: "Group", ids: list[str]) -> dict[str, object]:
    queue = group.queue
    return {
        "since_ms": group.gap.since_ms, "until_ms": group.gap.until_ms, "prefix": queue.prefix,
        "queue": queue.name, "db": queue.db or 0, "state": group.state, "ran": group.ran,
        "ids": ids, "cause": group.gap.cause, "jobs": len(ids),
    }  # fmt: skip


def _unlisted(report: "Report") -> "Iterator[dict[str, object]]":
    """Yield JSON entries for the losses that `status` reports but whose job ids are not listed.

    Those losses are older than `--since`, were added again, or concern keys outside queues.
    """
    listed_keys = {(group.queue, group.gap.cause) for group in report.ids}
    for loss in report.losses:
        values = {
            "since_ms": loss.time_ms, "until_ms": loss.time_ms, "prefix": "", "queue": "", "db": 0,
            "state": "unknown", "ran": "unknown", "ids": [], "cause": loss.cause, "jobs": None,
        }  # fmt: skip
        if not loss.queues:
            yield values
        for jobs in loss.queues:
            if (jobs.name, loss.cause) not in listed_keys:
                queue = {"prefix": jobs.prefix, "queue": jobs.queue, "db": jobs.db}
                yield values | queue | {"jobs": jobs.jobs}


def _text(report: "Report", export: Path | None, advice: "Advice") -> str:
    from sturdis.cli.restore.queues import fate_lines

    outcomes = report.found.outcomes if report.found else ()
    if jobs := sum(map(len, report.ids.values())):
        headline = screen.headline(f"{units.counted(jobs, 'job is', 'jobs are')} missing", "red")
    elif report.has_missing:
        headline = screen.headline("Data is missing", "red")
    else:
        message = "No jobs are missing any more" if outcomes else "No jobs are missing"
        headline = screen.headline(message, "green")
    schedulers = (
        f"Missing schedulers in {queue.short_name}: {_ids(names)}"
        for queue, names in [*report.schedulers.items()][:MOST_LINES]
    )
    advice_args = (advice.store, advice.target, advice.options)
    losses = (f"{loss}: {loss.format_advice(*advice_args)}" for loss in report.losses)
    saved_hint = ""
    if report.saved is not None:
        saved_hint = screen.suggestion(
            f"Saved {units.counted(report.saved, 'job')}, with schedulers and settings. To restore "
            "them, run:",
            PLAIN.sturdis("queues", "restore", "--target", "ADDRESS", str(export)),
        )
    return screen.sections(
        headline,
        *_tables(report),
        screen.lines(*map(screen.paragraph, schedulers)),
        *(screen.advice(units.capitalized(problem)) for problem in (*report.problems, *losses)),
        screen.lines(*map(screen.paragraph, fate_lines(outcomes) if export else ()), saved_hint),
    )


def _tables(report: "Report") -> "Iterator[str]":
    """Yield a table of the missing jobs for each loss."""
    from itertools import groupby

    from sturdis.data.archive.layout import shown_time

    for gap, groups in groupby(report.ids.items(), lambda pair: pair[0].gap):
        since, until = shown_time(gap.since_ms), shown_time(gap.until_ms)
        heading = f"Lost between {since} and {until}:"
        if gap.since_ms == gap.until_ms or gap.cause != "restart":
            heading = f"Lost in the {gap.cause} seen at {since}:"
        rows = [
            (group.queue.short_name, group.state, f"{len(ids):,}", RAN[group.ran], _ids(ids))
            for group, ids in groups
        ]
        hidden_rows = units.counted(len(rows[MOST_LINES:]), "more row")
        yield screen.lines(
            screen.paragraph(heading),
            screen.table(
                ("queue", "state", "jobs", "ran", "IDs"), rows[:MOST_LINES], right={"jobs"}
            ),
            f"Not shown: {hidden_rows}. Use --json to list all." if rows[MOST_LINES:] else "",
        )


def _ids(names: list[str]) -> str:
    return units.listed([units.printable(name) for name in names], SHOWN)
