"""Finds the unfinished jobs that writes in the stream delete, or bring back."""

from collections.abc import Sequence

from sturdis.data.archive.records.losses import (
    RESTORE_MARKERS_SUFFIX,
    LostQueue,
)
from sturdis.data.archive.stream.loss import job_inventory
from sturdis.data.archive.stream.loss.job_inventory import JobInventory
from sturdis.data.archive.stream.parsing import (
    DELETE_COMMANDS,
    WriteCommand,
    WriteUnit,
)
from sturdis.model.bullmq.layout import KeyOwnerIndex
from sturdis.model.bullmq.queues import Queue
from sturdis.model.bullmq.requeue_marks import REPAIRED_FIELD


def list_deleted_keys(writes: Sequence[WriteCommand]) -> list[bytes]:
    """Return the keys that `writes` delete."""
    return [key for _db, name, args in writes if name in DELETE_COMMANDS for key in args[1:]]


def find_deleted_jobs(before: JobInventory, queue: Queue, keys: Sequence[bytes]) -> LostQueue:
    """Return the unfinished jobs among deleted keys, which are relative to the queue."""
    deleted = before.start_deletion(queue)
    if (queue.db or 0) in before.staging:
        return deleted
    for suffix in keys:
        job = before.get_job(queue, suffix)
        if job is not None and not job.is_finished:
            deleted.add_by_id(job.id, job.timestamp, is_ordinary=not job.is_scheduled)
    return deleted


class RestoredJobTracker:
    """Detects commands that re-create missing jobs, or that show that a job is not stuck."""

    def __init__(self, missing: list[LostQueue]) -> None:
        self._missing: dict[tuple[int, str], list[LostQueue]] = {}
        for lost in missing:
            self._missing.setdefault((lost.queue.db or 0, lost.queue.base), []).append(lost)
        self._owners = KeyOwnerIndex(lost.queue for lost in missing)

    def process_unit(self, unit: WriteUnit) -> None:
        """Mark the jobs that a command or transaction brings back."""
        names = (*job_inventory.HASH_WRITE_COMMANDS, b"RESTORE")
        writes = [write for write in unit.writes if write[1] in names]
        for write in sorted(
            writes, key=lambda write: not write[2][1].endswith(RESTORE_MARKERS_SUFFIX)
        ):
            self._process_write(write)

    def _process_write(self, write: WriteCommand) -> None:
        db, name, args = write
        if (located := self._owners.locate(args[1])) is None:
            return
        try:
            fields = job_inventory.extract_hash_fields(name, args)
        except (ValueError, IndexError):  # payload from a newer server version
            return
        queue, suffix = located
        timestamp = job_inventory.get_job_timestamp(fields)
        for lost in self._missing.get((db, queue.base), ()):
            if suffix == RESTORE_MARKERS_SUFFIX:
                lost.apply_restore_markers(fields.items())
            elif timestamp is not None:
                lost.mark_present(suffix, timestamp)
                # A later run belongs to the job that was written now.
                lost.orphans.discard(suffix)
                lost.childless.discard(suffix)
            elif b"processedOn" in fields or b"finishedOn" in fields:
                lost.mark_unstuck(suffix, has_started=True)
            elif REPAIRED_FIELD in fields:
                lost.mark_unstuck(suffix, has_started=False)
