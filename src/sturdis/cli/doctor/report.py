"""Format the doctor report: headline, queue table, problems, then warnings and notes.

Every fact appears, but only the most urgent findings are explained in full. The amount of detail
depends on a finding's role, never on a line count. `--verbose` prints everything.
"""

from collections.abc import Iterable, Iterator

from sturdis.cli.doctor import folding
from sturdis.cli.doctor.note_list import format_notes
from sturdis.cli.doctor.report_summary import ReportSummary
from sturdis.cli.doctor.timeline import format_timeline
from sturdis.cli.shared import screen
from sturdis.cli.shared.finding_screen import format_check_result
from sturdis.health.doctor import problems
from sturdis.health.doctor.diagnosis import (
    OTHER_ERRORS_ID,
    UNKNOWN_ERRORS_ID,
    Diagnoses,
    get_ignore_ids,
)
from sturdis.model.facts import Unavailable
from sturdis.model.ignore import UNAVAILABLE_ID_PREFIX
from sturdis.text.units import capitalize


def format_report(result: Diagnoses, *, verbose: bool) -> str:
    """Format the full doctor report."""
    summary = ReportSummary(result)
    current = [
        folding.format_problem(problem, summary, verbose=verbose) for problem in summary.problems
    ]
    log_gaps = [gap for gap in result.unseen if {OTHER_ERRORS_ID, UNKNOWN_ERRORS_ID} & set(gap.ids)]
    gaps = [gap for gap in result.unseen if gap not in log_gaps]
    notes = result.all_notes
    queue_notes = format_notes(
        (note for note in notes if note.queue_label), summary, verbose=verbose
    )
    other_notes = format_notes(
        (note for note in notes if not note.queue_label), summary, verbose=verbose
    )
    # After a loss, the restore command must not scroll away below a table of empty queues.
    is_loss = bool(summary.problems and summary.problems[0].first.losses)
    opening = (
        [*current[:1], summary.format_table()]
        if is_loss
        else [summary.format_table(), *current[:1]]
    )
    minor_sections = [
        _format_warnings(summary, verbose=verbose),
        _format_section("Notes", other_notes),
    ]
    # With a server-level concern, a note explains the headline, so notes come first.
    has_server_concern = any(not concern.queue_label for concern in result.concerns)
    return screen.join_sections(
        summary.format_headline(),
        *opening,
        *current[1:],
        _format_section("Other errors in the log", _format_unavailable_checks(log_gaps)),
        _format_section("Queue notes", queue_notes),
        _format_section("Timeline", format_timeline(summary, verbose=verbose)),
        *(reversed(minor_sections) if has_server_concern else minor_sections),
        _format_section("Could not be checked", _format_unavailable_checks(gaps)),
        _format_section("Ignored", screen.join_lines(*_format_ignored_findings(summary))),
        _format_section(
            "Passed checks", screen.join_lines(*_format_passed_checks(result)) if verbose else ""
        ),
        _format_next_steps(summary),
        _format_section("Also explained above", folding.format_other_problems(summary)),
        _format_conclusion(summary),
        summary.format_footer(),
    )


def _format_warnings(summary: ReportSummary, *, verbose: bool) -> str:
    sections = []
    if explained := summary.warnings if verbose else summary.explained_warnings:
        sections.append(screen.format_headline("Warnings"))
        sections += (
            folding.format_problem(warning, summary, verbose=verbose) for warning in explained
        )
    else:
        rows = (folding.format_brief(warning, summary) for warning in summary.other_warnings)
        sections.append(_format_section("Warnings (add --verbose for the fixes)", "\n".join(rows)))
    if summary.setting_warnings and not verbose:
        rows = (folding.format_brief(warning, summary) for warning in summary.setting_warnings)
        pointer = _format_verify_pointer(summary.result)
        sections.append(
            _format_section("Configuration warnings", screen.join_lines(*rows, pointer))
        )
    return screen.join_sections(*sections)


def _format_verify_pointer(result: Diagnoses) -> str:
    if any("server" in gap.ids for gap in result.unseen):  # `verify` could not examine it either
        return ""
    verify = result.commands.sturdis("verify")
    return screen.format_suggestion("For the fixes, run:", verify, indent=screen.INDENT)


def _format_conclusion(summary: ReportSummary) -> str:
    if summary.open_issues:
        return folding.format_conclusion(summary.open_issues[0], summary)
    needs_attention = summary.other_warnings or summary.statuses or summary.result.concerns
    return summary.format_headline() if needs_attention else ""


def _format_section(title: str, body: str) -> str:
    return screen.join_lines(screen.format_headline(title), body) if body else ""


def _format_unavailable_checks(gaps: Iterable[Unavailable]) -> str:
    items = []
    for gap in gaps:
        ids = ", ".join(get_unavailable_check_ids([gap]))
        items.append(f"[{ids}] {capitalize(gap.reason)}")
    return screen.format_bullets(items)


def get_unavailable_check_ids(gaps: Iterable[Unavailable]) -> list[str]:
    """Return the `--ignore` IDs of the checks that could not be run."""
    return list(
        dict.fromkeys(UNAVAILABLE_ID_PREFIX + name for gap in gaps for name in get_ignore_ids(gap))
    )


def _format_ignored_findings(summary: ReportSummary) -> Iterator[str]:
    for fold in problems.group_by_headline(summary.result.accepted):
        yield screen.format_bullets([f"{folding.format_title(fold, summary)} [{fold[0].id}]"])
    yield _format_unavailable_checks(summary.result.accepted_unseen)


def _format_passed_checks(result: Diagnoses) -> Iterator[str]:
    for check in result.passed:
        yield format_check_result(check, screen.INDENT)


def format_logs_hint(result: Diagnoses) -> str:
    """Return a hint to use `--logs`, unless a log was read or no server was checked."""
    if result.has_logs or result.coverage is None:
        return ""
    command = result.commands.sturdis("doctor", "--logs", "worker.log")
    return f"pass the log of a worker or of Redis. Many causes show only there:\n  {command}"


def _format_next_steps(summary: ReportSummary) -> str:
    result = summary.result
    log_hint = format_logs_hint(summary.result)
    if any(issue.is_wrong_now or issue.first.queue for issue in summary.open_issues):
        findings = (finding for problem in summary.open_issues for finding in problem.findings)
        is_open = log_hint and any(finding.has_uncertain_cause for finding in findings)
        return screen.format_advice(f"To narrow down the cause, {log_hint}") if is_open else ""
    steps = [
        screen.format_list_item(capitalize(step)) for step in (log_hint, *result.next_steps) if step
    ]
    return _format_section("If something still seems wrong", screen.join_lines(*steps))
