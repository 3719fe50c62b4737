"""Format the doctor report: headline, queue table, problems, then warnings and notes.

Nothing is left out to save space. `--verbose` adds passed checks, less likely causes, and the
whole timeline.
"""

from collections.abc import Iterable, Iterator

from sturdis.cli.doctor import folding
from sturdis.cli.doctor.report_summary import Answer
from sturdis.cli.shared import screen
from sturdis.health.doctor import problems
from sturdis.health.doctor.diagnosis import OTHER_ERRORS, UNKNOWN_ERRORS, Diagnoses, Moment, ids_of
from sturdis.model.facts import Unseen
from sturdis.model.ignore import UNSEEN
from sturdis.text.units import capitalized, lasting

TIMELINE_QUEUES = 3
"""Maximum number of affected queues in the timeline, most severe first."""


def text(result: Diagnoses, *, verbose: bool) -> str:
    """Format the full doctor report."""
    summary = Answer(result)
    current, warnings = (
        [folding.problem_text(problem, summary, verbose=verbose) for problem in group]
        for group in (summary.problems, summary.warnings)
    )
    log_gaps = [gap for gap in result.unseen if {OTHER_ERRORS, UNKNOWN_ERRORS} & set(gap.ids)]
    gaps = [gap for gap in result.unseen if gap not in log_gaps]
    queue_notes, other_notes = _notes(result)
    # After a loss, the restore command must not scroll away below a table of empty queues.
    is_loss = bool(summary.problems and summary.problems[0].first.losses)
    opening = (
        [*current[:1], summary.format_table()]
        if is_loss
        else [summary.format_table(), *current[:1]]
    )
    minor_sections = [
        screen.sections(screen.headline("Warnings"), *warnings) if warnings else "",
        _section("Notes", folding.notes_text(other_notes, summary)),
    ]
    # With a server-level concern, a note explains the headline, so notes come first.
    has_server_concern = any(not concern.place for concern in result.concerns)
    return screen.sections(
        summary.format_headline(),
        *opening,
        *current[1:],
        _section("Other errors in the log", _gaps(log_gaps)),
        _section("Queue notes", folding.notes_text(queue_notes, summary)),
        _timeline(summary, verbose=verbose),
        *(reversed(minor_sections) if has_server_concern else minor_sections),
        _section("Could not be checked", _gaps(gaps)),
        _section("Ignored", screen.lines(*_ignored(summary))),
        _section("Passed checks", screen.lines(*_passed(result)) if verbose else ""),
        _next_steps(summary),
        summary.format_footer(),
    )


def _section(title: str, body: str) -> str:
    return screen.lines(screen.headline(title), body) if body else ""


def _notes(result: Diagnoses) -> tuple[list[tuple[str, str]], list[tuple[str, str]]]:
    """Split facts and notes into queue-specific and general lists of (queue, text) pairs."""
    queue_names = {str(queue) for queue in result.queues}
    notes = list(result.facts)
    for note in result.notes:
        queue_name, _colon, rest = note.partition(": ")
        notes.append((queue_name, rest) if queue_name in queue_names else ("", note))
    return [note for note in notes if note[0]], [note for note in notes if not note[0]]


def _gaps(gaps: Iterable[Unseen]) -> str:
    items = []
    for gap in gaps:
        reason, line_break, details = gap.reason.partition("\n")
        ids = ", ".join(unseen_ids_of([gap]))
        items.append(f"{capitalized(reason)} [{ids}]{line_break}{details}")
    return screen.bullets(items)


def unseen_ids_of(gaps: Iterable[Unseen]) -> list[str]:
    """Return the `--ignore` IDs of the checks that could not be run."""
    return list(dict.fromkeys(UNSEEN + name for gap in gaps for name in ids_of(gap)))


def _ignored(summary: Answer) -> Iterator[str]:
    for fold in problems.folded(summary.result.accepted):
        yield screen.bullets([f"{folding.title(fold, summary)} [{fold[0].id}]"])
    yield _gaps(summary.result.accepted_unseen)


def _passed(result: Diagnoses) -> Iterator[str]:
    for check in result.passed:
        yield screen.finding(
            "pass", check.check, check.promise, seen=check.seen, indent=screen.INDENT
        )


def _timeline(summary: Answer, *, verbose: bool) -> str:
    events = list(summary.result.timeline) if verbose else _relevant_moments(summary)
    if len(events) < 2:  # noqa: PLR2004  one event has no order
        return ""
    now = summary.result.examined_at
    rows = (
        (
            summary.format_time(event.at),
            lasting(max(0, now - event.at)) if now else "",
            f"{summary.name(event.place)}: {event.event}" if event.place else event.event,
        )
        for event in sorted(events, key=lambda event: event.at)
    )
    headers = ("time (UTC)", "ago", "event")
    return _section("Timeline", screen.table(headers, rows, right=["ago"], indent=screen.INDENT))


def _relevant_moments(summary: Answer) -> list[Moment]:
    """Return the events of the affected queues, the logs and the server, if anything is amiss."""
    result = summary.result
    if not (summary.problems or summary.statuses or result.concerns or result.has_logs):
        return []
    queue_names = list(summary.statuses)[:TIMELINE_QUEUES]
    if not queue_names:  # a server problem is most visible in the most recently active queue
        queue_events = (event for event in result.timeline if event.place)
        queue_names = [
            event.place for event in sorted(queue_events, key=lambda event: -event.at)[:1]
        ]
    events = [event for event in result.timeline if event.place in ("", *queue_names)]
    losses = (loss for finding in result.found for loss in finding.losses)
    events += (Moment(loss.at, f"jobs were lost ({loss.kind or 'deletion'})") for loss in losses)
    return events


def log_advice(result: Diagnoses) -> str:
    """Return a hint to use `--logs`, unless a log was read or no server was checked."""
    if result.has_logs or result.coverage is None:
        return ""
    command = result.commands.sturdis("doctor", "--logs", "worker.log")
    return f"pass the log of a worker or of Redis. Many causes show only there:\n  {command}"


def _next_steps(summary: Answer) -> str:
    result, log_hint = summary.result, log_advice(summary.result)
    if summary.problems:
        findings = (finding for problem in summary.problems for finding in problem.findings)
        is_open = log_hint and any(finding.has_uncertain_cause for finding in findings)
        return screen.advice(f"To narrow down the cause, {log_hint}") if is_open else ""
    steps = [screen.item(capitalized(step)) for step in (log_hint, *result.next_steps) if step]
    return _section("If something still seems wrong", screen.lines(*steps))
