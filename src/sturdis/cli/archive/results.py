"""Prints the results of the `archive` commands that every kind of backup has."""

from collections.abc import Callable, Iterator, Sequence

import msgspec

from sturdis.access.local import clock
from sturdis.access.reach.server import at_address
from sturdis.cli.archive import encryption as archive_encryption
from sturdis.cli.shared import progress
from sturdis.cli.shared.output import Output, hanging
from sturdis.cli.shared.progress import show_copying, spinner
from sturdis.cli.shared.terminal import paint
from sturdis.data.archive.interface import Backup, Point, Status
from sturdis.data.archive.prune import Expired
from sturdis.errors import CHECK_FAILED, OK, UNDETERMINED
from sturdis.model.target import TargetRequest
from sturdis.text import units
from sturdis.text.invocation import sturdis

SHOWN = 10
"""Maximum number of restore points that `archive list` prints; JSON has all."""

SHOWN_UNKNOWN = 3
"""Maximum number of uncertain losses that `archive status` prints."""


def status(output: Output, backup: Backup, target: TargetRequest | None) -> int:
    """Print whether a backup is restorable and current, and return the exit status."""
    with spinner("comparing the store with the server" if target else "reading the store"):
        result = backup.status(at_address(target, reads_only=True) if target else None)
    notes = [*result.notes, *result.habits()]
    if output.json:
        values = msgspec.to_builtins({"proof": result.proof, "faults": result.faults})
        values |= {"notes": notes, "stored_until_ms": result.stored_until_ms}
        checked = {"problems": result.problems, "server_checked": target is not None}
        keys = archive_encryption.values(backup.store)
        output.value({**result.values, **values, **keys, **checked})
    else:
        output.text(hanging((*archive_encryption.lines(backup.store), *_status_lines(result))))
    return CHECK_FAILED if result.problems else OK


def _status_lines(result: Status) -> Iterator[str]:
    yield from result.summary
    proof, command = result.proof, result.advice.archive("prove")
    if proof is None:
        yield f"proven   never; to restore it and compare: {command}"
    elif not proof.differences:
        yield f"proven   {units.lasting(max(0, clock.now_ms() - proof.time_ms) / 1000)} ago"
    elif proof.damaged_chain:
        yield f"proven   not since damage was found; to try again: {command}"
    uncertain = [loss for loss in result.losses if not loss.is_certain]
    if earlier := len(uncertain[:-SHOWN_UNKNOWN]):
        yield f"unknown  {earlier} earlier deletions, whose jobs are kept too; --json shows all"
    for loss in uncertain[-SHOWN_UNKNOWN:]:
        yield f"unknown  {loss.description}: {loss.advice}"
    for note in (*result.notes, *result.habits()):
        yield f"note     {note}"
    for problem in result.problems:
        yield f"{paint('problem', 'red')}  {problem}"


def list_points(output: Output, backup: Backup) -> int:
    """Print what can be restored, and return the exit status."""
    earlier, points = backup.points(0 if output.json else SHOWN)
    if output.json:
        output.value([point.values for point in points])
        return OK
    if earlier:
        output.text(f"{earlier} earlier; --json shows all")
    for point in points:
        output.text(f"unknown  {point.unknown}" if point.unknown else _point_text(point))
    return OK


def _point_text(point: Point) -> str:
    lines = [point.description]
    lines += [f"  {paint('problem', 'red')}  {problem}" for problem in point.problems]
    lines += [f"  {paint('damage', 'red')}  {damage}" for damage in point.damage]
    if point.advice:
        lines.append(f"  next    {point.advice}")
    return "\n".join(lines)


def verify(output: Output, backup: Backup) -> int:
    """Read every restore point in full, print the verdicts, and return the exit status."""
    points = []

    def show_progress(done: int, total: int) -> None:
        progress.show("Reading the backup", done, total, "segments")

    for point in backup.verify(show_progress):
        points.append(point)
        if not output.json:
            output.text(_verified_text(point))
    if output.json:
        output.value([point.values for point in points])
    if any(point.problems or point.damage for point in points if not point.unknown):
        return CHECK_FAILED
    return UNDETERMINED if any(point.unknown for point in points) else OK


def _verified_text(point: Point) -> str:
    if point.unknown:
        return f"unknown  {point.unknown}"
    verdict = paint("damaged", "red") if point.is_damaged else paint("whole  ", "green")
    return f"{verdict}  {_point_text(point)}"


def prove(output: Output, backup: Backup, target: TargetRequest, program: str | None) -> int:
    """Test-restore the latest point, print the result, and return the exit status."""
    from sturdis.data.restore.proofs import of_backup

    result = of_backup(backup, target, program, show_copying)
    if output.json:
        output.value(result.values)
    elif result.differences:
        differences = (f"  {difference}" for difference in result.differences)
        output.text("\n".join((paint(result.description, "red"), *differences)))
    else:
        output.text(f"{paint('proven', 'green')}   {result.description}")
    if result.differences:
        return CHECK_FAILED
    # The proof also passes on a server that was emptied, so warn about lost jobs separately.
    for loss in [loss for loss in backup.status().losses if loss.is_certain][-SHOWN_UNKNOWN:]:
        output.warning(
            f"{loss.description}; `{sturdis()} archive status` shows how to restore them"
        )
    return OK


def prune(
    output: Output, backup: Backup, days: float, agree: Callable[[Expired], None], *, dry_run: bool
) -> Expired:
    """Remove restore points older than `days`, and print the warnings about retained ones."""
    result = backup.prune(days, agree, dry_run=dry_run)
    for warning in result.warnings:
        output.warning(warning)
    return result.expired


def accept(output: Output, backup: Backup, queues: Sequence[str], point: str | None) -> None:
    """Accept losses as permanent, and print which were accepted."""
    result = backup.accept(queues, point)
    output.answer(result.values, "\n".join(result.lines))
