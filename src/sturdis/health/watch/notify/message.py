"""Formats notices as a single message, in short form for mobile or in full for logs."""

import json
import re
from collections.abc import Iterator, Sequence
from enum import IntEnum
from functools import cached_property
from math import inf
from urllib.parse import urlencode

from msgspec import Struct
from msgspec.structs import replace

from sturdis.health.doctor.diagnosis import SEVERITY_ORDER, Diagnosis
from sturdis.health.doctor.problems import group_by_cause
from sturdis.health.watch.notices import (
    NOTICE_KINDS,
    Notice,
    format_short_location,
    get_group_key,
)
from sturdis.health.watch.notify.markup import escape_mentions
from sturdis.health.watch.notify.paragraphs import (
    MAX_EVIDENCE_LENGTH,
    DetailLevel,
    NoticeGroup,
    format_effect,
    format_headline,
    format_paragraph,
    has_details_in_fix,
    has_recovery_commands,
)
from sturdis.model import formats
from sturdis.model.report import Severity
from sturdis.text.pasteable import COMMAND_INDENT
from sturdis.text.units import escape_controls, format_list, truncate

MAX_TITLE_LENGTH = 200

_URGENT_KINDS = ("event", "problem", "reminder")

TRUNCATION_NOTE = "This message was shortened. The watcher's output has the full text."


class Priority(IntEnum):
    """The notification priority of a message."""

    LOW, NORMAL, HIGH, URGENT = range(4)


class AlertMessage(Struct, frozen=True, dict=True):
    """A batch of notices that are sent to a destination together."""

    target: str
    notices: Sequence[Notice]
    name: str = ""
    """The deployment's display name. Falls back to the target if empty."""
    page: str = ""
    """The dashboard URL, or an empty string if there is none."""
    command_hint: str = ""
    """Says where to run the message's commands."""

    @cached_property
    def _described_notices(self) -> list[Notice]:
        """The notices in the text. The webhook payload also has those that were merged."""
        ids = {notice.finding.id for notice in self.notices}
        return [notice for notice in self.notices if notice.merged_into not in ids]

    @cached_property
    def _causes(self) -> dict[Notice, Notice]:
        """Maps each problem that another problem of the same check explains to that problem."""
        by_check: dict[float, dict[Diagnosis, Notice]] = {}
        for notice in self.notices:
            if notice.kind in ("problem", "reminder"):
                by_check.setdefault(notice.at, {})[notice.finding] = notice
        return {
            notices[effect]: notices[problem.first]
            for notices in by_check.values()
            for problem in group_by_cause(list(notices))
            for fold in problem.related
            for effect in fold
        }

    @cached_property
    def groups(self) -> list[NoticeGroup]:
        """Grouped notices, with the most urgent first and superseded notices last."""
        groups: dict[tuple[object, ...], list[Notice]] = {}
        for notice in self._described_notices:
            finding = notice.finding
            # A group shows only its first queue's note, so the note is part of the key.
            note = notice.resolution_headline if notice.effective_outcome else notice.note
            cause = self._causes.get(notice)
            key = notice.at, notice.kind, get_group_key(finding), note, cause
            groups.setdefault(key[:2] if notice.kind in ("digest", "risk") else key, []).append(
                notice
            )
        latest = {notice.key: notice.at for notice in self.notices if notice.kind != "digest"}

        def rank(group: NoticeGroup) -> tuple[float, ...]:
            first = group[0]
            kind = NOTICE_KINDS.index(first.kind)
            severity = SEVERITY_ORDER.index(first.finding.severity)
            # Each event stands alone: a later restart does not undo the loss of an earlier one.
            is_outdated = first.kind != "event" and all(
                notice.at < latest.get(notice.key, 0) for notice in group
            )
            return is_outdated, max(kind, NOTICE_KINDS.index("reminder")), severity, kind, first.at

        ranked = sorted(groups.values(), key=rank)
        positions = {notice: index for index, group in enumerate(ranked) for notice in group}

        def place_after_cause(group: NoticeGroup) -> tuple[int, bool]:
            first = group[0]
            return positions[self._causes.get(first, first)], first in self._causes

        return sorted(ranked, key=place_after_cause)

    @property
    def priority(self) -> Priority:
        """The highest priority, considering all events and each finding's latest notice."""
        latest = {
            (notice.key, notice.kind == "digest"): notice for notice in self._described_notices
        }
        events = (notice for notice in self._described_notices if notice.kind == "event")
        return max(map(_get_priority, (*latest.values(), *events)))

    @property
    def link(self) -> str:
        """The dashboard URL, if any, filtered by queue if all notices are about one queue."""
        locations = {notice.finding.queue_label for notice in self.notices}
        if not self.page or len(locations) > 1 or "" in locations:
            return self.page
        query = urlencode({"queue": locations.pop()}, errors="replace")
        return f"{self.page}{'&' if '?' in self.page else '?'}{query}"

    @property
    def title(self) -> str:
        """A one-line title with the deployment, queue and most urgent notice."""
        first, *later = (group[0] for group in self.groups if group[0] not in self._causes)
        labels = (
            format_short_location(notice.finding) or notice.finding.title
            for notice in later
            if notice.finding.queue or (notice.kind in _URGENT_KINDS and notice.key != first.key)
        )
        others = [
            label
            for label in dict.fromkeys(labels)
            if label != format_short_location(first.finding)
        ]
        suffix = f" (also: {truncate(format_list(others, 2), 80)})" if others else ""
        return truncate(self._first_line, MAX_TITLE_LENGTH - len(suffix)) + suffix

    @property
    def display_name(self) -> str:
        """The deployment's name, or else the server's address."""
        return truncate(self.name or re.sub(r"^rediss?://([^@/]*@)?", "", self.target))

    @property
    def _first_line(self) -> str:
        line = f"[{self.display_name}] {format_headline(self.groups[0])}"
        return escape_controls(line).replace("\n", " ")

    @property
    def body(self) -> str:
        """The full, unshortened message as plain text."""
        text = self._render_text([DetailLevel.FULL] * len(self.groups))
        return "\n".join(filter(None, (self._first_line, text, self.link)))

    def summary(self, limit: float = inf) -> str:
        """Return the short body of the message, without its title and link.

        Every item has its summary and first step unless the result exceeds `limit`, the service's
        size limit in bytes. Commands that restore or retry jobs are the last steps to be dropped.
        """
        details = [DetailLevel.ALERT] * len(self.groups)
        sizes = [
            _get_encoded_size(self._format_group(group, DetailLevel.ALERT) + "\n")
            for group in self.groups
        ]
        recovery_indexes = {
            n for n, group in enumerate(self.groups) if any(map(has_recovery_commands, group))
        }
        pointers = list(self._iter_pointers())
        hints = [self.command_hint] if self.command_hint else []
        max_bytes = limit - _get_encoded_size("\n".join((*pointers, *hints, TRUNCATION_NOTE)))
        reductions: list[tuple[DetailLevel, set[int]]] = [
            (DetailLevel.SHORT_WITH_STEP, set()),
            (DetailLevel.SHORT_SUMMARY, recovery_indexes),
            (DetailLevel.SHORT_SUMMARY, set()),
            (DetailLevel.HEADLINE, set()),
        ]
        for detail, exempt_indexes in reductions:
            for index in reversed(range(len(details))):
                if sum(sizes) > max_bytes and index not in exempt_indexes:
                    details[index] = min(detail, details[index])
                    sizes[index] = _get_encoded_size(
                        self._format_group(self.groups[index], details[index]) + "\n"
                    )
        lines = [*self._render_text(details).split("\n"), *pointers]
        if any(line.startswith(COMMAND_INDENT) for line in lines) or pointers:
            lines += hints
        if min(details) < DetailLevel.ALERT:
            lines.append(TRUNCATION_NOTE)
        while (
            lines[1:] and _get_encoded_size("\n".join(lines)) > limit
        ):  # only whole lines are dropped
            del lines[-2]
        return "\n".join(lines)

    def _iter_pointers(self) -> Iterator[str]:
        """Yield the commands that show the details, unless the message links to the dashboard."""
        commands = dict.fromkeys(
            notice.details_command
            for notice in self._described_notices
            if not has_details_in_fix(notice)
        )
        for command in () if self.page else filter(None, commands):
            is_for_warnings = all(
                notice.kind == "risk"
                for notice in self.notices
                if notice.details_command == command
            )
            label = "For the configuration fixes, run:" if is_for_warnings else "For details, run:"
            yield f"{label}\n{COMMAND_INDENT}{escape_controls(command)}"

    def _format_group(self, group: NoticeGroup, detail: DetailLevel) -> str:
        if group[0] in self._causes and DetailLevel.HEADLINE < detail < DetailLevel.FULL:
            return format_effect(group, detail)
        return format_paragraph(group, detail)

    def _render_text(self, details: Sequence[DetailLevel]) -> str:
        first, *others = map(self._format_group, self.groups, details)
        below_title = first.partition("\n")[2]
        return escape_controls("\n\n".join(filter(None, (below_title, *others))))

    def to_dict(self) -> dict[str, object]:
        """Return the webhook JSON payload."""
        return {
            "format": formats.FIRST_VERSION,
            "target": self.target,
            "name": self.name or None,
            "title": escape_mentions(self.title),
            "text": escape_mentions(
                "\n".join(filter(None, (self.title, self.summary(), self.link)))
            ),
            "priority": self.priority.name.lower(),
            "link": self.link or None,
            "notices": [notice.to_dict() for notice in self.notices],
        }


def iter_shorter_notices(notice: Notice) -> Iterator[Notice]:
    """Yield a notice without its details and commands, and then without any text or queue name."""
    finding = notice.finding

    def shorten(title: str, summary: str) -> Diagnosis:
        return Diagnosis.create(
            id=finding.id,
            severity=finding.severity,
            title=truncate(title, MAX_TITLE_LENGTH),
            summary=truncate(summary, MAX_EVIDENCE_LENGTH),
            since=finding.since,
        )

    bare = Notice(
        kind=notice.kind,
        at=notice.at,
        finding=shorten(finding.id, ""),
        note=TRUNCATION_NOTE,
        outcome=notice.effective_outcome,
        incident=notice.key,
    )
    brief = replace(
        shorten(finding.title, finding.explanation.summary),
        prefix=finding.prefix,
        queue=finding.queue,
        db=finding.db,
        node=finding.node,
    )
    yield replace(bare, finding=brief, recovery=notice.recovery)
    yield bare


def _get_encoded_size(text: str) -> int:
    """Return the JSON-encoded size of text in bytes, an upper bound for every service."""
    return len(json.dumps(escape_mentions(escape_controls(text))))


def _get_priority(notice: Notice) -> Priority:
    if notice.kind in _URGENT_KINDS:
        by_severity = {Severity.CRITICAL: Priority.URGENT, Severity.SERIOUS: Priority.HIGH}
        return by_severity.get(notice.finding.severity, Priority.NORMAL)
    return (
        Priority.NORMAL
        if notice.needs_attention or notice.kind in ("test", "ready")
        else Priority.LOW
    )
