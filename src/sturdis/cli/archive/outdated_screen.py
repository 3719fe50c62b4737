"""Format the differences that a restart has left between the server and its backup."""

from collections.abc import Iterable, Sequence

import msgspec

from sturdis.cli.shared import screen
from sturdis.cli.shared.output import Output
from sturdis.data.archive.outdated.summaries import DifferenceSummary, RestartSummary
from sturdis.text import units

MAX_ROWS = 15
MAX_IDS_SHOWN = 3

UNKNOWN_ORDER_NOTE = (
    "Where the newer version is unknown, your application may have made the change after the "
    "backup's last write. Check these first, because a correction would revert that."
)
MANUAL_NOTE = (
    "A job is not replaced if it is in a flow, holds another job back, or was edited or added "
    "again after the restart. Change such jobs in your application, or keep them."
)


def format_differences(differences: Sequence[DifferenceSummary]) -> str:
    """Format a table that has one row for each queue and kind of difference."""
    groups: dict[tuple[str, str, str, bool], list[str]] = {}
    for item in differences:
        noun = "scheduler" if item.kind == "scheduler" else "flow job" if item.is_in_flow else "job"
        key = (item.queue_name, noun if item.id else "", item.description, item.is_certain)
        groups.setdefault(key, []).append(units.make_printable(item.id))
    rows = [
        (
            queue,
            f"{noun} {units.format_list(ids, MAX_IDS_SHOWN)}" if noun else "the queue",
            description,
            "backup" if is_certain else "unknown",
        )
        for (queue, noun, description, is_certain), ids in groups.items()
    ]
    notes = (
        f"Not shown: {units.pluralize(len(rows) - MAX_ROWS, 'more row')}. Use --json to list all."
        if rows[MAX_ROWS:]
        else "",
        "" if all(item.is_certain for item in differences) else UNKNOWN_ORDER_NOTE,
        MANUAL_NOTE if any(item.command is None for item in differences) else "",
    )
    return screen.join_lines(
        screen.format_table(("queue", "item", "difference", "newer"), rows[:MAX_ROWS]),
        *map(screen.wrap_paragraph, notes),
    )


def format_summaries(summaries: Iterable[RestartSummary]) -> str:
    """Format each restart that has differences, with the commands that resolve them."""
    return screen.join_sections(*(_format_summary(item) for item in summaries if item.is_open))


def _format_summary(summary: RestartSummary) -> str:
    commands = dict.fromkeys([summary.command] if summary.omitted else [])
    flow_jobs_last = sorted(summary.differences, key=lambda item: item.is_in_flow)
    commands |= dict.fromkeys(item.command for item in flow_jobs_last if item.command)
    return screen.join_lines(
        screen.format_problem("problem" if summary.is_certain else "note", "", summary.description),
        format_differences(summary.differences),
        screen.format_suggestion("Correct them:", *[*commands][:MAX_ROWS]) if commands else "",
        screen.format_suggestion("To keep what the server has:", summary.accept_command),
    )


def print_notice(output: Output, summary: RestartSummary) -> None:
    """Log the result of a comparison or a correction in the backup process."""
    lines = [summary.description] if summary.is_certain else []
    lines += summary.iter_notes()
    if lines:
        values = msgspec.to_builtins(summary) | {"differences": len(summary.differences)}
        text = "\n".join(f"archive: {line}" for line in lines)
        output.print_event({"event": "archive-outdated", **values}, text)
