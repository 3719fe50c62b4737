"""Decides whether an application that waits for an automatic restore may start."""

import time
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from threading import Lock
from typing import TYPE_CHECKING

from sturdis.access import deadline
from sturdis.access.local import clock
from sturdis.protect.backup import BackupSupervisor

if TYPE_CHECKING:
    from concurrent import futures

MAX_WAIT_SECONDS = 300.0

MAX_FAILING_SECONDS = 60.0
"""The shorter limit that applies while Redis is up, but the backup is not working."""

MAX_KNOWN_SERVERS = 64
"""An address can alternate between several nodes, which must not restart the wait forever."""

READ_SECONDS = 2.0

MIN_READ_INTERVAL_SECONDS = 0.25
"""Requests need no password, so they must not be able to load Redis."""


class RestoreReadiness:
    """Answers /readyz.

    Args:
        backup: Knows which server process the restorer has finished with.
        read_run_id: Returns the server's run ID, or an empty string if it is unreachable.
        now: Returns the time in seconds.
    """

    def __init__(
        self,
        backup: BackupSupervisor,
        read_run_id: Callable[[], str],
        now: Callable[[], float] = time.monotonic,
    ) -> None:
        self._backup = backup
        self._read_run_id = read_run_id
        self._now = now
        self._lock = Lock()
        self._read: futures.Future[str] | None = None
        self._next_read_at = 0.0
        self._run_ids: deque[str] = deque(maxlen=MAX_KNOWN_SERVERS)
        self._waiting_since: float | None = None

    def is_ready(self) -> bool:
        """Return whether the current server needs no restore, or the wait has lasted too long."""
        # Redis may have restarted a moment ago, before the backup process has noticed.
        run_id = self._fetch_run_id()
        with self._lock:
            now = self._now()
            if self._backup.refusal or (run_id and run_id == self._backup.checked_run_id):
                self._waiting_since = None
                return True
            is_new_server = run_id not in ("", *self._run_ids)
            if is_new_server:
                self._run_ids.append(run_id)
            if self._waiting_since is None or is_new_server:
                self._waiting_since = now
            limit = MAX_FAILING_SECONDS if run_id and self._backup.failure else MAX_WAIT_SECONDS
            return now - self._waiting_since >= limit

    def _fetch_run_id(self) -> str:
        with self._lock:
            if self._read is None or self._read.done():
                self._read = deadline.start_call(self._read_throttled)
            read = self._read
        with suppress(TimeoutError):
            return read.result(READ_SECONDS)
        return ""

    def _read_throttled(self) -> str:
        clock.sleep(max(0.0, self._next_read_at - time.monotonic()))
        self._next_read_at = time.monotonic() + MIN_READ_INTERVAL_SECONDS
        return self._read_run_id()
