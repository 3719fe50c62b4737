"""Gives each lost scheduler a job to continue from, without which it would never run again.

A scheduler and its next job are read at different times, so either can be ahead of the other.
"""

from msgspec.structs import replace

from sturdis.access.bullmq.export_format import SchedulerLine
from sturdis.data.ledger import lines
from sturdis.data.ledger.queues import QueueHistory
from sturdis.data.ledger.table import SUPERSEDED, Ledger
from sturdis.model.bullmq.identity import get_scheduler_prefix
from sturdis.model.bullmq.queues import FINISHED_STATES
from sturdis.model.bullmq.text import to_bytes

MAKE_DUE = "state = 'delayed', place = NULL, detail = ?, changed = max(changed, 1)"
"""SQL that makes a job wait for the time in its argument."""

_IS_GONE = "line IS NOT NULL AND presence = '' AND NOT (is_removed OR is_displaced OR is_lost)"


def match_schedulers_with_jobs(ledger: Ledger, queue: QueueHistory) -> None:
    """Make each scheduler of a deleted queue point to a job that the ledger has as unfinished."""
    for scheduler in lines.list_schedulers(ledger, queue) if queue.wipes else ():
        next_ids = ledger.next_jobs.get_ids(to_bytes(scheduler.id), scheduler.due_ms)
        known_ids = [job for job in next_ids if ledger.has(queue, "id = ?", job)]
        for job in known_ids:
            _requeue_spent_job(ledger, queue, scheduler, job)
        for prefix in () if known_ids else {*map(get_scheduler_prefix, next_ids)}:
            if prefix not in queue.running_schedulers:
                _rewind(ledger, queue, scheduler, prefix)


def _requeue_spent_job(
    ledger: Ledger, queue: QueueHistory, scheduler: SchedulerLine, job: bytes
) -> None:
    """Run a job again if its scheduler was deleted before it was read with the next due time."""
    condition = f"""
        id = ? AND state IN {("completed", SUPERSEDED)} AND {_IS_GONE} AND seen < ? AND serial < (
            SELECT max(serial) FROM jobs AS next
            WHERE next.queue = jobs.queue AND next.scheduler = jobs.scheduler
        )
    """  # noqa: S608
    ledger.update(queue, MAKE_DUE, condition, b"%d" % scheduler.due_ms, job, queue.last_wipe_step)


def _rewind(ledger: Ledger, queue: QueueHistory, scheduler: SchedulerLine, prefix: bytes) -> None:
    """Point a scheduler at its last recorded job, if the next was deleted before it was read."""
    is_lost = (
        f"{_IS_GONE} AND state NOT IN {tuple(FINISHED_STATES)} AND seen < {queue.last_wipe_step}"
    )
    newest = "scheduler = ? AND NOT is_lost ORDER BY serial DESC LIMIT 1"
    job, is_usable = ledger.select(queue, f"id, {is_lost}", newest, prefix).fetchone() or (
        b"",
        False,
    )
    due = job.rpartition(b":")[2]
    # A later time belongs to a replaced schedule, and would postpone the new one.
    if is_usable and due.isdigit() and int(due) < scheduler.due_ms:
        ledger.add_metadata(queue, replace(scheduler, next=due.decode()))
        ledger.update(queue, MAKE_DUE, "id = ? AND state = ? AND holds_id", due, job, SUPERSEDED)
