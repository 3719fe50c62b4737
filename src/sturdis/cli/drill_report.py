"""Format the text output of `sturdis drill report`."""

from collections.abc import Iterable, Iterator

from sturdis.cli.shared import screen
from sturdis.drill.report import (
    AffectedJob,
    DrillReport,
    aggregate_by_second,
    format_metric,
    format_timestamp,
    summarize_ledger,
)
from sturdis.model.report import Verdict

SPARKLINE_CHARS = " ▁▂▃▄▅▆▇█"

MAX_SPARKLINE_WIDTH = 60
"""Maximum number of bars in a sparkline. Each covers a second or more."""

_VERDICT_STYLES = {
    Verdict.PASS: ("passed", "green"),
    Verdict.FAIL: ("failed", "red"),
    Verdict.UNKNOWN: ("was inconclusive", "yellow"),
}


def format_report_lines(report: DrillReport) -> list[str]:
    """Return the report as text."""
    run = report.run
    result, color = _VERDICT_STYLES[run.verdict]
    metrics = (
        f"{name} {format_metric(value)}" for name, value in run.figures.items() if value != 0
    )
    facts = (
        ("Expected", " ".join(run.hypothesis.split())),
        ("Started", format_timestamp(run.began)),
        ("Versions", ", ".join(run.version_labels)),
        ("Options", f"target {run.choices.target}, seed {run.seed}, rounds {run.rounds}"),
        *(summarize_ledger(report.account, report.timing) if report.account else ()),
        ("Figures", ", ".join(metrics)),
        ("Files", report.folder),
    )
    return screen.join_sections(
        screen.join_lines(
            screen.format_headline(f"Drill {run.drill} {result}", color),
            screen.format_bullets(
                f"{reason.verdict.value}: {reason.what}" for reason in run.reasons
            ),
        ),
        screen.format_fields(facts),
        _format_phases(report),
        screen.join_lines(*_render_sparklines(report)),
        _format_jobs_table("Lost or unprocessed jobs", "acknowledged", report.lost),
        _format_jobs_table("Duplicated jobs", "first started", report.doubled),
        screen.format_suggestion("To repeat this run:", run.command),
    ).split("\n")


def _format_phases(report: DrillReport) -> str:
    rows = (
        (
            f"{(phase.at - report.origin) / 1000:.2f}s",
            phase.part.value,
            str(phase.round or ""),
            f"{phase.until - phase.at}ms",
        )
        for phase in report.phases
    )
    headers = ("start", "phase", "round", "duration")
    return screen.format_table(headers, rows, right=("start", "round", "duration"))


def _render_sparklines(report: DrillReport) -> Iterator[str]:
    """Yield sparklines of acknowledged and processed jobs, at least one second per bar."""
    if report.account is None:
        return
    seconds = aggregate_by_second(report)
    seconds_per_bar = -(-len(seconds) // MAX_SPARKLINE_WIDTH) or 1
    length = seconds_per_bar * max(1000, report.step) // 1000
    for name, title in (("acknowledged", "Jobs acknowledged"), ("done", "Jobs processed")):
        counts = [getattr(second, name) for second in seconds]
        sums = [
            sum(counts[first : first + seconds_per_bar])
            for first in range(0, len(counts), seconds_per_bar)
        ]
        peak = max(sums, default=0)
        yield f"{title} ({length}s per bar, peak {peak:,})"
        yield screen.INDENT + "".join(
            SPARKLINE_CHARS[_compute_bar_height(count, peak)] for count in sums
        )


def _compute_bar_height(count: int, peak: int) -> int:
    return 0 if not count else max(1, count * (len(SPARKLINE_CHARS) - 1) // peak)


def _format_jobs_table(title: str, time_header: str, jobs: Iterable[AffectedJob]) -> str:
    rows = ((job.uuid, format_timestamp(job.at), job.what) for job in jobs)
    table = screen.format_table(("job", time_header, "details"), rows)
    return table and screen.join_lines(screen.format_headline(title), table)
