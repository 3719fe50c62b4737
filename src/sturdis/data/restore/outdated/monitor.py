"""Compares the server with the backup after each restart, and keeps the reports current."""

from collections.abc import Callable, Collection, Iterator
from contextlib import contextmanager, suppress
from threading import Event, Lock, Thread

from msgspec.structs import replace

from sturdis.access.bullmq import scripts
from sturdis.access.bullmq.export_format import JobLine
from sturdis.access.connect.connected_server import ConnectedServer
from sturdis.access.local import clock
from sturdis.access.redis.client import RedisConnection
from sturdis.access.redis.masters import Masters
from sturdis.data.archive import notices
from sturdis.data.archive.advice import BackupCommandBuilder
from sturdis.data.archive.exports import live
from sturdis.data.archive.exports.run import ExportStoredNotice
from sturdis.data.archive.outdated import checking, reports, summaries
from sturdis.data.archive.outdated.reports import RestartReport
from sturdis.data.archive.outdated.summaries import RestartSummary
from sturdis.data.archive.status.interface import Backup
from sturdis.data.archive.status.kinds import open_backup
from sturdis.data.archive.stream.prune import DAY_MS
from sturdis.data.ledger import rollbacks
from sturdis.errors import SturdisError, TargetError, suppress_codes
from sturdis.model.bullmq.queues import Queue
from sturdis.text.logs import Logger

logger = Logger(__name__)

MAX_RESTART_AGE_MS = 3_600_000
"""A backup process that starts later than this after a recorded restart does not compare it."""

UNDO_RETENTION_MS = 30 * DAY_MS

RETRY_SECONDS = 10.0
MAX_RECHECK_SECONDS = 6 * 3_600.0
MAX_ATTEMPTS = 3
STOP_TIMEOUT_SECONDS = 1.0


class StoppedError(Exception):
    """Raised to cancel a comparison or a restore. The next backup process resumes it."""


class RestartMonitor:
    """Finds outdated jobs in the background. It only changes the server in `correct`.

    Args:
        connect: Returns the server that is being backed up.
        address: The backup location.
        program: The temporary server's binary, or None to use an installed one.
        report: Called with each new or corrected report, from another thread.
    """

    def __init__(
        self,
        connect: Callable[[], ConnectedServer],
        address: str,
        program: str | None,
        report: Callable[[RestartSummary], None],
    ) -> None:
        self._connect = connect
        self._address = address
        self._program = program
        self._report = report
        self._lock = Lock()
        self._wake = Event()
        self._stop = Event()
        self._synced: tuple[str, ...] | None = None
        """Identifies the server process that the backup follows."""
        self._compared: tuple[str, ...] | None = None
        self._newest: RestartReport | None = None
        self._has_resynced = False
        self._failures = 0

    def on_notice(self, notice: object) -> None:
        """Handle a notice from the backup process. May be called from any thread."""
        if isinstance(notice, notices.InSync):
            synced: tuple[str, ...] = (notice.process or notice.chain,)
            self._has_resynced |= notice.anew
        elif isinstance(notice, ExportStoredNotice):
            gaps = (gap for gap in notice.record.missed if gap.cause == "set back")
            synced = notice.record.run_ids or tuple(str(gap.until_ms) for gap in gaps)
        else:
            return
        if synced != self._synced:
            self._synced = synced
            self._wake.set()

    @contextmanager
    def running(self) -> Iterator[None]:
        """Work in the background during the block."""
        thread = Thread(target=self._run, daemon=True)
        thread.start()
        try:
            yield
        finally:
            self._stop.set()
            self._wake.set()
            thread.join(STOP_TIMEOUT_SECONDS)

    def compare(self) -> RestartReport | None:
        """Return the report on the current server's start, or None if it needs none.

        Raises:
            SturdisError: The comparison failed, and should be retried.
            StoppedError: The backup process is stopping.
        """
        with self._lock:
            if (synced := self._synced) != self._compared:
                self._newest = self._compare_pending(open_backup(self._address))
                self._compared = synced
            return self._newest

    def correct(self, run_id: str, may_have_run: Callable[[JobLine], bool]) -> int:
        """Apply the safe corrections to a server process. Return the number of lost jobs added.

        Raises like `compare`.
        """
        from sturdis.data.restore.outdated import correcting, verdicts

        if (newest := self.compare()) is None:
            return 0
        backup = open_backup(self._address)
        with self._lock, self._open_connection(backup) as conn, Masters(conn) as masters:
            stored = (report for report in reports.list_reports(backup.store) if report.is_failing)
            report = next((report for report in stored if report.id == newest.id), None)
            if report is None or run_id not in live.read_run_ids(masters):
                return 0
            is_safe = verdicts.build_automatic_filter(report, may_have_run)
            updated, counts = correcting.correct(
                backup.store, report, conn, is_safe, self._checkpoint
            )
        if counts["corrected"]:
            self._announce(updated)
        return counts["added"]

    def record_pauses(self, queues: Collection[Queue]) -> None:
        """Close the lost pauses that a restore has brought back, so that a resume is accepted."""
        with self._lock, suppress(SturdisError):  # the periodic check closes them too
            store = open_backup(self._address).store
            for report in reports.list_reports(store):
                remaining = tuple(
                    item
                    for item in report.differences
                    if not (item.kind == "pause" and item.state_before and item.queue in queues)
                )
                if remaining != report.differences:
                    reports.save(store, replace(report, differences=remaining))

    def _run(self) -> None:
        seconds = None
        with suppress(StoppedError):
            while True:
                self._wake.wait(seconds)
                self._wake.clear()
                self._checkpoint()
                try:
                    self.compare()
                    seconds = self._maintain_reports(open_backup(self._address))
                except SturdisError as error:
                    logger.debug("retrying the search for outdated jobs after %s", error)
                    seconds = RETRY_SECONDS

    def _checkpoint(self) -> None:
        if self._stop.is_set():
            raise StoppedError

    @contextmanager
    def _open_connection(self, backup: Backup) -> Iterator[RedisConnection]:
        server = self._connect()
        # Replication mode backs up all databases, regardless of the one in the URL.
        with (
            (server.without_db() if backup.kind == "stream" else server).link() as conn,
            scripts.translate_redis_errors(conn, "cannot read the queues"),
        ):
            yield conn

    def _compare_pending(self, backup: Backup) -> RestartReport | None:
        stored = {report.id: report for report in reports.list_reports(backup.store)}
        newest = self._find_restart(backup)
        if newest and newest.id not in stored:
            reports.save(backup.store, newest)
            stored[newest.id] = newest
        for report in [*stored.values()]:
            if report.is_pending:
                stored[report.id] = self._complete(backup, report)
                self._announce(stored[report.id])
        return newest and stored[newest.id]

    def _find_restart(self, backup: Backup) -> RestartReport | None:
        with self._open_connection(backup) as conn, Masters(conn) as masters:
            infos = live.read_master_info(masters)
            run_ids = live.read_run_ids(masters)
        if all(rollbacks.has_started_empty(i) or rollbacks.has_replayed_aof(i) for i in infos):
            return None
        now_ms = clock.now_ms()
        since_ms = now_ms - MAX_RESTART_AGE_MS
        started_ms = max(rollbacks.find_start_ms(info, now_ms) or 0 for info in infos)
        # Searching a replication backup is costly, and only a full resync can follow a rollback.
        if backup.kind == "stream" and started_ms < since_ms and not self._has_resynced:
            return None
        from sturdis.data.restore.outdated import sources

        report = sources.find_last_restart(backup, since_ms, started_ms - rollbacks.UPTIME_ERROR_MS)
        return report and replace(report, run_ids=run_ids)

    def _complete(self, backup: Backup, report: RestartReport) -> RestartReport:
        from sturdis.data.restore.outdated import comparing, sources

        request = sources.ComparisonRequest(self._address, self._program, self._checkpoint)
        try:
            with self._open_connection(backup) as conn:
                report = comparing.compare(backup, report, conn, request)
        except SturdisError as error:
            self._failures += 1
            may_recover = isinstance(error, TargetError) or error.code == "archive.store"
            if may_recover and self._failures < MAX_ATTEMPTS:
                raise
            unknown = f"{error.what}: {error.why}"
            report = replace(report, is_pending=False, has_failed=True, unknown=unknown)
            with suppress_codes("archive.store"):  # it then stays pending, until the next start
                reports.save(backup.store, report)
        self._failures = 0
        return report

    def _announce(self, report: RestartReport) -> None:
        advice = BackupCommandBuilder.from_server(self._address, self._connect())
        self._report(summaries.summarize(report, advice))

    def _maintain_reports(self, backup: Backup) -> float:
        """Drop closed differences, so that they cannot reopen. Return when to do that again."""
        store = backup.store
        seconds = MAX_RECHECK_SECONDS
        with self._lock:
            for report in reports.list_reports(store):
                age_ms = clock.now_ms() - report.noticed_ms
                if age_ms > DAY_MS and not report.is_failing:
                    with suppress_codes("archive.store"):  # deleting is an optional permission
                        reports.remove(store, report)
                elif report.differences:
                    seconds = min(seconds, max(RETRY_SECONDS, age_ms / 10_000))
                    with self._open_connection(backup) as conn:
                        updated = checking.recheck(conn, report, is_quick=False)
                    if updated != report and _may_update(backup, report):
                        reports.save(store, updated)
            for undo in reports.list_reports(store, "undo"):
                if clock.now_ms() - undo.noticed_ms > UNDO_RETENTION_MS:
                    with suppress_codes("archive.store"):
                        reports.remove(store, undo)
        return seconds


def _may_update(backup: Backup, report: RestartReport) -> bool:
    # Restoring a later loss brings the outdated jobs back.
    losses = backup.status(None, use="routine").losses
    has_later_loss = any(loss.time_ms > report.noticed_ms for loss in losses if loss.is_certain)
    # Another process may have corrected or acknowledged the report meanwhile.
    return not has_later_loss and report in reports.list_reports(backup.store)
