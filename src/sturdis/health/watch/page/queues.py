"""The dashboard's current numbers: the totals and the queue table."""

from collections.abc import Callable, Iterator, Sequence
from typing import NamedTuple

from sturdis.health.watch.history import Memory
from sturdis.health.watch.page import markup
from sturdis.health.watch.page.markup import UNKNOWN, QueueLink
from sturdis.health.watch.page.status import Assessment
from sturdis.health.watch.run import View
from sturdis.text.units import human_bytes, lasting

TOTALS = ("Waiting", "Active", "Failed/min", "Workers")
"""The columns that are summed at the top of the page."""


class _Cell(NamedTuple):
    value: float | None
    note: str = ""
    format: Callable[[float], str] = markup.number
    is_failure: bool = False

    def render(self) -> str:
        if self.value is None:
            return f'<td class="n">{UNKNOWN}</td>'
        kind = "n"
        if not self.value:
            kind = "n dim"
        elif self.is_failure:
            kind = "n failed"
        return f'<td class="{kind}">{self.format(self.value)}{_note(self.note)}</td>'


def _note(note: str) -> str:
    return f" <small>{note}</small>" if note else ""


def _cells(view: View, name: str) -> dict[str, _Cell]:
    """Return a queue's cells by column. A phone shows the first ones without scrolling."""
    stats = view.queues.get(name)
    counts = view.counts.get(name, {})
    retrying = view.activity[name].retrying if name in view.activity else None
    # "Waiting" includes these states, which BullMQ counts separately.
    included = (f"{counts[key]:,} {key}" for key in ("prioritized", "paused") if counts.get(key))
    return {
        "Waiting": _Cell(stats.waiting if stats else None, ", ".join(included)),
        "Active": _Cell(counts.get("active")),
        "Workers": _Cell(stats.workers if stats else None),
        "Oldest": _Cell(stats.oldest if stats else None, format=lasting),
        "Completed/min": _Cell(stats.throughput if stats else None),
        "Failed/min": _Cell(stats.failures_per_minute if stats else None, is_failure=True),
        "Failed": _Cell(counts.get("failed"), is_failure=True),
        "Delayed": _Cell(counts.get("delayed"), f"{retrying:,} rescheduled" if retrying else ""),
        "Waiting for children": _Cell(counts.get("waiting-children")),
    }


def table(view: View, names: Sequence[str], health: Assessment, link: QueueLink) -> Iterator[str]:
    """Yield the HTML table of one or more queues."""
    yield '<div class="scroll"><table><thead><tr><th>Queue</th><th>Status</th>'
    yield from (f'<th class="n">{column}</th>' for column in _cells(view, names[0]))
    yield "</tr></thead><tbody>"
    for name in names:
        status = health.get_queue_status(name)
        yield f'<tr {markup.key("queue", name)}><th scope="row">{link(name)}</th>'
        yield f"<td>{markup.tag(status.rank, status.label)}{_note(status.note)}</td>"
        yield from (cell.render() for cell in _cells(view, name).values())
        yield "</tr>"
    yield "</tbody></table></div>"


def totals(view: View) -> Iterator[str]:
    """Yield the HTML of the sums over all queues, and of the server's memory."""
    rows = [_cells(view, name) for name in view.queues]
    has_all_queues = view.coverage is None or view.coverage.is_complete
    yield "<dl>"
    for column in TOTALS:
        counts = [value for row in rows if (value := row[column].value) is not None]
        total = markup.number(sum(counts))
        if not (rows and has_all_queues and len(counts) == len(rows)):
            # A partial sum is only a lower bound, and a lower bound of 0 says nothing.
            total = f"≥{total}" if any(counts) else UNKNOWN
        yield f"<div><dt>{column}</dt><dd>{total}</dd></div>"
    memory = UNKNOWN
    if view.memory:
        memory = human_bytes(view.memory.used) + _note(memory_limit(view.memory))
    yield f"<div><dt>Memory</dt><dd>{memory}</dd></div></dl>"


def memory_limit(memory: Memory) -> str:
    """Return how much of the memory limit is in use."""
    if not memory.limit:
        return "no limit"
    return f"{memory.used / memory.limit:.0%} of {human_bytes(memory.limit)}"
