"""Applies a job's change to the ledger, after deciding which job with that ID it belongs to.

Applying a change twice has no effect.
"""

from collections.abc import Sequence
from typing import NamedTuple

from msgspec.structs import replace

from sturdis.access.bullmq import export_format
from sturdis.access.bullmq.export_format import JobLine
from sturdis.access.bullmq.restore.conflicts import has_generated_id
from sturdis.access.bullmq.rules import MAX_CLOCK_SKEW_MS
from sturdis.data.ledger import edits, lines
from sturdis.data.ledger.queues import QueueHistory
from sturdis.data.ledger.reused_ids import doubt_earlier_holders
from sturdis.data.ledger.table import (
    CHANGE_COLUMNS,
    NOT_DELETED,
    SUPERSEDED,
    TERMINAL_STATES,
    Ledger,
    build_id_condition,
)
from sturdis.model.bullmq import identity
from sturdis.model.bullmq.changes import JobChange
from sturdis.model.bullmq.events import STARTED_STATES, TERMINAL_EVENTS, event_sort_key
from sturdis.model.bullmq.queues import DELAY_SCORE_MULTIPLIER, FINISHED_STATES
from sturdis.model.bullmq.text import to_bytes, to_text
from sturdis.model.replies import as_int


class IdHolder(NamedTuple):
    """The job that the events with an ID are about."""

    serial: int
    timestamp: bytes | None
    event: str
    changed: int
    seen: int
    is_initial: bool
    state: str
    restored: int
    is_lost: bool
    is_dataless: bool


_HOLDER_COLUMNS = ", ".join(IdHolder._fields)


def find_holder(ledger: Ledger, queue: QueueHistory, job_id: str) -> IdHolder | None:
    """Return the job that holds an ID, or that a restore has renamed to this `ID-TIMESTAMP`."""
    job = to_bytes(job_id)
    row = ledger.select(queue, _HOLDER_COLUMNS, "id = ? AND holds_id", job).fetchone()
    original_id, _dash, timestamp = job.rpartition(b"-")
    if row is None and original_id and timestamp.isdigit():
        # The ID of a renamed job that was deleted can stay in its list, and run without data.
        condition = "id = ? AND timestamp = ? AND (holds_id OR NOT (is_lost AND restored_ms))"
        row = ledger.select(queue, _HOLDER_COLUMNS, condition, original_id, timestamp).fetchone()
    return row and IdHolder._make(row)


def drop_passing_jobs(
    ledger: Ledger, queue: QueueHistory, changes: Sequence[JobChange]
) -> Sequence[JobChange]:
    """Count and filter out the jobs that were added and completed within a single read."""
    passing: set[str] = set()
    others: set[str] = set()
    for change in changes:
        (passing if change.added and _needs_no_row(ledger, change) else others).add(change.id)
    passing -= others
    is_passing = build_id_condition(map(to_bytes, passing))
    known = ledger.select(queue, "id", is_passing) if passing else ()
    passing.difference_update(to_text(job) for (job,) in known)
    queue.passed += len(passing)
    return [change for change in changes if change.id not in passing]


def _needs_no_row(ledger: Ledger, change: JobChange) -> bool:
    """Return whether a job has completed, and no parent is known to need its result."""
    is_ordinary = identity.may_be_generated(change.id) and change.id not in ledger.numeric_children
    return change.state == "completed" and is_ordinary


def apply_change(ledger: Ledger, queue: QueueHistory, change: JobChange, *, is_early: bool) -> None:
    """Record a change. `is_early` means that it was before the last census began."""
    step = ledger.advance()
    holder = find_holder(ledger, queue, change.id) or _find_returned_job(ledger, queue, change)
    if holder and _was_taken_before_restore(ledger, queue, change, holder):
        ledger.update(queue, "holds_id = 0", "serial = ?", holder.serial)
        holder = None
    is_contested = doubt_earlier_holders(ledger, queue, change, holder.seen if holder else 0)
    if holder and is_contested:
        queue.reuse.contested.add(holder.serial)
    if holder is None:
        if not change.added:
            queue.strays.setdefault(change.id, change.state)
        if queue.holes and not (change.added or queue.is_bull):
            queue.added_in_holes[change.id] = step
    elif event_sort_key(change.event) <= event_sort_key(holder.event):
        # The census has this event, but may have read the job before a later edit.
        if change.fields and holder.is_initial and not (holder.changed or holder.restored):
            edits.apply_edit(ledger, queue, replace(change, place=None))
        return
    elif holder.is_dataless and not (change.added or change.fields or change.state == "removed"):
        return  # its ID has stayed in a list, and a worker runs that
    else:
        if _is_completed_before_read(queue, change, holder):
            queue.reuse.completed_unread.add(change.id)
        if not _is_new_job(ledger, queue, change, holder):
            # A restore after the start of the census can have given the ID to another job.
            if is_early or holder.state != "completed":
                _change_holder(ledger, queue, change, holder)
            return
        _displace(ledger, queue, change, holder)

    if serial := _return_id(ledger, queue, change):
        _update(ledger, queue, serial, change, None)
    elif _needs_no_row(ledger, change):
        queue.passed += 1
    elif change.added or change.state not in TERMINAL_EVENTS:
        _insert(ledger, queue, change, is_early=is_early)


def _return_id(ledger: Ledger, queue: QueueHistory, change: JobChange) -> int:
    """Give an ID back to the census's job, if a message from before the census has taken it.

    Return that job's serial number, or 0 if the change is about another job.
    """
    if not (queue.is_bull and change.fields):
        return 0
    is_same = (
        "id = ? AND timestamp = ? AND is_initial AND is_displaced AND NOT (changed OR restored)"
    )
    job = to_bytes(change.id), to_bytes(change.fields["timestamp"])
    if not (row := ledger.select(queue, "serial", is_same, *job).fetchone()):
        return 0
    ledger.update(
        queue, "holds_id = 1, is_displaced = 0, other_timestamp = NULL", "serial = ?", *row
    )
    queue.reuse.added_at.pop(row[0], None)
    return int(row[0])


def _find_returned_job(ledger: Ledger, queue: QueueHistory, change: JobChange) -> IdHolder | None:
    """Return the lost job that a snapshot has brought back along with its own `added` event."""
    if queue.is_bull or not change.added:
        return None
    added_ms = lines.get_event_ms(change.added)
    timestamp = to_bytes(change.fields["timestamp"]) if change.fields else None
    # If it was not read, only a custom ID identifies it.
    if timestamp is None and change.may_have_generated_id:
        return None
    if added_ms > (as_int(timestamp) + MAX_CLOCK_SKEW_MS if timestamp else ledger.start_ms):
        return None
    is_same = "id = ? AND timestamp = coalesce(?, timestamp) AND is_lost"
    own_add = "" if timestamp else change.added
    ledger.update(
        queue, "holds_id = 1, event = ?", is_same, own_add, to_bytes(change.id), timestamp
    )
    return find_holder(ledger, queue, change.id)


def _was_taken_before_restore(
    ledger: Ledger, queue: QueueHistory, change: JobChange, holder: IdHolder
) -> bool:
    """Return whether a new job had an ID throughout a restore, which has then renamed `holder`."""
    if queue.is_bull or not (holder.restored and change.added and change.may_have_generated_id):
        return False
    # A restore's markers show the IDs that it has written.
    if any(seen.step == holder.restored and seen.knows_ids for seen in queue.restores):
        return False
    # An earlier add is the restored job's own, from the export or from a snapshot.
    census = event_sort_key(queue.census_event) if holder.is_initial else (ledger.start_ms,)
    added, restored, last = map(event_sort_key, (change.added, holder.event, change.event))
    return census < added <= restored < last


def _change_holder(
    ledger: Ledger, queue: QueueHistory, change: JobChange, holder: IdHolder
) -> None:
    if _is_completed_between_attempts(ledger, queue, change, holder):
        ended_ms = lines.get_event_ms(change.event)
        changes = "is_dataless = 1, unseen_until_ms = ?"
        ledger.update(queue, changes, "serial = ?", ended_ms, holder.serial)
        return
    if _is_end_of_older_job(ledger, queue, change, holder):
        queue.reuse.inheritors.add(holder.serial)
        if change.state == "completed":
            return
    if holder.state == "completed" and holder.changed and not (change.fields or queue.holes):
        queue.reuse.listed_twice.add(holder.serial)
    if any(hole.step > holder.seen for hole in queue.holes):
        row = f"SELECT queue, serial, ?, {CHANGE_COLUMNS} FROM jobs WHERE serial = ?"  # noqa: S608
        ledger.database.execute(f"INSERT INTO before_holes {row}", (ledger.step, holder.serial))
    _update(ledger, queue, holder.serial, change, holder.timestamp)


def _displace(ledger: Ledger, queue: QueueHistory, change: JobChange, holder: IdHolder) -> None:
    """Give an ID to a new job. The job that held it keeps its row, since it may be lost."""
    timestamp = to_bytes(change.fields["timestamp"]) if change.fields else None
    changes = "holds_id = 0, is_displaced = 1, other_timestamp = ?"
    ledger.update(queue, changes, "serial = ?", timestamp, holder.serial)
    if holder.state == "active" and _may_precede_wipe(queue, holder):
        ledger.update(queue, "seen = ?", "serial = ?", queue.last_wipe_step - 1, holder.serial)
    # Bull accepts a custom ID again only after a removal, which has no message.
    if queue.is_bull and not (change.may_have_generated_id or queue.holes):
        ledger.update(
            queue, "is_removed = 1", f"serial = ? AND state IN {FINISHED_STATES}", holder.serial
        )
    # Bull's message may be older than a restore or the census. Later ones are then about `holder`.
    is_in_census = holder.is_initial and lines.get_event_ms(change.added) <= ledger.census_end_ms
    is_older = is_in_census and as_int(timestamp) < as_int(holder.timestamp)
    if queue.is_bull and (is_older or ((holder.restored or is_in_census) and timestamp is None)):
        ledger.update(queue, "was_unsure = 1", "serial = ?", holder.serial)
    if holder.state not in TERMINAL_STATES:
        queue.reuse.added_at[holder.serial] = change.added
    supersede(ledger, queue, "serial = ? AND scheduler IS NOT NULL", holder.serial)


def _insert(ledger: Ledger, queue: QueueHistory, change: JobChange, *, is_early: bool) -> None:
    job = to_bytes(change.id)
    scheduler = identity.get_scheduler_prefix(job, change.fields)
    if (
        scheduler
        and change.added
        and change.place is None
        and change.state in ("waiting", "delayed")
    ):
        # The job was not read, so it is unknown which job it replaced.
        supersede(ledger, queue, "scheduler = ? AND state = 'delayed'", scheduler)
    row = ledger.database.execute(
        "INSERT INTO jobs (queue, id, scheduler, state, seen, is_early) VALUES (?, ?, ?, ?, ?, ?)",
        (queue.number, job, scheduler or None, "waiting", ledger.step, is_early),
    )
    _update(ledger, queue, row.lastrowid or 0, change, None)


def supersede(ledger: Ledger, queue: QueueHistory, condition: str, *values: object) -> None:
    """Record that a scheduler has replaced its next job, unless a deletion took that job first."""
    condition += f" AND NOT is_lost AND state NOT IN {TERMINAL_STATES} AND seen > ?"
    ledger.update(queue, "state = ?", condition, SUPERSEDED, *values, queue.last_wipe_step)


def _update(
    ledger: Ledger, queue: QueueHistory, serial: int, change: JobChange, timestamp: bytes | None
) -> None:
    is_sighted = f"is_early = is_early OR is_lost, is_lost = 0, unseen_until_ms = 0, {NOT_DELETED}"
    if change.state == "removed":
        changes = f"is_removed = 1, event = ?, {is_sighted}"
        ledger.update(queue, changes, "serial = ?", change.event, serial)
        return
    fields = change.fields or {}
    # A read after a bulk deletion may have returned a different job with this ID.
    is_read = bool(fields) and timestamp in (None, to_bytes(fields["timestamp"]))
    values = (
        change.state,
        to_bytes(change.detail),
        change.place if is_read else None,
        change.event,
    )
    changes = f"({CHANGE_COLUMNS}) = (?, ?, ?, ?, ?5, 0, ?5, NULL), {is_sighted}"
    changes += ", started = CASE WHEN state = 'active' THEN started ELSE ?5 END"
    ledger.update(queue, changes, "serial = ?6", *values, ledger.step, serial)
    if is_read:
        _store_contents(ledger, queue, serial, change)


def _store_contents(ledger: Ledger, queue: QueueHistory, serial: int, change: JobChange) -> None:
    fields = change.fields or {}
    is_waiting = change.state not in STARTED_STATES
    if change.added and is_waiting and identity.has_inherited(fields, "finishedOn"):
        queue.reuse.inheritors.add(serial)
    # This read includes the held job, unless a failure has released it before a retry.
    name = fields.get("deid", "")
    if "finishedOn" not in fields and queue.get_held_fields(name, change.id, serial):
        del queue.held[name]
    contents = ledger.build_line_fields(queue) | (change.parts or {})
    job = JobLine(
        id=change.id, fields=fields, state="waiting", place="", major=queue.major, **contents
    )
    ledger.index_relations(job)
    values = (to_bytes(fields["timestamp"]), export_format.encode(job), len(job.dependencies))
    changes = "timestamp = ?, line = ?, is_parent = ?, deduplication = ?"
    ledger.update(queue, changes, "serial = ?", *values, to_bytes(name) or None, serial)
    query = "DELETE FROM children WHERE db = ? AND parent = ?"
    ledger.database.execute(query, (queue.name.db or 0, queue.name.key(to_bytes(change.id))))


def _is_new_job(ledger: Ledger, queue: QueueHistory, change: JobChange, holder: IdHolder) -> bool:
    """Return whether a change belongs to a new job that reuses the ID of `holder`."""
    may_lack_add = change.may_have_generated_id and queue.is_blind_after(holder.seen)
    if change.fields and holder.timestamp and (change.added or may_lack_add or queue.is_bull):
        return to_bytes(change.fields["timestamp"]) != holder.timestamp
    if queue.is_bull:
        return _is_new_bull_job(ledger, queue, change, holder)
    # A job may have been added while the census was reading its queue.
    last = max(holder.event, queue.census_event if holder.is_initial else "", key=event_sort_key)
    return event_sort_key(change.added) > event_sort_key(last)


def _is_new_bull_job(
    ledger: Ledger, queue: QueueHistory, change: JobChange, holder: IdHolder
) -> bool:
    """Decide that for an unread change. Bull also publishes a promotion or a retry as an add."""
    if change.added and (holder.is_lost or queue.last_wipe_step > holder.seen):
        return True
    # The deletion that has erased a restore only gets its hole after the census.
    is_erased = any(seen.is_erased and seen.step == holder.restored for seen in queue.restores)
    is_readded = change.added and holder.state == "active" and change.state != "delayed"
    if is_readded and (is_erased or _may_precede_wipe(queue, holder)):
        return True
    has_hole = any(hole.step > holder.seen for hole in queue.holes)
    has_hole |= is_erased and holder.seen == holder.restored
    is_unmoved = bool(holder.is_initial and not holder.changed and change.added)
    is_ahead = is_unmoved and change.id.isdecimal() and int(change.id) >= queue.census_ids.stop
    if not (has_hole or is_ahead):
        return False
    # The export can have read a job before its message arrived.
    is_own_add = is_unmoved and change.id.isdecimal() and int(change.id) in queue.census_ids
    if is_own_add and not queue.is_blind_after(holder.seen):
        return False
    job = lines.get_job(ledger, queue, holder.serial)
    if job and job.state == "delayed":
        return float(job.place) / DELAY_SCORE_MULTIPLIER > event_sort_key(change.event)[0]
    return bool(job and change.added and job.state in ("waiting", "paused"))


def _may_precede_wipe(queue: QueueHistory, holder: IdHolder) -> bool:
    """Return whether a Bull job's last message came with the read that found a deletion."""
    wipes = (hole for hole in queue.wipes[-1:] if queue.is_bull and hole.step < holder.changed)
    return any(lines.get_event_ms(holder.event) <= hole.until_ms for hole in wipes)


def _may_have_started(queue: QueueHistory, holder: IdHolder) -> bool:
    return holder.state in STARTED_STATES or any(hole.step > holder.seen for hole in queue.holes)


def _is_completed_before_read(queue: QueueHistory, change: JobChange, holder: IdHolder) -> bool:
    """Return whether an older job's worker completed an ID before the ID's new job was read."""
    if queue.is_bull or change.state != "completed" or not change.ended_without_start:
        return False
    if change.added:
        return holder.state in STARTED_STATES
    return holder.timestamp is None and not _may_have_started(queue, holder)


def _is_completed_between_attempts(
    ledger: Ledger, queue: QueueHistory, change: JobChange, holder: IdHolder
) -> bool:
    """Bull 3 keeps a lock after an attempt, so an older job with the ID can complete under it."""
    is_unstarted = change.ended_without_start and not _may_have_started(queue, holder)
    if not (queue.is_bull and change.state == "completed" and is_unstarted):
        return False
    job = lines.get_job(ledger, queue, holder.serial)
    return job is not None and "failedReason" in job.fields


def _is_end_of_older_job(
    ledger: Ledger, queue: QueueHistory, change: JobChange, holder: IdHolder
) -> bool:
    """Return whether a change has the result of an active job that `holder` has overwritten."""
    if not change.ended_without_start or _may_have_started(queue, holder):
        return False
    job = lines.get_job(ledger, queue, holder.serial)
    if not (job and has_generated_id(job)):
        return False
    if identity.has_inherited(job.fields, "processedOn"):
        return True
    # The times come from different clients, so the older job can seem to have started later.
    has_older_job = ledger.has(
        queue, "id = ? AND is_displaced AND state = 'active'", to_bytes(job.id)
    )
    if holder.is_initial and change.state == "completed":
        has_older_job |= queue.reuse.may_predate_census
    return has_older_job and "processedOn" in job.fields and not queue.is_bull
