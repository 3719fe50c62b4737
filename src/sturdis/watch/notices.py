"""What `watch` has to tell: notices, and how urgent each is."""

import hashlib
from collections.abc import Sequence
from datetime import UTC, datetime
from typing import Literal

from msgspec import Struct

from sturdis.doctor.catalog import Trait, ids_with
from sturdis.doctor.diagnosis import RANKS, Diagnosis

Kind = Literal["event", "problem", "reminder", "resolved", "risk", "test"]

KINDS: Sequence[Kind] = ("event", "problem", "reminder", "resolved", "risk", "test")
"""In the order of a message."""

SETTINGS = ids_with(Trait.SETTING)

DELETED = "It ended when jobs of the queue were deleted or lost, so it may not be cured."
NOT_FETCHED = "No job is waiting any more, but no worker was seen to fetch one."
NOT_COMPLETED = "Doctor no longer finds it, but no job was seen to complete since."
STILL_PAUSED = "No job is waiting any more, but the queue is still paused."
SETTLED = "The jobs are back, or somebody has accepted their loss."
LAPSED = "No cure was seen. It has lasted so long that it is now taken to be intended."

RESOLVED = "Resolved"

DOUBTFUL_ENDS = {
    SETTLED: "Restored or given up",
    DELETED: "Ended by a loss of jobs",
    LAPSED: "No longer watched",
    **dict.fromkeys((NOT_FETCHED, NOT_COMPLETED, STILL_PAUSED), "Ended, perhaps without a cure"),
}
"""The outcomes of the ends that are no good news, by their notes."""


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
    outcome: str = ""
    """How a finding has ended, in a few words; see `ending`."""
    retry: str = ""
    """The advice for the failed jobs that an end leaves."""
    is_escalation: bool = False
    """Whether the finding was told before, as less urgent."""

    @property
    def ending(self) -> str:
        """The outcome of an end, also of one that was stored without it; otherwise empty."""
        if self.kind != "resolved":
            return ""
        return self.outcome or DOUBTFUL_ENDS.get(self.note, RESOLVED)

    @property
    def needs_attention(self) -> bool:
        """Whether it is an end that leaves something to do."""
        return self.kind == "resolved" and self.ending != RESOLVED

    def values(self) -> dict[str, object]:
        """Return it for JSON."""
        finding = self.finding
        return {
            "kind": self.kind,
            "at": shown_time(self.at),
            "since": shown_time(finding.since or self.at),
            "id": finding.id,
            "severity": finding.severity.value,
            "prefix": finding.prefix,
            "queue": finding.queue or None,
            "db": finding.db,
            "node": finding.node or None,
            "what": finding.what,
            "seen": finding.seen,
            "why": finding.why,
            "do": finding.do,
            "note": self.note or None,
            "key": digest(key_of(finding)),
            "outcome": self.ending or None,
            "retry": self.retry or None,
        }


def is_problem(finding: Diagnosis) -> bool:
    """Return whether a finding is a problem; False: it is a standing risk.

    Doctor also calls a stopped backup a risk, since no job is harmed yet. To a team that had a
    backup a minute ago, it is something that has broken.
    """
    return finding.is_wrong_now or finding.id not in SETTINGS


def urgency(finding: Diagnosis) -> int:
    """Return 1 to 3 for a standing risk, and 4 to 6 for a problem."""
    return len(RANKS) * (1 + is_problem(finding)) - RANKS.index(finding.severity)


def key_of(finding: Diagnosis) -> str:
    """Return what identifies a finding across rounds. A queue may move to another master."""
    # Jobs that wait in the backup for a restore must not mask a backup that stops.
    variant = finding.what if finding.id == "archive" else finding.kind
    return "\n".join((finding.id, finding.place or finding.node, variant))


def digest(text: str) -> str:
    """Return a key of 32 characters that stands for a text."""
    return hashlib.sha256(text.encode(errors="replace")).hexdigest()[:32]


def shown_time(seconds: float) -> str:
    """Return a Unix time in UTC, as ISO 8601."""
    return f"{datetime.fromtimestamp(seconds, UTC):%Y-%m-%dT%H:%M:%SZ}"
