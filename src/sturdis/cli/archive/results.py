"""Print the results of the `archive` commands common to both backup modes."""

from collections.abc import Callable, Iterable, Iterator, Sequence

import msgspec
from msgspec.structs import replace

from sturdis.access.connect.server import at_address
from sturdis.cli.archive import encryption as archive_encryption
from sturdis.cli.archive import loss_screen, status_screen
from sturdis.cli.shared import progress, screen
from sturdis.cli.shared.output import Output
from sturdis.cli.shared.progress import show_copying, spinner
from sturdis.cli.shared.terminal import paint
from sturdis.data.archive import restores
from sturdis.data.archive.advice import Advice
from sturdis.data.archive.interface import Accepted, Backup, Point
from sturdis.data.archive.prune import Expired
from sturdis.errors import CHECK_FAILED, OK, UNDETERMINED, UsageError
from sturdis.model.target import TargetRequest
from sturdis.text import units
from sturdis.text.invocation import sturdis

SHOWN = 10
"""Maximum number of restore points that `archive list` prints in text mode."""

SHOWN_UNKNOWN = 3
"""Maximum number of losses that `archive prove` warns of."""

_NUMBERS = ("keys at start", "segments", "size")

_AFTER_EXPORT = "In export mode, a new loss can be acknowledged once the next export is stored."


def status(output: Output, backup: Backup, target: TargetRequest | None, address: str = "") -> int:
    """Print whether a backup is restorable and current, and return the exit status.

    `address` is the backup location as given on the command line.
    """
    with spinner("Comparing the backup with the server" if target else "Reading the backup"):
        result = backup.status(at_address(target, reads_only=True) if target else None)
    if not output.json:
        display_result = replace(
            result, advice=replace(result.advice, store=address or str(backup.store))
        )
        output.text(status_screen.text(backup, display_result, has_server=target is not None))
        return CHECK_FAILED if result.problems else OK
    records = {"proof": result.proof, "faults": result.faults}
    values = msgspec.to_builtins(records | {"auto_restores": result.auto_restores}) | {
        "notes": [*result.notes, *result.iter_drain_hints()],
        "stored_until_ms": result.stored_until_ms,
        "open_losses": [loss_screen.values(loss, result.advice) for loss in result.losses],
        "stuck": [*map(loss_screen.stuck_values, result.stuck)],
    }
    check_fields = {"problems": result.problems, "server_checked": target is not None}
    output.print_json(
        {**result.values, **values, **archive_encryption.values(backup.store), **check_fields}
    )
    return CHECK_FAILED if result.problems else OK


def list_points(output: Output, backup: Backup) -> int:
    """Print the available restore points and return the exit code."""
    hidden_count, recent_points = backup.points(0 if output.json else SHOWN)
    points = [*recent_points]
    if output.json:
        output.print_json([point.values for point in points])
        return OK
    total = hidden_count + len(points)
    headline = f"The backup has {_counted(backup, total)}" if total else "The backup is empty"
    hidden = f"Not shown: {hidden_count:,} earlier. Use --json to list all." if hidden_count else ""
    table = screen.lines(_table(points), screen.paragraph(hidden))
    output.text(screen.sections(screen.headline(headline), table, *_problems(points)))
    return OK


def _counted(backup: Backup, points: int) -> str:
    return units.counted(points, "export" if backup.kind == "exports" else "time range")


def _table(points: Sequence[Point], *, with_result: bool = False) -> str:
    readable = [point for point in points if not point.unknown]
    rows = [[*point.columns.values()] for point in readable]
    headers = [*readable[0].columns] if readable else []
    if with_result:
        headers.insert(0, "result")
        for row, point in zip(rows, readable, strict=True):
            row.insert(0, paint("damaged", "red") if point.is_damaged else paint("ok", "green"))
    return screen.table(headers, rows, right=_NUMBERS)


def _problems(points: Iterable[Point]) -> Iterator[str]:
    for point in points:
        if point.unknown:
            yield screen.problem("unknown", "", point.unknown)
        elif reasons := [*point.problems, *point.damage]:
            what = f"the data from {next(iter(point.columns.values()))} cannot be fully restored"
            yield screen.problem("problem", "", what, why="\n".join(reasons), fix=point.advice)


def verify(output: Output, backup: Backup) -> int:
    """Read every restore point in full, print the verdicts, and return the exit status."""

    def show_progress(done: int, total: int) -> None:
        progress.show("Reading the backup", done, total, "segments")

    points = [*backup.verify(show_progress)]
    unread = sum(bool(point.unknown) for point in points)
    if any(point.problems or point.damage for point in points if not point.unknown):
        status, headline = (
            CHECK_FAILED,
            screen.headline("The backup is damaged or incomplete", "red"),
        )
    elif unread:
        text = f"No damage found, but {_counted(backup, unread)} could not be checked"
        status, headline = UNDETERMINED, screen.headline(text, "yellow")
    else:
        text = f"No damage found in {_counted(backup, len(points))}"
        status, headline = OK, screen.headline(text, "green")
    text = screen.sections(headline, _table(points, with_result=True), *_problems(points))
    output.print_result([point.values for point in points], text)
    return status


def prove(output: Output, backup: Backup, target: TargetRequest, program: str | None) -> int:
    """Test-restore the latest point, print the result, and return the exit status."""
    from sturdis.data.restore.backup_testing import of_backup

    result = of_backup(backup, target, program, show_copying)
    if result.differences:
        headline = screen.headline(units.capitalized(result.description), "red")
        output.print_result(
            result.values, screen.lines(headline, *map(screen.item, result.differences))
        )
        return CHECK_FAILED
    passed = screen.headline(f"Restore test passed: {result.description}", "green")
    output.print_result(result.values, passed)
    # The restore test also passes on an emptied server, so warn about lost jobs separately.
    for loss in [loss for loss in backup.status().losses if loss.is_certain][-SHOWN_UNKNOWN:]:
        output.warning(
            loss.description, do=f"see `{sturdis()} archive status` for how to restore them"
        )
    return OK


def prune(
    output: Output, backup: Backup, days: float, agree: Callable[[Expired], None], *, dry_run: bool
) -> Expired:
    """Remove restore points older than `days`, and print the warnings about retained ones."""
    result = backup.prune(days, agree, dry_run=dry_run)
    for warning in result.warnings:
        what, _newline, advice = warning.partition("\n")
        output.warning(what.removesuffix(":"), do=advice)
    return result.expired


def accept(output: Output, backup: Backup, queues: Sequence[str], point: str | None) -> None:
    """Acknowledge losses as permanent and print them."""
    result = backup.accept(queues, point)
    stuck = () if queues or point else restores.stuck(backup.store)
    if stuck:
        restores.record_stuck(backup.store, [])
    _print_accepted(output, backup, result, stuck)


def accept_losses(output: Output, backup: Backup, address: str, typed: Sequence[str]) -> None:
    """Accept the losses that `--loss` selects, and print them."""
    from sturdis.data.restore.queues import by_loss

    try:
        losses = by_loss.selected(backup.status(None, Advice(address)), typed)
    except UsageError as error:
        if backup.kind == "exports":
            error.why += f". {_AFTER_EXPORT}"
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
    _print_accepted(output, backup, Accepted(lines, values))


def _print_accepted(
    output: Output, backup: Backup, result: Accepted, stuck: Sequence[restores.Stuck] = ()
) -> None:
    if result.lines:
        headline = f"Acknowledged {units.counted(len(result.lines), 'loss', 'losses')}"
        text = screen.lines(screen.headline(headline, "green"), screen.bullets(result.lines))
    else:
        hint = _AFTER_EXPORT if backup.kind == "exports" else ""
        text = screen.lines(screen.headline("No losses to acknowledge"), screen.paragraph(hint))
    jobs = units.counted(len(stuck), "parent job or scheduler", "parent jobs or schedulers")
    cleared = f"Cleared the alert for {jobs} that a restore left stuck." if stuck else ""
    values = {**result.values, "stuck": [*map(loss_screen.stuck_values, stuck)]}
    output.print_result(values, screen.sections(text, screen.paragraph(cleared)))
