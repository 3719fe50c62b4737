"""Decide which losses must be retained and which objects can be pruned.

A loss is major if jobs were definitely lost, and minor if they may have been removed on purpose. A
quiet loss results from normal use: it can be restored, but triggers no alert and does not block
pruning. A loss is accepted once the user has acknowledged it. A record is an export's metadata.
"""

from collections.abc import Collection, Sequence

from msgspec.structs import replace

from sturdis.data.archive import layout
from sturdis.data.archive.exports import chains
from sturdis.data.archive.exports.records import (
    ACCEPTED_SUFFIX,
    DELETION_SUFFIX,
    RECORD_SUFFIX,
    ExportListing,
    ExportRecord,
    QueueCounters,
    RecordedLoss,
    event_order,
    get_accepted_suffix,
    parse_object_time,
)
from sturdis.data.ledger.causes import may_leave_orphans
from sturdis.model.bullmq.queues import Queue
from sturdis.model.closed_losses import MAX_CLOSED_LOSSES, ClosedLoss, LossOutcome
from sturdis.text.logs import Logger

logger = Logger(__name__)

# Limits on the number of losses tracked, since some applications delete queues often.
MAX_MINOR_LOSSES = 50
MAX_QUIET_LOSSES = 20


def was_deleted(before: QueueCounters, after: QueueCounters) -> bool:
    """Return whether a queue was deleted or rolled back between two readings."""
    last = event_order(before.last_event)
    added = after.events_added
    return (
        after.last_id < before.last_id
        or event_order(after.last_event) < last
        or (added is not None and added < (before.events_added or 0))
        or (after.is_untrimmed and bool(last) and event_order(after.first_event) > last)
    )


def list_recorded_losses(
    record: ExportRecord, listing: ExportListing, later: Sequence[RecordedLoss] = ()
) -> tuple[RecordedLoss, ...]:
    """Return a record's unaccepted losses whose jobs are still stored, plus `later` ones."""
    losses = [
        classify_loss(loss, listing)
        for loss in (*filter(listing.has_loss_record, record.losses), *later)
        if not listing.has_object(loss.export_ms, ACCEPTED_SUFFIX)
    ]
    minor = [loss for loss in losses if not (loss.is_major or loss.is_finished)]
    quiet = [loss for loss in losses if loss.is_finished]
    remembered = (*minor[-MAX_MINOR_LOSSES:], *quiet[-MAX_QUIET_LOSSES:])
    return tuple(loss for loss in losses if loss.is_major or loss in remembered)


def classify_loss(loss: RecordedLoss, listing: ExportListing) -> RecordedLoss:
    """Return the loss, marked as quiet if none of its missing queues warrants an alert."""
    intended = (
        queue for queue in loss.queues if listing.expected.allows_deletion(loss.kind, queue)
    )
    quiet = tuple(dict.fromkeys((*loss.quiet, *intended)))
    queues = get_missing_queues(loss, listing)
    loss = replace(loss, quiet=quiet, is_made_up=not queues)
    if queues and {*queues} <= {*quiet}:
        return replace(loss, is_major=False, is_finished=True)
    return loss


def get_missing_queues(loss: RecordedLoss, listing: ExportListing) -> tuple[Queue, ...]:
    """Return the affected queues that have not been restored or acknowledged."""
    restored = loss.restored_queues
    return tuple(
        queue
        for queue in loss.queues
        if queue not in restored
        and not listing.has_object(loss.export_ms, get_accepted_suffix(queue))
    )


def get_unverified_queues(loss: RecordedLoss) -> tuple[Queue, ...]:
    """Return the queues that an older version called restored without looking for orphans."""
    is_unverified = loss.reopened is None and loss.is_major and may_leave_orphans(loss.kind)
    return loss.back if is_unverified else ()


def filter_unresolved(
    found: Sequence[RecordedLoss], listing: ExportListing
) -> tuple[RecordedLoss, ...]:
    """Return the losses that block pruning, each limited to its unrestored queues."""
    losses = []
    for loss in found:
        _log_decisions(loss, listing)
        queues = {*get_missing_queues(loss, listing)} - {*loss.quiet}
        if queues and (loss.is_major or not loss.is_finished):
            losses.append(restrict_to_queues(loss, queues, listing))
    return tuple(losses)


def list_closed_losses(
    losses: Sequence[RecordedLoss], listing: ExportListing
) -> tuple[ClosedLoss, ...]:
    """Return the major losses that have ended. Of several entries for a loss, the last counts."""
    closed = []
    latest = {loss.export_ms: loss for loss in losses if loss.is_major}
    for loss in latest.values():
        is_accepted = listing.has_object(loss.export_ms, ACCEPTED_SUFFIX)
        if not is_accepted and (get_missing_queues(loss, listing) or get_unverified_queues(loss)):
            continue
        outcome: LossOutcome = "mixed"
        if {*loss.queues} <= loss.restored_queues:
            outcome = "restored"
        elif not loss.back and sum(loss.counts) == loss.jobs:
            outcome = "acknowledged"
        closed.append(
            ClosedLoss(
                point=layout.format_time_ms(loss.export_ms),
                time_ms=loss.noticed_ms or loss.export_ms,
                kind=loss.kind,
                jobs=loss.jobs,
                outcome=outcome,
                since_ms=loss.since_ms,
            )
        )
    # The jobs of such a queue may have been restored, and then lost again.
    still_lost = {
        queue: loss.export_ms
        for loss in latest.values()
        for queue in loss.queues
        if queue not in loss.back
    }
    superseded = {
        layout.format_time_ms(loss.export_ms)
        for loss in latest.values()
        if any(still_lost.get(queue, 0) > loss.export_ms for queue in loss.back)
    }
    return tuple(loss for loss in closed if loss.point not in superseded)[-MAX_CLOSED_LOSSES:]


def _log_decisions(loss: RecordedLoss, listing: ExportListing) -> None:
    if not logger.is_enabled:
        return
    for queue in loss.queues:
        if queue in loss.restored_queues:
            decision = "closed, because its jobs are restored"
        elif listing.has_object(loss.export_ms, get_accepted_suffix(queue)):
            decision = "closed, because it was acknowledged"
        elif listing.expected.allows_deletion(loss.kind, queue):
            decision = "no alert, because a per-queue rule allows it"
        elif queue in loss.quiet or loss.is_finished:
            decision = "no alert, because its jobs had finished, probably ran or were cleaned"
        elif not loss.is_major:
            decision = "no alert, because nothing proves a deletion"
        else:
            decision = "open"
        logger.debug("%s: %s after %d: %s", queue, loss.kind or "loss", loss.export_ms, decision)


def extract_quiet_losses(
    losses: Sequence[RecordedLoss], listing: ExportListing
) -> tuple[RecordedLoss, ...]:
    """Return the parts of the given losses that are restorable but trigger no alert."""
    parts = []
    for loss in losses:
        queues = {*get_missing_queues(loss, listing)} & {*loss.quiet}
        if queues:
            parts.append(replace(restrict_to_queues(loss, queues, listing), is_major=False))
    return tuple(parts)


def restrict_to_queues(
    loss: RecordedLoss, queues: Collection[Queue], listing: ExportListing
) -> RecordedLoss:
    """Return a copy of a loss that covers only these queues."""
    selected = set(queues)
    counts = tuple(
        jobs for queue, jobs in zip(loss.queues, loss.counts, strict=False) if queue in selected
    )
    return replace(
        loss,
        queues=tuple(queue for queue in loss.queues if queue in selected),
        jobs=sum(counts) or loss.jobs,
        counts=counts,
        is_partly_accepted=bool(loss.quiet)
        or any(
            listing.has_object(loss.export_ms, get_accepted_suffix(queue)) for queue in loss.queues
        ),
    )


def list_unresolved_losses(
    record: ExportRecord, listing: ExportListing
) -> tuple[RecordedLoss, ...]:
    """Return a record's losses that have not been restored or acknowledged."""
    return filter_unresolved(list_recorded_losses(record, listing), listing)


def find_expired_objects(
    listing: ExportListing, since_ms: int, kept: Sequence[int], deletions: Collection[int] = ()
) -> tuple[str, ...]:
    """Return the objects not needed to restore from `since_ms` onward, records first.

    Args:
        listing: The objects in the store.
        since_ms: The last export up to this time is also kept, so the newest is never pruned.
        kept: The timestamps of additional exports to keep.
        deletions: The timestamps of bulk deletions to keep, which need no export.
    """
    first = max((time_ms for time_ms in listing.times if time_ms <= since_ms), default=None)
    if first is None:
        return ()
    times = {
        name: time_ms for name in listing.sizes if (time_ms := parse_object_time(name)) is not None
    }
    # A delta without a record counts too, because its record may be about to be written.
    retained = {time_ms for time_ms in times.values() if time_ms >= first}.union(kept)
    ancestors = chains.find_ancestors(times, retained)

    def is_needed(name: str) -> bool:
        if times[name] in retained:
            return True
        if DELETION_SUFFIX in name or ACCEPTED_SUFFIX in name:
            return times[name] in deletions
        return times[name] in ancestors and not name.endswith(RECORD_SUFFIX)

    older_names = (name for name in times if not is_needed(name))
    names = sorted(older_names, key=lambda name: not name.endswith(RECORD_SUFFIX))
    restore_tests = sorted(
        name for name in listing.sizes if name.startswith(layout.RESTORE_TESTS_PREFIX)
    )
    return (
        *names,
        *(
            name
            for name in restore_tests[:-1]
            if name < layout.RESTORE_TESTS_PREFIX + layout.format_compact_time(first)
        ),
    )
