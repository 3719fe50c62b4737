"""Formats one item of a message: what happened, how many jobs it affects, and what to do."""

from collections.abc import Iterator, Sequence
from datetime import UTC, datetime
from enum import IntEnum

from sturdis.health.doctor.diagnosis import Diagnosis
from sturdis.health.watch.advice import drop_repeated_steps, merge_advice
from sturdis.health.watch.notices import Notice, format_short_location, format_time_seconds
from sturdis.model.precautions import DATA_LOSS_MARKER
from sturdis.text.pasteable import (
    COMMAND_INDENT,
    ensure_period,
    format_advice_lines,
    split_advice_steps,
)
from sturdis.text.units import capitalize, format_duration, format_list, pluralize, truncate

MAX_EVIDENCE_LENGTH = 220
"""Maximum characters of evidence per queue when a message has to be shortened."""

MAX_HEADLINE_QUEUES = 3
"""Maximum number of queues listed in a headline."""

MAX_QUEUES_SHOWN = 10
"""Maximum number of queues that are shown in detail under one headline."""

NoticeGroup = Sequence[Notice]
"""Notices that differ only in their queue."""


class DetailLevel(IntEnum):
    """Verbosity of a message item. Each level includes the previous levels."""

    HEADLINE = 0
    FIRST_FACTS = 1
    FIRST_STEP = 2
    ALL_FACTS = 3
    ALL_STEPS = 4
    CAUSES = 5
    FULL = 6
    """Adds the less likely causes and exact times. Used for the watcher's own output."""


def has_recovery_commands(notice: Notice) -> bool:
    """Return whether a notice includes restore or retry commands."""
    return bool(notice.lost_jobs or notice.retry)


def format_headline(group: NoticeGroup) -> str:
    """Return a one-line summary of what happened and which queues are affected."""
    first = group[0]
    if first.kind == "digest":
        return "Daily digest"
    locations = (format_short_location(notice.finding) for notice in group)
    names = format_list(
        [truncate(location) for location in locations if location], MAX_HEADLINE_QUEUES
    )
    if first.kind == "resolved":
        line = " in ".join(filter(None, (first.resolution_headline, names)))
    else:
        label = {"risk": "Configuration warning", "test": "Test"}.get(first.kind)
        line = ": ".join(filter(None, (label, names, first.finding.what)))
    return line.replace("\n", " ")


def format_paragraph(group: NoticeGroup, detail: DetailLevel) -> str:
    """Format a notice group as text, starting with its headline."""
    first = group[0]
    if detail is DetailLevel.HEADLINE:
        return f"{format_headline(group)} [{first.finding.id}]"
    if first.kind == "digest":
        return "\n".join((format_headline(group), *_iter_digest_lines(group, detail)))

    detailed_notices = sorted(group, key=lambda notice: not notice.retry)[:MAX_QUEUES_SHOWN]
    lines = [format_headline(group)]
    for notice in detailed_notices:
        facts = _format_facts(notice, detail)
        location = format_short_location(notice.finding)
        lines.append(
            f"{location}: {facts}" if facts and location and group[1:] else capitalize(facts)
        )
    if omitted_count := len(group) - len(detailed_notices):
        lines.append(
            f"See the dashboard or the --json output for {pluralize(omitted_count, 'more queue')}."
        )
    if first.kind != "resolved":
        lines.append(first.note)
        if detail >= DetailLevel.CAUSES:
            lines.append(_apply_detail_level(first.finding, detail).why)
    if detail >= DetailLevel.FIRST_STEP:
        lines += _iter_advice_lines(detailed_notices, detail)
    lines.append(_format_status(group, detail))
    return "\n".join(filter(None, lines))


def _apply_detail_level(finding: Diagnosis, detail: DetailLevel) -> Diagnosis:
    return finding if detail is DetailLevel.FULL else finding.summarize()


def _format_facts(notice: Notice, detail: DetailLevel) -> str:
    if notice.kind == "resolved":
        # Without a recovery, the headline has only the finding's ID.
        original = "" if notice.recovery else f"The original alert was: {notice.finding.what}."
        return " ".join(filter(None, (original, notice.note, notice.queue_state)))
    evidence = notice.finding.seen.removeprefix(f"{notice.finding.place}: ")
    if detail < DetailLevel.ALL_FACTS:
        evidence = _truncate_evidence(evidence)
    return "\n".join(map(ensure_period, evidence.split("\n")))


def _truncate_evidence(evidence: str) -> str:
    """Truncate evidence to `MAX_EVIDENCE_LENGTH`, preferably at a sentence boundary."""
    if len(evidence) <= MAX_EVIDENCE_LENGTH:
        return evidence
    end = max(
        evidence.rfind(mark, MAX_EVIDENCE_LENGTH // 4, MAX_EVIDENCE_LENGTH)
        for mark in (". ", "; ", "\n")
    )
    return f"{evidence[:end]} …" if end > 0 else truncate(evidence, MAX_EVIDENCE_LENGTH)


def _iter_advice_lines(group: NoticeGroup, detail: DetailLevel) -> Iterator[str]:
    """Yield the advice for each queue, with one command per line."""
    is_resolved = group[0].kind == "resolved"
    remedies = []
    for notice in group:
        remedy = notice.retry if is_resolved else _apply_detail_level(notice.finding, detail).do
        # A restore, or a step that may empty the server, is only safe with the steps around it.
        if (
            detail < DetailLevel.ALL_STEPS
            and not notice.lost_jobs
            and DATA_LOSS_MARKER not in remedy
        ):
            remedy = "".join(split_advice_steps(remedy)[:1])
        remedies.append(remedy)
    # Steps common to several losses, such as a warning, come after all restore commands.
    if group[0].kind == "event":
        remedies = [*drop_repeated_steps(remedies)]
    if advice := merge_advice(remedies):
        for line, is_command in format_advice_lines(advice, "Next:" if is_resolved else "Fix:"):
            yield COMMAND_INDENT + line if is_command else line


def _iter_digest_lines(entries: NoticeGroup, detail: DetailLevel) -> Iterator[str]:
    by_id: dict[str, list[Diagnosis]] = {}
    for notice in entries:
        by_id.setdefault(notice.finding.id, []).append(notice.finding)
    for name, findings in by_id.items():
        detailed_findings = findings if detail is DetailLevel.FULL else findings[:MAX_QUEUES_SHOWN]
        for finding in detailed_findings:
            fact = finding.seen.removeprefix(f"{finding.place}: ")
            if detail < DetailLevel.ALL_FACTS:
                fact = _truncate_evidence(fact)
            yield ": ".join(
                filter(None, (format_short_location(finding), finding.what, f"{fact} [{name}]"))
            )
        if others := [
            format_short_location(finding) for finding in findings[len(detailed_findings) :]
        ]:
            yield f"Also affected: {format_list(others, MAX_QUEUES_SHOWN)}"


def _format_status(group: NoticeGroup, detail: DetailLevel) -> str:
    first = group[0]
    since = first.finding.since or first.at
    severity = first.finding.severity.value

    def format_time(seconds: float) -> str:
        if detail is DetailLevel.FULL:
            return format_time_seconds(seconds)
        time = datetime.fromtimestamp(seconds, UTC)
        return f"{time:%H:%M} UTC" if first.at - seconds < 12 * 3600 else f"{time:%b %d, %H:%M} UTC"

    max_duration = format_duration(
        max(notice.at - (notice.finding.since or notice.at) for notice in group)
    )
    start_time = format_time(since)
    end_time = format_time(first.at)
    period = f"at {end_time}" if start_time == end_time else f"between {start_time} and {end_time}"
    status = {
        "event": f"{severity.capitalize()}, {period}",
        "problem": f"{severity.capitalize()} since {format_time(since)}",
        "reminder": f"Still {severity}, since {format_time(since)}",
        "resolved": f"Lasted {'up to' if group[1:] else 'about'} {max_duration}, "
        f"until {format_time(first.at)}",
    }.get(first.kind, severity.capitalize())
    return f"{status} [{first.finding.id}]"
