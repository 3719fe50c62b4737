"""Format the doctor report: headline, queue table, problems, then warnings and notes.

Nothing is left out to save space. `--verbose` adds passed checks, less likely causes, and the
whole timeline.
"""

from collections.abc import Iterable, Iterator

from sturdis.cli.doctor import folding
from sturdis.cli.doctor.answer import Answer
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
    answer = Answer(result)
    current, warnings = (
        [folding.problem_text(problem, answer, verbose=verbose) for problem in group]
        for group in (answer.problems, answer.warnings)
    )
    in_logs = [gap for gap in result.unseen if {OTHER_ERRORS, UNKNOWN_ERRORS} & set(gap.ids)]
    gaps = [gap for gap in result.unseen if gap not in in_logs]
    queue_notes, other_notes = _notes(result)
    # After a loss, the restore command must not scroll away below a table of empty queues.
    is_loss = bool(answer.problems and answer.problems[0].first.losses)
    opening = [*current[:1], answer.table()] if is_loss else [answer.table(), *current[:1]]
    minor = [
        screen.sections(screen.headline("Warnings"), *warnings) if warnings else "",
        _section("Notes", folding.notes_text(other_notes, answer)),
    ]
    # With a server-level concern, a note explains the headline, so notes come first.
    has_suspicion = any(not concern.place for concern in result.concerns)
    return screen.sections(
        answer.headline(),
        *opening,
        *current[1:],
        _section("Other errors in the log", _gaps(in_logs)),
        _section("Queue notes", folding.notes_text(queue_notes, answer)),
        _timeline(answer, verbose=verbose),
        *(reversed(minor) if has_suspicion else minor),
        _section("Could not be checked", _gaps(gaps)),
        _section("Ignored", screen.lines(*_ignored(answer))),
        _section("Passed checks", screen.lines(*_passed(result)) if verbose else ""),
        _next_steps(answer),
        answer.last_line(),
    )


def _section(title: str, body: str) -> str:
    return screen.lines(screen.headline(title), body) if body else ""


def _notes(result: Diagnoses) -> tuple[list[tuple[str, str]], list[tuple[str, str]]]:
    """Split facts and notes into queue-specific and general lists of (queue, text) pairs."""
    places = {str(queue) for queue in result.queues}
    notes = list(result.facts)
    for note in result.notes:
        place, _colon, rest = note.partition(": ")
        notes.append((place, rest) if place in places else ("", note))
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


def _ignored(answer: Answer) -> Iterator[str]:
    for fold in problems.folded(answer.result.accepted):
        yield screen.bullets([f"{folding.title(fold, answer)} [{fold[0].id}]"])
    yield _gaps(answer.result.accepted_unseen)


def _passed(result: Diagnoses) -> Iterator[str]:
    for check in result.passed:
        yield screen.finding(
            "pass", check.check, check.promise, seen=check.seen, indent=screen.INDENT
        )


def _timeline(answer: Answer, *, verbose: bool) -> str:
    moments = list(answer.result.timeline) if verbose else _relevant_moments(answer)
    if len(moments) < 2:  # noqa: PLR2004  one event has no order
        return ""
    now = answer.result.examined_at
    rows = (
        (
            answer.clock(moment.at),
            lasting(max(0, now - moment.at)) if now else "",
            f"{answer.name(moment.place)}: {moment.event}" if moment.place else moment.event,
        )
        for moment in sorted(moments, key=lambda moment: moment.at)
    )
    headers = ("time (UTC)", "ago", "event")
    return _section("Timeline", screen.table(headers, rows, right=["ago"], indent=screen.INDENT))


def _relevant_moments(answer: Answer) -> list[Moment]:
    """Return the events of the affected queues, the logs and the server, if anything is amiss."""
    result = answer.result
    if not (answer.problems or answer.statuses or result.concerns or result.has_logs):
        return []
    places = list(answer.statuses)[:TIMELINE_QUEUES]
    if not places:  # a server problem is most visible in the most recently active queue
        of_queues = (moment for moment in result.timeline if moment.place)
        places = [moment.place for moment in sorted(of_queues, key=lambda moment: -moment.at)[:1]]
    moments = [moment for moment in result.timeline if moment.place in ("", *places)]
    losses = (loss for finding in result.found for loss in finding.losses)
    moments += (Moment(loss.at, f"jobs were lost ({loss.kind or 'deletion'})") for loss in losses)
    return moments


def log_advice(result: Diagnoses) -> str:
    """Return a hint to use `--logs`, unless a log was read or no server was checked."""
    if result.has_logs or result.coverage is None:
        return ""
    command = result.commands.sturdis("doctor", "--logs", "worker.log")
    return f"pass the log of a worker or of Redis. Many causes show only there:\n  {command}"


def _next_steps(answer: Answer) -> str:
    result, with_log = answer.result, log_advice(answer.result)
    if answer.problems:
        findings = (finding for problem in answer.problems for finding in problem.findings)
        is_open = with_log and any(finding.has_open_cause for finding in findings)
        return screen.advice(f"To narrow down the cause, {with_log}") if is_open else ""
    steps = [screen.item(capitalized(step)) for step in (with_log, *result.next_steps) if step]
    return _section("If something still seems wrong", screen.lines(*steps))
