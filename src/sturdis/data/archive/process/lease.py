"""The lease that records which backup process writes to a store, and on what schedule.

`status` checks the schedule. If a second backup process writes its own record, the first reasserts
its claim by rewriting the record, and the second exits. See docs/decisions/archive.md#one-archiver.
"""

import secrets
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from threading import Event, RLock, Thread

from msgspec import Struct
from msgspec.structs import replace

from sturdis.access.local import clock
from sturdis.data.archive import layout
from sturdis.data.archive.notices import MaintenanceFailed
from sturdis.data.archive.process import schedule
from sturdis.data.archive.process.downtime import MAX_UNSEEN_SECONDS
from sturdis.data.archive.process.resyncs import ResyncHistory
from sturdis.data.archive.process.schedule import RestoreTestSchedule
from sturdis.data.archive.records import segments
from sturdis.data.archive.stores import encryption
from sturdis.data.archive.stores.store import Store
from sturdis.errors import ArchiveError, SturdisError, suppress_codes
from sturdis.model import formats
from sturdis.model.bullmq import expectations

POLL_SECONDS = 2.0
"""Seconds between reads of the lease. The GET requests cost about $0.50 per month."""

CONFLICT_POLL_SECONDS = 0.25

WATCH_SECONDS = 5.0
"""How long a backup must be idle before an apparently identical server can resume it.

A cloned server has the same replication ID, and `redis://redis:6379` refers to a different server
in each namespace."""

ANY_ARCHIVER_ID = "*"
"""The value of `answers` when the other process's record is encrypted and its ID unknown."""

OTHER_SERVER_CODES = ("archive.not_ours", "archive.other_writer")
"""The error codes for a location that another server or backup process uses."""

RELEASE_TIMEOUT_SECONDS = 2.0
"""The maximum time to wait for an unresponsive store during shutdown."""


class ArchiverRecord(Struct, frozen=True):
    """The content of `layout.LEASE_FILENAME`."""

    format: int = formats.FIRST_VERSION
    id: str = ""
    generation: int = 0
    """Incremented with each claim, so the lower generation identifies the earlier process."""
    answers: str = ""
    """The ID of a newer backup process that must exit because this one is still running."""
    is_running: bool = False
    """Whether the process is running. Cleared on a clean stop, but not if it is killed."""
    chain: str = ""
    """The chain being written, or empty if there is none yet."""
    every_ms: int = 1000
    """The maximum time a write is buffered before it is stored."""
    proofs: RestoreTestSchedule | None = None
    target: str = ""
    """The exported server's address without its password, used in suggested commands."""
    unread: str = ""
    """The data that the server lacked the memory to send, causing the last export to fail."""
    failure: str = ""
    failed_ms: int = 0
    """The time of the last export `failure` (other than `unread`). Ignored after a new export."""
    expect: tuple[str, ...] = ()
    """The per-queue rules for queues that are drained intentionally."""
    auto_restore: bool | None = None
    """Whether the process runs with `--auto-restore`. None in records of older versions."""
    resyncs: ResyncHistory = ResyncHistory()
    server_stopped_ms: int = 0
    """The last time that the server was seen to be stopped, while all its writes are stored."""


def read(store: Store) -> ArchiverRecord | None:
    """Return the lease record, or None if it is damaged or absent (as in older versions).

    Raises:
        ArchiveError: `archive.store`.
        FormatError: `format.newer`.
    """
    try:
        content = b"".join(
            segments.decompress(layout.LEASE_FILENAME, store.read(layout.LEASE_FILENAME))
        )
        formats.require_readable(layout.LEASE_FILENAME, content)
        return formats.decode(content, ArchiverRecord)
    except ValueError:
        return None
    except ArchiveError as error:
        if error.code == "archive.key":
            encryption.require_key_early(store)  # the marker records which key is needed
        if error.code != "archive.damaged":
            raise
        return None


def has_followed_to_end(store: Store) -> bool:
    """Return whether the backup process has stored all writes, and still sees the server stopped.

    Raises the same errors as `read`.
    """
    with suppress_codes("archive.key"):
        if record := read(store):
            return abs(clock.now_ms() - record.server_stopped_ms) <= 1000 * MAX_UNSEEN_SECONDS
    return False


def read_queue_rules(store: Store) -> expectations.Expectations:
    """Return the backup process's per-queue rules. Raises the same errors as `read`."""
    with suppress_codes("archive.key"):  # encrypted with a key that has since been rotated
        if record := read(store):
            return expectations.parse(record.expect)
    return expectations.Expectations()


def other_writer_error(store: Store, why: str) -> ArchiveError:
    """Build the error raised when another backup process is writing to the store."""
    return ArchiveError(
        "archive.other_writer",
        f"another backup process is writing to {store}",
        why=why,
        do="stop one of the two processes, or give each its own directory or bucket prefix",
    )


def wait_for_release(store: Store, stop: Event, seconds: float) -> None:
    """Wait up to `seconds` for the current backup process to release the lease."""
    deadline = time.monotonic() + seconds
    while time.monotonic() < deadline and not stop.wait(POLL_SECONDS / 2):
        with suppress(ArchiveError):  # the next claim reports it
            if not (read(store) or ArchiverRecord()).is_running:
                return


OVERWRITE_PERMISSION_HINT = (
    "allow overwriting objects. On Google Cloud Storage, that requires storage.objects.delete"
)


class Lease:
    """Maintains a backup process's lease record. Write failures never stop the backup.

    Args:
        store: The backup location.
        is_able: Returns whether this backup process is still working. If not,
            another process can take over.
        warn: Called once if the existing record cannot be overwritten.
        expect: Per-queue rules. Drain rules are published for `status` and `prune`.
        auto_restore: Whether this process restores lost jobs. It is published with the
            schedule, so a process that only waits for the lease does not change it.
    """

    def __init__(
        self,
        store: Store,
        is_able: Callable[[], bool] = lambda: True,
        warn: Callable[[MaintenanceFailed], None] = lambda _notice: None,
        expect: Sequence[str] = (),
        *,
        auto_restore: bool = False,
    ) -> None:
        self._auto_restore = auto_restore
        self._expect = expectations.filter_drain_rules(expect)
        self._store = store
        self._is_able = is_able
        self._warn = warn
        self._has_warned = False
        self._lock = RLock()
        self._record: ArchiverRecord | None = None
        self._is_written = False
        self._has_write_failed = False
        self.is_server_stopped: Callable[[], bool] = lambda: False
        self.is_lost = False
        """Whether another backup process has taken over the store."""

    @property
    def is_held(self) -> bool:
        """Whether the lease has been written and is not contested by another process."""
        return self._is_written and not self.is_lost

    @property
    def restore_test_schedule(self) -> RestoreTestSchedule | None:
        """The restore test schedule from the lease record."""
        return self._record.proofs if self._record else None

    @property
    def resyncs(self) -> ResyncHistory:
        """The latest full resyncs of this process and its predecessors."""
        return self._record.resyncs if self._record else ResyncHistory()

    @contextmanager
    def running(self) -> Iterator[None]:
        """Maintain the lease in a background thread, and release it on exit."""
        stop = Event()
        thread = Thread(target=self._watch, args=(stop,), name="lease", daemon=True)
        thread.start()
        try:
            yield
        finally:
            stop.set()
            thread.join(RELEASE_TIMEOUT_SECONDS)

    def claim(self) -> bool:
        """Claim the lease once, and return whether the previous holder may still be running.

        Raises:
            ArchiveError: `archive.store`.
        """
        with self._lock:
            if self._record is not None:
                return False
            try:
                previous = read(self._store) or ArchiverRecord()
            except ArchiveError as error:
                if error.code == "archive.store":
                    raise
                previous = ArchiverRecord()  # e.g. encrypted with a rotated key
            # Keep the predecessor's schedule until this archiver is admitted.
            record = replace(previous, id=secrets.token_hex(8), generation=previous.generation + 1)
            self._write(replace(record, answers="", is_running=True, chain="", server_stopped_ms=0))
            return previous.is_running and self._is_written

    def is_claimed_by_other(self) -> bool:
        """Return whether another process has replaced the record that this one wrote."""
        with self._lock, suppress(ArchiveError):
            if self._record and self._is_written and (stored := read(self._store)):
                return stored.id != self._record.id
        return False

    def reclaim(self) -> None:
        """Claim the lease again, keeping the stored settings. Raises the same errors as `claim`."""
        with self._lock:
            self._record = None
            self.claim()

    def wait_for_conflict(self, stop: Event) -> None:
        """Give the previous lease holder time to reassert its claim.

        Raises:
            ArchiveError: `archive.other_writer`.
        """
        deadline = time.monotonic() + WATCH_SECONDS
        while time.monotonic() < deadline and not stop.wait(CONFLICT_POLL_SECONDS):
            self.confirm()

    def confirm(self) -> None:
        """Reread the record, and raise `archive.other_writer` if the lease is lost."""
        self._poll()
        self.raise_if_lost()

    def raise_if_lost(self) -> None:
        """Raise `archive.other_writer` if another process holds the lease."""
        if self.is_lost:
            raise other_writer_error(
                self._store, "the other process is still running, and continues the backup"
            )

    def publish_schedule(
        self,
        chain: str,
        every: float,
        proof_seconds: float | None,
        keep: float | None,
        target: str = "",
    ) -> None:
        """Record the chain, the segment and restore test intervals, and the retention period."""
        with self._lock:
            if (record := self._record) is not None:
                test_schedule = schedule.update_schedule(
                    record.proofs, proof_seconds, clock.now_ms(), keep
                )
                record = replace(record, chain=chain, every_ms=round(1000 * every), target=target)
                record = replace(record, expect=self._expect, auto_restore=self._auto_restore)
                self._write(replace(record, proofs=test_schedule))

    def record_restore_test(self, failure: str, seconds: float = 0.0) -> None:
        """Record why a scheduled test restore could not run, or how long it took."""
        with self._lock, suppress(SturdisError):
            if self._record is None or self._record.proofs is None:
                return
            last = None
            if failure:
                with suppress(ArchiveError):
                    last = segments.last_restore_test(self._store)
            test_schedule = replace(self._record.proofs, took_ms=60_000 * int(seconds / 60))
            self._write(replace(self._record, proofs=test_schedule.with_failure(failure, last)))

    def record_resyncs(self, history: ResyncHistory) -> None:
        """Record a request for a full resync, or its outcome."""
        self._update_record(resyncs=history)

    def record_unread(self, unread: str) -> None:
        """Record the data an export could not read, or clear it with an empty string."""
        self._update_record(unread=unread)

    def record_failure(self, failure: str) -> None:
        """Record the reason for an export failure."""
        self._update_record(failure=failure, failed_ms=clock.now_ms())

    def _update_record(self, **changes: object) -> None:
        with self._lock, suppress(SturdisError):
            self.claim()
            if self._record is not None:
                self._write(replace(self._record, **changes))

    def _watch(self, stop: Event) -> None:
        while not stop.wait(POLL_SECONDS):
            self._poll()
            stopped_ms = clock.now_ms() if self.is_server_stopped() else 0
            with self._lock:
                if self._record and self.is_held and stopped_ms != self._record.server_stopped_ms:
                    self._write(replace(self._record, server_stopped_ms=stopped_ms))
        with self._lock:
            with suppress(SturdisError):
                if self._record and (stored := read(self._store)) and stored.id == self._record.id:
                    self._write(replace(self._record, is_running=False, server_stopped_ms=0))
            self._record = None
            self._is_written = False

    def _poll(self) -> None:
        with self._lock, suppress(SturdisError):
            record = self._record
            if record is None or self.is_lost:
                return
            try:
                stored = read(self._store)
            except ArchiveError as error:
                if error.code == "archive.key" and self._is_able():
                    segments.require_readable(self._store)  # or the other has taken over already
                    self._write(replace(record, answers=ANY_ARCHIVER_ID), is_forced=True)
                return
            if stored is None or stored == record:  # an emptied store must stay empty
                return
            if stored.id != record.id and stored.answers in (record.id, ANY_ARCHIVER_ID):
                self.is_lost = True
            elif (stored.generation, stored.id) <= (record.generation, record.id):
                self._write(record, is_forced=True)  # it was not stored, or was not seen
            elif stored.is_running and stored.chain not in ("", record.chain):
                # The other process started a new chain while this one was unresponsive.
                self.is_lost = True
            elif self._is_able():
                self._write(replace(record, answers=stored.id), is_forced=True)

    def _write(self, record: ArchiverRecord, *, is_forced: bool = False) -> None:
        is_stored = record == self._record and self._is_written and not self._has_write_failed
        if self.is_lost or (is_stored and not is_forced):
            return
        self._record = record
        try:
            self._store.upload(
                layout.LEASE_FILENAME, segments.SnapshotUpload((formats.encode(record),))
            )
            self._is_written = True
            self._has_write_failed = False
        except ArchiveError as error:
            self._has_write_failed = True
            self._warn_of_stale_record(error)

    def _warn_of_stale_record(self, error: ArchiveError) -> None:
        """Warn about a stale lease, unless the whole store is down, which is reported elsewhere."""
        with suppress(SturdisError):
            if not self._has_warned and read(self._store) is not None:
                self._has_warned = True
                what = f"{layout.LEASE_FILENAME} could not be updated, but the backup continues"
                why = f"{error.why}. Until it is, the backup's status may show an old schedule"
                self._warn(MaintenanceFailed(what, why, OVERWRITE_PERMISSION_HINT))
