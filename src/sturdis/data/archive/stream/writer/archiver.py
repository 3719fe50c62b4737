"""Back up a server as a replica, acknowledging writes only once they are restorable.

The stream is stored in segments. A chain is a full resync with the segments after it, and its end
marker is an empty segment that keeps other archivers from extending it.
"""

import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from threading import Event, Thread

from sturdis.access.local import allocator
from sturdis.data.archive import layout
from sturdis.data.archive.notices import (
    ArchiverFailed,
    AtomicCreateUnsupported,
    ResumePosition,
)
from sturdis.data.archive.process.resyncs import ResyncHistory
from sturdis.data.archive.records import segments
from sturdis.data.archive.stores import encryption, listing_cache, listings
from sturdis.data.archive.stores.store import ExistsError, supports_atomic_create
from sturdis.data.archive.stream import damage
from sturdis.data.archive.stream.primary import ForkFailedError
from sturdis.data.archive.stream.writer import succession
from sturdis.data.archive.stream.writer.archiver_state import (
    FAILURES_BEFORE_ALERT,
    LOW_MEMORY_REPORT_KEY,
    ArchiverState,
)
from sturdis.data.archive.stream.writer.session import RETRY_SECONDS, ReplicationSession
from sturdis.errors import ArchiveError, SturdisError
from sturdis.model.address import RotatingPassword
from sturdis.text.logs import Logger

logger = Logger(__name__)


PERMANENT_ERROR_CODES = (
    "archive.foreign",
    "archive.key",
    "archive.not_ours",
    "archive.refused",
    "archive.other_writer",
    "access.denied",
)
"""Error codes that are not worth retrying."""


class Archiver(ArchiverState):
    """Keeps one backup up to date until it is stopped. See `ArchiverState` for the arguments."""

    @listings.reusing_listings(listing_cache.MAX_AGE_SECONDS)
    def run(self, stop: Event) -> None:
        """Replicate from the server until `stop` is set, then flush any buffered data.

        Transient errors are retried after the first successful connection to both the server and
        the backup location.

        Raises:
            ArchiveError: `archive.foreign`, `archive.refused` or `archive.other_writer`.
            SturdisError: The server or backup location is unreachable at startup.
        """
        allocator.configure_malloc()
        position = self._open_archive()
        pause = RETRY_SECONDS[0]
        is_first = True
        is_outdated = False
        with (
            self.lease.running(),
            ThreadPoolExecutor(2, "archive") as uploads,
            ThreadPoolExecutor(1, "merging") as background,
            self.losses.running(),
            self.indexer.running(),
        ):
            while not stop.is_set():
                session = ReplicationSession(
                    archiver=self,
                    position=position,
                    uploads=uploads,
                    background=background,
                    stop=stop,
                )
                try:
                    if is_outdated:
                        session.position = self._open_archive()
                        is_outdated = False
                    if find_server := self.source or self.find_server:
                        self.address = find_server()
                    session.run()
                except SturdisError as error:
                    # Stopping closes the connection, which is no failure to start.
                    cannot_start = is_first and not session.has_begun and not stop.is_set()
                    if session.is_overtaken and self.lease.is_held:
                        # The other archiver exits, and this one resumes where it stopped.
                        is_outdated = True
                    elif cannot_start or self._is_permanent(error):
                        raise
                    if stop.is_set() and self.has_buffered_writes.is_set():
                        raise
                    if error.code == "archive.damaged":
                        session.position = position = None
                        listings.forget(self.store)
                        self._recreate_marker()
                    pause = self._report_and_backoff(error, pause, is_urgent=session.went_silent)
                finally:
                    self.stored = None
                    if session.has_begun:
                        listings.forget(self.store)
                is_first = is_first and not session.has_begun
                if session.position != position:
                    position = session.position
                    pause = RETRY_SECONDS[0]
                if self.wants_snapshot.is_set():
                    self.wants_snapshot.clear()
                    self.lease.record_resyncs(ResyncHistory())  # maintenance has its own pace
                    position = None
                    pause = 0.0
                if session.is_postponed:
                    pause = 0.0
                stop.wait(pause)
                pause = min(max(2 * pause, RETRY_SECONDS[0]), RETRY_SECONDS[1])

    def _is_permanent(self, error: SturdisError) -> bool:
        if error.code == "access.denied" and isinstance(self.address.password, RotatingPassword):
            return False  # the server's password may have changed before the file did
        return error.code in PERMANENT_ERROR_CODES and not isinstance(error, ForkFailedError)

    def _open_archive(self) -> ResumePosition | None:
        """Create or open the archive, and return the position to resume from."""
        chains = segments.open_for_writing(self.store, self.owner)
        encryption.report_recipients(self.store, self.notify)
        has_new_keys = encryption.needs_new_chain(self.store, chains)
        position = succession.find_resume_position(self.store, chains)
        if position is not None and (
            known_damage := damage.read_damage_record(self.store, chains[-1])
        ):
            self.report_delay(known_damage.what, known_damage.why, "archive.damaged")
            position = None
        if position is not None and not has_new_keys:
            self.chain_watch = self.create_chain_monitor(chains[-1])
        last_times = (chain.last.time_ms for chain in chains if chain.snapshots)
        ends = (
            *last_times,
            *(chain.started_ms for chain in chains),
            position.time_ms if position else 0,
        )
        self.stamps.last_ms = max(ends)
        if not supports_atomic_create(self.store):
            self.notify(AtomicCreateUnsupported(str(self.store)))
        return None if has_new_keys else position

    def run_with_retries(self, stop: Event) -> None:
        """Like `run`, but also retry transient errors during startup.

        Raises:
            SturdisError: One of `PERMANENT_ERROR_CODES`.
        """
        pause = RETRY_SECONDS[0]
        while not stop.is_set():
            try:
                self.run(stop)
            except SturdisError as error:
                if error.code in PERMANENT_ERROR_CODES:
                    raise
                pause = self._report_and_backoff(error, pause)
            stop.wait(pause)
            pause = min(2 * pause, RETRY_SECONDS[1])

    def _recreate_marker(self) -> None:
        marker = segments.pack_marker(self.owner)
        with suppress(ExistsError, ArchiveError):  # the next attempt reports the error
            self.store.create(layout.MARKER_FILENAME, marker)

    def _report_and_backoff(
        self, error: SturdisError, pause: float, *, is_urgent: bool = False
    ) -> float:
        """Report an error, and return the seconds until the next attempt.

        An unreachable server is retried without backoff: its writes are not archived until we
        reconnect.
        """
        logger.debug("retrying replication after %s", error)
        if error.code == "archive.store":  # the server may have come back in the meantime
            self.downtime = None
        elif self.downtime and error.address == self.address:
            self.downtime.record_failure(error, time.monotonic())
        if error.code == "archive.no_room":
            self._report_low_memory(error)
            return pause
        if is_urgent or error.code == "archive.damaged":
            self._failures = max(self._failures, FAILURES_BEFORE_ALERT - 1)  # report at once
        self.record_failure(error.what, error.why, error.code)
        return RETRY_SECONDS[0] if error.code == "target.unreachable" else pause

    def _report_low_memory(self, error: SturdisError) -> None:
        """Report low memory once, even if the preceding restart was already reported."""
        if LOW_MEMORY_REPORT_KEY not in self._reported:
            self._reported.add(LOW_MEMORY_REPORT_KEY)
            self._failures = FAILURES_BEFORE_ALERT - 1
        self.record_failure(
            error.what, f"{error.why}. To resume the backup, {error.do}", error.code
        )


@contextmanager
def run_in_background(archiver: Archiver) -> Iterator[None]:
    """Run `run_with_retries` in a background thread, and report permanent errors as notices."""
    stop = Event()

    def run() -> None:
        try:
            archiver.run_with_retries(stop)
        except SturdisError as error:
            archiver.notify(ArchiverFailed(error.what, error.why, error.do))

    thread = Thread(target=run, name="archiver")
    thread.start()
    try:
        yield
    finally:
        stop.set()
        thread.join()
