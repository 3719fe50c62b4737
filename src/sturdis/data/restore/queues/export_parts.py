"""The files of an export-mode backup that a restore reads, and the jobs seen in newer ones."""

import sqlite3
from collections.abc import Collection, Sequence

from msgspec import Struct

from sturdis.access.bullmq import rules
from sturdis.access.bullmq.export_format import JobLine, SchedulerLine
from sturdis.data.archive.exports.records import DeletionDetails, ExportQueueState, ExportRecord
from sturdis.data.archive.exports.settled import SettledJobs
from sturdis.data.archive.stores.store import Store
from sturdis.data.restore.queues.flush_baseline import FlushBaseline
from sturdis.model.bullmq.queues import Queue
from sturdis.model.bullmq.text import to_bytes


class ExportPart(Struct, frozen=True):
    """A recorded deletion, and the queues to restore from it."""

    record: ExportRecord
    queues: Sequence[ExportQueueState]
    store: Store | None = None
    """Temporary storage for the file, if the backup has not recorded the deletion yet."""
    is_named: bool = False
    """Whether the user selected this part, which also restores jobs missing for no known reason."""
    undone: frozenset[Queue] = frozenset()
    """Queues that these jobs were previously restored to."""
    is_undone: bool = False
    """Whether no queue is left to restore."""
    in_doubt: Collection[Queue] | None = None
    """See `RecordedLoss.in_doubt`."""
    settled: Sequence[SettledJobs] = ()
    """The jobs that have been seen since, in queues that still lack others."""
    replaced: Sequence[SettledJobs] = ()
    """See `RecordedLoss.replaced`."""
    may_be_replaced: Collection[Queue] = ()
    """See `RecordedLoss.may_be_replaced`."""
    is_followed: bool = False
    """Whether the ledger still follows these jobs, as it does until they are acknowledged."""

    @property
    def deletion(self) -> DeletionDetails:
        """What the record says about the deletion."""
        assert self.record.accident is not None  # noqa: S101
        return self.record.accident

    @property
    def known_flushes(self) -> FlushBaseline:
        """The server's flushes up to the time at which the loss was noticed."""
        record = self.record
        # 0.6.0 stored no count with a deletion.
        is_uncounted = self.deletion.kind == "flush" and not record.flushes
        return FlushBaseline(record.flushes or 0, is_uncounted, record.total_commands or 0)

    def may_have_successors(self, name: Queue) -> bool:
        """Return whether an unknown job can have used the deduplication ID of one of these."""
        return name in self.may_be_replaced or not (self.is_followed or self.store)

    def get_queues_to_restore(self, policy: rules.RestorePolicy) -> set[Queue]:
        """Return the queues to restore from this part. Other queues' jobs are only counted."""
        deletion = self.deletion
        if not policy.removed:
            # The application removed these jobs one by one.
            if deletion.kind == "remove":
                return set()
            # There is no evidence that these jobs were deleted, and the user did not select them.
            if not deletion.kind and not self.is_named:
                return set()
        return {state.name for state in self.queues}


class SeenJobs:
    """A disk-backed set of the jobs seen in newer exports."""

    SCHEMA = "CREATE TABLE seen (job BLOB PRIMARY KEY) WITHOUT ROWID;"

    def __init__(self, database: sqlite3.Connection) -> None:
        self._database = database
        self._is_empty = True

    def add(self, line: JobLine | SchedulerLine) -> bool:
        """Record a job or scheduler, and return whether it is new."""
        self._is_empty = False
        query = "INSERT OR IGNORE INTO seen VALUES (?)"
        return bool(self._database.execute(query, (self._make_key(line),)).rowcount)

    def has(self, line: JobLine | SchedulerLine) -> bool:
        """Return whether a job or scheduler is recorded."""
        if self._is_empty:
            return False
        query = "SELECT 1 FROM seen WHERE job = ?"
        return self._database.execute(query, (self._make_key(line),)).fetchone() is not None

    @staticmethod
    def _make_key(line: JobLine | SchedulerLine) -> bytes:
        timestamp = line.fields["timestamp"] if isinstance(line, JobLine) else ""
        return to_bytes(f"{line.db}:{line.prefix}:{line.queue}:{line.id}@{timestamp}")
