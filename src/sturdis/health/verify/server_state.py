"""Read-only detection of write pauses and sentinels, which INFO does not report."""

from contextlib import suppress

from sturdis.access.local import clock
from sturdis.access.redis.client import MAX_CONNECTION_SECONDS, RedisConnection
from sturdis.errors import TargetError
from sturdis.health.verify.own_keys import VERIFY_KEY_PREFIX
from sturdis.model import replies

MIN_PAUSE_SECONDS = 1.0
"""Minimum write pause to report. Shorter pauses are normal during a graceful failover."""

PROMPT_REPLY_SECONDS = 0.1
"""How long the probe may take, beyond a round trip, before CLIENT LIST is asked for the reason."""

PAUSE_PROBE_KEY = f"{VERIFY_KEY_PREFIX}:paused"

HELLO_CHANNEL = "__sentinel__:hello"
"""The channel that sentinels subscribe to on every server they monitor."""


def are_writes_paused(connection: RedisConnection, key: str = PAUSE_PROBE_KEY) -> bool:
    """Return whether writes are paused by CLIENT PAUSE WRITE or FAILOVER.

    The probe runs PFCOUNT on a nonexistent key. It changes nothing, but a write pause blocks it
    because it may update a cached count. A cluster node must own `key`, because it redirects
    commands for other nodes' keys even during a pause.
    """
    command = ("PFCOUNT", key)
    try:
        with (
            RedisConnection(connection.address, life_seconds=MAX_CONNECTION_SECONDS) as probe,
            probe.override_timeout(probe.round_trip_seconds + PROMPT_REPLY_SECONDS),
            suppress(TargetError),  # a timeout also closes the connection
        ):
            probe.call(*command)
            return False
        with RedisConnection(connection.address, life_seconds=MAX_CONNECTION_SECONDS) as probe:
            # The first reply shows that the server has read the whole packet.
            probe.send(("CLIENT", "ID"), command)
            client = probe.receive()
            if not isinstance(client, int) or not _is_blocked(connection, client):
                return False
            clock.sleep(MIN_PAUSE_SECONDS)
            return _is_blocked(connection, client)
    except TargetError:  # could not open a second connection
        return False


def _is_blocked(connection: RedisConnection, client: int) -> bool:
    client_list = connection.call("CLIENT", "LIST", "ID", client)
    return "b" in replies.parse_subfields(replies.as_text(client_list), between=" ").get(
        "flags", ""
    )


def has_sentinels(connection: RedisConnection) -> bool | None:
    """Return whether a sentinel is connected, or None if PUBSUB is rejected."""
    match connection.call("PUBSUB", "NUMSUB", HELLO_CHANNEL):
        case (_channel, int() as subscribers):
            return subscribers > 0
    return None
