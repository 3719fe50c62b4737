"""Handles jobs that were restored or requeued, and then lost again before the next export.

A restore emits no event, and the second deletion erases the restore markers. Without this module,
the first loss would appear unresolved, and restoring it again would repeat jobs that have since
run.
"""

from collections.abc import Iterator, Mapping

from msgspec.structs import replace

from sturdis.access.bullmq import events, export_format, history, rules
from sturdis.access.bullmq.export_format import ORPHANED, JobLine, QueueRecord
from sturdis.access.bullmq.restore.conflicts import Conflict
from sturdis.access.bullmq.restore_file import get_line_queue
from sturdis.access.bullmq.version_detection import LEGACY_BULL_VERSION
from sturdis.access.redis.client import RedisConnection, execute_batches
from sturdis.data.archive.exports import live, retention, storage
from sturdis.data.archive.exports.ledger.job_table import (
    TERMINAL_STATES,
    JobTable,
    QueueChangedError,
)
from sturdis.data.archive.exports.ledger.queue_entry import QueueEntry
from sturdis.data.archive.exports.live import PairedServer
from sturdis.data.archive.exports.records import ExportQueueState, RecordedLoss
from sturdis.data.archive.losses import RestoreMarkers, get_scheduler_prefix
from sturdis.data.archive.stores.key_periods import UNREADABLE_ERROR_CODES
from sturdis.data.archive.stores.store import Store
from sturdis.errors import ArchiveError, suppress_codes
from sturdis.model.bullmq.queues import Queue
from sturdis.model.bullmq.text import to_bytes, to_text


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
        for name in {*loss.queues}.difference(loss.back):
            entry = table.changed_entries.get(name)
            if entry is None or not _had_bulk_deletion(entry, now.get(name)):
                continue
            try:
                if any(
                    _was_restored_after_export(table, entry, line)
                    for line in _iter_restorable_lines(store, loss, name)
                ):
                    _add_to_table(table, entry, _iter_restorable_lines(store, loss, name))
                    entry.adopted.add(loss.export_ms)
            except ArchiveError as error:
                if error.code == "archive.store":
                    raise
                # The loss was acknowledged and its file pruned, or the file is damaged, which
                # `verify` reports.


def add_drained_jobs(
    store: Store, table: JobTable, now: Mapping[Queue, ExportQueueState], server: PairedServer
) -> None:
    """Add the restored jobs that a drain has deleted again, which leaves their markers behind.

    Call this after `add_restored_jobs`.

    Raises:
        ArchiveError: `archive.store`.
        QueueChangedError: Such a queue was assumed to be unchanged.
    """
    for loss in (loss for loss in table.base.losses if loss.noticed_ms and loss.file):
        for name in {*loss.queues}.difference(loss.back):
            entry, state = table.entries.get(name), now.get(name)
            if state is None or (entry and (entry.is_bull or _had_bulk_deletion(entry, state))):
                continue
            if any(
                gap.queue == name and gap.since_ms > loss.export_ms for gap in table.base.missed
            ):
                continue
            with server.select(name) as (conn, queue), suppress_codes(*UNREADABLE_ERROR_CODES):
                lines = _iter_restorable_lines(store, loss, name)
                drained = _find_drained_jobs(conn, queue, loss, lines)
                if drained and _has_events_since(conn, queue, _read_last_event(store, loss, name)):
                    entry = table.get_entry(name)
                    if entry.is_unchanged:
                        raise QueueChangedError
                    lines = _iter_restorable_lines(store, loss, name)
                    jobs = (line for line in lines if isinstance(line, JobLine))
                    _add_to_table(table, entry, (job for job in jobs if job.id in drained))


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


def _find_drained_jobs(
    conn: RedisConnection, queue: Queue, loss: RecordedLoss, lines: Iterator[QueueRecord]
) -> set[str]:
    """Return the jobs of a fully restored loss that have neither a hash nor a later event."""
    if not (fields := history.read_restore_markers(conn, queue, loss.file)):
        return set()
    restored = {job for job, _timestamp in RestoreMarkers().read(fields.items())}
    new_ids: dict[str, str] = {}
    for job in (line for line in lines if isinstance(line, JobLine)):
        if job.state == "active" or get_scheduler_prefix(to_bytes(job.id), job.fields):
            continue
        # Bull has no events. A partly restored loss stays open, and keeps its own jobs.
        if job.major == LEGACY_BULL_VERSION or to_bytes(job.id) not in restored:
            return set()
        if fields.get(to_bytes(f"{job.id}@{job.fields['timestamp']}@{loss.file}")) != b"replaced":
            new_ids[job.id] = Conflict.from_job(job).new_id
    if not (missing := _filter_missing(conn, queue, new_ids)):
        return set()
    for event in events.read(conn, queue):
        if event.kind == "cleaned" and event.fields.get(b"count") != b"0":
            return set()
        # A restore emits no event, so these are from before the loss, or belong to a new job.
        if event.kind not in ("added", "waiting", "delayed"):
            job_id = to_text(event.job or b"")
            missing -= {job_id, job_id.rpartition("-")[0]}
    return missing


def _read_last_event(store: Store, loss: RecordedLoss, name: Queue) -> str:
    states = storage.read_loss_record(store, loss).queues
    return next((state.progress.last_event for state in states if state.name == name), "")


def _has_events_since(conn: RedisConnection, queue: Queue, last_event: str) -> bool:
    """Return whether the stream would still show every run of a job after an event."""
    if last_event:
        return events.has_events(conn, queue, last_event)
    progress = live.read_progress(conn, queue)
    return not progress.last_event or progress.is_untrimmed


def _filter_missing(conn: RedisConnection, queue: Queue, new_ids: Mapping[str, str]) -> set[str]:
    """Return the jobs that have no hash under their old or new ID."""
    reads = (
        [("EXISTS", queue.key(to_bytes(old)), queue.key(to_bytes(new)))]
        for old, new in new_ids.items()
    )
    replies = zip(new_ids, execute_batches(conn, reads), strict=True)
    return {job for job, (hashes,) in replies if not hashes}


def _had_bulk_deletion(entry: QueueEntry, now: ExportQueueState | None) -> bool:
    if now is None or any(gap.is_data_loss for gap in entry.gaps):
        return True
    exported = entry.exported
    return exported is not None and retention.was_deleted(exported.progress, now.progress)


def _iter_restorable_lines(store: Store, loss: RecordedLoss, name: Queue) -> Iterator[QueueRecord]:
    """Yield the lines that a restore of this loss writes to a queue, except finished jobs."""
    for line, _content in storage.read_lines(store, storage.read_loss_record(store, loss)):
        is_left_out = isinstance(line, JobLine) and (
            line.state in TERMINAL_STATES or line.doubt not in ("", "may_have_run")
        )
        if get_line_queue(line) == name and not is_left_out:
            yield line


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
    # The loss is still open, so an exported job must come from a partial restore.
    condition = "serial = ? AND NOT is_exported"
    return row is not None and table.select(entry, "1", condition, row[0]).fetchone() is not None


def _add_to_table(table: JobTable, entry: QueueEntry, lines: Iterator[QueueRecord]) -> None:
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
