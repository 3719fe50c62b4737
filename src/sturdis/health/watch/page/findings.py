"""Renders the dashboard's expandable rows for findings, events and the backup."""

import re
from collections.abc import Callable, Iterable, Iterator, Sequence
from itertools import pairwise

from sturdis.health.doctor.diagnosis import Diagnosis
from sturdis.health.watch.notices import Notice, format_group_title, get_finding_key, get_group_key
from sturdis.health.watch.observe.backup import ArchiveView
from sturdis.health.watch.page import markup
from sturdis.health.watch.page.status import HealthSummary
from sturdis.health.watch.rounds import is_check_overdue
from sturdis.model.commands import DEFAULT_COMMANDS
from sturdis.model.explanation import (
    group_causes,
)
from sturdis.model.report import Severity
from sturdis.model.steps import (
    iter_step_lines,
)
from sturdis.text import pages
from sturdis.text.iso_times import format_utc
from sturdis.text.pages import escape_text
from sturdis.text.pasteable import COMMAND_INDENT, split_commands
from sturdis.text.units import capitalize, format_duration, format_list, pluralize, truncate

MAX_BACKUP_ROWS = 10
"""Maximum number of rows in the restorable range and data loss lists."""

MAX_VISIBLE_ROWS = 3
"""Number of rows shown before a list is collapsed, to keep the queues above the fold."""


FindingFormatter = Callable[[Diagnosis], str]


def render_advice(do: str) -> str:
    """Render advice as HTML, with commands that can be selected with one click."""
    return "\n".join(map(_render_advice_line, do.split("\n")))


def _render_advice_line(line: str) -> str:
    if line.startswith(COMMAND_INDENT):
        return _render_command(line.removeprefix(COMMAND_INDENT))
    parts: list[str] = []
    for prose, command in split_commands(line):
        is_alternative = bool(parts) and prose.startswith("; ")  # it gets a line of its own
        parts.append(_render_prose(f"\n{prose[2:]}" if is_alternative else prose))
        parts.append(_render_command(command) if command else "")
    return "".join(parts)


def _render_prose(prose: str) -> str:
    return escape_text(re.sub(" {3,}", " ", prose))


def _render_command(command: str) -> str:
    return f'<code>{escape_text(command)}</code><button class="copy" aria-label="Copy"></button>'


def render_problems(
    findings: Sequence[Diagnosis], health: HealthSummary, limit: int | None
) -> Iterator[str]:
    """Yield HTML rows for current problems. `findings` must be sorted most severe first."""
    groups = _group_findings(findings)
    # Server problems are not in the queue table, so list the worst one first unless it is minor.
    major = (group for group in groups if group[0].severity is not Severity.MINOR)
    server_problem = next((group for group in major if not group[0].queue_label), None)
    groups.sort(key=lambda group: group is not server_problem)
    collapsed = [finding for group in groups[MAX_VISIBLE_ROWS:] for finding in group]
    label = pluralize(len(collapsed), "more problem")
    if server_count := sum(not finding.queue_label for finding in collapsed):
        label += f", including {pluralize(server_count, 'server problem')}"
    ordered = (finding for group in groups for finding in group)
    rows = render_finding_rows(ordered, health.note, limit, evidence=health.format_evidence)
    return render_collapsed_list("problems", list(rows), label)


def render_collapsed_list(name: str, rows: Sequence[str], label: str = "") -> Iterator[str]:
    """Yield the first few rows of a list, followed by an expandable row for the rest."""
    yield from rows[:MAX_VISIBLE_ROWS]
    if rest := rows[MAX_VISIBLE_ROWS:]:
        yield markup.render_expandable(name, "more", label or f"{len(rest):,} more", rest)


def _group_findings(findings: Iterable[Diagnosis]) -> list[list[Diagnosis]]:
    groups: dict[tuple[object, ...], list[Diagnosis]] = {}
    for finding in findings:
        groups.setdefault(get_group_key(finding), []).append(finding)
    return list(groups.values())


def render_finding_rows(
    findings: Iterable[Diagnosis],
    note: FindingFormatter,
    limit: int | None,
    *,
    evidence: FindingFormatter = lambda finding: finding.explanation.seen,
    scope: str = "",
    is_open: bool = False,
) -> Iterator[str]:
    """Yield one HTML row per finding. Queues with the same finding share a row.

    Args:
        findings: The findings, in display order.
        note: Returns the text shown at the end of a row.
        limit: Maximum number of queues per shared row, or None for no limit.
        evidence: Returns the text shown as a finding's evidence.
        scope: Distinguishes these rows from other rows for the same findings.
        is_open: Whether the rows are initially expanded.
    """
    for group in _group_findings(findings):
        rows = [
            _render_row(finding, note(finding), evidence(finding), scope, is_open=is_open)
            for finding in group[:limit]
        ]
        if len(group) == 1:
            yield from rows
            continue
        if omitted_count := len(group) - len(rows):
            rows.append(
                f'<p class="dim">{omitted_count:,} more: open a queue to see its details.</p>'
            )
        first = group[0]
        rank = first.severity.value
        subject = pluralize(len(group), "queue" if first.queue_label else "finding")
        locations = [truncate(finding.queue_label or finding.node) for finding in group]
        title = format_group_title(group)
        what = f"{title} ({format_list(locations, 3)})" if all(locations) else title
        has_one_note = len(set(map(note, group))) == 1
        summary = _render_summary(
            markup.render_tag(rank, rank), subject, what, note(first) if has_one_note else ""
        )
        identity = f"{scope} {first.id} {first.what}"
        yield markup.render_expandable(identity, f"{rank} group", summary, rows, is_open=is_open)


def _render_row(finding: Diagnosis, note: str, evidence: str, scope: str, *, is_open: bool) -> str:
    rank = finding.severity.value
    summary = _render_summary(
        markup.render_tag(rank, rank), finding.queue_label or finding.node, finding.what, note
    )
    details = _render_definition_list(_iter_finding_details(finding, evidence))
    return markup.render_expandable(
        scope + get_finding_key(finding), rank, summary, details, is_open=is_open
    )


def _render_summary(tag: str, subject: str, what: str, note: str) -> str:
    title = escape_text(what)
    if subject:
        title = f"<b>{escape_text(truncate(subject))}:</b> {escape_text(what)}"
    return f'{tag} <span class="title">{title}</span> <small>{escape_text(note)}</small>'


def _iter_finding_details(finding: Diagnosis, evidence: str) -> Iterator[tuple[str, str]]:
    explanation = finding.explanation
    yield "Evidence", escape_text(evidence)
    yield "Explanation", escape_text(explanation.impact)
    for label, causes in group_causes(explanation.causes):
        text = "\n".join(f"- {cause}" for cause in causes) if causes[1:] else f"{causes[0]}."
        yield label, escape_text(capitalize(text))
    lines = (
        _render_command(line) if is_command else escape_text(line)
        for line, is_command in iter_step_lines(explanation.steps)
    )
    yield "Fix", "\n".join(lines)
    yield "Finding ID", escape_text(finding.id)


def _render_definition_list(entries: Iterable[tuple[str, str]]) -> Iterator[str]:
    yield "<dl>"
    yield from (f"<dt>{label}</dt><dd>{content}</dd>" for label, content in entries if content)
    yield "</dl>"


def render_events(notices: Sequence[Notice], limit: int | None, every: float) -> Iterator[str]:
    """Yield HTML rows for restarts, failovers, flushes and data losses, newest first."""
    by_time: dict[float, list[Diagnosis]] = {}
    for notice in reversed(notices):
        by_time.setdefault(notice.at, []).append(notice.finding)
    rows: list[str] = []
    for timestamp, findings in list(by_time.items())[:limit]:
        times = {finding: _format_event_time(finding, timestamp, every) for finding in findings}
        rows += render_finding_rows(findings, times.__getitem__, limit, scope=f"event {timestamp}")
    return render_collapsed_list("events", rows, "Earlier events")


def _format_event_time(event: Diagnosis, detected_at: float, every: float) -> str:
    if event.since and is_check_overdue(detected_at - event.since, every):
        return f"{format_utc(event.since)} to {format_utc(detected_at)}"
    return format_utc(detected_at)


def render_resolutions(notices: Sequence[Notice]) -> Iterator[str]:
    """Yield HTML rows for resolved findings, newest first."""
    rows = []
    for notice in reversed(notices):
        finding = notice.finding
        what = notice.resolution_headline
        summary = _render_summary(
            "", finding.queue_label or finding.node, what, format_utc(notice.end)
        )
        entries = (
            ("Alert", escape_text(finding.what)),
            ("Duration", format_duration(notice.end - finding.since) if finding.since else ""),
            ("Details", escape_text(notice.note)),
            ("Next step", render_advice(capitalize(notice.retry))),
            ("Finding ID", escape_text(finding.id)),
        )
        identity = f"ended {notice.at} {notice.key}"
        rows.append(
            markup.render_expandable(identity, "minor", summary, _render_definition_list(entries))
        )
    return render_collapsed_list("ended", rows)


def render_backup(view: ArchiveView, now: float) -> Iterator[str]:
    """Yield HTML for the restorable ranges, the last restore test and recent data losses."""
    yield pages.key_value_table(
        (
            ("Location", view.address),
            *_describe_ranges(view, now),
            *_describe_backup_checks(view, now),
        )
    )
    missing_first = sorted(view.accidents, key=lambda loss: not loss.is_missing)
    for loss in missing_first[:MAX_BACKUP_ROWS]:
        rank = "critical" if loss.is_missing else "minor"
        tag = markup.render_tag(rank, "data loss") if loss.is_missing else ""
        summary = _render_summary(tag, "", loss.what, format_utc(loss.at))
        fix = _render_definition_list([("Fix", render_advice(loss.do))])
        yield markup.render_expandable(
            f"loss {loss.at}", rank, summary, fix, is_open=loss.is_missing
        )
    hints = []
    if view.exports or view.chains[MAX_BACKUP_ROWS:]:
        hints.append(
            f"{DEFAULT_COMMANDS.sturdis('archive', 'list', view.address)}    lists restore points"
        )
    if view.accidents[MAX_BACKUP_ROWS:] or not view.is_searched:
        log = DEFAULT_COMMANDS.sturdis("archive", "log", view.address, "--losses")
        hints.append(f"{log}    lists all data losses, including any not shown here")
    yield from (f"<p>{render_advice(hint)}</p>" for hint in hints)


def _describe_ranges(view: ArchiveView, now: float) -> Iterator[tuple[str, str]]:
    if times := [time_ms / 1000 for time_ms in view.exports]:
        yield (
            "Exports",
            f"{len(times):,}, from {format_utc(times[0])} to {format_utc(times[-1])}",
        )
        if gap := max(pairwise(times), key=lambda pair: pair[1] - pair[0], default=None):
            yield "Longest gap", _format_gap(*gap)
    overview = view.overview
    is_running = overview and overview.lag_bytes is not None and not overview.fault_codes
    end = None
    for chain in view.chains[-MAX_BACKUP_ROWS:]:
        start = chain.begin_ms / 1000
        if end is not None and start > end:
            yield "Gap", _format_gap(end, start)
        end = chain.end_ms / 1000
        until = f"to {format_utc(end)}"
        # The ranges are cached, so a running backup has already passed the end of the newest.
        if is_running and chain is view.chains[-1] and not chain.problems:
            until = f"onward (last listed {format_duration(now - view.at)} ago)"
        name = "Damaged" if chain.problems else "Restorable"
        yield name, "; ".join((f"{format_utc(start)} {until}", *chain.problems))
    if not (view.exports or view.chains or view.error):
        yield "Restorable", "nothing"


def _format_gap(start: float, end: float) -> str:
    return f"{format_utc(start)} to {format_utc(end)} ({format_duration(end - start)})"


def _describe_backup_checks(view: ArchiveView, now: float) -> Iterator[tuple[str, str]]:
    if restore_test := view.proof:
        timestamp = restore_test.time_ms / 1000
        passed = f"passed, with {pluralize(restore_test.jobs, 'job')}"
        if restore_test.left_out:
            passed += f", but {restore_test.scope_note}"
        result = (
            f"failed: {'; '.join(restore_test.differences)}" if restore_test.differences else passed
        )
        yield (
            "Restore test",
            f"{format_utc(timestamp)}, {format_duration(now - timestamp)} ago: {result}",
        )
    elif not view.error:
        yield "Restore test", "none recorded"
    yield ("Read error", view.error) if view.error else ("Checked", format_utc(view.at))
