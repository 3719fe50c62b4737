"""Wait for clients to be switched manually when Sturdis cannot redirect them."""

import threading
import time
from collections.abc import Callable, Sequence

from sturdis.data.migrate import preflight
from sturdis.data.migrate.server import CLIENT_NAME, MigrationServer
from sturdis.text.units import pluralize

POLL_SECONDS = 0.2

WAIT_SECONDS = 600.0
"""Default timeout for all clients to disconnect from a server."""


class ManualClientSwitch:
    """Waits for the user to stop and reconfigure clients, without disconnecting them.

    Args:
        seconds: How long to wait for them to disconnect.
        on_progress: Called with progress messages.
    """

    def __init__(self, seconds: float, on_progress: Callable[[str], None]) -> None:
        self._timeout = seconds
        self._on_progress = on_progress

    def prepare(self, leader: MigrationServer) -> None:
        """Wait until all clients have disconnected.

        Raises:
            MigrateError: `migrate.clients`.
        """
        deadline = time.monotonic() + self._timeout
        pause = threading.Event()
        while clients := preflight.parse_clients(leader.list_clients(), CLIENT_NAME):
            if time.monotonic() > deadline:
                raise preflight.clients_connected_error(str(leader), clients)
            self._on_progress(
                f"waiting for {pluralize(len(clients), 'client')} to disconnect from {leader}"
            )
            pause.wait(POLL_SECONDS)

    def hold(self, leader: MigrationServer) -> None:
        """Do nothing: all clients have already disconnected."""

    def send_to(self, server: MigrationServer) -> None:
        """Do nothing, since the user reconfigures the clients manually."""

    def see_off(self, _server: MigrationServer) -> Sequence[str]:
        """Return an empty tuple, since all clients have already disconnected."""
        return ()
