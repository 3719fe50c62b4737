"""Prints the result of `doctor`: past errors and standing risks first, current problems last."""

import time
from collections.abc import Iterable, Iterator, Sequence

from msgspec.structs import asdict

from sturdis.bullmq.problems import Kind
from sturdis.cli.shared import findings
from sturdis.cli.shared.findings import Entry
from sturdis.cli.shared.ignore import Subject
from sturdis.cli.shared.output import Output
from sturdis.doctor.diagnosis import OTHER_ERRORS, Diagnoses, Diagnosis, ids_of
from sturdis.doctor.judge.expected import split_hint
from sturdis.facts import Unseen
from sturdis.ignore import UNSEEN, unseen_ids
from sturdis.units import listed

QUEUES_SHOWN = 5
"""If more queues than this share a problem, only the first is described in full."""

MAX_QUEUES_IN_HEADLINE = 2


def show(output: Output, result: Diagnoses, *, verbose: bool) -> None:
    """Print a result as JSON or as text."""
    if output.json:
        output.value(values(result))
    else:
        output.text(text(result, verbose=verbose))


def subjects(result: Diagnoses) -> Iterator[Subject]:
    """Yield the ids, queue and prefix of each finding or gap that `--ignore` could match."""
    for diagnosis in (*result.found, *result.accepted):
        yield diagnosis.ids, diagnosis.queue, diagnosis.prefix
    for missing in (*result.unseen, *result.accepted_unseen):
        for name in ids_of(missing):
            yield unseen_ids(name), "", None


def values(result: Diagnoses) -> dict[str, object]:
    """Return a result for JSON, with one finding for each queue."""
    return {
        "target": result.target,
        "verdict": result.verdict,
        "findings": [finding_values(diagnosis) for diagnosis in result.found],
        "unseen": [missing.reason for missing in result.unseen],
        "unseen_ids": _unseen_ids(result.unseen),
        "accepted": [finding_values(diagnosis) for diagnosis in result.accepted],
        "accepted_unseen": [missing.reason for missing in result.accepted_unseen],
        "other_errors": [asdict(error) for error in result.other_errors],
        "notes": list(result.notes),
        "next": [] if result.is_wrong_now else list(result.next_steps),
        "coverage": None if result.coverage is None else result.coverage.values(),
    }


def finding_values(diagnosis: Diagnosis) -> dict[str, object]:
    """Return a finding for JSON."""
    return {
        "id": diagnosis.id,
        "former_ids": list(diagnosis.former_ids),
        "severity": diagnosis.severity.value,
        "wrong_now": diagnosis.is_wrong_now,
        "over": diagnosis.is_over,
        "what": diagnosis.what,
        "seen": diagnosis.seen,
        "why": diagnosis.why,
        "do": diagnosis.do,
        "node": diagnosis.node or None,
        "prefix": diagnosis.prefix,
        "queue": diagnosis.queue or None,
        "db": diagnosis.db,
        "since": diagnosis.since,
    }


def text(result: Diagnoses, *, verbose: bool) -> str:
    """Return a result as text. It stays short however many queues have a problem."""
    is_brief = result.is_wrong_now and not verbose
    risks = [diagnosis for diagnosis in result.found if is_brief and not diagnosis.is_wrong_now]
    in_full = [diagnosis for diagnosis in result.found if not is_brief or diagnosis.is_wrong_now]
    notes = [f"note: {note}" for note in result.notes]
    # If nothing is wrong now, a note may be the answer, so standing risks must not bury it.
    ends_with_notes = bool(notes and in_full) and not result.is_wrong_now
    log_errors = [
        gap for gap in result.unseen if OTHER_ERRORS in gap.ids and not result.is_wrong_now
    ]
    aside: list[Entry | str] = [
        *(
            Entry("pass", diagnosis.check, diagnosis.promise, diagnosis.seen)
            for diagnosis in result.passed
            if verbose
        ),
        *(_accepted(result) if verbose else ()),
        *(() if ends_with_notes else notes),
        *(_unseen(missing) for missing in result.unseen if missing not in log_errors),
        *(_line(group[0].severity.value, group) for group in reversed(_grouped(risks))),
    ]
    problems = [entry for group in _grouped(in_full) for entry in _entries(group)]
    summary = _summary(
        result, hides=not verbose and bool(result.passed or risks or result.accepted)
    )
    report = findings.report(
        result.target, summary, aside, [*reversed(problems), *map(_log_errors, log_errors)]
    )
    if ends_with_notes:
        report += f"\n\n{findings.remarks(notes)}"
    if result.is_wrong_now or not result.next_steps:
        return report
    return f"{report}\n\n{findings.steps(_no_cause(result), result.next_steps)}"


def _unseen(missing: Unseen) -> Entry | str:
    if OTHER_ERRORS in missing.ids:
        return _log_errors(missing)
    return f"unseen: {missing.reason} [{', '.join(_unseen_ids([missing]))}]"


def _log_errors(missing: Unseen) -> Entry:
    heading, _break, errors = missing.reason.partition("\n")
    return Entry("unknown", UNSEEN + OTHER_ERRORS, heading, errors)


def _summary(result: Diagnoses, *, hides: bool) -> str:
    passed = f"{len(result.passed)} checks passed, " if result.passed else ""
    summary = f"{passed}{result.counts}{'    (--verbose shows all)' if hides else ''}"
    if result.coverage is not None and result.coverage.nodes > 1:
        masters = f"{result.coverage.nodes_searched} of {result.coverage.nodes} masters"
        summary += f"\nRedis Cluster: {masters} were examined"
    return summary


def _no_cause(result: Diagnoses) -> str:
    if any(diagnosis.is_wrong_now for diagnosis in result.accepted):
        return "Apart from accepted findings, nothing was seen that stops jobs. If yours are stuck:"
    unless = ", unless a note above does" if result.notes else ""
    if any(diagnosis.kind == Kind.REMNANT.value for diagnosis in result.found):
        unless = ", unless you add jobs with an id that keys.leaked names"
    if any(OTHER_ERRORS in missing.ids for missing in result.unseen):
        unless = ", unless the errors above do"
    return f"Nothing that was seen explains stuck jobs{unless}. If yours are stuck:"


def _unseen_ids(unseen: Iterable[Unseen]) -> list[str]:
    return list(dict.fromkeys(UNSEEN + name for missing in unseen for name in ids_of(missing)))


def _accepted(result: Diagnoses) -> Iterator[Entry | str]:
    yield from (_line("accepted", group) for group in _grouped(result.accepted))
    yield from (f"accepted, unseen: {missing.reason}" for missing in result.accepted_unseen)


def _grouped(diagnoses: Iterable[Diagnosis]) -> list[list[Diagnosis]]:
    """Return the findings in groups that share a headline, in their order."""
    groups: dict[tuple[object, ...], list[Diagnosis]] = {}
    for diagnosis in diagnoses:
        key = (
            diagnosis.id,
            diagnosis.what,
            diagnosis.severity,
            diagnosis.is_wrong_now,
            diagnosis.node,
        )
        groups.setdefault(key, []).append(diagnosis)
    return list(groups.values())


def _places(group: Iterable[Diagnosis]) -> list[str]:
    return list(dict.fromkeys(diagnosis.place for diagnosis in group if diagnosis.queue))


def _line(label: str, group: Sequence[Diagnosis]) -> Entry:
    places = _places(group)
    where = f"{len(places):,} queues" if len(places) > MAX_QUEUES_IN_HEADLINE else ", ".join(places)
    return Entry(label, group[0].id, _headline(group[0]) + (f" ({where})" if where else ""), "")


def _entries(group: Sequence[Diagnosis]) -> Iterator[Entry]:
    """Yield one entry per distinct advice, or a single summary if many queues are affected."""
    first, places = group[0], _places(group)
    if len(places) > QUEUES_SHOWN:
        names = f"{len(places):,} queues: {listed(places, QUEUES_SHOWN)}; --json lists all"
        evidence = f"{names}\nthe first: {first.seen}"
        yield _entry(group, evidence, f"for each of them, as for the first: {first.do}")
        return
    by_advice: dict[tuple[str, str], list[Diagnosis]] = {}
    for diagnosis in group:
        by_advice.setdefault((diagnosis.why, split_hint(diagnosis.do)[0]), []).append(diagnosis)
    for alike in by_advice.values():
        hints = [hint for diagnosis in alike[1:] if (hint := split_hint(diagnosis.do)[1])]
        do = "\n".join((alike[0].do, *hints))
        yield _entry(alike, "\n".join(diagnosis.seen for diagnosis in alike), do)


def _entry(group: Sequence[Diagnosis], evidence: str, do: str) -> Entry:
    first, headline = group[0], _headline(group[0])
    starts = [diagnosis.since for diagnosis in group if diagnosis.since is not None]
    if starts and not first.is_over:
        since = time.strftime("%Y-%m-%d %H:%M UTC", time.gmtime(min(starts)))
        headline += f", {'the earliest ' if group[1:] else ''}since {since}"
    return Entry(first.severity.value, first.id, headline, evidence, first.why, do)


def _headline(problem: Diagnosis) -> str:
    return f"{problem.what}, on {problem.node}" if problem.node else problem.what
