"""Renders the dashboard's expandable rows for findings, events and the backup."""

import re
from collections.abc import Callable, Iterable, Iterator, Sequence
from itertools import pairwise

from sturdis.health.doctor.diagnosis import LESS_LIKELY, POSSIBLE, Diagnosis
from sturdis.health.watch.notices import Notice, key_of
from sturdis.health.watch.observe.backup import ArchiveView
from sturdis.health.watch.page import markup
from sturdis.health.watch.page.charts import when
from sturdis.model.commands import PLAIN
from sturdis.model.report import Severity
from sturdis.text import pages
from sturdis.text.pages import text
from sturdis.text.pasteable import COMMAND_INDENT, split_commands
from sturdis.text.units import capitalized, counted, lasting, listed, shortened

MAX_LISTED = 10
"""Maximum number of restorable ranges, and of losses, that the page lists."""

VISIBLE_ROWS = 3
"""A longer list is collapsed after this many rows, to keep the queues on the first screen."""

_CAUSE_HEADING = re.compile(rf"(Likely cause:|{POSSIBLE}s?:|{LESS_LIKELY})")

Note = Callable[[Diagnosis], str]
"""Returns the text at the end of a finding's row, such as its age."""


def advice(do: str) -> str:
    """Render advice as HTML, with commands that can be selected with one click."""
    return "\n".join(map(_advice_line, do.split("\n")))


def _advice_line(line: str) -> str:
    if line.startswith(COMMAND_INDENT):
        return _command(line.removeprefix(COMMAND_INDENT))
    parts: list[str] = []
    for prose, command in split_commands(line):
        is_alternative = bool(parts) and prose.startswith("; ")  # it gets a line of its own
        parts.append(_prose(f"\n{prose[2:]}" if is_alternative else prose))
        parts.append(_command(command) if command else "")
    return "".join(parts)


def _prose(prose: str) -> str:
    return text(re.sub(" {3,}", " ", prose))


def _command(command: str) -> str:
    return f'<code>{text(command)}</code><button class="copy" aria-label="Copy"></button>'


def problems(findings: Sequence[Diagnosis], note: Note, limit: int | None) -> Iterator[str]:
    """Yield the rows of current problems, which are given worst first."""
    groups = _grouped(findings)
    # Server problems are not in the queue table, so list the worst one first unless it is minor.
    major = (group for group in groups if group[0].severity is not Severity.MINOR)
    server_problem = next((group for group in major if not group[0].place), None)
    groups.sort(key=lambda group: group is not server_problem)
    collapsed = [finding for group in groups[VISIBLE_ROWS:] for finding in group]
    label = counted(len(collapsed), "more problem")
    if server_count := sum(not finding.place for finding in collapsed):
        label += f", including {counted(server_count, 'server problem')}"
    rows = cards((finding for group in groups for finding in group), note, limit)
    return folded("problems", list(rows), label)


def folded(name: str, rows: Sequence[str], label: str = "") -> Iterator[str]:
    """Yield the first rows of the list `name`, and one row that expands to the rest."""
    yield from rows[:VISIBLE_ROWS]
    if rest := rows[VISIBLE_ROWS:]:
        yield markup.expandable(name, "more", label or f"{len(rest):,} more", rest)


def _grouped(findings: Iterable[Diagnosis]) -> list[list[Diagnosis]]:
    groups: dict[tuple[object, ...], list[Diagnosis]] = {}
    for finding in findings:
        groups.setdefault((finding.id, finding.severity, finding.what), []).append(finding)
    return list(groups.values())


def cards(
    findings: Iterable[Diagnosis],
    note: Note,
    limit: int | None,
    *,
    scope: str = "",
    is_open: bool = False,
) -> Iterator[str]:
    """Yield one HTML row per finding. Queues with the same finding share a row.

    Args:
        findings: The findings, in order.
        note: Returns the text at the end of a row.
        limit: How many queues a shared row lists; None lists all.
        scope: Distinguishes these rows from others on the page for the same findings.
        is_open: Whether the rows start expanded.
    """
    for group in _grouped(findings):
        rows = [_row(finding, note(finding), scope, is_open=is_open) for finding in group[:limit]]
        if len(group) == 1:
            yield from rows
            continue
        if omitted_count := len(group) - len(rows):
            rows.append(
                f'<p class="dim">{omitted_count:,} more: open a queue to see its details.</p>'
            )
        first = group[0]
        rank = first.severity.value
        subject = counted(len(group), "queue" if first.place else "finding")
        locations = [shortened(finding.place or finding.node) for finding in group]
        what = f"{first.what} ({listed(locations, 3)})" if all(locations) else first.what
        has_one_note = len(set(map(note, group))) == 1
        summary = _summary(
            markup.tag(rank, rank), subject, what, note(first) if has_one_note else ""
        )
        identity = f"{scope} {first.id} {first.what}"
        yield markup.expandable(identity, f"{rank} group", summary, rows, is_open=is_open)


def _row(finding: Diagnosis, note: str, scope: str, *, is_open: bool) -> str:
    rank = finding.severity.value
    summary = _summary(markup.tag(rank, rank), finding.place or finding.node, finding.what, note)
    details = _definitions(_explanation(finding))
    return markup.expandable(scope + key_of(finding), rank, summary, details, is_open=is_open)


def _summary(tag: str, subject: str, what: str, note: str) -> str:
    title = text(what)
    if subject:
        title = f"<b>{text(shortened(subject))}:</b> {text(what)}"
    return f'{tag} <span class="title">{title}</span> <small>{text(note)}</small>'


def _explanation(finding: Diagnosis) -> Iterator[tuple[str, str]]:
    yield "Evidence", text(finding.seen)
    # Only what the rule itself calls a cause is labeled as one.
    introduction, *causes = _CAUSE_HEADING.split(finding.why)
    yield "Explanation", _prose(introduction.strip())
    for heading, cause in zip(causes[::2], causes[1::2], strict=True):
        yield heading.removesuffix(":"), _prose(capitalized(cause.strip()))
    yield "Fix", advice(capitalized(finding.do))
    yield "Finding ID", text(finding.id)


def _definitions(entries: Iterable[tuple[str, str]]) -> Iterator[str]:
    yield "<dl>"
    yield from (f"<dt>{label}</dt><dd>{content}</dd>" for label, content in entries if content)
    yield "</dl>"


def events(notices: Sequence[Notice], limit: int | None) -> Iterator[str]:
    """Yield the rows of restarts, failovers, flushes and data losses, newest first."""
    by_time: dict[float, list[Diagnosis]] = {}
    for notice in reversed(notices):
        by_time.setdefault(notice.at, []).append(notice.finding)
    rows: list[str] = []
    for timestamp, findings in list(by_time.items())[:limit]:
        times = dict.fromkeys(findings, when(timestamp))
        rows += cards(findings, times.__getitem__, limit, scope=f"event {timestamp}")
    return folded("events", rows, "Earlier events")


def resolutions(notices: Sequence[Notice]) -> Iterator[str]:
    """Yield the rows of findings that have ended, newest first."""
    rows = []
    for notice in reversed(notices):
        finding = notice.finding
        what = notice.resolution_headline
        summary = _summary("", finding.place or finding.node, what, when(notice.at))
        entries = (
            ("Alert", text(finding.what)),
            ("Duration", lasting(notice.at - finding.since) if finding.since else ""),
            ("Details", text(notice.note)),
            ("Next step", advice(capitalized(notice.retry))),
            ("Finding ID", text(finding.id)),
        )
        identity = f"ended {notice.at} {notice.key}"
        rows.append(markup.expandable(identity, "minor", summary, _definitions(entries)))
    return folded("ended", rows)


def archive(view: ArchiveView, now: float) -> Iterator[str]:
    """Yield the HTML of the restorable ranges, the last restore test, and recent data losses."""
    yield pages.facts((("Location", view.address), *_ranges(view), *_checks(view, now)))
    missing_first = sorted(view.accidents, key=lambda loss: not loss.is_missing)
    for loss in missing_first[:MAX_LISTED]:
        rank = "critical" if loss.is_missing else "minor"
        tag = markup.tag(rank, "data loss") if loss.is_missing else ""
        summary = _summary(tag, "", loss.what, when(loss.at))
        fix = _definitions([("Fix", advice(loss.do))])
        yield markup.expandable(f"loss {loss.at}", rank, summary, fix, is_open=loss.is_missing)
    hints = []
    if view.exports or view.chains[MAX_LISTED:]:
        hints.append(f"{PLAIN.sturdis('archive', 'list', view.address)}    lists restore points")
    if view.accidents[MAX_LISTED:] or not view.is_searched:
        log = PLAIN.sturdis("archive", "log", view.address, "--accidents")
        hints.append(f"{log}    lists all data losses, including any not shown here")
    yield from (f"<p>{advice(hint)}</p>" for hint in hints)


def _ranges(view: ArchiveView) -> Iterator[tuple[str, str]]:
    if times := [time_ms / 1000 for time_ms in view.exports]:
        yield "Exports", f"{len(times):,}, from {when(times[0])} to {when(times[-1])}"
        if gap := max(pairwise(times), key=lambda pair: pair[1] - pair[0], default=None):
            yield "Longest gap", _gap(*gap)
    end = None
    for chain in view.chains[-MAX_LISTED:]:
        start = chain.begin_ms / 1000
        if end is not None and start > end:
            yield "Gap", _gap(end, start)
        end = chain.end_ms / 1000
        name = "Damaged" if chain.problems else "Restorable"
        yield name, "; ".join((f"{when(start)} to {when(end)}", *chain.problems))
    if not (view.exports or view.chains or view.error):
        yield "Restorable", "nothing"


def _gap(start: float, end: float) -> str:
    return f"{when(start)} to {when(end)} ({lasting(end - start)})"


def _checks(view: ArchiveView, now: float) -> Iterator[tuple[str, str]]:
    if restore_test := view.proof:
        timestamp = restore_test.time_ms / 1000
        passed = f"passed, with {counted(restore_test.jobs, 'job')}"
        result = (
            f"failed: {'; '.join(restore_test.differences)}" if restore_test.differences else passed
        )
        yield "Restore test", f"{when(timestamp)}, {lasting(now - timestamp)} ago: {result}"
    elif not view.error:
        yield "Restore test", "none recorded"
    yield ("Read error", view.error) if view.error else ("Checked", when(view.at))
