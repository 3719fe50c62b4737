"""Reports the end of a loss once, with the backup's count, and applies it to earlier events."""

from collections.abc import Collection, Iterable, Iterator, Sequence

from msgspec.structs import replace

from sturdis.data.archive.records.losses import exclude_auto_restored
from sturdis.health.doctor.diagnosis import LOSS_TITLE, BackedUpLoss, Diagnosis, format_loss_subject
from sturdis.health.watch.alerting import events
from sturdis.health.watch.alerting.auto_restores import (
    MAX_AGE_SECONDS,
    NOT_RESTORED_ID,
    RESTORED_ID,
)
from sturdis.health.watch.alerting.rules import SCHEDULER_GONE_ID
from sturdis.health.watch.alerting.tracking import TrackedFinding
from sturdis.health.watch.notices import Notice
from sturdis.health.watch.outcomes import (
    LOSS_CLEARED_NOTE,
    OUTCOME_LOSS_CLEARED,
    OUTCOME_PARTLY_RESOLVED,
)
from sturdis.health.watch.rounds import CheckRound
from sturdis.model.closed_losses import RESTART_KINDS, ClosedLoss, describe_closed_losses
from sturdis.model.report import Severity
from sturdis.model.steps import keep_together, make_step, render_steps
from sturdis.text.iso_times import format_utc
from sturdis.text.units import pluralize

REPEATED_ID = "jobs.repeated"

RESTART_EVENT_IDS = (*events.SERVER_CHANGE_IDS, RESTORED_ID, NOT_RESTORED_ID)


def is_awaiting_resume(tracked: Iterable[TrackedFinding]) -> bool:
    """Return whether a restore's pause keeps the losses that have ended from being reported."""
    return any(entry.is_open and entry.finding.is_restore_pause for entry in tracked)


def is_effect_of_loss(finding: Diagnosis, findings: Iterable[Diagnosis]) -> bool:
    """Return whether a finding ends with the restore of an open loss, and needs no other advice."""
    return finding.id == SCHEDULER_GONE_ID and any(
        finding.queue_label in loss.places or "" in loss.places
        for other in findings
        for loss in other.losses
    )


def iter_repeat_notices(round_: CheckRound, sent: Sequence[Notice]) -> Iterator[Notice]:
    """Yield a notice for each recent restart that has brought finished jobs back, once."""
    sent_times = {notice.finding.since for notice in sent if notice.finding.id == REPEATED_ID}
    backup = round_.diagnoses.backup
    for repeat in backup.repeats if backup else ():
        since, jobs = repeat.time_ms / 1000, repeat.jobs
        if since not in sent_times and round_.at - since <= MAX_AGE_SECONDS:
            listing = [make_step("list the jobs", repeat.list_command)] * bool(repeat.list_command)
            finding = Diagnosis.create(
                id=REPEATED_ID,
                severity=Severity.SERIOUS,
                title=f"a restart brought back at least {pluralize(jobs, 'job')} that had ended",
                summary="Redis loaded an older snapshot, so these jobs run again or have already",
                steps=keep_together(
                    "check whether running them twice has done harm. To prevent this, turn on the "
                    "append-only file",
                    *listing,
                ),
                since=since,
            )
            yield Notice("event", round_.at, finding)


def add_loss_endings(
    due: Sequence[Notice], round_: CheckRound, known: Collection[str]
) -> list[Notice]:
    """Add the losses that have ended to a check's notices, unless their subject is `known`."""
    closed = round_.closed_losses
    new = [loss for subject, loss in closed.items() if subject not in known]
    ended = exclude_auto_restored(new, round_.diagnoses.auto_restores)
    resolutions = (item for item in due if item.kind == "resolved")
    resolution = next(
        (item for item in resolutions if item.finding.losses or item.finding.is_restore_pause), None
    )
    if resolution:
        reported = (closed.get(loss.subject) for loss in resolution.finding.losses)
        ended = [*dict.fromkeys((*filter(None, reported), *ended))]
    if not ended:
        return list(due)
    losses = tuple(
        BackedUpLoss(format_loss_subject(loss.point), loss.time_ms / 1000, (), loss.kind)
        for loss in ended
    )
    commands = round_.diagnoses.backup.list_commands if round_.diagnoses.backup else {}
    listings = [commands[loss.point] for loss in ended if loss.point in commands]
    ending = resolution or _build_resolution(ended, round_)
    ending = replace(
        ending,
        finding=replace(ending.finding, losses=losses),
        recovery=describe_closed_losses(ended),
        retry=render_steps(make_step("list the jobs by outcome", *listings)) if listings else "",
    )
    return [*(notice for notice in due if notice is not resolution), ending]


def _build_resolution(ended: Sequence[ClosedLoss], round_: CheckRound) -> Notice:
    """Return a resolution for losses that ended before a second check, or before the others."""
    finding = Diagnosis.create(
        id="archive",
        severity=Severity.SERIOUS,
        title=LOSS_TITLE,
        summary=describe_closed_losses(ended),
        since=min(loss.time_ms for loss in ended) / 1000,
    )
    notice = Notice("resolved", round_.at, finding, LOSS_CLEARED_NOTE)
    if any(other.losses for other in round_.diagnoses.found):
        # Its own key keeps receivers from closing the alert for the other losses.
        return replace(
            notice,
            note="Other lost jobs are still missing.",
            outcome=OUTCOME_PARTLY_RESOLVED,
            incident=ended[0].point,
        )
    return replace(notice, outcome=OUTCOME_LOSS_CLEARED)


def summarize_events(history: Iterable[Notice]) -> list[Notice]:
    """Return one event for each incident, in its latest state. `history` is oldest first."""
    result: list[Notice] = []
    for notice in history:
        if notice.kind == "resolved" and notice.finding.losses:
            result = [_apply_ending(event, notice) for event in result]
        elif notice.kind == "event":
            if notice.finding.id in (RESTORED_ID, NOT_RESTORED_ID):
                restarts = [event for event in result if event.finding.id in RESTART_EVENT_IDS]
                if restarts and _is_same_restart(restarts[-1].finding, notice.finding):
                    result.remove(restarts[-1])
            result.append(notice)
    return result


def _is_same_restart(earlier: Diagnosis, restore: Diagnosis) -> bool:
    return earlier.id != RESTORED_ID and (earlier.since or 0) <= (restore.since or 0)


def _apply_ending(event: Notice, ending: Notice) -> Notice:
    if event.is_over or not _is_ended_by(event, ending.finding.losses):
        return event
    summary = f"the loss was found to be over at {format_utc(ending.at)} UTC"
    finding = event.finding.revise(summary=summary, impact="", steps=(), listing=())
    outcome = ending.recovery or "the backup no longer lists any lost jobs"
    title = f"{event.finding.title} ({outcome})"
    return replace(
        event, finding=replace(finding, what=title, severity=Severity.MINOR, is_over=True)
    )


def _is_ended_by(event: Notice, losses: Sequence[BackedUpLoss]) -> bool:
    finding = event.finding
    if finding.losses:
        return {loss.subject for loss in finding.losses} <= {loss.subject for loss in losses}
    # The event came before the backup's record of the loss, so only their times can be compared.
    kinds = {events.FLUSHED_ID: ("flush",), **dict.fromkeys(RESTART_EVENT_IDS, RESTART_KINDS)}
    lag = events.MAX_DETECTION_LAG_SECONDS
    # A restore is dated by its end, which can be long after the loss.
    since = (finding.since or event.at) - (
        MAX_AGE_SECONDS if finding.id == NOT_RESTORED_ID else lag
    )
    return any(
        loss.kind in kinds.get(finding.id, ()) and since <= loss.at <= event.at + lag
        for loss in losses
    )
