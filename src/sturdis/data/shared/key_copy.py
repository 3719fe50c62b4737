"""Copy all keys from an idle server to an empty one using type-specific commands.

DUMP and RESTORE are not used because, like replication, they require compatible RDB formats.
"""

import time
from collections.abc import Callable, Iterator, Sequence
from itertools import chain
from typing import NamedTuple

from sturdis.access.redis import keyspace
from sturdis.access.redis.client import RedisConnection, execute_pipeline, info, scan_batches
from sturdis.errors import MigrateError
from sturdis.model import servers
from sturdis.model.facts import Unavailable
from sturdis.model.replies import Command, Reply, as_array, as_int, as_text
from sturdis.text.units import make_printable

BATCH_SIZE = 1_000
"""Maximum number of elements per command, to avoid blocking either server for long."""

# PEXPIRETIME's special replies: no expiry, and no such key.
NO_EXPIRY = -1
KEY_MISSING = -2


class CopyCapabilities(NamedTuple):
    """Capabilities of the source and target that determine how keys are copied."""

    fields_expire: bool = False
    """Whether individual hash fields can expire."""
    before_7: bool = False
    """Whether either server predates Redis 7.0, which added PEXPIRETIME and stream counters."""
    to_dragonfly: bool = False
    """Whether the target is Dragonfly, which lacks stream counters and sub-second field TTLs."""

    @property
    def has_counters(self) -> bool:
        """Whether XSETID and XGROUP CREATE accept stream counters."""
        return not (self.before_7 or self.to_dragonfly)


class KeyWrites(NamedTuple):
    """A source key with the commands that rebuild it. Iterating them reads the source lazily."""

    key: bytes
    expires: bool
    """Whether the key, or any of its hash fields, may expire."""
    writes: Iterator[Command]


def is_older_than_redis_7(conn: RedisConnection) -> bool:
    """Return whether the server reports a version older than Redis 7.0."""
    fields = info(conn, "server")
    version = (
        None
        if isinstance(fields, Unavailable)
        else servers.parse_product_version(*servers.get_reported_version(fields))
    )
    return version is not None and version.is_too_old


def is_dragonfly(conn: RedisConnection) -> bool:
    """Return whether the server identifies itself as Dragonfly."""
    fields = info(conn, "server")
    return not isinstance(fields, Unavailable) and servers.is_dragonfly(fields)


def copy_all(
    source: RedisConnection,
    target: RedisConnection,
    on_progress: Callable[[int], None],
    *,
    without: bytes,
    passing: set[bytes],
    fields_expire: bool = False,
    on_existing: Callable[[int], None] | None = None,
) -> None:
    """Copy all keys in all databases, overwriting any left by an interrupted run.

    Args:
        source: A server with no active writers.
        target: A server that only contains keys copied from `source`.
        on_progress: Called with the number of keys copied so far.
        without: A key in database 0 to skip.
        passing: Collects the keys that expire or may have expiring fields.
        fields_expire: Whether individual hash fields can expire.
        on_existing: Called with the number of a batch's keys that the target already has, before
            they are overwritten. It raises to cancel.

    Raises:
        RefusedError: A server rejected a command.
        MigrateError: `migrate.not_suited` if a key has an unsupported type.
    """
    before_7 = is_older_than_redis_7(source) or is_older_than_redis_7(target)
    copied = 0
    dialect = CopyCapabilities(fields_expire, before_7, is_dragonfly(target))
    for db in keyspace.list_databases(source):
        with keyspace.using_database(source, db), keyspace.using_database(target, db):
            previous_keys: set[bytes] = set()  # SCAN can repeat keys while the table shrinks
            for keys in scan_batches(source, at_once=BATCH_SIZE):
                batch = [key for key in keys if (db or key != without) and key not in previous_keys]
                previous_keys = set(keys)
                passing.update(_copy_batch(source, target, batch, dialect, on_existing))
                copied += len(keys)
                on_progress(copied)


def _copy_batch(
    source: RedisConnection,
    target: RedisConnection,
    keys: Sequence[bytes],
    dialect: CopyCapabilities,
    on_existing: Callable[[int], None] | None,
) -> Sequence[bytes]:
    """Copy keys, and return those that expire or may have expiring fields."""
    values = read_values(source, keys, dialect)
    if on_existing and keys:
        on_existing(as_int(execute_pipeline(target, [("EXISTS", *keys)])[0]))
    deletes = (("DEL", key) for key in keys)
    replies = execute_pipeline(target, chain(deletes, *(value.writes for value in values)))
    if on_existing:  # a key may have been created since the check
        on_existing(sum(map(as_int, replies[: len(keys)])))
    return [value.key for value in values if value.expires]


def read_values(
    source: RedisConnection, keys: Sequence[bytes], dialect: CopyCapabilities
) -> list[KeyWrites]:
    """Return the commands needed to recreate each key, skipping expired keys.

    Raises:
        RefusedError: The source rejected a command.
        MigrateError: `migrate.not_suited` if a key has an unsupported type.
    """
    types = [as_text(kind) for kind in execute_pipeline(source, (("TYPE", key) for key in keys))]
    kinds = {key: kind for key, kind in zip(keys, types, strict=True) if kind != "none"}  # expired
    for key, kind in kinds.items():
        if kind not in FIRST_PAGE_COMMANDS:
            raise _unsupported_type_error(key, kind)
    # Read expiries before values. Otherwise a lock that expires in between would be copied without
    # a TTL.
    expiries = _read_expiries(source, list(kinds), dialect)
    first_pages = execute_pipeline(
        source, (FIRST_PAGE_COMMANDS[kind](key) for key, kind in kinds.items()), measure=False
    )
    return [
        KeyWrites(
            key,
            expiry != NO_EXPIRY or (kind == "hash" and dialect.fields_expire),
            _iter_write_commands(source, key, kind, first=reply, expiry=expiry, dialect=dialect),
        )
        for (key, kind), reply, expiry in zip(kinds.items(), first_pages, expiries, strict=True)
        if reply is not None and expiry != KEY_MISSING
    ]


def _read_expiries(
    source: RedisConnection, keys: Sequence[bytes], dialect: CopyCapabilities
) -> list[int]:
    """Return each key's expiry time in Unix milliseconds, or `NO_EXPIRY` or `KEY_MISSING`."""
    if not dialect.before_7:
        return [
            as_int(reply)
            for reply in execute_pipeline(source, (("PEXPIRETIME", key) for key in keys))
        ]
    *ttls, now = execute_pipeline(source, [*(("PTTL", key) for key in keys), ("TIME",)])
    seconds, micros = map(int, _iter_bulk_strings(now))
    now_ms = seconds * 1000 + micros // 1000
    return [ms if ms < 0 else now_ms + ms for ms in map(as_int, ttls)]


def _iter_write_commands(  # noqa: PLR0917  all of them describe the key
    source: RedisConnection,
    key: bytes,
    kind: str,
    first: Reply,
    expiry: int,
    dialect: CopyCapabilities,
) -> Iterator[Command]:
    for elements in _iter_pages(source, key, kind, first):
        yield from WRITE_COMMAND_BUILDERS[kind](key, elements)
        if kind == "hash" and dialect.fields_expire:
            yield from _iter_field_ttl_commands(source, key, elements[::2], dialect)
    if kind == "stream":
        yield from _iter_stream_meta_commands(source, key, dialect)
    if expiry > 0:
        yield ("PEXPIREAT", key, expiry)


FIRST_PAGE_COMMANDS: dict[str, Callable[[bytes], Command]] = {
    "string": lambda key: ("GET", key),
    "list": lambda key: ("LRANGE", key, 0, BATCH_SIZE - 1),
    "zset": lambda key: ("ZRANGE", key, 0, BATCH_SIZE - 1, "WITHSCORES"),
    "hash": lambda key: ("HSCAN", key, 0, "COUNT", BATCH_SIZE),
    "set": lambda key: ("SSCAN", key, 0, "COUNT", BATCH_SIZE),
    "stream": lambda key: ("XRANGE", key, "-", "+", "COUNT", BATCH_SIZE),
}
"""For each key type, a function that builds the command to read the first page of elements."""


def _iter_pages(
    source: RedisConnection, key: bytes, kind: str, reply: Reply
) -> Iterator[Sequence[Reply]]:
    """Yield a key's elements in pages. `reply` is the first page; see `FIRST_PAGE_COMMANDS`."""
    if kind == "string":
        yield (reply,)
        return
    offset = 0
    while isinstance(reply, tuple) and reply:
        next_command: Command | None = None
        if kind in {"hash", "set"}:
            cursor, elements = reply
            if cursor != b"0":
                command, _key, _cursor, *options = FIRST_PAGE_COMMANDS[kind](key)
                next_command = (command, key, as_text(cursor), *options)
        else:
            elements = reply
            offset += BATCH_SIZE
            if len(elements) >= BATCH_SIZE:
                next_command = _build_next_page_command(key, kind, offset, elements)
        if isinstance(elements, tuple) and elements:
            yield elements
        if next_command is None:
            return
        (reply,) = execute_pipeline(source, [next_command], measure=False)


def _build_next_page_command(
    key: bytes, kind: str, start: int, elements: Sequence[Reply]
) -> Command:
    if kind == "stream":
        last = elements[-1]
        after = as_text(last[0]) if isinstance(last, tuple) else "+"
        return ("XRANGE", key, f"({after}", "+", "COUNT", BATCH_SIZE)
    command, _key, _start, _end, *options = FIRST_PAGE_COMMANDS[kind](key)
    return (command, key, start, start + BATCH_SIZE - 1, *options)


def _iter_field_ttl_commands(
    source: RedisConnection, key: bytes, fields: Sequence[Reply], dialect: CopyCapabilities
) -> Iterator[Command]:
    names = tuple(_iter_bulk_strings(fields))
    read, write = ("HTTL", "HEXPIRE") if dialect.to_dragonfly else ("HPEXPIRETIME", "HPEXPIREAT")
    (expiries,) = execute_pipeline(source, [(read, key, "FIELDS", len(names), *names)])
    for name, expiry in zip(names, as_array(expiries), strict=False):
        if as_int(expiry) == KEY_MISSING:  # The field expired after its value was read.
            yield ("HDEL", key, name)
        elif as_int(expiry) != NO_EXPIRY:
            yield (write, key, as_int(expiry), "FIELDS", 1, name)


def _build_zadd_commands(key: bytes, elements: Sequence[Reply]) -> list[Command]:
    pairs = zip(elements[1::2], elements[::2], strict=True)
    return [("ZADD", key, *_iter_bulk_strings([item for pair in pairs for item in pair]))]


def _build_xadd_commands(key: bytes, entries: Sequence[Reply]) -> list[Command]:
    valid = (entry for entry in entries if isinstance(entry, tuple))
    return [
        ("XADD", key, *_iter_bulk_strings((entry[0],)), *_iter_bulk_strings(entry[1]))
        for entry in valid
    ]


def _iter_bulk_strings(elements: Reply) -> Iterator[bytes]:
    items = elements if isinstance(elements, tuple | list) else ()
    return (item for item in items if isinstance(item, bytes))


WRITE_COMMAND_BUILDERS: dict[str, Callable[[bytes, Sequence[Reply]], list[Command]]] = {
    "string": lambda key, elements: [("SET", key, *_iter_bulk_strings(elements))],
    "list": lambda key, elements: [("RPUSH", key, *_iter_bulk_strings(elements))],
    "zset": _build_zadd_commands,
    "hash": lambda key, elements: [("HSET", key, *_iter_bulk_strings(elements))],
    "set": lambda key, elements: [("SADD", key, *_iter_bulk_strings(elements))],
    "stream": _build_xadd_commands,
}
"""For each key type, a function that returns the commands to write a page of elements."""


def _iter_stream_meta_commands(
    source: RedisConnection, key: bytes, dialect: CopyCapabilities
) -> Iterator[Command]:
    """Yield commands that restore a stream's last ID, counters and consumer groups."""
    (reply,) = execute_pipeline(source, [("XINFO", "STREAM", key)])
    stream = reply_to_dict(reply)
    last_id = as_text(stream["last-generated-id"])
    if last_id == "0-0":  # XADD would use up an ID
        yield ("XGROUP", "CREATE", key, "", "0", "MKSTREAM")
        yield ("XGROUP", "DESTROY", key, "")
    elif not as_int(stream.get("length")):
        yield ("XADD", key, last_id, "empty", "")
        yield ("XTRIM", key, "MAXLEN", 0)
    added = as_int(stream.get("entries-added"))
    deleted = as_text(stream.get("max-deleted-entry-id"))
    counters = ("ENTRIESADDED", added, "MAXDELETEDID", deleted) if dialect.has_counters else ()
    yield ("XSETID", key, last_id, *counters)
    if as_int(stream.get("groups")):
        (groups,) = execute_pipeline(source, [("XINFO", "GROUPS", key)])
        for group in map(reply_to_dict, as_array(groups)):
            yield from _iter_group_commands(source, key, group, dialect)


def _iter_group_commands(
    source: RedisConnection, key: bytes, group: dict[str, Reply], dialect: CopyCapabilities
) -> Iterator[Command]:
    """Yield the commands that recreate a consumer group, its consumers and pending entries."""
    (name,) = _iter_bulk_strings((group["name"],))
    entries_read = group.get("entries-read")
    counter = (
        ("ENTRIESREAD", entries_read)
        if isinstance(entries_read, int) and dialect.has_counters
        else ()
    )
    yield ("XGROUP", "CREATE", key, name, as_text(group["last-delivered-id"]), *counter)
    (consumers,) = execute_pipeline(source, [("XINFO", "CONSUMERS", key, name)])
    for consumer in map(reply_to_dict, as_array(consumers)):
        yield ("XGROUP", "CREATECONSUMER", key, name, *_iter_bulk_strings((consumer["name"],)))
    start = "-"
    while pending := as_array(
        execute_pipeline(source, [("XPENDING", key, name, start, "+", BATCH_SIZE)])[0]
    ):
        for entry, owner, idle, deliveries in map(as_array, pending):
            # Dragonfly interprets the IDLE argument as a timestamp.
            delivered = int(time.time() * 1000) - as_int(idle)
            idle_args = ("TIME", delivered) if dialect.to_dragonfly else ("IDLE", as_int(idle))
            state = (*idle_args, "RETRYCOUNT", as_int(deliveries), "FORCE", "JUSTID")
            yield ("XCLAIM", key, name, *_iter_bulk_strings((owner,)), 0, as_text(entry), *state)
            start = f"({as_text(entry)}"


def reply_to_dict(reply: Reply) -> dict[str, Reply]:
    """Convert a flat list of names and values to a dict. An error reply gives an empty dict."""
    items = as_array(reply)
    return dict(zip(map(as_text, items[::2]), items[1::2], strict=True))


def _unsupported_type_error(key: bytes, kind: str) -> MigrateError:
    name = make_printable(key.decode(errors="replace"))
    return MigrateError(
        "migrate.not_suited",
        f"cannot copy the key {name} of type {kind}, so clients were not switched",
        why="the new server cannot replicate from the old one, and this type cannot be copied "
        "key by key",
        do="migrate to a server that runs the same version as the old one",
    )
