"""Handles jobs that were restored, and then lost again before any export had them.

A restore emits no event, and the second deletion erases the restore markers. Without this module,
the first loss would appear unresolved, and restoring it again would repeat jobs that have since
run.
"""

from collections.abc import Iterator, Mapping

from msgspec.structs import replace

from sturdis.access.bullmq import export_format
from sturdis.access.bullmq.export_format import JobLine, QueuePart
from sturdis.access.bullmq.restore.conflicts import Conflict
from sturdis.access.bullmq.restore_file import queue_of
from sturdis.data.archive.exports import retention, storage
from sturdis.data.archive.exports.ledger.job_table import OVER, JobTable
from sturdis.data.archive.exports.ledger.queue_entry import QueueEntry
from sturdis.data.archive.exports.records import Loss, QueueState
from sturdis.data.archive.stores.store import Store
from sturdis.errors import ArchiveError
from sturdis.model.bullmq.queues import Queue
from sturdis.model.bullmq.text import to_bytes


def adopt(store: Store, table: JobTable, now: Mapping[Queue, QueueState]) -> None:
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
            if entry is None or not _had_accident(entry, now.get(name)):
                continue
            try:
                if any(_is_known(table, entry, line) for line in _lines(store, loss, name)):
                    _add_to_table(table, entry, _lines(store, loss, name))
                    entry.adopted.add(loss.export_ms)
            except ArchiveError as error:
                if error.code == "archive.store":
                    raise
                # The loss was acknowledged and its file pruned, or the file is damaged, which
                # `verify` reports.


def _had_accident(entry: QueueEntry, now: QueueState | None) -> bool:
    if now is None or any(gap.is_data_loss for gap in entry.gaps):
        return True
    exported = entry.exported
    return exported is not None and retention.was_deleted(exported.progress, now.progress)


def _lines(store: Store, loss: Loss, name: Queue) -> Iterator[QueuePart]:
    """Yield the lines that a restore of this loss writes to a queue, except finished jobs."""
    for line, _content in storage.lines(store, storage.record_of(store, loss)):
        is_left_out = isinstance(line, JobLine) and (
            line.state in OVER or line.doubt not in ("", "may_have_run")
        )
        if queue_of(line) == name and not is_left_out:
            yield line


def _row_of(table: JobTable, entry: QueueEntry, job: JobLine) -> tuple[int, bytes | None] | None:
    """Find a restored job in the table by its old or new id. Return its serial and timestamp."""
    ids = (to_bytes(job.id), to_bytes(Conflict.from_job(job).new_id))
    condition = "id IN (?, ?) AND (timestamp = ? OR (is_stray AND timestamp IS NULL))"
    timestamp = to_bytes(job.fields["timestamp"])
    row = table.select(entry, "serial, timestamp", condition, *ids, timestamp).fetchone()
    return (row[0], row[1]) if row else None


def _is_known(table: JobTable, entry: QueueEntry, line: QueuePart) -> bool:
    """Return whether the change log shows that a job was restored after the export."""
    row = _row_of(table, entry, line) if isinstance(line, JobLine) else None
    # The loss is still open, so an exported job must come from a partial restore.
    condition = "serial = ? AND NOT is_exported"
    return row is not None and table.select(entry, "1", condition, row[0]).fetchone() is not None


def _add_to_table(table: JobTable, entry: QueueEntry, lines: Iterator[QueuePart]) -> None:
    for saved in lines:
        line = replace(saved, file=table.file)
        if not isinstance(line, JobLine):
            if entry.exported is None:
                table.load([(line, b"")])
        elif (row := _row_of(table, entry, line)) is None:
            table.load([(line, export_format.encode(line))], is_exported=False)
        elif row[1] is None:  # the job has events, but its data was never read
            changes = "id = ?, timestamp = ?, line = ?, is_parent = ?"
            identity = map(to_bytes, (line.id, line.fields["timestamp"]))
            content = (export_format.encode(line), bool(line.dependencies))
            table.update(entry, changes, "serial = ?", *identity, *content, row[0])
