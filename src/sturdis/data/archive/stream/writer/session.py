"""Upload the segments received over a single replication connection.

A segment is a piece of the replication stream that ends after a complete unit: a command, or a
transaction. A chain is a full resync with the segments after it.
"""

import math
import time
from concurrent import futures
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import closing
from functools import partial
from threading import Event

from msgspec import UNSET, Struct

from sturdis.access import deadline
from sturdis.access.local import clock
from sturdis.access.redis import connection_errors
from sturdis.data.archive.layout import (
    SegmentObject,
    StreamPosition,
    StreamSegmentHeader,
)
from sturdis.data.archive.notices import InSync, ResumePosition, SegmentStored
from sturdis.data.archive.process.downtime import Downtime
from sturdis.data.archive.process.lease import other_writer_error
from sturdis.data.archive.records import segments
from sturdis.data.archive.stores.store import ExistsError, Store
from sturdis.data.archive.stream import wire
from sturdis.data.archive.stream.key_count import KeyCountSampler
from sturdis.data.archive.stream.parsing import StreamError
from sturdis.data.archive.stream.primary import ReplicationConnection
from sturdis.data.archive.stream.wire import MAX_NON_WRITE_BYTES, ReplicationBuffer
from sturdis.data.archive.stream.writer import link_guard, replicas
from sturdis.data.archive.stream.writer.archiver_state import ArchiverState
from sturdis.data.archive.stream.writer.handshake import ReplicationHandshake
from sturdis.data.archive.stream.writer.integrity import ChainMonitor
from sturdis.data.archive.stream.writer.link_guard import LinkGuard
from sturdis.data.archive.stream.writer.master_watch import MasterChangeDetector
from sturdis.data.archive.stream.writer.stamps import ObjectTimestamp
from sturdis.errors import ArchiveError, TargetError
from sturdis.model import replies
from sturdis.model.running_command import suggest_archive
from sturdis.text.logs import Logger

logger = Logger(__name__)

BUSY_THRESHOLD_BYTES = 32 << 10
"""Pending segment size (about ten jobs) at which the upload interval is halved."""

SEGMENT_BYTES = 4 << 20
"""Size at which a segment is uploaded immediately.

Reading also pauses at this size while an upload is progressing normally."""

MAX_PENDING_BYTES = 32 << 20
"""Maximum bytes to buffer while uploads fail or hang. We then disconnect, or the server would
have to buffer the rest."""

STALLED_SECONDS = 2.0
"""Seconds after which an upload is considered stalled."""

SLOW_UPLOAD_SECONDS = 15.0
"""An upload is reported as slow once it lags this far behind the upload interval."""

ACK_SECONDS = 1.0
READ_TIMEOUT_SECONDS = 0.2
"""Read timeout for the replication stream."""

READ_PAUSE_SECONDS = 0.02
"""Delay after a short read, so that commands from a busy server arrive in batches."""

UPLOAD_POLL_SECONDS = 0.01
"""Read timeout during an upload. Kept short because a client may be blocked in WAIT."""

RETRY_SECONDS = (1.0, 30.0)
"""Initial and maximum delay between retries."""

MAX_UPLOAD_RETRY_SECONDS = 4.0

FLUSH_TIMEOUT_SECONDS = 5.0
"""How long to retry the final upload during shutdown."""


class _Upload(Struct):
    """A segment that is being uploaded."""

    name: str
    content: bytes
    after: ResumePosition
    """The position that the backup will have reached once this segment is stored."""
    attempt: Future[None]
    stamp: ObjectTimestamp
    since: float
    """Monotonic time at which the segment's first write arrived."""
    has_writes: bool
    retry_at: float = 0.0
    pause: float = RETRY_SECONDS[0]


class ReplicationSession(ReplicationHandshake):
    """A replication connection whose stream is split into segments and uploaded."""

    _keys: KeyCountSampler
    _guard: LinkGuard

    def __init__(
        self,
        archiver: ArchiverState,
        position: ResumePosition | None,
        uploads: ThreadPoolExecutor,
        background: ThreadPoolExecutor,
        stop: Event,
    ) -> None:
        super().__init__(archiver, position, stop)
        self.went_silent = False
        self.is_postponed = False
        """Whether the session ended because it is too early for another full resync."""
        self._awaited: tuple[int, float] | None = None
        """The offset that the server has asked us to acknowledge, and when it asked."""
        self.is_overtaken = False
        """Whether another backup process has already written our next segment."""
        self._uploads = uploads
        self._background = background
        """Executor for merges and listings, which never block clients."""
        self._upload: _Upload | None = None
        self._last_segment_at = 0.0
        self._pending_since: float | None = None
        """Arrival time of the oldest write that is not yet part of a segment."""
        self._last_received_at = self._probed_at = self._checked_at = -math.inf
        self._check: Future[None] | None = None

    def run(self) -> None:
        """Replicate until disconnected or stopped, then upload any remaining data."""
        archiver = self._archiver
        segments.require_readable(archiver.store)  # check first, to avoid a needless fork
        with ReplicationConnection(archiver.address, self._stop) as server:
            self._record_contact(server)
            # With --max-loss, the server refuses all writes until the backup attaches. So unless
            # it can evict keys, attaching is never worse than waiting.
            is_bounded = archiver.most_behind < math.inf
            if not (is_bounded and server.info.get("maxmemory_policy") == "noeviction"):
                server.require_backlog_headroom()
            # A previous backup process that is still running is normally connected to this server.
            # If it replicates from another server, `succession` waits to detect it.
            if archiver.lease.claim() and replies.find_archivers(server.info):
                archiver.lease.wait_for_conflict(self._stop)
            archiver.lease.raise_if_lost()
            if link_guard.is_shutting_down(server.info):
                self.has_begun = True  # a restart is no reason to give up at startup
                raise connection_errors.connection_lost_error(
                    archiver.address, link_guard.SHUTDOWN_REASON
                )
            if self._expects_full_resync(server) and not self._prepare_full_resync(server):
                self.is_postponed = True
                return
            sample_interval = min(READ_TIMEOUT_SECONDS, archiver.every / 4)
            self._keys = KeyCountSampler(
                archiver.address, server.info.get("run_id"), sample_interval
            )
            self._guard = LinkGuard(server, self._keys.read_info, tracks_lag=is_bounded)
            with closing(self._keys), self._guard.running():
                try:
                    self._replicate(server)
                finally:
                    self.has_begun |= link_guard.is_shutting_down(self._guard.info)

    def _record_contact(self, server: ReplicationConnection) -> None:
        if downtime := self._archiver.downtime:
            is_paused = link_guard.is_shutting_down(server.info)
            record = downtime.record_pause if is_paused else downtime.record_answer
            record(self._get_master_run_id(server), time.monotonic())

    def _replicate(self, server: ReplicationConnection) -> None:
        archiver = self._archiver
        self.position, is_full_resync = self._synchronize(server)
        self.has_begun = True
        archiver.downtime = None
        self._chain_watch.require_snapshot()
        archiver.warn_of_stale_snapshot(was_written=server.has_saved_snapshot)
        archiver.publish_schedule(self.position.chain)
        self._acknowledge(server, self.position.offset)
        archiver.known, archiver.stored = self.position.chain, self.position
        run_id = self._get_master_run_id(server)
        archiver.report_progress(
            InSync(
                server=server.server,
                anew=is_full_resync,
                time_ms=self.position.time_ms,
                chain=self.position.chain,
                process=run_id,
            )
        )
        pending = ReplicationBuffer(self.position.offset, self.position.db)
        try:
            self._follow(server, pending)
        except StreamError as error:
            raise connection_errors.unresponsive_error(archiver.address, str(error)) from error
        finally:
            is_complete = self._has_followed_to_end(pending)
            archiver.downtime = Downtime(run_id, time.monotonic()) if is_complete else None
            # The last upload can take any time, unless we are stopping. In that case, the link
            # tells the next backup process to wait for this one.
            if not self._stop.is_set():
                server.disconnect("the backup stopped reading")
            if not archiver.lease.is_lost:
                self._flush(pending)

    def _has_followed_to_end(self, pending: ReplicationBuffer) -> bool:
        """Return whether the backup was keeping up with the server when the link closed."""
        has_read_all = self._guard.has_kept_up(pending.start + len(pending))
        lag_seconds = self._get_lag_seconds(time.monotonic())
        is_uploading = lag_seconds < self._archiver.every + STALLED_SECONDS
        return has_read_all and is_uploading and not self.went_silent

    def _follow(self, server: ReplicationConnection, pending: ReplicationBuffer) -> None:
        archiver = self._archiver
        acknowledged = -1
        acknowledged_at = 0.0
        master = MasterChangeDetector(archiver.address, archiver.find_server)
        ack_seconds = READ_TIMEOUT_SECONDS if archiver.most_behind < math.inf else ACK_SECONDS
        self._last_received_at = time.monotonic()
        while not (self._stop.is_set() or master.has_changed() or archiver.wants_snapshot.is_set()):
            archiver.lease.raise_if_lost()
            if archiver.source and archiver.source.is_outdated(self._guard.info):
                return
            # If writes outpace the uploads, they wait in the server's buffer before they arrive.
            unread_since = self._guard.get_unread_since(pending.start + len(pending))
            is_stalled = time.monotonic() - self._last_segment_at > STALLED_SECONDS
            buffer_limit = MAX_PENDING_BYTES if is_stalled else SEGMENT_BYTES
            if len(pending) < buffer_limit or not pending.has_data or self._upload is None:
                self._receive(server, pending)  # one command may be larger
            elif is_stalled and self._is_failing(self._upload):
                return
            else:
                self._last_received_at = time.monotonic()
                if self._upload.retry_at:
                    self._stop.wait(READ_TIMEOUT_SECONDS)
                futures.wait([self._upload.attempt], READ_TIMEOUT_SECONDS)
            if self._pending_since is None and pending.has_data:
                self._pending_since = min(time.monotonic(), unread_since)
            self._poll_upload()
            if self._is_due(pending):
                self._start_upload(pending)
            self._publish_buffer_state(pending)
            stored_offset = self._get_stored_offset(pending)
            now = time.monotonic()
            self._poll_check(now)
            is_due = stored_offset != acknowledged or now - acknowledged_at >= ack_seconds
            if is_due and self._get_lag_seconds(now) <= archiver.most_behind:
                self._acknowledge(server, stored_offset)
                acknowledged = stored_offset
                acknowledged_at = now
            if self._may_delay_shutdown(stored_offset, now):
                return
        if self._stop.is_set():
            self._receive_remaining(server, pending)

    def _publish_buffer_state(self, pending: ReplicationBuffer) -> None:
        if pending.has_data or (self._upload and self._upload.has_writes):
            self._archiver.has_buffered_writes.set()
        else:
            self._archiver.has_buffered_writes.clear()

    def _is_failing(self, upload: _Upload) -> bool:
        is_hanging = time.monotonic() - self._last_segment_at > SLOW_UPLOAD_SECONDS
        return is_hanging or bool(upload.retry_at)

    def _acknowledge(self, server: ReplicationConnection, offset: int) -> None:
        # FAILOVER promotes the first replica at exactly the master's offset, and would hang on us.
        # One more byte rules us out, and is too little to acknowledge another write.
        may_fail_over = replicas.has_other_replicas(self._guard.info) and not self._guard.is_blind
        server.acknowledge(offset + may_fail_over)

    def _may_delay_shutdown(self, stored_offset: int, now: float) -> bool:
        """Return whether the server is kept waiting, and the guard cannot find out why."""
        if self._awaited is None:
            return False
        offset, requested_at = self._awaited
        if stored_offset >= offset:
            self._awaited = None
            return False
        return self._guard.is_blind and now - requested_at > STALLED_SECONDS

    def _receive_remaining(self, server: ReplicationConnection, pending: ReplicationBuffer) -> None:
        """Read the writes that arrived before the stop signal."""
        end = time.monotonic() + READ_TIMEOUT_SECONDS
        while time.monotonic() < end and (received := server.receive(UPLOAD_POLL_SECONDS)):
            pending.feed(received)

    def _receive(self, server: ReplicationConnection, pending: ReplicationBuffer) -> None:
        received = server.receive(
            READ_TIMEOUT_SECONDS if self._upload is None else UPLOAD_POLL_SECONDS
        )
        now = time.monotonic()
        pending.feed(received)
        self._guard.note_read(is_ack_requested=bool(received) and pending.is_awaited)
        if received:
            self._last_received_at = now
            if pending.is_awaited:
                self._awaited = self._awaited or (pending.end, now)
            if len(received) < BUSY_THRESHOLD_BYTES:
                self._stop.wait(READ_PAUSE_SECONDS)
        elif now - max(self._last_received_at, self._probed_at) >= self._archiver.quiet:
            self._probed_at = now
            try:
                server.require_alive(pending.start + len(pending), now - self._last_received_at)
            except TargetError:
                self.went_silent = True
                raise

    def _get_lag_seconds(self, now: float) -> float:
        """Return the age in seconds of the oldest write that is not stored."""
        since = self._pending_since if self._upload is None else self._upload.since
        return 0.0 if since is None else now - since

    def _get_stored_offset(self, pending: ReplicationBuffer) -> int:
        """Return the offset up to which all writes have been backed up."""
        if self._upload is None and not pending.has_data:
            return pending.end
        return self._end_position.offset

    @property
    def _end_position(self) -> ResumePosition:
        if self.position is None:
            raise RuntimeError("the session is not synchronized")
        return self.position

    @property
    def _chain_watch(self) -> ChainMonitor:
        if self._archiver.chain_watch is None:
            raise RuntimeError("the session is not synchronized")
        return self._archiver.chain_watch

    def _is_due(self, pending: ReplicationBuffer) -> bool:
        size = pending.end - pending.start
        if self._upload is not None or not (pending.has_data or size >= MAX_NON_WRITE_BYTES):
            return False
        due_at = self._last_segment_at + self._archiver.every / (
            2 if size >= BUSY_THRESHOLD_BYTES else 1
        )
        return size >= SEGMENT_BYTES or pending.is_awaited or time.monotonic() >= due_at

    def _start_upload(self, pending: ReplicationBuffer) -> None:
        """Start uploading all complete commands and transactions received so far."""
        start = self._end_position
        stamp = self._archiver.stamps.next()
        end = pending.end
        db = pending.db
        has_writes = pending.has_data
        time_ms = stamp.time_ms
        body = (wire.encode_select(pending.first_db), pending.pop_complete())
        head = StreamSegmentHeader(
            number=start.number,
            history=start.history,
            start=start.offset,
            end=end,
            db=db,
            time_ms=time_ms,
            previous=start.previous,
            size=sum(map(len, body)),
            keys=self._keys.sample(),
            clock_ms=stamp.clock_ms if stamp.is_ahead else UNSET,
        )
        content, sha256 = segments.compress_segment(head, body)
        next_position = ResumePosition(
            chain=start.chain,
            history=start.history,
            number=start.number + 1,
            offset=end,
            db=db,
            time_ms=time_ms,
            previous=sha256,
        )
        name = (
            f"{start.chain}/"
            f"{SegmentObject(StreamPosition(start.number, start.offset, start.time_ms))}"
        )
        attempt = self._uploads.submit(self._store_segment, name, content, stamp)
        self._last_segment_at = time.monotonic()
        since = self._pending_since or self._last_segment_at
        self._upload = _Upload(
            name=name,
            content=content,
            after=next_position,
            attempt=attempt,
            stamp=stamp,
            since=since,
            has_writes=has_writes,
        )
        self._pending_since = None

    def _store_segment(self, name: str, content: bytes, stamp: ObjectTimestamp) -> None:
        attempt = partial(self._try_store_segment, name, content, stamp)
        deadline.call_with_last_attempt(attempt, self._stop, ExistsError)

    def _try_store_segment(self, name: str, content: bytes, stamp: ObjectTimestamp) -> None:
        """Upload a segment while checking that its base snapshot still exists."""
        check = deadline.start_call(self._chain_watch.require_snapshot)
        try:
            self._archiver.stamps.record(self._archiver.store, stamp)
            self._archiver.segment_cache.create(name, content)
        finally:
            futures.wait([check])
        check.result()

    def _poll_upload(self) -> None:
        """Advance past an upload that has finished, or retry one that failed.

        Raises:
            ArchiveError: `archive.other_writer`, `archive.damaged`.
        """
        upload = self._upload
        now = time.monotonic()
        if upload is not None and now - upload.since > SLOW_UPLOAD_SECONDS + self._archiver.every:
            why = f"a write has waited {now - upload.since:.0f}s for its upload"
            self._archiver.report_delay(
                f"the backup at {self._archiver.store} is slow", why, "archive.behind"
            )
        if upload is None or not upload.attempt.done() or now < upload.retry_at:
            return
        if upload.retry_at:
            upload.retry_at = 0.0
            upload.attempt = self._uploads.submit(
                self._store_segment, upload.name, upload.content, upload.stamp
            )
            return
        try:
            upload.attempt.result()
        except ExistsError as error:
            self.is_overtaken = True
            why = f"{upload.name} already exists with different content"
            raise other_writer_error(self._archiver.store, why) from error
        except ArchiveError as error:
            if error.code == "archive.damaged":
                raise
            self._archiver.record_failure(error.what, error.why, error.code)
            logger.debug("retrying %s in %.0fs after %s", upload.name, upload.pause, error)
            upload.retry_at = time.monotonic() + upload.pause
            max_pause = min(MAX_UPLOAD_RETRY_SECONDS, self._archiver.most_behind)
            upload.pause = min(2 * upload.pause, max_pause)
            return
        position = self._end_position
        start = StreamPosition(position.number, position.offset, position.time_ms)
        self._background.submit(self._archiver.merging.add, position.chain, start, upload.content)
        self._archiver.indexer.add(position.chain, upload.content)
        self._archiver.stored = self.position = upload.after
        self._upload = None
        self._archiver.report_progress(SegmentStored(upload.after))

    def _poll_check(self, now: float) -> None:
        """Start the periodic integrity check of the backup chain, or collect its result.

        Raises:
            ArchiveError: `archive.damaged`.
        """
        if self._check is None and now - self._checked_at >= self._archiver.watch:
            self._checked_at = now
            self._check = self._background.submit(
                self._chain_watch.check, self._end_position.number
            )
        elif self._check is not None and self._check.done():
            check = self._check
            self._check = None
            check.result()
        for shrinkage in self._archiver.losses.found:
            self._archiver.report_data_loss(shrinkage)

    def _flush(self, pending: ReplicationBuffer) -> None:
        """Upload the remaining data after a disconnect, since the server may be gone.

        A final empty segment records that the server was idle up to this point, unless it had
        stopped responding.

        Raises:
            ArchiveError: `archive.store`, when stopped while the store is unreachable.
        """
        give_up_at = time.monotonic() + FLUSH_TIMEOUT_SECONDS
        idle_ms = self._archiver.now_ms() - self._end_position.time_ms
        can_be_polled = bool(self._guard.info)
        has_kept_up = self._guard.has_kept_up(pending.start + len(pending))
        is_silent = self.went_silent or (can_be_polled and not has_kept_up)
        is_idle = idle_ms > self._archiver.every * 1000 and not is_silent
        while self._upload is not None or pending.has_data or is_idle:
            if self._upload is None:
                is_idle = False
                self._start_upload(pending)
            elif not self._upload.attempt.done():
                futures.wait([self._upload.attempt], READ_TIMEOUT_SECONDS)
            elif self._upload.retry_at:
                clock.sleep(READ_TIMEOUT_SECONDS)
                if self._stop.is_set():  # there is no time left for the backoff
                    self._upload.retry_at = time.monotonic()
            self._poll_upload()
            self._publish_buffer_state(pending)
            if not self._stop.is_set():
                give_up_at = time.monotonic() + FLUSH_TIMEOUT_SECONDS
            elif time.monotonic() > give_up_at and self._upload is not None:
                raise _flush_timeout_error(self._archiver.store, self._upload, pending)


def _flush_timeout_error(store: Store, upload: _Upload, pending: ReplicationBuffer) -> ArchiveError:
    size = pending.end - upload.after.offset + len(upload.content)
    return ArchiveError(
        "archive.store",
        f"the last {size} bytes were not backed up",
        why=f"{store} did not accept them within {FLUSH_TIMEOUT_SECONDS:.0f}s",
        do=f"keep the server running until `{suggest_archive('run', with_server=True)}` has "
        "caught up",
    )
