"""Render a drill report as a self-contained, script-free HTML page with an SVG timeline.

The page is also well-formed XML, so that a test can compare it with the ledger.
"""

from collections.abc import Callable, Iterable, Iterator, Sequence

from sturdis.drill import report
from sturdis.drill.events import PhaseName
from sturdis.drill.report import AffectedJob, DrillReport, format_metric, format_timestamp
from sturdis.text import pages

WIDTH = 1000
HEIGHT = 340
MARGIN_LEFT = 48
MARGIN_RIGHT = 18
# Vertical bounds of the throughput chart.
CHART_TOP = 30
CHART_BOTTOM = 220
ERRORS_TOP = 240
ERRORS_BOTTOM = 300

MAX_TICKS = 12
MAX_FAULT_LABELS = 12
"""Maximum number of fault labels that fit above the chart without overlapping."""

SVG_NAMESPACE = "http://www.w3.org/2000/svg"
"""SVG's XML namespace. It is only an identifier and is never fetched."""

SVG_STYLE = """
.phase-steady, .phase-load { fill: var(--line); opacity: .25; }
.phase-fault { fill: var(--bad); opacity: .45; }
.phase-observe { fill: var(--bad); opacity: .22; }
.phase-undo { fill: var(--doubt); opacity: .35; }
.phase-recovery { fill: var(--two); opacity: .18; }
.phase-settle, .phase-survey { fill: var(--one); opacity: .1; }
.acknowledged { fill: none; stroke: var(--one); stroke-width: 1.6; }
.done { fill: none; stroke: var(--two); stroke-width: 1.6; }
.refused { fill: var(--bad); } .in-doubt { fill: var(--doubt); }
"""

SHADED_PHASES = (
    PhaseName.LOAD,
    PhaseName.FAULT,
    PhaseName.OBSERVE,
    PhaseName.UNDO,
    PhaseName.RECOVERY,
    PhaseName.SETTLE,
)

LEGEND = (
    ("stroke: var(--one)", "added/s"),
    ("stroke: var(--two)", "done/s"),
    ("stroke: var(--bad)", "refused"),
    ("stroke: var(--doubt)", "in doubt"),
)


def render_timeline(found: DrillReport) -> str:
    """Render the timeline as SVG. Each phase shows its name on hover."""
    span = max(len(found.buckets) * found.step, 1)

    def scale_x(moment: float) -> float:
        return pages.axis_coordinate(moment / span, MARGIN_LEFT, WIDTH - MARGIN_RIGHT)

    label = "Throughput, errors and phases over time"
    parts = [
        (
            f'<svg xmlns="{SVG_NAMESPACE}" viewBox="0 0 {WIDTH} {HEIGHT}" role="img" '
            f'aria-label="{label}">'
        ),
        *_render_phases(found, scale_x),
        *_render_curves(found, scale_x),
        *_render_errors(found, scale_x),
        *_render_axis(span, scale_x),
        *_render_legend(),
        "</svg>",
    ]
    return "\n".join(parts)


TimeScale = Callable[[float], float]


def _render_phases(drill_report: DrillReport, scale_x: TimeScale) -> Iterator[str]:
    for phase in drill_report.phases:
        left = scale_x(phase.at - drill_report.origin)
        right = scale_x(phase.until - drill_report.origin)
        number = f" {phase.round}" if phase.round else ""
        title = f"{phase.part.value}{number}: {phase.until - phase.at}ms"
        yield pages.svg_band(
            kind=f"phase-{phase.part.value}",
            left=left,
            right=right,
            top=CHART_TOP,
            height=ERRORS_BOTTOM - CHART_TOP,
            title=title,
        )
        if phase.part is PhaseName.FAULT and drill_report.run.rounds <= MAX_FAULT_LABELS:
            yield f'<text x="{left}" y="{CHART_TOP - 4}">fault{number}</text>'


def _render_curves(drill_report: DrillReport, scale_x: TimeScale) -> Iterator[str]:
    buckets = drill_report.buckets
    step = drill_report.step
    peak = max((max(bucket.acknowledged, bucket.done) for bucket in buckets), default=0)
    if not peak:
        return
    for name in ("acknowledged", "done"):
        steps = [
            (
                scale_x(bucket.at),
                scale_x(bucket.at + step),
                pages.axis_coordinate(getattr(bucket, name) / peak, CHART_BOTTOM, CHART_TOP),
            )
            for bucket in buckets
        ]
        yield from pages.svg_step_line(name, steps)
    yield f'<text x="2" y="{CHART_TOP + 10}">{peak * 1000 // step}/s</text>'
    yield f'<text x="2" y="{CHART_BOTTOM}">0/s</text>'


def _render_errors(drill_report: DrillReport, scale_x: TimeScale) -> Iterator[str]:
    buckets = drill_report.buckets
    step = drill_report.step
    peak = max((bucket.refused + bucket.in_doubt for bucket in buckets), default=0)
    yield f'<text x="2" y="{ERRORS_BOTTOM}">errors</text>'
    if not peak:
        return
    for bucket in buckets:
        floor = float(ERRORS_BOTTOM)
        for name, count in (("refused", bucket.refused), ("in-doubt", bucket.in_doubt)):
            height = round((ERRORS_BOTTOM - ERRORS_TOP) * count / peak, 2)
            if not count:
                continue
            floor = round(floor - height, 2)
            title = f"{count} {name.replace('-', ' ')}"
            yield pages.svg_band(
                kind=name,
                left=scale_x(bucket.at),
                right=scale_x(bucket.at + step),
                top=floor,
                height=height,
                title=title,
            )
    yield f'<text x="2" y="{ERRORS_TOP + 8}">{peak}</text>'


def _render_axis(span: int, scale_x: TimeScale) -> Iterator[str]:
    for height in (CHART_BOTTOM, ERRORS_BOTTOM):
        yield (
            f'<line class="axis" x1="{MARGIN_LEFT}" y1="{height}" '
            f'x2="{WIDTH - MARGIN_RIGHT}" y2="{height}"/>'
        )
    seconds = span / 1000
    steps = (1, 2, 5, 10, 20, 30, 60, 120, 300, 600, 1800, 3600)
    step = next((candidate for candidate in steps if seconds / candidate <= MAX_TICKS), 7200)
    for second in range(0, int(seconds) + 1, step):
        position = f'x="{scale_x(second * 1000)}" y="{ERRORS_BOTTOM + 14}" text-anchor="middle"'
        yield f"<text {position}>{second}s</text>"


def _render_legend() -> Iterator[str]:
    y = HEIGHT - 10
    for index, (style, label) in enumerate(LEGEND):
        left = MARGIN_LEFT + index * 88
        line = f'x1="{left}" y1="{y - 4}" x2="{left + 18}" y2="{y - 4}"'
        yield f'<line style="{style}; stroke-width: 3" {line}/>'
        yield f'<text x="{left + 24}" y="{y}">{label}</text>'
    for index, part in enumerate(SHADED_PHASES):
        left = MARGIN_LEFT + len(LEGEND) * 88 + index * 86
        box = f'x="{left}" y="{y - 9}" width="14" height="10"'
        yield f'<rect class="phase-{part.value}" {box}/>'
        yield f'<text x="{left + 20}" y="{y}">{part.value}</text>'


STYLE = pages.STYLE + SVG_STYLE


def render_page(found: DrillReport) -> str:
    """Return the report as an HTML file."""
    title = f"{found.run.drill}: {found.run.verdict.value}"
    return pages.render_page(title, STYLE, _render_body(found))


def _render_body(drill_report: DrillReport) -> Iterator[str]:
    run = drill_report.run
    verdict = run.verdict.value
    yield f'<h1>{pages.escape_text(run.drill)}: <span class="{verdict}">{verdict}</span></h1>'
    yield f"<p>Expected: {pages.escape_text(' '.join(run.hypothesis.split()))}</p>"
    yield "<ul>"
    for reason in run.reasons:
        label = reason.verdict.value
        yield f'<li><b class="{label}">{label}</b> {pages.escape_text(reason.what)}</li>'
    yield "</ul>"
    yield from _render_run_details(drill_report)
    if drill_report.phases:
        yield "<h2>Timeline</h2>"
        yield f'<div class="scroll">{render_timeline(drill_report)}</div>'
    if drill_report.account:
        yield "<h2>Jobs</h2>"
        lines = report.format_ledger(drill_report.account, drill_report.timing)
        yield f"<pre>{pages.escape_text(chr(10).join(lines))}</pre>"
    yield from _render_jobs("Lost or unprocessed jobs", "lost", drill_report.lost)
    yield from _render_jobs("Duplicated jobs", "doubled", drill_report.doubled)
    yield from _render_metrics(drill_report)


def _render_run_details(drill_report: DrillReport) -> Iterator[str]:
    run = drill_report.run
    rows = (
        ("began", format_timestamp(run.began)),
        ("took", f"{(run.ended - run.began) / 1000:.1f}s"),
        ("server, client", ", ".join(run.version_labels) or "unknown"),
        ("target", run.choices.target),
        ("fault", run.fault),
        ("undone by", run.undo),
        ("seed, rounds", f"{run.seed}, {run.rounds}"),
        ("log", drill_report.folder),
    )
    yield pages.key_value_table(rows)
    yield f"<p>Run it again: <code>{pages.escape_text(run.command)}</code></p>"


def _render_jobs(title: str, table_id: str, jobs: Sequence[AffectedJob]) -> Iterator[str]:
    yield f"<h2>{title}: {len(jobs)}</h2>"
    if jobs:
        rows = ((job.uuid, format_timestamp(job.at), job.what) for job in jobs)
        yield from _render_table(table_id, ("job", "when", "what"), rows)


def _render_metrics(drill_report: DrillReport) -> Iterator[str]:
    metrics = ((name, format_metric(value)) for name, value in drill_report.run.figures.items())
    yield "<h2>Figures</h2>"
    yield from _render_table("figures", ("figure", "value"), metrics)
    if drill_report.account is None:
        return
    yield "<details><summary>Timeline data</summary>"
    names = tuple(report.BUCKET_FIELDS.values())
    seconds = (
        (f"{bucket.at / 1000:.1f}", *(str(getattr(bucket, name)) for name in names))
        for bucket in report.aggregate_by_second(drill_report)
    )
    yield from _render_table(
        "seconds", ("second", *(name.replace("_", " ") for name in names)), seconds
    )
    yield "</details>"


def _render_table(
    table_id: str, head: Sequence[str], rows: Iterable[Sequence[str]]
) -> Iterator[str]:
    yield f'<div class="scroll"><table id="{table_id}"><thead><tr>'
    yield "".join(f"<th>{pages.escape_text(cell)}</th>" for cell in head)
    yield "</tr></thead><tbody>"
    for row in rows:
        yield "<tr>" + "".join(_render_cell(cell) for cell in row) + "</tr>"
    yield "</tbody></table></div>"


def _render_cell(cell: str) -> str:
    is_number = cell.replace(".", "", 1).isdigit()
    return f'<td class="n">{cell}</td>' if is_number else f"<td>{pages.escape_text(cell)}</td>"
