"""Undoes events that were applied to a lost job, but belong to a new job with its ID.

If the new job's `added` event was trimmed, only the later state of the server tells the two apart.
"""

from sturdis.data.archive.exports import retention
from sturdis.data.archive.exports.ledger import evidence, identity
from sturdis.data.archive.exports.ledger.job_table import JobTable
from sturdis.data.archive.exports.ledger.queue_entry import QueueEntry
from sturdis.data.archive.exports.records import ExportQueueState

_HAS_UNANNOUNCED_SUCCESSOR_SQL = f"""
is_displaced NOT IN (0, {identity.ID_REUSE_ASSUMED}) AND NOT EXISTS (
    SELECT 1 FROM jobs AS later
    WHERE later.queue = jobs.queue AND later.id = jobs.id AND later.serial > jobs.serial
)
"""  # noqa: S608


def undo_events_of_other_jobs(
    table: JobTable, entry: QueueEntry, now: ExportQueueState | None, *, has_flush: bool
) -> None:
    """Return each such job to its state before the gap in which it was lost.

    `has_flush` is whether the server has flushed any database since the export.
    """
    if not entry.was_trimmed_after(0):
        return
    condition = "serial = ? AND presence = '' AND mark = ''"
    if not _was_emptied(table, entry, now, has_flush=has_flush):
        condition += f" AND {_HAS_UNANNOUNCED_SUCCESSOR_SQL}"
    deletions = [gap.step for gap in entry.gaps if gap.is_data_loss]
    # The earliest state of a job comes last, so that it is the one that remains.
    for checkpoint, serial, step_before, step_after in table.list_checkpoints(entry):
        # If no deletion was seen, any gap can hide it.
        is_across_deletion = any(step_before < step < step_after for step in deletions)
        if (is_across_deletion or not deletions) and table.has_generated_job(
            entry, condition, serial
        ):
            table.return_to_checkpoint(entry, serial, checkpoint)


def _was_emptied(
    table: JobTable, entry: QueueEntry, now: ExportQueueState | None, *, has_flush: bool
) -> bool:
    """Return whether the queue was deleted with all of its jobs."""
    if entry.has_evictions or evidence.has_surviving_job(table, entry):
        return False
    if any(gap.is_data_loss for gap in entry.gaps):
        return entry.was_reset
    # The counters of a young queue soon pass their old values.
    if has_flush or (table.restart and table.restart.is_empty):
        return True
    return bool(
        entry.exported and now and retention.was_deleted(entry.exported.progress, now.progress)
    )
