"""Prints the result of `doctor`: whether jobs run, an account of each trouble, and the rest."""

import dataclasses
import time
from collections.abc import Collection, Iterable, Iterator, Sequence

from msgspec.structs import asdict, replace

from sturdis import errors
from sturdis.cli.shared import findings
from sturdis.cli.shared.findings import Entry
from sturdis.cli.shared.ignore import Subject
from sturdis.cli.shared.output import Output
from sturdis.health.doctor.catalog import Trait, ids_with
from sturdis.health.doctor.diagnosis import OTHER_ERRORS, Diagnoses, Diagnosis, ids_of
from sturdis.health.doctor.judge.expected import split_hint
from sturdis.health.verify.checks import CHECKS
from sturdis.model.facts import Unseen
from sturdis.model.ignore import UNSEEN, unseen_ids
from sturdis.text.units import counted, lasting, listed

QUEUES_SHOWN = 5
"""If more queues than this share a problem, only the first is described in full."""

MAX_QUEUES_IN_HEADLINE = 2

NO_SERVER = "whether jobs run is unknown without a server"

FACTS_SHOWN = 8

ACCOUNTS = 5
"""Maximum number of accounts without --verbose. Further troubles get a line each."""

DETAILS = ((4, 4, True), (4, 4, False), (3, 1, False), (2, 0, False))
"""Without --verbose, the first that fits applies: the lines of a finding's evidence, the facts of
its queue, and whether further findings of that queue get their cure."""

ACCOUNT_LINES = 14
"""Room for one account, beside the first and the last lines of the answer."""

HEALTHY_LINES, INCIDENT_LINES, CAUSE_LINE = 8, 20, 8
"""Without --verbose, what is not wrong now fills the answer only up to these many lines, and the
first cause begins no later than in that line."""

SETTINGS = ids_with(Trait.SETTING) & ids_with(Trait.RISK) & {check.id for check in CHECKS}
"""The settings that can lose jobs, which `verify` explains."""


def show(output: Output, result: Diagnoses, *, verbose: bool, now: bool = False) -> int:
    """Print a result as JSON or as text; return the exit status, with `now` that of `jobs_now`."""
    if output.json:
        output.value(values(result))
    else:
        output.text(text(result, verbose=verbose))
    statuses = {"ok": errors.OK, "trouble": errors.CHECK_FAILED, "unknown": errors.UNDETERMINED}
    return statuses[result.jobs_now] if now else result.exit_status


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
        "jobs_now": result.jobs_now,
        "findings": [finding_values(diagnosis) for diagnosis in result.found],
        "unseen": [missing.reason for missing in result.unseen],
        "unseen_ids": _unseen_ids(result.unseen),
        "accepted": [finding_values(diagnosis) for diagnosis in result.accepted],
        "accepted_unseen": [missing.reason for missing in result.accepted_unseen],
        "other_errors": [asdict(error) for error in result.other_errors],
        "facts": [{"place": place or None, "fact": fact} for place, fact in result.facts],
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
    answer = findings.remarks([_answer(result)])
    return "\n\n".join(filter(None, (answer, *(_in_full if verbose else _in_brief)(result))))


def _answer(result: Diagnoses) -> str:
    """Return whether jobs run now."""
    present = [diagnosis for diagnosis in result.found if diagnosis.is_wrong_now]
    queues = counted(len(result.queues), "queue")
    if present and all(diagnosis.queue for diagnosis in present):
        troubled = len(_places(present))
        return f"{troubled:,} of {queues} {'is' if troubled == 1 else 'are'} in trouble"
    if result.coverage is None:  # only a log or a folder
        trouble = f"{result.target} shows trouble; no server was examined"
        return trouble if present else f"{NO_SERVER}; {result.counts}"
    if present:
        return "jobs are in trouble"
    if result.jobs_now == "unknown":
        is_empty = result.coverage.is_complete and not result.queues
        reason = "this server has no queue" if is_empty else "not everything was visible"
        if result.doubtful:
            reason = f"those of {listed(result.doubtful, MAX_QUEUES_IN_HEADLINE)} stand still"
        return f"whether jobs run is unknown: {reason}"
    age = result.last_completion
    pulse = f"the last job completed {lasting(age)} ago" if age else "no job was seen to complete"
    is_accepted = any(diagnosis.is_wrong_now for diagnosis in result.accepted)
    return f"no trouble in {queues}{', apart from what you accept' * is_accepted}: {pulse}"


def _in_full(result: Diagnoses) -> Iterator[str]:
    for group in _grouped(result.found):
        yield from map(findings.entry, _entries(group))
    passed = (Entry("pass", check.check, check.promise, check.seen) for check in result.passed)
    facts = [*_facts(result)]
    if len(facts) > FACTS_SHOWN:
        facts[FACTS_SHOWN:] = [f"{len(facts) - FACTS_SHOWN:,} more facts are in --json"]
    aside = (*facts, *_notes(result), *_gaps(result), *_accepted(result))
    yield "\n".join(map(findings.entry, (*aside, *passed)))
    if result.next_steps and not result.is_wrong_now:
        yield findings.steps("If jobs are stuck nevertheless:", result.next_steps)
    yield _summary(result, result.counts)


def _in_brief(result: Diagnoses) -> Iterator[str]:
    """Yield all that is wrong now, and as much of the rest as fits."""
    present = [diagnosis for diagnosis in result.found if diagnosis.is_wrong_now]
    if result.coverage is None:  # the risks of a log or a folder are what was asked for
        present = present or [*result.found]
    for detail in DETAILS:
        accounts, covered = _accounts(result, present, detail)
        if all(account.count("\n") < ACCOUNT_LINES for account in accounts):
            break
    lines = [findings.entry(gap) for gap in _gaps(result) if result.jobs_now == "unknown"]
    explained = set(present)
    risks = [diagnosis for diagnosis in result.found if diagnosis not in explained]
    if settings := {risk.id for risk in risks} & SETTINGS:
        verify = result.commands.sturdis("verify")
        lines.append(findings.entry(f"{counted(len(settings), 'setting')} can lose jobs: {verify}"))
    others = _grouped(risk for risk in risks if risk.id not in SETTINGS)
    optional: list[Entry | str] = [_line(group[0].severity.value, group) for group in others]
    optional += _facts(result, covered)
    optional += _gaps(result) if result.jobs_now != "unknown" else ()
    if result.coverage is None and not result.is_wrong_now:  # a folder's notes warn of a loss
        lines += map(findings.entry, _notes(result))
    elif result.coverage is None or not present:
        optional += _notes(result)
    last = _summary(result, f"{result.counts}; --verbose shows all")
    used = "\n\n".join(("answer", *accounts, "\n".join((*lines, last)))).count("\n") + 1
    room = (INCIDENT_LINES if present or result.doubtful else HEALTHY_LINES) - used
    if room < 0 and len(accounts) == 1:  # the counts by severity may have wrapped
        last = _summary(result, f"{counted(len(result.found), 'problem')}; --verbose shows all")
    for printed in map(findings.entry, optional):
        if (height := printed.count("\n") + 1) <= room:
            lines.append(printed)
            room -= height
    yield from accounts
    yield "\n".join((*lines, last))


def _accounts(
    result: Diagnoses, present: Sequence[Diagnosis], detail: tuple[int, int, bool]
) -> tuple[list[str], set[str]]:
    """Return an account for each queue and for the server, and the places that they cover.

    Only the worst finding of each is explained. The others follow it in a line each.
    """
    accounts: list[str] = []
    positions: dict[str, int] = {}
    most_evidence, most_facts, has_steps = detail
    for group in _grouped(_shortened(diagnosis, most_evidence) for diagnosis in present):
        subjects = _places(group) or [group[0].id if group[0].losses else ""]
        if len(accounts) >= ACCOUNTS or all(subject in positions for subject in subjects):
            line = _line(group[0].severity.value, group)
            if has_steps and len(group) == 1:  # whole, since a step may need the next one
                line = dataclasses.replace(line, do=group[0].do)
            accounts[positions.get(subjects[0], -1)] += f"\n{findings.entry(line)}"
            continue
        positions |= dict.fromkeys(subjects, len(accounts))
        facts = [fact for place, fact in result.facts if place == subjects[0] and place]
        entries = (_with_facts(entry, facts[:most_facts]) for entry in _entries(group))
        accounts.append("\n\n".join(findings.entry(entry, CAUSE_LINE - 2) for entry in entries))
    return accounts, set(positions)


def _shortened(diagnosis: Diagnosis, lines: int) -> Diagnosis:
    return replace(diagnosis.in_brief(), seen="\n".join(diagnosis.seen.split("\n")[:lines]))


def _with_facts(entry: Entry, facts: Sequence[str]) -> Entry:
    return dataclasses.replace(entry, seen="\n".join((entry.seen, *facts)))


def _facts(result: Diagnoses, covered: Collection[str] = ()) -> Iterator[str]:
    for place, fact in result.facts:
        if place not in covered:
            yield f"seen: {place}: {fact}" if place else f"seen: {fact}"


def _notes(result: Diagnoses) -> Iterator[str]:
    return (f"note: {note}" for note in result.notes)


def _gaps(result: Diagnoses) -> Iterator[Entry | str]:
    return map(_unseen, result.unseen)


def _unseen(missing: Unseen) -> Entry | str:
    if OTHER_ERRORS in missing.ids:
        heading, _break, signatures = missing.reason.partition("\n")
        return Entry("unknown", UNSEEN + OTHER_ERRORS, heading, signatures)
    return f"unseen: {missing.reason} [{', '.join(_unseen_ids([missing]))}]"


def _summary(result: Diagnoses, counts: str) -> str:
    if result.coverage is not None and result.coverage.nodes > 1:
        masters = f"{result.coverage.nodes_searched} of {result.coverage.nodes} masters"
        counts = f"Redis Cluster, {masters} were examined; {counts}"
    return findings.remarks([f"{result.target}: {counts}"])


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
