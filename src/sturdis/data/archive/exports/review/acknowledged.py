"""Handles acknowledged losses that are found again because a later export is unreadable.

Invariant: a new loss never inherits an acknowledgement. It gets a name that has none, and a job is
only left out if nothing suggests that it came back and was lost again.
"""

from collections.abc import Mapping, Sequence

from sturdis.access.bullmq.export_format import JobLine
from sturdis.access.bullmq.restore_file import get_line_queue
from sturdis.data.archive.exports import records, retention, storage
from sturdis.data.archive.exports.records import (
    ACCEPTED_SUFFIX,
    ExportQueueState,
    ExportRecord,
    QueueCounters,
)
from sturdis.data.archive.exports.review.period import Period
from sturdis.data.archive.stores.key_periods import UNREADABLE_ERROR_CODES
from sturdis.data.archive.stores.store import Store
from sturdis.data.ledger.queues import QueueHistory
from sturdis.data.ledger.table import Ledger
from sturdis.errors import suppress_codes
from sturdis.model.bullmq.queues import Queue
from sturdis.model.bullmq.text import to_bytes


def exclude_jobs(store: Store, period: Period, now: Mapping[Queue, ExportQueueState]) -> set[int]:
    """Mark acknowledged jobs as removed, and return the times that name acknowledged losses.

    Raises:
        ArchiveError: `archive.store`.
    """
    listing = storage.list_since(store, period.base.time_ms)
    markers = (name for name in listing.sizes if ACCEPTED_SUFFIX in name)
    times = {*filter(None, map(records.parse_object_time, markers))}
    stored_times = times.intersection(listing.deletion_times)
    for time_ms in sorted(stored_times):
        with suppress_codes(*UNREADABLE_ERROR_CODES):  # the jobs are then reported again
            deletion = storage.read_record(store, time_ms, of_accident=True)
            later_times = (export_ms for export_ms in listing.times if export_ms > time_ms)
            exports = [*storage.iter_newest_records(store, later_times)]
            queues = {
                queue.name: queue
                for queue in period.ledger.changed_queues
                if any(
                    listing.has_object(time_ms, suffix)
                    for suffix in (ACCEPTED_SUFFIX, records.get_accepted_suffix(queue.name))
                )
                and not _may_be_lost_again(queue, deletion, exports, now.get(queue.name))
            }
            _mark_removed(store, period.ledger, deletion, queues)
    # 0.2.0 stored no deletions, so each search finds its losses again, under the same name.
    return stored_times if period.base.compared_since_ms is None else times


def _may_be_lost_again(
    queue: QueueHistory,
    deletion: ExportRecord,
    exports: Sequence[ExportRecord],
    now: ExportQueueState | None,
) -> bool:
    """Return whether a queue was restored or deleted after a deletion was recorded."""
    losses = (loss for export in exports for loss in export.losses)
    if any(loss.export_ms == deletion.time_ms and queue.name in loss.back for loss in losses):
        return True
    if len(queue.wipes) > 1:
        return True
    return any(
        retention.was_deleted(state.progress, now.progress if now else QueueCounters())
        for record in (deletion, *exports)
        for state in record.queues
        if state.name == queue.name
    )


def _mark_removed(
    store: Store, ledger: Ledger, deletion: ExportRecord, queues: Mapping[Queue, QueueHistory]
) -> None:
    condition = "id = ? AND timestamp = ? AND presence != 'present' AND NOT restored"
    for line, _content in storage.read_lines(store, deletion):
        if isinstance(line, JobLine) and (queue := queues.get(get_line_queue(line))):
            identity = map(to_bytes, (line.id, line.fields["timestamp"]))
            ledger.update(queue, "is_removed = 1", condition, *identity)
