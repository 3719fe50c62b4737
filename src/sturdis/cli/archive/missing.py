"""`sturdis archive missing`: list jobs that are in the backup but not on the server."""

from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from sturdis.access.local import clock
from sturdis.cli.archive.options import BackupSourceArgs
from sturdis.cli.shared import in_cluster, screen
from sturdis.cli.shared.options import (
    AGE,
    ConnectionOptions,
    connection_options,
    json_option,
    key_option,
    server_binary_option,
    store_argument,
)
from sturdis.cli.shared.output import Output
from sturdis.cli.shared.progress import show_copy_progress
from sturdis.cli.shared.targets import TargetCommand
from sturdis.errors import CHECK_FAILED, OK
from sturdis.model.commands import DEFAULT_COMMANDS
from sturdis.model.running_command import get_commands, get_commands_for
from sturdis.text import units

if TYPE_CHECKING:
    from collections.abc import Iterator

    from sturdis.data.archive.advice import BackupCommandBuilder
    from sturdis.data.restore.queues.missing import MissingJobsKey, MissingJobsReport

MAX_IDS_SHOWN = 5
"""Maximum number of job IDs printed per state. JSON output is not truncated."""

MAX_ROWS_SHOWN = 12
"""Maximum number of (queue, state) lines printed for each loss."""

RUN_STATUS_LABELS = {"yes": "yes", "no": "no", "perhaps": "was active", "unknown": "unknown"}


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
    help=f"Save the lost jobs to this file, for `{DEFAULT_COMMANDS.sturdis('queues restore')}`.",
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
@server_binary_option
@in_cluster.cluster_options
@key_option
@connection_options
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
    reach: ConnectionOptions,
    **flags: Any,
) -> int:
    """List the jobs that are in the backup but missing from Redis.

    Covers jobs lost in a restart, and in any other loss that `status` reports, such as FLUSHALL.
    Jobs that are already back on TARGET are not listed.

    In export mode, it also lists the jobs that disappeared unobserved, and have probably run. The
    exit code is 1 if other jobs or schedulers are missing, or if `status` reports a loss.
    """
    from sturdis.access.bullmq.rules import RestorePolicy
    from sturdis.access.connect.server import at_address
    from sturdis.access.local import signals
    from sturdis.cli.archive import unreadable
    from sturdis.data.archive.advice import BackupCommandBuilder
    from sturdis.data.archive.status.kinds import open_backup
    from sturdis.data.restore.queues import from_stream, missing, missing_exports

    policy = RestorePolicy(flags["include_removed"], flags["new_ids"], flags["rerun_active"])
    request = missing.MissingRequest(store, clock.now_ms() - round(1000 * since), server, policy)
    source = BackupSourceArgs.from_context(store, target, reach)
    live_server = None
    advice = BackupCommandBuilder(store)
    backup = open_backup(store)
    if target_request := source.resolve_optional_server(output, "missing"):
        live_server = at_address(target_request, reads_only=True)
        advice = BackupCommandBuilder.from_server(store, live_server)
    with signals.interrupt_on_signal():
        if backup.kind == "exports":
            report = missing_exports.search(backup.store, request, live_server, export)
        elif live_server is None:
            report = missing.search(request, None, export, show_copy_progress)
        else:
            live_server.require_one_server("archive missing", "omit the address")
            with live_server.link() as live:
                # Only the stream shows the latest deletions.
                from_stream.wait_for_archiver(backup.store, live, output.warning)
                report = missing.search(request, live, export, show_copy_progress)
    if not report.has_missing:
        unreadable.require_searchable(backup)
    _print_report(output, report, export, advice)
    return CHECK_FAILED if report.has_missing else OK


def _print_report(
    output: Output, report: "MissingJobsReport", export: Path | None, advice: "BackupCommandBuilder"
) -> None:
    if output.json:
        groups = [_group_to_dict(group, ids) for group, ids in report.ids.items()]
        output.print_json([*groups, *_iter_unlisted_losses(report)])
    else:
        output.text(_format_report(report, export, advice))


def _group_to_dict(group: "MissingJobsKey", ids: list[str]) -> dict[str, object]:
    from sturdis.model.bullmq.queues import queue_to_dict

    return {
        "since_ms": group.gap.since_ms,
        "until_ms": group.gap.until_ms,
        **queue_to_dict(group.queue),
        "state": group.state,
        "ran": group.ran,
        "ids": ids,
        "cause": group.gap.cause,
        "jobs": len(ids),
        "certain": group.gap.raises_alert,
    }


def _iter_unlisted_losses(report: "MissingJobsReport") -> "Iterator[dict[str, object]]":
    """Yield JSON entries for the losses that `status` reports but whose job ids are not listed.

    Those losses are older than `--since`, were added again, or concern keys outside queues.
    """
    listed_keys = {(group.queue, group.gap.cause) for group in report.ids}
    for loss in report.losses:
        values = {
            "since_ms": loss.time_ms,
            "until_ms": loss.time_ms,
            "prefix": "",
            "queue": "",
            "db": 0,
            "state": "unknown",
            "ran": "unknown",
            "ids": [],
            "cause": loss.cause,
            "jobs": None,
            "certain": True,
        }
        if not loss.queues:
            yield values
        for jobs in loss.queues:
            if (jobs.name, loss.cause) not in listed_keys:
                queue = {"prefix": jobs.prefix, "queue": jobs.queue, "db": jobs.db}
                yield values | queue | {"jobs": jobs.jobs}


def _format_report(
    report: "MissingJobsReport", export: Path | None, advice: "BackupCommandBuilder"
) -> str:
    from sturdis.cli.restore.queues import describe_outcomes

    outcomes = report.found.outcomes if report.found else ()
    if jobs := sum(len(ids) for group, ids in report.ids.items() if group.gap.raises_alert):
        headline = screen.format_headline(
            f"{units.pluralize(jobs, 'job is', 'jobs are')} missing", "red"
        )
    elif report.has_missing:
        headline = screen.format_headline("Data is missing", "red")
    elif jobs := sum(map(len, report.ids.values())):
        message = f"No jobs are known to be lost, but {units.pluralize(jobs, 'job')} may be"
        headline = screen.format_headline(message, "yellow")
    else:
        message = "No jobs are missing any more" if outcomes else "No jobs are missing"
        headline = screen.format_headline(message, "green")
    schedulers = (
        f"Missing schedulers in {queue.short_name}: {_format_ids(names)}"
        for queue, names in [*report.schedulers.items()][:MAX_ROWS_SHOWN]
    )
    advice_args = (advice.store, advice.target, advice.options)
    losses = (f"{loss}: {loss.format_advice(*advice_args)}" for loss in report.losses)
    saved_hint = ""
    has_command = report.losses or report.problems or export
    if not has_command and any(group.gap.raises_alert for group in report.ids):
        saved_hint = "To save these jobs to a file that you can restore, add --export FILE."
    if report.saved is not None:
        # The file does not record these verdicts, so its restore would pause every queue.
        options = () if any(outcome.jobs["unknown"] for outcome in outcomes) else ("--no-pause",)
        saved_hint = screen.format_suggestion(
            f"Saved {units.pluralize(report.saved, 'job')}, "
            "with schedulers and settings. To restore "
            "them, run:",
            get_commands_for(get_commands().address or "ADDRESS").sturdis(
                "queues restore", str(export), *options
            ),
        )
    return screen.join_sections(
        headline,
        *_format_tables(report, advice),
        screen.join_lines(*map(screen.wrap_paragraph, schedulers)),
        *(
            screen.format_advice(units.capitalize(problem))
            for problem in (*report.problems, *losses)
        ),
        screen.join_lines(
            *map(screen.wrap_paragraph, describe_outcomes(outcomes) if export else ()), saved_hint
        ),
    )


def _format_tables(report: "MissingJobsReport", advice: "BackupCommandBuilder") -> "Iterator[str]":
    """Yield a table of the missing jobs for each loss."""
    from itertools import groupby

    from sturdis.data.archive.layout import format_time_ms
    from sturdis.data.archive.records.losses import loss_command

    for gap, groups in groupby(report.ids.items(), lambda pair: pair[0].gap):
        since = format_time_ms(gap.since_ms)
        until = format_time_ms(gap.until_ms)
        heading = f"Lost between {since} and {until}:"
        if gap.since_ms == gap.until_ms or gap.cause != "restart":
            heading = f"Lost in the {gap.cause} seen at {since}:"
        command = ""
        if not gap.raises_alert:
            into = (advice.target, *advice.options)
            command = screen.format_suggestion(
                "To restore them anyway, run:", loss_command(advice.store, gap.point, into)
            )
            heading = f"Gone by {since}, probably after running or on purpose:"
        rows = [
            (
                group.queue.short_name,
                group.state,
                f"{len(ids):,}",
                RUN_STATUS_LABELS[group.ran],
                _format_ids(ids),
            )
            for group, ids in groups
        ]
        hidden_rows = units.pluralize(len(rows[MAX_ROWS_SHOWN:]), "more row")
        yield screen.join_lines(
            screen.wrap_paragraph(heading),
            screen.format_table(
                ("queue", "state", "jobs", "ran", "IDs"), rows[:MAX_ROWS_SHOWN], right={"jobs"}
            ),
            f"Not shown: {hidden_rows}. Use --json to list all." if rows[MAX_ROWS_SHOWN:] else "",
            command,
        )


def _format_ids(names: list[str]) -> str:
    return units.format_list([units.make_printable(name) for name in names], MAX_IDS_SHOWN)
