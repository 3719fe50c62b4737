"""Describes a loss of jobs with the backup's count and restore command.

The watcher only compares two checks, so it misses the jobs that were added between them. Once the
backup has recorded a loss, its count replaces the watcher's.
"""

from collections.abc import Collection, Sequence

from msgspec.structs import replace

from sturdis.health.doctor.diagnosis import BackedUpLoss, Diagnosis
from sturdis.health.watch.alerting import events
from sturdis.health.watch.alerting.events import DetectedEvent
from sturdis.health.watch.alerting.queue_context import MAX_NAMES_SHOWN
from sturdis.health.watch.notices import Notice, format_loss_title
from sturdis.model.closed_losses import RESTART_KINDS
from sturdis.model.report import Severity
from sturdis.model.steps import keep_together, select_first_step
from sturdis.text.units import format_list, pluralize

FLUSH_TIME_ERROR_SECONDS = 2
"""The backup dates a flush by the segment that contains it."""


def apply_backup_losses(
    detected: Sequence[DetectedEvent], findings: Sequence[Diagnosis], reported: Collection[str]
) -> list[DetectedEvent]:
    """Match events with the losses in the backup, except those whose subject is in `reported`."""
    new_losses = [
        loss
        for finding in findings
        for loss in finding.losses
        if loss.jobs and loss.subject not in reported
    ]
    result = []
    for event in detected:
        losses = [loss for loss in new_losses if _is_same_loss(event, loss)]
        is_explained = losses and not _has_unrecorded_deletions(event, losses)
        result.append(_describe_losses(event, losses) if is_explained else event)
        if not event.finding.queue:  # a restart and a flush must not both count one loss
            new_losses = [loss for loss in new_losses if loss not in losses]
    return result


def repeats_reported_flush(event: DetectedEvent, sent: Sequence[Notice]) -> bool:
    """Return whether an event is the other half of a flush that happened during the last check.

    Such a check reads the flush counter and the job counts on different sides of the flush.
    """
    since = event.finding.since or 0
    flushes = (
        loss
        for notice in sent
        if notice.at >= since
        and {notice.finding.id, event.finding.id} == {events.FLUSHED_ID, events.JOBS_LOST_ID}
        for loss in notice.finding.losses
        if loss.kind == "flush" and loss.at >= since - FLUSH_TIME_ERROR_SECONDS
    )
    return not event.finding.losses and any(
        all(str(queue) in flush.places for queue in event.lost) for flush in flushes
    )


def _is_same_loss(event: DetectedEvent, loss: BackedUpLoss) -> bool:
    # A restart's loss is dated by the last write before it, which can be much earlier.
    if event.finding.id in events.SERVER_CHANGE_IDS and loss.kind in RESTART_KINDS:
        return True
    if loss.at < (event.finding.since or 0) - events.MAX_DETECTION_LAG_SECONDS:
        return False
    if event.finding.id == events.FLUSHED_ID and loss.kind == "flush":
        return True
    return any(str(queue) in loss.places for queue in event.lost)


def _has_unrecorded_deletions(event: DetectedEvent, losses: Sequence[BackedUpLoss]) -> bool:
    """Return whether more jobs are gone than the losses cover, for example after a clean()."""
    # Other kinds of loss delete the events too, so the watcher may have counted finished jobs.
    has_events = all(loss.kind == "drain" for loss in losses)
    return has_events and event.jobs > sum(loss.jobs or 0 for loss in losses)


def _describe_losses(event: DetectedEvent, losses: Sequence[BackedUpLoss]) -> DetectedEvent:
    jobs = sum(loss.jobs or 0 for loss in losses)
    queues = list(dict.fromkeys(queue for loss in losses for queue in loss.queues))
    names = format_list([queue.short_name for queue in queues], MAX_NAMES_SHOWN)
    title = format_loss_title(losses)
    cause = event.cause
    if cause and len(losses) == 1 and losses[0].command:
        title = f"{losses[0].command} deleted {pluralize(jobs, 'unfinished job')}"
    elif cause:
        title = f"{cause.title}, and {title}"

    summary = f"the backup has the lost jobs from {names}"
    backed_up = {str(queue) for queue in queues}
    if others := [queue.short_name for queue in event.lost if str(queue) not in backed_up]:
        summary += f", but has not recorded the loss in {format_list(others, MAX_NAMES_SHOWN)}"
    oldest_first = sorted(losses, key=lambda loss: loss.at)
    restores = dict.fromkeys(
        step for loss in oldest_first for step in select_first_step(loss.steps)
    )
    finding = event.finding.revise(
        summary=summary,
        evidence=(cause.explanation.summary,) if cause else (),
        steps=(keep_together(restores), cause.steps if cause else ()),
    )
    finding = replace(finding, what=title, severity=Severity.CRITICAL, losses=tuple(losses))
    return replace(event, finding=finding, lost=event.lost or queues, jobs=jobs)
