"""Track reconnecting or restarting workers, and collect slow commands."""

import hashlib
import re
import time
from collections.abc import Callable, Mapping, Sequence

from msgspec.structs import replace

from sturdis.access.local import clock
from sturdis.access.redis import budget
from sturdis.access.redis.client import RedisConnection
from sturdis.health.doctor.facts import ClientConnection, ClosedConnection, Reconnect, SlowCommand
from sturdis.health.doctor.rules.clients.connections import (
    MAX_BLOCKING_READ_SECONDS,
    find_reopened_readers,
    is_in_first_read,
)
from sturdis.health.doctor.rules.clients.shared_connections import is_congested
from sturdis.model.bullmq.operations import identify_operation
from sturdis.model.facts import Unavailable
from sturdis.model.replies import CLIENT_NAME, Reply, as_int, as_text, decode_strings, get_int_field

Clients = Sequence[ClientConnection] | Unavailable

CLIENT_POLL_SECONDS = 0.5
"""CLIENT LIST poll interval in seconds."""

RECONNECT_SECONDS = 3
"""Expected maximum time for a worker to reconnect after its first disconnect."""


def track_reconnects(
    earlier: Clients, latest: Clients, look: Callable[[], Clients]
) -> list[Reconnect]:
    """Poll CLIENT LIST to see whether reopened blocking connections are closed again.

    Polling lasts up to `MAX_BLOCKING_READ_SECONDS`, and is skipped if neither sample has such a
    connection.
    """
    if isinstance(earlier, Unavailable) or isinstance(latest, Unavailable):
        return []
    started_at = now = time.monotonic()
    deadline = started_at + RECONNECT_SECONDS if find_reopened_readers(earlier) else started_at
    tracked_readers: dict[
        str, tuple[ClientConnection, float]
    ] = {}  # address -> (last state, time opened)
    reconnects: dict[str, Reconnect] = {}
    while not isinstance(latest, Unavailable):
        connected = {client.address for client in latest}
        closed_addresses: dict[tuple[str, str], list[str]] = {}
        for address, (previous, _opened_at) in tracked_readers.items():
            if address not in connected and is_in_first_read(previous):
                closed_addresses.setdefault((previous.name, previous.host), []).append(address)
        for reader in find_reopened_readers(latest):
            opened_at = now - (reader.age or 0)
            if reader.address not in tracked_readers and (
                candidates := closed_addresses.get((reader.name, reader.host))
            ):
                reconnects.setdefault(
                    reader.address,
                    Reconnect(reader, opened_at - tracked_readers.pop(candidates.pop())[1]),
                )
            if reader.address not in reconnects:
                tracked_readers[reader.address] = reader, opened_at
                deadline = now + RECONNECT_SECONDS
        if now >= min(deadline, started_at + MAX_BLOCKING_READ_SECONDS) or (
            reconnects and not tracked_readers
        ):
            break
        clock.sleep(CLIENT_POLL_SECONDS)
        latest = look()
        now = time.monotonic()
    return list(reconnects.values())


MAX_TRACKED_CONNECTIONS = 300
"""Connection count above which CLIENT LIST is too expensive to poll."""


class DisconnectTracker:
    """Polls CLIENT LIST to detect closed named connections, a sign of crashing workers."""

    def __init__(self, first: Sequence[ClientConnection], look: Callable[[], Clients]) -> None:
        self._list_clients = look
        self._started_at = time.monotonic()
        self._open = {
            client.address: (client, self._started_at - (client.age or 0))
            for client in first
            if client.name
        }
        self._closed: list[tuple[ClientConnection, float, float]] = []
        self.congested = {client.address: client for client in filter(is_congested, first)}
        """Also recorded here, since a single CLIENT LIST often misses them."""

    @property
    def elapsed_seconds(self) -> float:
        """The time since tracking started."""
        return time.monotonic() - self._started_at

    def poll(self) -> None:
        """Poll CLIENT LIST once."""
        clients = self._list_clients()
        now = time.monotonic()
        if isinstance(clients, Unavailable):
            return
        self.congested |= {client.address: client for client in filter(is_congested, clients)}
        named_clients = {client.address: client for client in clients if client.name}
        for address in self._open.keys() - named_clients.keys():
            self._closed.append((*self._open.pop(address), now))
        for address, client in named_clients.items():
            earlier, opened_at = self._open.get(address, (client, now))
            self._open[address] = earlier if earlier.has_fetched else client, opened_at

    def get_disconnects(self) -> list[ClosedConnection]:
        """Return the connections that have closed so far, earliest first."""
        now = time.monotonic()
        return [
            ClosedConnection(client, now - opened_at, now - closed_at)
            for client, opened_at, closed_at in self._closed
        ]


MAX_SLOWLOG_ENTRIES = 64

SLOW_ENTRY_BYTES = 32 * 160
"""Estimated size of a SLOWLOG entry, which holds up to 32 truncated arguments."""

SCRIPT_COMMANDS = ("eval", "evalsha", "eval_ro", "evalsha_ro", "fcall", "fcall_ro")

SHA_DIGITS_SHOWN = 8


def read_slow_commands(conn: RedisConnection, info: Mapping[str, str]) -> list[SlowCommand]:
    """Return the newest SLOWLOG entries, or an empty list if the command is denied.

    `info` supplies the server's current time.
    """
    now = get_int_field(info, "server_time_usec") / 1e6 or time.time()
    log = conn.call(
        "SLOWLOG", "GET", budget.clamp_page_size(conn, MAX_SLOWLOG_ENTRIES, SLOW_ENTRY_BYTES)
    )
    return parse_slowlog(log, now)


def parse_slowlog(log: Reply, now: float) -> list[SlowCommand]:
    """Parse the reply to SLOWLOG GET, given the server's Unix time."""
    entries = (
        _parse_slowlog_entry(entry, now) for entry in (log if isinstance(log, tuple) else ())
    )
    commands = []
    script = None
    # A script is logged after the commands that it ran, so it comes first in the reply.
    for entry in filter(None, entries):
        if not entry.is_nested:
            script = entry if entry.command in SCRIPT_COMMANDS else None
        commands.append(_attribute_to_script(entry, script) if script else entry)
    return commands


def _attribute_to_script(entry: SlowCommand, script: SlowCommand) -> SlowCommand:
    return replace(
        entry,
        host=script.host,
        operation=script.operation,
        script=script.script,
        is_own=script.is_own,
    )


def _parse_slowlog_entry(entry: Reply, now: float) -> SlowCommand | None:
    match entry:
        case (_id, timestamp, microseconds, tuple() as argv, *client) if argv:
            name, *keys = decode_strings(argv) or ("",)
            operation = sha = ""
            if name.lower() in SCRIPT_COMMANDS and keys[1:]:
                script, _count, *arguments = keys
                key_count = as_int(argv[2])
                keys = arguments[:key_count]
                operation = identify_operation(keys, arguments[key_count:])
                sha = _get_script_sha(name.lower(), script)
            address, client_name, *_more = *map(as_text, client), "", ""
            is_nested = bool(client) and address in ("", "?:0")
            return SlowCommand(
                age=max(0, now - as_int(timestamp)),
                seconds=as_int(microseconds) / 1e6,
                command=name.lower(),
                key=keys[0] if keys else "",
                host="" if is_nested else address.rpartition(":")[0],
                operation=operation,
                script=sha[:SHA_DIGITS_SHOWN],
                is_nested=is_nested,
                is_own=client_name == CLIENT_NAME,
            )
    return None


def _get_script_sha(command: str, script: str) -> str:
    """Identify a script without its source, which may contain data. SLOWLOG cuts long sources."""
    if re.fullmatch(r"[0-9a-fA-F]{40}", script):
        return script
    if command not in ("eval", "eval_ro") or script.endswith(" more bytes)"):
        return ""
    return hashlib.sha1(script.encode(errors="replace"), usedforsecurity=False).hexdigest()
