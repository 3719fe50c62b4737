"""Applies the changes that publish no event, which key tracking has shown."""

from collections.abc import Sequence
from typing import Protocol

from msgspec.structs import replace

from sturdis.access.bullmq import export_format
from sturdis.data.ledger.causes import MAX_OBLITERATE_MS, MIN_DRAINED_JOBS, UNKNOWN, DeletionKind
from sturdis.data.ledger.queues import QueueHistory
from sturdis.data.ledger.table import IS_UNFINISHED, NOT_DELETED, Ledger, decode_job
from sturdis.model.bullmq.changes import IDENTIFYING_FIELDS, JobChange
from sturdis.model.bullmq.identity import list_job_ids
from sturdis.model.bullmq.queues import FINISHED_STATES
from sturdis.model.bullmq.text import to_bytes

MAX_DELETION_LAG_MS = 5_000
"""How long after a deletion key tracking records it, since that takes two reads."""

_RUNNABLE_STATES = ("waiting", "paused", "prioritized")

_IS_UNSTARTED = f"{IS_UNFINISHED} AND state != 'active'"


class KeyChanges(Protocol):
    """The keys that one read has found changed. See `JournalBlock`."""

    time_ms: int
    removed: list[str]
    by_clean: int
    has_traffic: bool
    deleted: list[str]
    released: list[str]
    keys: dict[str, tuple[str, int | None]]


def apply_edit(ledger: Ledger, queue: QueueHistory, edit: JobChange) -> None:
    """Replace a job's fields and logs, and move it if its priority has changed."""
    fields = edit.fields or {}
    condition = "id IN (?, ?) AND timestamp = ? AND NOT is_lost"
    timestamp = to_bytes(fields["timestamp"])
    identity = (*list_job_ids(to_bytes(edit.id), timestamp), timestamp)
    row = ledger.select(queue, "serial, state, line", condition, *identity).fetchone()
    serial, state, content = row or (0, "", None)
    # If the read and the ledger are on different sides of the job's end, an event follows.
    if not (job := decode_job(content)) or ("finishedOn" in fields) != (state in FINISHED_STATES):
        return
    logs = job.logs if edit.parts is None else edit.parts.get("logs", ())
    is_unchanged = fields.keys() <= {*IDENTIFYING_FIELDS}
    job = replace(job, fields=job.fields if is_unchanged else fields, logs=logs)
    line = export_format.encode(job)
    ledger.update(queue, f"line = ?, {NOT_DELETED}", "serial = ?", line, serial)

    # Bull retries a job without a message. A job that only stays in its list keeps its rank.
    is_retried = queue.is_bull and state == "active" and edit.place == ""
    has_lost_priority = state == "prioritized" and fields.get("priority", "0") == "0"
    if is_retried or has_lost_priority or (edit.place and state in _RUNNABLE_STATES):
        changes = "state = ?, place = ?, changed = ?, rank = NULL"
        values = (edit.state, edit.place or "", ledger.advance(), serial)
        ledger.update(queue, changes, "serial = ?", *values)


def apply_deletions(ledger: Ledger, queue: QueueHistory, block: KeyChanges) -> None:
    """Record the deleted jobs and keys, and which of the jobs were removed on purpose."""
    step = ledger.advance()
    # In Bull, a job that seems active may have been retried.
    is_removable = IS_UNFINISHED if queue.is_bull else _IS_UNSTARTED
    removed = _mark_deleted(ledger, queue, block.removed, block.time_ms, is_removable)
    # Bull's obliterate pauses the queue, and then removes its jobs in batches.
    is_obliterate = queue.has_new_pause and removed >= MIN_DRAINED_JOBS
    is_deliberate = not is_obliterate if queue.is_bull else 0 < block.by_clean >= removed
    if is_deliberate:
        _mark_deleted(ledger, queue, block.removed, block.time_ms, f"state IN {FINISHED_STATES}")
        may_be_empty = block.has_traffic and removed > 0
        _name_cause(ledger, queue, block.removed, step, may_be_empty=may_be_empty)
    deleted = _mark_deleted(ledger, queue, block.deleted, block.time_ms, _IS_UNSTARTED)
    queue.has_dataless_jobs = True

    # A drain deletes the keys of its jobs, which a restore must bring back.
    for name in () if deleted or (removed and not is_deliberate) else block.released:
        # A job that is already lost keeps the key that it had.
        has_key = "deduplication = ? AND NOT (is_lost OR deleted) AND seen > ?"
        ledger.update(queue, "is_released = 1", has_key, to_bytes(name), queue.last_wipe_step)
        query = "DELETE FROM others WHERE queue = ? AND kind = 'key' AND name = ?"
        ledger.database.execute(query, (queue.number, to_bytes(f"de:{name}")))


def withdraw_causes(ledger: Ledger, queue: QueueHistory, time_ms: int) -> None:
    """Record that a queue's keys were deleted by a client, which can take several commands."""
    ledger.update(
        queue, "cause = NULL", "cause NOT NULL AND deleted_ms > ?", time_ms - MAX_OBLITERATE_MS
    )


def _mark_deleted(
    ledger: Ledger, queue: QueueHistory, jobs: Sequence[str], time_ms: int, condition: str
) -> int:
    """Mark the jobs that match an SQL condition, and return their number."""
    # A scheduler replaces its next job without an event.
    query = (
        "UPDATE jobs SET deleted = ?, deleted_ms = ?, deleted_state = state, is_dataless = ?"  # noqa: S608
        " WHERE queue = ? AND seen > ? AND id = ? AND holds_id AND scheduler IS NULL"
        f" AND NOT deleted AND {condition}"
    )
    # Bull's messages do not tell a run of the ID from a run of a new job with that ID.
    values = (ledger.step, time_ms, not queue.is_bull, queue.number, queue.last_wipe_step)
    rows = ((*values, to_bytes(job)) for job in jobs)
    return max(0, ledger.database.executemany(query, rows).rowcount)


def _name_cause(
    ledger: Ledger, queue: QueueHistory, jobs: Sequence[str], step: int, *, may_be_empty: bool
) -> None:
    cause: DeletionKind = "remove" if queue.is_bull else "clean"
    # Bull's `empty` deletes the hashes of all waiting jobs, and of no others.
    is_waiting = f"{_IS_UNSTARTED} AND state IN {_RUNNABLE_STATES}"
    oldest = (0,)
    if may_be_empty:
        survivors = ledger.select(queue, "min(serial)", f"{is_waiting} AND NOT deleted")
        oldest = survivors.fetchone()
    # A restore without a record of its IDs may have left the ID to the job that was removed.
    steps = ", ".join(str(restore.step) for restore in queue.restores if not restore.knows_ids)
    is_unknown = f"seen IN ({steps}) OR {is_waiting} AND serial < coalesce(?, serial + 1)"
    # A parent would wait for its child, so that child is restored.
    query = (
        f"UPDATE jobs SET cause = CASE WHEN {is_unknown}"  # noqa: S608
        " THEN ? ELSE ? END WHERE NOT instr(line, ?) AND queue = ? AND deleted = ? AND id = ?"
    )
    values = (*oldest, UNKNOWN, cause, b'"parentKey"', queue.number, step)
    ledger.database.executemany(query, ((*values, to_bytes(job)) for job in jobs))
