"""Responsive charts with a shared time axis. Text size and line width stay fixed."""

from collections.abc import Callable, Iterable, Mapping, Sequence
from datetime import UTC, datetime
from itertools import pairwise
from typing import NamedTuple

from sturdis.health.watch.history import DAY, HOUR, RESOLUTION_BY_SPAN, WEEK
from sturdis.health.watch.page.scales import COUNT_SCALE, AxisScale
from sturdis.text import pages
from sturdis.text.iso_times import format_utc

VIEWBOX_WIDTH = 1000
"""The width of the time axis in SVG units."""

TICK_SECONDS_BY_SPAN = {HOUR: 900, DAY: 6 * HOUR, WEEK: DAY}
"""Tick interval in seconds for each time span."""

# Heights in pixels of a timeline lane and the bar inside it.
LANE_HEIGHT = 10
BAR_HEIGHT = 5

Points = Sequence[tuple[float, float | None]]
"""(time, value) pairs. Each value applies until the next point, and None indicates missing data."""


class TimelineMark(NamedTuple):
    """A finding, an event or a restorable range on the time axis."""

    kind: str
    """The mark's CSS classes."""
    begin: float
    end: float
    what: str
    queue_label: str = ""
    lane: str = ""
    """The label of the mark's row in the timeline, if it is not `what`."""


class TimeAxis(NamedTuple):
    """The time range shared by all charts on a page."""

    now: float
    span: int
    every: float
    """Seconds between checks."""

    def to_x(self, at: float) -> float:
        """Convert a timestamp to an x coordinate."""
        return min(
            max(round(VIEWBOX_WIDTH - VIEWBOX_WIDTH * (self.now - at) / self.span), 0),
            VIEWBOX_WIDTH,
        )

    @property
    def ticks(self) -> range:
        """The timestamps of the axis labels."""
        step = TICK_SECONDS_BY_SPAN[self.span]
        return range(int((self.now - self.span) // step + 1) * step, int(self.now), step)


def render_chart(
    axis: TimeAxis,
    points: Points,
    marks: Sequence[TimelineMark],
    label: str,
    height: int,
    *,
    limit: Points = (),
    scale: AxisScale = COUNT_SCALE,
) -> str:
    """Render a chart with labeled axes, shading any gaps and marks."""
    ticks = scale.compute_ticks(max((value or 0 for _at, value in (*points, *limit)), default=0))
    top = max(ticks)

    def y(value: float) -> float:
        # Rounding to half pixels keeps the SVG small.
        return height - 1 - round(2 * (height - 4) * value / top) / 2

    steps = _build_segments(axis, points, y)
    gaps = ((left, right) for left, right, value in steps if value is None)
    shapes = [
        pages.svg_band(kind="gap", left=left, right=right, top=0, height=height, title="no data")
        for left, right in gaps
    ]
    shapes += pages.svg_step_line("limit", _build_segments(axis, limit, y))
    shapes += pages.svg_step_line("value", steps, height)
    shapes += _render_bands(axis, marks, kind="", top=0, height=height)
    value_axis = "".join(
        f'<line class="grid" x2="100%" y1="{y(value):g}" y2="{y(value):g}"/>'
        f'<text x="-6" y="{y(value) + 4:g}" text-anchor="end">{caption}</text>'
        for value, caption in ticks.items()
    )
    plot = _render_svg(label, height, value_axis + _render_plot_area(axis, height, shapes))
    return f'<div class="plot">{plot}{render_time_labels(axis)}</div>'


def _build_segments(
    axis: TimeAxis, points: Points, y: Callable[[float], float]
) -> list[pages.ChartStep]:
    """Convert points into horizontal segments, merging neighbours of equal height."""
    if not points:
        return []
    last_end = points[-1][0] + RESOLUTION_BY_SPAN[axis.span]
    if axis.now - last_end > 1.5 * axis.every:  # the most recent checks are missing
        points = [*points, (last_end, None)]
    if points[0][0] - (axis.now - axis.span) > RESOLUTION_BY_SPAN[axis.span] + 1.5 * axis.every:
        points = [(axis.now - axis.span, None), *points]  # a blank would be read as zero
    steps: list[pages.ChartStep] = []
    # The newest point gets a minimum width, so that it stays visible.
    edges = [
        *(min(axis.to_x(timestamp), VIEWBOX_WIDTH - 2) for timestamp, _value in points),
        VIEWBOX_WIDTH,
    ]
    for (_at, value), (left, right) in zip(points, pairwise(edges), strict=True):
        height = None if value is None else y(value)
        is_joined = steps and steps[-1][2] == height
        steps.append((steps.pop()[0] if is_joined else left, right, height))
    return steps


def render_timeline(axis: TimeAxis, lanes: Mapping[str, Sequence[TimelineMark]]) -> str:
    """Render a timeline with a labeled lane for each kind of mark."""
    rows = []
    for name, marks in lanes.items():
        track = pages.svg_band(
            kind="track", left=0, right=VIEWBOX_WIDTH, top=1, height=BAR_HEIGHT, title=name
        )
        bands = _render_bands(axis, marks, kind=" lane", top=1, height=BAR_HEIGHT)
        bar = _render_svg(name, LANE_HEIGHT, _render_plot_area(axis, LANE_HEIGHT, (track, *bands)))
        # The label is HTML, because SVG text does not wrap.
        rows.append(f'<p class="name">{pages.escape_text(name)}</p>{bar}')
    return f"<div>{''.join(rows)}{render_time_labels(axis)}</div>"


def render_time_labels(axis: TimeAxis) -> str:
    time_format = "%a" if axis.span == WEEK else "%H:%M"
    texts = (
        f'<text x="{100 * axis.to_x(timestamp) / VIEWBOX_WIDTH:g}%" y="13" '
        f'text-anchor="middle">{datetime.fromtimestamp(timestamp, UTC):{time_format}}</text>'
        for timestamp in axis.ticks
        if 0.05 * VIEWBOX_WIDTH
        < axis.to_x(timestamp)
        < 0.95 * VIEWBOX_WIDTH  # the others would be cut off
    )
    return _render_svg("Time in UTC", 18, "".join(texts))


def _render_bands(
    axis: TimeAxis, marks: Sequence[TimelineMark], kind: str, top: int, height: int
) -> Iterable[str]:
    """Yield an SVG rectangle for each mark, skipping duplicates at the same position."""
    by_position = {
        (min(axis.to_x(mark.begin), VIEWBOX_WIDTH - 2), axis.to_x(mark.end), mark.kind): mark
        for mark in marks
    }
    for (left, right, _kind), mark in by_position.items():
        times = " to ".join(dict.fromkeys((format_utc(mark.begin), format_utc(mark.end))))
        title = ": ".join(filter(None, (mark.queue_label, mark.what, times)))
        yield pages.svg_band(
            kind=mark.kind + kind, left=left, right=right, top=top, height=height, title=title
        )


def _render_plot_area(axis: TimeAxis, height: int, shapes: Iterable[str]) -> str:
    box = f'viewBox="0 0 {VIEWBOX_WIDTH} {height}" preserveAspectRatio="none"'
    ticks = map(axis.to_x, axis.ticks)
    grid = (f'<line class="grid" x1="{x}" x2="{x}" y2="{height}"/>' for x in ticks)
    base = f'<line class="axis" x2="{VIEWBOX_WIDTH}" y1="{height - 0.5}" y2="{height - 0.5}"/>'
    return "".join((f"<svg {box}>", *grid, base, *shapes, "</svg>"))


def _render_svg(label: str, height: int, inner: str) -> str:
    return (
        f'<svg height="{height}" role="img" aria-label="{pages.escape_text(label)}">{inner}</svg>'
    )
