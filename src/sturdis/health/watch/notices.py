"""Defines the notifications that `watch` sends, and their urgency."""

import hashlib
from collections.abc import Sequence
from typing import Literal

from msgspec import Struct
from msgspec.structs import replace

from sturdis.health.doctor.catalog import (
    FindingTrait,
    get_ids_with_trait,
    has_trait,
    is_verified_setting,
)
from sturdis.health.doctor.diagnosis import (
    LOSS_TITLE,
    RISK_IDS,
    SEVERITY_ORDER,
    BackedUpLoss,
    Diagnosis,
)
from sturdis.health.watch.legacy import LEGACY_OUTCOMES_BY_NOTE
from sturdis.health.watch.outcomes import (
    OUTCOME_FAILED_JOBS_REMAIN,
    OUTCOME_IN_BACKOFF,
    OUTCOME_JOBS_REMOVED,
    OUTCOME_LOSS_CLEARED,
    OUTCOME_PARTLY_RESOLVED,
    OUTCOME_POSSIBLE_LOSS,
    OUTCOME_RESOLVED,
)
from sturdis.model.bullmq.queues import Queue
from sturdis.model.commands import Commands
from sturdis.model.report import Severity
from sturdis.model.steps import (
    collect_steps,
)
from sturdis.text.iso_times import format_iso
from sturdis.text.units import pluralize

NoticeKind = Literal["event", "problem", "reminder", "resolved", "risk", "test", "digest", "ready"]

NOTICE_KINDS: Sequence[NoticeKind] = (
    "event",
    "problem",
    "reminder",
    "resolved",
    "ready",
    "risk",
    "test",
    "digest",
)
"""Notice kinds in display order."""

SETTING_FINDING_IDS = get_ids_with_trait(FindingTrait.SETTING)

WAITING_SYMPTOM = "jobs wait"
FAILING_SYMPTOM = "jobs fail"

_SYMPTOMS = {
    **dict.fromkeys(
        get_ids_with_trait(FindingTrait.HOLDS_JOBS) | get_ids_with_trait(FindingTrait.NO_FETCH),
        WAITING_SYMPTOM,
    ),
    **dict.fromkeys(get_ids_with_trait(FindingTrait.FAILS_JOBS), FAILING_SYMPTOM),
}


_OUTCOME_LABELS = {
    OUTCOME_RESOLVED: "Resolved",
    OUTCOME_LOSS_CLEARED: "Resolved",
    OUTCOME_POSSIBLE_LOSS: "Resolved, but jobs may be lost",
    OUTCOME_FAILED_JOBS_REMAIN: "Resolved, but failed jobs remain",
    OUTCOME_JOBS_REMOVED: "Resolved, but jobs were removed",
    OUTCOME_IN_BACKOFF: "Resolved, but jobs are still in backoff",
    OUTCOME_PARTLY_RESOLVED: "Partly resolved",
}
"""The headline prefix for each outcome. All other outcomes use "Alert closed"."""


class Notice(Struct, frozen=True):
    """A notification item: an event, a digest entry, or a new or resolved finding."""

    kind: NoticeKind
    at: float
    """When `watch` detected it, in seconds since the epoch."""
    finding: Diagnosis
    """The finding, with `since` set. An event happened between `since` and `at`."""
    note: str = ""
    lost_jobs: int = 0
    """The number of jobs lost in the event."""
    outcome: str = ""
    """A short description of how the finding was resolved. See `effective_outcome`."""
    retry: str = ""
    """Advice for jobs that still need attention after the finding is resolved, if any."""
    is_escalation: bool = False
    """Whether a previously reported finding has increased in urgency or scope."""
    incident: str = ""
    """The key of the finding that opened the incident. The diagnosed cause may change later."""
    recovery: str = ""
    """The recovery message of a resolved notice, such as `Redis is reachable again`."""
    queue_state: str = ""
    """A sentence with the queue's current job counts, for resolved notices."""
    merged_into: str = ""
    """The ID of the notice that describes this one in the message's text, if any."""
    details_command: str = ""
    """The command that shows the finding in full."""
    ended_at: float = 0.0
    """When a resolved finding was first seen to be gone, if that is known."""

    @property
    def end(self) -> float:
        """When the finding ended. Its alert may have stayed open for longer."""
        return self.ended_at or self.at

    @property
    def resolution_headline(self) -> str:
        """The resolution headline, without the queue name."""
        recovery = self.recovery or f"{self.finding.id} is no longer reported"
        return f"{_OUTCOME_LABELS.get(self.effective_outcome, 'Alert closed')}: {recovery}"

    @property
    def key(self) -> str:
        """The key that identifies the finding across checks and messages."""
        return self.incident or get_finding_key(self.finding)

    @property
    def effective_outcome(self) -> str:
        """The resolution outcome, such as "Resolved". Empty for other notice kinds.

        For a notice that was stored without `outcome`, it is derived from the note.
        """
        if self.kind != "resolved":
            return ""
        return self.outcome or LEGACY_OUTCOMES_BY_NOTE.get(self.note, OUTCOME_RESOLVED)

    @property
    def is_over(self) -> bool:
        """Whether this is a resolution, or an event that has already been repaired."""
        return self.kind == "resolved" or (self.kind == "event" and self.finding.is_over)

    @property
    def needs_attention(self) -> bool:
        """Whether this is a resolution that still needs action, such as retrying jobs."""
        return self.kind == "resolved" and self.effective_outcome != OUTCOME_RESOLVED

    def to_dict(self) -> dict[str, object]:
        """Return the notice as a JSON object."""
        finding = self.finding
        return {
            "kind": self.kind,
            "at": format_iso(self.at),
            "since": format_iso(finding.since or self.at),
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
            "retry": _format_retry_field(self.retry) or None,
            "recovery": self.recovery or None,
            "merged_into": self.merged_into or None,
            "title": finding.title,
            **finding.explanation.to_dict(),
        }


def _format_retry_field(advice: str) -> str:
    """Format advice for the JSON `retry` field, with each command before its description."""
    lines = []
    for step in collect_steps(advice):
        lines += [f"{command}    {step.text}" for command in step.commands] or [step.text]
    return "\n".join(lines)


def add_details_command(notice: Notice, commands: Commands, store: str | None = None) -> Notice:
    """Add the command that explains an alert, since a message has only its first step."""
    finding_id = notice.finding.id
    if (
        notice.is_over
        or notice.kind in ("digest", "ready")
        or has_trait(finding_id, FindingTrait.ABOUT_WATCHER)
    ):
        return notice
    if notice.kind == "risk" and is_verified_setting(finding_id):
        return replace(notice, details_command=commands.sturdis("verify"))
    options = ("--archive", store) if store else ()
    return replace(notice, details_command=commands.sturdis("doctor", *options))


def is_problem(finding: Diagnosis) -> bool:
    """Return whether a finding is a current problem, rather than a risky setting.

    Doctor classifies a stopped backup as a risk, since no job is affected yet. Here it counts as a
    problem, because something that used to work has broken.
    """
    return finding.is_active_problem or finding.id not in SETTING_FINDING_IDS


def should_alert(finding: Diagnosis) -> bool:
    """Return whether a finding needs an alert. Harmless findings go into the digest."""
    is_minor = finding.severity is Severity.MINOR and not finding.is_active_problem
    return not is_minor or finding.id in SETTING_FINDING_IDS | RISK_IDS


def get_symptom(finding: Diagnosis) -> str:
    """Return `WAITING_SYMPTOM` or `FAILING_SYMPTOM` if either applies, or else the finding ID."""
    return _SYMPTOMS.get(finding.id, finding.id) if finding.queue else finding.id


def get_urgency(finding: Diagnosis) -> int:
    """Return the urgency: 1 to 3 for a configuration warning, and 4 to 6 for a problem."""
    return len(SEVERITY_ORDER) * (1 + is_problem(finding)) - SEVERITY_ORDER.index(finding.severity)


def get_finding_key(finding: Diagnosis) -> str:
    """Return the key that identifies a finding across checks.

    For a queue the key omits the node, since a queue may move to another master.
    """
    # Backup findings share one ID, and an unrestored loss must not mask a stopped backup.
    title = LOSS_TITLE if finding.is_restore_pause else finding.what
    variant = title if finding.id == "archive" else finding.kind
    return "\n".join((finding.id, finding.queue_label or finding.node, variant))


def format_loss_title(losses: Sequence[BackedUpLoss]) -> str:
    """Return a title with the total of these losses. One loss can affect several queues."""
    jobs = sum({loss.subject: loss.jobs or 0 for loss in losses}.values())
    return f"{pluralize(jobs, 'unfinished job was', 'unfinished jobs were')} lost"


def get_group_key(finding: Diagnosis) -> tuple[str, Severity, str]:
    """Return the key of the findings that share a title. Losses in queues are added up."""
    return finding.id, finding.severity, "" if _is_queue_loss(finding) else finding.what


def format_group_title(findings: Sequence[Diagnosis]) -> str:
    """Return the title for findings that have the same `get_group_key`."""
    if findings[1:] and _is_queue_loss(findings[0]):
        return format_loss_title([loss for finding in findings for loss in finding.losses])
    return findings[0].what


def _is_queue_loss(finding: Diagnosis) -> bool:
    return bool(finding.queue and finding.losses) and not finding.is_over


def format_short_location(finding: Diagnosis) -> str:
    """Return a finding's short queue name or node, or an empty string if it has neither."""
    if finding.prefix is None:
        return finding.queue_label or finding.node
    return Queue(finding.prefix, finding.queue, finding.db).short_name


def fingerprint(text: str) -> str:
    """Return a 32-character hex digest of a string."""
    return hashlib.sha256(text.encode(errors="replace")).hexdigest()[:32]
