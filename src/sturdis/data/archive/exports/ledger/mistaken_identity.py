"""Undoes events that were applied to a lost job, but belong to a new job with its ID.

If the new job's `added` event was trimmed, only the later state of the server tells the two apart.
If that leaves a doubt, the job is a possible loss, which is only restored on request.
"""

from typing import NamedTuple

from msgspec.structs import replace

from sturdis.data.archive.exports import retention
from sturdis.data.archive.exports.ledger import evidence
from sturdis.data.archive.exports.ledger.job_table import TERMINAL_STATES, JobTable
from sturdis.data.archive.exports.ledger.queue_entry import QueueEntry
from sturdis.data.archive.exports.records import ExportQueueState, QueueCounters

_IS_MISSING_SQL = "serial = ? AND presence = '' AND mark = ''"

_HAS_UNSEEN_SUCCESSOR_SQL = """
CAST(other_timestamp AS INTEGER) > CAST(timestamp AS INTEGER) AND NOT EXISTS (
    SELECT 1 FROM jobs AS later
    WHERE later.queue = jobs.queue AND later.id = jobs.id AND later.serial > jobs.serial
)
"""
"""The server has a newer job with this ID, and no event has added it. An older one was restored."""

_HAS_ENDED_SQL = f"serial = ? AND (is_removed OR state IN {TERMINAL_STATES})"


class ResetSigns(NamedTuple):
    """The signs that a queue's IDs have started over. Each one can also have a harmless cause."""

    has_counter_fallen: bool
    has_lost_events: bool
    has_flush: bool
    """Whether any database was flushed."""


def collect_reset_signs(
    entry: QueueEntry, now: ExportQueueState | None, *, has_flush: bool
) -> ResetSigns:
    """Compare a queue's current counters with the exported ones."""
    before = entry.exported.progress if entry.exported else QueueCounters()
    after = now.progress if now else QueueCounters()
    has_fewer_events = retention.was_deleted(replace(before, last_id=0), after)
    return ResetSigns(
        has_counter_fallen=after.last_id < before.last_id,
        has_lost_events=has_fewer_events or entry.was_reset,
        has_flush=has_flush,
    )


def undo_events_of_other_jobs(table: JobTable, entry: QueueEntry, signs: ResetSigns) -> None:
    """Return each such job to its state before the gap in which it was lost."""
    if not entry.was_trimmed:
        return
    is_empty_restart = bool(table.restart and table.restart.is_empty)
    has_no_survivor = not (entry.has_evictions or evidence.has_surviving_job(table, entry))
    may_be_emptied = has_no_survivor and (is_empty_restart or any(signs))
    # A rollback has the same signs, and the jobs that survived it may all have run.
    is_emptied = may_be_emptied and (is_empty_restart if table.restart else sum(signs) > 1)
    deletion_steps = [gap.step for gap in entry.gaps if gap.is_data_loss]
    earliest_ms = table.restart.earliest_ms if table.restart else 0
    possible_steps = deletion_steps or [
        gap.step for gap in entry.gaps if gap.time_ms >= earliest_ms
    ]

    # The earliest state of a job comes last, so that it is the one that remains.
    for saved in table.list_states_before_gaps(entry):
        if not any(map(saved.spans, possible_steps)):
            continue
        condition = f"{_IS_MISSING_SQL} AND {_HAS_UNSEEN_SUCCESSOR_SQL}"
        has_successor = table.has_generated_job(entry, condition, saved.serial)
        is_missing = has_successor or table.has_generated_job(entry, _IS_MISSING_SQL, saved.serial)
        if not (has_successor or (may_be_emptied and is_missing)):
            continue
        # A deletion that was not seen may be in a gap that follows the job's own events. Without a
        # successor, it may also be in a gap before the job was added.
        steps = [step for step in possible_steps if step > saved.step or not has_successor]
        is_after_loss = bool(deletion_steps) or all(map(saved.spans, steps))
        if is_after_loss and (has_successor or is_emptied):
            table.return_to_state(entry, saved)
            entry.doubted.discard(saved.serial)
        # An unfinished job is lost in either case.
        elif table.select(entry, "1", _HAS_ENDED_SQL, saved.serial).fetchone():
            table.return_to_state(entry, saved)
            entry.doubted.add(saved.serial)
