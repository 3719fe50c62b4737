"""Keeps the backup running in a child process, so that neither part can stall the other."""

import math
import os
import socket
import subprocess
import sys
from contextlib import suppress
from dataclasses import replace
from threading import Event, Lock

import msgspec
from msgspec import structs

from sturdis.access.connect.server import at_address
from sturdis.data.archive import layout
from sturdis.data.archive.ownership.records import read_provisional_ms
from sturdis.data.archive.process.lease import OTHER_SERVER_CODES
from sturdis.data.archive.startup.admission import OtherDeploymentError
from sturdis.data.archive.status.observing import NAME_VARIABLE
from sturdis.data.archive.stores.store import Store, exists
from sturdis.errors import OK, OUTAGE_CODES, ArchiveError, SturdisError
from sturdis.health.watch.alerting.protection import ProcessFailure
from sturdis.model.provisional import CONFIRMATION_HINT, PROVISIONAL_REASON
from sturdis.protect.config import ProtectConfig, ServiceLog
from sturdis.protect.messages import BackupProgress, BackupRequest
from sturdis.protect.retention import choose_retention, describe_retention
from sturdis.text.redaction import redact_passwords
from sturdis.text.units import capitalize

MIN_RETRY_SECONDS = 0.5
MAX_RETRY_SECONDS = 30.0

MAX_STORAGE_RETRY_SECONDS = 4.0


OTHER_SERVER_FIX = (
    "give each Redis server its own STURDIS_BACKUP, and run one instance for it. If this server "
    "has replaced the one that was backed up, deploy once with STURDIS_ADOPT=true"
)


def _adapt_fix(code: str, fix: str) -> str:
    """Adapt advice to `protect`, so that it never starts a second backup process, for example."""
    if code == "access.denied":
        return "check the user and password in REDIS_URL, REDIS_PASSWORD or STURDIS_PASSWORD_FILE"
    return OTHER_SERVER_FIX if code in OTHER_SERVER_CODES else fix


def describe_error(error: SturdisError) -> ProcessFailure:
    """Return an error's reason and its fix for `protect`, without passwords."""
    reason = redact_passwords(f"{error.what}: {error.why}")
    fix = redact_passwords(error.do, keep_users=True)
    if not isinstance(error, OtherDeploymentError):
        fix = _adapt_fix(error.code, fix)
    return ProcessFailure(error.code, reason, fix)


class BackupSupervisor:
    """Starts the backup once Redis and the location respond, and restarts it when it exits."""

    def __init__(self, output: ServiceLog, config: ProtectConfig, store: Store) -> None:
        self._output = output
        self._config = config
        self._store = store
        self._stop = Event()
        self._lock = Lock()
        self._child: tuple[subprocess.Popen[bytes], socket.socket] | None = None
        self._retention: float | None = None
        self._retry_seconds = MIN_RETRY_SECONDS
        self.failure: ProcessFailure | None = None
        self.has_started = Event()
        self.refusal: ProcessFailure | None = None
        self.checked_run_id = ""
        """The last server process whose automatic restore has ended, or was not needed."""

    @property
    def settings_summary(self) -> str:
        """The retention period, whether it applies yet, and whether automatic restores are on."""
        with suppress(SturdisError):  # the backup process reports an unreadable location
            if read_provisional_ms(self._store):
                caveat = f"Nothing is pruned yet: {PROVISIONAL_REASON}"
                return f"{self._describe_settings()}. {caveat}. {capitalize(CONFIRMATION_HINT)}"
        return self._describe_settings()

    def _describe_settings(self) -> str:
        restores = f"Automatic restores are {'on' if self._config.options.auto_restore else 'off'}"
        if self._retention is None:
            return restores
        return f"{restores}, and restore points are {describe_retention(self._retention)}"

    def run(self) -> None:
        """Supervise the backup until `request_stop` is called."""
        while not self._stop.is_set():
            failure = self._run_once()
            if self._stop.is_set():
                return
            if failure != self.failure:
                self._output.warning(
                    "the backup is not running, and will be retried",
                    why=failure.reason,
                    do=failure.fix,
                )
            self.failure = failure
            if failure.code in OUTAGE_CODES:  # jobs are unprotected once Redis is back
                self._retry_seconds = MIN_RETRY_SECONDS
            self._stop.wait(self._retry_seconds)
            limit = (
                MAX_STORAGE_RETRY_SECONDS if failure.code == "archive.store" else MAX_RETRY_SECONDS
            )
            self._retry_seconds = min(limit, 2 * self._retry_seconds)

    def request_stop(self) -> None:
        """Ask the backup process to upload what it has, and to exit."""
        with self._lock:
            self._stop.set()
            if self._child:
                with suppress(OSError):
                    self._child[1].shutdown(socket.SHUT_WR)

    def wait_for_exit(self, seconds: float) -> int:
        """Wait for the backup process after `request_stop`, and return the service's exit code.

        The process is killed if it takes too long.
        """
        if not self._child:
            return OK
        process, _channel = self._child
        with suppress(subprocess.TimeoutExpired):
            process.wait(seconds)
        process.kill()
        was_running = self.failure is None or self.failure.is_retrying
        if process.returncode == OK or not (was_running and self.has_started.is_set()):
            return OK
        self._output.warning("the backup did not stop cleanly, and may lack the last writes")
        return ArchiveError.exit_status

    def _run_once(self) -> ProcessFailure:
        try:
            return self._run_child(self._prepare())
        except SturdisError as error:
            return describe_error(error)
        except OSError as error:
            reason = f"its process could not be run: {error.strerror}"
            return ProcessFailure("", reason, "check the container's memory and process limits")

    def _prepare(self) -> BackupRequest:
        """Reach both sides first, which is much cheaper than starting a process that fails."""
        config = self._config
        exists(self._store, layout.MARKER_FILENAME)
        if self._retention is None:
            self._retention = choose_retention(
                self._store, config.options.keep, self._output.warning
            )
            self._output.info(
                f"Backing up to {config.options.backup}. {self._describe_settings()} "
                "(STURDIS_AUTO_RESTORE, STURDIS_KEEP)."
            )
        at_address(replace(config.target, on_eviction_risk=None), reads_only=True)
        keep = self._retention if math.isfinite(self._retention) else None
        request = config.backup_request
        return structs.replace(request, settings=structs.replace(request.settings, keep=keep))

    def _run_child(self, request: BackupRequest) -> ProcessFailure:
        channel, child_end = socket.socketpair()
        failure = None
        with channel:
            with child_end, self._lock:
                command = (sys.executable, "-P", "-m", self._config.backup_module)
                environ = {**os.environ, NAME_VARIABLE: self._config.options.name or ""}
                process = subprocess.Popen(command, stdin=child_end.fileno(), env=environ)
                channel.sendall(msgspec.json.encode(request) + b"\n")
                self._child = process, channel
                if self._stop.is_set():
                    channel.shutdown(socket.SHUT_WR)
            with suppress(ConnectionError), channel.makefile("rb") as lines:
                for line in lines:
                    failure = self._record_progress(msgspec.json.decode(line, type=BackupProgress))
        exit_code = process.wait()
        ending = (
            f"was killed by signal {-exit_code}" if exit_code < 0 else f"exited with {exit_code}"
        )
        fix = "read the container's log, and check that it has enough memory"
        return failure or ProcessFailure("", f"its process {ending}", fix)

    def _record_progress(self, progress: BackupProgress) -> ProcessFailure | None:
        """Update the state, and return the failure that would explain an exit."""
        code, reason = progress.code, progress.reason
        if progress.checked_run_id:
            self.checked_run_id = progress.checked_run_id
        elif not code:
            self.failure = self.refusal = None
            self._retry_seconds = MIN_RETRY_SECONDS
            self.has_started.set()
        elif progress.state == "refused":
            self._record_refusal(ProcessFailure(code, reason, progress.fix))
            return self.refusal
        elif progress.state == "retrying":
            self.failure = ProcessFailure(code, reason, "", is_retrying=True)
        else:
            return ProcessFailure(code, reason, _adapt_fix(code, progress.fix))
        return None

    def _record_refusal(self, refusal: ProcessFailure) -> None:
        if self.refusal is None:
            self._output.warning(
                "this deployment is not backed up", why=refusal.reason, do=refusal.fix
            )
        self.failure = self.refusal = refusal
        self.has_started.clear()
