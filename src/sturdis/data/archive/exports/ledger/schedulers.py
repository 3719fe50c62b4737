"""Repairs lost schedulers that were saved without their next job, and would never run again.

A scheduler is read after its job's events, so it can have advanced to a job that is not recorded.
"""

from msgspec.structs import replace

from sturdis.access.bullmq.export_format import SchedulerLine
from sturdis.data.archive.exports.ledger.job_table import SUPERSEDED, JobTable
from sturdis.data.archive.exports.ledger.queue_entry import QueueEntry
from sturdis.data.archive.losses import get_scheduler_prefix
from sturdis.model.bullmq.queues import FINISHED_STATES
from sturdis.model.bullmq.text import to_bytes


def rewind_schedulers(table: JobTable, entry: QueueEntry) -> None:
    """Point a scheduler at its last recorded job, if the next was deleted before it was read."""
    deletion_step = table.get_last_deletion_step(entry)
    if deletion_step < 0:
        return
    for line in table.iter_metadata_lines(entry, is_removal=False):
        if not isinstance(line, SchedulerLine):
            continue
        next_ids = table.next_jobs.get_ids(to_bytes(line.id), line.due_ms)
        if any(table.select(entry, "1", "id = ?", job).fetchone() for job in next_ids):
            continue
        for prefix in {*map(get_scheduler_prefix, next_ids)} - entry.present_schedulers:
            job = _find_last_unfinished_job(table, entry, prefix, deletion_step)
            due = job.rpartition(b":")[2]
            # A later time belongs to a replaced schedule, and would postpone the new one.
            if due.isdigit() and int(due) < line.due_ms:
                table.store_metadata_line(entry, replace(line, next=due.decode()))
                changes = "state = 'delayed', place = NULL, detail = ?"
                condition = "id = ? AND state = ? AND NOT is_displaced"
                table.update(entry, changes, condition, due, job, SUPERSEDED)


def _find_last_unfinished_job(
    table: JobTable, entry: QueueEntry, prefix: bytes, deletion_step: int
) -> bytes:
    """Return the ID of a scheduler's newest job if it was lost and can be restored, or nothing."""
    is_restorable = (
        f"line IS NOT NULL AND state NOT IN {tuple(FINISHED_STATES)} AND step < {deletion_step}"
        " AND presence = '' AND mark = '' AND NOT is_removed AND NOT is_displaced"
    )
    newest = "scheduler = ? ORDER BY serial DESC LIMIT 1"
    row = table.select(entry, f"id, {is_restorable}", newest, prefix).fetchone()
    job, is_usable = row or (b"", False)
    return bytes(job) if is_usable else b""
