"""Record queue events in the change log, and request an export if events are missed.

The change log (journal) holds the job changes between two exports, stored in segments. A gap is a
range of missed events.
"""

import heapq
import math
import time
from collections.abc import Callable, Collection, Sequence
from contextlib import ExitStack, closing, suppress
from dataclasses import replace
from pathlib import Path
from threading import Condition, Event, Thread

from msgspec import Struct

from sturdis.access.bullmq import discovery, events, queues
from sturdis.access.bullmq.follow import EventBatch, EventFollower
from sturdis.access.bullmq.version_detection import LEGACY_BULL_VERSION
from sturdis.access.bullmq.waiting import EventWaiter
from sturdis.access.connect import failover
from sturdis.access.connect.connected_server import ConnectedServer
from sturdis.access.local import clock
from sturdis.access.redis import keyspace
from sturdis.access.redis.client import ClosedByServerError, RefusedError, info
from sturdis.access.redis.masters import Masters
from sturdis.data.archive import notices
from sturdis.data.archive.exports.journal import capture, segments
from sturdis.data.archive.exports.journal.bull_counters import BullCounters
from sturdis.data.archive.exports.journal.capture import QueueEventBatch
from sturdis.data.archive.exports.journal.change_poller import ChangePoller, JobCountTracker
from sturdis.data.archive.exports.journal.finished_queues import (
    MAX_REPLAYED_EVENTS,
    FinishedQueueTracker,
)
from sturdis.data.archive.exports.journal.key_follower import KeyFollower
from sturdis.data.archive.exports.journal.rereader import ChangeReader, read_id_counters
from sturdis.data.archive.exports.journal.segments import JournalBlock
from sturdis.data.archive.exports.journal.uploader import SEGMENT_SECONDS, SegmentUploader
from sturdis.data.archive.exports.live import read_counters, read_run_ids
from sturdis.data.archive.exports.records import ExportRecord
from sturdis.data.archive.process.downtime import Downtime
from sturdis.data.archive.stores.store import Store
from sturdis.errors import SturdisError, TargetError
from sturdis.model.bullmq.queues import Queue, QueueSnapshot
from sturdis.model.bullmq.text import to_bytes
from sturdis.model.facts import Unavailable
from sturdis.model.replies import ErrorReply
from sturdis.queues.export_run import get_major_version


class PollIntervals(Struct, frozen=True):
    """How often the recorder queries the server."""

    read_seconds: float
    """The interval between reads on a busy server. A bulk deletion can destroy unread events."""
    look_seconds: float
    """The interval between polls for changes that emit no event."""
    backlog_seconds: float = 10.0
    """How long a backlog of events may delay polls and exports."""

    @property
    def window_ms(self) -> int:
        """The approximate maximum delay before a new job is backed up."""
        return 1000 * math.ceil(self.read_seconds + SEGMENT_SECONDS)


DEFAULT_INTERVALS = PollIntervals(0.15, 3.0)
METERED_INTERVALS = PollIntervals(15.0, 60.0)

MAX_READ_GAP_SECONDS = 2.0
"""If events go unread for longer than this, deleted jobs may have run before the deletion."""

RECONNECT_SECONDS = 0.1
MAX_RECONNECT_SECONDS = 5.0

OTHER_KEYS_SECONDS = 0.05
"""The pause after a name that is of no interest, since a cache can share the queues' prefix."""

SYNC_TIMEOUT_SECONDS = 60.0

MAX_OVERLAP_SECONDS = 10.0
"""How long an export waits for a replaced server to stop. It must not become overdue meanwhile."""

OVERLAP_POLL_SECONDS = 0.05

STOP_TIMEOUT_SECONDS = 1.0

MAX_HISTORY_READS = 5
"""How many queues' earlier events are read after an export, which delays new events."""


class JournalRecorder:
    """Records the change log in a background thread, without writing to the server.

    Args:
        server: Same as in `Exporter`.
        store: The backup location.
        notify: Called with each notice, from other threads.
        pace: The polling intervals.
    """

    def __init__(
        self,
        server: ConnectedServer,
        store: Store,
        notify: Callable[[notices.Notice], None],
        pace: PollIntervals,
    ) -> None:
        self._server = server
        self._store = store
        self._notify = notify
        self.pace = pace
        self.export_wanted = Event()
        self.loss_suspected = Event()
        self.restore_seen = Event()
        """Triggers an export after a restore, before another bulk deletion can erase the evidence.
        """
        self.uploader: SegmentUploader | None = None
        self.has_export = False
        """Whether an export exists. The change log cannot be restored without one."""
        self.refusal = ""
        """The reason the server denies access to queue events, or empty if access is allowed."""
        self._follower = EventFollower()
        self._waiter = EventWaiter()
        self._census = ChangePoller()
        self._finished = FinishedQueueTracker()
        self._rereader = ChangeReader(self._new_block, self._store_block, self.export_wanted.set)
        self.keys = KeyFollower(
            self._follower, self._rereader, lambda: self._writer, self.export_wanted.set
        )
        self._polled_blocks: dict[Queue, JournalBlock] = {}
        """Blocks held until the next read, which shows whether a bulk deletion preceded them."""
        self._polled_cursors: dict[Queue, str] = {}
        self._thread = Thread(target=self._run, name="journal", daemon=True)
        self._changed = Condition()
        self._is_stopped = self._has_searched = False
        self._syncs_requested = self._syncs_answered = 0
        self._synced: frozenset[Queue] | None = None
        self._exported: ExportRecord | None = None
        """The most recent export, kept until the recorder starts following its queues."""
        self._suspect_queues: frozenset[Queue] = frozenset()
        """Queues known or suspected to have lost jobs since the last export."""
        self._busy: set[Queue] = set()
        """Queues with job changes in the last read. The next read checks that they still exist."""
        self._backlogged: set[Queue] = set()
        """Queues that still had unread events after the last read."""
        self._blind_queues: set[Queue] = set()
        """Bull queues whose subscription was found lost after a pause in reading."""
        self._counters = BullCounters()
        self._lost_queues: set[Queue] = set()
        """The queues that had an open loss when recording began."""
        self._run_ids: Sequence[str] = ()
        self._is_new_process = False
        """Whether the server has restarted or failed over since the last read."""
        self._current_at = float("-inf")
        """The monotonic time up to which all events have been read."""
        self._confirmed_at = self._current_at
        """Like `_current_at`, but without a wait that may have been on a dead connection."""
        self._failing_since: float | None = None
        self._downtime = Downtime(self._run_ids, self._confirmed_at)

    def start(self, previous: ExportRecord | None, after_ms: int) -> SegmentUploader:
        """Resume recording from the end of the `previous` change log, unless already running.

        Raises:
            ArchiveError: `archive.store`.
        """
        self.has_export = previous is not None
        self._finished.start_export()
        if self.uploader is None:
            names = segments.list_since(self._store, previous.time_ms if previous else 0)
            if previous:
                self._resume(previous, names)
            last_ms = (segments.parse_timestamp(name) or 0 for name in names[-1:])
            self.uploader = SegmentUploader(self._store, self._notify, max((after_ms, *last_ms)))
            self._thread.start()
        return self.uploader

    def report_waiting(self, seconds: float) -> None:
        """Report that recording cannot start until another backup process has stopped."""
        self._notify(notices.WaitingForLease(seconds))

    def _resume(self, previous: ExportRecord, names: Sequence[str]) -> None:
        cursors = {state.name: state.before.last_event for state in previous.queues}
        for segment in segments.read(self._store, names):
            for block in segment.blocks:
                if block.cursor or block.gap:  # blocks from polling contain no events
                    cursors[block.name] = block.cursor
        open_losses = (loss for loss in previous.losses if not loss.is_made_up)
        self._lost_queues = {name for loss in open_losses for name in loss.queues}
        for name, cursor in cursors.items():
            if cursor and self._is_in_scope(name):
                self._follower.follow(self._to_server_queue(name), cursor)

    def sync(self) -> frozenset[Queue] | None:
        """Store all events up to now. Return the queues that caught up, or None on failure."""
        with self._changed:
            self._syncs_requested += 1
            ticket = self._syncs_requested
            self._changed.notify_all()
            self._waiter.wake()
            is_answered = self._changed.wait_for(
                lambda: self._syncs_answered >= ticket or self._is_stopped, SYNC_TIMEOUT_SECONDS
            )
            synced = self._synced if is_answered and not self._is_stopped else None
        is_stored = synced is not None and self._writer.flush(SYNC_TIMEOUT_SECONDS)
        return synced if is_stored else None

    def wait_for_old_server(self, run_ids: Collection[str], checkpoint: Callable[[], None]) -> None:
        """Wait a limited time while events still come from the server that `run_ids` replaced.

        A proxy keeps existing connections on the old server. After an export of the new server,
        events from the old one would look as if its lost jobs had been restored and then deleted.
        """
        deadline = time.monotonic() + MAX_OVERLAP_SECONDS
        while self._is_following_other(run_ids) and time.monotonic() < deadline:
            checkpoint()
            clock.sleep(OVERLAP_POLL_SECONDS)

    def _is_following_other(self, run_ids: Collection[str]) -> bool:
        is_reading = self._failing_since is None and not self._is_stopped
        return is_reading and bool(self._run_ids and run_ids) and not {*run_ids} & {*self._run_ids}

    def read_bull_changes(self, since_ms: int) -> dict[Queue, set[bytes]]:
        """Call `sync`, then return the changed jobs of each Bull queue with no missed events."""
        followed = map(self._to_server_queue, self.sync() or ())
        jobs = {queue: set[bytes]() for queue in followed if queue not in self._follower.cursors}
        names = segments.list_since(self._store, since_ms) if jobs else []
        for segment in segments.read(self._writer.store, names):
            if segment.header is None:
                return {}
            for block in segment.blocks:
                if block.gap:
                    jobs.pop(self._to_server_queue(block.name), None)
                elif (changed := jobs.get(self._to_server_queue(block.name))) is not None:
                    changed.update(to_bytes(change.id) for change in block.changes)
        return jobs

    def load_job_relations(self, export: Path, began_ms: int) -> None:
        """Load each job's parent and deduplication ID from an export file."""
        with export.open("rb") as lines:
            self._rereader.relatives.load(lines, began_ms)

    def register_export(self, record: ExportRecord, held: Collection[Queue]) -> None:
        """Start following an export's queues, and watch the `held` queues for restores."""
        self._exported = record
        if self._finished.finish_export(record):
            self._suspect_loss()
        names = frozenset(map(self._to_server_queue, filter(self._is_in_scope, held)))
        last_ids = {self._to_server_queue(q.name): q.progress.last_id for q in record.queues}
        lost = {queue: last_ids.get(queue, 0) for queue in names}
        self._counters.register_export(record.counters, lost)
        self._suspect_queues = (
            self._suspect_queues | names if self.export_wanted.is_set() else names
        )

    @property
    def window_ms(self) -> int:
        """The maximum delay before a new job is stored, or 0 if some queues are not followed."""
        return 0 if self.refusal else self.pace.window_ms

    @property
    def has_untracked_bull(self) -> bool:
        """Whether any Bull queue is being followed, but only an export shows its removals."""
        return bool(self._follower.subscriptions and self.keys.tracker.refusal)

    @property
    def stored_ms(self) -> int:
        """The time the last segment was stored, or 0 if there is none yet."""
        return self.uploader.stored_ms if self.uploader else 0

    @property
    def is_healthy(self) -> bool:
        """Whether events are being read and stored. Denied access to events counts as healthy."""
        is_reading = self._failing_since is None or bool(self.refusal)
        is_storing = self.uploader is not None and not self.uploader.is_failing
        is_silent = not self.refusal and segments.is_overdue(self.stored_ms)
        return is_reading and is_storing and not is_silent

    def require_running(self) -> None:
        """Raise `RuntimeError` if the recorder or uploader thread has crashed."""
        if self.uploader and not (self._thread.is_alive() and self.uploader.is_alive()):
            raise RuntimeError("the change log recorder crashed")

    def close(self) -> None:
        """Read and store any remaining events. Safe to call from any thread."""
        self._stop()
        self._waiter.wake()
        if self.uploader is not None:
            self._thread.join(STOP_TIMEOUT_SECONDS)
            self.uploader.close()
        else:
            self._waiter.close()
            self._rereader.relatives.close()

    def _suspect_loss(self) -> None:
        self.export_wanted.set()
        self.loss_suspected.set()

    def _stop(self) -> None:
        with self._changed:
            self._is_stopped = True
            self._changed.notify_all()

    @property
    def _writer(self) -> SegmentUploader:
        assert self.uploader is not None  # noqa: S101  the thread starts after it
        return self.uploader

    def _store_block(self, block: JournalBlock) -> None:
        self._writer.add(block)

    def _is_in_scope(self, name: Queue) -> bool:
        address = self._server.address
        return not address.is_of_db or (name.db or 0) == address.db

    def _to_server_queue(self, name: Queue) -> Queue:
        db = name.db or 0
        return Queue(name.prefix, name.name, None if db == self._server.address.db else db)

    def _to_stored_queue(self, queue: Queue) -> Queue:
        db = self._server.address.db if queue.db is None else queue.db
        return Queue(queue.prefix, queue.name, db or None)

    def _run(self) -> None:
        with self._follower, closing(self._waiter), self._rereader.relatives, ExitStack() as stack:
            stack.callback(self._stop)  # wake any waiters if this thread crashes
            stack.callback(self.keys.tracker.close)
            while not self._is_stopped:
                try:
                    with self._server.link() as conn, Masters(conn) as masters:
                        self._follow(masters)
                except (SturdisError, RefusedError) as error:
                    self._handle_failure(error)

    def _handle_failure(self, error: SturdisError | RefusedError) -> None:
        now = time.monotonic()
        is_refused = isinstance(error, RefusedError)
        if is_refused and ErrorReply(str(error)).is_command_unavailable:
            self.refusal = str(error)
        elif self._failing_since is None:
            why = f"{error.what}: {error.why}" if isinstance(error, SturdisError) else str(error)
            self._notify(notices.BackupInterrupted("the queues' events are not being read", why))
        if self._failing_since is None:
            self._failing_since = now
            unread_seconds = now - max(self._current_at, self._waiter.awake_at)
            self._current_at = self._confirmed_at
            self._downtime = Downtime(self._run_ids, self._confirmed_at)
            # If this process was not listening, the server can have run jobs until it stopped.
            self._downtime.has_ended = unread_seconds > MAX_READ_GAP_SECONDS
        self._downtime.record_failure(error, now)
        self._census.reset_restore_marks()
        self.keys.interrupt(is_refused=isinstance(error, RefusedError) and not error.is_temporary)
        self._finish_sync(self._syncs_requested, None)
        pause = min(MAX_RECONNECT_SECONDS, RECONNECT_SECONDS + (now - self._failing_since) / 10)
        self._pause(segments.HEARTBEAT_SECONDS if is_refused and self.refusal else pause)
        self._server = replace(self._server, address=failover.current_address(self._server))

    def _follow(self, masters: Masters) -> None:
        self._on_connect(masters)
        polled_at = float("-inf")
        had_events = True  # repeats a poll that the previous connection did not finish
        is_read_due = True
        while True:
            is_last = self._is_stopped
            ticket = self._syncs_requested
            is_syncing = ticket > self._syncs_answered
            if is_syncing:
                self._follower.schedule_gap_check()
            is_poll_due = is_syncing or time.monotonic() - polled_at >= self.pace.look_seconds
            if is_poll_due and not is_last:
                # Only its message tells an obliterate from the removal of a repeatable job.
                had_events |= self._follower.has_messages() and self._read(masters)
                is_read_due |= self._poll(masters, had_events=had_events)
                self._confirmed_at = self._current_at
                polled_at = time.monotonic()
                had_events = False
            started_at = time.monotonic()
            has_events = (is_read_due or is_syncing) and self._read(masters, is_urgent=is_syncing)
            if (is_syncing or is_last) and self._has_work:  # the next read confirms this one
                has_events |= self._read(masters, is_urgent=True)
            had_events |= has_events
            if is_syncing:
                followed = self._follower.queues - self._follower.skipped.keys() - self._backlogged
                self._finish_sync(ticket, frozenset(map(self._to_stored_queue, followed)))
            if is_last:
                return
            if has_events or self._has_work:
                self._pause(started_at + self.pace.read_seconds - time.monotonic())
                is_read_due = True
            else:
                is_read_due = self._wait(masters, polled_at + self.pace.look_seconds)

    @property
    def _has_work(self) -> bool:
        return self.keys.has_work or bool(self._polled_blocks)

    def _on_connect(self, masters: Masters) -> None:
        """Handle a new connection, ensuring that any missed events are reported as a gap."""
        current_run_ids = read_run_ids(masters)
        self._is_new_process = bool(self._run_ids) and current_run_ids != self._run_ids
        self._downtime.record_answer(current_run_ids, time.monotonic())
        is_restart = self._is_new_process and self._downtime.was_only_restart(current_run_ids)
        if is_restart:
            self._current_at = time.monotonic()
        if self._is_new_process:
            self.export_wanted.set()
        self._run_ids = current_run_ids
        if not self._has_searched:
            for snapshot in discovery.find_queues(masters)[0]:
                if snapshot.queue not in self._follower.cursors:
                    # An export follows, so earlier events only matter for restored jobs.
                    was_lost = self._to_stored_queue(snapshot.queue) in self._lost_queues
                    self._add_queue(masters, snapshot, is_new=was_lost and not snapshot.is_bull)
            self._has_searched = True
        self._follower.schedule_gap_check()
        is_same = bool(current_run_ids) and not self._is_new_process
        self.keys.connect(masters, is_same_process=is_same, was_only_restart=is_restart)

    def _wait(self, masters: Masters, until: float) -> bool:
        """Wait for an event, and return whether a read is due."""
        try:
            has_events = self._waiter.wait(
                self._follower, masters, until - time.monotonic(), self.keys.tracker.connections
            )
        except TargetError as error:
            # Any event would have arrived before an orderly close.
            if isinstance(error.__cause__, ClosedByServerError):
                self._confirmed_at = max(self._confirmed_at, self._waiter.awake_at)
            raise
        self._current_at = max(self._current_at, self._waiter.awake_at)
        self.keys.take_names(masters)
        if not (has_events or self._has_work) and time.monotonic() < until:
            self._pause(OTHER_KEYS_SECONDS)
        return has_events or self._has_work

    def _pause(self, seconds: float) -> None:
        with self._changed:
            self._changed.wait_for(
                lambda: self._is_stopped or self._syncs_requested > self._syncs_answered, seconds
            )

    def _finish_sync(self, ticket: int, synced: frozenset[Queue] | None) -> None:
        with self._changed:
            self._syncs_answered = ticket
            self._synced = synced
            self._changed.notify_all()

    def _read(self, masters: Masters, *, is_urgent: bool = False) -> bool:
        """Record pending events for a limited time. Return whether there were any."""
        changed: set[Queue] = set()
        deadline = time.monotonic() + self.pace.backlog_seconds
        while True:
            started_at = time.monotonic()
            cursors = dict(self._follower.cursors)
            self.keys.take_names(masters, wait=is_urgent)
            batches = self._follower.read(masters)
            self.keys.take_names(masters, are_due=False)
            is_blind = time.monotonic() - self._current_at > MAX_READ_GAP_SECONDS
            if is_blind:  # unread messages are lost along with a subscription
                self._blind_queues |= self._follower.interrupted
            postponed = self._record(masters, batches, cursors, is_blind=is_blind)
            broken = {batch.queue for batch in batches if batch.gap in ("reset", "rollback")}
            if broken - postponed:
                self._suspect_loss()
            self._suspect_queues |= broken
            changed.update(batch.queue for batch in batches)
            self._backlogged = {batch.queue for batch in batches if batch.has_more}
            if not self._backlogged:
                self._confirmed_at = self._current_at = started_at
                break
            if started_at > deadline:
                return True
        while self._polled_blocks:
            self._store_block(self._polled_blocks.popitem()[1])
        self._poll_queues(masters, self.keys.read(masters, is_urgent=is_urgent))
        self._record_recovery()
        shrunk = [queue for queue, counts in self._census.tallies.items() if counts.reconcile()]
        if shrunk:
            self._suspect_loss()
        self._suspect_queues = self._suspect_queues.union(shrunk)
        # A frozen process can have missed the loss before a restore.
        marked, self._rereader.edits.marked_queues = self._rereader.edits.marked_queues, set()
        if self._census.was_restored(masters, marked | (self._suspect_queues & changed)):
            self.restore_seen.set()
        return bool(changed)

    def _poll_queues(self, masters: Masters, names: Collection[Queue]) -> None:
        self._rereader.polled.difference_update(names)  # if this fails, the next poll repeats it
        for queue, block in self._rereader.poll(masters, names, self._follower.cursors).items():
            block.evicted_after = self._polled_blocks.get(queue, block).evicted_after
            self._polled_blocks[queue] = block
        self._follower.schedule_gap_check(self._polled_blocks)

    def _record_recovery(self) -> None:
        if self._failing_since is not None and not self.refusal:
            self._notify(notices.BackupRecovered(time.monotonic() - self._failing_since))
        self._failing_since = None
        self._is_new_process = False
        if self._follower.unread and not self.refusal:
            self.export_wanted.set()  # so that `status` reports the larger data loss window
        self.refusal = next(iter(self._follower.skipped.values()), "")

    def _record(
        self,
        masters: Masters,
        batches: list[EventBatch],
        cursors: dict[Queue, str],
        *,
        is_blind: bool,
    ) -> set[Queue]:
        """Record batches, and return the queues whose deletion needs no early export.

        If the server fails, keep the events without the jobs' data.
        """
        readings: dict[Queue, QueueEventBatch] = {}
        for batch in batches:
            block = self._new_block(batch.queue, cursors.get(batch.queue, ""))
            block.cursor, block.gap = batch.cursor, batch.gap
            is_unread = batch.gap == "trimmed"
            if batch.gap == "unsubscribed":
                is_unread = not self._is_new_process or batch.queue in self._blind_queues
                self._blind_queues.discard(batch.queue)
            block.is_blind = (bool(batch.gap) or block.is_bull) and (is_blind or is_unread)
            block.was_busy = batch.gap == "reset" and batch.queue in self._busy
            readings[batch.queue] = QueueEventBatch(block, batch.events)
        postponed = self._postpone_deletions(masters, readings)
        for queue, reading in readings.items():
            has_gap = reading.block.gap and queue not in postponed
            is_truncated = any(event.is_truncated for event in reading.events)
            if self._finished.apply(reading.block) or has_gap or is_truncated:
                self.export_wanted.set()
        self._busy = {queue for queue, reading in readings.items() if reading.changes}
        self._follower.schedule_gap_check(self._busy)
        try:
            self._add_bull_details(masters, readings, is_blind=is_blind)
            self._rereader.read(masters, readings)
            self.keys.apply_events(readings)
            # A job can have run without its data, and a restart resets the count that shows it.
            if self._busy and self._census.needs_eviction_count:
                self._census.count_evictions(masters)
                self._record_evictions()
        except (SturdisError, RefusedError):
            self.export_wanted.set()
            raise
        finally:
            for queue, reading in readings.items():
                self._store_block(reading.block)
                counts = self._census.tallies.setdefault(queue, JobCountTracker())
                counts.note(reading.changes, has_new_ids=not reading.block.is_bull)
        return postponed

    def _postpone_deletions(
        self, masters: Masters, readings: dict[Queue, QueueEventBatch]
    ) -> set[Queue]:
        """Flag and return the queues that were obliterated after their jobs had finished."""
        deleted = {
            queue: reading.block
            for queue, reading in readings.items()
            if reading.block.gap == "reset" and not reading.events
        }
        if not deleted:
            return set()
        try:
            counters = read_counters(masters)
        except (SturdisError, RefusedError):  # the events must still be stored
            return set()
        for queue, block in deleted.items():
            counts = self._census.tallies.get(queue, JobCountTracker())
            if self._finished.can_postpone(block, counters, counts.at_least):
                block.is_obliterate = True
                self._census.tallies[queue] = JobCountTracker()
        return {queue for queue, block in deleted.items() if block.is_obliterate}

    def _add_bull_details(
        self, masters: Masters, readings: dict[Queue, QueueEventBatch], *, is_blind: bool
    ) -> None:
        """Add delayed job IDs and counter resets, for which Bull publishes no events."""
        bull_readings = {
            queue: reading for queue, reading in readings.items() if reading.block.is_bull
        }
        last_ids = read_id_counters(masters, bull_readings)
        readings |= capture.resolve_delayed_job_ids(masters, bull_readings)
        was_flushed = self._rereader.edits.was_flushed_lately if self.keys.tracker.state else None
        for queue, last_id in last_ids.items():
            reading = readings[queue]
            if self._counters.advance(masters, queue, reading, last_id, was_flushed=was_flushed):
                reading.block.gap = "reset"
                reading.block.is_blind |= is_blind
                self._suspect_loss()

    def _new_block(self, queue: Queue, cursor: str = "") -> JournalBlock:
        db = self._to_stored_queue(queue).db or 0
        major = None if queue in self._follower.cursors else LEGACY_BULL_VERSION
        # A replay skips the BullMQ blocks that are dated before their export.
        time_ms = self._writer.now_ms() if major is None else clock.now_ms()
        return JournalBlock(
            prefix=queue.prefix,
            queue=queue.name,
            db=db,
            time_ms=time_ms,
            after=cursor,
            cursor=cursor,
            major=major,
        )

    def _poll(self, masters: Masters, *, had_events: bool) -> bool:
        """Poll for changes that emit no event. Return whether the events must be read next."""
        census = self._census
        if self._server.follows_sentinels and _is_replica(masters):
            raise RefusedError("the server is no longer the master")
        has_changed = census.has_changed(masters, had_events=had_events)
        if self._census.has_new_replication_id:  # record it before that replica is promoted
            self.export_wanted.set()
        if record := self._exported:
            self._exported = None
            self._follow_exported_queues(record)
            self._track_young_queues(masters, record)
        for snapshot in census.scan_new_queues(masters, self._follower.queues):
            self._add_queue(masters, snapshot, is_new=True)
            if snapshot.queue in self._suspect_queues:  # it may have been restored and lost again
                self.export_wanted.set()
            # A restore can recreate a queue whose loss was acknowledged.
            self._suspect_queues |= {snapshot.queue}
            has_changed = True
        for queue in self._follower.queues:
            census.tallies.setdefault(queue, JobCountTracker())
        census.count(masters)
        for queue, counts in census.tallies.items():
            if counts.was_counted_empty and self._follower.cursors.get(queue):
                self._finished.track(self._to_stored_queue(queue))
        self._finished.enforce_limit()
        self._poll_queues(masters, self.keys.poll(masters, has_writes=census.has_writes))
        self._record_evictions()
        unannounced = self._follower.emptied if census.has_writes else set()
        self._follower.schedule_gap_check(
            None if census.has_shrunk else {*self._polled_blocks, *unannounced}
        )
        if has_changed:
            self._recheck_empty_queues(masters)
            if census.was_restored(masters, self._suspect_queues):
                self.restore_seen.set()
        self._send_heartbeat()
        is_counted = any(counts.counted is not None for counts in census.tallies.values())
        return has_changed or is_counted or bool(unannounced) or self._has_work

    def _send_heartbeat(self) -> None:
        """Store a segment periodically while idle, unless reading events is failing."""
        is_due = clock.now_ms() - self._writer.stored_ms >= 1000 * segments.HEARTBEAT_SECONDS
        if is_due and self._failing_since is None:
            for queue in self._follower.skipped.keys() - self._follower.cursors.keys():
                self._record_subscription_gap(queue)
            self._writer.flush()

    def _record_evictions(self) -> None:
        for queue in self._follower.queues if self._census.has_evicted else ():
            block = self._polled_blocks.setdefault(queue, self._new_block(queue))
            block.evicted_after = self._polled_cursors.get(queue, "")
            self.export_wanted.set()
        self._polled_cursors = dict(self._follower.cursors)

    def _recheck_empty_queues(self, masters: Masters) -> None:
        """Recheck empty queues: until its first job, a BullMQ queue looks like a Bull queue."""
        empty = [queue for queue, last_id in self._counters.last_ids.items() if not last_id]
        for queue, last_id in read_id_counters(masters, empty).items():
            with keyspace.using_database(conn := masters.get_connection(queue), queue.db):
                snapshots = queues.snapshot_queues(conn, [queue]) if last_id else []
            for snapshot in snapshots:
                self._counters.last_ids[queue] = snapshot.counter
                if not snapshot.is_bull:
                    self._add_queue(masters, snapshot, is_new=True)

    def _follow_exported_queues(self, record: ExportRecord) -> None:
        exported = {self._to_server_queue(state.name): state for state in record.queues}
        for queue, state in exported.items():
            if state.before.last_event and queue not in self._follower.cursors:
                self._follower.follow(queue, state.before.last_event)
        # Forget deleted queues: some applications create and delete queues all day.
        for queue, cursor in [*self._follower.cursors.items()]:
            counts = self._census.tallies.get(queue)
            if not cursor and queue not in exported and counts and not counts.has_events:
                self._follower.forget(queue)
                self._rereader.forget(queue)
                self._finished.forget(self._to_stored_queue(queue))
                del self._census.tallies[queue]
        self._census.clear_non_queue_cache()

    def _track_young_queues(self, masters: Masters, record: ExportRecord) -> None:
        """Track the queues that an export found first, or each deletion would cause the next."""
        states = filter(self._finished.needs_history, record.queues)
        for state in heapq.nlargest(
            MAX_HISTORY_READS, states, lambda state: state.progress.created_ms
        ):
            queue = self._to_server_queue(state.name)
            if cursor := self._follower.cursors.get(queue):
                conn = masters.get_connection(queue)
                with suppress(RefusedError), keyspace.using_database(conn, queue.db):
                    history = events.read_range(conn, queue, verb="XRANGE", first="-", last=cursor)
                    batch = events.take_batch(history, MAX_REPLAYED_EVENTS)
                    if batch and batch[-1].id == cursor:
                        self._finished.track_history(state, batch)

    def _add_queue(self, masters: Masters, snapshot: QueueSnapshot, *, is_new: bool) -> None:
        queue = snapshot.queue
        if snapshot.is_bull:
            self._follower.subscribe(queue)
            self._counters.last_ids[queue] = snapshot.counter
            self._record_subscription_gap(queue)
            if is_new:
                self.export_wanted.set()
            return
        if self._follower.is_subscribed(queue):  # it was taken for a Bull queue
            self._polled_blocks.pop(queue, None)
            self._rereader.forget(queue)
        if is_new:
            self._follower.follow(queue)
            block = self._new_block(queue)
            self._finished.track(block.name)
            block.major = get_major_version(snapshot)
            self._store_block(block)
            return
        with keyspace.using_database(conn := masters.get_connection(queue), queue.db):
            self._follower.follow(queue, events.read_extent(conn, queue).last)

    def _record_subscription_gap(self, queue: Queue) -> None:
        block = self._new_block(queue)
        block.gap = "unsubscribed"
        block.is_blind = True
        self._store_block(block)


def _is_replica(masters: Masters) -> bool:
    fields = info(masters.entry, "replication")
    return not isinstance(fields, Unavailable) and fields.get("role") == "slave"
