"""Format the overview table for `sturdis queues`."""

import shutil
import sys
from collections.abc import Iterator, Sequence

from msgspec.structs import replace

from sturdis.cli.shared import screen, tables
from sturdis.cli.shared.terminal import colorize, is_terminal, strip_styles
from sturdis.model.commands import DEFAULT_COMMANDS, Commands
from sturdis.queues import table
from sturdis.queues.run import QueueTable
from sturdis.queues.table import QueueRow
from sturdis.text.units import capitalize, format_duration, format_list, make_printable, pluralize

COLUMNS = (
    "waiting", "active", "delayed", "failed", "oldest", "running", "in/s", "out/s", "workers",
    "parents",
)  # fmt: skip
"""The columns after the name. Scripts rely on positions, so the optional `parents` comes last."""

MIN_NAME_COLUMN_WIDTH = 12
"""The table is compacted if the name column would be narrower than this."""

MIN_NAME_LENGTH = 8
"""Minimum length of an abbreviated queue name."""

NAME_OVERFLOW_LENGTH = 60
"""Length at which a queue name overflows its column in piped output instead of widening it."""

MAX_NAMES_LISTED = 5
"""Maximum number of queues that are listed for each kind of problem."""

_PROBLEM_STYLES = {
    "no workers": ("workers", "red", "Jobs are waiting, but no worker is connected"),
    "failing": ("failed", "red", "Jobs failed in the last 10 minutes"),
    "paused": ("workers", "yellow", "Paused"),
    "behind": ("oldest", "yellow", "The next job has been waiting for a minute or more"),
}
"""Maps each `QueueRow.state` to its highlighted column, color and description."""


def format_overview(
    server: str, overview: QueueTable, limit: int | None, commands: Commands = DEFAULT_COMMANDS
) -> str:
    """Format the queue overview, limiting the table to `limit` rows."""
    if overview.coverage.nodes > 1:
        server += f" (a Redis Cluster with {overview.coverage.nodes} masters)"
    notes = screen.join_lines(
        *_iter_notes(overview, len(overview.rows[limit:]) if limit else 0, commands)
    )
    if not overview.rows:
        headline = f"No BullMQ queues found on {server}"
        if not overview.coverage.is_complete:
            headline += ", but the search was incomplete"
        return screen.join_sections(screen.format_headline(headline), notes)
    return screen.join_sections(
        _format_headline(server, overview.rows),
        _format_table(overview.rows, limit),
        screen.join_lines(_format_totals(overview.rows), *_format_problems(overview.rows, limit)),
        notes,
    )


def _format_headline(server: str, rows: Sequence[QueueRow]) -> str:
    queues = pluralize(len(rows), "queue")
    unhealthy = sum(bool(row.state) for row in rows)
    if not unhealthy:
        return screen.format_headline(f"{queues} on {server}")
    verb = "needs" if unhealthy == 1 else "need"
    _column, color, _meaning = _PROBLEM_STYLES[rows[0].state]  # the most urgent row comes first
    return screen.format_headline(f"{unhealthy:,} of {queues} {verb} attention on {server}", color)


def _format_totals(rows: Sequence[QueueRow]) -> str:
    totals = [f"{count:,} {state}" for state, count in table.sum_columns(rows).items()]
    if parents := sum(row.parents for row in rows):
        totals.append(f"{parents:,} waiting for children")
    return screen.wrap_paragraph(f"Total: {', '.join(totals)}")


def _format_problems(rows: Sequence[QueueRow], max_rows: int | None) -> Iterator[str]:
    """Yield a description of each highlighted problem, since piped output has no color."""
    pauses = [row for row in rows[:max_rows] if row.pause]
    unexplained = [row for row in rows if row not in pauses]
    for state, (_column, _color, meaning) in _PROBLEM_STYLES.items():
        if names := [
            make_printable(row.queue.short_name) for row in unexplained if row.state == state
        ]:
            yield screen.wrap_paragraph(f"{meaning}: {format_list(names, MAX_NAMES_LISTED)}")
    yield from (screen.wrap_paragraph(f"{row.queue} was paused {row.pause}") for row in pauses)


def _iter_notes(overview: QueueTable, hidden: int, commands: Commands) -> Iterator[str]:
    """Yield notes about queues that are missing from the table."""
    search_all = commands.sturdis("queues", "--all")
    if hidden:
        queue_count = pluralize(hidden, "more queue is", "more queues are")
        yield screen.format_suggestion(
            f"{queue_count} not shown. To list all queues, run:", search_all
        )
    if overview.unreadable:
        queue_count = pluralize(overview.unreadable, "more queue")
        yield screen.wrap_paragraph(
            f"There may be {queue_count} whose keys this user is not allowed to read."
        )
    if overview.searched < overview.total and not overview.coverage.failures:
        yield screen.format_suggestion(
            f"Only {overview.searched:,} of {overview.total:,} keys were searched, so there may "
            "be more queues. To search all keys, run:",
            search_all,
        )
    else:
        for gap in replace(overview.coverage, unread=0).gaps:
            yield screen.wrap_paragraph(f"{capitalize(gap)}.")


def _format_table(rows: Sequence[QueueRow], max_rows: int | None) -> str:
    visible_rows = rows[:max_rows]
    names = [row.queue.short_name for row in rows]
    columns = [*COLUMNS] if any(row.parents for row in visible_rows) else [*COLUMNS[:-1]]
    cells = [_format_cells(row) for row in visible_rows]
    gap = screen.COLUMN_GAP
    width = None
    if is_terminal(sys.stdout):
        width = shutil.get_terminal_size().columns

        def get_name_width() -> int:
            return width - sum(
                gap + max(len(column), *(len(strip_styles(row[column])) for row in cells))
                for column in columns
            )

        if get_name_width() < MIN_NAME_COLUMN_WIDTH and all(
            row.running < table.BEHIND_THRESHOLD_SECONDS for row in visible_rows
        ):
            columns.remove("running")
        if get_name_width() < max([MIN_NAME_COLUMN_WIDTH, *map(len, names[:max_rows])]):
            gap = 1
        names = table.abbreviate_names(names, max(MIN_NAME_LENGTH, get_name_width()))
    # `screen.format_table` has a fixed column gap, so render directly. The names are already
    # escaped.
    titles = [colorize(title.upper(), "bold") for title in ("queue", *columns)]
    # In piped output, a very long name is not truncated and only shifts its own row.
    overhangs = [
        name if width is None and len(name) >= NAME_OVERFLOW_LENGTH else ""
        for name in names[:max_rows]
    ]
    body = [
        [name.removeprefix(overhang), *(row[column] for column in columns)]
        for name, overhang, row in zip(names[:max_rows], overhangs, cells, strict=True)
    ]
    head, *lines = tables.render([titles, *body], [False, *[True] * len(columns)], width, gap)
    if any(overhangs):
        lines = [overhang + line for overhang, line in zip(overhangs, lines, strict=True)]
    return screen.join_lines(head, *lines)


def _format_cells(row: QueueRow) -> dict[str, str]:
    workers = "?" if row.workers is None else str(row.workers)
    cells = {
        "waiting": _format_compact_number(row.waiting),
        "active": _format_compact_number(row.active),
        "delayed": _format_compact_number(row.delayed),
        "parents": _format_compact_number(row.parents),
        "failed": _format_compact_number(row.failed),
        "oldest": _format_duration_cell(row.oldest),
        "running": _format_duration_cell(row.running),
        "in/s": "?" if row.added is None else _format_compact_number(row.added),
        "out/s": "?" if row.finished is None else _format_compact_number(row.finished),
        "workers": "paused" if row.is_paused else workers,
    }
    if row.state:
        column, color, _meaning = _PROBLEM_STYLES[row.state]
        cells[column] = colorize(cells[column], color)
    return cells


def _format_duration_cell(seconds: float) -> str:
    # Avoid spaces, which would break scripts that split on whitespace.
    return format_duration(seconds).replace(" days", "d") if seconds else "-"


def _format_compact_number(number: float) -> str:
    """Format a number in at most six characters, e.g. 0.4, 12, 99999 or 1.2M."""
    if number < 10:  # noqa: PLR2004  where a fraction matters
        return f"{number:.1f}".removesuffix(".0")
    for unit in ("", "k", "M", "G"):
        if number < 100_000 and not unit:  # noqa: PLR2004  five digits
            return f"{number:.0f}"
        if unit and number < 1000:  # noqa: PLR2004  else the next unit
            return f"{number:.1f}".removesuffix(".0") + unit
        number = number / 1000
    return f"{number:.0f}T"
