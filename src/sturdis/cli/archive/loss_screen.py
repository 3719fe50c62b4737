"""Format data losses, backup faults and stuck jobs for `archive` and `restore`."""

from collections.abc import Iterable, Sequence
from datetime import UTC, datetime

from sturdis.cli.shared import screen
from sturdis.data.archive import losses as lost_jobs
from sturdis.data.archive.advice import Advice
from sturdis.data.archive.faults import Fault
from sturdis.data.archive.interface import Loss
from sturdis.data.archive.restores import Stuck
from sturdis.model.bullmq.queues import queue_values
from sturdis.text import units
from sturdis.text.pasteable import with_period

SHOWN_QUEUES = 5
"""Maximum number of queues listed per loss. JSON output is not truncated."""


def utc(time_ms: int) -> str:
    """Format a timestamp in UTC with second precision and no time zone suffix."""
    return f"{datetime.fromtimestamp(time_ms // 1000, UTC):%Y-%m-%d %H:%M:%S}"


def sentence(text: str) -> str:
    """Capitalize a message and end it with a period."""
    return with_period(units.capitalized(text))


def table(losses: Sequence[Loss], *, is_numbered: bool = False) -> str:
    """Format losses as a table with one row per loss."""
    headers = ("#", "id", "time (UTC)", "cause", "jobs", "queues")
    rows = (
        (
            str(number), loss.short_id, utc(loss.time_ms), loss.cause,
            "unknown" if loss.jobs is None else f"{loss.jobs:,}",
            units.listed([queue.short_name for queue in loss.queues], SHOWN_QUEUES) or "unknown",
        )
        for number, loss in enumerate(losses, start=1)
    )  # fmt: skip
    first = 0 if is_numbered else 1
    return screen.table(headers[first:], (row[first:] for row in rows), right={"#", "jobs"})


def remark(loss: Loss) -> str:
    """Return extra details about a loss that the table omits, or an empty string."""
    if loss.is_quiet:
        return f"{loss.short_id} raised no alert: {with_period(loss.description)}"
    if not loss.is_certain:
        return f"{loss.short_id} is not certain: {with_period(loss.description)}"
    if loss.jobs is None or not loss.is_recorded:
        return f"{loss.short_id}: {with_period(loss.description)}"
    return ""


def restore_command(loss: Loss, advice: Advice, options: Sequence[str] = ()) -> str:
    """Return the command that restores a loss. An eviction in Kubernetes takes several lines."""
    target_args = (lost_jobs.target_for(advice.target, loss.queues), *advice.options)
    return "\n".join(
        dict.fromkeys(
            lost_jobs.loss_command(
                advice.store, part.point, only=part.named_queues, into=target_args, more=options
            )
            for part in reversed(_addressed(loss, advice))
        )
    )


def accept_command(loss: Loss, advice: Advice) -> str:
    """Return the command that acknowledges a loss, formatted like `restore_command`."""
    return "\n".join(
        lost_jobs.accept_command(advice.store, part.point, part.named_queues, advice.target)
        for part in _addressed(loss, advice)
    )


def _addressed(loss: Loss, advice: Advice) -> Sequence[Loss]:
    """Split a loss into the parts that each need a separate command.

    Without `--loss`, a command selects only one part of an eviction.
    """
    return loss.parts if loss.parts and lost_jobs.runs_in_cluster(advice.target) else (loss,)


def values(loss: Loss, advice: Advice, options: Sequence[str] = ()) -> dict[str, object]:
    """Convert a loss to a JSON-serializable dict."""
    return {
        "id": loss.id,
        "loss": loss.short_id,
        "time_ms": loss.time_ms,
        "kind": loss.kind or None,
        "queues": [queue_values(queue) for queue in loss.queues],
        "jobs": loss.jobs,
        "certain": loss.is_certain,
        "quiet": loss.is_quiet,
        "description": loss.description,
        "to": loss.point,
        "command": restore_command(loss, advice, options),
    }


def faults_text(faults: Iterable[Fault], label: str) -> str:
    """Return the faults of a backup, each with its fix."""
    return screen.lines(
        *(screen.problem(label, "", fault.message, fix=fault.fix) for fault in faults)
    )


def stuck_text(problems: Iterable[tuple[str, str]]) -> str:
    """Format the (problem, fix) pairs returned by `blocked.described`."""
    return screen.sections(
        *(screen.problem("problem", "", what, fix=fix) for what, fix in problems)
    )


def stuck_values(stuck: Stuck) -> dict[str, object]:
    """Convert a stuck parent job or scheduler to a JSON-serializable dict."""
    return {"kind": stuck.kind, **queue_values(stuck.queue), "id": stuck.id}


def notes_text(notes: Iterable[str]) -> str:
    """Format the notes shown at the end of the output."""
    items = [screen.item(units.capitalized(note)) for note in notes]
    return screen.lines(screen.headline("Also"), *items) if items else ""
