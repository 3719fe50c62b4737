"""Disconnects clients from the former master, and finds the clients that remain.

See docs/decisions/migrate.md#remaining-clients.
"""

import time
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence

from sturdis.access.local import clock
from sturdis.data.migrate import preflight
from sturdis.data.migrate.server import CLIENT_NAME, MigrationServer
from sturdis.model import replies
from sturdis.model.address import LOOPBACK_HOSTS

QUIET_SECONDS = 1.5
"""How long to wait for clients to reconnect. BullMQ first reconnects after one second."""

MAX_RECONNECT_SECONDS = 22.0
"""How long to wait for a client that is on neither server. BullMQ backs off for up to 20s."""

MAX_DISCONNECT_SECONDS = 30.0
"""Maximum time to spend disconnecting clients that keep reconnecting while writes are paused."""

MIN_STAY_SECONDS = 2.5
"""How long a connection must last to be reported. Probes and scrapes end sooner."""

MIN_IDLE_SECONDS = 2
"""Idle time from which a connection is not considered to be polling INFO."""

POLL_SECONDS = 0.1


def count_hosts(addresses: Iterable[str]) -> Counter[str]:
    """Count connections by host. Sidecars are skipped, because they never change servers."""
    hosts = (address.rpartition(":")[0].strip("[]") for address in addresses)
    return Counter(host for host in hosts if host not in LOOPBACK_HOSTS)


def list_possible_clients(server: MigrationServer) -> dict[str, Mapping[str, str]]:
    """Return the CLIENT LIST fields of each connection that may be an application's, by address."""
    return {
        fields.get("addr", ""): fields
        for fields in preflight.iter_connections(server.list_clients(), CLIENT_NAME)
        if fields.get("name") != replies.CLIENT_NAME
        and preflight.get_last_command(fields) not in preflight.ADMIN_COMMANDS
    }


def drain_clients(
    server: MigrationServer,
    destination: MigrationServer | None = None,
    expected: Counter[str] | None = None,
) -> Sequence[str]:
    """Disconnect clients until they have moved, and return the addresses that keep reconnecting.

    Clients reconnect until their node applies the Service change. Writes stay paused until then,
    because BullMQ does not resend a flow that was rejected with READONLY.

    Args:
        server: The former master.
        destination: The server on which the clients must appear, or None to skip that check.
        expected: The connections of each host before the switch, or None if unknown.
    """
    started_at = last_disconnect_at = time.monotonic()
    previous: set[str] = set()
    while True:
        server.renew_pause()
        now = time.monotonic()
        current = set(list_possible_clients(server))
        quiet_seconds = now - last_disconnect_at
        if staying := current & previous:  # A probe is gone by the next poll.
            if now - started_at > MAX_DISCONNECT_SECONDS:
                return find_remaining_clients(server)
            if expected is not None:
                expected = expected | count_hosts(staying)
            server.disconnect_clients()
            last_disconnect_at = time.monotonic()
        elif quiet_seconds >= MAX_RECONNECT_SECONDS or (
            quiet_seconds >= QUIET_SECONDS and not current and _have_arrived(destination, expected)
        ):
            return ()
        previous = current
        clock.sleep(POLL_SECONDS)


def _have_arrived(destination: MigrationServer | None, expected: Counter[str] | None) -> bool:
    if destination is None:
        return True
    return expected is not None and expected <= count_hosts(list_possible_clients(destination))


def find_remaining_clients(server: MigrationServer) -> tuple[str, ...]:
    """Return the addresses of the application clients that stay connected to a server."""
    deadline = time.monotonic() + MIN_STAY_SECONDS
    staying = list_possible_clients(server)
    while staying and time.monotonic() < deadline:
        clock.sleep(POLL_SECONDS)
        current = list_possible_clients(server)
        staying = {address: current[address] for address in staying if address in current}
    if staying and "errorstat_READONLY" in server.inspect().info:
        return tuple(staying)  # a health check's PING can hide the client whose write was rejected
    return tuple(address for address, fields in staying.items() if not _is_polling(fields))


def _is_polling(fields: Mapping[str, str]) -> bool:
    command = preflight.get_last_command(fields)
    age, idle = (replies.get_int_field(fields, name) for name in ("age", "idle"))
    # An idle BullMQ client's last command is the INFO that it sent when it connected.
    is_idle_since_connecting = idle >= MIN_IDLE_SECONDS and age - idle <= MIN_IDLE_SECONDS
    return command == "ping" or (command == "info" and not is_idle_since_connecting)
