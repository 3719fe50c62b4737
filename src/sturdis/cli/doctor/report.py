"""Format the doctor report: headline, queue table, problems, then warnings and notes.

Nothing is left out to save space. `--verbose` adds passed checks, less likely causes, and the
whole timeline.
"""

from collections.abc import Iterable, Iterator

from sturdis.cli.doctor import folding
from sturdis.cli.doctor.report_summary import ReportSummary
from sturdis.cli.shared import screen
from sturdis.health.doctor import problems
from sturdis.health.doctor.diagnosis import (
    OTHER_ERRORS_ID,
    UNKNOWN_ERRORS_ID,
    Diagnoses,
    TimelineEntry,
    get_ignore_ids,
)
from sturdis.model.facts import Unavailable
from sturdis.model.ignore import UNAVAILABLE_ID_PREFIX
from sturdis.text.units import capitalize, format_duration

MAX_TIMELINE_QUEUES = 3
"""Maximum number of affected queues in the timeline, most severe first."""


def format_report(result: Diagnoses, *, verbose: bool) -> str:
    """Format the full doctor report."""
    summary = ReportSummary(result)
    current, warnings = (
        [folding.format_problem(problem, summary, verbose=verbose) for problem in group]
        for group in (summary.problems, summary.warnings)
    )
    log_gaps = [gap for gap in result.unseen if {OTHER_ERRORS_ID, UNKNOWN_ERRORS_ID} & set(gap.ids)]
    gaps = [gap for gap in result.unseen if gap not in log_gaps]
    queue_notes, other_notes = _partition_notes(result)
    # After a loss, the restore command must not scroll away below a table of empty queues.
    is_loss = bool(summary.problems and summary.problems[0].first.losses)
    opening = (
        [*current[:1], summary.format_table()]
        if is_loss
        else [summary.format_table(), *current[:1]]
    )
    minor_sections = [
        screen.join_sections(screen.format_headline("Warnings"), *warnings) if warnings else "",
        _format_section("Notes", folding.format_notes(other_notes, summary)),
    ]
    # With a server-level concern, a note explains the headline, so notes come first.
    has_server_concern = any(not concern.place for concern in result.concerns)
    return screen.join_sections(
        summary.format_headline(),
        *opening,
        *current[1:],
        _format_section("Other errors in the log", _format_unavailable_checks(log_gaps)),
        _format_section("Queue notes", folding.format_notes(queue_notes, summary)),
        _format_timeline(summary, verbose=verbose),
        *(reversed(minor_sections) if has_server_concern else minor_sections),
        _format_section("Could not be checked", _format_unavailable_checks(gaps)),
        _format_section("Ignored", screen.join_lines(*_format_ignored_findings(summary))),
        _format_section(
            "Passed checks", screen.join_lines(*_format_passed_checks(result)) if verbose else ""
        ),
        _format_next_steps(summary),
        summary.format_footer(),
    )


def _format_section(title: str, body: str) -> str:
    return screen.join_lines(screen.format_headline(title), body) if body else ""


def _partition_notes(result: Diagnoses) -> tuple[list[tuple[str, str]], list[tuple[str, str]]]:
    """Split facts and notes into queue-specific and general lists of (queue, text) pairs."""
    queue_names = {str(queue) for queue in result.queues}
    notes = list(result.facts)
    for note in result.notes:
        queue_name, _colon, rest = note.partition(": ")
        notes.append((queue_name, rest) if queue_name in queue_names else ("", note))
    return [note for note in notes if note[0]], [note for note in notes if not note[0]]


def _format_unavailable_checks(gaps: Iterable[Unavailable]) -> str:
    items = []
    for gap in gaps:
        reason, line_break, details = gap.reason.partition("\n")
        ids = ", ".join(get_unavailable_check_ids([gap]))
        items.append(f"{capitalize(reason)} [{ids}]{line_break}{details}")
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
        yield screen.format_finding(
            "pass", check.check, check.promise, seen=check.seen, indent=screen.INDENT
        )


def _format_timeline(summary: ReportSummary, *, verbose: bool) -> str:
    events = list(summary.result.timeline) if verbose else _select_timeline_events(summary)
    if len(events) < 2:  # noqa: PLR2004  one event has no order
        return ""
    now = summary.result.examined_at
    rows = (
        (
            summary.format_time(event.at),
            format_duration(max(0, now - event.at)) if now else "",
            f"{summary.name(event.place)}: {event.event}" if event.place else event.event,
        )
        for event in sorted(events, key=lambda event: event.at)
    )
    headers = ("time (UTC)", "ago", "event")
    return _format_section(
        "Timeline", screen.format_table(headers, rows, right=["ago"], indent=screen.INDENT)
    )


def _select_timeline_events(summary: ReportSummary) -> list[TimelineEntry]:
    """Return the relevant queue, log and server events if there is anything to report."""
    result = summary.result
    if not (summary.problems or summary.statuses or result.concerns or result.has_logs):
        return []
    queue_names = list(summary.statuses)[:MAX_TIMELINE_QUEUES]
    if not queue_names:  # a server problem is most visible in the most recently active queue
        queue_events = (event for event in result.timeline if event.place)
        queue_names = [
            event.place for event in sorted(queue_events, key=lambda event: -event.at)[:1]
        ]
    events = [event for event in result.timeline if event.place in ("", *queue_names)]
    losses = (loss for finding in result.found for loss in finding.losses)
    events += (
        TimelineEntry(loss.at, f"jobs were lost ({loss.kind or 'deletion'})") for loss in losses
    )
    return events


def format_logs_hint(result: Diagnoses) -> str:
    """Return a hint to use `--logs`, unless a log was read or no server was checked."""
    if result.has_logs or result.coverage is None:
        return ""
    command = result.commands.sturdis("doctor", "--logs", "worker.log")
    return f"pass the log of a worker or of Redis. Many causes show only there:\n  {command}"


def _format_next_steps(summary: ReportSummary) -> str:
    result = summary.result
    log_hint = format_logs_hint(summary.result)
    if summary.problems:
        findings = (finding for problem in summary.problems for finding in problem.findings)
        is_open = log_hint and any(finding.has_uncertain_cause for finding in findings)
        return screen.format_advice(f"To narrow down the cause, {log_hint}") if is_open else ""
    steps = [
        screen.format_list_item(capitalize(step)) for step in (log_hint, *result.next_steps) if step
    ]
    return _format_section("If something still seems wrong", screen.join_lines(*steps))
