"""Formats notices as one message: short for a phone, or in full for a log."""

import json
import re
from collections.abc import Iterator, Sequence
from datetime import UTC, datetime
from enum import IntEnum
from functools import cached_property
from math import inf
from urllib.parse import urlencode

from msgspec import Struct

from sturdis.health.doctor.diagnosis import POSSIBLE, RANKS, Diagnosis
from sturdis.health.watch.advice import without_repeats
from sturdis.health.watch.notices import KINDS, Notice, shown_time
from sturdis.health.watch.notify.markup import inert
from sturdis.model import formats
from sturdis.model.precautions import MAY_EMPTY
from sturdis.model.report import Severity
from sturdis.text.pasteable import COMMAND_INDENT, commands_last, split_commands
from sturdis.text.units import lasting, listed, shortened, visible

PHONE_LENGTH = 1000
"""The length beyond which a short message leaves out the advice for all but its first item."""

PROSE_LENGTH, TITLE_LENGTH = 220, 200
"""Maximum characters of a line of prose in a short message, and of a title."""

QUEUES_NAMED = 3
"""Maximum number of queues that a headline names."""

QUEUES_SHOWN = 10
"""Maximum number of queues under one headline whose facts and commands a message has."""

SHORTENED = "The output of watch has the rest."

_CAUSES = re.compile(rf"(?:Likely cause|{POSSIBLE}s?):")

Group = Sequence[Notice]
"""Notices that differ only in their queue."""


class Priority(IntEnum):
    """How loudly a service should announce a message."""

    LOW, NORMAL, HIGH, URGENT = range(4)


class _Detail(IntEnum):
    HEADLINE, FACT, ADVICE, SHORT, FULL = range(5)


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
            groups.setdefault(key[:2] if notice.kind == "digest" else key, []).append(notice)
        latest = {notice.key: notice.at for notice in self.notices if notice.kind != "digest"}

        def rank(group: Group) -> tuple[float, ...]:
            first = group[0]
            kind, severity = KINDS.index(first.kind), RANKS.index(first.finding.severity)
            is_outdated = all(notice.at < latest.get(notice.key, 0) for notice in group)
            return is_outdated, max(kind, KINDS.index("reminder")), severity, kind, first.at

        return sorted(groups.values(), key=rank)

    @property
    def priority(self) -> Priority:
        """The highest priority among the latest notices of each finding."""
        latest = {(notice.key, notice.kind == "digest"): notice for notice in self.notices}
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
        places = (group[0].finding.place or group[0].finding.id for group in self.groups)
        _first, *others = dict.fromkeys(places)
        more = f" (other news: {shortened(listed(others, 2), 80)})" if others else ""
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

    def summary(self, limit: float = inf) -> str:
        """Return the short body of the message, without its title and link.

        Advice is dropped first, and the commands that bring jobs back last of it. Facts and
        headlines are dropped only for `limit`, which is that of a service, in bytes.
        """
        details = [_Detail.SHORT] * len(self.groups)
        sizes = [_size(_paragraph(group, _Detail.SHORT) + "\n") for group in self.groups]
        undos = {n for n, group in enumerate(self.groups) if any(map(_brings_jobs_back, group))}
        room = limit - _size(SHORTENED)
        steps: list[tuple[_Detail, float, set[int]]] = [
            (_Detail.ADVICE, min(room, PHONE_LENGTH), set()),
            (_Detail.FACT, min(room, PHONE_LENGTH), {0, *undos}),
            (_Detail.FACT, room, undos),
            (_Detail.FACT, room, set()),
            (_Detail.HEADLINE, room, set()),
        ]
        for detail, most, spared in steps:
            for number in reversed(range(len(details))):
                if sum(sizes) > most and number not in spared:
                    details[number] = min(detail, details[number])
                    sizes[number] = _size(_paragraph(self.groups[number], details[number]) + "\n")
        lines = self._text(details).split("\n")
        if min(details) < _Detail.ADVICE:
            lines.append(SHORTENED)
        while lines[1:] and _size("\n".join(lines)) > limit:  # only whole lines are dropped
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


def _size(text: str) -> int:
    """Return the bytes that a paragraph takes in JSON, which is the most that a service counts."""
    return len(json.dumps(inert(visible(text))))


def _priority(notice: Notice) -> Priority:
    if notice.kind in ("event", "problem", "reminder"):
        by_severity = {Severity.CRITICAL: Priority.URGENT, Severity.SERIOUS: Priority.HIGH}
        return by_severity.get(notice.finding.severity, Priority.NORMAL)
    return Priority.NORMAL if notice.needs_attention or notice.kind == "test" else Priority.LOW


def _brings_jobs_back(notice: Notice) -> bool:
    return bool(notice.lost_jobs or notice.retry)


def _headline(group: Group) -> str:
    first = group[0]
    if first.kind == "digest":
        return "Daily digest"
    label = first.ending or {"risk": "Standing risk", "test": "Test"}.get(first.kind)
    places = (notice.finding.place or notice.finding.node for notice in group)
    names = listed([shortened(place) for place in places if place], QUEUES_NAMED)
    return ": ".join(filter(None, (names, label, first.finding.what))).replace("\n", " ")


def _paragraph(group: Group, detail: _Detail) -> str:
    if detail is _Detail.HEADLINE:
        return f"{_headline(group)} [{group[0].finding.id}]"
    if group[0].kind == "digest":
        return "\n".join((_headline(group), *_digest_lines(group, detail)))
    lines = (_headline(group), _status(group, detail), *_explanation(group, detail))
    return "\n".join(filter(None, lines))


def _digest_lines(entries: Group, detail: _Detail) -> Iterator[str]:
    by_id: dict[str, list[Diagnosis]] = {}
    for notice in entries:
        by_id.setdefault(notice.finding.id, []).append(notice.finding)
    for name, findings in by_id.items():
        in_full = findings if detail is _Detail.FULL else findings[:QUEUES_SHOWN]
        for finding in in_full:
            fact = _first_facts(finding.seen.removeprefix(f"{finding.place}: "))
            yield ": ".join(filter(None, (finding.place, finding.what, f"{fact} [{name}]")))
        if others := [finding.place or finding.node for finding in findings[len(in_full) :]]:
            yield f"Likewise: {listed(others, QUEUES_SHOWN)}"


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


def _explanation(group: Group, detail: _Detail) -> Iterator[str]:
    first, is_full = group[0], detail is _Detail.FULL
    is_end = first.kind == "resolved"
    named = sorted(group, key=lambda notice: not notice.retry)[:QUEUES_SHOWN]
    facts = []
    for notice in named:
        place = f"{notice.finding.place}: "
        fact = notice.note and place + notice.note if is_end else notice.finding.seen
        fact = fact if group[1:] else fact.removeprefix(place)
        facts.append(fact if is_full or is_end else _first_facts(fact))
    which = f", for the first {len(named)}" if group[len(named) :] else ""
    yield ("" if is_end else f"Seen{which}: ") + "\n".join(filter(None, facts))
    if detail >= _Detail.SHORT and not is_end:
        yield f"Why: {first.finding.why if is_full else _short_why(first.finding)}"
    # Each queue needs its own command to get its jobs back. Other advice differs only in the
    # queue's name, so one example is enough.
    remedies = [*dict.fromkeys(notice.retry if is_end else notice.finding.do for notice in named)]
    if remedies[1:] and not (is_end or first.kind == "event"):
        remedies, which = remedies[:1], ", for the first"
    advice = "\n".join(without_repeats([*filter(None, remedies)]))
    if advice and detail >= _Detail.ADVICE:
        yield f"Do{which}: " + "\n".join(_advice_lines(advice, is_full=is_full))
    if which and any(map(_brings_jobs_back, group[len(named) :])):
        yield "With --json or --listen, watch shows the commands for the other queues."
    yield "" if is_end else first.note


def _first_facts(seen: str) -> str:
    """Return as many whole facts as fit a line of a short message."""
    if len(seen) <= PROSE_LENGTH:
        return seen
    end = max(seen.rfind(mark, PROSE_LENGTH // 4, PROSE_LENGTH) for mark in (". ", "; ", "\n"))
    return f"{seen[:end]} …" if end > 0 else _clipped(seen)


def _short_why(finding: Diagnosis) -> str:
    """Return the start of the explanation, and then the likely cause or the possible ones."""
    why = finding.in_brief().why
    causes = _CAUSES.search(why)
    start = causes.start() if causes else len(why)
    effect = _clipped(why[:start].strip().replace("\n", " "), ". ", "; ")
    # The causes are never clipped: the first of several is no likelier than the others.
    return "\n".join(filter(None, (effect, why[start:])))


def _clipped(prose: str, *separators: str) -> str:
    """Return the first sentences or clauses that fit a line of a short message."""
    if len(prose) <= PROSE_LENGTH:
        return prose
    for separator in (*separators, " "):
        if (end := prose.rfind(separator, PROSE_LENGTH // 4, PROSE_LENGTH)) > 0:
            return prose[: end + 1] if separator == ". " else f"{prose[:end]} …"
    return shortened(prose, PROSE_LENGTH)


def _advice_lines(advice: str, *, is_full: bool) -> Iterator[str]:
    """Yield the lines of advice. An indented command and the line before it stay whole."""
    lines = advice.split("\n")
    for line, following in zip(lines, [*lines[1:], ""], strict=True):
        if line.startswith(COMMAND_INDENT):
            yield line
        elif is_full or following.startswith(COMMAND_INDENT):
            yield commands_last(line)
        else:
            yield from map(_gist, commands_last(line).split("\n"))


def _gist(advice: str) -> str:
    """Shorten a long line to its first sentence, unless it has a command, option or warning."""
    has_command = any(command for _prose, command in split_commands(advice))
    if len(advice) <= PROSE_LENGTH or has_command or "--" in advice or MAY_EMPTY in advice:
        return advice
    return re.split(r"(?<=\.) (?=[A-Z])", advice)[0]
