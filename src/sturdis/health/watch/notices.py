"""Notices, the items that `watch` sends, and how urgent each is."""

import hashlib
from collections.abc import Sequence
from datetime import UTC, datetime
from typing import Literal

from msgspec import Struct

from sturdis.health.doctor.catalog import Trait, ids_with
from sturdis.health.doctor.diagnosis import RANKS, RISKS, Diagnosis
from sturdis.model.report import Severity

Kind = Literal["event", "problem", "reminder", "resolved", "risk", "test", "digest"]

KINDS: Sequence[Kind] = ("event", "problem", "reminder", "resolved", "risk", "test", "digest")
"""The kinds of notices, in the order in which a message lists them."""

SETTINGS = ids_with(Trait.SETTING)

WAITING, FAILING = "jobs wait", "jobs fail"

_SYMPTOMS = {
    **dict.fromkeys(ids_with(Trait.HOLDS_JOBS) | ids_with(Trait.NO_FETCH), WAITING),
    **dict.fromkeys(ids_with(Trait.FAILS_JOBS), FAILING),
}

DELETED = "It ended when jobs of the queue were deleted or lost, so it may not be cured."
NOT_FETCHED = "No job is waiting any more, but no worker was seen to fetch one."
NOT_COMPLETED = "It is no longer found, but no job was seen to complete since."
STILL_PAUSED = "No job is waiting any more, but the queue is still paused."
SETTLED = "The jobs are back, or somebody has accepted their loss."
LAPSED = "No cure was seen. It has lasted so long that it is now taken to be intended."
STOPPED = "It has not happened again. What it has deleted is still gone, unless it was restored."

RESOLVED = "Resolved"

DOUBTFUL_ENDS = {
    SETTLED: "Restored or given up",
    DELETED: "Ended by a loss of jobs",
    LAPSED: "No longer watched",
    STOPPED: "Over, but jobs may be lost",
    **dict.fromkeys((NOT_FETCHED, NOT_COMPLETED, STILL_PAUSED), "Ended, perhaps without a cure"),
}
"""The label to show instead of "Resolved" when a finding ends without a fix, by its note."""


class Notice(Struct, frozen=True):
    """An item to send: an event, an entry of the digest, or the start or end of a finding."""

    kind: Kind
    at: float
    """When `watch` learned of it, in seconds since the epoch."""
    finding: Diagnosis
    """The finding, with `since` set. An event happened between `since` and `at`."""
    note: str = ""
    lost_jobs: int = 0
    """The number of jobs that an event lost."""
    outcome: str = ""
    """How a finding has ended, in a few words; see `ending`."""
    retry: str = ""
    """The command that retries the failed jobs left by a resolved finding; may be empty."""
    is_escalation: bool = False
    """Whether the finding was sent before, and is now more urgent or affects more."""
    incident: str = ""
    """The key of the finding that opened its incident, whose explanation may have changed since."""

    @property
    def key(self) -> str:
        """What identifies its finding across rounds and messages."""
        return self.incident or key_of(self.finding)

    @property
    def ending(self) -> str:
        """The label of a resolution, such as "Resolved"; empty for other kinds.

        For a notice that was stored without `outcome`, it is derived from the note.
        """
        if self.kind != "resolved":
            return ""
        return self.outcome or DOUBTFUL_ENDS.get(self.note, RESOLVED)

    @property
    def needs_attention(self) -> bool:
        """Whether this is a resolution that still needs action, such as retrying jobs."""
        return self.kind == "resolved" and self.ending != RESOLVED

    def values(self) -> dict[str, object]:
        """Return the notice as a JSON object."""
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
            "key": fingerprint(self.key),
            "outcome": self.ending or None,
            "retry": self.retry or None,
        }


def is_problem(finding: Diagnosis) -> bool:
    """Return whether a finding is a current problem, rather than a risky setting.

    Doctor calls a stopped backup a risk, since no job is harmed yet. Here it is a problem, because
    something that worked has broken.
    """
    return finding.is_wrong_now or finding.id not in SETTINGS


def is_alarm(finding: Diagnosis) -> bool:
    """Return False for a finding that harms nothing now or later, and so goes into the digest."""
    is_minor = finding.severity is Severity.MINOR and not finding.is_wrong_now
    return not is_minor or finding.id in SETTINGS | RISKS


def symptom_of(finding: Diagnosis) -> str:
    """Return `WAITING` or `FAILING` for a finding on the flow of a queue's jobs; else its id."""
    return _SYMPTOMS.get(finding.id, finding.id) if finding.queue else finding.id


def urgency(finding: Diagnosis) -> int:
    """Return 1 to 3 for a standing risk, and 4 to 6 for a problem."""
    return len(RANKS) * (1 + is_problem(finding)) - RANKS.index(finding.severity)


def key_of(finding: Diagnosis) -> str:
    """Return the key that identifies a finding across rounds.

    For a queue the key omits the node, since a queue may move to another master.
    """
    # Archive findings share one id, and an unrestored loss must not mask a stopped backup.
    variant = finding.what if finding.id == "archive" else finding.kind
    return "\n".join((finding.id, finding.place or finding.node, variant))


def fingerprint(text: str) -> str:
    """Return a hash of a text, as 32 hexadecimal digits."""
    return hashlib.sha256(text.encode(errors="replace")).hexdigest()[:32]


def shown_time(seconds: float) -> str:
    """Return a Unix time in UTC, as ISO 8601."""
    return f"{datetime.fromtimestamp(seconds, UTC):%Y-%m-%dT%H:%M:%SZ}"
