"""Renders the dashboard's totals and queue table."""

from collections.abc import Callable, Iterator, Sequence
from typing import NamedTuple

from sturdis.health.watch.history import MemoryReading
from sturdis.health.watch.page import markup
from sturdis.health.watch.page.markup import UNKNOWN_HTML, QueueLink
from sturdis.health.watch.page.status import HealthSummary
from sturdis.health.watch.view import WatchView
from sturdis.text.units import format_duration, human_bytes

TOTAL_COLUMNS = ("Waiting", "Active", "Failed/min", "Workers")
"""The columns that are summed at the top of the page."""


class _Cell(NamedTuple):
    value: float | None
    note: str = ""
    format: Callable[[float], str] = markup.format_number
    is_failure: bool = False

    def render(self) -> str:
        if self.value is None:
            return f'<td class="n">{UNKNOWN_HTML}</td>'
        kind = "n"
        if not self.value:
            kind = "n dim"
        elif self.is_failure:
            kind = "n failed"
        return f'<td class="{kind}">{self.format(self.value)}{_render_note(self.note)}</td>'


def _render_note(note: str) -> str:
    return f" <small>{note}</small>" if note else ""


def _build_cells(view: WatchView, name: str) -> dict[str, _Cell]:
    """Return a queue's cells by column. The first few fit on mobile without scrolling."""
    stats = view.queues.get(name)
    counts = view.counts.get(name, {})
    retrying = view.activity[name].retrying if name in view.activity else None
    # "Waiting" includes these states, which BullMQ counts separately.
    included = (f"{counts[key]:,} {key}" for key in ("prioritized", "paused") if counts.get(key))
    return {
        "Waiting": _Cell(stats.waiting if stats else None, ", ".join(included)),
        "Active": _Cell(counts.get("active")),
        "Workers": _Cell(stats.workers if stats else None),
        "Oldest": _Cell(stats.oldest if stats else None, format=format_duration),
        "Completed/min": _Cell(stats.throughput if stats else None),
        "Failed/min": _Cell(stats.failures_per_minute if stats else None, is_failure=True),
        "Failed": _Cell(counts.get("failed"), is_failure=True),
        "Delayed": _Cell(counts.get("delayed"), f"{retrying:,} rescheduled" if retrying else ""),
        "Waiting for children": _Cell(counts.get("waiting-children")),
    }


def render_table(
    view: WatchView, names: Sequence[str], health: HealthSummary, link: QueueLink
) -> Iterator[str]:
    """Yield the HTML for the queue table. `names` must not be empty."""
    yield '<div class="scroll"><table><thead><tr><th>Queue</th><th>Status</th>'
    yield from (f'<th class="n">{column}</th>' for column in _build_cells(view, names[0]))
    yield "</tr></thead><tbody>"
    for name in names:
        status = health.get_queue_status(name)
        yield f'<tr {markup.render_key_attribute("queue", name)}><th scope="row">{link(name)}</th>'
        yield f"<td>{markup.render_tag(status.rank, status.label)}{_render_note(status.note)}</td>"
        yield from (cell.render() for cell in _build_cells(view, name).values())
        yield "</tr>"
    yield "</tbody></table></div>"


def render_totals(view: WatchView) -> Iterator[str]:
    """Yield HTML for the totals across all queues and the server's memory usage."""
    rows = [_build_cells(view, name) for name in view.queues]
    has_all_queues = view.coverage is None or view.coverage.is_complete
    yield "<dl>"
    for column in TOTAL_COLUMNS:
        counts = [value for row in rows if (value := row[column].value) is not None]
        total = markup.format_number(sum(counts))
        if not ((rows or view.coverage) and has_all_queues and len(counts) == len(rows)):
            # A partial sum is only a lower bound, and a lower bound of 0 says nothing.
            total = f"≥{total}" if any(counts) else UNKNOWN_HTML
        yield f"<div><dt>{column}</dt><dd>{total}</dd></div>"
    memory = UNKNOWN_HTML
    if view.memory:
        memory = human_bytes(view.memory.used) + _render_note(format_memory_usage(view.memory))
    yield f"<div><dt>Memory</dt><dd>{memory}</dd></div></dl>"


def format_memory_usage(memory: MemoryReading) -> str:
    """Return how much of the memory limit is in use."""
    if not memory.limit:
        return "no limit"
    return f"{memory.used / memory.limit:.0%} of {human_bytes(memory.limit)}"
