"""Formats notices as one message: short for a phone, or in full for a log."""

import re
from collections.abc import Iterator, Sequence
from datetime import UTC, datetime
from enum import IntEnum
from functools import cached_property
from urllib.parse import urlencode

from msgspec import Struct

from sturdis import formats
from sturdis.doctor.diagnosis import RANKS
from sturdis.pasteable import commands_last
from sturdis.report import Severity
from sturdis.units import lasting, listed, shortened, visible
from sturdis.watch.markup import has_command, inert
from sturdis.watch.notices import KINDS, Notice, shown_time

PHONE_LENGTH = 700
"""The target length of a short message. Commands that restore or retry jobs may exceed it."""

PROSE_LENGTH, TITLE_LENGTH = 160, 200
"""Maximum characters of a line of prose in a short message, and of a title."""

QUEUES_NAMED = 3
"""Maximum number of queues that a headline names."""

UNDOS_SHOWN = 10
"""Maximum number of queues whose restore or retry commands a message lists."""

SHORTENED = "The output of watch has the rest."

Group = Sequence[Notice]
"""Notices that differ only in their queue."""


class Priority(IntEnum):
    """How loudly a service should announce a message."""

    LOW, NORMAL, HIGH, URGENT = range(4)


class _Detail(IntEnum):
    NONE, HEADLINE, ADVICE, SHORT, FULL = range(5)


class Message(Struct, frozen=True, dict=True):
    """All notices for a destination at one moment."""

    target: str
    notices: Sequence[Notice]
    name: str = ""
    """The deployment's display name; if empty, the target is shown."""
    page: str = ""
    """The URL of the page of `watch`; empty if there is none."""

    @cached_property
    def groups(self) -> list[Group]:
        """The notices in groups: the most urgent first, and superseded ones last."""
        groups: dict[tuple[object, ...], list[Notice]] = {}
        for notice in self.notices:
            # A group shows only its first queue's note, so the note is part of the key.
            note = notice.ending or notice.note.partition(".")[0]
            key = notice.at, notice.kind, notice.finding.id, notice.finding.what, note
            groups.setdefault(key, []).append(notice)
        latest = {_subject(notice): notice.at for notice in self.notices}

        def rank(group: Group) -> tuple[float, ...]:
            first = group[0]
            kind, severity = KINDS.index(first.kind), RANKS.index(first.finding.severity)
            is_outdated = all(notice.at < latest[_subject(notice)] for notice in group)
            return is_outdated, max(kind, KINDS.index("reminder")), severity, kind, first.at

        return sorted(groups.values(), key=rank)

    @property
    def priority(self) -> Priority:
        """The highest priority among the latest notices of each finding."""
        latest = {_subject(notice): notice for notice in self.notices}
        return max(map(_priority, latest.values()))

    @property
    def link(self) -> str:
        """The page's URL, for one queue if all notices concern it; empty without a page."""
        places = {notice.finding.place for notice in self.notices}
        if not self.page or len(places) > 1 or "" in places:
            return self.page
        query = urlencode({"queue": places.pop()}, errors="replace")
        return f"{self.page}{'&' if '?' in self.page else '?'}{query}"

    @property
    def title(self) -> str:
        """One line with the deployment, the queue, and the most urgent notice."""
        others = len(self.groups) - 1
        more = f" (and {others} more)" if others else ""
        return shortened(self._first_line, TITLE_LENGTH - len(more)) + more

    @property
    def _first_line(self) -> str:
        name = self.name or re.sub(r"^rediss?://([^@/]*@)?", "", self.target)
        return visible(f"[{shortened(name)}] {_headline(self.groups[0])}").replace("\n", " ")

    @property
    def body(self) -> str:
        """The full, unshortened message as plain text."""
        text = self._text([_Detail.FULL] * len(self.groups))
        return "\n".join(filter(None, (self._first_line, text, self.link)))

    def summary(self, limit: int | None = None) -> str:
        """Return the short body of the message, without its title and link.

        Args:
            limit: A hard limit in characters, for which even commands are dropped.
        """
        details = [_Detail.SHORT] * len(self.groups)
        lengths = [len(_paragraph(group, _Detail.SHORT)) + 2 for group in self.groups]
        room = min(PHONE_LENGTH, limit or PHONE_LENGTH) - len(SHORTENED)
        for detail in (_Detail.ADVICE, _Detail.HEADLINE, _Detail.NONE):
            for number in reversed(range(len(details))):
                group = self.groups[number]
                keeps_advice = number == 0 or any(map(_brings_jobs_back, group))
                if sum(lengths) > room and (detail is _Detail.ADVICE or not keeps_advice):
                    details[number] = detail
                    lengths[number] = len(_paragraph(group, detail)) + 2 if detail else 0
        text = self._text(details)
        if min(details) > _Detail.HEADLINE and len(text) <= (limit or len(text)):
            return text
        # Drop whole lines only: a truncated command could do something else.
        lines = [*text.split("\n"), SHORTENED]
        while limit and lines[1:] and len("\n".join(lines)) > limit:
            del lines[-2]
        return "\n".join(lines)

    def _text(self, details: Sequence[_Detail]) -> str:
        first, *others = map(_paragraph, self.groups, details)
        below_title = first.partition("\n")[2]
        return visible("\n\n".join(filter(None, (below_title, *others))))

    def values(self) -> dict[str, object]:
        """Return the JSON body of a webhook."""
        return {
            "format": formats.FIRST,
            "target": self.target,
            "name": self.name or None,
            "title": inert(self.title),
            "text": inert("\n".join(filter(None, (self.title, self.summary(), self.link)))),
            "priority": self.priority.name.lower(),
            "link": self.link or None,
            "notices": [notice.values() for notice in self.notices],
        }


def _subject(notice: Notice) -> tuple[str, ...]:
    finding = notice.finding
    return finding.id, finding.place, finding.node, finding.kind, finding.what


def _priority(notice: Notice) -> Priority:
    if notice.kind in ("event", "problem", "reminder"):
        by_severity = {Severity.CRITICAL: Priority.URGENT, Severity.SERIOUS: Priority.HIGH}
        return by_severity.get(notice.finding.severity, Priority.NORMAL)
    return Priority.NORMAL if notice.needs_attention or notice.kind == "test" else Priority.LOW


def _brings_jobs_back(notice: Notice) -> bool:
    return bool(notice.lost_jobs or notice.retry)


def _headline(group: Group) -> str:
    first = group[0]
    label = first.ending or {"risk": "Standing risk", "test": "Test"}.get(first.kind)
    places = (notice.finding.place or notice.finding.node for notice in group)
    names = listed([shortened(place) for place in places if place], QUEUES_NAMED)
    return ": ".join(filter(None, (names, label, first.finding.what))).replace("\n", " ")


def _paragraph(group: Group, detail: _Detail) -> str:
    if detail <= _Detail.HEADLINE:
        return f"{_headline(group)} [{group[0].finding.id}]" if detail else ""
    explain = _resolution_lines if group[0].kind == "resolved" else _problem_lines
    lines = (_headline(group), _status(group, detail), *explain(group, detail))
    return "\n".join(filter(None, lines))


def _status(group: Group, detail: _Detail) -> str:
    first = group[0]
    since, severity = first.finding.since or first.at, first.finding.severity.value

    def when(seconds: float) -> str:
        if detail is _Detail.FULL:
            return shown_time(seconds)
        time = datetime.fromtimestamp(seconds, UTC)
        return f"{time:%H:%M} UTC" if first.at - seconds < 12 * 3600 else f"{time:%b %d, %H:%M} UTC"

    longest = lasting(max(notice.at - (notice.finding.since or notice.at) for notice in group))
    began, ended = when(since), when(first.at)
    period = f"at {ended}" if began == ended else f"between {began} and {ended}"
    status = {
        "event": f"{severity.capitalize()}, {period}",
        "problem": f"{severity.capitalize()} since {when(since)}",
        "reminder": f"Still {severity}, since {when(since)}",
        "resolved": f"Lasted {'up to' if group[1:] else 'about'} {longest}, until {when(first.at)}",
    }.get(first.kind, severity.capitalize())
    return f"{status} [{first.finding.id}]"


def _resolution_lines(group: Group, detail: _Detail) -> Iterator[str]:
    noted = [notice for notice in group if notice.note]
    if not any(map(_brings_jobs_back, group)) and len({notice.note for notice in group}) == 1:
        yield group[0].note
        return
    shown = noted[: UNDOS_SHOWN if detail is _Detail.FULL else QUEUES_NAMED]
    for notice in shown:
        yield f"{notice.finding.place}: {notice.note}" if group[1:] else notice.note
        yield f"Do: {commands_last(notice.retry)}" if notice.retry else ""
    if others := len(noted) - len(shown):
        yield f"With --json or --listen, watch shows the failed jobs of {others} more."


def _problem_lines(group: Group, detail: _Detail) -> Iterator[str]:
    first = group[0]
    is_full = detail is _Detail.FULL
    # Each queue of an event needs its own undo command. A problem's advice differs only in the
    # queue's name, so one example is enough.
    shown = [notice.finding for notice in group[: UNDOS_SHOWN if first.kind == "event" else 1]]
    others = [notice.finding for notice in group[len(shown) :]]
    which = ", for the first" + (f" {len(shown)}" if shown[1:] else "")
    evidence = []
    for finding in shown:
        text = finding.seen if group[1:] else finding.seen.removeprefix(f"{finding.place}: ")
        evidence.append(text if is_full else _clipped(text, "; "))
    yield f"Seen{which if others else ''}: " + "\n".join(evidence)
    if detail >= _Detail.SHORT:
        yield f"Why: {first.finding.why if is_full else _clipped(first.finding.why, '. ', '; ')}"
    remedies = dict.fromkeys(finding.do for finding in shown)
    is_partial = any(finding.do not in remedies for finding in others)
    lines = [
        line
        for remedy in _without_repeats([*remedies])
        for line in commands_last(remedy).split("\n")
    ]
    yield f"Do{which if is_partial else ''}: " + "\n".join(lines if is_full else map(_gist, lines))
    if is_partial and first.kind == "event":
        yield "With --json or --listen, watch shows the commands for the other queues."
    yield first.note


def _without_repeats(remedies: Sequence[str]) -> Iterator[str]:
    """Yield advice without the steps that later advice repeats; a step includes its heading."""
    steps = [re.split(r"(?<!:)\n", remedy) for remedy in remedies]
    for number, own in enumerate(steps, start=1):
        later = {step for others in steps[number:] for step in others}
        if rest := [step for step in own if step not in later]:
            yield "\n".join(rest)


def _clipped(prose: str, *separators: str) -> str:
    """Return the first sentences or clauses that fit a line of a short message."""
    if len(prose) <= PROSE_LENGTH:
        return prose
    for separator in (*separators, " "):
        if (end := prose.rfind(separator, PROSE_LENGTH // 4, PROSE_LENGTH)) > 0:
            return prose[: end + 1] if separator == ". " else f"{prose[:end]} …"
    return shortened(prose, PROSE_LENGTH)


def _gist(advice: str) -> str:
    """Shorten a long line of advice to its first sentence, unless it has a command or option."""
    sentences = re.split(r"(?<=\.) (?=[A-Z])", advice)
    if len(advice) <= PROSE_LENGTH or has_command(advice) or "--" in advice:
        return advice
    return sentences[0]
