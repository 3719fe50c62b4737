"""Format the `sturdis verify` report: a headline, the problems and a summary line."""

from collections import Counter
from collections.abc import Iterator, Sequence

from sturdis.cli.shared import screen
from sturdis.health.verify.checks import CHECKS
from sturdis.health.verify.report import ServerReport
from sturdis.model.facts import NOT_TRIED
from sturdis.model.report import Finding, Severity, Verdict
from sturdis.text.units import counted, printable

_PROBLEMS = (Verdict.FAIL, Verdict.UNKNOWN, Verdict.WARN)
"""The verdicts that are always shown, worst first."""

_CRITICAL = frozenset(check.id for check in CHECKS if check.fail is Severity.CRITICAL)


def render(report: ServerReport, *, verbose: bool) -> str:
    """Format the report, including passed and inapplicable checks if `verbose` is set."""
    active = [finding for finding in report.findings if not finding.accepted]
    problems = sorted((finding for finding in active if finding.verdict in _PROBLEMS), key=_rank)
    others = [finding for finding in active if verbose and finding.verdict not in _PROBLEMS]
    return screen.sections(
        _answer(report, problems),
        *_problems(problems),
        screen.lines(*map(_ignored, report.accepted)),
        screen.lines(*map(_without_problem, others)),
        *_remarks(report),
        screen.paragraph(f"{report.target}: {_counts(active, len(report.accepted))}"),
    )


def _rank(finding: Finding) -> tuple[int, bool]:
    return _PROBLEMS.index(finding.verdict), finding.check not in _CRITICAL


def _answer(report: ServerReport, problems: Sequence[Finding]) -> str:
    counts = Counter(finding.verdict for finding in problems)
    failed, unknown, warnings = (counts[verdict] for verdict in _PROBLEMS)
    if failed:
        text, color = f"{counted(failed, 'check')} failed", "red"
        if any(finding.loses_jobs for finding in problems):
            text = f"This {'cluster' if report.nodes else 'server'} can lose jobs: {text}"
    elif unknown:
        text = f"No check failed, but {counted(unknown, 'check')} could not be completed"
        color = "yellow"
    elif warnings:
        verb = "is" if warnings == 1 else "are"
        text, color = f"No check failed, but there {verb} {counted(warnings, 'warning')}", "yellow"
    else:
        text, color = "No problems found", "green"
    if report.accepted:
        text += f" (not counting {counted(len(report.accepted), 'ignored finding')})"
    return screen.headline(text, color)


def _problems(problems: Sequence[Finding]) -> Iterator[str]:
    """Yield each formatted problem, along with the checks that share its cause.

    A check whose cause is ignored still sets the exit code, so it is shown as a problem itself.
    """
    causes = {finding.check for finding in problems if not finding.cause}
    for finding in problems:
        if finding.cause not in causes:
            dependents = [other for other in problems if other.cause == finding.check]
            yield screen.lines(_problem(finding), *_same_cause(dependents))


def _problem(finding: Finding) -> str:
    return screen.finding(
        finding.verdict.value,
        finding.check,
        _title(finding),
        seen=finding.seen,
        why=finding.why,
        fix=f"resolve the problem in {finding.cause}" if finding.cause else finding.do,
    )


def _same_cause(dependents: Sequence[Finding]) -> Iterator[str]:
    for verdict, label in (
        (Verdict.FAIL, "Also failed for this reason"),
        (Verdict.UNKNOWN, "Could not be checked for this reason"),
    ):
        if names := [finding.check for finding in dependents if finding.verdict is verdict]:
            yield screen.paragraph(f"{label}: {', '.join(names)}", screen.INDENT)


def _title(finding: Finding) -> str:
    return {
        Verdict.PASS: finding.promise,
        Verdict.UNKNOWN: f"could not check whether {finding.promise}",
        Verdict.NOT_APPLICABLE: f"did not check whether {finding.promise}",
    }.get(finding.verdict, finding.problem)


def _ignored(finding: Finding) -> str:
    queue = f"{printable(finding.queue)}: " if finding.queue else ""
    return screen.finding("ignored", finding.check, queue + _title(finding))


def _without_problem(finding: Finding) -> str:
    result = screen.finding(
        finding.verdict.value, finding.check, _title(finding), seen=finding.seen
    )
    has_hint = finding.verdict is Verdict.NOT_APPLICABLE and finding.do
    return screen.lines(
        result, screen.advice(finding.do, "Hint:", screen.INDENT) if has_hint else ""
    )


def _remarks(report: ServerReport) -> Iterator[str]:
    if report.nodes:
        master_count = counted(len(report.nodes), "master was", "masters were")
        remark = f"Redis Cluster: {master_count} checked."
        if len(report.nodes) < report.coverage.nodes:
            remark += (
                " Checks that passed there count as unknown, because other masters could not be "
                "reached."
            )
        yield screen.paragraph(remark)
    if gaps := report.coverage.gaps:
        title = screen.headline("Some queues may have been missed:", "yellow")
        yield screen.lines(title, screen.bullets(gaps))


def _counts(findings: Sequence[Finding], ignored: int) -> str:
    counts = Counter(finding.verdict for finding in findings)
    skipped = sum(
        finding.verdict is Verdict.NOT_APPLICABLE and finding.seen.startswith(NOT_TRIED.reason)
        for finding in findings
    )
    others = (
        (counts[Verdict.FAIL], "failed"),
        (counts[Verdict.UNKNOWN], "unknown"),
        (counts[Verdict.WARN], "warning" if counts[Verdict.WARN] == 1 else "warnings"),
        (ignored, "ignored"),
        (counts[Verdict.NOT_APPLICABLE] - skipped, "not applicable"),
        (skipped, f"skipped ({'it needs' if skipped == 1 else 'they need'} --write)"),
    )
    parts = (f"{count} {label}" for count, label in others if count)
    return ", ".join((f"{counts[Verdict.PASS]} passed", *parts))
