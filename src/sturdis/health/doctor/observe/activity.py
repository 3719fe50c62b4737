"""Follows workers that may be reconnecting or restarting, and reads which commands were slow."""

import time
from collections.abc import Callable, Mapping, Sequence

from sturdis.access.local import clock
from sturdis.access.redis import budget
from sturdis.access.redis.client import Link
from sturdis.health.doctor.facts import Client, Departure, Reconnect, SlowCommand
from sturdis.health.doctor.judge.connections import POLL_SECONDS, is_in_first_read, reopened_readers
from sturdis.model.facts import Unseen
from sturdis.model.replies import Reply, count, number, text, texts

Clients = Sequence[Client] | Unseen

LOOK_SECONDS = 0.5
"""Interval between calls of CLIENT LIST."""

BACK_SECONDS = 3
"""A worker is expected to reconnect within this time after its first disconnect."""


def follow_readers(
    earlier: Clients, latest: Clients, look: Callable[[], Clients]
) -> list[Reconnect]:
    """Poll CLIENT LIST to see whether reopened blocking connections are closed again.

    Polling lasts up to `POLL_SECONDS`, and is skipped if neither sample has such a connection.
    """
    if isinstance(earlier, Unseen) or isinstance(latest, Unseen):
        return []
    began = now = time.monotonic()
    until = began + BACK_SECONDS if reopened_readers(earlier) else began
    followed: dict[str, tuple[Client, float]] = {}  # address -> (last state, time opened)
    reconnects: dict[str, Reconnect] = {}
    while not isinstance(latest, Unseen):
        connected = {client.address for client in latest}
        cut: dict[tuple[str, str], list[str]] = {}
        for address, (old, _opened) in followed.items():
            if address not in connected and is_in_first_read(old):
                cut.setdefault((old.name, old.host), []).append(address)
        for reader in reopened_readers(latest):
            opened = now - (reader.age or 0)
            if reader.address not in followed and (same := cut.get((reader.name, reader.host))):
                reconnects.setdefault(
                    reader.address, Reconnect(reader, opened - followed.pop(same.pop())[1])
                )
            if reader.address not in reconnects:
                followed[reader.address] = reader, opened
                until = now + BACK_SECONDS
        if now >= min(until, began + POLL_SECONDS) or (reconnects and not followed):
            break
        clock.sleep(LOOK_SECONDS)
        latest, now = look(), time.monotonic()
    return list(reconnects.values())


MOST_TRACKED = 300
"""With more connections than this, CLIENT LIST is too expensive to poll."""


class DepartureLog:
    """Polls CLIENT LIST to detect closed named connections, a sign of crashing workers."""

    def __init__(self, first: Sequence[Client], look: Callable[[], Clients]) -> None:
        self._look = look
        self._began = time.monotonic()
        self._open = {
            client.address: (client, self._began - (client.age or 0))
            for client in first
            if client.name
        }
        self._closed: list[tuple[Client, float, float]] = []

    @property
    def seconds(self) -> float:
        """The time since tracking started."""
        return time.monotonic() - self._began

    def poll(self) -> None:
        """List the connections once."""
        clients, now = self._look(), time.monotonic()
        if isinstance(clients, Unseen):
            return
        named = {client.address: client for client in clients if client.name}
        for address in self._open.keys() - named.keys():
            self._closed.append((*self._open.pop(address), now))
        for address, client in named.items():
            earlier, opened = self._open.get(address, (client, now))
            self._open[address] = earlier if earlier.has_fetched else client, opened

    def departures(self) -> list[Departure]:
        """Return the connections that have closed so far, the earliest first."""
        now = time.monotonic()
        return [
            Departure(client, now - opened, now - closed) for client, opened, closed in self._closed
        ]


SLOW_ENTRIES = 64

SLOW_ENTRY_BYTES = 32 * 160
"""Estimated size of a SLOWLOG entry, which holds up to 32 truncated arguments."""

SCRIPTS = ("eval", "evalsha")


def slow_commands(link: Link, info: Mapping[str, str]) -> list[SlowCommand]:
    """Return the newest SLOWLOG entries, or an empty list if the command is denied.

    `info` supplies the server's current time.
    """
    now = number(info, "server_time_usec") / 1e6 or time.time()
    log = link.call("SLOWLOG", "GET", budget.page(link, SLOW_ENTRIES, SLOW_ENTRY_BYTES))
    entries = (_slow_command(entry, now) for entry in (log if isinstance(log, tuple) else ()))
    return [entry for entry in entries if entry]


def _slow_command(entry: Reply, now: float) -> SlowCommand | None:
    match entry:
        case (_id, at, microseconds, tuple() as words, *client) if words:
            name, *arguments = texts(words) or ("",)
            if name.lower() in SCRIPTS:  # the script, the number of keys, and the keys
                arguments = arguments[2:] if arguments[1:2] != ["0"] else []
            return SlowCommand(
                age=max(0, now - count(at)),
                seconds=count(microseconds) / 1e6,
                command=name.lower(),
                key=arguments[0] if arguments else "",
                host=text(client[0]).rpartition(":")[0] if client else "",
            )
    return None
