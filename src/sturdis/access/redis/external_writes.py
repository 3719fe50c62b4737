"""Detects which keys other clients change while Sturdis writes to a server."""

from contextlib import AbstractContextManager

from sturdis.access.redis.client import RedisConnection
from sturdis.errors import TargetError
from sturdis.model.address import Address
from sturdis.model.replies import ErrorReply

CHANNEL = "__redis__:invalidate"


class ExternalWriteTracker(AbstractContextManager["ExternalWriteTracker"]):
    """Tracks other clients' writes through CLIENT TRACKING's invalidation messages.

    Args:
        conn: Our writing connection, whose own changes are not reported.
        address: The server's address, for the subscriber's connection.
    """

    def __init__(self, conn: RedisConnection, address: Address) -> None:
        self._conn = conn
        self._writer = conn.call("CLIENT", "ID")
        self._listener = RedisConnection(address)
        listener = self._listener.call("CLIENT", "ID")
        subscribed = self._listener.call("SUBSCRIBE", CHANNEL)
        tracking_on = ("CLIENT", "TRACKING", "ON", "BCAST", "NOLOOP", "REDIRECT")
        enabled = conn.call(*tracking_on, listener) if isinstance(listener, int) else None
        self._is_known = enabled == b"OK" and not isinstance(subscribed, ErrorReply)
        self._keys: set[bytes] = set()
        self.passing: set[bytes] = set()
        """Keys that we wrote with a TTL. The server also reports them when they expire."""

    def __exit__(self, *_error: object) -> None:
        self._listener.close()

    def keys(self) -> set[bytes] | None:
        """Return the keys changed by other clients in any database, or None if unknown."""
        try:
            self._is_known = self._is_known and self._drain()
        except TargetError:
            self._is_known = False
        return self._keys if self._is_known else None

    def _drain(self) -> bool:
        """Read pending invalidations; return whether every change was reported by key."""
        # The link has reconnected, which ended the tracking.
        if self._conn.call("CLIENT", "ID") != self._writer:
            return False
        self._listener.send(("PING",))
        while isinstance(message := self._listener.receive(), tuple) and message[0] == b"message":
            if not isinstance(message[2], tuple):  # A null invalidation means FLUSHALL or FLUSHDB.
                return False
            self._keys.update(key for key in message[2] if isinstance(key, bytes))
        return True

    def count_changed_keys(self) -> int:
        """Count the keys changed by other clients, excluding the keys in `passing`."""
        return len((self.keys() or set()) - self.passing)
