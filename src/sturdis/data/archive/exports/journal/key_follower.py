"""Fits key tracking into the recorder's cycle of reads and polls.

Each read takes the names, reads the events, and takes the names again. The events then cover every
change among the first names, and the jobs that are read for them cover the second.
"""

import math
from collections.abc import Callable, Collection, Mapping
from typing import TYPE_CHECKING

from sturdis.access.bullmq.follow import EventFollower
from sturdis.access.bullmq.rules import MAX_CLOCK_SKEW_MS
from sturdis.access.local import clock
from sturdis.access.redis.masters import Masters
from sturdis.data.archive.exports.journal.capture import EventBatchesByQueue
from sturdis.data.archive.exports.journal.key_tracker import KeyTracker
from sturdis.data.archive.exports.journal.rereader import ChangeReader
from sturdis.data.archive.exports.journal.uploader import SegmentUploader
from sturdis.data.archive.exports.live import read_counters
from sturdis.model.bullmq.events import event_sort_key
from sturdis.model.bullmq.queues import Queue
from sturdis.model.bullmq.text import to_bytes

if TYPE_CHECKING:
    from sturdis.data.archive.exports.records import ServerCounters, TrackingState


class KeyFollower:
    """Follows the changes that publish no event. Methods raise like `ChangeReader`'s.

    Args:
        follower: Follows the events of the same queues.
        reader: Reads the named keys.
        get_uploader: Returns the uploader, whose headers say whether keys were tracked.
        request_export: Called when tracking stops or resumes. Only a full export closes that hole.
    """

    def __init__(
        self,
        follower: EventFollower,
        reader: ChangeReader,
        get_uploader: Callable[[], SegmentUploader],
        request_export: Callable[[], None],
    ) -> None:
        self.tracker = KeyTracker()
        self._follower = follower
        self._reader = reader
        self._edits = reader.edits
        self._get_uploader = get_uploader
        self._request_export = request_export
        self._was_only_restart = False
        self._export_read_ms: float | None = None
        """When the last export had read its jobs, or None before the first."""
        self._is_exported_as_tracked = False
        self.export_state: TrackingState = ""
        """The state with which the last export read its jobs. A later crash does not change it."""
        self._queues_with_events: set[Queue] = set()
        self._counters: ServerCounters | None = None
        """For `SegmentHeader.counters`, once the events up to them have been read."""

    @property
    def has_work(self) -> bool:
        """Whether another read is due, even without an event."""
        return self._edits.has_work or self.tracker.has_missed_names

    def begin_export(self, since_ms: int) -> Mapping[Queue, Collection[bytes]] | None:
        """Return the jobs that have changed without an event, or None if any job may have."""
        self._export_read_ms = math.inf
        return self._edits.edited_jobs.list_since(since_ms)

    def end_export(self) -> None:
        """Note that an export has read its last job."""
        self._is_exported_as_tracked = bool(self.tracker.state)
        self.export_state = self.tracker.state if self._edits.edited_jobs.is_complete else ""
        self._export_read_ms = clock.now_ms() + MAX_CLOCK_SKEW_MS

    def interrupt(self, *, is_refused: bool) -> None:
        """Handle a failed read. If it was refused, a named key may be what cannot be read."""
        self._edits.forget_deletions()
        if is_refused:
            self.tracker.close()

    def connect(self, masters: Masters, *, is_same_process: bool, was_only_restart: bool) -> None:
        """Resume on a new connection. A server that was only restarting has changed no key."""
        self._was_only_restart = was_only_restart
        if not is_same_process:
            self.tracker.close()  # a proxy keeps a subscription on the old server
            self._reader.forget_schedulers()
        self.tracker.allow_retry()
        self._renew(masters)
        self.take_names(masters, wait=True)
        self._was_only_restart = False

    def _renew(self, masters: Masters) -> None:
        queues = self._follower.queues - self._follower.skipped.keys()
        self.tracker.renew(masters, queues, has_bull=bool(self._follower.subscriptions))

    def take_names(self, masters: Masters, *, wait: bool = False, are_due: bool = True) -> None:
        """Pass on the names that have arrived, and renew a subscription that was lost."""
        tracker, uploader = self.tracker, self._get_uploader()
        names = tracker.take_names(wait=wait)
        if tracker.was_flushed:
            self._edits.expect_flush()
        self._edits.add_names(names, are_due=are_due)
        if tracker.was_flushed:
            self._follower.schedule_gap_check()
            bull_queues = self._follower.queues - self._follower.cursors.keys()
            self._edits.forget_deletions(self._reader.find_reset_queues(masters, bull_queues))
        if tracker.has_missed_names:
            self._renew(masters)
            self._edits.record_interruption(masters)
            if not self._was_only_restart:
                uploader.set_tracking("")
            if tracker.state and self._export_read_ms is not None:
                self._request_export()
        if tracker.was_flushed or tracker.has_missed_names:
            self._reader.polled.clear()
            self._edits.name_counters([*self._reader.last_ids])
            self._reader.last_ids.clear()
        tracker.was_flushed = tracker.has_missed_names = False
        uploader.set_tracking(tracker.state)
        self._reader.is_tracked = tracker.state == "confirmed"
        if self._is_exported_as_tracked and not tracker.state:  # the status reads that export
            self._is_exported_as_tracked = False
            self._request_export()

    def apply_events(self, readings: EventBatchesByQueue) -> None:
        """Drop the names that events account for. Call this once their jobs were read."""
        covered = (self._export_read_ms or 0,)
        for queue, reading in readings.items():
            self._edits.skip_explained(queue, reading)
            if reading.changes:  # Bull can publish a resume without changing a key
                self._queues_with_events.add(queue)
            # The next export takes such an event as covered, but this read may have a later edit.
            for change in () if reading.block.is_bull else reading.changes:
                job = to_bytes(change.id)
                if job in reading.read_ids and event_sort_key(change.event) < covered:
                    self._edits.edited_jobs.add(queue, job)

    def read(self, masters: Masters, *, is_urgent: bool) -> Collection[Queue]:
        """Read the due keys, and return the queues to poll. No earlier event may be unread."""
        self.tracker.confirm(self._queues_with_events)
        self._queues_with_events = set()
        self._edits.forget_queues(self._follower.skipped)
        self._edits.read(masters, finds_deletions=bool(self.tracker.state), is_urgent=is_urgent)
        self._follower.schedule_gap_check(self._edits.list_unconfirmed_queues())
        if self._counters:
            self._get_uploader().counters, self._counters = self._counters, None
        queues = self._edits.take_queues_to_poll()
        self._reader.unscheduling = {*filter(queues.get, queues)}
        return queues

    def poll(self, masters: Masters, *, has_writes: bool) -> Collection[Queue]:
        """Check the subscription, and return the queues that can have changed without a name."""
        self._renew(masters)
        self.take_names(masters, wait=has_writes)  # the wait finds a dead connection
        queues = self._follower.queues
        if has_writes and not self.tracker.state:
            self._reader.name_active_jobs(masters, queues - self._follower.skipped.keys())
        if has_untracked_writes := has_writes and self.tracker.state != "confirmed":
            self._counters = read_counters(masters) if self._follower.subscriptions else None
        return queues if has_untracked_writes else queues - self._reader.polled
