"""Tells whether two processes reach the same server, if that server hides its IDs.

The owner publishes each token that it answers. Only a subscriber on the same server receives it.
"""

import secrets
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress

from sturdis.access.connect.connected_server import ConnectedServer
from sturdis.access.redis.client import RedisConnection
from sturdis.errors import SturdisError

CHANNEL = "sturdis:deployments"

DELIVERY_SECONDS = 2.0


def publish(server: ConnectedServer, token: str) -> bool:
    """Publish a token, and return whether the server has accepted it."""
    with suppress(SturdisError), RedisConnection(server.address) as conn:
        return isinstance(conn.call("PUBLISH", CHANNEL, token), int)
    return False


class TokenSubscription:
    """Receives the tokens that are published on one server."""

    def __init__(self, server: ConnectedServer, conn: RedisConnection) -> None:
        self._server = server
        self._conn = conn

    def has_missed(self, token: str) -> bool:
        """Return whether a published token did not arrive, although a later message did."""
        probe = secrets.token_hex(8)
        has_probe = False
        is_sent = publish(self._server, probe)
        with suppress(SturdisError), self._conn.override_timeout(DELIVERY_SECONDS):
            # This waits for the timeout, because a proxy with several nodes can reorder messages.
            while is_sent and isinstance(message := self._conn.receive(), tuple):
                if message[-1] == token.encode():
                    return False
                has_probe |= message[-1] == probe.encode()
        return has_probe


@contextmanager
def subscribe(server: ConnectedServer) -> Iterator[TokenSubscription | None]:
    """Subscribe during the block. Yield None if the server refuses that."""
    with ExitStack() as stack:
        subscription = None
        with suppress(SturdisError):
            conn = stack.enter_context(RedisConnection(server.address))
            conn.send(("SUBSCRIBE", CHANNEL))
            if isinstance(conn.receive(), tuple):
                subscription = TokenSubscription(server, conn)
        yield subscription
