"""Handles jobs that were restored and then lost again before the next export.

A restore emits no event, and the second deletion erases the restore markers. Without this module,
the first loss would appear unresolved, and restoring it again would repeat jobs that have since
run.
"""

from collections.abc import Iterator, Mapping

from msgspec.structs import replace

from sturdis.access.bullmq import export_format
from sturdis.access.bullmq.export_format import JobLine, QueueRecord
from sturdis.access.bullmq.restore.conflicts import Conflict
from sturdis.access.bullmq.restore_file import get_line_queue
from sturdis.data.archive.exports import retention, storage
from sturdis.data.archive.exports.ledger.job_table import TERMINAL_STATES, JobTable
from sturdis.data.archive.exports.ledger.queue_entry import QueueEntry
from sturdis.data.archive.exports.records import ExportQueueState, RecordedLoss
from sturdis.data.archive.stores.store import Store
from sturdis.errors import ArchiveError
from sturdis.model.bullmq.queues import Queue
from sturdis.model.bullmq.text import to_bytes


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
