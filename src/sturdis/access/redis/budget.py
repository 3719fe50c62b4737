"""Estimates reply sizes and batches commands to fit the server's free memory.

Sizes are uneven, so nothing is sampled: the bound for a part of a key is the size of the whole key.
"""

import math
import time
from collections.abc import Sequence
from dataclasses import dataclass
from weakref import WeakKeyDictionary

from sturdis.access.redis import eviction, oversize
from sturdis.access.redis.reply_limits import (
    LARGEST_ITEM,
    MAX_BYTES,
    MIN_BYTES,
    Purpose,
    Room,
    batches,
    client_limit,
    room_of,
)
from sturdis.model import replies as infos
from sturdis.model.replies import Command, ErrorReply, Reply, text

NO_ROOM = oversize.NO_ROOM

Connection = oversize.Connection

LONG_FIELDS = (b"data", b"failedReason", b"opts", b"progress", b"returnvalue", b"stacktrace")
"""A job's fields that are often large. They are always measured."""

NAME_FIELDS = (b"name", b"deid", b"defa", b"nrjid", b"parent", b"parentKey", b"pb", b"rjk")
"""Other application-defined fields, measured when the whole job cannot be."""

SHORT_FIELDS = (
    b"atm", b"ats", b"attemptsMade", b"concurrency", b"delay", b"duration", b"endDate", b"every",
    b"finishedOn", b"ic", b"limit", b"max", b"opts.maxLenEvents", b"paused", b"priority",
    b"processedOn", b"stalledCounter", b"stc", b"timestamp", b"version",
)  # fmt: skip
"""Numeric fields written by BullMQ. All other fields are measured when memory is low."""

LONG_KEYS = (":logs", ":processed", ":failed")
"""Suffixes of keys that can be large: job logs and the results of child jobs."""

ENTRY_BYTES = 128
"""The allowance for an id, a key's name, a job's numbers, or the framing of an event."""

CLIENT_BYTES = 600
"""Estimated size of one line of CLIENT LIST output."""

FRESH_SECONDS = 1.0

LARGE_BYTES = 256 << 10
"""Replies of at least this size may cause the server to close the connection."""

SMALLEST_RETRY = 64 << 10
"""Rejected replies do not reduce a batch below this size."""

CLIENT_LIMITS = ("maxmemory-clients", "client-output-buffer-limit")

_ID_RANGES = ("LRANGE", "ZRANGE", "ZREVRANGE")
_STREAM_RANGES = ("XRANGE", "XREVRANGE", "XREAD")
_SCANS = ("HSCAN", "SSCAN", "ZSCAN")
_NAMES = (*_ID_RANGES, *_STREAM_RANGES, *_SCANS, "CLIENT", "HGET", "HGETALL", "HMGET", "LINDEX")
_SIZED: dict[object, str] = {item: name for name in _NAMES for item in (name, name.encode())}
_LONG_FIELDS = frozenset((*LONG_FIELDS, *map(bytes.decode, LONG_FIELDS)))
_SHORT_FIELDS = frozenset((*SHORT_FIELDS, *map(bytes.decode, SHORT_FIELDS)))


@dataclass
class Budget:
    """Per-connection cache of the server's memory usage, capabilities and reply limits."""

    memory: dict[str, str]
    """The fields of INFO."""
    read_at: float = -math.inf
    has_usage: bool = True
    """Whether MEMORY USAGE may work. Some providers and users lack it."""
    script_commands: tuple[str, ...] = ("EVAL_RO", "EVAL")
    """Script commands that the server has not rejected. Redis 6 supports only EVAL."""
    purpose: Purpose = "look"
    has_tried_no_touch: bool = False
    """Whether CLIENT NO-TOUCH was sent. The connection remembers whether it was accepted."""
    client_limit: float | None = None
    """The reply size at which the server's settings close a connection; None until needed."""
    largest_batch: float = math.inf
    """Half the size of the last batch that the server rejected."""
    largest_entry: float = math.inf
    """Like `largest_batch`, but for a single event or log line."""


_BUDGETS: WeakKeyDictionary[Connection, Budget] = WeakKeyDictionary()


def of(link: Connection) -> Budget:
    """Return the budget of a connection."""
    return _BUDGETS.get(link) or _BUDGETS.setdefault(link, Budget({}))


def forget(link: Connection) -> None:
    """Discard a connection's cached server information when it reconnects."""
    _BUDGETS.pop(link, None)


def room(link: Connection) -> Room:
    """Return the reply limits, using the most constrained node if commands were redirected."""
    node_limits = []
    for node in (link, *getattr(link, "other_nodes", ())):
        budget = of(node)
        if time.monotonic() - budget.read_at > FRESH_SECONDS:
            _refresh(node, budget)
        node_limits.append(
            room_of(budget.memory, of(link).purpose, budget.client_limit or math.inf)
        )
    limits = min(node_limits)
    return limits._replace(batch=int(min(limits.batch, of(link).largest_batch)))


def _refresh(link: Connection, budget: Budget) -> None:
    """Read the server's memory, and turn on CLIENT NO-TOUCH if its policy calls for that."""
    info = budget.memory = _info(link)
    budget.read_at = time.monotonic()
    # Each refused command shows in the server's error counts, so it is sent only if needed.
    needs_no_touch = eviction.depends_on_reads(info) and eviction.may_have_no_touch(info)
    if needs_no_touch and not budget.has_tried_no_touch:
        link.call_all([eviction.NO_TOUCH])
        budget.has_tried_no_touch = True


def _client_limit(link: Connection, maxmemory: int) -> float:
    # A backup's ACL user should not need CONFIG GET, which also shows the server's password.
    if getattr(link, "user", "") != "default":
        return math.inf
    replies = link.call_all([("CONFIG", "GET", name) for name in CLIENT_LIMITS])
    items = [item for reply in replies for item in infos.texts(reply)]
    return client_limit(dict(zip(items[::2], items[1::2], strict=False)), maxmemory)


def _prepared(link: Connection) -> Budget:
    """Return the budget of a connection that is ready to read keys."""
    budget = of(link)
    if budget.read_at == -math.inf:
        _refresh(link, budget)
    return budget


def _info(link: Connection, *section: str) -> dict[str, str]:
    (reply,) = link.call_all([("INFO", *section)])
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
        return send(link, commands, sum(bounds))
    limits = room(link)
    replies: list[Reply] = []
    for batch in batches(bounds, limits.batch):
        if bounds[batch.start] <= (limits.batch if is_divisible else limits.item):
            replies += send(link, commands[batch], sum(bounds[batch]))
        else:
            replies.append(NO_ROOM)
    return replies


def send(
    link: Connection, commands: Sequence[Command], size: float = math.inf, *, reads: bool = False
) -> list[Reply]:
    """Return the replies to commands, with `NO_ROOM` for those that are rejected as too large.

    Args:
        link: The connection.
        commands: Commands whose replies fit into the free memory.
        size: The most bytes of all replies; infinite if that is unknown.
        reads: Whether the commands are known to change nothing, although they may be scripts.
    """
    budget = _prepared(link)
    sender = oversize.Sender(
        link, budget.memory, may_be_large=size >= LARGE_BYTES, only_reads=reads
    )
    replies = sender.send(commands)
    if sender.was_too_large:
        rejected = min(size, budget.largest_batch, MAX_BYTES)
        budget.largest_batch = max(SMALLEST_RETRY, rejected / 2)
        _refresh(link, budget)  # so that the next closed connection is counted on its own
    return replies


def sizes(link: Connection, commands: Sequence[Command]) -> list[float]:
    """Return an upper bound in bytes for each reply, or 0 if it is always small."""
    budget, probes = _prepared(link), {}
    # Measuring every field takes more commands, and is needless while all the data would fit.
    limits = room_of(budget.memory)
    is_tight = limits.item < limits.used
    for index, command in enumerate(commands):
        if (name := _SIZED.get(command[0])) and command[1:]:
            probes[index] = _probes(name, command, has_usage=budget.has_usage, is_tight=is_tight)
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
    if budget.client_limit is None and sum(bounds) >= LARGE_BYTES:
        budget.client_limit = _client_limit(link, infos.number(budget.memory, "maxmemory"))
    return bounds


def _probes(name: str, command: Command, *, has_usage: bool, is_tight: bool) -> list[Command]:
    """Return the commands that measure the application's data in the reply to a command."""
    key = command[1]
    key_text = key.decode("latin-1") if isinstance(key, bytes) else str(key)
    is_long_key = key_text.endswith(LONG_KEYS)
    if name in ("HGET", "HMGET"):
        if is_long_key:
            fields = command[2:]
        elif is_tight:
            fields = [field for field in command[2:] if field not in _SHORT_FIELDS]
        else:
            fields = [field for field in command[2:] if field in _LONG_FIELDS]
        return [("HSTRLEN", key, field) for field in fields]
    if name == "XREAD":
        keys_and_ids = _after(command, "STREAMS")
        return [*map(_usage, keys_and_ids[: len(keys_and_ids) // 2])]
    if name == "HGETALL" and not key_text.endswith(":meta"):
        if has_usage:
            return [_usage(key)]
        fields = (*LONG_FIELDS, *NAME_FIELDS) if is_tight else LONG_FIELDS
        return [("HSTRLEN", key, field) for field in fields]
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
    key_errors = ("ASK ", "MOVED ", "WRONGTYPE", "permissions to access")
    return isinstance(reply, ErrorReply) and not any(sign in reply.text for sign in key_errors)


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
    """Estimate the size in bytes of a reply that contains no application data."""
    if command[:2] == ("CLIENT", "LIST") and room(link).batch < MAX_BYTES:
        return CLIENT_BYTES * infos.number(_info(link, "clients"), "connected_clients")
    name, size = _SIZED[command[0]], 0.0
    if name in _ID_RANGES and isinstance(command[2], int) and isinstance(command[3], int):
        size = ENTRY_BYTES * abs(command[3] - command[2])
    elif name in _SCANS:
        size = ENTRY_BYTES * _count_option(command, 10)
    # The key may hold far fewer ids, so it is never left unread; `page` keeps long ranges short.
    return size if size <= MIN_BYTES else min(size, room(link).batch / 2)
