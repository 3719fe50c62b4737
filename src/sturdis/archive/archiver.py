"""Follows a server as a replica, stores its stream, and acknowledges only what is restorable."""

import math
import time
from collections.abc import Callable, Iterator
from concurrent import futures
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import closing, contextmanager, suppress
from threading import Event, Thread

from msgspec import Struct
from msgspec.structs import replace

from sturdis import liveness
from sturdis.address import Address
from sturdis.archive import damage, layout, segments, stream, succession
from sturdis.archive.integrity import ChainWatch
from sturdis.archive.key_count import KeyCount
from sturdis.archive.layout import Chain, Place, SegmentHead, SegmentObject, SnapshotRecord
from sturdis.archive.loss_watch import LossWatch
from sturdis.archive.master_watch import MasterWatch
from sturdis.archive.merging import Merging
from sturdis.archive.notices import (
    Failed,
    Followed,
    Interrupted,
    Notice,
    Position,
    Recovered,
    SnapshotBegun,
    Stored,
    Unguarded,
)
from sturdis.archive.primary import QUIET_SECONDS, FullResync, Primary
from sturdis.archive.segments import SnapshotUpload
from sturdis.archive.shrinkage import Shrinkage
from sturdis.archive.store import ExistsError, Store, is_guarded
from sturdis.archive.stream import NOISE_BYTES, Pending, StreamError
from sturdis.archive.succession import Successor
from sturdis.errors import ArchiveError, SturdisError, TargetError
from sturdis.local import clock
from sturdis.redis import client

EVERY = 1.0
"""Seconds between two segments while there are writes."""

BUSY_BYTES = 32 << 10
"""A segment of this size, about ten jobs, waits half as long."""

SEGMENT_BYTES = 4 << 20
"""A segment of this size is uploaded at once; no more is read during a healthy upload."""

MOST_PENDING = 32 << 20
"""Bytes that are buffered while an upload fails or hangs; beyond that the server buffers them."""

STALLED_SECONDS = 2.0
"""Time after which an upload is taken to hang."""

SLOW_SECONDS = 15.0
"""Lag at which an upload that has not failed yet is reported."""

ACK_SECONDS = 1.0
LOOK_SECONDS = 0.2
"""Timeout of one read of the stream."""

REST_SECONDS = 0.02
"""Pause after a short read, so that a busy server sends batches and not single commands."""

UPLOAD_LOOK_SECONDS = 0.01
"""The read timeout during an upload: a client may be blocked in WAIT."""

RETRY_SECONDS = (1.0, 30.0)
"""First and longest pause of the backoff."""

WATCH_SECONDS = 10.0
"""Seconds between two checks that the chain is complete; one LIST each costs 1.3 $ a month."""

TOLD_FAILURE = 2
"""Failures in a row that are reported: a broken connection is usually back at the next attempt."""

LAST_ATTEMPT_SECONDS = 5.0
"""How long the last upload is retried after a stop."""

LASTING = (
    "archive.foreign",
    "archive.not_ours",
    "archive.refused",
    "archive.other_writer",
    "access.denied",
)
"""Codes of errors that a retry does not fix."""


class Archiver:
    """Keeps one archive up to date until it is stopped.

    Args:
        address: The server.
        store: The destination; no other archiver writes there.
        tell: Called with each notice, from the thread that runs the archiver.
        every: Seconds between two segments while there are writes.
        merging: Merges small segments; None: with the defaults.
        owner: The server's identity, if no other may be archived there.
        known: The chain that this server is known to have written last.
        claimed: The last chain of a server that this one is said to have replaced.
        max_loss: Seconds that the archive may lag. The archiver stops acknowledging in time for
            the server to refuse writes. None: unbounded.
        watch: Seconds between two checks that the chain is complete.
        find_server: Returns the server to follow, if a failover can change it.
        recorded_as: The address to record instead of the server's, such as that of its group.
        quiet: Seconds of silence after which the replication link is checked.
    """

    def __init__(
        self,
        address: Address,
        store: Store,
        tell: Callable[[Notice], None],
        *,
        every: float = EVERY,
        merging: Merging | None = None,
        owner: str = "",
        known: str = "",
        claimed: str = "",
        max_loss: float | None = None,
        watch: float = WATCH_SECONDS,
        find_server: Callable[[], Address] | None = None,
        recorded_as: str = "",
        quiet: float = QUIET_SECONDS,
    ) -> None:
        self.address = address
        self.find_server = find_server
        self.recorded_as = recorded_as
        self.store = store
        self.tell = tell
        self.most_behind = math.inf if max_loss is None else liveness.most_behind(max_loss)
        self.every = min(every, self.most_behind / 2)
        self.owner = owner
        self.merging = merging or Merging(store)
        self.watch = watch
        self.quiet = quiet
        self.known = known
        self.claimed = claimed
        self.ended: Position | None = None
        """The position after the end marker that this archiver gave the last chain."""
        self.stored: Position | None = None
        """The end of the archive while the server is followed; None while it is not."""
        self.wants_snapshot = Event()
        """Set it to start a new chain with a full resync."""
        self.chain_watch: ChainWatch | None = None
        self.losses = LossWatch(store)
        self._told: set[tuple[str, ...]] = set()
        self._failures = 0
        self._failing_since: float | None = None
        self._last_ms = 0

    @property
    def is_healthy(self) -> bool:
        """Whether the server is followed, and no problem with the store or its chain is known."""
        watch = self.chain_watch
        is_intact = watch is not None and watch.is_reachable and self.losses.is_well
        return self.stored is not None and is_intact and self._failures < TOLD_FAILURE

    def run(self, stop: Event) -> None:
        """Follow the server until `stop` is set, and then store what was received.

        Once server and store were both reached, transient errors are retried.

        Raises:
            ArchiveError: `archive.foreign`; `archive.refused`; `archive.other_writer`.
            SturdisError: The server or the store cannot be reached at the start.
        """
        position = self._open_archive()
        pause, is_first = RETRY_SECONDS[0], True
        with (
            ThreadPoolExecutor(2, "archive") as uploads,
            ThreadPoolExecutor(1, "merging") as background,
            self.losses.running(),
        ):
            while not stop.is_set():
                session = _Session(self, position, uploads, background, stop)
                try:
                    if self.find_server is not None:
                        self.address = self.find_server()
                    session.run()
                except SturdisError as error:
                    if (is_first and not session.has_begun) or error.code in LASTING:
                        raise
                    if error.code == "archive.damaged":
                        session.position = position = None
                        self._recreate_marker()
                    if error.code == "archive.damaged" or session.went_silent:
                        self._failures = max(self._failures, TOLD_FAILURE - 1)  # report at once
                    pause = self._report_and_backoff(error, pause)
                finally:
                    self.stored = None
                is_first = is_first and not session.has_begun
                if session.position != position:
                    position, pause = session.position, RETRY_SECONDS[0]
                if self.wants_snapshot.is_set():
                    self.wants_snapshot.clear()
                    position, pause = None, 0.0
                stop.wait(pause)
                pause = min(max(2 * pause, RETRY_SECONDS[0]), RETRY_SECONDS[1])

    def _open_archive(self) -> Position | None:
        """Create or open the archive, and return the position to resume from."""
        chains = segments.begin_archive(self.store, self.owner)
        position = succession.position_at_end(self.store, chains)
        if position is not None and (found := damage.recorded(self.store, chains[-1])):
            self.report_delay(found.what, found.why)
            position = None
        if position is not None:
            self.chain_watch = ChainWatch(self.store, chains[-1], self.watch, self.losses.look)
        places = (chain.last.time_ms for chain in chains if chain.snapshots)
        self._last_ms = max((*places, *(chain.begun_ms for chain in chains)), default=0)
        if not is_guarded(self.store):
            self.tell(Unguarded(str(self.store)))
        return position

    def keep_running(self, stop: Event) -> None:
        """Do the same as `run`, but retry transient errors at the start too.

        Raises:
            SturdisError: One of `LASTING`.
        """
        pause = RETRY_SECONDS[0]
        while not stop.is_set():
            try:
                self.run(stop)
            except SturdisError as error:
                if error.code in LASTING:
                    raise
                pause = self._report_and_backoff(error, pause)
            stop.wait(pause)
            pause = min(2 * pause, RETRY_SECONDS[1])

    def now_ms(self) -> int:
        """Return the time in ms since 1970, strictly increasing even if the clock is set back."""
        self._last_ms = max(self._last_ms + 1, clock.now_ms())
        return self._last_ms

    def _recreate_marker(self) -> None:
        marker = segments.packed_marker(self.owner)
        with suppress(ExistsError, ArchiveError):  # the next attempt reports what is wrong
            self.store.create(layout.MARKER, marker)

    def _report_and_backoff(self, error: SturdisError, pause: float) -> float:
        """Report an error, and return the seconds until the next attempt.

        An unreachable server is retried without backoff: its writes are not archived until we
        reconnect.
        """
        self.trouble(error.what, error.why)
        return RETRY_SECONDS[0] if error.code == "target.unreachable" else pause

    def trouble(self, what: str, why: str) -> None:
        """Count a failure, and report each series of them once."""
        self._failures += 1
        self._failing_since = self._failing_since or time.monotonic()
        if self._failures == TOLD_FAILURE:
            self.tell(Interrupted(what, why))

    def report_delay(self, what: str, why: str) -> None:
        """Report at once that the archive lags, unless that is known already."""
        if self._failures < TOLD_FAILURE:
            self._failures = TOLD_FAILURE - 1
            self.trouble(what, why)

    def well(self, notice: Notice) -> None:
        """Report progress, and the recovery if a failure was reported before."""
        self.tell(notice)
        if self._failures >= TOLD_FAILURE and self._failing_since is not None:
            self.tell(Recovered(time.monotonic() - self._failing_since))
        self._failures, self._failing_since = 0, None

    def report_shrinkage(self, found: Shrinkage | None) -> None:
        """Report each shrinkage once."""
        if found and (name := (found.held_chain, found.position, found.unknown)) not in self._told:
            self._told.add(name)
            server = self.recorded_as or str(self.address.without_login())
            self.tell(found.notice(str(self.store), server))


@contextmanager
def beside(archiver: Archiver) -> Iterator[None]:
    """Run `keep_running` in a thread during the block; a lasting error becomes a notice."""
    stop = Event()

    def run() -> None:
        try:
            archiver.keep_running(stop)
        except SturdisError as error:
            archiver.tell(Failed(error.what, error.why, error.do))

    thread = Thread(target=run, name="archiver")
    thread.start()
    try:
        yield
    finally:
        stop.set()
        thread.join()


class _Upload(Struct):
    """A segment that is being uploaded."""

    name: str
    content: bytes
    after: Position
    """The end of the archive once it is stored."""
    attempt: Future[None]
    since: float
    """When its first write arrived, by `time.monotonic`."""
    retry_at: float = 0.0
    pause: float = RETRY_SECONDS[0]


class _Session:
    """One replication link, and the segments that are cut from it."""

    _keys: KeyCount

    def __init__(
        self,
        archiver: Archiver,
        position: Position | None,
        uploads: ThreadPoolExecutor,
        background: ThreadPoolExecutor,
        stop: Event,
    ) -> None:
        self._archiver = archiver
        self.position = position
        self.has_begun = False
        """Whether server and store were both reached."""
        self.went_silent = False
        self._uploads = uploads
        self._background = background
        """For merges and listings, which no client waits for."""
        self._stop = stop
        self._upload: _Upload | None = None
        self._cut_at = 0.0
        self._pending_since: float | None = None
        """When the first write arrived that is in no segment yet."""
        self._heard_at = self._probed_at = self._checked_at = -math.inf
        self._check: Future[None] | None = None

    def run(self) -> None:
        """Follow until the link ends or `stop` is set, and store all that was received."""
        archiver = self._archiver
        segments.require_readable(archiver.store)  # or the server might fork for nothing
        with Primary(archiver.address, self._stop) as server:
            self.position, is_full_resync = self._synchronize(server)
            self.has_begun = True
            self._watch.require_snapshot()
            server.acknowledge(self.position.offset)
            archiver.known, archiver.stored = self.position.chain, self.position
            archiver.well(
                Followed(server.server, is_full_resync, self.position.time_ms, self.position.chain)
            )
            pending = Pending(self.position.offset, self.position.db)
            sampled = min(LOOK_SECONDS, archiver.every / 4)
            self._keys = KeyCount(archiver.address, server.info.get("run_id"), sampled)
            with closing(self._keys):
                try:
                    self._follow(server, pending)
                except StreamError as error:
                    raise client.not_heard(archiver.address, str(error)) from error
                finally:
                    self._flush(pending)

    def _synchronize(self, server: Primary) -> tuple[Position, bool]:
        """Resume at the end of the archive, or start a chain; return whether it was the latter."""
        known = self.position
        answer = server.follow(known.history, known.offset) if known else server.follow("?", -1)
        if isinstance(answer, FullResync):
            return self._start_chain(server, answer), True
        if known is None:
            raise client.not_heard(self._archiver.address, "it answered PSYNC ? with +CONTINUE")
        if answer.history != known.history and self._archiver.known != known.chain:
            succession.require_silent(self._archiver.store, self._stop)
        return replace(known, history=answer.history), False

    def _start_chain(self, server: Primary, answer: FullResync) -> Position:
        archiver, store = self._archiver, self._archiver.store
        address = archiver.recorded_as or str(archiver.address.without_login())
        histories = (answer.history, *server.histories)
        successor = Successor(address, histories, archiver.known, archiver.claimed, archiver.ended)
        archiver.ended = succession.end_last(store, successor, self._stop)
        self.position = None  # a chain that was ended is not resumed
        others = frozenset(chain.name for chain in segments.chains(store))
        archiver.tell(SnapshotBegun(server.server, server.keys))
        began = archiver.now_ms()
        place = Place(1, answer.offset, began)
        chain = Chain(layout.chain_name(answer.history, began), (place,), ())
        store.create(f"{chain.name}/{layout.BEGUN}", b"")
        self.has_begun = True
        upload = SnapshotUpload(server.snapshot())
        store.upload(chain.snapshot(place), upload)
        record = SnapshotRecord(
            answer.history, answer.offset, began, server.server, server.keys, upload.size,
            upload.sha256, upload.sha256, server.stream_db, address,
        )  # fmt: skip
        succession.require_alone(store, chain, others)
        store.create(chain.record(place), segments.packed_record(record))
        archiver.chain_watch = ChainWatch(store, chain, archiver.watch, archiver.losses.look)
        return Position(
            chain.name, answer.history, 1, answer.offset, record.db, began, upload.sha256
        )

    def _follow(self, server: Primary, pending: Pending) -> None:
        archiver = self._archiver
        acknowledged, acknowledged_at = -1, 0.0
        master = MasterWatch(archiver.address, archiver.find_server)
        ack_seconds = LOOK_SECONDS if archiver.most_behind < math.inf else ACK_SECONDS
        self._heard_at = time.monotonic()
        while not (self._stop.is_set() or master.has_changed() or archiver.wants_snapshot.is_set()):
            is_stalled = time.monotonic() - self._cut_at > STALLED_SECONDS
            room = MOST_PENDING if is_stalled else SEGMENT_BYTES
            if len(pending) < room or not pending.has_data or self._upload is None:
                self._receive(server, pending)  # one command may be larger
            else:
                self._heard_at = time.monotonic()
                if self._upload.retry_at:
                    self._stop.wait(LOOK_SECONDS)
                futures.wait([self._upload.attempt], LOOK_SECONDS)
            if self._pending_since is None and pending.has_data:
                self._pending_since = time.monotonic()
            self._poll_upload()
            if self._is_due(pending):
                self._cut(pending)
            stored = self._stored_offset(pending)
            now = time.monotonic()
            self._poll_check(now)
            is_due = stored != acknowledged or now - acknowledged_at >= ack_seconds
            if is_due and self._lag(now) <= archiver.most_behind:
                server.acknowledge(stored)
                acknowledged, acknowledged_at = stored, now

    def _receive(self, server: Primary, pending: Pending) -> None:
        received = server.receive(LOOK_SECONDS if self._upload is None else UPLOAD_LOOK_SECONDS)
        now = time.monotonic()
        if received:
            self._heard_at = now
            pending.feed(received)
            if len(received) < BUSY_BYTES:
                self._stop.wait(REST_SECONDS)
        elif now - max(self._heard_at, self._probed_at) >= self._archiver.quiet:
            self._probed_at = now
            try:
                server.require_alive(pending.start + len(pending), now - self._heard_at)
            except TargetError:
                self.went_silent = True
                raise

    def _lag(self, now: float) -> float:
        """Return the age in seconds of the oldest write that is not stored."""
        since = self._pending_since if self._upload is None else self._upload.since
        return 0.0 if since is None else now - since

    def _stored_offset(self, pending: Pending) -> int:
        """Return the offset up to which the store lacks no write."""
        if self._upload is None and not pending.has_data:
            return pending.end
        return self._end.offset

    @property
    def _end(self) -> Position:
        if self.position is None:
            raise RuntimeError("the session is not synchronized")
        return self.position

    @property
    def _watch(self) -> ChainWatch:
        if self._archiver.chain_watch is None:
            raise RuntimeError("the session is not synchronized")
        return self._archiver.chain_watch

    def _is_due(self, pending: Pending) -> bool:
        size = pending.end - pending.start
        if self._upload is not None or not (pending.has_data or size >= NOISE_BYTES):
            return False
        due = self._cut_at + self._archiver.every / (2 if size >= BUSY_BYTES else 1)
        return size >= SEGMENT_BYTES or pending.is_awaited or time.monotonic() >= due

    def _cut(self, pending: Pending) -> None:
        """Start the upload of all complete units that were received."""
        at, time_ms = self._end, self._archiver.now_ms()
        end, db = pending.end, pending.db
        self._archiver.losses.note(at.chain, at.offset, end, has_flush=pending.has_flush)
        body = (stream.select(pending.first_db), pending.take())
        head = SegmentHead(
            at.number, at.history, at.offset, end, db, time_ms, at.previous, sum(map(len, body)),
            self._keys.sample(),
        )  # fmt: skip
        content, sha256 = segments.compress_segment(head, body)
        after = Position(at.chain, at.history, at.number + 1, end, db, time_ms, sha256)
        name = f"{at.chain}/{SegmentObject(Place(at.number, at.offset, at.time_ms))}"
        attempt = self._uploads.submit(self._store_segment, name, content)
        self._cut_at = time.monotonic()
        self._upload = _Upload(name, content, after, attempt, self._pending_since or self._cut_at)
        self._pending_since = None

    def _store_segment(self, name: str, content: bytes) -> None:
        """Upload a segment, and meanwhile check that the snapshot it depends on is still there."""
        check = self._uploads.submit(self._watch.require_snapshot)
        try:
            self._archiver.store.create(name, content)
        finally:
            futures.wait([check])
        check.result()

    def _poll_upload(self) -> None:
        """Advance past an upload that has finished, or retry one that failed.

        Raises:
            ArchiveError: `archive.other_writer`, `archive.damaged`.
        """
        upload, now = self._upload, time.monotonic()
        if upload is not None and now - upload.since > SLOW_SECONDS:
            why = f"a write has waited {now - upload.since:.0f} s for its upload"
            self._archiver.report_delay(f"the archive at {self._archiver.store} is slow", why)
        if upload is None or not upload.attempt.done() or now < upload.retry_at:
            return
        if upload.retry_at:
            upload.retry_at = 0.0
            upload.attempt = self._uploads.submit(self._store_segment, upload.name, upload.content)
            return
        try:
            upload.attempt.result()
        except ExistsError as error:
            why = f"{upload.name} already exists with other content"
            raise succession.other_writer(self._archiver.store, why) from error
        except ArchiveError as error:
            if error.code == "archive.damaged":
                raise
            self._archiver.trouble(error.what, error.why)
            upload.retry_at = time.monotonic() + upload.pause
            longest = min(RETRY_SECONDS[1], self._archiver.most_behind)  # writes may be refused
            upload.pause = min(2 * upload.pause, longest)
            return
        at = self._end
        place = Place(at.number, at.offset, at.time_ms)
        self._background.submit(self._archiver.merging.add, at.chain, place, upload.content)
        self._archiver.stored = self.position = upload.after
        self._upload = None
        self._archiver.well(Stored(upload.after))

    def _poll_check(self, now: float) -> None:
        """Start the periodic check of the chain, or take its result.

        Raises:
            ArchiveError: `archive.damaged`.
        """
        if self._check is None and now - self._checked_at >= self._archiver.watch:
            self._checked_at = now
            self._check = self._background.submit(self._watch.check, self._end.number)
        elif self._check is not None and self._check.done():
            check, self._check = self._check, None
            check.result()
        for found in self._archiver.losses.found:
            self._archiver.report_shrinkage(found)

    def _flush(self, pending: Pending) -> None:
        """Store what was received before the link ended: the server may be gone.

        A last segment without writes records that there were none until now, unless the link was
        silent.

        Raises:
            ArchiveError: `archive.store`, when stopped while the store is unreachable.
        """
        deadline = time.monotonic() + LAST_ATTEMPT_SECONDS
        idle_ms = self._archiver.now_ms() - self._end.time_ms
        is_idle = idle_ms > self._archiver.every * 1000 and not self.went_silent
        while self._upload is not None or pending.has_data or is_idle:
            if self._upload is None:
                is_idle = False
                self._cut(pending)
            elif not self._upload.attempt.done():
                futures.wait([self._upload.attempt], LOOK_SECONDS)
            elif self._upload.retry_at:
                self._stop.wait(LOOK_SECONDS)
            self._poll_upload()
            if not self._stop.is_set():
                deadline = time.monotonic() + LAST_ATTEMPT_SECONDS
            elif time.monotonic() > deadline and self._upload is not None:
                raise _not_stored(self._archiver.store, self._upload, pending)


def _not_stored(store: Store, upload: _Upload, pending: Pending) -> ArchiveError:
    size = pending.end - upload.after.offset + len(upload.content)
    return ArchiveError(
        "archive.store",
        f"the last {size} bytes are not in the archive",
        why=f"{store} did not take them within {LAST_ATTEMPT_SECONDS:.0f} s",
        do="keep the server until `sturdis archive run` has caught up",
    )
