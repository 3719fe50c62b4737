"""Format the text output of `sturdis drill report`."""

from collections.abc import Iterable, Iterator

from sturdis.cli.shared import screen
from sturdis.drill.report import NotedJob, Report, account_fields, at, figure, per_second
from sturdis.model.report import Verdict

BARS = " ▁▂▃▄▅▆▇█"

WIDTH = 60
"""Maximum number of bars in a sparkline. Each covers a second or more."""

_RESULTS = {
    Verdict.PASS: ("passed", "green"),
    Verdict.FAIL: ("failed", "red"),
    Verdict.UNKNOWN: ("was inconclusive", "yellow"),
}


def lines(report: Report) -> list[str]:
    """Return the report as text."""
    run = report.run
    result, color = _RESULTS[run.verdict]
    metrics = (f"{name} {figure(value)}" for name, value in run.figures.items() if value != 0)
    facts = (
        ("Expected", " ".join(run.hypothesis.split())),
        ("Started", at(run.began)),
        ("Versions", ", ".join(run.version_labels)),
        ("Options", f"target {run.choices.target}, seed {run.seed}, rounds {run.rounds}"),
        *(account_fields(report.account, report.timing) if report.account else ()),
        ("Figures", ", ".join(metrics)),
        ("Files", report.folder),
    )
    return screen.sections(
        screen.lines(
            screen.headline(f"Drill {run.drill} {result}", color),
            screen.bullets(f"{reason.verdict.value}: {reason.what}" for reason in run.reasons),
        ),
        screen.fields(facts),
        _phases(report),
        screen.lines(*_sparklines(report)),
        _jobs("Lost or unprocessed jobs", "acknowledged", report.lost),
        _jobs("Duplicated jobs", "first started", report.doubled),
        screen.suggestion("To repeat this run:", run.command),
    ).split("\n")


def _phases(report: Report) -> str:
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
    return screen.table(headers, rows, right=("start", "round", "duration"))


def _sparklines(report: Report) -> Iterator[str]:
    """Yield sparklines of acknowledged and processed jobs, at least one second per bar."""
    if report.account is None:
        return
    seconds = per_second(report)
    seconds_per_bar = -(-len(seconds) // WIDTH) or 1
    length = seconds_per_bar * max(1000, report.step) // 1000
    for name, title in (("acknowledged", "Jobs acknowledged"), ("done", "Jobs processed")):
        counts = [getattr(second, name) for second in seconds]
        sums = [
            sum(counts[first : first + seconds_per_bar])
            for first in range(0, len(counts), seconds_per_bar)
        ]
        peak = max(sums, default=0)
        yield f"{title} ({length}s per bar, peak {peak:,})"
        yield screen.INDENT + "".join(BARS[_height(count, peak)] for count in sums)


def _height(count: int, peak: int) -> int:
    return 0 if not count else max(1, count * (len(BARS) - 1) // peak)


def _jobs(title: str, time_header: str, jobs: Iterable[NotedJob]) -> str:
    rows = ((job.uuid, at(job.at), job.what) for job in jobs)
    table = screen.table(("job", time_header, "details"), rows)
    return table and screen.lines(screen.headline(title), table)
