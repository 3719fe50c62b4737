"""Recognize the deletion of a queue whose jobs had finished, which needs no early export.

The invariant: a deletion waits for the next regular export only if that export would raise no
alert for it. A queue is therefore tracked only while all of its unfinished jobs are known.
"""

from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass, field
from threading import Lock

from sturdis.data.archive.exports.journal.segments import JournalBlock
from sturdis.data.archive.exports.records import (
    MAX_DELETIONS_PER_EXPORT,
    ExportQueueState,
    ExportRecord,
    ServerCounters,
)
from sturdis.data.ledger.causes import Throughput, may_have_finished
from sturdis.model.bullmq.changes import merge_events
from sturdis.model.bullmq.events import TERMINAL_EVENTS, Event
from sturdis.model.bullmq.queues import Queue, count_unfinished

MAX_TRACKED_JOBS = 50_000

MAX_POSTPONED = MAX_DELETIONS_PER_EXPORT - 3
"""Each needs its own record in the next export, which may find other deletions too."""

MAX_REPLAYED_EVENTS = 2000
"""The most events that are read to start tracking a queue that already has jobs."""


@dataclass
class _TrackedQueue:
    states: dict[str, str] = field(default_factory=dict)
    """The state of each unfinished job."""
    jobs_since_export: int = 0
    """How many jobs were unfinished at any time since the last export started."""
    is_deleted: bool = False
    throughput: Throughput = field(default_factory=Throughput)


class FinishedQueueTracker:
    """Tracks the unfinished jobs of BullMQ queues, by their stored names. Thread-safe."""

    def __init__(self) -> None:
        self._queues: dict[Queue, _TrackedQueue] = {}
        self._counters = ServerCounters()
        self._deleted_earlier: set[Queue] = set()
        self._lock = Lock()

    def track(self, name: Queue) -> None:
        """Track a queue that has no unfinished jobs, except for those in its unread events."""
        with self._lock:
            self._queues.setdefault(name, _TrackedQueue())

    def needs_history(self, state: ExportQueueState) -> bool:
        """Return whether an untracked queue has jobs, and is young enough for `track_history`."""
        counters = state.progress
        is_young = counters.is_untrimmed and 0 < (counters.events_added or 0) <= MAX_REPLAYED_EVENTS
        return is_young and state.name not in self._queues and count_unfinished(state.counts) > 0

    def track_history(self, state: ExportQueueState, events: Sequence[Event]) -> None:
        """Track an exported queue, if its events so far account for its unfinished jobs."""
        if not events or events[0].id != state.progress.first_event:
            return
        last = {change.id: change.state for change in merge_events(events, details=False)}
        states = {job: kind for job, kind in last.items() if kind not in TERMINAL_EVENTS}
        if len(states) >= count_unfinished(state.counts):
            with self._lock:
                self._queues[state.name] = _TrackedQueue(states, len(states))

    def enforce_limit(self) -> None:
        """Stop tracking the largest queues if they take too much memory."""
        with self._lock:
            total = 0
            for name in sorted(self._queues, key=lambda name: len(self._queues[name].states)):
                total += len(self._queues[name].states)
                if total > MAX_TRACKED_JOBS and not self._queues[name].is_deleted:
                    del self._queues[name]

    def can_postpone(self, block: JournalBlock, counters: ServerCounters, min_jobs: int) -> bool:
        """Return whether a block shows an obliterate that raises no alert.

        `min_jobs` is a lower bound on the queue's unfinished jobs, from counting them.
        """
        with self._lock:
            queue = self._queues.get(block.name)
            if queue is None or block.is_blind or min_jobs > len(queue.states):
                return False
            if sum(other.is_deleted for other in self._queues.values()) >= MAX_POSTPONED:
                return False
            before = self._counters
            if counters.run_ids != before.run_ids or counters.flushes_since(before) != 0:
                return False
            if counters.evictions_since(before):
                return False
            pace = queue.throughput.pace if block.was_busy else 0
            return may_have_finished(Counter(queue.states.values()), pace)

    def apply(self, block: JournalBlock) -> bool:
        """Apply a block's changes, and return whether a postponed export is due now."""
        with self._lock:
            queue = self._queues.get(block.name)
            if queue is None:
                return block.is_obliterate
            # If the name is used again, a later loss would get the deleted queue's jobs and pause.
            if queue.is_deleted or block.is_bull or (block.gap and not block.is_obliterate):
                return self._queues.pop(block.name).is_deleted
            queue.is_deleted = block.is_obliterate
            queue.throughput.add_read(block.changes, is_new_queue=block.gap == "reset")
            for change in block.changes:
                queue.jobs_since_export += change.id not in queue.states
                queue.states[change.id] = change.state
                if change.state in TERMINAL_EVENTS:
                    del queue.states[change.id]
            return False

    def start_export(self) -> None:
        """Note that an export starts, which will record the deletions so far."""
        with self._lock:
            self._deleted_earlier = {
                name for name, queue in self._queues.items() if queue.is_deleted
            }
            for queue in self._queues.values():
                queue.jobs_since_export = len(queue.states)
                queue.throughput = Throughput()

    def finish_export(self, record: ExportRecord) -> bool:
        """Compare with a stored export, and return whether a postponed export is due now."""
        with self._lock:
            self._counters = record.counters
            is_due = False
            for state in record.queues:
                queue = self._queues.get(state.name)
                # Restored jobs have no events.
                if queue and count_unfinished(state.counts) > queue.jobs_since_export:
                    is_due |= self._queues.pop(state.name).is_deleted
            for name in self._deleted_earlier:
                self._queues.pop(name, None)
            return is_due

    def forget(self, name: Queue) -> None:
        """Stop tracking a queue, unless its deletion is yet to be exported."""
        with self._lock:
            if name in self._queues and not self._queues[name].is_deleted:
                del self._queues[name]
