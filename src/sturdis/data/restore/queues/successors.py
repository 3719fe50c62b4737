"""Finds what has happened under a lost job's ID since its loss was recorded."""

from sturdis.access.bullmq import events
from sturdis.access.bullmq.export_format import JobLine
from sturdis.access.bullmq.restore.conflicts import Conflict, has_generated_id
from sturdis.access.redis import keyspace
from sturdis.access.redis.client import RedisConnection
from sturdis.data.archive.exports import retention
from sturdis.data.archive.exports.journal import history
from sturdis.data.archive.exports.records import DeletionDetails, ExportQueueState, QueueCounters
from sturdis.data.archive.stores.store import Store
from sturdis.model.bullmq import changes, identity
from sturdis.model.bullmq.events import event_sort_key
from sturdis.model.bullmq.queues import FINISHED_STATES, Queue
from sturdis.model.bullmq.text import to_bytes
from sturdis.model.replies import as_int


class LaterEvents:
    """A queue's events after a deletion.

    Args:
        state: The queue when the deletion was recorded.
        deletion: That deletion.
    """

    def __init__(self, state: ExportQueueState, deletion: DeletionDetails) -> None:
        self._state = state
        self._deletion = deletion
        self._last_changes: dict[str, changes.JobChange] = {}
        self._added: set[str] = set()
        self.doubtful_ids: set[str] = set()
        """The Bull IDs that have ended after a gap, as a successor or without any data."""
        self.was_deleted = False
        """Whether the queue has been deleted or rolled back since."""
        self._bull_jobs: dict[str, int] = {}
        """The earliest time at which each Bull job with a custom ID can have been added again."""

    def watch_bull_job(self, job: JobLine) -> None:
        """Have `read` look for a Bull job's successor, which only the journal shows."""
        is_scheduled = identity.get_scheduler_prefix(to_bytes(job.id), job.fields)
        added_ms = as_int(to_bytes(job.fields["timestamp"]))
        is_renamed = job.id.endswith(f"-{added_ms}")
        if not (
            job.state in FINISHED_STATES or is_scheduled or is_renamed or has_generated_id(job)
        ):
            self._bull_jobs[job.id] = max(self._deletion.noticed_ms, added_ms)

    def read(self, store: Store, conn: RedisConnection, queue: Queue, now: QueueCounters) -> None:
        """Read the events of the live `queue` up to `now`, and the journal if it is needed."""
        self.was_deleted = retention.was_deleted(self._state.progress, now)
        # After another deletion, only `added` events distinguish new jobs from old ones.
        if now.last_event and (now.is_untrimmed or not self.was_deleted):
            later = events.read(conn, queue, self._get_start(), now.last_event)
            with keyspace.using_database(conn, queue.db):
                merged = changes.merge_events(later, details=False)
            self._last_changes, self._added = changes.get_existing_job_changes(merged)
        if self._bull_jobs:
            self._find_bull_successors(store, now.last_id)

    def _get_start(self) -> str:
        """Return the last earlier event. A snapshot can have some, even if it lacks the queue."""
        is_rollback = self._deletion.kind == "rollback"
        return self._state.progress.last_event or (
            f"{self._deletion.noticed_ms}-0" if is_rollback else ""
        )

    def _find_bull_successors(self, store: Store, counter: int) -> None:
        is_custom: dict[str, bool] = {}
        # Without an add, a worker has only run the ID that the lost job has left in its list.
        added: set[str] = set()
        may_be_listed = self._deletion.kind in ("eviction", "del")
        has_gap = False
        journal = history.read_since(store, min(self._bull_jobs.values()))
        blocks = (block for segment in journal for block in segment.blocks)
        for block in (block for block in blocks if block.name == self._state.name):
            has_gap |= bool(block.gap) and block.is_blind
            for change in block.changes:
                if event_sort_key(change.event)[0] <= self._bull_jobs.get(change.id, float("inf")):
                    continue
                if change.fields:
                    is_custom[change.id] = not change.may_have_generated_id
                if change.added or change.fields:
                    added.add(change.id)
                # An unread job may be unrelated if the counter has reached its ID.
                is_reached = identity.may_be_generated(change.id) and int(change.id) <= counter
                if not (
                    change.state in FINISHED_STATES and is_custom.get(change.id, not is_reached)
                ):
                    continue
                if change.id in added or (has_gap and not may_be_listed):
                    self._added.add(change.id)
                elif has_gap:
                    self.doubtful_ids.add(change.id)

    def get_end(self, job: JobLine) -> str:
        """Return `completed` or `removed` if a job that was back has ended that way."""
        changed = (self._last_changes.get(name) for name in (Conflict.from_job(job).new_id, job.id))
        state = next((change.state for change in changed if change), "")
        return state if state in ("completed", "removed") else ""

    def has_successor(self, job: JobLine) -> bool:
        """Return whether the application has added a job with this custom ID, or cancelled one."""
        # Cancelling an outdated job from a snapshot also cancels the lost job that had replaced it.
        is_cancelled = self._deletion.kind == "rollback" and self.get_end(job) == "removed"
        return (job.id in self._added or is_cancelled) and not has_generated_id(job)
