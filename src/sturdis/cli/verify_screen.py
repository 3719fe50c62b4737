"""Format the `sturdis verify` report: a headline, the problems and a summary line."""

from collections import Counter
from collections.abc import Iterator, Sequence

from sturdis.cli.shared import screen
from sturdis.cli.shared.finding_screen import format_check_result, format_finding, format_steps
from sturdis.health.verify.checks import CHECKS
from sturdis.health.verify.checks.check import NEEDS_WRITE_VARIANT
from sturdis.health.verify.report import ServerReport
from sturdis.model.report import Finding, Severity, Verdict
from sturdis.text.units import make_printable, pluralize

_PROBLEM_VERDICTS = (Verdict.FAIL, Verdict.UNKNOWN, Verdict.WARN)
"""The verdicts that are always shown, worst first."""

_CRITICAL_CHECK_IDS = frozenset(check.id for check in CHECKS if check.fail is Severity.CRITICAL)


def render(report: ServerReport, *, verbose: bool) -> str:
    """Format the report, including passed and inapplicable checks if `verbose` is set."""
    active = [finding for finding in report.findings if not finding.accepted]
    problems = sorted(
        (finding for finding in active if finding.verdict in _PROBLEM_VERDICTS),
        key=_severity_sort_key,
    )
    others = [finding for finding in active if verbose and finding.verdict not in _PROBLEM_VERDICTS]
    return screen.join_sections(
        _format_headline(report, problems),
        *_format_problems(problems),
        screen.join_lines(*map(_format_ignored_finding, report.accepted)),
        screen.join_lines(*map(_format_passed_or_skipped, others)),
        *_iter_coverage_notes(report),
        _format_conclusion(problems),
        screen.wrap_paragraph(f"{report.target}: {_format_counts(active, len(report.accepted))}"),
    )


def _format_conclusion(problems: Sequence[Finding]) -> str:
    """Repeat the failures, which the other problems may have scrolled off the screen."""
    causes = [finding for finding in problems if not finding.cause]
    failures = [finding.title for finding in causes if finding.verdict is Verdict.FAIL]
    if not failures or len(causes) == 1:
        return ""
    return screen.join_lines(screen.format_headline("Fix first"), screen.format_bullets(failures))


def _severity_sort_key(finding: Finding) -> tuple[int, bool]:
    return _PROBLEM_VERDICTS.index(finding.verdict), finding.check not in _CRITICAL_CHECK_IDS


def _format_headline(report: ServerReport, problems: Sequence[Finding]) -> str:
    counts = Counter(finding.verdict for finding in problems)
    failed, unknown, warnings = (counts[verdict] for verdict in _PROBLEM_VERDICTS)
    if failed:
        text = f"{pluralize(failed, 'check')} failed"
        color = "red"
        if any(finding.loses_jobs for finding in problems):
            text = f"This {'cluster' if report.nodes else 'server'} can lose jobs: {text}"
    elif unknown:
        text = f"No check failed, but {pluralize(unknown, 'check')} could not be completed"
        color = "yellow"
    elif warnings:
        verb = "is" if warnings == 1 else "are"
        text = f"No check failed, but there {verb} {pluralize(warnings, 'warning')}"
        color = "yellow"
    else:
        text = "No problems found"
        color = "green"
    if report.accepted:
        text += f" (not counting {pluralize(len(report.accepted), 'ignored finding')})"
    return screen.format_headline(text, color)


def _format_problems(problems: Sequence[Finding]) -> Iterator[str]:
    """Yield each formatted problem, along with the checks that share its cause.

    A check whose cause is ignored still sets the exit code, so it is shown as a problem itself.
    Of the unknown checks with that cause, only the first is shown in full.
    """
    causes = {finding.check for finding in problems if not finding.cause}
    for index, finding in enumerate(problems):
        if finding.cause not in causes:
            dependents = [other for other in problems if other.cause == finding.check]
            if finding.cause and finding.verdict is Verdict.UNKNOWN:
                causes.add(finding.cause)
                dependents += (
                    other for other in problems[index + 1 :] if other.cause == finding.cause
                )
            yield screen.join_lines(_format_problem(finding), *_format_dependent_checks(dependents))


def _format_problem(finding: Finding) -> str:
    if finding.cause:
        finding = finding.revise(steps=f"resolve the problem in {finding.cause}")
    return format_finding(finding.verdict.value, finding.check, finding.title, finding.explanation)


def _format_dependent_checks(dependents: Sequence[Finding]) -> Iterator[str]:
    for verdict, label in (
        (Verdict.FAIL, "Also failed for this reason"),
        (Verdict.UNKNOWN, "Could not be checked for this reason"),
    ):
        if names := [finding.check for finding in dependents if finding.verdict is verdict]:
            yield screen.wrap_paragraph(f"{label}: {', '.join(names)}", screen.INDENT)


def _format_ignored_finding(finding: Finding) -> str:
    queue = f"{make_printable(finding.queue)}: " if finding.queue else ""
    return format_finding("ignored", finding.check, queue + finding.title)


def _format_passed_or_skipped(finding: Finding) -> str:
    result = format_check_result(finding)
    has_hint = finding.verdict is Verdict.NOT_APPLICABLE and finding.steps
    return screen.join_lines(
        result,
        format_steps(finding.steps, "Hint:", screen.INDENT) if has_hint else "",
    )


def _iter_coverage_notes(report: ServerReport) -> Iterator[str]:
    if report.nodes:
        master_count = pluralize(len(report.nodes), "master was", "masters were")
        remark = f"Redis Cluster: {master_count} checked."
        if len(report.nodes) < report.coverage.nodes:
            remark += (
                " Checks that passed there count as unknown, because other masters could not be "
                "reached."
            )
        yield screen.wrap_paragraph(remark)
    if gaps := report.coverage.gaps:
        title = screen.format_headline("Some queues may have been missed:", "yellow")
        yield screen.join_lines(title, screen.format_bullets(gaps))


def _format_counts(findings: Sequence[Finding], ignored: int) -> str:
    counts = Counter(finding.verdict for finding in findings)
    skipped = sum(
        finding.verdict is Verdict.NOT_APPLICABLE and finding.variant == NEEDS_WRITE_VARIANT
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
