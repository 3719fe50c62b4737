"""Handles jobs that were restored or requeued, and then lost again before the next export.

A restore emits no event, and the second deletion erases the restore markers. Without this module,
the first loss would appear unresolved, and restoring it again would repeat jobs that have since
run.
"""

from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from itertools import count
from typing import NamedTuple

from msgspec.structs import replace

from sturdis.access.bullmq import events, export_format, history, rules
from sturdis.access.bullmq.export_format import ORPHANED, JobLine, QueueRecord
from sturdis.access.bullmq.restore.conflicts import Conflict
from sturdis.access.bullmq.restore_file import get_line_queue
from sturdis.access.bullmq.version_detection import LEGACY_BULL_VERSION
from sturdis.access.local import clock
from sturdis.access.redis.client import RedisConnection
from sturdis.data.archive.exports import live, retention, storage
from sturdis.data.archive.exports.journal import segments
from sturdis.data.archive.exports.ledger import restored_jobs, verdicts
from sturdis.data.archive.exports.ledger.job_table import (
    TERMINAL_STATES,
    JobTable,
    QueueChangedError,
)
from sturdis.data.archive.exports.ledger.queue_entry import QueueEntry
from sturdis.data.archive.exports.ledger.restored_jobs import RestoredJob
from sturdis.data.archive.exports.live import PairedServer
from sturdis.data.archive.exports.orphans import OrphanIndex, find_next_export
from sturdis.data.archive.exports.records import ExportQueueState, RecordedLoss, ServerCounters
from sturdis.data.archive.exports.settled import get_settled_jobs
from sturdis.data.archive.stores.key_periods import UNREADABLE_ERROR_CODES
from sturdis.data.archive.stores.store import Store
from sturdis.errors import ArchiveError, suppress_codes
from sturdis.model.bullmq.queues import Queue
from sturdis.model.bullmq.text import to_bytes, to_text


class PeriodEnd(NamedTuple):
    """What is known about the later export, which ends the period of a table."""

    losses: Sequence[RecordedLoss]
    """The earlier losses, as they were checked just before that export."""
    followed: Collection[Queue]
    """The queues whose events are logged up to the end of that export."""


def add_restored_jobs(store: Store, table: JobTable, now: Mapping[Queue, ExportQueueState]) -> None:
    """Add previously restored jobs to the table if their queue lost data again.

    Call this after applying all events and before marking jobs as present.

    Raises:
        ArchiveError: `archive.store`.
    """
    for loss in table.base.losses:
        # A loss that 0.2.0 recorded has no file of its own.
        if not loss.noticed_ms:
            continue
        for name in {*loss.queues} - loss.restored_queues:
            entry = table.changed_entries.get(name)
            if entry is None or not _had_bulk_deletion(entry, now.get(name)):
                continue
            try:
                if any(
                    _was_restored_after_export(table, entry, line)
                    for line in _iter_restorable_lines(store, loss, name)
                ):
                    _add_to_table(table, entry, _iter_adopted_lines(store, table, entry, loss))
                    entry.adopted.add(loss.export_ms)
            except ArchiveError as error:
                if error.code == "archive.store":
                    raise
                # The loss was acknowledged and its file pruned, or the file is damaged, which
                # `verify` reports.


def add_marked_jobs(
    store: Store,
    table: JobTable,
    now: Mapping[Queue, ExportQueueState],
    server: PairedServer,
    end: PeriodEnd | None,
) -> None:
    """Add the restored jobs that a drain or an eviction has hit again, leaving their markers.

    Call this after `add_restored_jobs`. `end` is None if the table is compared with the live
    server.

    Raises:
        ArchiveError: `archive.store`.
        QueueChangedError: Such a queue was assumed to be unchanged.
    """
    for loss in (loss for loss in table.base.losses if loss.noticed_ms and loss.file):
        for name in {*loss.queues} - loss.restored_queues:
            entry, state = table.entries.get(name), now.get(name)
            if state is None or (entry and _had_bulk_deletion(entry, state)):
                continue
            with suppress_codes(*UNREADABLE_ERROR_CODES):
                if lost_ids := _find_jobs_lost_again(store, table, server, loss, name, end=end):
                    entry = table.get_entry(name)
                    if entry.is_unchanged:
                        raise QueueChangedError
                    lines = _iter_restorable_lines(store, loss, name)
                    for job in lines:
                        if isinstance(job, JobLine) and job.id in lost_ids:
                            entry.major = entry.major or job.major or 0
                            _add_to_table(table, entry, [job])


def _find_jobs_lost_again(
    store: Store,
    table: JobTable,
    server: PairedServer,
    loss: RecordedLoss,
    name: Queue,
    *,
    end: PeriodEnd | None,
) -> set[str]:
    lines = _iter_restorable_lines(store, loss, name)
    with server.select(name) as (conn, queue):
        jobs = restored_jobs.list_restored_jobs(conn, queue, loss.file, lines)
        jobs = _exclude_later_losses(store, table, loss, name, jobs)
        if not jobs:
            return set()
        entry = table.entries.get(name)
        is_bull = (entry and entry.is_bull) or jobs[0].major == LEGACY_BULL_VERSION
        counters = live.read_counters(server.masters)
        has_evictions = bool(counters.evictions_since(table.base.counters))
        lost_ids = set()
        if has_evictions or is_bull:  # Bull's `empty` orphans the delayed jobs
            lost_ids = restored_jobs.find_damaged_jobs(
                conn, queue, jobs, has_evictions=has_evictions
            )
        if is_bull:
            # A marker proves that the flush or restart came first, but it would be blamed.
            if table.restart or counters.flushes_since(table.base.counters):
                return lost_ids
            jobs = _filter_restored_in_period(store, loss, name, jobs, end)
            return lost_ids | _find_emptied_jobs(store, table, server, name, jobs, end=end)
        gaps = (gap for gap in table.base.missed if gap.since_ms > loss.export_ms)
        # Only complete events show that a job that is gone has not run.
        if any(gap.queue == name for gap in gaps):
            return lost_ids
        drained = restored_jobs.find_drained_jobs(conn, queue, jobs)
        last_event = _read_last_event(store, loss, name) if drained else ""
        if drained and _has_events_since(conn, queue, last_event):
            lost_ids |= drained
            # Without an older event, a new stream looks the same as one that is complete.
            if not last_event and _may_have_missed_runs(store, table, loss, counters):
                table.get_entry(name).may_have_lost_events = True
    return lost_ids


def _may_have_missed_runs(
    store: Store, table: JobTable, loss: RecordedLoss, now: ServerCounters
) -> bool:
    """Return whether any job can have finished since a loss without being in the table."""
    first = find_next_export(store, storage.read_loss_record(store, loss))
    if first is None or first.run_ids != now.run_ids or now.was_reset_since(first.counters):
        return True
    earlier_removals = table.base.counters.removals_since(first.counters)
    return earlier_removals != 0 or table.count_unexplained_removals(now) != 0


def _find_emptied_jobs(
    store: Store,
    table: JobTable,
    server: PairedServer,
    name: Queue,
    jobs: list[RestoredJob],
    *,
    end: PeriodEnd | None,
) -> set[str]:
    """Return the restored Bull jobs without a message, if any of them is gone and has not run."""
    with server.select(name) as (conn, queue):
        missing = restored_jobs.list_missing_jobs(conn, queue, jobs)
    unannounced = _find_unannounced_jobs(store, table, name, jobs if missing else ())
    if unannounced and not _has_all_messages(table, name, end):
        now_ms = clock.now_ms()
        due = unannounced.intersection(job.id for job in jobs if job.due_ms <= now_ms)
        counters = live.read_counters(server.masters)
        before = table.base.counters
        removals = None if counters.was_reset_since(before) else counters.removals_since(before)
        if verdicts.outnumber_removals(sum(job.id in due for job in missing), removals):
            table.record_gap(table.get_entry(name), "unsubscribed", now_ms)
        else:
            unannounced -= due
    # The survivors show whether the others were drained, or removed one by one.
    return unannounced if any(job.id in unannounced for job in missing) else set()


def _has_all_messages(table: JobTable, name: Queue, end: PeriodEnd | None) -> bool:
    """Return whether the change log would show every run of a Bull job in the table's period."""
    entry = table.entries.get(name)
    has_gaps = entry is not None and (entry.gaps or not entry.is_bull)
    # Without a later export, the change log may still lag behind the server.
    return bool(end and name in end.followed and not has_gaps and table.base.is_journaled)


def _filter_restored_in_period(
    store: Store, loss: RecordedLoss, name: Queue, jobs: list[RestoredJob], end: PeriodEnd | None
) -> list[RestoredJob]:
    """Return the jobs that were restored after one export, and before the next."""
    # It is unknown which jobs were restored earlier.
    if loss.settled is None or name in loss.unconfirmed:
        return []
    if end is None:
        return jobs
    later = next((other for other in end.losses if other.export_ms == loss.export_ms), loss)
    if name in later.restored_queues:
        return jobs
    unrestored = _read_restorable_jobs(store, later, name)
    return [job for job in jobs if (job.id, job.timestamp) not in unrestored]


def _find_unannounced_jobs(
    store: Store, table: JobTable, name: Queue, jobs: Sequence[RestoredJob]
) -> set[str]:
    """Return the Bull jobs that no message in the table's change log mentions."""
    unseen = {job.id for job in jobs}
    original_ids = {job.new_id: job.id for job in jobs}
    for segment in segments.read(store, sorted(table.segments)) if jobs else ():
        for block in (block for block in segment.blocks if block.name == name):
            unseen -= {original_ids.get(change.id, change.id) for change in block.changes}
    return unseen


def _read_restorable_jobs(store: Store, loss: RecordedLoss, name: Queue) -> set[tuple[str, str]]:
    """Return the ID and timestamp of each job in `_iter_restorable_lines`."""
    lines = _iter_restorable_lines(store, loss, name)
    return {(job.id, job.fields["timestamp"]) for job in lines if isinstance(job, JobLine)}


def _exclude_later_losses(
    store: Store, table: JobTable, loss: RecordedLoss, name: Queue, jobs: list[RestoredJob]
) -> list[RestoredJob]:
    """Drop the jobs whose second loss is already recorded."""
    for later in table.base.losses if jobs else ():
        if later.export_ms > loss.export_ms and later.noticed_ms and name in later.queues:
            listed = _read_restorable_jobs(store, replace(later, settled=()), name)
            jobs = [
                job
                for job in jobs
                if listed.isdisjoint(((job.id, job.timestamp), (job.new_id, job.timestamp)))
            ]
    return jobs


def add_requeued_jobs(table: JobTable, server: PairedServer, until_ms: int) -> None:
    """Expect the exported orphans that a repair has requeued to be in a state again.

    In Bull, a repair emits no event. Call this before marking jobs as present.
    """
    is_orphan = f"state = '{ORPHANED}' AND NOT is_removed"
    for name, entry in table.changed_entries.items():
        if not (orphans := table.select(entry, "serial, id, timestamp", is_orphan).fetchall()):
            continue
        with server.select(name) as (conn, queue):
            requeued = history.read_requeued_jobs(conn, queue, table.base.time_ms, until_ms)
        for serial, job_id, timestamp in orphans:
            identity = (to_text(job_id), to_text(timestamp))
            if identity in requeued and (orphan := table.get_job(entry, serial)):
                job = rules.as_queued(orphan, requeued[identity])
                values = (export_format.encode(job), job.state, serial)
                table.update(entry, "line = ?, state = ?", "serial = ?", *values)


def _read_last_event(store: Store, loss: RecordedLoss, name: Queue) -> str:
    states = storage.read_loss_record(store, loss).queues
    return next((state.progress.last_event for state in states if state.name == name), "")


def _has_events_since(conn: RedisConnection, queue: Queue, last_event: str) -> bool:
    """Return whether the stream would still show every run of a job after an event."""
    if last_event:
        return events.has_events(conn, queue, last_event)
    progress = live.read_progress(conn, queue)
    return not progress.last_event or progress.is_untrimmed


def _had_bulk_deletion(entry: QueueEntry, now: ExportQueueState | None) -> bool:
    if now is None or any(gap.is_data_loss for gap in entry.gaps):
        return True
    exported = entry.exported
    return exported is not None and retention.was_deleted(exported.progress, now.progress)


def _iter_restorable_lines(store: Store, loss: RecordedLoss, name: Queue) -> Iterator[QueueRecord]:
    """Yield the lines that a restore of this loss writes to a queue, except finished jobs."""
    record = storage.read_loss_record(store, loss)
    orphans = OrphanIndex(store, record)
    settled = get_settled_jobs(loss.settled, name)
    numbers = count()
    for line, _content in storage.read_lines(store, record):
        if get_line_queue(line) != name:
            continue
        if isinstance(line, JobLine):
            is_settled = next(numbers) in settled
            is_wanted = line.state not in TERMINAL_STATES and line.doubt in ("", "may_have_run")
            if is_settled or not is_wanted:
                continue
        # A reopened queue gets only its orphans back.
        if name not in loss.back or (
            isinstance(line, JobLine) and orphans.was_orphaned(line) is not False
        ):
            yield line


def _iter_adopted_lines(
    store: Store, table: JobTable, entry: QueueEntry, loss: RecordedLoss
) -> Iterator[QueueRecord]:
    """Yield the restorable lines, except for orphans that had run by the time of the export."""
    has_kept_hashes = _has_kept_hashes(store, table, entry, loss)
    for line in _iter_restorable_lines(store, loss, entry.name):
        if not (isinstance(line, JobLine) and line.was_orphaned) or _find_job_row(
            table, entry, line
        ):
            yield line
        elif not has_kept_hashes:  # the export lacks it, so it has run or lost its hash too
            yield replace(line, doubt="may_have_run")


def _has_kept_hashes(store: Store, table: JobTable, entry: QueueEntry, loss: RecordedLoss) -> bool:
    """Return whether only workers and users can have deleted jobs between a loss and the export."""
    first = None
    with suppress_codes(*UNREADABLE_ERROR_CODES):
        first = find_next_export(store, storage.read_loss_record(store, loss))
    if first is None or entry.exported is None:
        return False
    counters = table.base.counters
    states = (state for state in first.queues if state.name == entry.name)
    return (
        counters.run_ids == first.counters.run_ids
        and counters.evictions_since(first.counters) == 0
        and counters.flushes_since(first.counters) == 0
        and any(
            not retention.was_deleted(state.progress, entry.exported.progress) for state in states
        )
    )


def _find_job_row(
    table: JobTable, entry: QueueEntry, job: JobLine
) -> tuple[int, bytes | None] | None:
    """Find a restored job in the table by its old or new id. Return its serial and timestamp."""
    ids = (to_bytes(job.id), to_bytes(Conflict.from_job(job).new_id))
    condition = "id IN (?, ?) AND (timestamp = ? OR (is_stray AND timestamp IS NULL))"
    timestamp = to_bytes(job.fields["timestamp"])
    row = table.select(entry, "serial, timestamp", condition, *ids, timestamp).fetchone()
    return (row[0], row[1]) if row else None


def _was_restored_after_export(table: JobTable, entry: QueueEntry, line: QueueRecord) -> bool:
    """Return whether the change log shows that a job was restored after the export."""
    row = _find_job_row(table, entry, line) if isinstance(line, JobLine) else None
    if row is None:
        return False
    if row[0] in entry.exported_orphans:
        # After a deletion or missed events, the events with its ID may be a new job's.
        first_gap = min((gap.step for gap in entry.gaps), default=table.step + 1)
        condition = f"state != '{ORPHANED}' AND step < {first_gap}"
    else:  # the loss is still open, so an exported job must come from a partial restore
        condition = "NOT is_exported"
    return table.select(entry, "1", f"serial = ? AND {condition}", row[0]).fetchone() is not None


def _add_to_table(table: JobTable, entry: QueueEntry, lines: Iterable[QueueRecord]) -> None:
    for saved in lines:
        line = replace(saved, file=table.file)
        if not isinstance(line, JobLine):
            if entry.exported is None:
                table.load([(line, b"")])
        elif (row := _find_job_row(table, entry, line)) is None:
            table.load([(line, export_format.encode(line))], is_exported=False)
        elif row[1] is None:  # the job has events, but its data was never read
            changes = "id = ?, timestamp = ?, line = ?, is_parent = ?"
            identity = map(to_bytes, (line.id, line.fields["timestamp"]))
            content = (export_format.encode(line), bool(line.dependencies))
            table.update(entry, changes, "serial = ?", *identity, *content, row[0])
        else:  # the restore has put an exported orphan back into its state
            values = (export_format.encode(replace(line, was_orphaned=False)), line.state, row[0])
            table.update(
                entry, "line = ?, state = ?", f"serial = ? AND state = '{ORPHANED}'", *values
            )
