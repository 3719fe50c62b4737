"""Decides whether jobs can have run while a backup process had no connection to its server."""

import math
from collections.abc import Hashable

MAX_UNSEEN_SECONDS = 5.0
"""How long the old server, and then the new one, may have been running without a connection."""

MAX_RESTART_SECONDS = 60.0
"""The longest outage that counts as a restart. A longer one can hide another server process."""


class Downtime:
    """The time from losing a server until a server answers again, in monotonic seconds.

    A network cut looks like a stopped server. Only a refused connection, or an answer from another
    process, shows that the old process has stopped.

    Args:
        process: Identifies the server process that was lost.
        since: The last contact with it.
    """

    def __init__(self, process: Hashable, since: float) -> None:
        self._process = process
        self._since = since
        self._first_refused_at = math.inf
        self._last_refused_at = since
        self.has_ended = False
        self._successor: Hashable = None

    def record_failure(self, error: Exception, now: float) -> None:
        """Record a failed attempt to connect."""
        if isinstance(error.__cause__, ConnectionRefusedError | FileNotFoundError):
            self._first_refused_at = min(self._first_refused_at, now)
            self._last_refused_at = now

    def record_pause(self, process: Hashable, now: float) -> None:
        """Record that a process accepts no writes, because it is shutting down."""
        if process == self._process and now - self._since <= MAX_UNSEEN_SECONDS:
            self._since = self._last_refused_at = now

    def record_answer(self, process: Hashable, now: float) -> None:
        """Record that a server process has answered. Only the first answer counts."""
        if self.has_ended:
            return
        self.has_ended = True
        if process != self._process and self._is_observed(now):
            self._successor = process

    def is_server_stopped(self, now: float) -> bool:
        """Return whether the server was seen to stop, and no process has answered since."""
        return not self.has_ended and self._first_refused_at <= now and self._is_observed(now)

    def _is_observed(self, now: float) -> bool:
        old_seconds = min(self._first_refused_at, now) - self._since
        new_seconds = now - self._last_refused_at
        is_short = now - self._since < MAX_RESTART_SECONDS
        return max(old_seconds, new_seconds) <= MAX_UNSEEN_SECONDS and is_short

    def was_only_restart(self, process: Hashable) -> bool:
        """Return whether a process replaced the lost one before that could run more jobs."""
        return bool(process) and process == self._successor
