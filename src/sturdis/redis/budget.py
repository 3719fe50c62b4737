"""Measures what commands would return, and sends only as many at once as the server has room for.

Sizes are uneven, so nothing is sampled: the bound for a part of a key is the size of the whole key.
"""

import math
import time
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Protocol
from weakref import WeakKeyDictionary

from sturdis import replies as infos
from sturdis.redis.room import LARGEST_ITEM, MAX_BYTES, MIN_BYTES, Purpose, Room, batches, room_of
from sturdis.replies import Command, ErrorReply, Reply, text

NO_ROOM = ErrorReply("the server has too little free memory to send it")
"""Stands for the reply to a command that was not sent."""

LONG_FIELDS = (b"data", b"failedReason", b"opts", b"progress", b"returnvalue", b"stacktrace")
"""A job's fields that hold what the application wrote."""

LONG_KEYS = (":logs", ":processed", ":failed")
"""The suffixes of the lists and hashes that do: logs, and the outcomes of a parent's children."""

ENTRY_BYTES = 128
"""The allowance for an id, a key's name, a job's short fields, or the framing of an event."""

CLIENT_BYTES = 600
"""A line of CLIENT LIST."""

FRESH_SECONDS = 1.0

_ID_RANGES = ("LRANGE", "ZRANGE", "ZREVRANGE")
_STREAM_RANGES = ("XRANGE", "XREVRANGE", "XREAD")
_SCANS = ("HSCAN", "SSCAN", "ZSCAN")
_NAMES = (*_ID_RANGES, *_STREAM_RANGES, *_SCANS, "CLIENT", "HGET", "HGETALL", "HMGET", "LINDEX")
_SIZED: dict[object, str] = {word: name for name in _NAMES for word in (name, name.encode())}
_LONG_FIELDS = frozenset((*LONG_FIELDS, *map(bytes.decode, LONG_FIELDS)))


class Connection(Protocol):
    """A `Link` or a `ReconnectingLink`."""

    def call_all(self, commands: Sequence[Command]) -> Sequence[Reply]:
        """Return the replies to several commands."""


@dataclass
class Budget:
    """What a connection has learned about its server."""

    memory: dict[str, str]
    read_at: float = -math.inf
    has_usage: bool = True
    """Whether MEMORY USAGE may work. Some providers and users lack it."""
    script_commands: tuple[str, ...] = ("EVAL_RO", "EVAL")
    """Those that have not been refused. Redis 6 has only the second."""
    purpose: Purpose = "look"


_BUDGETS: WeakKeyDictionary[Connection, Budget] = WeakKeyDictionary()


def of(link: Connection) -> Budget:
    """Return the budget of a connection."""
    return _BUDGETS.get(link) or _BUDGETS.setdefault(link, Budget({}))


def room(link: Connection) -> Room:
    """Return the limits of a server; of the fullest one, if commands have been redirected."""
    rooms = []
    for node in (link, *getattr(link, "other_nodes", ())):
        budget = of(node)
        if time.monotonic() - budget.read_at > FRESH_SECONDS:
            budget.memory, budget.read_at = _info(node, "memory"), time.monotonic()
            if room_of(budget.memory).item < LARGEST_ITEM:
                budget.memory |= _info(node, "errorstats")
        rooms.append(room_of(budget.memory, of(link).purpose))
    return min(rooms)


def _info(link: Connection, section: str) -> dict[str, str]:
    (reply,) = link.call_all([("INFO", section)])
    return infos.parse(text(reply)) if isinstance(reply, bytes) else {}


def page(link: Connection, wanted: int, entry_bytes: int = ENTRY_BYTES) -> int:
    """Return how many ids or other short entries one command may ask for."""
    return min(wanted, room(link).batch // entry_bytes)


def call_all(
    link: Connection, commands: Sequence[Command], *, is_divisible: bool = False
) -> Sequence[Reply]:
    """Return the replies to commands, with `NO_ROOM` for those whose reply may be too large.

    With `is_divisible`, the caller has a way to read less, so no reply may exceed a batch.
    """
    bounds = sizes(link, commands)
    if sum(bounds) <= MIN_BYTES:
        return link.call_all(commands)
    limits = room(link)
    replies: list[Reply] = []
    for batch in batches(bounds, limits.batch):
        fits = bounds[batch.start] <= (limits.batch if is_divisible else limits.item)
        replies += link.call_all(commands[batch]) if fits else [NO_ROOM]
    return replies


def sizes(link: Connection, commands: Sequence[Command]) -> list[float]:
    """Return the most bytes that the reply to each command can have; 0 if it is always short."""
    budget, probes = of(link), {}
    for index, command in enumerate(commands):
        if (name := _SIZED.get(command[0])) and command[1:]:
            probes[index] = _probes(name, command, has_usage=budget.has_usage)
    distinct = dict.fromkeys(probe for group in probes.values() for probe in group)
    sent = [probe for probe in distinct if budget.has_usage or probe[0] != "MEMORY"]
    measured = dict(zip(sent, link.call_all(sent) if sent else (), strict=True))
    for probe, reply in measured.items():
        if probe[0] == "MEMORY" and _is_unmeasured(reply):
            budget.has_usage = False
            return sizes(link, commands)
    bounds = [0.0] * len(commands)
    for index, group in probes.items():
        if group:
            measures = [measured.get(probe, NO_ROOM) for probe in group]
            bounds[index] = _bound(link, commands[index], measures)
        else:
            bounds[index] = _allowance(link, commands[index])
    return bounds


def _probes(name: str, command: Command, *, has_usage: bool) -> list[Command]:
    """Return the commands that measure the application's data in the reply to a command."""
    key = command[1]
    key_text = key.decode("latin-1") if isinstance(key, bytes) else str(key)
    is_long_key = key_text.endswith(LONG_KEYS)
    if name in ("HGET", "HMGET"):
        fields = [field for field in command[2:] if is_long_key or field in _LONG_FIELDS]
        return [("HSTRLEN", key, field) for field in fields]
    if name == "XREAD":
        keys_and_ids = _after(command, "STREAMS")
        return [*map(_usage, keys_and_ids[: len(keys_and_ids) // 2])]
    if name == "HGETALL" and not key_text.endswith(":meta"):
        return [_usage(key)] if has_usage else [("HSTRLEN", key, field) for field in LONG_FIELDS]
    if name in _STREAM_RANGES or (is_long_key and name in ("HSCAN", "LINDEX", "LRANGE")):
        return [_usage(key)]
    return []


def _after(command: Command, option: str) -> Command:
    return command[command.index(option) + 1 :] if option in command else ()


def _count_option(command: Command, default: float) -> float:
    return next(map(int, _after(command, "COUNT")), default)


def _usage(key: str | bytes | int) -> Command:
    return ("MEMORY", "USAGE", key, "SAMPLES", 0)


def _is_unmeasured(reply: Reply) -> bool:
    """Return whether measuring a key failed although reading it may work."""
    of_key = ("ASK ", "MOVED ", "WRONGTYPE", "permissions to access")
    return isinstance(reply, ErrorReply) and not any(sign in reply.text for sign in of_key)


def _bound(link: Connection, command: Command, measures: Sequence[Reply]) -> float:
    name, size = _SIZED[command[0]], float(ENTRY_BYTES)
    for measure in measures:
        if isinstance(measure, int):
            size += measure
        elif _is_unmeasured(measure):
            size = room(link).used
            if name in ("HGET", "HGETALL", "HMGET"):
                return min(size, LARGEST_ITEM)
            break
    if name in _STREAM_RANGES:
        entries = _count_option(command, math.inf) * len(measures)
        # A stream stores ids and the names of fields in a fraction of what a reply takes.
        size += min(4 * size, ENTRY_BYTES * entries)
        return min(size, LARGEST_ITEM * entries)
    return min(size, LARGEST_ITEM) if name == "LINDEX" else size


def _allowance(link: Connection, command: Command) -> float:
    """Return the bytes of a reply without data of the application."""
    if command[:2] == ("CLIENT", "LIST") and room(link).batch < MAX_BYTES:
        return CLIENT_BYTES * infos.number(_info(link, "clients"), "connected_clients")
    name, size = _SIZED[command[0]], 0.0
    if name in _ID_RANGES and isinstance(command[2], int) and isinstance(command[3], int):
        size = ENTRY_BYTES * abs(command[3] - command[2])
    elif name in _SCANS:
        size = ENTRY_BYTES * _count_option(command, 10)
    # The key may hold far fewer ids, so it is never left unread; `page` keeps long ranges short.
    return size if size <= MIN_BYTES else min(size, room(link).batch / 2)
