"""How the result of `doctor` is printed: standing risks first, and what is wrong now last."""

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
"""Queues with the same problem that are described each; of more, only the first is."""

NAMED_IN_A_LINE = 2


def show(output: Output, found: Diagnoses, *, verbose: bool) -> None:
    """Print a result as JSON or as text."""
    if output.json:
        output.value(values(found))
    else:
        output.text(text(found, verbose=verbose))


def subjects(found: Diagnoses) -> Iterator[Subject]:
    """Yield all that `--ignore` can name in a result."""
    for one in (*found.found, *found.accepted):
        yield one.ids, one.queue, one.prefix
    for missing in (*found.unseen, *found.accepted_unseen):
        for name in ids_of(missing):
            yield unseen_ids(name), "", None


def values(found: Diagnoses) -> dict[str, object]:
    """Return a result for JSON, with one finding for each queue."""
    return {
        "target": found.target,
        "verdict": found.verdict,
        "findings": [finding_values(one) for one in found.found],
        "unseen": [missing.reason for missing in found.unseen],
        "unseen_ids": _unseen_ids(found.unseen),
        "accepted": [finding_values(one) for one in found.accepted],
        "accepted_unseen": [missing.reason for missing in found.accepted_unseen],
        "other_errors": [asdict(error) for error in found.other_errors],
        "notes": list(found.notes),
        "next": [] if found.is_wrong_now else list(found.next_steps),
        "coverage": None if found.coverage is None else found.coverage.values(),
    }


def finding_values(one: Diagnosis) -> dict[str, object]:
    """Return a finding for JSON."""
    return {
        "id": one.id,
        "former_ids": list(one.former_ids),
        "severity": one.severity.value,
        "wrong_now": one.is_wrong_now,
        "over": one.is_over,
        "what": one.what,
        "seen": one.seen,
        "why": one.why,
        "do": one.do,
        "node": one.node or None,
        "prefix": one.prefix,
        "queue": one.queue or None,
        "db": one.db,
        "since": one.since,
    }


def text(found: Diagnoses, *, verbose: bool) -> str:
    """Return a result for people. It stays short however many queues have a problem."""
    is_brief = found.is_wrong_now and not verbose
    risks = [one for one in found.found if is_brief and not one.is_wrong_now]
    in_full = [one for one in found.found if not is_brief or one.is_wrong_now]
    notes = [f"note: {note}" for note in found.notes]
    # If nothing is wrong now, a note may be the answer, so standing risks must not bury it.
    ends_with_notes = bool(notes and in_full) and not found.is_wrong_now
    leads = [gap for gap in found.unseen if OTHER_ERRORS in gap.ids and not found.is_wrong_now]
    aside: list[Entry | str] = [
        *(Entry("pass", one.check, one.promise, one.seen) for one in found.passed if verbose),
        *(_accepted(found) if verbose else ()),
        *(() if ends_with_notes else notes),
        *(_unseen(missing) for missing in found.unseen if missing not in leads),
        *(_line(same[0].severity.value, same) for same in reversed(_grouped(risks))),
    ]
    problems = [entry for same in _grouped(in_full) for entry in _entries(same)]
    summary = _summary(found, hides=not verbose and bool(found.passed or risks or found.accepted))
    report = findings.report(
        found.target, summary, aside, [*reversed(problems), *map(_log_errors, leads)]
    )
    if ends_with_notes:
        report += f"\n\n{findings.remarks(notes)}"
    if found.is_wrong_now or not found.next_steps:
        return report
    return f"{report}\n\n{findings.steps(_no_cause(found), found.next_steps)}"


def _unseen(missing: Unseen) -> Entry | str:
    if OTHER_ERRORS in missing.ids:
        return _log_errors(missing)
    return f"unseen: {missing.reason} [{', '.join(_unseen_ids([missing]))}]"


def _log_errors(missing: Unseen) -> Entry:
    heading, _break, errors = missing.reason.partition("\n")
    return Entry("unknown", UNSEEN + OTHER_ERRORS, heading, errors)


def _summary(found: Diagnoses, *, hides: bool) -> str:
    well = f"{len(found.passed)} checks passed, " if found.passed else ""
    summary = f"{well}{found.counts}{'    (--verbose shows all)' if hides else ''}"
    if found.coverage is not None and found.coverage.nodes > 1:
        masters = f"{found.coverage.nodes_searched} of {found.coverage.nodes} masters"
        summary += f"\nRedis Cluster: {masters} were examined"
    return summary


def _no_cause(found: Diagnoses) -> str:
    if any(one.is_wrong_now for one in found.accepted):
        return "Apart from accepted findings, nothing was seen that stops jobs. If yours are stuck:"
    unless = ", unless a note above does" if found.notes else ""
    if any(one.kind == Kind.REMNANT.value for one in found.found):
        unless = ", unless you add jobs with an id that keys.leaked names"
    if any(OTHER_ERRORS in missing.ids for missing in found.unseen):
        unless = ", unless the errors above do"
    return f"Nothing that was seen explains stuck jobs{unless}. If yours are stuck:"


def _unseen_ids(unseen: Iterable[Unseen]) -> list[str]:
    return list(dict.fromkeys(UNSEEN + name for one in unseen for name in ids_of(one)))


def _accepted(found: Diagnoses) -> Iterator[Entry | str]:
    yield from (_line("accepted", same) for same in _grouped(found.accepted))
    yield from (f"accepted, unseen: {missing.reason}" for missing in found.accepted_unseen)


def _grouped(found: Iterable[Diagnosis]) -> list[list[Diagnosis]]:
    """Return the findings in groups that share a headline, in their order."""
    groups: dict[tuple[object, ...], list[Diagnosis]] = {}
    for one in found:
        key = one.id, one.what, one.severity, one.is_wrong_now, one.node
        groups.setdefault(key, []).append(one)
    return list(groups.values())


def _places(same: Iterable[Diagnosis]) -> list[str]:
    return list(dict.fromkeys(one.place for one in same if one.queue))


def _line(label: str, same: Sequence[Diagnosis]) -> Entry:
    places = _places(same)
    where = f"{len(places):,} queues" if len(places) > NAMED_IN_A_LINE else ", ".join(places)
    return Entry(label, same[0].id, _headline(same[0]) + (f" ({where})" if where else ""), "")


def _entries(same: Sequence[Diagnosis]) -> Iterator[Entry]:
    """Yield one entry for many queues, and else one for all that differ only in their evidence."""
    first, places = same[0], _places(same)
    if len(places) > QUEUES_SHOWN:
        names = f"{len(places):,} queues: {listed(places, QUEUES_SHOWN)}; --json lists all"
        seen = f"{names}\nthe first: {first.seen}"
        yield _entry(same, seen, f"for each of them, as for the first: {first.do}")
        return
    by_advice: dict[tuple[str, str], list[Diagnosis]] = {}
    for one in same:
        by_advice.setdefault((one.why, split_hint(one.do)[0]), []).append(one)
    for alike in by_advice.values():
        hints = [hint for diagnosis in alike[1:] if (hint := split_hint(diagnosis.do)[1])]
        do = "\n".join((alike[0].do, *hints))
        yield _entry(alike, "\n".join(diagnosis.seen for diagnosis in alike), do)


def _entry(same: Sequence[Diagnosis], seen: str, do: str) -> Entry:
    first, headline = same[0], _headline(same[0])
    if starts := [one.since for one in same if one.since is not None]:
        since = time.strftime("%Y-%m-%d %H:%M UTC", time.gmtime(min(starts)))
        headline += f", {'the earliest ' if same[1:] else ''}since {since}"
    return Entry(first.severity.value, first.id, headline, seen, first.why, do)


def _headline(problem: Diagnosis) -> str:
    return f"{problem.what}, on {problem.node}" if problem.node else problem.what
