"""Defines the notifications that `watch` sends, and their urgency."""

import hashlib
from collections.abc import Sequence
from datetime import UTC, datetime
from typing import Literal

from msgspec import Struct

from sturdis.health.doctor.catalog import Trait, ids_with
from sturdis.health.doctor.diagnosis import RANKS, RISKS, Diagnosis
from sturdis.model.bullmq.queues import Queue
from sturdis.model.report import Severity
from sturdis.text.pasteable import COMMAND_INDENT, advice_steps

Kind = Literal["event", "problem", "reminder", "resolved", "risk", "test", "digest"]

KINDS: Sequence[Kind] = ("event", "problem", "reminder", "resolved", "risk", "test", "digest")
"""The kinds of notices, in the order in which a message lists them."""

SETTINGS = ids_with(Trait.SETTING)

WAITING, FAILING = "jobs wait", "jobs fail"

_SYMPTOMS = {
    **dict.fromkeys(ids_with(Trait.HOLDS_JOBS) | ids_with(Trait.NO_FETCH), WAITING),
    **dict.fromkeys(ids_with(Trait.FAILS_JOBS), FAILING),
}

DELETED = "Jobs in this queue were deleted or lost, so the cause may not be fixed."
NOT_FETCHED = "No worker was seen picking up a job, so the cause may not be fixed."
NOT_COMPLETED = "No job has completed since, so the cause may not be fixed."
STILL_PAUSED = "The queue is still paused."
SETTLED = "The backup no longer lists these jobs as missing."
LAPSED = "No recovery was seen. This has lasted so long that it is now treated as intended."
STOPPED = "Any jobs that were deleted are still missing, unless you have restored them."

# Values of the JSON `outcome` field. Other programs depend on them, so they must not change.
RESOLVED = "Resolved"
RESTORED_OR_ACKNOWLEDGED = "Restored or given up"
ENDED_BY_LOSS = "Ended by a loss of jobs"
EXPIRED = "No longer watched"
UNCONFIRMED = "Ended, perhaps without a cure"
DROPPED = "Over, but jobs may be lost"
FAILED_LEFT = "Over, but failed jobs are left"
REMOVED = "Over, but jobs were removed"
IN_BACKOFF = "Over, but jobs are still in backoff"
ANOTHER_IS_OPEN = "Over, but another problem is open"

DOUBTFUL_ENDS = {
    SETTLED: RESTORED_OR_ACKNOWLEDGED,
    DELETED: ENDED_BY_LOSS,
    LAPSED: EXPIRED,
    STOPPED: DROPPED,
    **dict.fromkeys((NOT_FETCHED, NOT_COMPLETED, STILL_PAUSED), UNCONFIRMED),
}
"""Maps a closing note to its outcome, for findings that end without a confirmed fix."""

_OUTCOMES_OF_STORED_NOTES = {
    "It ended when jobs of the queue were deleted or lost, so it may not be cured.": ENDED_BY_LOSS,
    "No job is waiting any more, but no worker was seen to fetch one.": UNCONFIRMED,
    "Doctor no longer finds it, but no job was seen to complete since.": UNCONFIRMED,
    "No job is waiting any more, but the queue is still paused.": UNCONFIRMED,
    "The jobs are back, or somebody has accepted their loss.": RESTORED_OR_ACKNOWLEDGED,
}
"""Outcomes for resolved notices that earlier versions stored with only a note."""

_LABELS = {
    RESOLVED: "Resolved",
    DROPPED: "Resolved, but jobs may be lost",
    FAILED_LEFT: "Resolved, but failed jobs remain",
    REMOVED: "Resolved, but jobs were removed",
    IN_BACKOFF: "Resolved, but jobs are still in backoff",
    ANOTHER_IS_OPEN: "Partly resolved",
}
"""The headline prefix for each outcome. All other outcomes use "Alert closed"."""


class Notice(Struct, frozen=True):
    """An item to send: an event, an entry of the digest, or the start or end of a finding."""

    kind: Kind
    at: float
    """When `watch` detected it, in seconds since the epoch."""
    finding: Diagnosis
    """The finding, with `since` set. An event happened between `since` and `at`."""
    note: str = ""
    lost_jobs: int = 0
    """The number of jobs lost in the event."""
    outcome: str = ""
    """How a finding has ended, in a few words; see `effective_outcome`."""
    retry: str = ""
    """Advice for jobs that still need attention after the finding is resolved, if any."""
    is_escalation: bool = False
    """Whether the finding was sent before, and is now more urgent or affects more."""
    incident: str = ""
    """The key of the finding that opened the incident. The diagnosed cause may change later."""
    recovery: str = ""
    """The recovery message of a resolved notice, such as `Redis is reachable again`."""
    queue_state: str = ""
    """A sentence with the queue's current job counts, for resolved notices."""

    @property
    def resolution_headline(self) -> str:
        """The headline of a resolution, without its queue."""
        recovery = self.recovery or f"{self.finding.id} is no longer reported"
        return f"{_LABELS.get(self.effective_outcome, 'Alert closed')}: {recovery}"

    @property
    def key(self) -> str:
        """The key that identifies the finding across checks and messages."""
        return self.incident or key_of(self.finding)

    @property
    def effective_outcome(self) -> str:
        """The outcome of a resolution, such as "Resolved"; empty for other kinds.

        For a notice that was stored without `outcome`, it is derived from the note.
        """
        if self.kind != "resolved":
            return ""
        return self.outcome or _OUTCOMES_OF_STORED_NOTES.get(self.note, RESOLVED)

    @property
    def needs_attention(self) -> bool:
        """Whether this is a resolution that still needs action, such as retrying jobs."""
        return self.kind == "resolved" and self.effective_outcome != RESOLVED

    def to_dict(self) -> dict[str, object]:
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
            "outcome": self.effective_outcome or None,
            "retry": _commands_first(self.retry) or None,
            "recovery": self.recovery or None,
        }


def _commands_first(advice: str) -> str:
    """Format advice for the JSON `retry` field, with each command before its description."""
    lines = []
    for step in advice_steps(advice):
        purpose, *commands = step.split(f"\n{COMMAND_INDENT}")
        lines += [f"{command}    {purpose.removesuffix(':')}" for command in commands] or [step]
    return "\n".join(lines)


def is_problem(finding: Diagnosis) -> bool:
    """Return whether a finding is a current problem, rather than a risky setting.

    Doctor classifies a stopped backup as a risk, since no job is affected yet. Here it counts as a
    problem, because something that used to work has broken.
    """
    return finding.is_active_problem or finding.id not in SETTINGS


def is_alarm(finding: Diagnosis) -> bool:
    """Return whether a finding needs an alert. Harmless findings go into the digest."""
    is_minor = finding.severity is Severity.MINOR and not finding.is_active_problem
    return not is_minor or finding.id in SETTINGS | RISKS


def symptom_of(finding: Diagnosis) -> str:
    """Return `WAITING` or `FAILING` if either applies, or else the finding ID."""
    return _SYMPTOMS.get(finding.id, finding.id) if finding.queue else finding.id


def urgency(finding: Diagnosis) -> int:
    """Return the urgency: 1 to 3 for a configuration warning, and 4 to 6 for a problem."""
    return len(RANKS) * (1 + is_problem(finding)) - RANKS.index(finding.severity)


def key_of(finding: Diagnosis) -> str:
    """Return the key that identifies a finding across checks.

    For a queue the key omits the node, since a queue may move to another master.
    """
    # Archive findings share one id, and an unrestored loss must not mask a stopped backup.
    variant = finding.what if finding.id == "archive" else finding.kind
    return "\n".join((finding.id, finding.place or finding.node, variant))


def short_place(finding: Diagnosis) -> str:
    """Return a finding's short queue name or node, or an empty string if it has neither."""
    if finding.prefix is None:
        return finding.place or finding.node
    return Queue(finding.prefix, finding.queue, finding.db).short_name


def fingerprint(text: str) -> str:
    """Return a hash of a text, as 32 hexadecimal digits."""
    return hashlib.sha256(text.encode(errors="replace")).hexdigest()[:32]


def shown_time(seconds: float) -> str:
    """Return a Unix time in UTC, as ISO 8601."""
    return f"{datetime.fromtimestamp(seconds, UTC):%Y-%m-%dT%H:%M:%SZ}"
