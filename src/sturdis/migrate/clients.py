"""The clients of a server whose address is not ours: they are waited for, never cut off."""

import threading
import time
from collections.abc import Callable, Sequence

from sturdis.migrate import preflight
from sturdis.migrate.server import CLIENT_NAME, MovingServer

POLL_SECONDS = 0.2

WAIT_SECONDS = 600.0
"""Longest wait until the clients have left a server, unless another is named."""


class LeavingClients:
    """Clients that have the address of one server, and are stopped and moved by their owners.

    Args:
        seconds: How long to wait until they have left.
        tell: Called with what is waited for.
    """

    def __init__(self, seconds: float, tell: Callable[[str], None]) -> None:
        self._seconds = seconds
        self._tell = tell

    def prepare(self, leader: MovingServer) -> None:
        """Return when no client is connected any more.

        Raises:
            MigrateError: `migrate.clients`.
        """
        end, pause = time.monotonic() + self._seconds, threading.Event()
        while found := preflight.clients(leader.list_clients(), CLIENT_NAME):
            if time.monotonic() > end:
                raise preflight.connected(str(leader), found)
            self._tell(f"clients that still use {leader}: {len(found)}")
            pause.wait(POLL_SECONDS)

    def hold(self, leader: MovingServer) -> None:
        """Do nothing: there are none."""

    def send_to(self, server: MovingServer) -> None:
        """Do nothing: their owners give them the new address."""

    def see_off(self, _server: MovingServer) -> Sequence[str]:
        """Return none: they are stopped."""
        return ()
