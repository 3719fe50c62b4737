"""Decides whether a newer job with the same deduplication ID does a lost job's work.

Events do not name that ID. For a job that was deleted before it was read, only its key shows it.
"""

from typing import NamedTuple

from sturdis.access.bullmq import rules
from sturdis.data.ledger import lines
from sturdis.data.ledger.edits import MAX_DELETION_LAG_MS, KeyChanges
from sturdis.data.ledger.queues import KeyClaim, QueueHistory
from sturdis.data.ledger.table import IS_UNFINISHED, TERMINAL_STATES, Ledger
from sturdis.model.bullmq.text import to_bytes, to_text

_EXPIRY_JITTER_MS = 250
"""How much two reads of one expiry can differ, since it is derived from the time left."""

_IS_MISSING = (
    "deduplication NOT NULL AND presence != 'present' AND NOT is_removed"
    f" AND state NOT IN {TERMINAL_STATES}"
)


class _MissingJob(NamedTuple):
    name: str
    """Its deduplication ID."""
    seen: int
    lost: int | None
    """The step at which it was deleted, if that is known."""
    deleted_ms: int
    """When key tracking has recorded its deletion, or 0."""

    def was_lost_before(self, claim: KeyClaim) -> bool:
        if self.deleted_ms and claim.time_ms >= self.deleted_ms - MAX_DELETION_LAG_MS:
            return claim.step > self.seen
        return self.lost is not None and claim.step > self.lost


def record_claims(ledger: Ledger, queue: QueueHistory, block: KeyChanges) -> None:
    """Record the deduplication keys that have changed just after an unread job was added."""
    if block.time_ms - queue.unread_ms > MAX_DELETION_LAG_MS:
        return
    for name, (owner, expires_ms) in block.keys.items():
        if not any(owner in jobs for jobs in queue.unread_jobs):
            continue
        is_left_over = _is_left_over(ledger, queue, name, owner, expires_ms)
        if expires_ms or not is_left_over:  # an expiry can be the same by chance
            queue.key_changes[name] = ledger.advance()
        if not is_left_over:
            queue.claims[name] = KeyClaim(ledger.step, queue.unread_ms, owner)
    deleted_jobs = {*map(to_bytes, (*block.removed, *block.deleted))} if block.released else set()
    for name in block.released:
        owners = ledger.select(queue, "id", "deduplication = ?", to_bytes(name))
        if deleted_jobs.isdisjoint(job for (job,) in owners):
            queue.key_changes[name] = ledger.advance()


def _is_left_over(
    ledger: Ledger, queue: QueueHistory, name: str, owner: str, expires_ms: int | None
) -> bool:
    """Return whether a key is as an older job has set it, before another job took its ID."""
    condition = "deduplication = ? AND id = ?"
    rows = ledger.select(queue, "serial", condition, to_bytes(name), to_bytes(owner)).fetchall()
    jobs = filter(None, (lines.get_job(ledger, queue, serial) for (serial,) in rows))
    return any(
        abs(int(job.deduplication[1]) - (expires_ms or -1)) <= _EXPIRY_JITTER_MS
        for job in jobs
        if job.deduplication
    )


def is_replaced(
    ledger: Ledger, queue: QueueHistory, serial: int, condition: str, *values: int
) -> bool:
    """Return whether a missing job has a successor. `condition` selects the `new` jobs."""
    query = (
        "SELECT min(CAST(new.timestamp AS INTEGER))"  # noqa: S608
        " FROM jobs AS old JOIN jobs AS new USING (queue, deduplication)"
        " WHERE old.serial = ? AND queue = ? AND new.deduplication IS NOT NULL"
        " AND new.loss IS NULL AND NOT new.restored"
        f" AND CAST(new.timestamp AS INTEGER) > CAST(old.timestamp AS INTEGER) AND {condition}"
    )
    (added_ms,) = ledger.database.execute(query, (serial, queue.number, *values)).fetchone()
    added_ms = added_ms or _find_unread_successor_ms(ledger, queue, serial)
    job = lines.get_job(ledger, queue, serial) if added_ms else None
    return job is not None and rules.is_duplicate_at(job, added_ms)


def _find_unread_successor_ms(ledger: Ledger, queue: QueueHistory, serial: int) -> int:
    """Return when a job that was never read, and has ended, took a missing job's key, or 0."""
    is_unended = f"id = ? AND line IS NULL AND {IS_UNFINISHED}"
    for job in _list_missing_jobs(ledger, queue, f"serial = {serial}") if queue.claims else ():
        claim = queue.claims.get(job.name)
        if claim and job.was_lost_before(claim):
            return 0 if ledger.has(queue, is_unended, to_bytes(claim.job)) else claim.time_ms
    return 0


def may_have_unread_successor(ledger: Ledger, queue: QueueHistory, *, is_tracked: bool) -> bool:
    """Return whether a job that was never read may have used the ID of any missing job."""
    blind_steps = (hole.step for hole in queue.holes if hole.is_blind)
    unknown_step = max((queue.untracked_step if is_tracked else queue.unread_step, *blind_steps))
    return any(
        max(queue.key_changes.get(job.name, -1), unknown_step)
        >= (job.seen if job.lost is None else job.lost)
        for job in _list_missing_jobs(ledger, queue, _IS_MISSING)
    )


def _list_missing_jobs(ledger: Ledger, queue: QueueHistory, condition: str) -> list[_MissingJob]:
    jobs = []
    rows = ledger.select(queue, "deduplication, seen, deleted, deleted_ms, is_lost", condition)
    for name, seen, deleted, deleted_ms, is_lost in rows:
        wipes = (hole.step for hole in queue.holes if hole.wipe and hole.step > seen)
        lost = 0 if is_lost else min(filter(None, (deleted, *wipes)), default=None)
        jobs.append(_MissingJob(to_text(name), seen, lost, deleted and deleted_ms))
    return jobs
