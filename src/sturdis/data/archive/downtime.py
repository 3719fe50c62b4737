"""Decides whether jobs can have run while a backup process had no connection to its server."""

import math
from collections.abc import Hashable

MAX_STOP_SECONDS = 5.0
"""How soon after a connection ends there must be evidence that the server has stopped."""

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
        self._refused_at = math.inf
        self._has_ended = False
        self._successor: Hashable = None

    def record_failure(self, error: Exception, now: float) -> None:
        """Record a failed attempt to connect."""
        if isinstance(error.__cause__, ConnectionRefusedError | FileNotFoundError):
            self._refused_at = min(self._refused_at, now)

    def record_pause(self, process: Hashable, now: float) -> None:
        """Record that a process accepts no writes, because it is shutting down."""
        if process == self._process and now - self._since <= MAX_STOP_SECONDS:
            self._since = now

    def record_answer(self, process: Hashable, now: float) -> None:
        """Record that a server process has answered. Only the first answer counts."""
        if self._has_ended:
            return
        self._has_ended = True
        stopped_soon = min(self._refused_at, now) - self._since <= MAX_STOP_SECONDS
        is_short = now - self._since < MAX_RESTART_SECONDS
        if process != self._process and stopped_soon and is_short:
            self._successor = process

    def was_only_restart(self, process: Hashable) -> bool:
        """Return whether a process replaced the lost one before that could run more jobs."""
        return bool(process) and process == self._successor
