"""Measure backup lag by comparing the stored change log with the server."""

from collections.abc import Collection, Sequence
from typing import Literal

from msgspec import Struct

from sturdis.data.archive.exports.ledger.job_table import TERMINAL_STATES, JobTable
from sturdis.data.archive.exports.ledger.queue_entry import QueueEntry
from sturdis.data.archive.exports.records import ExportQueueState, ExportRecord
from sturdis.model.bullmq.events import event_sort_key
from sturdis.model.bullmq.queues import Queue, count_unfinished

LagCause = Literal["unread", "no_events", "gap", "no_data", "unannounced", "new"]

LAG_REASONS: dict[LagCause, str] = {
    "unread": "its latest events are not stored",
    "no_events": "it keeps no events, so only exports save it",
    "gap": "its change log has a gap, which the next export closes",
    "no_data": "the data of some jobs was not read",
    "unannounced": "it has restored or other jobs without an event, which the next export saves",
    "new": "the backup process has not found it yet",
}


class QueueLag(Struct, frozen=True):
    """A queue with changes that are not backed up yet."""

    queue: Queue
    since_ms: int
    """All changes before this time are backed up."""
    cause: LagCause
    is_late: bool = False
    """Whether a healthy backup process would have stored the changes by now."""


class BackupCoverage(Struct, frozen=True):
    """How completely the server's queues are backed up."""

    compared_ms: int = 0
    """The time up to which `queues` are backed up, except for `lags`, or 0 if not compared."""
    queues: Collection[Queue] = ()
    lags: Sequence[QueueLag] = ()

    @property
    def stored_until_ms(self) -> int:
        """The time before which all added jobs have been backed up."""
        return min((self.compared_ms, *(lag.since_ms for lag in self.lags)))


def measure_journal_lag(
    entry: QueueEntry, base: ExportRecord, server: ExportQueueState, time_ms: int
) -> QueueLag | None:
    """Return how far a queue's change log lags behind the server state at `time_ms`."""
    progress = server.progress
    read_ms = entry.read_ms or base.time_ms
    has_events = bool(progress.first_event) or entry.is_bull
    if entry.is_bull:  # Bull stores no events, but counts every added job
        is_behind = progress.last_id != entry.newest_id and read_ms < time_ms
    else:
        is_behind = event_sort_key(entry.cursor) < event_sort_key(progress.last_event)
    has_gap = any(gap.is_blind for gap in entry.gaps)
    if not (is_behind or has_gap):
        return None
    if not has_events:
        return QueueLag(entry.name, base.time_ms, "no_events")
    # Bull also increments its counter for a duplicate job, without publishing an event.
    is_late = is_behind and base.is_journaled and not entry.is_bull
    if has_gap:
        return QueueLag(entry.name, base.time_ms, "gap", is_late)
    return QueueLag(entry.name, read_ms, "unread", is_late)


def measure_job_data_lag(
    table: JobTable, entry: QueueEntry, step: int, idle: ExportQueueState | None
) -> QueueLag | None:
    """Return the lag if the data of any unfinished job is missing from the backup.

    Args:
        table: The job table, which must be up to date with the server's events.
        entry: The queue to check.
        step: The table's step at the end of the stored change log.
        idle: The queue's state, if it did not change during the comparison.
    """
    is_open = f"NOT is_removed AND state NOT IN {TERMINAL_STATES}"
    has_no_data = f"{is_open} AND line IS NULL AND presence = 'present' AND step <= ? LIMIT 1"
    if table.select(entry, "1", has_no_data, step).fetchone():
        return QueueLag(entry.name, table.base.time_ms, "no_data")
    (in_table,) = table.select(entry, "count(*)", is_open).fetchone()
    if idle and count_unfinished(idle.counts) > in_table:
        return QueueLag(entry.name, table.base.time_ms, "unannounced")
    return None


def measure_new_queue_lag(server: ExportQueueState, base: ExportRecord) -> QueueLag:
    """Return the lag of a queue that is neither in the last export nor in its journal."""
    return QueueLag(server.name, max(base.time_ms, server.progress.created_ms), "new")
