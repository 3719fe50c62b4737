"""Format data losses, backup faults and stuck jobs for `archive` and `restore`."""

from collections.abc import Iterable, Sequence

import msgspec

from sturdis.cli.shared import screen
from sturdis.data.archive.advice import BackupCommandBuilder
from sturdis.data.archive.faults import BackupFault
from sturdis.data.archive.records import losses as lost_jobs
from sturdis.data.archive.records.restores import StuckItem
from sturdis.data.archive.status.interface import OpenLoss
from sturdis.model.bullmq.queues import queue_to_dict
from sturdis.model.closed_losses import ClosedLoss
from sturdis.text import units
from sturdis.text.iso_times import format_utc
from sturdis.text.pasteable import ensure_period

MAX_QUEUES_SHOWN = 5
"""Maximum number of queues listed per loss. JSON output is not truncated."""


def format_sentence(text: str) -> str:
    """Capitalize a message and end it with a period."""
    return ensure_period(units.capitalize(text))


def format_table(losses: Sequence[OpenLoss], *, is_numbered: bool = False) -> str:
    """Format losses as a table with one row per loss."""
    headers = ("#", "id", "time (UTC)", "cause", "jobs", "queues")
    rows = (
        (
            str(number),
            loss.short_id,
            _format_time(loss),
            loss.cause,
            "unknown" if loss.jobs is None else f"{loss.jobs:,}",
            units.format_list([queue.short_name for queue in loss.queues], MAX_QUEUES_SHOWN)
            or "unknown",
        )
        for number, loss in enumerate(losses, start=1)
    )
    first = 0 if is_numbered else 1
    return screen.format_table(headers[first:], (row[first:] for row in rows), right={"#", "jobs"})


def _format_time(loss: OpenLoss) -> str:
    until = format_utc(max(loss.time_ms, loss.noticed_ms) / 1000)
    if not loss.since_ms:
        return until
    since = format_utc(loss.since_ms / 1000)
    day = since.partition(" ")[0]
    return f"{since} to {until.removeprefix(day).strip()}"


def format_note(loss: OpenLoss) -> str:
    """Return extra details about a loss that the table omits, or an empty string."""
    if loss.is_quiet:
        return f"{loss.short_id} raised no alert: {ensure_period(loss.description)}"
    if not loss.is_certain:
        return f"{loss.short_id} is not certain: {ensure_period(loss.description)}"
    if loss.jobs is None or not loss.is_recorded or loss.may_be_of_copy:
        return f"{loss.short_id}: {ensure_period(loss.description)}"
    return ""


def format_restore_command(
    loss: OpenLoss, advice: BackupCommandBuilder, options: Sequence[str] = ()
) -> str:
    """Return the command that restores a loss."""
    target_args = (lost_jobs.build_target_address(advice.target, loss.queues), *advice.options)
    return lost_jobs.loss_command(advice.store, loss.point, target_args, options)


def format_accept_command(loss: OpenLoss, advice: BackupCommandBuilder) -> str:
    """Return the command that acknowledges a loss."""
    return lost_jobs.accept_command(advice.store, loss.point, advice.target, advice.options)


def loss_to_dict(
    loss: OpenLoss, advice: BackupCommandBuilder, options: Sequence[str] = ()
) -> dict[str, object]:
    """Convert a loss to a JSON-serializable dict."""
    return {
        "id": loss.id,
        "loss": loss.short_id,
        "time_ms": loss.time_ms,
        "since_ms": loss.since_ms or None,
        "kind": loss.kind or None,
        "queues": [queue_to_dict(queue) for queue in loss.queues],
        "jobs": loss.jobs,
        "certain": loss.is_certain,
        "quiet": loss.is_quiet,
        "description": loss.description,
        "to": loss.point,
        "command": format_restore_command(loss, advice, options),
    }


def closed_loss_to_dict(loss: ClosedLoss) -> dict[str, object]:
    """Convert a loss that has ended to a JSON-serializable dict."""
    names = {"loss": lost_jobs.short_id(loss.point), "description": loss.describe()}
    return {**names, **msgspec.to_builtins(loss), "kind": loss.kind or None}


def format_faults(faults: Iterable[BackupFault], label: str) -> str:
    """Format each backup fault with its suggested fix."""
    return screen.join_lines(
        *(screen.format_problem(label, "", fault.message, fix=fault.fix) for fault in faults)
    )


def format_stuck_jobs(problems: Iterable[tuple[str, str]]) -> str:
    """Format the (problem, fix) pairs returned by `blocked.describe_problems`."""
    return screen.join_sections(
        *(screen.format_problem("problem", "", what, fix=fix) for what, fix in problems)
    )


def stuck_job_to_dict(stuck: StuckItem) -> dict[str, object]:
    """Convert a stuck parent job or scheduler to a JSON-serializable dict."""
    return {"kind": stuck.kind, **queue_to_dict(stuck.queue), "id": stuck.id}


def format_notes(notes: Iterable[str]) -> str:
    """Format the notes shown at the end of the output."""
    items = [screen.format_list_item(units.capitalize(note)) for note in notes]
    return screen.join_lines(screen.format_headline("Also"), *items) if items else ""
