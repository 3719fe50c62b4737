"""`archive run --exports`: write and maintain queue exports and the change log.

The change log (journal) records job changes between exports, based on BullMQ events.
"""

import math
import time
from collections import deque
from collections.abc import Callable, Sequence
from contextlib import closing, suppress
from dataclasses import replace
from threading import Event, Thread

from msgspec import Struct

from sturdis.access.connect import failover
from sturdis.access.connect.connected_server import ConnectedServer
from sturdis.access.local import clock
from sturdis.access.metrics.archive import (
    ARCHIVE_HEALTHY,
    LAST_RESTORE_POINT_TIME,
    LAST_RESTORE_TEST_TIME,
)
from sturdis.access.metrics.samples import MetricSample
from sturdis.data.archive import notices
from sturdis.data.archive.advice import BackupCommandBuilder
from sturdis.data.archive.exports import export_creation, inventory, restore_testing
from sturdis.data.archive.exports.changes import ExportBaseline
from sturdis.data.archive.exports.journal import history
from sturdis.data.archive.exports.journal.recorder import (
    DEFAULT_INTERVALS,
    METERED_INTERVALS,
    JournalRecorder,
)
from sturdis.data.archive.exports.records import ExportRecord
from sturdis.data.archive.process import restore_memory, schedule
from sturdis.data.archive.process.lease import Lease
from sturdis.data.archive.stores import encryption
from sturdis.data.archive.stores.store import Store
from sturdis.data.archive.stream.writer.maintenance import (
    DAY_SECONDS,
    RETRY_SECONDS,
    MaintenancePolicy,
)
from sturdis.errors import ArchiveError, SturdisError
from sturdis.model import providers
from sturdis.queues.export_run import describe_displaced_jobs
from sturdis.text import units
from sturdis.text.logs import Logger

logger = Logger(__name__)

EXPORT_INTERVAL_SECONDS = 60.0
"""Default export interval in seconds when events cannot be followed."""

# Default seconds between exports with a journal, and on providers that bill per command.
JOURNALED_INTERVAL_SECONDS = 600.0
METERED_INTERVAL_SECONDS = 3600.0

MAX_TRIGGERED_EXPORTS = 6
"""Maximum number of exports the change log can trigger per `EXPORT_INTERVAL_SECONDS`.

Additional exports are delayed. Exports after a restore do not count toward the limit."""

MAX_GAP_EXPORTS = 4
"""A lower limit for exports triggered by gaps, so that frequent gaps cannot delay an alert."""

POLL_SECONDS = 0.1

# Default full export intervals in seconds, for regular and pay-per-command providers.
FULL_EXPORT_SECONDS = 3600.0
METERED_FULL_EXPORT_SECONDS = 6 * 3600.0

RETRY_EXPORT_SECONDS = 10.0

STUCK_EXPORT_SECONDS = 0.5

YIELD_SECONDS = 5.0
"""The time that an overlapping process gets to start its export first."""

FATAL_ERROR_CODES = ("archive.key", "archive.foreign", "format.newer")
"""Error codes that retrying cannot fix."""


def choose_export_interval(
    *, is_billed: bool, has_untracked_bull: bool, has_change_log: bool = True
) -> float:
    """Return the default number of seconds between exports."""
    # Without key tracking, only an export detects the jobs that were removed from a Bull queue.
    if not has_change_log or (has_untracked_bull and not is_billed):
        return EXPORT_INTERVAL_SECONDS
    return METERED_INTERVAL_SECONDS if is_billed else JOURNALED_INTERVAL_SECONDS


class ExportStoredNotice(Struct, frozen=True):
    """Notice that an export was stored."""

    record: ExportRecord
    is_first: bool
    """Whether this is the first export since the process started."""


class JobsLostNotice(Struct, frozen=True):
    """Notice that the server has lost jobs since the previous export."""

    what: str


class EventsMissedNotice(Struct, frozen=True):
    """Notice that the journal missed events, or that the server evicted keys."""

    what: str


class FormatRaisedNotice(Struct, frozen=True):
    """Notice that the backup now has the format for deltas."""


Notice = (
    ExportStoredNotice | FormatRaisedNotice | JobsLostNotice | EventsMissedNotice | notices.Notice
)


class _StoppedError(Exception):
    """Raised to cancel an export or restore test."""


class _PostponedError(Exception):
    """Raised to postpone a restore test until after the next export."""


class ContinuousExporter:
    """Periodically exports a server and follows its events until stopped.

    Args:
        server: A standalone server, a Sentinel master or any Redis Cluster node.
        store: The backup location.
        notify: Called with each notice, from multiple threads.
        every: Seconds between export start times, or None for the default.
        adopt: Whether this server replaces the backup's previous source.
        maintenance: The restore test and pruning schedule, or None to disable both.
        full_every: Seconds between full exports, or None for the default.
        thrifty: Whether to read and upload less often. If None, this is enabled for
            providers that bill per command.
        expect: Per-queue rules, as `QUEUE:KEY=VALUE`.
        is_restoring: Returns whether this process is restoring jobs, which
            postpones early exports.
        auto_restore: Whether this process restores lost jobs, to be recorded in the lease.
        wait_for_copy: If a copy of the deployment has used the backup since the last call, waits
            for it to stop and returns True. Its export must not remain the newest.
    """

    def __init__(
        self,
        server: ConnectedServer,
        store: Store,
        notify: Callable[[Notice], None],
        *,
        every: float | None = None,
        adopt: bool = False,
        maintenance: MaintenancePolicy | None = None,
        full_every: float | None = None,
        thrifty: bool | None = None,
        expect: Sequence[str] = (),
        is_restoring: Callable[[], bool] = lambda: False,
        auto_restore: bool = False,
        wait_for_copy: Callable[[], bool] = lambda: False,
    ) -> None:
        self._wait_for_copy = wait_for_copy
        self._is_restoring = is_restoring
        is_billed = providers.is_billed_per_command(server.address) if thrifty is None else thrifty
        self._is_billed = is_billed
        if full_every is None:
            full_every = METERED_FULL_EXPORT_SECONDS if is_billed else FULL_EXPORT_SECONDS
        is_incremental = full_every > (every or EXPORT_INTERVAL_SECONDS)
        self._baseline = ExportBaseline(round(1000 * full_every) if is_incremental else 0)
        self._baseline.stored.on_upgrade = lambda: notify(FormatRaisedNotice())
        self._journal = JournalRecorder(
            server, store, notify, METERED_INTERVALS if is_billed else DEFAULT_INTERVALS
        )
        self._start_times: deque[float] = deque(maxlen=MAX_TRIGGERED_EXPORTS)
        """Start times of the most recent exports."""
        self._reported_refusal = ""
        self._server = server
        self._store = store
        self._notify = notify
        self._requested_interval = every
        self._adopt = adopt
        self._policy = maintenance
        self._stop = Event()
        self._newest: ExportRecord | None = None
        self._last_restore_test: notices.RestoreTestFinished | None = None
        self._failing_since: float | None = None
        self._maintenance_due = -math.inf
        self._has_postponed = False
        self._lease = Lease(store, warn=notify, expect=expect, auto_restore=auto_restore)
        """Reports problems to `status`, and shows which process exported last."""
        self._full_export_seconds = 0.0
        self._is_outdated = False
        """Whether another process may have stored an export after `_newest`."""

    @property
    def _interval(self) -> float:
        return self._requested_interval or choose_export_interval(
            is_billed=self._is_billed,
            has_untracked_bull=self._journal.has_untracked_bull,
            has_change_log=not self._journal.refusal,
        )

    def run(self, stop: Event) -> None:
        """Export until `stop` is set. After the first export, failures are reported and retried.

        Raises:
            SturdisError: Same as `export_creation.create_export`.
        """
        self._stop = stop
        encryption.report_recipients(self._store, self._notify)
        has_ended = Event()
        Thread(target=self._close_journal_if_stuck, args=(has_ended,), daemon=True).start()
        with closing(self._baseline), closing(self._journal):
            try:
                self._export_until(stop)
            finally:
                has_ended.set()

    def _close_journal_if_stuck(self, has_ended: Event) -> None:
        """Store the last changes at shutdown, even if an export is stuck in a request."""
        while not has_ended.wait(STUCK_EXPORT_SECONDS):
            if self._stop.is_set() and not has_ended.wait(STUCK_EXPORT_SECONDS):
                if self._journal.uploader:
                    self._journal.close()
                return

    def has_unstored_changes(self) -> bool:
        """Return whether changes were read from the server, but are not stored. Thread-safe."""
        return bool(self._journal.uploader and self._journal.uploader.has_unstored_blocks)

    def _export_until(self, stop: Event) -> None:
        while not stop.is_set():
            self._journal.require_running()
            has_yielded = self._yield_to_other_exporter()
            started_at = time.monotonic()
            if not self._journal.restore_seen.is_set():
                self._start_times.append(started_at)
            try:
                self._journal.restore_seen.clear()
                self._journal.export_wanted.clear()
                self._journal.loss_suspected.clear()
                self._checkpoint()
                record = self._export()
                if not has_yielded:  # a process that is being replaced must not publish settings
                    self._publish_schedule()
                self._run_maintenance(record)
                self._wait_until_due(started_at, record.took_ms / 1000)
            except _StoppedError:
                return
            except SturdisError as error:
                if stop.is_set():  # the S3 client wraps the cancellation exception
                    return
                if error.code == "target.no_room" and self._journal.has_export:
                    self._lease.record_unread(error.what)  # the journal saves all other jobs
                elif self._newest is None or error.code in FATAL_ERROR_CODES:
                    raise
                elif error.code not in schedule.TRANSIENT_ERROR_CODES:
                    self._lease.record_failure(f"{error.what}: {error.why}")
                logger.debug("retrying the export after %s", error)
                self._failing_since = self._failing_since or started_at
                self._notify(notices.BackupInterrupted(error.what, error.why, error.code))
                stop.wait(
                    max(min(self._interval, RETRY_EXPORT_SECONDS), time.monotonic() - started_at)
                )

    def _yield_to_other_exporter(self) -> bool:
        """If another process has exported since this one did, let it go first and return True.

        A loss is named after the export before it. Two processes that each continued from their
        own export would record the same loss under two names.
        """
        if self._newest is None or not self._lease.is_claimed_by_other():
            return False
        self._is_outdated = True
        self._baseline.close()
        self._stop.wait(YIELD_SECONDS + 2 * self._full_export_seconds)
        return True

    def _wait_until_due(self, started_at: float, duration: float) -> None:
        """Wait until the next export is due, or the journal asks for one."""
        earliest = started_at + 2 * duration  # pause for at least as long as the export took
        while True:
            self._journal.require_running()
            if self._wait_for_copy():
                return
            due = started_at + self._interval
            if self._is_restoring():
                # An export ends the journal, which shows the restored jobs that have already run.
                # A restore needs that to resume if the server crashes halfway.
                pass
            elif self._journal.restore_seen.is_set():
                due = earliest
            elif self._journal.loss_suspected.is_set():
                due = min(due, self._get_next_allowed_time(MAX_TRIGGERED_EXPORTS))
            elif self._journal.export_wanted.is_set():
                due = min(due, self._get_next_allowed_time(MAX_GAP_EXPORTS))
            remaining = max(due, earliest) - time.monotonic()
            if remaining <= 0 or self._stop.wait(min(remaining, POLL_SECONDS)):
                return

    def _get_next_allowed_time(self, exports: int) -> float:
        """Return when the next export may start, given a limit per `EXPORT_INTERVAL_SECONDS`."""
        exports = 1 if self._is_billed else exports
        return (
            self._start_times[-exports] + EXPORT_INTERVAL_SECONDS
            if len(self._start_times) >= exports
            else 0
        )

    def is_healthy(self) -> bool:
        """Return whether the backup is up to date and has no open loss. Thread-safe."""
        newest = self._newest
        test_result = self._last_restore_test.proof if self._last_restore_test else None
        return (
            newest is not None
            and self._failing_since is None
            and self._journal.is_healthy
            and not inventory.is_overdue(newest, clock.now_ms())
            and not any(loss.is_major and not loss.is_made_up for loss in newest.losses)
            and not (test_result and test_result.differences)
            and not ((restore_tests := self._lease.restore_test_schedule) and restore_tests.failure)
        )

    def samples(self) -> list[MetricSample]:
        """Return the backup metrics. Safe to call from any thread."""
        newest = self._newest
        test_result = self._last_restore_test.proof if self._last_restore_test else None
        samples = [ARCHIVE_HEALTHY(int(self.is_healthy()))]
        if newest is not None:
            samples.append(
                LAST_RESTORE_POINT_TIME(max(newest.time_ms, self._journal.stored_ms) / 1000)
            )
        if test_result is not None and not test_result.differences:
            samples.append(LAST_RESTORE_TEST_TIME(test_result.time_ms / 1000))
        return samples

    def _checkpoint(self) -> None:
        if self._stop.is_set():
            raise _StoppedError

    def _postpone_on_suspected_loss(self) -> None:
        """Postpone the restore test if a loss is suspected, but only once so that it still runs."""
        self._checkpoint()
        if self._journal.loss_suspected.is_set() and not self._has_postponed:
            raise _PostponedError

    def _export(self) -> ExportRecord:
        server = self._server = replace(
            self._server, address=failover.current_address(self._server)
        )
        previous = self._newest
        adopt = self._adopt and previous is None
        if self._is_outdated:
            self._lease.reclaim()
        record = self._newest = export_creation.create_export(
            server,
            self._store,
            lambda: round(1000 * self._interval),
            self._checkpoint,
            adopt=adopt,
            previous=None if self._is_outdated else previous,
            baseline=self._baseline,
            journal=self._journal,
        )
        self._is_outdated = False
        if record.full_ms is None:
            self._full_export_seconds = record.took_ms / 1000
        with suppress(ArchiveError):  # retried when the schedule is published
            self._lease.claim()
        self._notify(ExportStoredNotice(record, is_first=previous is None))
        if self._failing_since is not None:
            self._notify(notices.BackupRecovered(time.monotonic() - self._failing_since))
            self._failing_since = None
        self._report(record, previous)
        open_losses = [loss for loss in record.losses if not loss.is_made_up]
        self._journal.register_export(
            record, {queue for loss in open_losses for queue in loss.queues}
        )
        uploader = self._journal.uploader
        if previous:  # keep the previous export usable in case this one is damaged
            with suppress(ArchiveError):  # backups do not require delete permission
                store = uploader.store if uploader else self._store
                history.retire_segments(store, previous.time_ms, self._checkpoint)
        return record

    def _report(self, record: ExportRecord, previous: ExportRecord | None) -> None:
        reported_times = {loss.export_ms for loss in previous.losses} if previous else set()
        for loss in record.losses:
            if loss.is_major and not loss.is_made_up and loss.export_ms not in reported_times:
                advice = BackupCommandBuilder.from_server(str(self._store), self._server)
                what = inventory.describe_loss(loss, self._store, advice.target, advice.options)
                self._notify(JobsLostNotice(what))
        for missed in record.missed:
            if missed not in previous.missed if previous else missed.until_ms >= record.time_ms:
                self._notify(EventsMissedNotice(str(missed)))
        if (refusal := self._journal.refusal) and refusal != self._reported_refusal:
            interval = units.format_duration(self._interval)
            effect = f"so jobs can be lost until the next export, every {interval}"
            self._notify(
                EventsMissedNotice(f"the queues' events cannot be followed, {effect}: {refusal}")
            )
        self._reported_refusal = refusal

    @property
    def _maintenance_interval(self) -> float:
        policy = self._policy
        return policy.every or min(DAY_SECONDS, policy.keep or DAY_SECONDS) if policy else 0

    def _publish_schedule(self) -> None:
        policy, interval = self._policy, self._maintenance_interval
        self._lease.claim()
        target = self._server.commands.address or self._server.name
        test_interval, keep = (
            (max(interval, self._interval), policy.keep) if policy else (None, None)
        )
        self._lease.publish_schedule(
            chain="", every=self._interval, proof_seconds=test_interval, keep=keep, target=target
        )

    def _run_maintenance(self, record: ExportRecord) -> None:
        """Run a test restore if one is due, and prune only after it has passed."""
        policy, interval = self._policy, self._maintenance_interval
        self._lease.record_unread("")
        if displaced := self._baseline.displaced:
            self._lease.record_failure(describe_displaced_jobs(min(displaced, key=str)))
        if policy is None or time.monotonic() < self._maintenance_due:
            return
        started_at = time.monotonic()
        test_result = None
        self._maintenance_due = time.monotonic() + min(interval, RETRY_SECONDS)
        try:
            restore_memory.require_memory(record.size)
            test_result = restore_testing.run_restore_test(
                self._store, record, policy.server, self._postpone_on_suspected_loss
            )
            self._has_postponed = False
            self._last_restore_test = notices.RestoreTestFinished(test_result)
            self._lease.record_restore_test("", time.monotonic() - started_at)
            self._notify(self._last_restore_test)
            if not test_result.differences:
                self._prune(policy.keep)
                self._maintenance_due = time.monotonic() + interval
        except _PostponedError:
            self._has_postponed = True
            self._maintenance_due = -math.inf
        except SturdisError as error:
            self._checkpoint()
            if test_result is None and (failure := schedule.describe_failure(error)):
                self._lease.record_restore_test(failure)
            self._notify(notices.MaintenanceFailed(error.what, error.why, error.do))

    def _prune(self, keep: float | None) -> None:
        if keep is not None:
            expired, _losses = inventory.prune(self._store, clock.now_ms() - round(1000 * keep))
            if expired.objects:
                self._notify(
                    notices.ObjectsPruned(len(expired.objects), expired.size, expired.since_ms)
                )
