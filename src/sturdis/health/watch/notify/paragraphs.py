"""Formats one item of a message: what happened, how many jobs it affects, and what to do."""

from collections.abc import Iterator, Sequence
from datetime import UTC, datetime
from enum import IntEnum

from sturdis.health.doctor.diagnosis import Diagnosis
from sturdis.health.watch.advice import merged, without_repeats
from sturdis.health.watch.notices import Notice, short_place, shown_time
from sturdis.model.precautions import MAY_EMPTY
from sturdis.text.pasteable import COMMAND_INDENT, advice_lines, advice_steps, with_period
from sturdis.text.units import capitalized, counted, lasting, listed, shortened

PROSE_LENGTH = 220
"""Maximum characters of evidence per queue when a message has to be shortened."""

QUEUES_NAMED = 3
"""Maximum number of queues that a headline names."""

QUEUES_SHOWN = 10
"""Maximum number of queues that are shown in detail under one headline."""

Group = Sequence[Notice]
"""Notices that differ only in their queue."""


class Detail(IntEnum):
    """How much of an item is shown. Each level adds to the one before."""

    HEADLINE = 0
    FIRST_FACTS = 1
    FIRST_STEP = 2
    ALL_FACTS = 3
    ALL_STEPS = 4
    CAUSES = 5
    FULL = 6
    """Adds the less likely causes and exact times. Used for the watcher's own output."""


def brings_jobs_back(notice: Notice) -> bool:
    """Return whether a notice has the commands that restore or retry jobs."""
    return bool(notice.lost_jobs or notice.retry)


def headline(group: Group) -> str:
    """Return one line that says what has happened, and to which queues."""
    first = group[0]
    if first.kind == "digest":
        return "Daily digest"
    locations = (short_place(notice.finding) for notice in group)
    names = listed([shortened(location) for location in locations if location], QUEUES_NAMED)
    if first.kind == "resolved":
        line = " in ".join(filter(None, (first.resolution_headline, names)))
    else:
        label = {"risk": "Configuration warning", "test": "Test"}.get(first.kind)
        line = ": ".join(filter(None, (label, names, first.finding.what)))
    return line.replace("\n", " ")


def paragraph(group: Group, detail: Detail) -> str:
    """Return an item as text. Its first line is the headline."""
    first = group[0]
    if detail is Detail.HEADLINE:
        return f"{headline(group)} [{first.finding.id}]"
    if first.kind == "digest":
        return "\n".join((headline(group), *_digest_lines(group, detail)))

    detailed_notices = sorted(group, key=lambda notice: not notice.retry)[:QUEUES_SHOWN]
    lines = [headline(group)]
    for notice in detailed_notices:
        facts = _facts(notice, detail)
        location = short_place(notice.finding)
        lines.append(
            f"{location}: {facts}" if facts and location and group[1:] else capitalized(facts)
        )
    if omitted_count := len(group) - len(detailed_notices):
        lines.append(
            f"See the dashboard or the --json output for {counted(omitted_count, 'more queue')}."
        )
    if first.kind != "resolved":
        lines.append(first.note)
        if detail >= Detail.CAUSES:
            lines.append(_shown(first.finding, detail).why)
    if detail >= Detail.FIRST_STEP:
        lines += _advice(detailed_notices, detail)
    lines.append(_status(group, detail))
    return "\n".join(filter(None, lines))


def _shown(finding: Diagnosis, detail: Detail) -> Diagnosis:
    return finding if detail is Detail.FULL else finding.summarize()


def _facts(notice: Notice, detail: Detail) -> str:
    if notice.kind == "resolved":
        # Without a recovery, the headline has only the finding's ID.
        original = "" if notice.recovery else f"The original alert was: {notice.finding.what}."
        return " ".join(filter(None, (original, notice.note, notice.queue_state)))
    evidence = notice.finding.seen.removeprefix(f"{notice.finding.place}: ")
    if detail < Detail.ALL_FACTS:
        evidence = _first_facts(evidence)
    return "\n".join(map(with_period, evidence.split("\n")))


def _first_facts(evidence: str) -> str:
    """Return as many whole facts as fit into `PROSE_LENGTH`."""
    if len(evidence) <= PROSE_LENGTH:
        return evidence
    end = max(evidence.rfind(mark, PROSE_LENGTH // 4, PROSE_LENGTH) for mark in (". ", "; ", "\n"))
    return f"{evidence[:end]} …" if end > 0 else shortened(evidence, PROSE_LENGTH)


def _advice(group: Group, detail: Detail) -> Iterator[str]:
    """Yield the steps for every queue, with each command alone on its line."""
    is_resolved = group[0].kind == "resolved"
    remedies = []
    for notice in group:
        remedy = notice.retry if is_resolved else _shown(notice.finding, detail).do
        # A restore, or a step that may empty the server, is only safe with the steps around it.
        if detail < Detail.ALL_STEPS and not notice.lost_jobs and MAY_EMPTY not in remedy:
            remedy = "".join(advice_steps(remedy)[:1])
        remedies.append(remedy)
    # Steps common to several losses, such as a warning, come after all restore commands.
    if group[0].kind == "event":
        remedies = [*without_repeats(remedies)]
    if advice := merged(remedies):
        for line, is_command in advice_lines(advice, "Next:" if is_resolved else "Fix:"):
            yield COMMAND_INDENT + line if is_command else line


def _digest_lines(entries: Group, detail: Detail) -> Iterator[str]:
    by_id: dict[str, list[Diagnosis]] = {}
    for notice in entries:
        by_id.setdefault(notice.finding.id, []).append(notice.finding)
    for name, findings in by_id.items():
        detailed_findings = findings if detail is Detail.FULL else findings[:QUEUES_SHOWN]
        for finding in detailed_findings:
            fact = finding.seen.removeprefix(f"{finding.place}: ")
            if detail < Detail.ALL_FACTS:
                fact = _first_facts(fact)
            yield ": ".join(filter(None, (short_place(finding), finding.what, f"{fact} [{name}]")))
        if others := [short_place(finding) for finding in findings[len(detailed_findings) :]]:
            yield f"Also affected: {listed(others, QUEUES_SHOWN)}"


def _status(group: Group, detail: Detail) -> str:
    first = group[0]
    since, severity = first.finding.since or first.at, first.finding.severity.value

    def format_time(seconds: float) -> str:
        if detail is Detail.FULL:
            return shown_time(seconds)
        time = datetime.fromtimestamp(seconds, UTC)
        return f"{time:%H:%M} UTC" if first.at - seconds < 12 * 3600 else f"{time:%b %d, %H:%M} UTC"

    max_duration = lasting(max(notice.at - (notice.finding.since or notice.at) for notice in group))
    start_time, end_time = format_time(since), format_time(first.at)
    period = f"at {end_time}" if start_time == end_time else f"between {start_time} and {end_time}"
    status = {
        "event": f"{severity.capitalize()}, {period}",
        "problem": f"{severity.capitalize()} since {format_time(since)}",
        "reminder": f"Still {severity}, since {format_time(since)}",
        "resolved": f"Lasted {'up to' if group[1:] else 'about'} {max_duration}, until {format_time(first.at)}",
    }.get(first.kind, severity.capitalize())
    return f"{status} [{first.finding.id}]"
