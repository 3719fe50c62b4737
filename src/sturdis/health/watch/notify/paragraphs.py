"""Formats one item of a message: what happened, how many jobs it affects, and what to do."""

import textwrap
from collections.abc import Iterator, Sequence
from datetime import UTC, datetime
from enum import IntEnum

from sturdis.health.doctor.diagnosis import Diagnosis
from sturdis.health.watch.notices import (
    Notice,
    format_group_title,
    format_short_location,
)
from sturdis.model.explanation import Explanation, Likelihood
from sturdis.model.steps import (
    Steps,
    collect_steps,
    iter_step_lines,
    merge_steps,
    select_first_step,
)
from sturdis.text.iso_times import format_iso
from sturdis.text.pasteable import (
    COMMAND_INDENT,
    ensure_period,
)
from sturdis.text.units import capitalize, format_duration, format_list, pluralize, truncate

MAX_EVIDENCE_LENGTH = 220
"""Maximum characters of a summary when a message has to be shortened."""

MAX_HEADLINE_QUEUES = 3
"""Maximum number of queues listed in a headline."""

MAX_QUEUES_SHOWN = 10
"""Maximum number of queues that are shown in detail under one headline."""

NoticeGroup = Sequence[Notice]
"""Notices that differ only in their queue, or all entries of a digest or a list of warnings."""


class DetailLevel(IntEnum):
    """Verbosity of a message item. Each level includes the previous levels."""

    HEADLINE = 0
    SHORT_SUMMARY = 1
    SHORT_WITH_STEP = 2
    ALERT = 3
    """The summary, the likely cause and the first step. Lower levels only meet a size limit."""
    FULL = 4
    """All evidence, causes and steps, with exact times. Used for the watcher's own output."""


def has_recovery_commands(notice: Notice) -> bool:
    """Return whether a notice includes restore or retry commands."""
    return bool(notice.lost_jobs or notice.retry)


def has_details_in_fix(notice: Notice) -> bool:
    """Return whether an alert's first step already runs the command that shows the details."""
    return any(
        f"{notice.details_command} ".startswith(f"{command} ")
        for step in _select_steps(notice, DetailLevel.ALERT)
        for command in step.commands
    )


def format_headline(group: NoticeGroup) -> str:
    """Return a one-line summary of what happened and which queues are affected."""
    first = group[0]
    if first.kind == "digest":
        return "Daily digest"
    if first.kind == "risk" and (count := len(_split_by_finding(group))) > 1:
        return f"{count} configuration warnings"
    names = _format_locations(group)
    if first.kind == "resolved":
        line = " in ".join(filter(None, (first.resolution_headline, names)))
    else:
        label = {"risk": "Configuration warning", "test": "Test"}.get(first.kind)
        title = format_group_title([notice.finding for notice in group])
        line = ": ".join(filter(None, (label, names, title)))
    return _to_single_line(line)


def format_paragraph(group: NoticeGroup, detail: DetailLevel) -> str:
    """Format a notice group as text, starting with its headline."""
    first = group[0]
    if detail is DetailLevel.HEADLINE:
        return f"{format_headline(group)} [{first.finding.id}]"
    if first.kind == "digest":
        return "\n".join((format_headline(group), *_iter_digest_lines(group, detail)))
    if first.kind == "risk" and len(warnings := _split_by_finding(group)) > 1:
        if detail is DetailLevel.FULL:
            paragraphs = "\n\n".join(format_paragraph(warning, detail) for warning in warnings)
            return f"{format_headline(group)}\n{paragraphs}"
        items = (f"- {_format_brief(warning, detail)}" for warning in warnings)
        return "\n".join((format_headline(group), *items))

    detailed_notices = sorted(group, key=lambda notice: not notice.retry)[:MAX_QUEUES_SHOWN]
    lines = [format_headline(group)]
    facts = {notice: _format_facts(notice, detail) for notice in detailed_notices}
    # One loss has one count for all its queues. Other counts belong to a single queue.
    is_shared = len(facts) == 1 or first.finding.losses or not first.finding.queue
    if is_shared and len(set(facts.values())) == 1:
        lines.append(capitalize(facts[detailed_notices[0]]))
        locations = [_format_location(notice.finding) for notice in detailed_notices]
        if locations[MAX_HEADLINE_QUEUES:]:
            lines.append(f"Also affected: {', '.join(locations[MAX_HEADLINE_QUEUES:])}")
    else:
        for notice, text in facts.items():
            location = _format_location(notice.finding)
            lines.append(f"{location}: {text}" if text and location else capitalize(text))
    if omitted_count := len(group) - len(detailed_notices):
        lines.append(
            f"See the dashboard or the --json output for {pluralize(omitted_count, 'more queue')}."
        )
    if first.kind != "resolved":
        lines.append(first.note)
        lines.append(_format_causes(detailed_notices, detail))
    if detail >= DetailLevel.SHORT_WITH_STEP:
        steps = merge_steps(_select_steps(notice, detail) for notice in detailed_notices)
        for line, is_command in iter_step_lines(steps, "Next:" if first.is_over else "Fix:"):
            lines.append(COMMAND_INDENT + line if is_command else line)
    lines.append(_format_status(group, detail))
    return "\n".join(filter(None, lines))


def _format_facts(notice: Notice, detail: DetailLevel) -> str:
    if notice.kind == "resolved":
        # Without a recovery, the headline has only the finding's ID.
        original = "" if notice.recovery else f"The original alert was: {notice.finding.what}."
        return " ".join(filter(None, (original, notice.note, notice.queue_state)))
    evidence = _format_evidence(notice.finding, detail)
    return f"{evidence}." if evidence.endswith(")") else ensure_period(evidence)


def _format_evidence(finding: Diagnosis, detail: DetailLevel) -> str:
    explanation = finding.explanation
    if detail is DetailLevel.FULL:
        return explanation.revise(subject="").seen
    if detail is DetailLevel.ALERT:
        return _to_single_line(explanation.summary)
    return textwrap.shorten(explanation.summary, MAX_EVIDENCE_LENGTH, placeholder=" …")


def _to_single_line(text: str) -> str:
    """Remove the line breaks and indentation that would make a user's text look like a command."""
    return text.replace("\n", " ").lstrip()


def _format_causes(group: NoticeGroup, detail: DetailLevel) -> str:
    if detail is DetailLevel.FULL:
        return group[0].finding.explanation.why
    # One queue's cause must not be claimed for the others.
    likely = {notice.finding.explanation.get_causes(Likelihood.LIKELY) for notice in group}
    if detail is DetailLevel.ALERT and len(likely) == 1:
        return Explanation(causes=likely.pop()).why
    return ""


def _select_steps(notice: Notice, detail: DetailLevel) -> Steps:
    if notice.kind == "resolved":
        return collect_steps(notice.retry)
    if detail is DetailLevel.FULL:
        return notice.finding.steps
    return () if notice.kind == "risk" else select_first_step(notice.finding.steps)


def _split_by_finding(group: NoticeGroup) -> list[NoticeGroup]:
    """Split a list of configuration warnings into groups that differ only in their queue."""
    groups: dict[tuple[str, str], list[Notice]] = {}
    for notice in group:
        groups.setdefault((notice.finding.id, notice.finding.title), []).append(notice)
    return list(groups.values())


def format_effect(group: NoticeGroup, detail: DetailLevel) -> str:
    """Format a problem in one line, because the item above it has its cause and fix."""
    return f"Related: {_format_brief(group, detail)}"


def _format_brief(group: NoticeGroup, detail: DetailLevel) -> str:
    finding = group[0].finding
    names = _format_locations(group)
    title = f"{names}: {finding.title}" if names else capitalize(finding.title)
    summary = "" if group[1:] else capitalize(_format_facts(group[0], detail))
    return " ".join(filter(None, (f"{title}.", summary, f"[{finding.id}]")))


def _format_location(finding: Diagnosis) -> str:
    return _to_single_line(format_short_location(finding))


def _format_locations(group: NoticeGroup) -> str:
    locations = filter(None, (_format_location(notice.finding) for notice in group))
    return format_list([truncate(location) for location in locations], MAX_HEADLINE_QUEUES)


def _iter_digest_lines(entries: NoticeGroup, detail: DetailLevel) -> Iterator[str]:
    by_id: dict[str, list[Diagnosis]] = {}
    for notice in entries:
        by_id.setdefault(notice.finding.id, []).append(notice.finding)
    for name, findings in by_id.items():
        detailed_findings = findings if detail is DetailLevel.FULL else findings[:MAX_QUEUES_SHOWN]
        for finding in detailed_findings:
            fact = _format_evidence(finding, detail)
            yield ": ".join(
                filter(None, (_format_location(finding), finding.what, f"{fact} [{name}]"))
            )
        if others := [_format_location(finding) for finding in findings[len(detailed_findings) :]]:
            yield f"Also affected: {format_list(others, MAX_QUEUES_SHOWN)}"


def _format_status(group: NoticeGroup, detail: DetailLevel) -> str:
    first = group[0]
    since = first.finding.since or first.at
    severity = first.finding.severity.value

    def format_time(seconds: float) -> str:
        if detail is DetailLevel.FULL:
            return format_iso(seconds)
        time = datetime.fromtimestamp(seconds, UTC)
        return f"{time:%H:%M} UTC" if first.at - seconds < 12 * 3600 else f"{time:%b %d, %H:%M} UTC"

    max_duration = format_duration(
        max(notice.end - (notice.finding.since or notice.end) for notice in group)
    )
    start_time = format_time(since)
    end_time = format_time(first.at)
    period = f"at {end_time}" if start_time == end_time else f"between {start_time} and {end_time}"
    status = {
        "event": f"{severity.capitalize()}, {period}",
        "ready": "This message is sent only once",
        "problem": f"{severity.capitalize()} since {format_time(since)}",
        "reminder": f"Still {severity}, since {format_time(since)}",
        "resolved": f"Lasted {'up to' if group[1:] else 'about'} {max_duration}, "
        f"until {format_time(first.end)}",
    }.get(first.kind, severity.capitalize())
    return f"{status} [{first.finding.id}]"
