"""Render a drill report as a self-contained, script-free HTML page with an SVG timeline.

The page is also well-formed XML, so that a test can compare it with the ledger.
"""

from collections.abc import Callable, Iterable, Iterator, Sequence

from sturdis.drill import report
from sturdis.drill.events import PhaseName
from sturdis.drill.report import NotedJob, Report, at, figure
from sturdis.text import pages

WIDTH, HEIGHT = 1000, 340
LEFT, RIGHT = 48, 18
TOP, FLOOR = 30, 220
"""The y coordinates between which throughput is drawn."""
ERRORS_TOP, ERRORS_FLOOR = 240, 300

MOST_TICKS = 12
MOST_NAMED = 12
"""Maximum number of faults that are labelled above the curve; more would overlap."""

NAMESPACE = "http://www.w3.org/2000/svg"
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

SHADED = (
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


def timeline(found: Report) -> str:
    """Render the timeline as SVG. Each phase shows its name on hover."""
    span = max(len(found.buckets) * found.step, 1)

    def scale_x(moment: float) -> float:
        return pages.scaled(moment / span, LEFT, WIDTH - RIGHT)

    label = "Throughput, errors and phases over time"
    parts = [
        f'<svg xmlns="{NAMESPACE}" viewBox="0 0 {WIDTH} {HEIGHT}" role="img" aria-label="{label}">',
        *_phases(found, scale_x),
        *_curves(found, scale_x),
        *_errors(found, scale_x),
        *_axis(span, scale_x),
        *_legend(),
        "</svg>",
    ]
    return "\n".join(parts)


X = Callable[[float], float]


def _phases(drill_report: Report, scale_x: X) -> Iterator[str]:
    for phase in drill_report.phases:
        left, right = (
            scale_x(phase.at - drill_report.origin),
            scale_x(phase.until - drill_report.origin),
        )
        number = f" {phase.round}" if phase.round else ""
        title = f"{phase.part.value}{number}: {phase.until - phase.at}ms"
        yield pages.band(
            kind=f"phase-{phase.part.value}",
            left=left,
            right=right,
            top=TOP,
            height=ERRORS_FLOOR - TOP,
            title=title,
        )
        if phase.part is PhaseName.FAULT and drill_report.run.rounds <= MOST_NAMED:
            yield f'<text x="{left}" y="{TOP - 4}">fault{number}</text>'


def _curves(drill_report: Report, scale_x: X) -> Iterator[str]:
    buckets, step = drill_report.buckets, drill_report.step
    peak = max((max(bucket.acknowledged, bucket.done) for bucket in buckets), default=0)
    if not peak:
        return
    for name in ("acknowledged", "done"):
        steps = [
            (
                scale_x(bucket.at),
                scale_x(bucket.at + step),
                pages.scaled(getattr(bucket, name) / peak, FLOOR, TOP),
            )
            for bucket in buckets
        ]
        yield from pages.curve(name, steps)
    yield f'<text x="2" y="{TOP + 10}">{peak * 1000 // step}/s</text>'
    yield f'<text x="2" y="{FLOOR}">0/s</text>'


def _errors(drill_report: Report, scale_x: X) -> Iterator[str]:
    buckets, step = drill_report.buckets, drill_report.step
    peak = max((bucket.refused + bucket.in_doubt for bucket in buckets), default=0)
    yield f'<text x="2" y="{ERRORS_FLOOR}">errors</text>'
    if not peak:
        return
    for bucket in buckets:
        floor = float(ERRORS_FLOOR)
        for name, count in (("refused", bucket.refused), ("in-doubt", bucket.in_doubt)):
            height = round((ERRORS_FLOOR - ERRORS_TOP) * count / peak, 2)
            if not count:
                continue
            floor = round(floor - height, 2)
            title = f"{count} {name.replace('-', ' ')}"
            yield pages.band(
                kind=name,
                left=scale_x(bucket.at),
                right=scale_x(bucket.at + step),
                top=floor,
                height=height,
                title=title,
            )
    yield f'<text x="2" y="{ERRORS_TOP + 8}">{peak}</text>'


def _axis(span: int, scale_x: X) -> Iterator[str]:
    for height in (FLOOR, ERRORS_FLOOR):
        yield f'<line class="axis" x1="{LEFT}" y1="{height}" x2="{WIDTH - RIGHT}" y2="{height}"/>'
    seconds = span / 1000
    steps = (1, 2, 5, 10, 20, 30, 60, 120, 300, 600, 1800, 3600)
    step = next((candidate for candidate in steps if seconds / candidate <= MOST_TICKS), 7200)
    for second in range(0, int(seconds) + 1, step):
        position = f'x="{scale_x(second * 1000)}" y="{ERRORS_FLOOR + 14}" text-anchor="middle"'
        yield f"<text {position}>{second}s</text>"


def _legend() -> Iterator[str]:
    y = HEIGHT - 10
    for index, (style, label) in enumerate(LEGEND):
        left = LEFT + index * 88
        line = f'x1="{left}" y1="{y - 4}" x2="{left + 18}" y2="{y - 4}"'
        yield f'<line style="{style}; stroke-width: 3" {line}/>'
        yield f'<text x="{left + 24}" y="{y}">{label}</text>'
    for index, part in enumerate(SHADED):
        left = LEFT + len(LEGEND) * 88 + index * 86
        box = f'x="{left}" y="{y - 9}" width="14" height="10"'
        yield f'<rect class="phase-{part.value}" {box}/>'
        yield f'<text x="{left + 20}" y="{y}">{part.value}</text>'


STYLE = pages.STYLE + SVG_STYLE


def page(found: Report) -> str:
    """Return the report as an HTML file."""
    title = f"{found.run.drill}: {found.run.verdict.value}"
    return pages.document(title, STYLE, _body(found))


def _body(drill_report: Report) -> Iterator[str]:
    run = drill_report.run
    verdict = run.verdict.value
    yield f'<h1>{pages.text(run.drill)}: <span class="{verdict}">{verdict}</span></h1>'
    yield f"<p>Expected: {pages.text(' '.join(run.hypothesis.split()))}</p>"
    yield "<ul>"
    for reason in run.reasons:
        label = reason.verdict.value
        yield f'<li><b class="{label}">{label}</b> {pages.text(reason.what)}</li>'
    yield "</ul>"
    yield from _facts(drill_report)
    if drill_report.phases:
        yield "<h2>Timeline</h2>"
        yield f'<div class="scroll">{timeline(drill_report)}</div>'
    if drill_report.account:
        yield "<h2>Jobs</h2>"
        lines = report.account_lines(drill_report.account, drill_report.timing)
        yield f"<pre>{pages.text(chr(10).join(lines))}</pre>"
    yield from _jobs("Lost or unprocessed jobs", "lost", drill_report.lost)
    yield from _jobs("Duplicated jobs", "doubled", drill_report.doubled)
    yield from _numbers(drill_report)


def _facts(drill_report: Report) -> Iterator[str]:
    run = drill_report.run
    rows = (
        ("began", at(run.began)),
        ("took", f"{(run.ended - run.began) / 1000:.1f}s"),
        ("server, client", ", ".join(run.version_labels) or "unknown"),
        ("target", run.choices.target),
        ("fault", run.fault),
        ("undone by", run.undo),
        ("seed, rounds", f"{run.seed}, {run.rounds}"),
        ("log", drill_report.folder),
    )
    yield pages.facts(rows)
    yield f"<p>Run it again: <code>{pages.text(run.command)}</code></p>"


def _jobs(title: str, table_id: str, jobs: Sequence[NotedJob]) -> Iterator[str]:
    yield f"<h2>{title}: {len(jobs)}</h2>"
    if jobs:
        rows = ((job.uuid, at(job.at), job.what) for job in jobs)
        yield from _table(table_id, ("job", "when", "what"), rows)


def _numbers(drill_report: Report) -> Iterator[str]:
    metrics = ((name, figure(value)) for name, value in drill_report.run.figures.items())
    yield "<h2>Figures</h2>"
    yield from _table("figures", ("figure", "value"), metrics)
    if drill_report.account is None:
        return
    yield "<details><summary>Timeline data</summary>"
    names = tuple(report.COUNTED.values())
    seconds = (
        (f"{bucket.at / 1000:.1f}", *(str(getattr(bucket, name)) for name in names))
        for bucket in report.per_second(drill_report)
    )
    yield from _table("seconds", ("second", *(name.replace("_", " ") for name in names)), seconds)
    yield "</details>"


def _table(table_id: str, head: Sequence[str], rows: Iterable[Sequence[str]]) -> Iterator[str]:
    yield f'<div class="scroll"><table id="{table_id}"><thead><tr>'
    yield "".join(f"<th>{pages.text(cell)}</th>" for cell in head)
    yield "</tr></thead><tbody>"
    for row in rows:
        yield "<tr>" + "".join(_cell(cell) for cell in row) + "</tr>"
    yield "</tbody></table></div>"


def _cell(cell: str) -> str:
    is_number = cell.replace(".", "", 1).isdigit()
    return f'<td class="n">{cell}</td>' if is_number else f"<td>{pages.text(cell)}</td>"
