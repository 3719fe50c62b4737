"""Format the text output of `archive status`."""

from collections.abc import Iterator, Sequence

from msgspec.structs import replace

from sturdis.access.local import clock
from sturdis.cli.archive import encryption, loss_screen, outdated_screen
from sturdis.cli.shared import screen
from sturdis.data.archive.advice import BackupCommandBuilder
from sturdis.data.archive.layout import RestoreTestResult
from sturdis.data.archive.status.interface import Backup, BackupStatus, OpenLoss
from sturdis.data.restore.auto.decision import MAX_AGE_MS
from sturdis.model.auto_restore import AutoRestore
from sturdis.model.commands import DEFAULT_COMMANDS
from sturdis.text import units

MAX_UNCERTAIN_SHOWN = 3
"""Maximum number of uncertain losses that are printed."""

_MODE_LABELS = {"stream": "replication mode", "exports": "export mode"}

_FAULT_HEADLINES = {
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


def format_status(backup: Backup, status: BackupStatus, *, has_server: bool) -> str:
    """Format the backup status: a headline, summary fields, problems with fixes, and notes."""
    fields = (
        ("Location", f"{status.advice.store} ({_MODE_LABELS[backup.kind]})"),
        *status.summary,
        ("Restore test", _format_restore_test(status.proof)),
        ("Encryption", encryption.format_summary(backup.store)),
    )
    recent_restores = [
        record for record in status.auto_restores if record.is_recent(clock.now_ms())
    ]
    certain_losses = [loss for loss in status.losses if loss.is_certain]
    open_ids = {part.short_id for loss in certain_losses for part in (loss, *loss.parts)}
    # One restart can lose jobs, possibly more jobs, and other keys. They share an ID.
    certain_losses += (
        loss for loss in status.losses if not loss.is_certain and loss.short_id in open_ids
    )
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
    restore_notes = map(_format_auto_restore, resolved_restores)
    notes = (
        *encryption.iter_notes(backup.store),
        *restore_notes,
        *status.iter_closed_loss_notes(clock.now_ms()),
        *_iter_notes(status, has_server=has_server),
    )
    return screen.join_sections(
        _format_headline(status, has_server=has_server),
        screen.format_fields(fields),
        loss_screen.format_faults(status.faults, "problem"),
        outdated_screen.format_summaries(status.outdated),
        *_format_losses(certain_losses, unrestored, status),
        loss_screen.format_stuck_jobs(status.stuck_problems),
        _format_restore_pause(status),
        *_format_uncertain_losses(
            [loss for loss in status.losses if loss not in certain_losses], status.advice
        ),
        loss_screen.format_notes(notes),
    )


def _format_headline(status: BackupStatus, *, has_server: bool) -> str:
    codes = {fault.code for fault in status.faults}
    healthy = "is current" if has_server else "has no known problems"
    state = next((label for code, label in _FAULT_HEADLINES.items() if code in codes), healthy)
    conjunction = "and" if codes else "but"
    if certain_losses := [loss for loss in status.losses if loss.is_certain]:
        state += (
            f", {conjunction} Redis has lost "
            f"{'jobs' if any(loss.jobs for loss in certain_losses) else 'data'}"
        )
    elif any(summary.is_certain for summary in status.outdated):
        state += f", {conjunction} Redis has outdated jobs"
    elif status.stuck_problems:
        state += f", {conjunction} some jobs are stuck"
    elif status.restore_pause:
        state += f", {conjunction} a restore has left queues paused"
    elif status.losses:
        state += f", {conjunction} it is unknown whether Redis has lost jobs"
    if status.problems:
        return screen.format_headline(f"The backup {state}", "red")
    needs_attention = status.losses or status.restore_pause
    return screen.format_headline(f"The backup {state}", "yellow" if needs_attention else "green")


def _format_restore_pause(status: BackupStatus) -> str:
    if not status.restore_pause:
        return ""
    step = status.advice.suggest_resuming()
    fix = f"{step.text}:\n  {step.commands[0]}"
    return screen.format_problem("warning", "", status.restore_pause, fix=fix)


def _format_restore_test(proof: RestoreTestResult | None) -> str:
    if proof is None:
        return "never run"
    if proof.damaged_chain and proof.differences:
        return "not run since damage was found"
    verdict = "failed" if proof.differences else "passed"
    scope = ", for the queues only" if proof.left_out else ""
    return f"{verdict} {units.format_age(proof.time_ms, clock.now_ms())} ago{scope}"


def _format_auto_restore(record: AutoRestore) -> str:
    age = units.format_age(record.time_ms, clock.now_ms())
    summary = f"{age} ago, the backup process {record.summary}."
    return "\n".join((summary, *record.details))


def _format_losses(
    losses: Sequence[OpenLoss], unrestored: Sequence[AutoRestore], status: BackupStatus
) -> list[str]:
    if not losses:
        return []
    rows: dict[str, OpenLoss] = {}
    for loss in losses:
        if loss.short_id not in rows or (loss.is_certain and loss.queues):
            rows[loss.short_id] = loss
    remarks = [*map(loss_screen.format_note, losses), *map(_format_auto_restore, unrestored)]
    running = {
        name for record in unrestored if _is_running(record, status) for name in record.losses
    }
    if running:
        remarks.append("Wait for that restore to finish, and then check the status again.")
    manual = [loss for loss in losses if loss.short_id not in running]
    advice = status.advice
    suggestions = {
        "Restore them:": [_build_restore_command(loss, advice) for loss in manual],
        "If this was intended:": [
            loss_screen.format_accept_command(loss, advice) for loss in manual if loss.is_recorded
        ],
    }
    return [
        loss_screen.format_table([*rows.values()]),
        screen.join_lines(
            *map(screen.wrap_paragraph, remarks),
            *(
                screen.format_suggestion(title, *dict.fromkeys(commands))
                for title, commands in suggestions.items()
                if commands
            ),
        ),
    ]


def _is_running(record: AutoRestore, status: BackupStatus) -> bool:
    """Return whether a restore has started, and a backup process is there to finish it."""
    has_stopped = any(fault.code == "no_archiver" for fault in status.faults)
    is_recent = clock.now_ms() - record.time_ms <= MAX_AGE_MS
    is_enabled = status.auto_restore is not False
    return record.state == "started" and is_recent and is_enabled and not has_stopped


def _build_restore_command(loss: OpenLoss, advice: BackupCommandBuilder) -> str:
    if loss.queues:
        return loss_screen.format_restore_command(loss, advice)
    # Non-queue keys can only be recovered by a full restore.
    return DEFAULT_COMMANDS.sturdis("restore", advice.store, "--to", loss.point, "--dry-run")


def _format_uncertain_losses(
    losses: Sequence[OpenLoss], advice: BackupCommandBuilder
) -> Iterator[str]:
    if not (recent_losses := losses[-MAX_UNCERTAIN_SHOWN:]):
        return
    hidden = units.pluralize(len(losses) - len(recent_losses), "earlier deletion")
    yield screen.join_lines(
        screen.format_headline("Possible losses, which raise no alert", "yellow"),
        loss_screen.format_table(recent_losses),
        screen.wrap_paragraph(f"Not shown: {hidden}. Use --json to list all.")
        if len(losses) > len(recent_losses)
        else "",
    )
    restore_commands = (_build_restore_command(loss, advice) for loss in recent_losses)
    accept_commands = (loss_screen.format_accept_command(loss, advice) for loss in recent_losses)
    yield screen.join_lines(
        *(screen.wrap_paragraph(loss_screen.format_note(loss)) for loss in recent_losses),
        screen.format_suggestion(
            "The backup keeps these jobs. To restore them, run:", *restore_commands
        ),
        screen.format_suggestion("To let them be pruned, run:", *accept_commands),
    )


def _iter_notes(status: BackupStatus, *, has_server: bool) -> Iterator[str]:
    yield from (*status.notes, *status.iter_drain_hints())
    advice = status.advice
    proof = status.proof
    if proof and proof.left_out:
        yield proof.scope_note
    if not has_server:
        command = advice.build_archive_command("status")
        yield f"the backup was not compared with the server. To do that, run:\n  {command}"
    is_advised = any(fault.code == "unproven" for fault in status.faults)
    if not is_advised and (proof is None or (proof.damaged_chain and proof.differences)):
        yield f"to test a restore, run:\n  {advice.build_archive_command('test')}"
