"""Renders the dashboard's job name and scheduler tables, with problems listed first."""

from collections.abc import Iterator, Mapping, Sequence

from sturdis.health.watch.activity import UNNAMED, JobFigures, QueueActivity, SchedulerFigures
from sturdis.health.watch.page.charts import when
from sturdis.health.watch.page.markup import UNKNOWN, QueueLink, key
from sturdis.text.pages import text
from sturdis.text.units import lasting, shortened

LATE_SECONDS = 60
"""How long a run may be overdue before it is marked."""


def names(
    activity: Mapping[str, QueueActivity], link: QueueLink, max_rows: int | None
) -> list[str]:
    """Return the HTML table of job names; empty if no job was counted."""
    entries = [
        (queue, name, jobs)
        for queue, counts in activity.items()
        for name, jobs in counts.names.items()
    ]
    entries.sort(key=lambda entry: (not entry[2].is_failing, -entry[2].completed - entry[2].failed))
    rows = []
    for queue, name, jobs in entries[:max_rows]:
        title = "(unknown name)" if name == UNNAMED else shortened(name)
        cells = _first_cells(title, link(queue), "failing" if jobs.is_failing else "", jobs)
        rows.append((*cells, _span(jobs.wait), _span(jobs.duration)))
    return [
        *_table(
            ("Job name", "Completed", "Failed", "Usual wait", "Usual duration"), rows, len(entries)
        )
    ]


def schedulers(
    activity: Mapping[str, QueueActivity], link: QueueLink, max_rows: int | None, now: float
) -> list[str]:
    """Return the HTML table of schedulers; empty if there are none."""
    entries = [(queue, entry) for queue, counts in activity.items() for entry in counts.schedulers]
    entries.sort(key=lambda entry: (not _status(entry[1], now), entry[1].next_run or 0))
    rows = []
    for queue, scheduler in entries[:max_rows]:
        cells = _first_cells(scheduler.title, link(queue), _status(scheduler, now), scheduler.jobs)
        last_run = _time(scheduler.last_run, now) if scheduler.last_run else UNKNOWN
        next_run = _time(scheduler.next_run, now) if scheduler.next_run else "none"
        if scheduler.next_run and 0 <= now - scheduler.next_run <= LATE_SECONDS:
            next_run = "now"
        rows.append((*cells, last_run, next_run))
    return [
        *_table(("Scheduler", "Completed", "Failed", "Last run", "Next run"), rows, len(entries))
    ]


def _status(scheduler: SchedulerFigures, now: float) -> str:
    if scheduler.next_run is None:
        return "deleted"
    if scheduler.jobs.is_failing:
        return "failing"
    return "late" if now - scheduler.next_run > LATE_SECONDS else ""


def _first_cells(title: str, queue: str, status: str, jobs: JobFigures) -> tuple[str, str, str]:
    tag = f' <span class="tag serious">{status}</span>' if status else ""
    return f"{text(title)}{tag} <small>{queue}</small>", f"{jobs.completed:,}", f"{jobs.failed:,}"


def _span(seconds: float | None) -> str:
    if seconds is None:
        return UNKNOWN
    return f"{1000 * max(0, seconds):.0f}ms" if seconds < 1 else lasting(seconds)


def _time(timestamp: float, now: float) -> str:
    distance = lasting(abs(now - timestamp))
    relative = f"in {distance}" if timestamp > now else f"{distance} ago"
    return f'<span title="{when(timestamp)} UTC">{relative}</span>'


def _table(head: Sequence[str], rows: Sequence[Sequence[str]], total: int) -> Iterator[str]:
    if not rows:
        return
    yield f'<div class="scroll"><table class="jobs"><thead><tr>{_cells("th", head)}</tr></thead>'
    yield "<tbody>"
    yield from (f"<tr {key(head[0], row[0])}>{_cells('td', row)}</tr>" for row in rows)
    yield "</tbody></table></div>"
    if total > len(rows):
        yield f'<p class="dim">{total - len(rows):,} more: open a queue to see its full list.</p>'


def _cells(tag: str, row: Sequence[str]) -> str:
    subject, *values = row
    cells = "".join(f'<{tag} class="n">{value}</{tag}>' for value in values)
    return f"<{tag}>{subject}</{tag}>{cells}"
