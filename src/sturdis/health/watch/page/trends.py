"""Renders the dashboard's incident timeline and its memory and queue charts."""

from collections.abc import Callable, Iterator, Sequence
from typing import NamedTuple

from sturdis.health.doctor.diagnosis import Diagnosis
from sturdis.health.watch.alerting import events, outages
from sturdis.health.watch.alerting.loss_endings import RESTART_EVENT_IDS
from sturdis.health.watch.history import HistoryDatabase, RoundMetrics
from sturdis.health.watch.notices import is_problem
from sturdis.health.watch.page import charts, markup, scales
from sturdis.health.watch.page.charts import TimeAxis, TimelineMark
from sturdis.health.watch.page.queues import format_memory_usage
from sturdis.health.watch.view import WatchView
from sturdis.text.units import format_duration, human_bytes

MAX_LANES = 8

CHART_HEIGHT = 90
"""The height of a chart in pixels, without its time labels."""


class _Series(NamedTuple):
    label: str
    read: Callable[[RoundMetrics], float | None]
    scale: scales.AxisScale
    format: Callable[[float], str] = markup.format_number


_SERIES = (
    _Series("waiting", lambda figures: figures.waiting, scales.COUNT_SCALE),
    _Series("oldest", lambda figures: figures.oldest, scales.DURATION_SCALE, format_duration),
    _Series("completed/min", lambda figures: figures.throughput, scales.RATE_SCALE),
    _Series("failed/min", lambda figures: figures.failures_per_minute, scales.RATE_SCALE),
    _Series("workers", lambda figures: figures.workers, scales.COUNT_SCALE),
)


_EVENT_LANES = {
    **dict.fromkeys(RESTART_EVENT_IDS, "restarts and failovers"),
    events.FLUSHED_ID: "flushes",
    events.JOBS_LOST_ID: "lost jobs",
    outages.UNCHECKED_PERIOD_ID: "periods without checks",
}
"""The titles of these events include counts, so each event would get its own lane."""


def build_mark(finding: Diagnosis, end: float, *, is_event: bool = False) -> TimelineMark | None:
    """Build the chart mark for an event or problem. Return None for configuration warnings."""
    if is_event:
        return TimelineMark(
            kind=f"{finding.severity.value} event",
            lane=_EVENT_LANES.get(finding.id, ""),
            begin=end,
            end=end,
            what=finding.what,
            queue_label=finding.queue_label,
        )
    if is_problem(finding) and finding.since:
        return TimelineMark(
            kind=finding.severity.value,
            begin=finding.since,
            end=end,
            what=finding.what,
            queue_label=finding.queue_label,
        )
    return None


class TrendCharts(NamedTuple):
    """Draws charts that share a time axis. Each method returns or yields HTML."""

    view: WatchView
    axis: TimeAxis
    marks: Sequence[TimelineMark]

    def render_timeline(self) -> str:
        """Render the incident and backup lanes, or return an empty string if there are none."""
        lanes = self._build_incident_lanes() | self._build_backup_lane()
        if not lanes:
            return ""
        return _render_figure("Timeline", "", "", charts.render_timeline(self.axis, lanes))

    def _build_incident_lanes(self) -> dict[str, list[TimelineMark]]:
        groups: dict[str, list[TimelineMark]] = {}
        for mark in sorted(self.marks, key=lambda mark: -mark.end):
            lane = mark.lane or mark.what
            is_named = lane in groups or len(groups) < MAX_LANES
            groups.setdefault(lane if is_named else "others", []).append(mark)
        lanes = {}
        for what, group in groups.items():
            first, *others = {mark.queue_label for mark in group}
            queue_label = f"{len(others) + 1:,} queues" if others else first
            lanes[f"{queue_label}: {what}" if queue_label else what] = group
        return lanes

    def _build_backup_lane(self) -> dict[str, list[TimelineMark]]:
        if not (backup := self.view.archive):
            return {}
        ranges = [
            TimelineMark("well", chain.begin_ms / 1000, chain.end_ms / 1000, "restorable")
            for chain in backup.chains
            if not chain.problems and chain.end_ms / 1000 > self.axis.now - self.axis.span
        ]
        age = format_duration(self.axis.now - backup.at)
        return {f"Restorable from the backup (checked {age} ago)": ranges} if ranges else {}

    def render_memory(self, history: HistoryDatabase) -> str:
        """Render a chart of memory usage and the memory limit."""
        points = history.get_memory_series(self.axis.span, self.axis.now)
        used = [(timestamp, point.used if point else None) for timestamp, point in points]
        limits = [
            (timestamp, point.limit or None if point else None) for timestamp, point in points
        ]
        marks = [mark for mark in self.marks if not mark.queue_label]
        chart = charts.render_chart(
            self.axis,
            points=used,
            marks=marks,
            label="Memory and its limit",
            height=CHART_HEIGHT,
            limit=limits,
            scale=scales.BYTES_SCALE,
        )
        if memory := self.view.memory:
            return _render_figure(
                human_bytes(memory.used), "memory", format_memory_usage(memory), chart
            )
        return _render_figure(markup.UNKNOWN_HTML, "memory", "", chart)

    def queue(self, history: HistoryDatabase, name: str) -> Iterator[str]:
        """Yield the HTML for a queue's charts."""
        samples = history.queue(name, self.axis.span, self.axis.now)
        if not samples:
            yield '<p class="dim">No data for this period.</p>'
            return
        current = self.view.queues.get(name)
        marks = [mark for mark in self.marks if mark.queue_label in ("", name)]
        yield '<div class="charts">'
        for series in _SERIES:
            value = series.read(current) if current else None
            value_text = markup.UNKNOWN_HTML if value is None else series.format(value)
            points = [
                (timestamp, series.read(point) if point else None) for timestamp, point in samples
            ]
            peak = max(point or 0 for _at, point in points)
            was_higher = peak > (value or 0) and series.format(peak) != value_text
            note = f"max {series.format(peak)}" if was_higher else ""
            title = f"{name}: {series.label}"
            chart = charts.render_chart(
                self.axis, points, marks, label=title, height=CHART_HEIGHT, scale=series.scale
            )
            yield _render_figure(value_text, series.label, note, chart)
        yield "</div>"


def _render_figure(value: str, label: str, note: str, chart: str) -> str:
    caption = f"<span><b>{value}</b> {label}</span>\n<small>{note}</small>"
    return f"<figure><figcaption>{caption}</figcaption>{chart}</figure>"
