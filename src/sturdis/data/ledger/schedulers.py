"""Gives each lost scheduler a job to continue from, without which it would never run again.

A scheduler and its next job are read at different times, so either can be ahead of the other.
"""

from msgspec.structs import replace

from sturdis.access.bullmq.export_format import JobLine, SchedulerLine
from sturdis.data.ledger import lines
from sturdis.data.ledger.queues import QueueHistory
from sturdis.data.ledger.table import SUPERSEDED, Ledger, decode_job
from sturdis.model.bullmq.identity import get_scheduler_prefix, parse_options
from sturdis.model.bullmq.queues import FINISHED_STATES
from sturdis.model.bullmq.text import to_bytes

MAKE_DUE = "state = 'delayed', place = NULL, detail = ?, changed = max(changed, 1)"
"""SQL that makes a job wait for the time in its argument."""

_IS_GONE = "line IS NOT NULL AND presence = '' AND NOT (is_removed OR is_displaced OR is_lost)"


def reopen_job(ledger: Ledger, queue: QueueHistory, job: bytes) -> None:
    """Record that a job is unfinished. Its scheduler needs it, if it is from a snapshot."""
    if get_scheduler_prefix(job):
        has_run = "id = ? AND scheduler NOT NULL AND state = 'completed' AND seen < ?"
        ledger.update(queue, "state = 'waiting'", has_run, job, queue.last_wipe_step)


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
) -> bool:
    """Run a job again in place of a successor that was never read. Return whether it will."""
    is_requeued = False
    is_spent = f"id = ? AND state IN {('completed', SUPERSEDED)} AND {_IS_GONE}"
    rows = ledger.select(queue, "serial, scheduler, line, seen", is_spent, job)
    for serial, prefix, content, seen in rows.fetchall():
        # Bull's messages do not say whether they were published before or after a deletion.
        may_be_earlier = queue.is_bull and prefix not in queue.running_schedulers
        if seen > queue.last_wipe_step and not may_be_earlier:
            continue
        has_successor = ledger.has(queue, "scheduler = ? AND serial > ?", prefix, serial)
        if has_successor or _repeats_forever(decode_job(content)):
            changes = f"was_unsure = state = 'completed', {MAKE_DUE}"
            ledger.update(queue, changes, "serial = ?", b"%d" % scheduler.due_ms, serial)
            is_requeued = True
    return is_requeued


def _repeats_forever(job: JobLine | None) -> bool:
    """Return whether starting a scheduler's job always adds the next one."""
    repeat = job and parse_options(job.fields.get("opts")).get("repeat")
    return isinstance(repeat, dict) and not (repeat.get("limit") or repeat.get("endDate"))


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
    is_earlier = due.isdigit() and int(due) < scheduler.due_ms
    if is_earlier and (is_usable or _requeue_spent_job(ledger, queue, scheduler, job)):
        ledger.add_metadata(queue, replace(scheduler, next=due.decode()))
        ledger.update(queue, MAKE_DUE, "id = ? AND state = ? AND holds_id", due, job, SUPERSEDED)
