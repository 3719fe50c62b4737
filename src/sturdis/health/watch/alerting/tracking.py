"""Decides when to send alerts, reminders and resolutions.

Invariant: an alert is only resolved by checks that could have detected it. If a check cannot read
the relevant data, the alert stays open.

Findings with the same queue and symptom are tracked as a single incident under one key.
"""

from collections.abc import Collection, Iterable, Mapping

from msgspec import Struct, field
from msgspec.structs import replace

from sturdis.health.doctor.catalog import FindingTrait, get_ids_with_trait, has_trait
from sturdis.health.doctor.diagnosis import Diagnosis
from sturdis.health.doctor.facts import QueueSamples
from sturdis.health.doctor.history import RecentQueueHistory
from sturdis.health.watch import notices
from sturdis.health.watch.activity import QueueActivity
from sturdis.health.watch.alerting import auto_restores, recovery, resolution
from sturdis.health.watch.alerting.queue_context import WHOLE_QUEUE_SUBJECT
from sturdis.health.watch.alerting.resolution import IncidentCounts
from sturdis.health.watch.alerting.waiting import BACKLOG_FINDING_ID
from sturdis.health.watch.notices import (
    Notice,
    NoticeKind,
    get_finding_key,
    get_symptom,
    get_urgency,
    is_problem,
)
from sturdis.health.watch.outcomes import (
    EXPIRED_NOTE,
    JOBS_DELETED_NOTE,
    LOSS_CLEARED_NOTE,
    NOT_COMPLETED_NOTE,
    NOT_FETCHED_NOTE,
    OUTCOME_PARTLY_RESOLVED,
    OUTCOMES_BY_NOTE,
    STILL_MISSING_NOTE,
    STILL_PAUSED_NOTE,
)
from sturdis.health.watch.rounds import SAMPLING_BLIND_SPOTS, UNREACHABLE_FINDING_ID, CheckRound
from sturdis.model.commands import DEFAULT_COMMANDS, Commands
from sturdis.model.report import Severity
from sturdis.model.steps import merge_steps
from sturdis.text.logs import Logger
from sturdis.text.units import format_list

logger = Logger(__name__)

CONFIRMATION_CHECKS = 2
"""Number of consecutive checks required to send an alert, and to resolve it."""

FLAPPING_RESOLVE_CHECKS = 15
"""Number of clean checks required to resolve a recurring finding. Doubles on each recurrence."""

MAX_RESOLVE_CHECKS = 480

FLAP_WINDOW_CHECKS = 60
"""A finding that reappears within this many checks of being resolved is considered flapping."""

DEESCALATION_CHECKS = 5
"""After this many checks at a lower urgency, a server problem alerts again if it worsens. Doubles
on each de-escalation."""

FLAPPING_MESSAGE = (
    "A similar alert ended recently, so this one stays open until {} checks find no problem."
)

NEWLY_AFFECTED_MESSAGE = "Newly affected: {}."

MAX_SUBJECTS_SHOWN = 5

UNCONFIRMED_FIX_NOTES = {
    **dict.fromkeys(get_ids_with_trait(FindingTrait.NO_FETCH) - {"clients.hung"}, NOT_FETCHED_NOTE),
    **dict.fromkeys(
        get_ids_with_trait(FindingTrait.FAILS_JOBS) | {"jobs.stalled"}, NOT_COMPLETED_NOTE
    ),
    "queue.paused": STILL_PAUSED_NOTE,
}
"""Notes to send for findings that can disappear without being fixed."""


class TrackedFinding(Struct, frozen=True):
    """A finding and its notification state across checks.

    A field's `name` is its key in `state.json`, which must not change.
    """

    finding: Diagnosis
    """The finding as it was last detected, with `since` set."""
    blind_spots: frozenset[str] = frozenset()
    """Monitoring gaps that do not block resolution, because the finding was detected despite them.
    """
    consecutive_rounds: int = field(default=0, name="held")
    """Number of consecutive checks that detected the finding at the same urgency, or 0 if the last
    check did not."""
    absent: int = 0
    """Number of checks that have confirmed the finding's absence since it was last detected."""
    notified_urgency: int = field(default=0, name="told")
    """The highest urgency sent so far, or 0 if the alert is unsent or resolved."""
    notified_at: float = field(default=0.0, name="told_at")
    ends: int = 0
    """Number of times the finding has been resolved, used to detect flapping."""
    seen_at: float = 0.0
    """End time of the last check that detected the finding."""
    ended_at: float = 0.0
    """End time of the first check since then that ruled the finding out, or 0."""
    is_deleted: bool = False
    """Whether the queue has since lost jobs, which clears the finding without fixing the cause."""
    is_cured: bool = False
    """Whether a later check confirmed that the queue is working again."""
    toll: IncidentCounts | None = None
    """The queue's job outcomes while the finding has been open."""
    has_lapsed: bool = False
    """Whether the finding expired without being fixed."""
    notified_subjects: Mapping[str, int] = field(default_factory=dict, name="told_subjects")
    """Maps each reported job name or scheduler to the number of consecutive checks it has been
    absent."""
    new_subjects: tuple[str, ...] = ()
    """Confirmed job names and schedulers that have not yet appeared in a notification."""
    notified_as: Diagnosis | None = None
    """The finding as it was last sent. The resolution notice refers to this version."""
    easings: int = 0
    """Number of times the finding was de-escalated without being resolved."""

    @property
    def is_open(self) -> bool:
        """Whether the finding was detected in the last check or has an unresolved alert."""
        return bool(self.consecutive_rounds or self.notified_urgency)

    @property
    def checks_to_resolve(self) -> int:
        """Number of clean checks required before the finding is considered resolved."""
        if self.ends and not self.finding.is_restore_pause:
            doublings = min(self.ends - 1, 10)
            return min(MAX_RESOLVE_CHECKS, FLAPPING_RESOLVE_CHECKS << doublings)
        # Resolve outages immediately so that the restart appears in the same message.
        return 1 if self.finding.id == UNREACHABLE_FINDING_ID else CONFIRMATION_CHECKS


def update_tracked_findings(
    tracked: Mapping[str, TrackedFinding],
    round_: CheckRound,
    findings: Iterable[Diagnosis],
    repeat_seconds: float,
    emptied: Collection[str] = (),
    *,
    commands: Commands = DEFAULT_COMMANDS,
) -> tuple[dict[str, TrackedFinding], list[Notice]]:
    """Return the updated tracked findings and the notices to send after a check.

    Args:
        tracked: The tracked findings before this check.
        round_: The current check.
        findings: The findings that are not ignored, most severe first.
        repeat_seconds: The reminder interval for critical findings.
        emptied: The queues that have lost jobs since the previous check.
        commands: Builds the retry commands in resolution notices.
    """
    current = _index_findings(tracked, findings)
    updated = {}
    due_notices = []
    for key in {**current, **tracked}:
        entry: TrackedFinding | None
        if key in current:
            entry = _record_detection(tracked.get(key), current[key], round_)
            if _has_eased(entry, round_):
                due_notices += _report_easing(entry, key, round_)
                entry = _deescalate(entry)
            if kind := _get_due_notice_kind(entry, round_, repeat_seconds):
                notice = Notice(
                    kind, round_.at, entry.finding, _build_alert_note(entry), incident=key
                )
                is_escalation = bool(entry.notified_urgency) and kind != "reminder"
                due_notices.append(replace(notice, is_escalation=is_escalation))
                entry = _mark_notified(entry, round_.at)
        else:
            entry = _record_absence(tracked[key], round_)
            if entry and entry.finding.queue_label in emptied:
                entry = replace(entry, is_deleted=True)
            if entry and entry.notified_urgency and _is_resolved(entry, round_):
                _log(entry, "resolved")
                due_notices.append(
                    replace(_build_resolution_notice(entry, round_, commands), incident=key)
                )
                entry = replace(entry, notified_urgency=0, absent=0, ends=entry.ends + 1, toll=None)
        if entry:
            updated[key] = entry
    still_open = [other.finding for other in updated.values() if other.notified_urgency]
    return updated, [_add_open_problems(notice, still_open) for notice in due_notices]


def _is_resolved(tracked: TrackedFinding, round_: CheckRound) -> bool:
    losses = tracked.finding.losses
    if auto_restores.is_being_restored(losses, round_):
        return False  # the last job is back before the restore records its outcome
    is_proven = bool(losses) and all(loss.subject in round_.closed_losses for loss in losses)
    return is_proven or tracked.absent >= tracked.checks_to_resolve


def _log(tracked: TrackedFinding, decision: str) -> None:
    logger.debug(
        "%s on %s: %s", tracked.finding.id, tracked.finding.queue_label or "the server", decision
    )


def _index_findings(
    tracked: Mapping[str, TrackedFinding], findings: Iterable[Diagnosis]
) -> dict[str, Diagnosis]:
    """Index findings by key. A symptom keeps its key even if its cause changes."""
    by_urgency = sorted(tracked.items(), key=lambda item: item[1].notified_urgency)
    keys = {(get_symptom(old.finding), old.finding.queue_label): key for key, old in by_urgency}
    current: dict[str, Diagnosis] = {}
    for finding in findings:
        key = get_finding_key(finding)
        symptom = get_symptom(finding)
        if symptom in (notices.WAITING_SYMPTOM, notices.FAILING_SYMPTOM):
            key = keys.setdefault((symptom, finding.queue_label), key)
        current[key] = _merge_findings(current[key], finding) if key in current else finding
    return current


def _add_open_problems(notice: Notice, still_open: Iterable[Diagnosis]) -> Notice:
    """Add related open problems to a resolution, so that it is not read as an all-clear."""
    if notice.kind != "resolved":
        return notice
    resolved_finding = notice.finding
    others = [
        finding.what
        for finding in still_open
        if (finding.queue_label or finding.id, finding.node)
        == (resolved_finding.queue_label or resolved_finding.id, resolved_finding.node)
        and is_problem(finding)
    ]
    if not others:
        return notice
    note = f"Still open: {'; '.join(others)}. {notice.note}".rstrip()
    outcome = notice.effective_outcome if notice.needs_attention else OUTCOME_PARTLY_RESOLVED
    return replace(notice, note=note, outcome=outcome)


def _merge_findings(first: Diagnosis, other: Diagnosis) -> Diagnosis:
    """Merge two findings with the same key by adding `other`'s subjects to `first`."""
    if set(other.subjects) <= set(first.subjects):
        return first
    has_job_names = first.job_names and other.job_names
    addition = other.explanation
    merged = first.extend(evidence=addition.evidence, listing=addition.listing).revise(
        summary=f"{first.explanation.summary}; {addition.summary}",
        steps=merge_steps((first.steps, other.steps)),
    )
    return replace(
        merged,
        subjects=(*first.subjects, *other.subjects),
        job_names=(*first.job_names, *other.job_names) if has_job_names else (),
    )


def _mark_notified(tracked: TrackedFinding, now: float) -> TrackedFinding:
    subjects = {**tracked.notified_subjects, **dict.fromkeys(tracked.finding.subjects, 0)}
    return replace(
        tracked,
        notified_urgency=max(tracked.notified_urgency, get_urgency(tracked.finding)),
        notified_at=now,
        notified_as=tracked.finding,
        notified_subjects=subjects,
        new_subjects=(),
    )


def needs_full_check(tracked: TrackedFinding, round_: CheckRound) -> bool:
    """Return whether a finding is only still open because keys were sampled, not scanned."""
    spots = round_.get_blind_spots(tracked.finding) - tracked.blind_spots
    is_ending = tracked.notified_urgency and not tracked.consecutive_rounds
    return bool(is_ending and spots and spots <= SAMPLING_BLIND_SPOTS)


def _build_alert_note(tracked: TrackedFinding) -> str:
    """Return a note if the finding is flapping or affects new jobs or schedulers."""
    if tracked.finding.is_restore_pause:
        return ""
    if tracked.ends and not tracked.notified_urgency and not tracked.finding.losses:
        return FLAPPING_MESSAGE.format(tracked.checks_to_resolve)
    if tracked.notified_urgency and tracked.new_subjects:
        names = [
            "the whole queue" if subject == WHOLE_QUEUE_SUBJECT else subject
            for subject in tracked.new_subjects
        ]
        return NEWLY_AFFECTED_MESSAGE.format(format_list(names, MAX_SUBJECTS_SHOWN))
    return ""


def _build_resolution_notice(
    tracked: TrackedFinding, round_: CheckRound, commands: Commands
) -> Notice:
    """Build the resolution notice for a finding, including its outcome and next steps."""
    finding = tracked.notified_as or tracked.finding
    note = _get_resolution_note(tracked, round_)
    notice = Notice("resolved", round_.at, finding, note, outcome=OUTCOMES_BY_NOTE.get(note, ""))
    phrase = recovery.describe_recovery(finding, note, round_)
    notice = replace(notice, recovery=phrase, ended_at=tracked.ended_at)
    if tracked.toll and is_problem(finding):
        return resolution.add_incident_summary(notice, tracked.toll, round_, commands)
    return notice


def _get_resolution_note(tracked: TrackedFinding, round_: CheckRound) -> str:
    if tracked.is_deleted:
        return JOBS_DELETED_NOTE
    if tracked.has_lapsed:
        return EXPIRED_NOTE
    if tracked.finding.id == "archive" and tracked.finding.now:
        return LOSS_CLEARED_NOTE
    if has_trait(tracked.finding.id, FindingTrait.DELETES_KEYS):
        return STILL_MISSING_NOTE
    if tracked.is_cured:
        return ""
    note = UNCONFIRMED_FIX_NOTES.get(tracked.finding.id, "")
    return recovery.describe_missing_evidence(tracked.finding, round_) or note


def _record_detection(
    previous: TrackedFinding | None, finding: Diagnosis, round_: CheckRound
) -> TrackedFinding:
    """Update a finding that was detected in this check."""
    previous = previous or TrackedFinding(finding)

    # An open incident keeps its start time and counts.
    since = finding.since
    counts = None
    if previous.is_open:
        since = previous.finding.since
        counts = previous.toll

    consecutive_rounds = previous.consecutive_rounds + 1
    notified_as = None
    if previous.notified_urgency:
        notified_as = previous.notified_as or previous.finding
        # A change of urgency must be confirmed like a new finding.
        if get_urgency(previous.finding) != get_urgency(finding):
            consecutive_rounds = 1

    notified_subjects = _update_notified_subjects(previous, finding)
    confirmed = _get_confirmed_subjects(previous, finding, round_)
    return replace(
        previous,
        finding=replace(finding, since=since or round_.at),
        blind_spots=round_.get_ignorable_blind_spots(finding),
        consecutive_rounds=consecutive_rounds,
        absent=0,
        seen_at=round_.at,
        ended_at=0.0,
        is_deleted=False,
        is_cured=False,
        toll=resolution.update_incident_counts(counts, finding, round_),
        has_lapsed=False,
        notified_as=notified_as,
        notified_subjects=notified_subjects,
        new_subjects=tuple(subject for subject in confirmed if subject not in notified_subjects),
    )


def _has_eased(tracked: TrackedFinding, round_: CheckRound) -> bool:
    """Return whether the reported problem has given way to a less urgent one."""
    finding = tracked.finding
    if get_urgency(finding) >= tracked.notified_urgency:
        return False
    # A failure rate varies by chance, but an outage clearly ends when jobs are started again.
    if finding.queue:
        activity = round_.activity.get(finding.queue_label, QueueActivity())
        if finding.id != BACKLOG_FINDING_ID or not activity.started:
            return False
    checks = CONFIRMATION_CHECKS if finding.queue else DEESCALATION_CHECKS
    return tracked.consecutive_rounds >= min(MAX_RESOLVE_CHECKS, checks << tracked.easings)


def _report_easing(tracked: TrackedFinding, key: str, round_: CheckRound) -> list[Notice]:
    """Return the notice that the reported problem is gone, although a lesser one remains."""
    sent = tracked.notified_as
    if sent is None or not is_problem(sent) or sent.title == tracked.finding.title:
        return []
    phrase = f'"{sent.title}" no longer applies'
    if sent.id != tracked.finding.id:
        phrase = recovery.describe_recovery(sent, "", round_) or phrase
    return [
        Notice(
            "resolved",
            round_.at,
            sent,
            outcome=OUTCOME_PARTLY_RESOLVED,
            incident=key,
            recovery=phrase,
        )
    ]


def _deescalate(tracked: TrackedFinding) -> TrackedFinding:
    """Lower a problem's recorded urgency, so that it alerts again if it worsens."""
    _log(tracked, "less urgent now, so a relapse will be sent")
    return replace(
        tracked,
        notified_urgency=get_urgency(tracked.finding),
        notified_as=tracked.finding,
        easings=tracked.easings + 1,
    )


def _update_notified_subjects(previous: TrackedFinding, finding: Diagnosis) -> dict[str, int]:
    """Return the subjects already reported, with how many checks each has been absent."""
    if not previous.notified_urgency:
        return {}
    subjects = {}
    for subject, absent in previous.notified_subjects.items():
        # Only alert again on a flapping subject after a long absence.
        if absent < FLAPPING_RESOLVE_CHECKS:
            subjects[subject] = 0 if subject in finding.subjects else absent + 1
    # Alerts sent by version 0.3.0 were stored with different subjects.
    if not previous.notified_as and finding.id == "jobs.failing":
        subjects |= dict.fromkeys(finding.subjects, 0)
    return subjects


def _get_confirmed_subjects(
    previous: TrackedFinding, finding: Diagnosis, round_: CheckRound
) -> list[str]:
    """Return the subjects that need no confirmation or also appeared in the previous check."""
    if _is_certain(finding, round_):
        return [*finding.subjects]
    if not previous.consecutive_rounds:
        return []
    return [subject for subject in finding.subjects if subject in previous.finding.subjects]


def _is_certain(finding: Diagnosis, round_: CheckRound) -> bool:
    return (get_symptom(finding), finding.queue_label) in round_.certain


def _get_due_notice_kind(
    tracked: TrackedFinding, round_: CheckRound, repeat_seconds: float
) -> NoticeKind | None:
    finding = tracked.finding
    if tracked.consecutive_rounds < CONFIRMATION_CHECKS and not _is_certain(finding, round_):
        _log(tracked, "not sent until the next check confirms it")
        return None
    if get_urgency(finding) > tracked.notified_urgency or tracked.new_subjects:
        _log(tracked, f"to be sent, because {_describe_change(tracked)}")
        return "problem" if is_problem(finding) else "risk"
    is_critical = finding.is_active_problem and finding.severity is Severity.CRITICAL
    if is_critical and round_.at - tracked.notified_at >= repeat_seconds:
        _log(tracked, "a reminder is due")
        return "reminder"
    _log(tracked, "already sent")
    return None


def _describe_change(tracked: TrackedFinding) -> str:
    if not tracked.notified_urgency:
        return "it is new"
    if tracked.new_subjects:
        return "it affects more than before"
    return "it is more urgent than before"


def _record_absence(tracked: TrackedFinding, round_: CheckRound) -> TrackedFinding | None:
    """Update a finding that this check did not detect. Return None to stop tracking it."""
    finding = tracked.finding

    # No alert is open. A resolved finding is remembered for a while, to detect flapping.
    if not tracked.notified_urgency:
        if tracked.ends and tracked.absent < FLAP_WINDOW_CHECKS:
            return replace(tracked, consecutive_rounds=0, absent=tracked.absent + 1)
        return None

    is_ruled_out = round_.can_rule_out(finding, tracked.blind_spots)
    if not is_ruled_out:
        _log(tracked, "stays open, because this check could not have detected it")
    elif round_.has_all_keys:
        # After one full key scan, sampled checks are enough to confirm the resolution.
        tracked = replace(tracked, blind_spots=tracked.blind_spots | SAMPLING_BLIND_SPOTS)

    # Some findings can disappear without a fix. If there are jobs to run, wait for their outcome.
    has_lapsed = tracked.has_lapsed or (get_symptom(finding), finding.queue_label) in round_.lapsed
    needs_evidence = finding.id in UNCONFIRMED_FIX_NOTES and not tracked.is_cured and not has_lapsed
    queue = round_.queues.get(finding.queue_label)
    if queue and needs_evidence:
        tracked = replace(tracked, is_cured=_has_recovered(tracked, queue, round_))
        has_work = queue.after.waiting or queue.after.held or queue.after.counts.get("active")
        if has_work and not tracked.is_cured:
            _log(tracked, "stays open until the queue is seen to work again")
            is_ruled_out = False

    toll = resolution.update_incident_counts(
        tracked.toll, finding, round_, has_ended=bool(tracked.ended_at)
    )
    if is_ruled_out:
        ended_at = tracked.ended_at or round_.at
        tracked = replace(tracked, absent=tracked.absent + 1, ended_at=ended_at)
    return replace(tracked, consecutive_rounds=0, toll=toll, has_lapsed=has_lapsed)


def _has_recovered(tracked: TrackedFinding, queue: QueueSamples, round_: CheckRound) -> bool:
    """Return whether the queue resumed, started or completed a job, as the finding requires."""
    finding = tracked.finding
    history = queue.history or RecentQueueHistory()
    activity = round_.activity.get(finding.queue_label, QueueActivity())
    if UNCONFIRMED_FIX_NOTES[finding.id] == STILL_PAUSED_NOTE:
        return not queue.after.is_paused
    if UNCONFIRMED_FIX_NOTES[finding.id] == NOT_COMPLETED_NOTE:
        completion_times = [round_.at - age for age in history.completions]
        last = max([activity.total.last_completed or 0, *completion_times])
        return bool(activity.recent.completed) or last > (finding.since or 0)

    if activity.started:
        return True
    # Allow an extra second, since check durations vary.
    since_detection = round_.at - tracked.seen_at + 1
    if history.last_activity_age is not None and history.last_activity_age < since_detection:
        return True
    return finding.id == "workers.none" and bool(round_.get_workers(queue))
