"""The part of `sturdis restore --loss` that corrects outdated jobs, or undoes a correction."""

from collections import Counter
from collections.abc import Sequence
from contextlib import suppress

import msgspec
from msgspec.structs import replace

from sturdis.access.bullmq import scripts
from sturdis.access.connect.connected_server import ConnectedServer
from sturdis.access.redis.client import RedisConnection
from sturdis.cli.archive import outdated_screen
from sturdis.cli.restore.restore_options import RestoreOptions
from sturdis.cli.shared import rerun, screen
from sturdis.cli.shared.live import spinner
from sturdis.cli.shared.output import Output, confirm
from sturdis.data.archive.advice import BackupCommandBuilder
from sturdis.data.archive.outdated import checking, reports, summaries
from sturdis.data.archive.outdated.reports import RestartReport
from sturdis.data.archive.status.after_restores import summarize_restarts
from sturdis.data.archive.status.interface import Backup
from sturdis.data.restore.outdated import comparing, correcting, sources
from sturdis.data.restore.queues.by_loss import ALL_LOSSES
from sturdis.errors import SturdisError
from sturdis.text import units

_SKIP_REASONS = {
    "active": "a job is active. Repeat this command once it no longer is",
    "was active": "a worker was processing the job at the restart. To run it again, add "
    "--rerun-active",
    correcting.UNSAFE_RESUME: "resuming the queue could run finished or removed jobs. Resolve the "
    "other differences and repeat this command, or use `queues resume` if they may run",
    "changed": "the application has made another change",
}


def select_reports(backup: Backup, typed: Sequence[str]) -> list[RestartReport]:
    """Return the reports that `--loss` selects, newest first."""
    stored = (*reports.list_reports(backup.store), *reports.list_reports(backup.store, "undo"))
    return [
        report
        for report in reversed(stored)
        if report.id in typed or (ALL_LOSSES in typed and report.is_failing)
    ]


def correct(
    output: Output,
    opts: RestoreOptions,
    backup: Backup,
    server: ConnectedServer,
    report: RestartReport,
) -> dict[str, object]:
    """Show the plan, ask, and correct. Return the JSON fields.

    `--loss all` leaves out the differences whose newer version is unknown, and those outside the
    database that the address selects.
    """
    is_named = report.id in opts.loss
    only_db = server.address.explicit_db if backup.kind == "stream" and not is_named else None
    advice = BackupCommandBuilder.from_server(opts.store, server)
    verdicts = Counter[str]()
    with (
        (server.without_db() if backup.kind == "stream" else server).link() as conn,
        scripts.translate_redis_errors(conn, "cannot read the queues"),
    ):
        report = _refresh(opts, backup, conn, report)
        selected = dict.fromkeys(
            difference
            for difference in report.differences
            if difference.is_correctable
            and (difference.is_certain or is_named)
            and only_db in (None, difference.queue.db or 0)
            and (opts.rerun_active or not difference.was_active)
        )
        unsafe_resumes = report.find_unsafe_resumes(selected) & selected.keys()
        selected = dict.fromkeys(item for item in selected if item not in unsafe_resumes)
        plan = summaries.summarize(replace(report, differences=tuple(selected)), advice)
        if selected and not output.json:
            output.text(_format_plan(plan, is_undo=report.kind == "undo"))
        if selected and not opts.dry_run:
            question = "Replace them?"
            confirm(
                question,
                yes=opts.yes,
                refused="nothing was changed",
                do=f"to continue without a prompt, add --yes:\n  {rerun.suggest_rerun('--yes')}",
            )
            with spinner("Correcting the queues"):
                report, verdicts = correcting.correct(
                    backup.store, report, conn, lambda difference, _item: difference in selected
                )
            report = _refresh(opts, backup, conn, report)
    verdicts[correcting.UNSAFE_RESUME] += len(unsafe_resumes)
    if not opts.rerun_active:
        verdicts["was active"] = sum(
            item.was_active and item.is_correctable for item in report.differences
        )
    result = summaries.summarize(report, advice)
    if not output.json and not (selected and opts.dry_run):
        output.text(_format_result(result, verdicts, is_undo=report.kind == "undo"))
    return {
        "id": report.id,
        "differences": msgspec.to_builtins(plan.differences),
        "corrected": verdicts["corrected"],
        "blocked": verdicts["active"],
        "remaining": len(report.differences) + report.omitted,
        "undo_command": result.undo_command,
    }


def print_remaining(output: Output, backup: Backup, address: str, server: ConnectedServer) -> None:
    """Print the differences that a restore of lost jobs has not corrected."""
    advice = BackupCommandBuilder.from_server(address, server)
    with suppress(SturdisError):  # the restore has succeeded, and `archive status` reports errors
        restarts = summarize_restarts(backup.store, server, advice, "check")
        if text := outdated_screen.format_summaries(item for item in restarts if item.is_certain):
            output.text(f"\n{text}")


def _refresh(
    opts: RestoreOptions, backup: Backup, conn: RedisConnection, report: RestartReport
) -> RestartReport:
    with spinner("Comparing the server with the backup"):
        is_incomplete = report.omitted or report.has_failed
        if is_incomplete and not opts.dry_run and checking.is_compared_server(conn, report):
            request = sources.ComparisonRequest(opts.store, opts.server)
            return comparing.compare(backup, report, conn, request)
        return checking.recheck(conn, report, is_quick=False)


def _format_plan(plan: summaries.RestartSummary, *, is_undo: bool) -> str:
    count = units.pluralize(len(plan.differences), "correction" if is_undo else "difference")
    earlier = "the correction" if is_undo else "the restart"
    return screen.join_lines(
        screen.format_headline(f"{count} to {'undo' if is_undo else 'correct'}"),
        outdated_screen.format_differences(plan.differences),
        screen.wrap_paragraph(
            f"These return to their state before {earlier}. What the server has now is saved in "
            "the backup location first. Anything that has changed since stays as it is."
        ),
    )


def _format_result(
    result: summaries.RestartSummary, verdicts: Counter[str], *, is_undo: bool
) -> str:
    count = units.pluralize(verdicts["corrected"], "correction" if is_undo else "difference")
    headline = f"{'Undid' if is_undo else 'Corrected'} {count}"
    skipped = (
        f"Skipped {verdicts[verdict]:,}, because {reason}."
        for verdict, reason in _SKIP_REASONS.items()
        if verdicts[verdict]
    )
    purpose = "To undo this:"
    if result.corrected > verdicts["corrected"]:
        purpose = f"To undo all {result.corrected:,} corrections after this restart:"
    undo_command = result.undo_command if verdicts["corrected"] else None
    return screen.join_sections(
        screen.join_lines(
            screen.format_headline(headline, "green" if verdicts["corrected"] else "bold"),
            *map(screen.wrap_paragraph, skipped),
            screen.format_suggestion(purpose, undo_command) if undo_command else "",
        ),
        "" if is_undo else outdated_screen.format_summaries([result]),
    )
