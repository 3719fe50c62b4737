"""Finds the orphans of a recorded deletion: jobs that kept their hash, and lost their place.

An orphan can return to its queue without a restore, so its later events are its own. Other jobs'
events may come from a run without data. Up to 0.6.0, a deletion's file did not flag its orphans.
"""

from collections.abc import Callable, Mapping
from functools import cached_property

from sturdis.access.bullmq.export_format import ORPHANED, JobLine
from sturdis.access.bullmq.restore_file import get_line_queue
from sturdis.access.bullmq.version_detection import LEGACY_BULL_VERSION
from sturdis.data.archive.exports import storage
from sturdis.data.archive.exports.ledger.verdicts import may_leave_orphans
from sturdis.data.archive.exports.records import ExportRecord
from sturdis.data.archive.stores.key_periods import UNREADABLE_ERROR_CODES
from sturdis.data.archive.stores.store import Store
from sturdis.errors import suppress_codes
from sturdis.model.bullmq.queues import FINISHED_STATES, Queue


class OrphanIndex:
    """The orphans of a deletion. If its file has no flags, the next export shows them."""

    def __init__(
        self, store: Store, record: ExportRecord, checkpoint: Callable[[], None] = lambda: None
    ) -> None:
        self._store = store
        self._record = record
        self._checkpoint = checkpoint

    def was_orphaned(self, job: JobLine) -> bool | None:
        """Return whether an unfinished job of the deletion was orphaned, or None if unknown.

        Raises:
            ArchiveError: `archive.store`.
        """
        deletion = self._record.accident
        if deletion is None or deletion.flags_orphans:
            return job.was_orphaned
        if job.state in FINISHED_STATES or not may_leave_orphans(deletion.kind):
            return False
        # Only Bull's `empty` leaves hashes behind.
        if deletion.kind == "drain" and job.major != LEGACY_BULL_VERSION:
            return False
        orphans = self._exported_orphans.get(get_line_queue(job))
        return None if orphans is None else (job.id, job.fields["timestamp"]) in orphans

    @cached_property
    def _exported_orphans(self) -> Mapping[Queue, set[tuple[str, str]]]:
        """The ID and timestamp of each orphan in the export that recorded the deletion."""
        with suppress_codes(*UNREADABLE_ERROR_CODES):
            if export := find_next_export(self._store, self._record):
                orphans = {state.name: set[tuple[str, str]]() for state in export.queues}
                for line, _content in storage.read_lines(self._store, export, self._checkpoint):
                    # A parent that has lost its set of children counts as an orphan.
                    if isinstance(line, JobLine) and line.state in (ORPHANED, "waiting-children"):
                        jobs = orphans.setdefault(get_line_queue(line), set())
                        jobs.add((line.id, line.fields["timestamp"]))
                return orphans
        return {}


def find_next_export(store: Store, record: ExportRecord) -> ExportRecord | None:
    """Return the export that recorded a deletion, unless it has been pruned.

    Raises:
        ArchiveError: `archive.store`, or the export's record is unreadable.
    """
    deletion = record.accident
    times = storage.list_objects(store).times
    next_ms = next((time_ms for time_ms in times if time_ms > record.time_ms), None)
    if deletion is None or next_ms is None:
        return None
    # The oldest exports are pruned first.
    may_be_pruned = deletion.base_ms not in times and next_ms > deletion.noticed_ms
    return None if may_be_pruned else storage.read_record(store, next_ms)
