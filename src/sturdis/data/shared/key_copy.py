"""Copy all keys from an idle server to an empty one using type-specific commands.

DUMP and RESTORE are not used because, like replication, they require compatible RDB formats.
"""

import time
from collections.abc import Callable, Iterator, Sequence
from itertools import chain
from typing import NamedTuple

from sturdis.access.redis import keyspace
from sturdis.access.redis.client import Link, ask, info, steps
from sturdis.errors import MigrateError
from sturdis.model import servers
from sturdis.model.facts import Unseen
from sturdis.model.replies import Command, Reply, array, count, text
from sturdis.text.units import printable

AT_ONCE = 1_000
"""Maximum number of elements per command, to avoid blocking either server for long."""

LASTS, EXPIRED = -1, -2
"""PEXPIRETIME's special replies: no expiry, and no such key."""


class Dialect(NamedTuple):
    """The capabilities of both servers, which decide the commands that copy a key."""

    fields_expire: bool = False
    """Whether individual hash fields can expire."""
    before_7: bool = False
    """Whether a server is older than Redis 7.0: no PEXPIRETIME, and no counters in streams."""
    to_dragonfly: bool = False
    """Whether the target is Dragonfly, which lacks stream counters and sub-second field TTLs."""

    @property
    def has_counters(self) -> bool:
        """Whether XSETID and XGROUP CREATE take the counters of a stream."""
        return not (self.before_7 or self.to_dragonfly)


class Value(NamedTuple):
    """A source key with the commands that rebuild it. Iterating them reads the source lazily."""

    key: bytes
    expires: bool
    """Whether the key, or any of its hash fields, may expire."""
    writes: Iterator[Command]


def is_before_7(link: Link) -> bool:
    """Return whether the server reports a version older than Redis 7.0."""
    fields = info(link, "server")
    version = None if isinstance(fields, Unseen) else servers.release_of(*servers.told(fields))
    return version is not None and version.is_too_old


def is_dragonfly(link: Link) -> bool:
    """Return whether the server identifies itself as Dragonfly."""
    fields = info(link, "server")
    return not isinstance(fields, Unseen) and servers.is_dragonfly(fields)


def copy_all(
    source: Link,
    target: Link,
    tell: Callable[[int], None],
    *,
    without: bytes,
    passing: set[bytes],
    fields_expire: bool = False,
) -> None:
    """Copy the keys of all databases. Keys that an interrupted run has copied are copied again.

    Args:
        source: A server with no active writers.
        target: A server that only contains keys copied from `source`.
        tell: Called with the number of keys copied so far.
        without: A key in database 0 to skip.
        passing: Collects the keys that expire or may have expiring fields.
        fields_expire: Whether individual hash fields can expire.

    Raises:
        RefusedError: A server refuses a command.
        MigrateError: `migrate.not_suited`: there is a key of a type that cannot be copied.
    """
    before_7 = is_before_7(source) or is_before_7(target)
    copied, dialect = 0, Dialect(fields_expire, before_7, is_dragonfly(target))
    for db in keyspace.databases(source):
        with keyspace.selected(source, db), keyspace.selected(target, db):
            for keys in steps(source, at_once=AT_ONCE):
                batch = [key for key in keys if db or key != without]
                passing.update(_copy(source, target, batch, dialect))
                copied += len(keys)
                tell(copied)


def _copy(source: Link, target: Link, keys: Sequence[bytes], dialect: Dialect) -> Sequence[bytes]:
    """Copy keys, and return those that expire or may have expiring fields."""
    values = read_values(source, keys, dialect)
    deletes = (("DEL", key) for key in keys)
    ask(target, chain(deletes, *(value.writes for value in values)))
    return [value.key for value in values if value.expires]


def read_values(source: Link, keys: Sequence[bytes], dialect: Dialect) -> list[Value]:
    """Return the commands needed to recreate each key, skipping expired keys.

    Raises:
        RefusedError: The source refuses a command.
        MigrateError: `migrate.not_suited`: a key has a type that cannot be copied.
    """
    types = [text(kind) for kind in ask(source, (("TYPE", key) for key in keys))]
    kinds = {key: kind for key, kind in zip(keys, types, strict=True) if kind != "none"}  # expired
    for key, kind in kinds.items():
        if kind not in FIRST:
            raise _unknown(key, kind)
    # Read expiries before values. Otherwise a lock that expires in between would be copied without
    # a TTL.
    expiries = _expiries(source, list(kinds), dialect)
    first_pages = ask(source, (FIRST[kind](key) for key, kind in kinds.items()), measure=False)
    return [
        Value(
            key,
            expiry != LASTS or (kind == "hash" and dialect.fields_expire),
            _writes(source, key, kind, first=reply, expiry=expiry, dialect=dialect),
        )
        for (key, kind), reply, expiry in zip(kinds.items(), first_pages, expiries, strict=True)
        if reply is not None and expiry != EXPIRED
    ]


def _expiries(source: Link, keys: Sequence[bytes], dialect: Dialect) -> list[int]:
    """Return each key's expiry time in Unix milliseconds, or `LASTS` or `EXPIRED`."""
    if not dialect.before_7:
        return [count(reply) for reply in ask(source, (("PEXPIRETIME", key) for key in keys))]
    *ttls, now = ask(source, [*(("PTTL", key) for key in keys), ("TIME",)])
    seconds, micros = map(int, _words(now))
    now_ms = seconds * 1000 + micros // 1000
    return [ms if ms < 0 else now_ms + ms for ms in map(count, ttls)]


def _writes(  # noqa: PLR0917  all of them describe the key
    source: Link, key: bytes, kind: str, first: Reply, expiry: int, dialect: Dialect
) -> Iterator[Command]:
    for elements in _elements(source, key, kind, first):
        yield from WRITES[kind](key, elements)
        if kind == "hash" and dialect.fields_expire:
            yield from _field_expiries(source, key, elements[::2], dialect)
    if kind == "stream":
        yield from _end_of_stream(source, key, dialect)
    if expiry > 0:
        yield ("PEXPIREAT", key, expiry)


FIRST: dict[str, Callable[[bytes], Command]] = {
    "string": lambda key: ("GET", key),
    "list": lambda key: ("LRANGE", key, 0, AT_ONCE - 1),
    "zset": lambda key: ("ZRANGE", key, 0, AT_ONCE - 1, "WITHSCORES"),
    "hash": lambda key: ("HSCAN", key, 0, "COUNT", AT_ONCE),
    "set": lambda key: ("SSCAN", key, 0, "COUNT", AT_ONCE),
    "stream": lambda key: ("XRANGE", key, "-", "+", "COUNT", AT_ONCE),
}
"""The command that reads the first elements of a key, by its type."""


def _elements(source: Link, key: bytes, kind: str, reply: Reply) -> Iterator[Sequence[Reply]]:
    """Yield a key's elements in pages. `reply` is the first page, from its `FIRST` command."""
    if kind == "string":
        yield (reply,)
        return
    offset = 0
    while isinstance(reply, tuple) and reply:
        next_command: Command | None = None
        if kind in {"hash", "set"}:
            cursor, elements = reply
            if cursor != b"0":
                command, _key, _cursor, *options = FIRST[kind](key)
                next_command = (command, key, text(cursor), *options)
        else:
            elements = reply
            offset += AT_ONCE
            if len(elements) >= AT_ONCE:
                next_command = _next_range(key, kind, offset, elements)
        if isinstance(elements, tuple) and elements:
            yield elements
        if next_command is None:
            return
        (reply,) = ask(source, [next_command], measure=False)


def _next_range(key: bytes, kind: str, start: int, elements: Sequence[Reply]) -> Command:
    if kind == "stream":
        last = elements[-1]
        after = text(last[0]) if isinstance(last, tuple) else "+"
        return ("XRANGE", key, f"({after}", "+", "COUNT", AT_ONCE)
    command, _key, _start, _end, *options = FIRST[kind](key)
    return (command, key, start, start + AT_ONCE - 1, *options)


def _field_expiries(
    source: Link, key: bytes, fields: Sequence[Reply], dialect: Dialect
) -> Iterator[Command]:
    names = tuple(_words(fields))
    read, write = ("HTTL", "HEXPIRE") if dialect.to_dragonfly else ("HPEXPIRETIME", "HPEXPIREAT")
    (expiries,) = ask(source, [(read, key, "FIELDS", len(names), *names)])
    for name, expiry in zip(names, array(expiries), strict=False):
        if count(expiry) == EXPIRED:  # The field expired after its value was read.
            yield ("HDEL", key, name)
        elif count(expiry) != LASTS:
            yield (write, key, count(expiry), "FIELDS", 1, name)


def _write_scores(key: bytes, elements: Sequence[Reply]) -> list[Command]:
    pairs = zip(elements[1::2], elements[::2], strict=True)
    return [("ZADD", key, *_words([item for pair in pairs for item in pair]))]


def _write_entries(key: bytes, entries: Sequence[Reply]) -> list[Command]:
    valid = (entry for entry in entries if isinstance(entry, tuple))
    return [("XADD", key, *_words((entry[0],)), *_words(entry[1])) for entry in valid]


def _words(elements: Reply) -> Iterator[bytes]:
    items = elements if isinstance(elements, tuple | list) else ()
    return (item for item in items if isinstance(item, bytes))


WRITES: dict[str, Callable[[bytes, Sequence[Reply]], list[Command]]] = {
    "string": lambda key, elements: [("SET", key, *_words(elements))],
    "list": lambda key, elements: [("RPUSH", key, *_words(elements))],
    "zset": _write_scores,
    "hash": lambda key, elements: [("HSET", key, *_words(elements))],
    "set": lambda key, elements: [("SADD", key, *_words(elements))],
    "stream": _write_entries,
}
"""For each key type, a function that returns the commands to write a page of elements."""


def _end_of_stream(source: Link, key: bytes, dialect: Dialect) -> Iterator[Command]:
    """Yield the commands that restore a stream's last id, counters and consumer groups."""
    (reply,) = ask(source, [("XINFO", "STREAM", key)])
    stream = fields_of(reply)
    last_id = text(stream["last-generated-id"])
    if last_id == "0-0":  # XADD would use up an ID
        yield ("XGROUP", "CREATE", key, "", "0", "MKSTREAM")
        yield ("XGROUP", "DESTROY", key, "")
    elif not count(stream.get("length")):
        yield ("XADD", key, last_id, "empty", "")
        yield ("XTRIM", key, "MAXLEN", 0)
    added, deleted = count(stream.get("entries-added")), text(stream.get("max-deleted-entry-id"))
    counters = ("ENTRIESADDED", added, "MAXDELETEDID", deleted) if dialect.has_counters else ()
    yield ("XSETID", key, last_id, *counters)
    if count(stream.get("groups")):
        (groups,) = ask(source, [("XINFO", "GROUPS", key)])
        for group in map(fields_of, array(groups)):
            yield from _group(source, key, group, dialect)


def _group(
    source: Link, key: bytes, group: dict[str, Reply], dialect: Dialect
) -> Iterator[Command]:
    """Yield the commands that recreate a consumer group, its consumers and pending entries."""
    (name,) = _words((group["name"],))
    entries_read = group.get("entries-read")
    counter = (
        ("ENTRIESREAD", entries_read)
        if isinstance(entries_read, int) and dialect.has_counters
        else ()
    )
    yield ("XGROUP", "CREATE", key, name, text(group["last-delivered-id"]), *counter)
    (consumers,) = ask(source, [("XINFO", "CONSUMERS", key, name)])
    for consumer in map(fields_of, array(consumers)):
        yield ("XGROUP", "CREATECONSUMER", key, name, *_words((consumer["name"],)))
    start = "-"
    while pending := array(ask(source, [("XPENDING", key, name, start, "+", AT_ONCE)])[0]):
        for entry, owner, idle, deliveries in map(array, pending):
            # Dragonfly interprets the IDLE argument as a timestamp.
            delivered = int(time.time() * 1000) - count(idle)
            idle_args = ("TIME", delivered) if dialect.to_dragonfly else ("IDLE", count(idle))
            state = (*idle_args, "RETRYCOUNT", count(deliveries), "FORCE", "JUSTID")
            yield ("XCLAIM", key, name, *_words((owner,)), 0, text(entry), *state)
            start = f"({text(entry)}"


def fields_of(reply: Reply) -> dict[str, Reply]:
    """Convert a flat list of names and values to a dict. An error reply gives an empty dict."""
    items = array(reply)
    return dict(zip(map(text, items[::2]), items[1::2], strict=True))


def _unknown(key: bytes, kind: str) -> MigrateError:
    name = printable(key.decode(errors="replace"))
    return MigrateError(
        "migrate.not_suited",
        f"cannot copy the key {name} of type {kind}, so clients were not switched",
        why="the new server cannot replicate from the old one, and this type cannot be copied "
        "key by key",
        do="migrate to a server that runs the same version as the old one",
    )
