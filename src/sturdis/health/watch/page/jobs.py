"""Renders the dashboard's job name and scheduler tables, with problems listed first."""

from collections.abc import Iterator, Mapping, Sequence

from sturdis.health.watch.activity import UNNAMED, JobStats, QueueActivity, SchedulerStats
from sturdis.health.watch.page.markup import UNKNOWN_HTML, QueueLink, render_key_attribute
from sturdis.text.iso_times import format_utc
from sturdis.text.pages import escape_text
from sturdis.text.units import format_duration, truncate

MAX_OVERDUE_SECONDS = 60
"""Grace period before a scheduled run is marked as overdue."""


def render_job_names(
    activity: Mapping[str, QueueActivity], link: QueueLink, max_rows: int | None
) -> list[str]:
    """Render the job name table, or return an empty list if no jobs were counted."""
    entries = [
        (queue, name, jobs)
        for queue, counts in activity.items()
        for name, jobs in counts.names.items()
    ]
    entries.sort(key=lambda entry: (not entry[2].is_failing, -entry[2].completed - entry[2].failed))
    rows = []
    for queue, name, jobs in entries[:max_rows]:
        title = "(unknown name)" if name == UNNAMED else truncate(name)
        cells = _render_common_cells(title, link(queue), "failing" if jobs.is_failing else "", jobs)
        rows.append((*cells, _render_duration(jobs.wait), _render_duration(jobs.duration)))
    return [
        *_render_table(
            ("Job name", "Completed", "Failed", "Usual wait", "Usual duration"), rows, len(entries)
        )
    ]


def render_schedulers(
    activity: Mapping[str, QueueActivity], link: QueueLink, max_rows: int | None, now: float
) -> list[str]:
    """Render the scheduler table, or return an empty list if there are no schedulers."""
    entries = [(queue, entry) for queue, counts in activity.items() for entry in counts.schedulers]
    entries.sort(
        key=lambda entry: (not _get_scheduler_status(entry[1], now), entry[1].next_run or 0)
    )
    rows = []
    for queue, scheduler in entries[:max_rows]:
        cells = _render_common_cells(
            scheduler.title, link(queue), _get_scheduler_status(scheduler, now), scheduler.jobs
        )
        last_run = (
            _render_relative_time(scheduler.last_run, now) if scheduler.last_run else UNKNOWN_HTML
        )
        next_run = _render_relative_time(scheduler.next_run, now) if scheduler.next_run else "none"
        if scheduler.next_run and 0 <= now - scheduler.next_run <= MAX_OVERDUE_SECONDS:
            next_run = "now"
        rows.append((*cells, last_run, next_run))
    return [
        *_render_table(
            ("Scheduler", "Completed", "Failed", "Last run", "Next run"), rows, len(entries)
        )
    ]


def _get_scheduler_status(scheduler: SchedulerStats, now: float) -> str:
    if scheduler.next_run is None:
        return "deleted"
    if scheduler.jobs.is_failing:
        return "failing"
    return "late" if now - scheduler.next_run > MAX_OVERDUE_SECONDS else ""


def _render_common_cells(
    title: str, queue: str, status: str, jobs: JobStats
) -> tuple[str, str, str]:
    tag = f' <span class="tag serious">{status}</span>' if status else ""
    return (
        f"{escape_text(title)}{tag} <small>{queue}</small>",
        f"{jobs.completed:,}",
        f"{jobs.failed:,}",
    )


def _render_duration(seconds: float | None) -> str:
    if seconds is None:
        return UNKNOWN_HTML
    return f"{1000 * max(0, seconds):.0f}ms" if seconds < 1 else format_duration(seconds)


def _render_relative_time(timestamp: float, now: float) -> str:
    distance = format_duration(abs(now - timestamp))
    relative = f"in {distance}" if timestamp > now else f"{distance} ago"
    try:
        return f'<span title="{format_utc(timestamp)} UTC">{relative}</span>'
    except (ValueError, OverflowError, OSError):  # a scheduler can be due after the year 9999
        return relative


def _render_table(head: Sequence[str], rows: Sequence[Sequence[str]], total: int) -> Iterator[str]:
    if not rows:
        return
    yield (
        '<div class="scroll"><table '
        f'class="jobs"><thead><tr>{_render_cells("th", head)}</tr></thead>'
    )
    yield "<tbody>"
    yield from (
        f"<tr {render_key_attribute(head[0], row[0])}>{_render_cells('td', row)}</tr>"
        for row in rows
    )
    yield "</tbody></table></div>"
    if total > len(rows):
        yield f'<p class="dim">{total - len(rows):,} more: open a queue to see its full list.</p>'


def _render_cells(tag: str, row: Sequence[str]) -> str:
    subject, *values = row
    cells = "".join(f'<{tag} class="n">{value}</{tag}>' for value in values)
    return f"<{tag}>{subject}</{tag}>{cells}"
