"""Print the results of the `archive` commands common to both backup modes."""

import sys
from collections.abc import Callable, Iterable, Iterator, Sequence

import msgspec
from msgspec.structs import replace

from sturdis.access.connect.server import at_address
from sturdis.cli.archive import encryption as archive_encryption
from sturdis.cli.archive import loss_screen, status_screen
from sturdis.cli.shared import progress, screen
from sturdis.cli.shared.live import spinner
from sturdis.cli.shared.output import Output
from sturdis.cli.shared.progress import show_copy_progress
from sturdis.cli.shared.terminal import colorize, is_terminal, strip_styles
from sturdis.data.archive.advice import BackupCommandBuilder
from sturdis.data.archive.outdated import reports, summaries
from sturdis.data.archive.records import restores
from sturdis.data.archive.status import after_restores
from sturdis.data.archive.status.interface import AcknowledgedLosses, Backup, RestorePointInfo
from sturdis.data.archive.stream.prune import ExpiredObjects
from sturdis.errors import CHECK_FAILED, OK, UNDETERMINED, UsageError
from sturdis.model.bullmq.queues import queue_to_dict
from sturdis.model.running_command import suggest_archive
from sturdis.model.target import TargetRequest
from sturdis.text import units

MAX_POINTS_SHOWN = 10
"""Maximum number of restore points that `archive list` prints in text mode."""

MAX_LOSS_WARNINGS = 3
"""Maximum number of data loss warnings printed by `archive test`."""

_NUMERIC_COLUMNS = ("keys at start", "segments", "size")

_NEXT_EXPORT_HINT = "In export mode, a new loss can be acknowledged once the next export is stored."


def print_status(
    output: Output, backup: Backup, target: TargetRequest | None, address: str = ""
) -> int:
    """Print whether a backup is restorable and current, and return the exit status.

    `address` is the backup location as given on the command line.
    """
    with spinner("Comparing the backup with the server" if target else "Reading the backup"):
        server = at_address(target, reads_only=True) if target else None
        result = backup.status(server)
        if server and not result.faults:
            result = after_restores.add_paused_queues(result, server)
    if not output.json:
        display_result = replace(
            result, advice=replace(result.advice, store=address or str(backup.store))
        )
        output.text(
            status_screen.format_status(backup, display_result, has_server=target is not None)
        )
        return CHECK_FAILED if result.problems else OK
    records = {"proof": result.proof, "faults": result.faults, "outdated": result.outdated}
    values = msgspec.to_builtins(records | {"auto_restores": result.auto_restores}) | {
        "notes": [*result.notes, *result.iter_drain_hints()],
        "stored_until_ms": result.stored_until_ms,
        "open_losses": [loss_screen.loss_to_dict(loss, result.advice) for loss in result.losses],
        "closed_losses": [*map(loss_screen.closed_loss_to_dict, result.closed_losses)],
        "paused_queues": [*map(queue_to_dict, result.paused_queues)],
        "flushes": msgspec.to_builtins(result.flushes),
        "stuck": [*map(loss_screen.stuck_job_to_dict, result.stuck)],
    }
    check_fields = {"problems": result.problems, "server_checked": target is not None}
    output.print_json(
        {
            **result.values,
            **values,
            **archive_encryption.encryption_to_dict(backup.store),
            **check_fields,
        }
    )
    return CHECK_FAILED if result.problems else OK


def list_points(output: Output, backup: Backup) -> int:
    """Print the available restore points and return the exit code."""
    hidden_count, recent_points = backup.points(0 if output.json else MAX_POINTS_SHOWN)
    points = [*recent_points]
    if output.json:
        output.print_json([point.values for point in points])
        return OK
    total = hidden_count + len(points)
    headline = (
        f"The backup has {_format_point_count(backup, total)}" if total else "The backup is empty"
    )
    hidden = f"Not shown: {hidden_count:,} earlier. Use --json to list all." if hidden_count else ""
    table = screen.join_lines(_format_points_table(points), screen.wrap_paragraph(hidden))
    output.text(
        screen.join_sections(screen.format_headline(headline), table, *_format_problems(points))
    )
    return OK


def _format_point_count(backup: Backup, points: int) -> str:
    return units.pluralize(points, "export" if backup.kind == "exports" else "time range")


def _format_points_table(points: Sequence[RestorePointInfo], *, with_result: bool = False) -> str:
    readable = [point for point in points if not point.unknown]
    rows = [[*point.columns.values()] for point in readable]
    headers = [*readable[0].columns] if readable else []
    if with_result:
        headers.insert(0, "result")
        for row, point in zip(rows, readable, strict=True):
            row.insert(
                0, colorize("damaged", "red") if point.is_damaged else colorize("ok", "green")
            )
    table = screen.format_table(headers, rows, right=_NUMERIC_COLUMNS)
    words = {word for point in readable for cell in point.columns.values() for word in cell.split()}
    if not is_terminal(sys.stdout) or words <= set(strip_styles(table).split()):
        return table
    # The terminal is too narrow, and a timestamp that is split cannot be copied into --to.
    labels = [units.capitalize(header) for header in headers]
    return screen.join_sections(
        *(screen.format_fields(zip(labels, row, strict=True)) for row in rows)
    )


def _format_problems(points: Iterable[RestorePointInfo]) -> Iterator[str]:
    for point in points:
        if point.unknown:
            yield screen.format_problem("unknown", "", point.unknown)
        elif reasons := [*point.problems, *point.damage]:
            what = f"the data from {next(iter(point.columns.values()))} cannot be fully restored"
            yield screen.format_problem(
                "problem", "", what, why="\n".join(reasons), fix=point.advice
            )


def verify(output: Output, backup: Backup) -> int:
    """Read every restore point in full, print the verdicts, and return the exit status."""

    def show_progress(completed: int, total: int) -> None:
        progress.show("Reading the backup", completed, total, "segments")

    points = [*backup.verify(show_progress)]
    unread = sum(bool(point.unknown) for point in points)
    if any(point.problems or point.damage for point in points if not point.unknown):
        status = CHECK_FAILED
        headline = screen.format_headline("The backup is damaged or incomplete", "red")
    elif unread:
        text = f"No damage found, but {_format_point_count(backup, unread)} could not be checked"
        status = UNDETERMINED
        headline = screen.format_headline(text, "yellow")
    else:
        text = f"No damage found in {_format_point_count(backup, len(points))}"
        status = OK
        headline = screen.format_headline(text, "green")
    text = screen.join_sections(
        headline, _format_points_table(points, with_result=True), *_format_problems(points)
    )
    output.print_result([point.values for point in points], text)
    return status


def run_restore_test(
    output: Output, backup: Backup, target: TargetRequest, program: str | None
) -> int:
    """Test-restore the latest point, print the result, and return the exit status."""
    from sturdis.data.restore.backup_testing import run_backup_test

    result = run_backup_test(backup, target, program, show_copy_progress)
    if result.differences:
        headline = screen.format_headline(units.capitalize(result.description), "red")
        output.print_result(
            result.values,
            screen.join_lines(headline, *map(screen.format_list_item, result.differences)),
        )
        return CHECK_FAILED
    passed = screen.format_headline(f"Restore test passed: {result.description}", "green")
    output.print_result(result.values, passed)
    # The restore test also passes on an emptied server, so warn about lost jobs separately.
    for loss in [loss for loss in backup.status().losses if loss.is_certain][-MAX_LOSS_WARNINGS:]:
        output.warning(
            loss.description,
            do=f"see `{suggest_archive('status', with_server=True)}` for how to restore them",
        )
    return OK


def prune(
    output: Output,
    backup: Backup,
    days: float,
    confirm: Callable[[ExpiredObjects], None],
    *,
    dry_run: bool,
) -> ExpiredObjects:
    """Remove restore points older than `days`, and print the warnings about retained ones."""
    result = backup.prune(days, confirm, dry_run=dry_run)
    for warning in result.warnings:
        what, _newline, advice = warning.partition("\n")
        output.warning(what.removesuffix(":"), do=advice)
    return result.expired


def accept(output: Output, backup: Backup, queues: Sequence[str], point: str | None) -> None:
    """Acknowledge losses as permanent and print them."""
    result = backup.accept(queues, point)
    stuck = () if queues or point else restores.load_stuck(backup.store)
    if stuck:
        restores.record_stuck(backup.store, [])
    outdated = {} if queues or point else _accept_outdated(backup, lambda _report_id: True)
    result = AcknowledgedLosses(
        [*result.lines, *outdated.values()], {**result.values, "outdated": [*outdated]}
    )
    _print_accepted(output, backup, result, stuck)


def _accept_outdated(backup: Backup, is_selected: Callable[[str], bool]) -> dict[str, str]:
    """Acknowledge the differences after restarts, and return a line for each ID."""
    lines = {}
    for report in reports.list_reports(backup.store):
        summary = summaries.summarize(report, BackupCommandBuilder(str(backup.store)))
        if summary.is_open and is_selected(report.id):
            reports.acknowledge(backup.store, report)
            lines[report.id] = f"{report.id}: {summary.description}"
    return lines


def accept_losses(output: Output, backup: Backup, address: str, typed: Sequence[str]) -> None:
    """Acknowledge and print the losses selected by `--loss`."""
    from sturdis.cli.archive import unreadable
    from sturdis.data.restore.queues import by_loss

    status = backup.status(None, BackupCommandBuilder(address))
    report_ids = {summary.id for summary in status.outdated}
    try:
        losses = unreadable.select_losses(
            status, [name for name in typed if name not in report_ids]
        )
    except UsageError as error:
        if backup.kind == "exports":
            error.why += f". {_NEXT_EXPORT_HINT}"
        raise
    # Parts can share a restore point, which is gone once its last queue is accepted.
    by_point: dict[str, list[list[str]]] = {}
    for loss in reversed(losses):
        for part in loss.parts or (loss,):
            by_point.setdefault(part.point, []).append([queue.base for queue in part.named_queues])
    values: dict[str, object] = {
        "accepted": None,
        **({"losses": []} if backup.kind == "stream" else {}),
    }
    for point, names in by_point.items():
        queues = [name for part_queues in names for name in part_queues] if all(names) else []
        for name, value in backup.accept(queues, point).values.items():
            previous = values.get(name)
            if isinstance(previous, list | tuple) and isinstance(value, list | tuple):
                values[name] = [*previous, *value]
            else:
                values[name] = value or previous
    values["ids"] = [loss.short_id for loss in losses]
    lines = [f"{loss.short_id}: {loss.description}" for loss in losses]
    outdated = _accept_outdated(backup, lambda name: name in typed or by_loss.ALL_LOSSES in typed)
    values["outdated"] = [*outdated]
    _print_accepted(output, backup, AcknowledgedLosses([*lines, *outdated.values()], values))


def _print_accepted(
    output: Output,
    backup: Backup,
    result: AcknowledgedLosses,
    stuck: Sequence[restores.StuckItem] = (),
) -> None:
    from sturdis.cli.archive import unreadable

    if not (result.lines or stuck):
        unreadable.require_searchable(backup)
    if result.lines:
        headline = f"Acknowledged {units.pluralize(len(result.lines), 'loss', 'losses')}"
        text = screen.join_lines(
            screen.format_headline(headline, "green"), screen.format_bullets(result.lines)
        )
    else:
        hint = _NEXT_EXPORT_HINT if backup.kind == "exports" else ""
        text = screen.join_lines(
            screen.format_headline("No losses to acknowledge"), screen.wrap_paragraph(hint)
        )
    jobs = units.pluralize(len(stuck), "parent job or scheduler", "parent jobs or schedulers")
    cleared = f"Cleared the alert for {jobs} that a restore left stuck." if stuck else ""
    values = {**result.values, "stuck": [*map(loss_screen.stuck_job_to_dict, stuck)]}
    output.print_result(values, screen.join_sections(text, screen.wrap_paragraph(cleared)))
