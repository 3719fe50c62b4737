"""Restores jobs lost in a restart or failover, once the backup has detected the loss."""

import time
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from threading import Event, Thread

from msgspec import Struct
from msgspec.structs import replace

from sturdis.access.bullmq.export_format import JobLine
from sturdis.access.connect.connected_server import ConnectedServer
from sturdis.access.local import clock
from sturdis.data.archive import notices
from sturdis.data.archive.advice import BackupCommandBuilder
from sturdis.data.archive.exports.run import ExportStoredNotice, JobsLostNotice
from sturdis.data.archive.ownership.decision import DeploymentIdentity
from sturdis.data.archive.ownership.records import DeploymentRecord
from sturdis.data.archive.records import restores
from sturdis.data.archive.records.losses import build_target_address, loss_command
from sturdis.data.archive.records.restores import Outage
from sturdis.data.archive.status import blocked
from sturdis.data.archive.status.interface import Backup, OpenLoss
from sturdis.data.archive.status.kinds import open_backup
from sturdis.data.archive.stores import listings
from sturdis.data.restore.auto import decision, restoring, timeline
from sturdis.data.restore.auto import jobs as lost_jobs
from sturdis.data.restore.auto import server as live
from sturdis.data.restore.auto.decision import ServerProcessInfo
from sturdis.data.restore.auto.observer import POLL_SECONDS, RestartObserver
from sturdis.data.restore.auto.restoring import AutoRestoreProgress
from sturdis.data.restore.outdated.monitor import RestartMonitor, StoppedError
from sturdis.errors import SturdisError, suppress_codes
from sturdis.model.auto_restore import AutoRestore, ServerChecked
from sturdis.text import units
from sturdis.text.logs import Logger

logger = Logger(__name__)

TAKEOVER_DELAY_MS = 60_000
"""How long to wait before taking over a restore that another process started."""

MAX_ATTEMPTS = 3

STOP_TIMEOUT_SECONDS = 1.5

REPORT_DELAY_MS = 2_000
KEYS_PER_MS = 2
"""Used to estimate when the backup will report a loss. Searching sooner duplicates its work."""

RESTART_KINDS = ("restart", "rollback")


class AutoRestoreWarning(Struct, frozen=True):
    """Notice of a problem with an automatic restore."""

    what: str
    do: str = ""


AutoRestoreNotice = AutoRestore | AutoRestoreProgress | AutoRestoreWarning


class AutoRestorer:
    """Automatically restores jobs lost in a restart or failover.

    Args:
        server: The server being backed up. The user must have write permission.
        address: The backup location.
        report: Called with each notice, from another thread.
        program: The temporary server's binary, or None to use an installed one.
        max_unobserved_ms: If the server was unmonitored for longer than this, skip
            jobs that may have already run.

    Raises:
        SturdisError: `archive.store`, or any error from `server.require_usable`.
    """

    def __init__(
        self,
        server: ConnectedServer,
        address: str,
        report: Callable[[AutoRestoreNotice], None],
        program: str | None = None,
        max_unobserved_ms: int = decision.MAX_UNOBSERVED_MS,
    ) -> None:
        live.require_usable(server)
        self._address = address
        self._report = report
        self._request = restoring.build_request(address, program)
        self._max_unobserved_ms = max_unobserved_ms
        self._started_ms = clock.now_ms()
        self._wake = Event()
        self._stop = Event()
        self._observer = RestartObserver(server, address, self._wake.set)
        self._synced_ms = 0
        self._synced_run_ids: tuple[str, ...] = ()
        """Run IDs of the server processes that were most recently replicated or exported."""
        self._reported_ms = 0
        """Time of the last loss report, used to log the restore after that report."""
        self._handled_run_id = ""
        """The run ID of the last server process that was fully handled."""
        self._claimed_run_id = ""
        self._failures = Counter[str]()
        """The number of failed attempts for each run ID."""
        self.is_restoring = False
        self.get_owner: Callable[[], DeploymentRecord] = lambda: DeploymentRecord(
            DeploymentIdentity()
        )
        """Returns the current record of the backup's owner."""
        self.monitor: RestartMonitor | None = None
        """If set, outdated jobs are corrected too."""
        self.on_checked: Callable[[ServerChecked], None] = lambda _notice: None

    def on_notice(self, notice: object) -> None:
        """Handle a notification from the backup process. May be called from any thread."""
        if isinstance(notice, notices.BackupInterrupted):
            self._observer.is_current = False
        elif isinstance(notice, notices.InSync | notices.BackupRecovered | ExportStoredNotice):
            self._observer.is_attached = True
            self._observer.is_current = True
        elif isinstance(notice, notices.DataLossDetected | JobsLostNotice):
            self._reported_ms = clock.now_ms()
            self._wake.set()
        if isinstance(notice, notices.InSync | ExportStoredNotice):
            run_ids = (
                notice.record.run_ids
                if isinstance(notice, ExportStoredNotice)
                else (notice.process,)
            )
            if run_ids != self._synced_run_ids:
                self._synced_ms = clock.now_ms()
                self._synced_run_ids = run_ids

    @contextmanager
    def running(self) -> Iterator[None]:
        """Poll and restore in the background during the block."""
        # Separate threads, so that a long restore does not hide a restart.
        loops = (self._observer.run_poll_loop, self._observer.run_save_loop, self._run_restore_loop)
        threads = [Thread(target=loop, args=(self._stop,), daemon=True) for loop in loops]
        self._observer.poll()
        for thread in threads:
            thread.start()
        try:
            yield
        finally:
            self._stop.set()
            self._wake.set()
            end = time.monotonic() + STOP_TIMEOUT_SECONDS
            for thread in threads:
                thread.join(max(0, end - time.monotonic()))

    def _run_restore_loop(self, stop: Event) -> None:
        while not stop.is_set():
            self._wake.wait(POLL_SECONDS)
            self._wake.clear()
            facts = self._observer.facts
            if not (facts and self._observer.is_attached) or facts.run_id == self._handled_run_id:
                continue
            try:
                self._checkpoint()
                self._handle_process(facts.run_id)
            except StoppedError:
                return
            except SturdisError as error:
                logger.debug("retrying the automatic restore after %s", error)
            if facts.run_id == self._handled_run_id:
                self.on_checked(ServerChecked(facts.run_id))

    def _checkpoint(self) -> None:
        if self._stop.is_set():
            raise StoppedError

    @listings.reusing_listings()
    def _handle_process(self, run_id: str) -> None:
        """Evaluate the current server process's losses, and restore them if it is safe."""
        outages = self._observer.timeline.outages
        outage = outages[-1] if outages and outages[-1].run_id == run_id else None
        if outage and not self._has_backup_caught_up(outage):
            return
        backup = open_backup(self._address)
        records = restores.list_auto_restores(backup.store)
        record = next((record for record in records if record.run_id == run_id), None)
        if record and record.state == "started":
            # Version 0.5.0 stored no timeline.
            self._resume(backup, record, outage or Outage(answered_ms=record.time_ms))
        elif outage and (record is None or self._should_reevaluate(record, outage)):
            self._decide(backup, outage, [other for other in records if other is not record])
        else:
            self._handled_run_id = run_id

    def _should_reevaluate(self, record: AutoRestore, outage: Outage) -> bool:
        """Return whether another process skipped an outage that this process observed directly."""
        return record.state == "skipped" and self._started_ms < outage.last_contact.current_ms

    def _has_backup_caught_up(self, outage: Outage) -> bool:
        """Return whether the backup has compared the new server process with the old one."""
        if outage.run_id not in self._synced_run_ids:
            return False
        timeout_ms = REPORT_DELAY_MS + outage.last_contact.keys // KEYS_PER_MS
        return self._reported_ms >= self._synced_ms or clock.now_ms() > self._synced_ms + timeout_ms

    def _find_losses(
        self, backup: Backup, server: ServerProcessInfo, records: Sequence[AutoRestore]
    ) -> dict[OpenLoss, Outage]:
        """Return unresolved losses from known outages, except those needing manual action."""
        declined_ids = {
            loss for record in records if record.needs_manual_action for loss in record.losses
        }
        losses = {}
        for loss in backup.status(None, use="routine").losses:
            outage = timeline.find_outage(self._observer.timeline, loss.noticed_ms)
            if outage is None or loss.kind not in RESTART_KINDS or loss.short_id in declined_ids:
                continue
            is_newest = outage.run_id == server.run_id
            # An old unresolved loss must not block the restore of newer ones.
            if (
                not is_newest
                and clock.now_ms() - outage.last_contact.current_ms > decision.MAX_AGE_MS
            ):
                continue
            is_confirmed = server.started_empty and is_newest
            if loss.queues and (loss.is_certain or is_confirmed):
                losses[loss] = outage
        return losses

    def _decide(self, backup: Backup, outage: Outage, records: Sequence[AutoRestore]) -> None:
        with self._observer.server.link() as conn:
            server = live.read_process_info(conn, with_flushes=True)
            if server is None or server.run_id != outage.run_id:
                return  # the next poll shows another outage
            losses = self._find_losses(backup, server, records)
            since_ms = outage.last_contact.current_ms
            points = backup.find_restart_points(since_ms) if server.started_empty else []
            server = replace(server, contents=live.sample_contents(conn, outage))
        situation = decision.DecisionContext(
            server=server,
            outages=self._observer.timeline.outages,
            losses=losses,
            points=points,
            records=records,
            may_be_copy=server.run_id in self.get_owner().doubtful_run_ids,
            now_ms=clock.now_ms(),
        )
        if situation.outages[-1] != outage:
            return
        if not (losses or points):
            rollback = replace(situation, is_rolled_back=True)  # or there is nothing to correct
            self._correct(decision.decide(rollback, self._max_unobserved_ms))
            self._handled_run_id = server.run_id
            return
        record = decision.decide(situation, self._max_unobserved_ms)
        if record.state == "skipped":
            self._handled_run_id = server.run_id
            if losses:
                self._finish(backup, record)
        elif restores.claim(backup.store, claimed := replace(record, has_written=True)):
            # The record may only say that nothing was written if it can be overwritten later.
            if record.started_empty:
                with suppress_codes("archive.store"):
                    restores.update(backup.store, record)
                    claimed = record
            self._claimed_run_id = server.run_id
            self._report(record)
            self._restore(backup, [*losses], claimed, outage)

    def _correct(self, record: AutoRestore) -> int:
        """Correct outdated jobs, and return how many lost jobs have taken their place."""
        if self.monitor is None or record.state == "skipped" or record.started_empty:
            return 0
        outage = self._observer.timeline.outages[-1:]
        if outage and outage[0].last_contact.current_ms <= self.get_owner().provisional_ms:
            return 0  # the newer versions may be another deployment's, and no pause holds them
        risk = lost_jobs.RerunRisk(record.doubtful_until_ms)

        def may_have_run(job: JobLine) -> bool:
            return lost_jobs.may_have_run(job, risk, is_paused=False)

        try:
            return self.monitor.correct(record.run_id, may_have_run)
        except SturdisError as error:  # the lost jobs must still be restored
            cause = f"{error.what}: {error.why}"
            self._report(AutoRestoreWarning(f"could not correct the outdated jobs: {cause}"))
            return 0

    def _resume(self, backup: Backup, record: AutoRestore, outage: Outage) -> None:
        """Resume a restore after an error or crash."""
        age_ms = clock.now_ms() - record.time_ms
        is_ours = self._claimed_run_id == record.run_id or record.time_ms < self._started_ms
        if not is_ours and age_ms < TAKEOVER_DELAY_MS:
            return
        if age_ms > decision.MAX_AGE_MS:
            reason = "the backup process was stopped before it had finished"
            self._finish(backup, replace(record, state="failed", reason=reason))
            return
        status = backup.status(self._observer.server, use="routine")
        losses = [loss for loss in status.losses if loss.short_id in record.losses]
        self._restore(backup, losses, replace(record, is_resumed=True), outage)

    def _restore(
        self, backup: Backup, losses: Sequence[OpenLoss], started: AutoRestore, outage: Outage
    ) -> None:
        server = self._observer.server
        options = restoring.build_options(self.get_owner().provisional_ms, losses, outage)
        attempt = restoring.AutoRestoreAttempt(
            backup=backup,
            request=replace(self._request, options=options),
            server=server,
            checkpoint=self._checkpoint,
            report=self._report,
        )
        self.is_restoring = True
        try:
            replaced_count = self._correct(started)
            record = attempt.run(losses, started, outage)
            if record.state == "restored":
                record = replace(record, jobs=record.jobs + replaced_count)
        except SturdisError as error:
            cause = f"{error.what}: {error.why}"
            if error.code == "server.no_memory":  # a manual restore here would not fit either
                cause += f". {units.capitalize(error.do)}"
            # If the server has crashed, the record stays open for the process that replaces it.
            if live.is_running(server, started.run_id):
                self._failures[started.run_id] += 1
            if self._failures[started.run_id] < MAX_ATTEMPTS:
                self._report(
                    AutoRestoreWarning(f"the restore was interrupted, and will resume: {cause}")
                )
                raise
            record = replace(started, state="failed", reason=cause)
        finally:
            self.is_restoring = False
        if self.monitor and record.paused:
            self.monitor.record_pauses(record.paused)
        self._finish(backup, record)
        if record.may_have_run:
            self._report_open_losses(record, losses)
        if record.state == "restored":
            try:
                stuck = attempt.check(record).stuck
            except SturdisError as error:
                self._report(
                    AutoRestoreWarning(f"could not check the restored queues: {error.what}")
                )
                return
            for problem, fix in blocked.describe_problems(stuck, server.commands):
                self._report(AutoRestoreWarning(problem, fix))

    def _report_open_losses(self, record: AutoRestore, losses: Sequence[OpenLoss]) -> None:
        advice = BackupCommandBuilder.from_server(self._address, self._observer.server)
        target_args = (build_target_address(advice.target, record.queues), *advice.options)
        commands = dict.fromkeys(
            f"\n  {loss_command(advice.store, loss.point, target_args)}" for loss in losses
        )
        jobs = units.pluralize(record.may_have_run, "job")
        fix = f"if running such a job twice is safe, restore it:{''.join(commands)}"
        self._report(AutoRestoreWarning(f"the server still lacks {jobs} that may have run", fix))

    def _finish(self, backup: Backup, record: AutoRestore) -> None:
        self._handled_run_id = record.run_id
        record = replace(record, time_ms=clock.now_ms())
        with suppress(SturdisError):  # the backup process reports storage errors
            restores.update(backup.store, record)
        self._report(record)
