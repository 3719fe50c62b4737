"""Polls the server beside a running backup, and restores what a restart or failover has lost."""

import dataclasses
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from threading import Event, Thread

from msgspec import Struct
from msgspec.structs import replace

from sturdis.access.local import clock
from sturdis.access.reach import failover
from sturdis.access.reach.reached import Reached
from sturdis.access.redis.client import Link
from sturdis.data.archive import blocked, notices, restores
from sturdis.data.archive.exports.run import Exported, Lost
from sturdis.data.archive.interface import Backup, Loss
from sturdis.data.archive.kinds import open_backup
from sturdis.data.restore.auto import decision, restoring
from sturdis.data.restore.auto import server as live
from sturdis.data.restore.auto.decision import Follower, Outage, ServerFacts
from sturdis.errors import SturdisError, suppress_codes
from sturdis.model.auto_restore import AutoRestore
from sturdis.text.logs import Logger

logger = Logger(__name__)

POLL_SECONDS = 2.0

SUSPENDED_MS = 5_000
"""A pause between two polls that is longer than this was not planned."""

TAKE_OVER_MS = 60_000
"""After this long, a process continues the restore that another one has started."""

MAX_ATTEMPTS = 3

STOP_SECONDS = 5.0

RESTART_KINDS = ("restart", "rollback")


class Warned(Struct, frozen=True):
    """Notice of a problem with an automatic restore."""

    what: str
    do: str = ""


class _StoppedError(Exception):
    """Cancels a restore. The next backup process continues it."""


class AutoRestorer:
    """Restores the jobs that a restart or a failover has lost.

    Args:
        server: The server that is backed up, with a user that may write.
        address: The backup's location.
        report: Called with each result and each problem, from another thread.
        program: The binary for the temporary Redis server; None picks an installed one.

    Raises:
        SturdisError: As for `server.require_usable`; `archive.store`.
    """

    def __init__(
        self,
        server: Reached,
        address: str,
        report: Callable[[AutoRestore | Warned], None],
        program: str | None = None,
    ) -> None:
        live.require_usable(server)
        self._server = server
        self._address = address
        self._report = report
        self._request = restoring.request(address, program)
        self._follower = Follower(_last_stored_ms(address))
        self._began_ms = clock.now_ms()
        self._link: Link | None = None
        self._facts: ServerFacts | None = None
        self._is_attached = False
        """Whether this process writes the backup. Until then, it may be waiting for another."""
        self._is_current = False
        self._has_news = False
        self._reported_ms = 0
        """When the backup last reported a loss. A restore follows that report in the log."""
        self._settled = ""
        """The run ID of the last server process that needs nothing more."""
        self._claimed = ""
        self._attempts = 0
        self._wake = Event()
        self._stop = Event()

    def hear(self, notice: object) -> None:
        """Take a notice of the backup process; any thread may call this."""
        if isinstance(notice, notices.Interrupted):
            self._is_current = False
        elif isinstance(notice, notices.Followed | notices.Recovered | Exported):
            self._is_attached = True
            self._is_current = True
        elif isinstance(notice, notices.Shrunk | Lost):
            self._reported_ms = clock.now_ms()
        if isinstance(notice, notices.Followed | notices.Shrunk | Exported | Lost):
            self._has_news = True
            self._wake.set()

    @contextmanager
    def running(self) -> Iterator[None]:
        """Poll and restore in the background during the block."""
        # Two threads, so that a long restore does not hide a restart.
        threads = [Thread(target=loop, daemon=True) for loop in (self._poll, self._act)]
        self._see()
        for thread in threads:
            thread.start()
        try:
            yield
        finally:
            self._stop.set()
            self._wake.set()
            for thread in threads:
                thread.join(STOP_SECONDS)

    def _poll(self) -> None:
        paused_ms = clock.now_ms()
        while not self._stop.wait(POLL_SECONDS if self._facts else POLL_SECONDS / 4):
            if (pause_ms := clock.now_ms() - paused_ms) > SUSPENDED_MS:
                self._follower.note_suspension(pause_ms)
            self._see()
            paused_ms = clock.now_ms()
        self._disconnect()

    def _see(self) -> None:
        is_current = self._is_current
        try:
            if self._link is None:
                address = failover.current_address(self._server)
                self._server = dataclasses.replace(self._server, address=address)
                self._link = Link(address)
            facts = live.facts(self._link)
        except SturdisError:
            facts = None
        if facts is None or not facts.is_ready:
            facts = None
            self._disconnect()
        self._follower.see(clock.now_ms(), facts, is_current=is_current)
        is_another = facts and (self._facts is None or self._facts.run_id != facts.run_id)
        self._facts = facts
        if is_another:
            self._has_news = True
            self._wake.set()

    def _disconnect(self) -> None:
        if self._link is not None:
            self._link.close()
        self._link = None

    def _act(self) -> None:
        while not self._stop.is_set():
            self._wake.wait(POLL_SECONDS)
            self._wake.clear()
            facts = self._facts
            if self._has_news and self._is_attached and facts and facts.run_id != self._settled:
                self._has_news = False
                try:
                    self._look(facts.run_id)
                except _StoppedError:
                    return
                except SturdisError as error:
                    logger.debug("retrying the automatic restore after %s", error)
                    self._has_news = True

    def _checkpoint(self) -> None:
        if self._stop.is_set():
            raise _StoppedError

    def _look(self, run_id: str) -> None:
        """Restore, or decide not to restore, the losses of the current server process."""
        backup = open_backup(self._address)
        records = restores.automatic(backup.store)
        record = next((record for record in records if record.run_id == run_id), None)
        if record and record.state in ("restored", "failed"):
            self._settled = run_id
        elif record and record.state == "started":
            self._continue(backup, record)
        elif not self._follower.outages:
            self._settled = run_id
        elif self._reported_ms < self._follower.outages[0].current_ms:
            logger.debug("the backup has reported no loss since the server restarted")
        elif losses := self._losses(backup, records):
            self._decide(backup, losses, records)

    def _losses(self, backup: Backup, records: Sequence[AutoRestore]) -> dict[Outage, Loss]:
        """Return the loss of each outage that this process knows, and that nobody has judged."""
        judged = {loss for record in records if record.state != "started" for loss in record.losses}
        losses: dict[Outage, Loss] = {}
        for loss in backup.status(None, use="routine").losses:
            is_candidate = loss.is_certain and loss.kind in RESTART_KINDS and loss.queues
            outage = self._follower.outage_before(loss.noticed_ms)
            if is_candidate and outage and loss.short_id not in judged:
                losses[outage] = loss
        return losses

    def _decide(
        self, backup: Backup, losses: dict[Outage, Loss], records: Sequence[AutoRestore]
    ) -> None:
        with self._server.link() as link:
            facts = live.facts(link, with_flushes=True)
        if facts is None or self._facts is None or facts.run_id != self._facts.run_id:
            return  # the next poll brings news
        now_ms = clock.now_ms()
        restarts_ms = [record.time_ms for record in records if record.time_ms < self._began_ms]
        restarts_ms += (outage.seen_ms for outage in self._follower.outages)
        reasons = (
            decision.obstacle(loss.came_back, facts, outage, restarts_ms, now_ms)
            for outage, loss in losses.items()
        )
        reason = next(filter(None, reasons), "")
        record = AutoRestore(
            run_id=facts.run_id,
            time_ms=now_ms,
            state="skipped" if reason else "started",
            cause=decision.cause_of(facts, [*losses][-1]),
            losses=tuple(loss.short_id for loss in losses.values()),
            queues=tuple(dict.fromkeys(queue for loss in losses.values() for queue in loss.queues)),
            jobs=sum(loss.jobs or 0 for loss in losses.values()),
            is_older=any(loss.came_back == "older" for loss in losses.values()),
            reason=reason,
        )
        if reason:
            self._settled = facts.run_id
            self._finish(backup, record)
        elif restores.claim(backup.store, record):
            self._claimed = facts.run_id
            self._attempts = 0
            self._report(record)
            self._restore(backup, [*losses.values()], record)
        else:
            self._has_news = True

    def _continue(self, backup: Backup, record: AutoRestore) -> None:
        """Continue a restore after an error, or after its process has crashed."""
        age_ms = clock.now_ms() - record.time_ms
        is_ours = self._claimed == record.run_id or record.time_ms < self._began_ms
        if not is_ours and age_ms < TAKE_OVER_MS:
            self._has_news = True
        elif age_ms > decision.MAX_AGE_MS:
            reason = "the backup process was stopped before it had finished"
            self._finish(backup, replace(record, state="failed", reason=reason))
        else:
            status = backup.status(self._server, use="routine")
            losses = [loss for loss in status.losses if loss.short_id in record.losses]
            self._restore(backup, losses, record)

    def _restore(self, backup: Backup, losses: Sequence[Loss], started: AutoRestore) -> None:
        self._attempts += 1
        attempt = restoring.Restoring(backup, self._request, self._server, self._checkpoint)
        try:
            # The newest first: restored jobs go to the front, so the oldest then run first.
            record = attempt.run(sorted(losses, key=lambda loss: -loss.time_ms), started)
        except SturdisError as error:
            if self._attempts < MAX_ATTEMPTS:
                raise
            record = replace(started, state="failed", reason=f"{error.what}: {error.why}")
        self._settled = started.run_id
        self._finish(backup, record)
        if record.state == "restored":
            try:
                stuck = attempt.check(record).stuck
            except SturdisError as error:
                self._report(Warned(f"could not check the restored queues: {error.what}"))
                return
            for problem, fix in blocked.described(stuck, self._server.commands):
                self._report(Warned(problem, fix))

    def _finish(self, backup: Backup, record: AutoRestore) -> None:
        record = replace(record, time_ms=clock.now_ms())
        self._report(record)
        with suppress(SturdisError):  # the backup process reports a failing store
            restores.update(backup.store, record)


def _last_stored_ms(address: str) -> int:
    """Return when a backup last stored something; 0 if it is new."""
    with suppress_codes("archive.none"):
        return open_backup(address).last_stored_ms()
    return 0
