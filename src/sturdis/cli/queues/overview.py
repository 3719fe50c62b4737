"""Format the overview table for `sturdis queues`."""

import shutil
import sys
from collections.abc import Iterator, Sequence

from msgspec.structs import replace

from sturdis.cli.shared import screen, tables
from sturdis.cli.shared.terminal import is_terminal, paint, unpainted
from sturdis.model.commands import PLAIN, Commands
from sturdis.queues import table
from sturdis.queues.run import Table
from sturdis.queues.table import Row
from sturdis.text.units import capitalized, counted, lasting, listed, printable

COLUMNS = (
    "waiting", "active", "delayed", "failed", "oldest", "running", "in/s", "out/s", "workers",
    "parents",
)  # fmt: skip
"""The columns after the name. Scripts rely on positions, so the optional `parents` comes last."""

NAME_ROOM = 12
"""The table is compacted if the name column would be narrower than this."""

SHORTEST_NAME = 8
"""Minimum length of an abbreviated queue name."""

ALIGNED = 60
"""In a pipe, queue names of this length or more do not widen the name column."""

NAMES_LISTED = 5
"""Maximum number of queues that are listed for each kind of problem."""

_PROBLEMS = {
    "no workers": ("workers", "red", "Jobs are waiting, but no worker is connected"),
    "failing": ("failed", "red", "Jobs failed in the last 10 minutes"),
    "paused": ("workers", "yellow", "Paused"),
    "behind": ("oldest", "yellow", "The next job has been waiting for a minute or more"),
}
"""For each `Row.state`: the column to highlight, its color, and what it means."""


def text(server: str, overview: Table, most: int | None, commands: Commands = PLAIN) -> str:
    """Format the queue overview, limiting the table to `most` rows."""
    if overview.coverage.nodes > 1:
        server += f" (a Redis Cluster with {overview.coverage.nodes} masters)"
    notes = screen.lines(*_notes(overview, len(overview.rows[most:]) if most else 0, commands))
    if not overview.rows:
        headline = f"No BullMQ queues found on {server}"
        if not overview.coverage.is_complete:
            headline += ", but the search was incomplete"
        return screen.sections(screen.headline(headline), notes)
    return screen.sections(
        _headline(server, overview.rows),
        _table(overview.rows, most),
        screen.lines(_totals(overview.rows), *_problems(overview.rows, most)),
        notes,
    )


def _headline(server: str, rows: Sequence[Row]) -> str:
    queues = counted(len(rows), "queue")
    unhealthy = sum(bool(row.state) for row in rows)
    if not unhealthy:
        return screen.headline(f"{queues} on {server}")
    verb = "needs" if unhealthy == 1 else "need"
    _column, color, _meaning = _PROBLEMS[rows[0].state]  # the most urgent row comes first
    return screen.headline(f"{unhealthy:,} of {queues} {verb} attention on {server}", color)


def _totals(rows: Sequence[Row]) -> str:
    totals = [f"{count:,} {state}" for state, count in table.total(rows).items()]
    if parents := sum(row.parents for row in rows):
        totals.append(f"{parents:,} waiting for children")
    return screen.paragraph(f"Total: {', '.join(totals)}")


def _problems(rows: Sequence[Row], max_rows: int | None) -> Iterator[str]:
    """Yield a description of each highlighted problem, since piped output has no color."""
    pauses = [row for row in rows[:max_rows] if row.pause]
    unexplained = [row for row in rows if row not in pauses]
    for state, (_column, _color, meaning) in _PROBLEMS.items():
        if names := [printable(row.queue.short_name) for row in unexplained if row.state == state]:
            yield screen.paragraph(f"{meaning}: {listed(names, NAMES_LISTED)}")
    yield from (screen.paragraph(f"{row.queue} was paused {row.pause}") for row in pauses)


def _notes(overview: Table, hidden: int, commands: Commands) -> Iterator[str]:
    """Yield notes about queues that are missing from the table."""
    search_all = commands.sturdis("queues", "--all")
    if hidden:
        queue_count = counted(hidden, "more queue is", "more queues are")
        yield screen.suggestion(f"{queue_count} not shown. To list all queues, run:", search_all)
    if overview.unreadable:
        queue_count = counted(overview.unreadable, "more queue")
        yield screen.paragraph(
            f"There may be {queue_count} whose keys this user is not allowed to read."
        )
    if overview.searched < overview.total and not overview.coverage.failures:
        yield screen.suggestion(
            f"Only {overview.searched:,} of {overview.total:,} keys were searched, so there may "
            "be more queues. To search all keys, run:",
            search_all,
        )
    else:
        for gap in replace(overview.coverage, unread=0).gaps:
            yield screen.paragraph(f"{capitalized(gap)}.")


def _table(rows: Sequence[Row], max_rows: int | None) -> str:
    visible_rows = rows[:max_rows]
    names = [row.queue.short_name for row in rows]
    columns = [*COLUMNS] if any(row.parents for row in visible_rows) else [*COLUMNS[:-1]]
    cells = [_cells(row) for row in visible_rows]
    gap, width = screen.GAP, None
    if is_terminal(sys.stdout):
        width = shutil.get_terminal_size().columns

        def get_name_width() -> int:
            return width - sum(
                gap + max(len(column), *(len(unpainted(row[column])) for row in cells))
                for column in columns
            )

        if get_name_width() < NAME_ROOM and all(
            row.running < table.SLOW_SECONDS for row in visible_rows
        ):
            columns.remove("running")
        if get_name_width() < NAME_ROOM:
            gap = 1
        names = table.abbreviated(names, max(SHORTEST_NAME, get_name_width()))
    # `screen.table` has a fixed column gap, so render directly. The names are already escaped.
    titles = [paint(title.upper(), "bold") for title in ("queue", *columns)]
    # In piped output, a very long name is not truncated and only shifts its own row.
    overhangs = [
        name if width is None and len(name) >= ALIGNED else "" for name in names[:max_rows]
    ]
    body = [
        [name.removeprefix(overhang), *(row[column] for column in columns)]
        for name, overhang, row in zip(names[:max_rows], overhangs, cells, strict=True)
    ]
    head, *lines = tables.render([titles, *body], [False, *[True] * len(columns)], width, gap)
    if any(overhangs):
        lines = [overhang + line for overhang, line in zip(overhangs, lines, strict=True)]
    return screen.lines(head, *lines)


def _cells(row: Row) -> dict[str, str]:
    workers = "?" if row.workers is None else str(row.workers)
    cells = {
        "waiting": _short(row.waiting),
        "active": _short(row.active),
        "delayed": _short(row.delayed),
        "parents": _short(row.parents),
        "failed": _short(row.failed),
        "oldest": _age(row.oldest),
        "running": _age(row.running),
        "in/s": "?" if row.added is None else _short(row.added),
        "out/s": "?" if row.finished is None else _short(row.finished),
        "workers": "paused" if row.is_paused else workers,
    }
    if row.state:
        column, color, _meaning = _PROBLEMS[row.state]
        cells[column] = paint(cells[column], color)
    return cells


def _age(seconds: float) -> str:
    # Avoid spaces, which would break scripts that split on whitespace.
    return lasting(seconds).replace(" days", "d") if seconds else "-"


def _short(number: float) -> str:
    """Return a number in at most six characters: 0.4, 12, 99999, 1.2M."""
    if number < 10:  # noqa: PLR2004  where a fraction matters
        return f"{number:.1f}".removesuffix(".0")
    for unit in ("", "k", "M", "G"):
        if number < 100_000 and not unit:  # noqa: PLR2004  five digits
            return f"{number:.0f}"
        if unit and number < 1000:  # noqa: PLR2004  else the next unit
            return f"{number:.1f}".removesuffix(".0") + unit
        number = number / 1000
    return f"{number:.0f}T"
