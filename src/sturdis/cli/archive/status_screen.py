"""Format the text output of `archive status`."""

from collections.abc import Iterator, Sequence

from msgspec.structs import replace

from sturdis.access.local import clock
from sturdis.cli.archive import encryption, loss_screen
from sturdis.cli.shared import screen
from sturdis.data.archive.advice import Advice
from sturdis.data.archive.interface import Backup, Loss, Status
from sturdis.data.archive.layout import Proof
from sturdis.model.auto_restore import AutoRestore
from sturdis.model.commands import PLAIN
from sturdis.text import units

SHOWN_UNCERTAIN = 3
"""Maximum number of uncertain losses that are printed."""

_MODES = {"stream": "replication mode", "exports": "export mode"}

_STATES = {
    "empty": "is empty",
    "damaged": "is damaged",
    "no_archiver": "is not current",
    "behind": "is not current",
    "other_server": "is not current",
    "no_reader": "cannot be restored on this machine",
    "unproven": "has not passed its restore test",
    "unknown": "could not be fully checked",
}
"""Headline text for each fault code, ordered from most to least severe."""


def text(backup: Backup, status: Status, *, has_server: bool) -> str:
    """Format the backup status: a headline, summary fields, problems with fixes, and notes."""
    fields = (
        ("Location", f"{status.advice.store} ({_MODES[backup.kind]})"),
        *status.summary,
        ("Restore test", _restore_test(status.proof)),
        ("Encryption", encryption.summary(backup.store)),
    )
    recent_restores = [
        record for record in status.auto_restores if record.is_recent(clock.now_ms())
    ]
    certain_losses = [loss for loss in status.losses if loss.is_certain]
    open_ids = {part.short_id for loss in certain_losses for part in (loss, *loss.parts)}
    # Show why an automatic restore was skipped next to the manual restore command.
    unrestored = [
        record
        for record in recent_restores
        if (record.needs_manual_action or record.state == "started") and open_ids & {*record.losses}
    ]
    # Any jobs that these restores skipped have since been restored or acknowledged.
    resolved_restores = (
        replace(record, may_have_run=0) for record in recent_restores if record not in unrestored
    )
    restore_notes = map(_auto_restore, resolved_restores)
    notes = (
        *encryption.notes(backup.store),
        *restore_notes,
        *_notes(status, has_server=has_server),
    )
    return screen.sections(
        _headline(status, has_server=has_server),
        screen.fields(fields),
        loss_screen.faults_text(status.faults, "problem"),
        *_losses(certain_losses, unrestored, status.advice),
        loss_screen.stuck_text(status.stuck_problems),
        *_uncertain([loss for loss in status.losses if not loss.is_certain], status.advice),
        loss_screen.notes_text(notes),
    )


def _headline(status: Status, *, has_server: bool) -> str:
    codes = {fault.code for fault in status.faults}
    healthy = "is current" if has_server else "has no known problems"
    state = next((label for code, label in _STATES.items() if code in codes), healthy)
    conjunction = "and" if codes else "but"
    if certain_losses := [loss for loss in status.losses if loss.is_certain]:
        state += f", {conjunction} Redis has lost {'jobs' if any(loss.jobs for loss in certain_losses) else 'data'}"
    elif status.stuck_problems:
        state += f", {conjunction} some jobs are stuck after a restore"
    return screen.headline(f"The backup {state}", "red" if status.problems else "green")


def _restore_test(proof: Proof | None) -> str:
    if proof is None:
        return "never run"
    if proof.damaged_chain and proof.differences:
        return "not run since damage was found"
    verdict = "failed" if proof.differences else "passed"
    return f"{verdict} {_age(proof.time_ms)} ago"


def _age(time_ms: int) -> str:
    return units.lasting(max(0, clock.now_ms() - time_ms) / 1000)


def _auto_restore(record: AutoRestore) -> str:
    summary = f"{_age(record.time_ms)} ago, the backup process {record.summary}."
    return "\n".join((summary, *record.details))


def _losses(losses: Sequence[Loss], unrestored: Sequence[AutoRestore], advice: Advice) -> list[str]:
    if not losses:
        return []
    remarks = (*map(loss_screen.remark, losses), *map(_auto_restore, unrestored))
    restore_commands = (_restore_command(loss, advice) for loss in losses)
    accept_commands = [
        loss_screen.accept_command(loss, advice) for loss in losses if loss.is_recorded
    ]
    return [
        loss_screen.table(losses),
        screen.lines(
            *map(screen.paragraph, remarks),
            screen.suggestion("Restore them:", *restore_commands),
            screen.suggestion("If this was intended:", *accept_commands) if accept_commands else "",
        ),
    ]


def _restore_command(loss: Loss, advice: Advice) -> str:
    if loss.queues:
        return loss_screen.restore_command(loss, advice)
    # Keys outside of queues come back only with a full restore.
    return PLAIN.sturdis("restore", advice.store, "--to", loss.point, "--dry-run")


def _uncertain(losses: Sequence[Loss], advice: Advice) -> Iterator[str]:
    if not (recent_losses := losses[-SHOWN_UNCERTAIN:]):
        return
    hidden = units.counted(len(losses) - len(recent_losses), "earlier deletion")
    yield screen.lines(
        screen.headline("Possible losses, which raise no alert", "yellow"),
        loss_screen.table(recent_losses),
        screen.paragraph(f"Not shown: {hidden}. Use --json to list all.")
        if len(losses) > len(recent_losses)
        else "",
    )
    restore_commands = (_restore_command(loss, advice) for loss in recent_losses)
    accept_commands = (loss_screen.accept_command(loss, advice) for loss in recent_losses)
    yield screen.lines(
        *(screen.paragraph(loss_screen.remark(loss)) for loss in recent_losses),
        screen.suggestion("The backup keeps these jobs. To restore them, run:", *restore_commands),
        screen.suggestion("To let them be pruned, run:", *accept_commands),
    )


def _notes(status: Status, *, has_server: bool) -> Iterator[str]:
    yield from (*status.notes, *status.iter_drain_hints())
    advice, proof = status.advice, status.proof
    if not has_server:
        command = advice.build_archive_command("status")
        yield f"the backup was not compared with the server. To do that, run:\n  {command}"
    is_advised = any(fault.code == "unproven" for fault in status.faults)
    if not is_advised and (proof is None or (proof.damaged_chain and proof.differences)):
        yield f"to test a restore, run:\n  {advice.build_archive_command('prove')}"
