"""What `watch` has to tell, and the one message that it makes of it."""

import re
from collections.abc import Callable, Iterator, Sequence
from datetime import UTC, datetime
from typing import Literal

from msgspec import Struct

from sturdis import formats
from sturdis.doctor.diagnosis import RANKS, Diagnosis
from sturdis.units import lasting, listed, shortened, visible

Kind = Literal["event", "problem", "reminder", "resolved", "risk", "test"]

KINDS: Sequence[Kind] = ("event", "problem", "reminder", "resolved", "risk", "test")
"""In the order of a message."""

NAMES_SHOWN = 10
"""Queues that a message names of those with the same finding."""

SHORTENED = "This was shortened for the service. The output of watch has all of it."

OTHER_UNDOS = "The page of watch, and its JSON, have the commands for the other queues."

DELETED = "It ended when jobs of the queue were deleted or lost, so it may not be cured."
NOT_FETCHED = "No job is waiting any more, but no worker was seen to fetch one."
NOT_COMPLETED = "Doctor no longer finds it, but no job was seen to complete since."
STILL_PAUSED = "No job is waiting any more, but the queue is still paused."
SETTLED = "The jobs are back, or somebody has accepted their loss."

DOUBTFUL_ENDS = {
    SETTLED: "Restored or given up",
    DELETED: "Ended by a loss of jobs",
    **dict.fromkeys((NOT_FETCHED, NOT_COMPLETED, STILL_PAUSED), "Ended, perhaps without a cure"),
}
"""The headlines of the ends that are no good news, by their notes."""


class Notice(Struct, frozen=True):
    """One piece of news."""

    kind: Kind
    at: float
    """When `watch` learned of it, in seconds since the epoch."""
    finding: Diagnosis
    """With `since` set. An event has the same fields, and happened between `since` and `at`."""
    note: str = ""
    lost_jobs: int = 0
    """How many an event has taken."""

    def values(self) -> dict[str, object]:
        """Return it for JSON."""
        found = self.finding
        return {
            "kind": self.kind,
            "at": shown_time(self.at),
            "since": shown_time(found.since or self.at),
            "id": found.id,
            "severity": found.severity.value,
            "prefix": found.prefix,
            "queue": found.queue or None,
            "db": found.db,
            "node": found.node or None,
            "what": found.what,
            "seen": found.seen,
            "why": found.why,
            "do": found.do,
            "note": self.note or None,
        }


class Message(Struct, frozen=True):
    """All notices for a destination at one moment."""

    target: str
    notices: Sequence[Notice]
    open_ids: frozenset[str] = frozenset()
    """The ids of the findings that were told and are not over."""

    @property
    def groups(self) -> list[list[Notice]]:
        """The notices that differ only in their queue; the most urgent group first."""
        groups: dict[tuple[object, ...], list[Notice]] = {}
        for one in self.notices:
            # Only the first one's note is shown, so it must hold for all.
            note = one.note if one.kind == "resolved" else one.note.partition(".")[0]
            key = one.at, one.kind, one.finding.id, one.finding.what, note
            groups.setdefault(key, []).append(one)

        def urgency(group: Sequence[Notice]) -> tuple[float, int, int]:
            # By time first: after a failed delivery, a problem must precede its end.
            first = group[0]
            return first.at, KINDS.index(first.kind), RANKS.index(first.finding.severity)

        return sorted(groups.values(), key=urgency)

    @property
    def title(self) -> str:
        """One line, about the most urgent news."""
        groups = self.groups
        first = groups[min(range(len(groups)), key=self._urgency(groups))]
        more = f" (and {len(groups) - 1} more)" if groups[1:] else ""
        headline = shortened(visible(_headline(first)).replace("\n", " "), 150)
        return f"{headline}{more}"

    @staticmethod
    def _urgency(groups: Sequence[Sequence[Notice]]) -> Callable[[int], tuple[int, ...]]:
        """Return a sort key for the numbers of groups; what later news has outdated is last."""

        def subject(one: Notice) -> tuple[str, str, str]:
            return one.finding.id, one.finding.place, one.finding.node

        def urgency(at: int) -> tuple[int, ...]:
            group = groups[at]
            kind = KINDS.index(group[0].kind)
            is_outdated = all(one.at < latest[subject(one)] for one in group)
            rank = RANKS.index(group[0].finding.severity)
            return is_outdated, max(kind, KINDS.index("reminder")), rank, kind, at

        latest = {subject(one): one.at for group in groups for one in group}
        return urgency

    @property
    def body(self) -> str:
        """Plain text."""
        return visible("\n\n".join((*map(_paragraph, self.groups), f"Server: {self.target}")))

    def body_within(self, length: int) -> str:
        """Return the body, with less on the least urgent news if it is longer than `length`."""
        groups = self.groups
        paragraphs = {at: visible(_paragraph(group)) for at, group in enumerate(groups)}
        excess = len(self.body) - length
        if excess <= 0:
            return self.body
        excess += len(SHORTENED) + 2
        order = sorted(paragraphs, key=self._urgency(groups), reverse=True)
        for at in order[:-1]:
            if excess > 0:
                headline = paragraphs[at].partition("\n")[0]
                excess -= len(paragraphs[at]) - len(headline)
                paragraphs[at] = headline
        for at in order[:-1]:
            if excess > 0:
                excess -= len(paragraphs.pop(at)) + 2
        # Whole lines only: a part of a command may do something else.
        lines = "\n\n".join(paragraphs.values()).split("\n")
        while excess > 0 and lines[1:]:
            excess -= len(lines.pop()) + 1
        return "\n\n".join(("\n".join(lines), SHORTENED, visible(f"Server: {self.target}")))

    def values(self) -> dict[str, object]:
        """Return the JSON body of a webhook."""
        return {
            "format": formats.FIRST,
            "target": self.target,
            "title": inert(self.title),
            "text": inert(self.body),
            "notices": [one.values() for one in self.notices],
        }


def _headline(group: Sequence[Notice]) -> str:
    kind, found = group[0].kind, group[0].finding
    label = {
        "resolved": DOUBTFUL_ENDS.get(group[0].note, "Resolved"),
        "reminder": f"Still {found.severity.value}",
        "risk": "Standing risk",
        "test": "Test",
    }.get(kind, found.severity.value.capitalize())
    places = [place for one in group if (place := one.finding.place or one.finding.node)]
    return f"{label}: {found.what}" + (f": {listed(places, NAMES_SHOWN)}" if places else "")


def _paragraph(group: Sequence[Notice]) -> str:
    return "\n".join(filter(None, _lines(group)))


def _lines(group: Sequence[Notice]) -> Iterator[str]:
    first = group[0]
    found = first.finding
    since = found.since or first.at
    yield f"{_headline(group)} [{found.id}]"
    if first.kind == "resolved":
        longest = lasting(max(one.at - (one.finding.since or one.at) for one in group))
        about = "up to" if group[1:] else "about"
        yield f"It lasted {about} {longest}, until {shown_time(first.at)}."
        yield first.note
        return
    if first.kind == "event":
        yield f"When: between {shown_time(since)} and {shown_time(first.at)}"
    elif first.kind in ("problem", "reminder"):
        yield f"Since: {shown_time(since)}"
    # Each queue has its own undo, whereas the cure of a problem differs only in the name.
    shown = [one.finding for one in group[: NAMES_SHOWN if first.kind == "event" else 1]]
    others = [one.finding for one in group[len(shown) :]]
    some = ", for the first" + (f" {len(shown)}" if shown[1:] else "")
    cures = dict.fromkeys(one.do for one in shown)
    yield f"Seen{some if others else ''}: " + "\n".join(one.seen for one in shown)
    yield f"Why: {found.why}"
    is_partial = any(one.do not in cures for one in others)
    yield f"Do{some if is_partial else ''}: " + "\n".join(cures)
    if is_partial:
        yield OTHER_UNDOS if first.kind == "event" else "Do the like for the others."
    yield first.note


def shown_time(seconds: float) -> str:
    """Return a Unix time in UTC, as ISO 8601."""
    return f"{datetime.fromtimestamp(seconds, UTC):%Y-%m-%dT%H:%M:%SZ}"


_MARKUP = re.compile(
    r"@(?=(?:everyone|here|channel|all|room)\b)|<(?=[!@#]|/?at>|users/|https?:)|\](?=\()",
    re.IGNORECASE,
)
"""The first character of a mention or a disguised link in Slack, Discord, Teams and their like."""


def inert(text: str) -> str:
    """Return text in which a name cannot mention anybody: a zero-width space breaks the markup."""
    return _MARKUP.sub("\\g<0>\u200b", text)
