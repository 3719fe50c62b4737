"""A persistent, thread-safe connection that reconnects automatically."""

import threading
from collections.abc import Sequence
from typing import TYPE_CHECKING

from sturdis.access.redis import budget
from sturdis.errors import SturdisError
from sturdis.model.address import Address
from sturdis.model.replies import Command, Reply
from sturdis.text.logs import Logger

if TYPE_CHECKING:
    from sturdis.access.redis.client import RedisConnection

logger = Logger(__name__)


REPLY_TIMEOUT_SECONDS = 1.0
"""Reply timeout, kept well below the 10 s that Prometheus allows for a scrape."""

MAX_PIPELINE_COMMANDS = 1_000
"""Maximum commands per pipeline. This blocks other clients for about 1 ms."""


class ReconnectingConnection:
    """Connects on first use and reconnects if the connection has been lost.

    Commands are resent after a reconnect, so they must be read-only.
    """

    def __init__(self, address: Address) -> None:
        self._address = address
        self._conn: RedisConnection | None = None
        self._lock = threading.Lock()

    def call_all(self, commands: Sequence[Command]) -> list[Reply]:
        """Execute several commands and return their replies.

        Raises:
            TargetError: The server is unreachable or does not respond.
            AccessError: The server rejects the credentials.
        """
        replies: list[Reply] = []
        for start in range(0, len(commands), MAX_PIPELINE_COMMANDS):
            with self._lock:
                replies += self._send(commands[start : start + MAX_PIPELINE_COMMANDS])
        return replies

    def close(self) -> None:
        """Close the connection, if there is one."""
        with self._lock:
            self._disconnect()

    def _send(self, commands: Sequence[Command]) -> Sequence[Reply]:
        from sturdis.access.redis.client import RedisConnection

        was_connected = self._conn is not None
        try:
            if self._conn is None:
                self._conn = RedisConnection(self._address, reply_seconds=REPLY_TIMEOUT_SECONDS)
            return self._conn.call_all(commands)
        except SturdisError as error:
            self._disconnect()
            if was_connected and error.code == "target.lost":
                logger.debug("retrying on a new connection after %s", error)
                return self._send(commands)
            raise

    def _disconnect(self) -> None:
        if self._conn is not None:
            self._conn.close()
        self._conn = None
        budget.reset_budget(self)
