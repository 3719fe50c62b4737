"""Follows a server as a replica does, and stores what it says; acknowledges what is stored."""

import math
import time
from collections.abc import Callable, Iterator
from concurrent import futures
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import contextmanager, suppress
from threading import Event, Thread

from msgspec import Struct
from msgspec.structs import replace

from sturdis import liveness
from sturdis.address import Address
from sturdis.archive import layout, segments, stream, succession
from sturdis.archive.layout import Chain, Place, SegmentHead, SegmentObject, SnapshotRecord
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
from sturdis.archive.primary import Anew, Primary
from sturdis.archive.segments import SnapshotUpload
from sturdis.archive.store import ExistsError, Store, is_guarded
from sturdis.archive.stream import Pending, StreamError
from sturdis.archive.succession import Successor
from sturdis.errors import ArchiveError, SturdisError
from sturdis.redis import client

EVERY = 1.0
"""Seconds between two segments while something is written. S3 takes about 5 $ for a million of
them, so a server that always writes costs 13 $ a month, or twice that if it is busy."""

BUSY_BYTES = 32 << 10
"""A segment of this size waits half as long: that is what some ten jobs write."""

SEGMENT_BYTES = 8 << 20
"""A segment of this size does not wait."""

MOST_PENDING = 32 << 20
"""So many bytes are held while the store is out of reach; then the server holds them."""

ACK_SECONDS = 1.0
LOOK_SECONDS = 0.2
"""How long to wait for bytes before looking whether there is something else to do."""

REST_SECONDS = 0.02
"""How long to let bytes gather once some came: a busy server would wake us for each command, and
pay for that."""

UPLOAD_LOOK_SECONDS = 0.01
"""The same while a segment is on its way: a client may wait until it is stored."""

RETRY_SECONDS = (1.0, 30.0)
"""Pause before the second attempt at something, and the longest."""

WATCH_SECONDS = 600.0
"""How often to see that the archive is still whole: an expiry rule of the bucket removes first what
all that follows needs. To list a month of segments costs about 1 $ a month."""

TOLD_FAILURE = 2

LAST_ATTEMPT_SECONDS = 5.0
"""How long to go on trying to store the rest when asked to stop."""


class Archiver:
    """Keeps one archive up to date until it is told to stop.

    Args:
        address: The server.
        store: Where to; no other archiver writes there.
        tell: Called with what happens, from the thread that runs.
        every: Seconds between two segments while something is written.
        merging: Merges them later; None: as usual.
        owner: What the server is known by, if no other may archive there.
        known: The chain that this server is known to have written last, if it is.
        claimed: The chain behind which it is said to belong: it has replaced that one's server.
        max_loss: Seconds that the archive may be behind; it is silent in time for the server to
            refuse writes. None: any.
        watch: Seconds between two looks whether the archive is whole.
        find_server: Returns the present master, if that can change by a failover.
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
    ) -> None:
        self.address = address
        self.find_server = find_server
        self.store = store
        self.tell = tell
        self.most_behind = math.inf if max_loss is None else liveness.most_behind(max_loss)
        self.every = min(every, self.most_behind / 2)
        self.owner = owner
        self.merging = merging or Merging(store)
        self.watch = watch
        self.known = known
        self.claimed = claimed
        self.ended: Position | None = None
        """Behind the end that it gave to the last chain."""
        self._failures = 0
        """How often something failed since it last went well."""
        self._troubled_since: float | None = None
        self._last_ms = 0

    def run(self, stop: Event) -> None:
        """Follow until `stop` is set; then the rest is stored.

        Whatever is out of reach is tried again, but for the first connection and look.

        Raises:
            ArchiveError: `archive.foreign`; `archive.refused`; `archive.other_writer`.
            SturdisError: The server or the store cannot be reached at the beginning.
        """
        chains = segments.begin_archive(self.store, self.owner)
        position = succession.position_at_end(self.store, chains)
        places = (chain.last.time_ms for chain in chains if chain.snapshots)
        self._last_ms = max((*places, *(chain.begun_ms for chain in chains)), default=0)
        if not is_guarded(self.store):
            self.tell(Unguarded(str(self.store)))
        pause, is_first = RETRY_SECONDS[0], True
        with (
            ThreadPoolExecutor(1, "archive") as uploads,
            ThreadPoolExecutor(1, "merging") as merges,
        ):
            while not stop.is_set():
                following = _Following(self, position, uploads, merges, stop)
                try:
                    if self.find_server is not None and not is_first:
                        self.address = self.find_server()
                    following.run()
                except SturdisError as error:
                    if (is_first and not following.has_begun) or error.code in LASTING:
                        raise
                    if error.code == "archive.damaged":
                        following.position = position = None
                        self._begin_again()
                    pause = self._met(error, pause)
                is_first = is_first and not following.has_begun
                if following.position != position:
                    position, pause = following.position, RETRY_SECONDS[0]
                stop.wait(pause)
                pause = min(2 * pause, RETRY_SECONDS[1])

    def keep_running(self, stop: Event) -> None:
        """Do the same; what is out of reach is tried again, also at the beginning.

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
                pause = self._met(error, pause)
            stop.wait(pause)
            pause = min(2 * pause, RETRY_SECONDS[1])

    def now_ms(self) -> int:
        """Return the time in ms since 1970; later than the last, even if the clock was put back."""
        self._last_ms = max(self._last_ms + 1, time.time_ns() // 1_000_000)
        return self._last_ms

    def _begin_again(self) -> None:
        """Prepare for a new snapshot where what was stored is gone, and tell of that at once."""
        self._failures = TOLD_FAILURE - 1
        marker = segments.packed_marker(self.owner)
        with suppress(ExistsError, ArchiveError):  # the next attempt says what is wrong
            self.store.create(layout.MARKER, marker)

    def _met(self, error: SturdisError, pause: float) -> float:
        """Tell of an error, and return how long to wait before the next attempt.

        To ask for a server costs nothing, and what it writes when it is back is at risk until then.
        """
        self.trouble(error.what, error.why)
        return RETRY_SECONDS[0] if error.code == "target.unreachable" else pause

    def trouble(self, what: str, why: str) -> None:
        """Tell once of each time that the archive falls behind, when it has failed twice.

        A connection that breaks is most often back at the next attempt.
        """
        self._failures += 1
        self._troubled_since = self._troubled_since or time.monotonic()
        if self._failures == TOLD_FAILURE:
            self.tell(Interrupted(what, why))

    def well(self, notice: Notice) -> None:
        """Tell that something is stored, and whether that ends a trouble."""
        self.tell(notice)
        if self._failures >= TOLD_FAILURE and self._troubled_since is not None:
            self.tell(Recovered(time.monotonic() - self._troubled_since))
        self._failures, self._troubled_since = 0, None


@contextmanager
def beside(archiver: Archiver) -> Iterator[None]:
    """Run an archiver in a thread until the block ends; it then stores what came until then.

    What is out of reach is tried again, also at the beginning.
    """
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


LASTING = (
    "archive.foreign",
    "archive.not_ours",
    "archive.refused",
    "archive.other_writer",
    "access.denied",
)
"""Errors that do not pass by themselves."""


class _Upload(Struct):
    """A segment on its way to the store."""

    name: str
    content: bytes
    behind: Position
    """Up to where all is stored when it is."""
    attempt: Future[None]
    since: float
    """When the first of it was written, on the clock of `time.monotonic`."""
    retry_at: float = 0.0
    pause: float = RETRY_SECONDS[0]


class _Following:
    """One connection to the server, and the segments that come of it."""

    def __init__(
        self,
        archiver: Archiver,
        position: Position | None,
        uploads: ThreadPoolExecutor,
        merges: ThreadPoolExecutor,
        stop: Event,
    ) -> None:
        self._archiver = archiver
        self.position = position
        self.has_begun = False
        """Whether server and store were both reached."""
        self._uploads = uploads
        self._merges = merges
        """Another thread, since nobody waits for a merged segment."""
        self._stop = stop
        self._upload: _Upload | None = None
        self._began = 0.0
        """When the last segment was cut off."""
        self._since: float | None = None
        """When the first came that waits for the next one; None: nothing does."""
        self._watched = time.monotonic()
        """When the archive was last looked at."""
        self._watch: Future[None] | None = None
        """The look that is under way."""

    def run(self) -> None:
        """Follow until the connection ends, or `stop` is set; store all that came."""
        segments.require_readable(self._archiver.store)  # the server may have to fork for nothing
        with Primary(self._archiver.address, self._stop) as server:
            self.position, is_anew = self._joined(server)
            self.has_begun = True
            server.acknowledge(self.position.offset)
            self._archiver.known = self.position.chain
            self._archiver.well(
                Followed(server.server, is_anew, self.position.time_ms, self.position.chain)
            )
            pending = Pending(self.position.offset, self.position.db)
            try:
                self._follow(server, pending)
            except StreamError as error:
                raise client.not_heard(self._archiver.address, str(error)) from error
            finally:
                self._store_rest(pending)

    def _joined(self, server: Primary) -> tuple[Position, bool]:
        """Go on where the archive ends, or begin a chain with a snapshot."""
        known = self.position
        answer = server.follow(known.history, known.offset) if known else server.follow("?", -1)
        if known and not isinstance(answer, Anew):
            if answer.history != known.history and self._archiver.known != known.chain:
                succession.require_silent(self._archiver.store, self._stop)
            return replace(known, history=answer.history), False
        if not isinstance(answer, Anew):
            raise client.not_heard(self._archiver.address, "it continues what was not begun")
        return self._snapshot(server, answer), True

    def _snapshot(self, server: Primary, answer: Anew) -> Position:
        store, address = self._archiver.store, str(self._archiver.address.without_login())
        histories = (answer.history, *server.histories)
        archiver = self._archiver
        successor = Successor(address, histories, archiver.known, archiver.claimed, archiver.ended)
        archiver.ended = self.position = succession.end_last(store, successor, self._stop)
        others = frozenset(chain.name for chain in segments.chains(store))
        self._archiver.tell(SnapshotBegun(server.server, server.keys))
        began = self._archiver.now_ms()
        chain = Chain(layout.chain_name(answer.history, began), (), ())
        store.create(f"{chain.name}/{layout.BEGUN}", b"")
        self.has_begun = True
        place = Place(1, answer.offset, began)
        upload = SnapshotUpload(server.snapshot())
        store.upload(chain.snapshot(place), upload)
        record = SnapshotRecord(
            answer.history, answer.offset, began, server.server, server.keys, upload.size,
            upload.sha256, upload.sha256, address=address,
        )  # fmt: skip
        succession.require_alone(store, chain, others)
        store.create(chain.record(place), segments.packed_record(record))
        return Position(chain.name, answer.history, 1, answer.offset, 0, began, upload.sha256)

    def _follow(self, server: Primary, pending: Pending) -> None:
        acknowledged, told = -1, 0.0
        master = MasterWatch(self._archiver.address, self._archiver.find_server)
        is_bounded = self._archiver.most_behind < math.inf
        ack_seconds = LOOK_SECONDS if is_bounded else ACK_SECONDS
        while not self._stop.is_set() and not master.has_changed():
            if len(pending) < MOST_PENDING or not pending.has_data:  # one command may be larger
                wait = LOOK_SECONDS if self._upload is None else UPLOAD_LOOK_SECONDS
                if received := server.receive(wait):
                    pending.feed(received)
                    self._stop.wait(REST_SECONDS)
            elif self._upload is not None:
                futures.wait([self._upload.attempt], LOOK_SECONDS)
            if self._since is None and pending.has_data:
                self._since = time.monotonic()
            self._look_at_upload()
            if self._is_due(pending):
                self._cut(pending)
            stored = self._stored(pending)
            now = time.monotonic()
            self._require_whole(now)
            is_due = stored != acknowledged or now - told >= ack_seconds
            if is_due and self._behind(now) <= self._archiver.most_behind:
                server.acknowledge(stored)
                acknowledged, told = stored, now

    def _behind(self, now: float) -> float:
        """Return for how many seconds something has been waiting to be stored."""
        since = self._since if self._upload is None else self._upload.since
        return 0.0 if since is None else now - since

    def _stored(self, pending: Pending) -> int:
        """Return the offset up to which nothing is missing in the store."""
        if self._upload is None and not pending.has_data:
            return pending.end
        return self._at.offset

    @property
    def _at(self) -> Position:
        if self.position is None:
            raise RuntimeError("nothing is followed yet")
        return self.position

    def _is_due(self, pending: Pending) -> bool:
        if self._upload is not None or not pending.has_data:
            return False
        size = pending.end - pending.start
        due = self._began + self._archiver.every / (2 if size >= BUSY_BYTES else 1)
        return size >= SEGMENT_BYTES or pending.is_awaited or time.monotonic() >= due

    def _cut(self, pending: Pending) -> None:
        """Send all whole units that came to the store."""
        at = self._at
        place = Place(at.number, at.offset, at.time_ms)
        end, db = pending.end, pending.db
        body = stream.select(pending.first_db) + pending.take()
        head = SegmentHead(
            at.number, at.history, at.offset, end, db, self._archiver.now_ms(), at.previous,
            len(body),
        )  # fmt: skip
        content, sha256 = segments.packed_segment(head, body)
        behind = Position(
            at.chain, at.history, at.number + 1, head.end, head.db, head.time_ms, sha256
        )
        name = f"{at.chain}/{SegmentObject(place)}"
        attempt = self._uploads.submit(self._archiver.store.create, name, content)
        self._began = time.monotonic()
        self._upload = _Upload(name, content, behind, attempt, self._since or self._began)
        self._since = None

    def _look_at_upload(self) -> None:
        """Take note of a segment that is stored, and try again with one that is not.

        Raises:
            ArchiveError: `archive.other_writer`.
        """
        upload = self._upload
        if upload is None or not upload.attempt.done() or time.monotonic() < upload.retry_at:
            return
        if upload.retry_at:
            upload.retry_at = 0.0
            create = self._archiver.store.create
            upload.attempt = self._uploads.submit(create, upload.name, upload.content)
            return
        try:
            upload.attempt.result()
        except ExistsError as error:
            why = f"{upload.name} is there already, with another content"
            raise succession.other_writer(self._archiver.store, why) from error
        except ArchiveError as error:
            self._archiver.trouble(error.what, error.why)
            upload.retry_at = time.monotonic() + upload.pause
            longest = min(RETRY_SECONDS[1], self._archiver.most_behind)  # writes may be refused
            upload.pause = min(2 * upload.pause, longest)
            return
        at = self._at
        place = Place(at.number, at.offset, at.time_ms)
        self._merges.submit(self._archiver.merging.add, at.chain, place, upload.content)
        self.position, self._upload = upload.behind, None
        self._archiver.well(Stored(upload.behind))

    def _require_whole(self, now: float) -> None:
        """See from time to time that nothing is gone of what was stored.

        Raises:
            ArchiveError: `archive.damaged`.
        """
        if self._watch is None and now - self._watched >= self._archiver.watch:
            self._watched = now
            store, chain = self._archiver.store, self._at.chain
            self._watch = self._merges.submit(segments.require_whole, store, chain)
        elif self._watch is not None and self._watch.done():
            watch, self._watch = self._watch, None
            watch.result()

    def _store_rest(self, pending: Pending) -> None:
        """Store what came before the connection ended: the server may be gone.

        A last segment without writes says that there were none up to now.

        Raises:
            ArchiveError: `archive.store`, when asked to stop while the store is out of reach.
        """
        end = time.monotonic() + LAST_ATTEMPT_SECONDS
        is_idle = self._archiver.now_ms() - self._at.time_ms > self._archiver.every * 1000
        while self._upload is not None or pending.has_data or is_idle:
            if self._upload is None:
                is_idle = False
                self._cut(pending)
            elif not self._upload.attempt.done():
                futures.wait([self._upload.attempt], LOOK_SECONDS)
            elif self._upload.retry_at:
                self._stop.wait(LOOK_SECONDS)
            self._look_at_upload()
            if not self._stop.is_set():
                end = time.monotonic() + LAST_ATTEMPT_SECONDS
            elif time.monotonic() > end and self._upload is not None:
                raise _not_stored(self._archiver.store, self._upload, pending)


def _not_stored(store: Store, upload: _Upload, pending: Pending) -> ArchiveError:
    size = pending.end - upload.behind.offset + len(upload.content)
    return ArchiveError(
        "archive.store",
        f"the last {size} bytes are not in the archive",
        why=f"{store} did not take them within {LAST_ATTEMPT_SECONDS:.0f} s",
        do="keep the server until `sturdis archive run` has caught up",
    )
