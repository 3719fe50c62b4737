"""Handles jobs that were restored or requeued, and then lost again before the next export.

A restore emits no event, and the second deletion erases the restore markers. Without this module,
the first loss would appear unresolved, and restoring it again would repeat jobs that have since
run.
"""

from collections.abc import Iterable, Iterator, Mapping
from itertools import count

from msgspec.structs import replace

from sturdis.access.bullmq import export_format, history, rules
from sturdis.access.bullmq.export_format import (
    ORPHANED,
    JobLine,
    QueueRecord,
    SchedulerLine,
)
from sturdis.access.bullmq.restore.conflicts import Conflict, has_generated_id
from sturdis.access.bullmq.restore_file import get_line_queue
from sturdis.data.archive.exports import retention, storage
from sturdis.data.archive.exports.ledger.identity import ID_REUSE_CONFIRMED
from sturdis.data.archive.exports.ledger.job_table import (
    TERMINAL_STATES,
    JobTable,
)
from sturdis.data.archive.exports.ledger.queue_entry import QueueEntry
from sturdis.data.archive.exports.live import PairedServer
from sturdis.data.archive.exports.orphans import OrphanIndex, find_next_export
from sturdis.data.archive.exports.records import ExportQueueState, RecordedLoss
from sturdis.data.archive.exports.settled import get_settled_jobs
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
        for name in {*loss.queues} - loss.restored_queues:
            entry = table.changed_entries.get(name)
            if entry is None or not had_bulk_deletion(entry, now.get(name)):
                continue
            try:
                if any(
                    _was_restored_after_export(table, entry, line)
                    for line in iter_restorable_lines(store, loss, name)
                ):
                    add_to_table(table, entry, iter_adopted_lines(store, table, entry, loss))
                    entry.adopted.add(loss.export_ms)
            except ArchiveError as error:
                if error.code == "archive.store":
                    raise
                # The loss was acknowledged and its file pruned, or the file is damaged, which
                # `verify` reports.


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


def had_bulk_deletion(entry: QueueEntry, now: ExportQueueState | None) -> bool:
    """Return whether a queue was deleted or rolled back since the export."""
    if now is None or any(gap.is_data_loss for gap in entry.gaps):
        return True
    exported = entry.exported
    return exported is not None and retention.was_deleted(exported.progress, now.progress)


def iter_restorable_lines(store: Store, loss: RecordedLoss, name: Queue) -> Iterator[QueueRecord]:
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


def iter_adopted_lines(
    store: Store, table: JobTable, entry: QueueEntry, loss: RecordedLoss
) -> Iterator[QueueRecord]:
    """Yield the restorable lines, except for orphans that had run by the time of the export."""
    has_kept_hashes = _has_kept_hashes(store, table, entry, loss)
    for line in iter_restorable_lines(store, loss, entry.name):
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


def add_to_table(table: JobTable, entry: QueueEntry, lines: Iterable[QueueRecord]) -> None:
    """Add the lines of an earlier loss, or complete the rows that events have created for them."""
    for saved in lines:
        line = replace(saved, file=table.file)
        if not isinstance(line, JobLine):
            is_new = isinstance(line, SchedulerLine) and not table.has_template(entry, line.id)
            if entry.exported is None or is_new:
                table.load([(line, b"")])
        elif (row := _find_job_row(table, entry, line)) is None:
            entry.has_restored_jobs = True
            is_id_taken = table.select(entry, "1", "id = ?", to_bytes(line.id)).fetchone()
            table.load([(line, export_format.encode(line))], is_exported=False)
            if is_id_taken and has_generated_id(line):
                is_last = "serial = last_insert_rowid()"
                table.update(entry, "is_displaced = ?", is_last, ID_REUSE_CONFIRMED)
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
