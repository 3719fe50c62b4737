"""Per-queue state of the job table."""

from collections import deque
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import NamedTuple

from sturdis.access.bullmq.version_detection import LEGACY_BULL_VERSION
from sturdis.data.archive.exports.journal.segments import JournalBlock
from sturdis.data.archive.exports.ledger.verdicts import (
    THROUGHPUT_WINDOW_READS,
    QueueEventGap,
    estimate_throughput,
)
from sturdis.data.archive.exports.records import ExportQueueState
from sturdis.data.archive.rollbacks import SnapshotCutoff
from sturdis.model.bullmq.events import event_sort_key
from sturdis.model.bullmq.queues import Queue

SAMPLE_INTERVAL_MS = 30_000


class HeldJob(NamedTuple):
    """A job that `keepLastIfActive` holds back until an active job, its owner, has finished."""

    owner_id: str
    owner_serial: int | None
    """Distinguishes the owner from other jobs with its ID. None if it had no row yet."""
    fields: list[str]


@dataclass
class QueueEntry:
    """Per-queue state of the table: settings, event cursor, gaps and counters."""

    number: int
    name: Queue
    exported: ExportQueueState | None = None
    """The queue's state in the export, or None if it was created later."""
    major: int = 0
    settings: Mapping[str, str] = field(default_factory=dict)
    is_paused: bool = False
    last_id: int = 0
    cursor: str = ""
    """The last event that was applied."""
    gaps: list[QueueEventGap] = field(default_factory=list)
    cleaned: int = 0
    passed: int = 0
    """Number of jobs that were added and finished between reads, and so have no row."""
    late_ms: int = 0
    """The last time a new job was read too late to save its data, or 0 if never."""
    is_unchanged: bool = False
    """Whether the queue is unchanged since the export. Its jobs are then not loaded."""
    adopted: set[int] = field(default_factory=set)
    """The `export_ms` of earlier losses whose restored jobs were added to the table."""
    present_schedulers: set[bytes] = field(default_factory=set)
    unscheduled: set[str] = field(default_factory=set)
    held: dict[str, HeldJob] = field(default_factory=dict)
    """The last job that was held back under each deduplication ID."""
    added_in_gaps: dict[str, int] = field(default_factory=dict)
    """The step at which each job was first seen, if its `added` event was missed."""
    releasers: set[int] = field(default_factory=set)
    """The serial numbers of jobs that released their held job during a gap."""
    has_evictions: bool = False
    """Whether the server has evicted any keys since the export."""
    evicted_after: str | None = None
    """The last event ID before evictions were first detected."""
    read_ms: int = 0
    """The time job changes were last read from this queue, or 0 if never."""
    newest_id: int = 0
    """For Bull, the most recently generated job ID in the change log."""
    ends: int = 0
    """The number of finished jobs recorded in the change log."""
    ends_by_read: deque[int] = field(default_factory=lambda: deque(maxlen=THROUGHPUT_WINDOW_READS))
    """The number of jobs that finished in each recent read with worker activity."""
    pace: int = 0
    """The maximum number of jobs that could finish by the next read, including all new jobs."""
    may_have_lost_events: bool = False
    """Whether restored jobs can have run before an unobserved obliterate erased their events."""
    restored_unobserved: set[tuple[bytes, int]] = field(default_factory=set)
    """The ID and timestamp of each job that a restore wrote before such an obliterate."""
    has_restored_jobs: bool = False
    """Whether the table has jobs from an earlier loss, whose IDs may have been reused unseen."""
    has_marks: bool = False
    """Whether any jobs have been restored to this queue."""
    cutoff: SnapshotCutoff | None = None
    """For Bull, the bounds on which jobs could have survived a restart."""
    kept_number: int = 0
    """The lowest ID that the restarted server could have generated, if `cutoff` is set."""
    sampled_events: list[str] = field(default_factory=list)
    """Event IDs sampled every `SAMPLE_INTERVAL_MS` before the first gap.

    They are used to identify an older snapshot."""
    reused_at: dict[int, str] = field(default_factory=dict)
    """For each unfinished job whose ID a new job took, the event that added that job."""
    reclaimed: dict[int, tuple[object, ...]] = field(default_factory=dict)
    """The earlier `STATE_COLUMNS` of each job that is assumed to be restored under its own ID."""
    overwritten: set[int] = field(default_factory=set)
    """The jobs that new jobs overwrote. Like the two fields above, it holds serial numbers."""
    overwritten_after_read: list[str] = field(default_factory=list)
    """The IDs of the overwritten jobs that the later export still contains."""
    changed_after_reuse: set[str] = field(default_factory=set)
    """The IDs with later events than their `added` event, once any ID has been reused."""
    doubted: set[int] = field(default_factory=set)
    """The serial numbers of jobs whose last events may be another's. See `mistaken_identity`."""
    exported_orphans: set[int] = field(default_factory=set)
    """The serial numbers of the jobs that the export found in no state."""
    inheritors: set[int] = field(default_factory=set)
    """The serial numbers of new jobs whose ID also belongs to a finished job. See `stranded`."""
    completed_before_read: set[str] = field(default_factory=set)
    """The IDs that an older job completed before the new job with that ID was read."""
    unchecked: set[int] = field(default_factory=set)
    """The serial numbers of jobs that are assumed to exist only because they have new events."""
    listed_twice: set[int] = field(default_factory=set)
    """The serial numbers of completed jobs whose ID ran again, as it does after an overwrite."""
    obliterated_ms: int = 0
    """When the queue was deleted, if its last change has `JournalBlock.is_obliterate`."""

    @property
    def is_bull(self) -> bool:
        """Whether this is a Bull queue, whose events come by Pub/Sub instead of a stream."""
        return self.major == LEGACY_BULL_VERSION and not self.cursor

    @property
    def created_ms(self) -> float:
        """The time of the queue's first job: 0 if unknown, or infinity if after the export."""
        return float("inf") if self.exported is None else self.exported.progress.created_ms

    @property
    def was_reset(self) -> bool:
        """Whether the queue was deleted since the export."""
        return any(gap.kind == "reset" for gap in self.gaps)

    @property
    def may_have_renamed_jobs(self) -> bool:
        """Whether IDs may have been reused, so that a restore would have given jobs new ones."""
        return bool(self.gaps or self.reused_at)

    @property
    def was_trimmed(self) -> bool:
        """Whether any events were trimmed before they were read."""
        return self.was_trimmed_after(0)

    def was_trimmed_after(self, step: int) -> bool:
        """Return whether events were trimmed before they were read, at some time after a step."""
        for gap in reversed(self.gaps):
            if gap.kind == "trimmed":
                return gap.step > step
        return False

    def get_held_fields(self, name: str, owner_id: str, serial: int) -> list[str]:
        """Return the fields of the job that was held behind a job with this deduplication ID."""
        held = self.held.get(name)
        if held and held.owner_id == owner_id and held.owner_serial in (serial, None):
            return held.fields
        return []

    def apply_settings(self, block: JournalBlock) -> None:
        """Apply a block's BullMQ version, queue settings and pause state."""
        if block.major is not None:
            self.major = block.major
        # After a bulk deletion, keep the previous settings.
        had_deletion = any(gap.is_data_loss for gap in self.gaps)
        if block.settings is not None and not (had_deletion and self.settings):
            if not self.settings:  # after the first read, events report the pause state sooner
                self.is_paused = "paused" in block.settings
            # After an eviction, BullMQ recreates the hash with a single field.
            was_evicted = "version" in self.settings and "version" not in block.settings
            self.settings = {**self.settings, **block.settings} if was_evicted else block.settings
        if self.evicted_after is None:
            self.evicted_after = block.evicted_after
        is_newer = self.is_bull or event_sort_key(block.cursor) > event_sort_key(self.cursor)
        if block.is_paused is not None and is_newer and not had_deletion:
            self.is_paused = block.is_paused

    def find_duplicate_events(self, block: JournalBlock) -> set[str]:
        """Return the events in a block that another backup process already recorded.

        If that process saw a job added and completed in one read, the job has no row and must not
        get one.
        """
        if block.gap or self.gaps or event_sort_key(block.after) >= event_sort_key(self.cursor):
            return set()
        exported = event_sort_key(self.exported.before.last_event if self.exported else "")
        events = (change.event for change in block.changes)
        return {
            event
            for event in events
            if exported < event_sort_key(event) <= event_sort_key(self.cursor)
        }

    def record_activity(self, block: JournalBlock) -> None:
        """Update the producer and worker activity counters from a block."""
        self.obliterated_ms = block.time_ms if block.is_obliterate else 0
        if block.gap == "reset":
            self.ends_by_read.clear()
        if not block.changes:
            return
        self.read_ms = max(self.read_ms, block.time_ms)
        self._sample_event(block.changes[0].added or block.changes[0].event)
        states = [change.state for change in block.changes]
        ends = states.count("completed") + states.count("failed")
        self.ends += ends
        if is_worked := bool(ends) or "active" in states:
            self.ends_by_read.append(ends)
        added = sum(bool(change.added) for change in block.changes)
        self.pace = added + estimate_throughput(self.ends_by_read, is_worked=is_worked)
        if block.is_bull:
            ids = (int(change.id) for change in block.changes if change.may_have_generated_id)
            self.newest_id = max((0 if block.gap == "reset" else self.newest_id, *ids))

    def _sample_event(self, event: str) -> None:
        if self.gaps or self.is_bull:
            return
        last_ms = event_sort_key(self.sampled_events[-1])[0] if self.sampled_events else 0
        if event_sort_key(event) >= (last_ms + SAMPLE_INTERVAL_MS,):
            self.sampled_events.append(event)
