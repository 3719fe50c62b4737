"""Substitutes for commands that some servers lack: MEMORY USAGE, CLIENT LIST and HRANDFIELD."""

from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress

from sturdis.access.redis import budget, ranges
from sturdis.access.redis.client import (
    MAX_PIPELINE_COMMANDS,
    Connection,
    RedisConnection,
    RefusedError,
    execute_pipeline,
    info,
)
from sturdis.model.facts import Unavailable
from sturdis.model.replies import ErrorReply, Reply, as_byte_strings, as_int, get_int_field

Key = str | bytes

SAMPLE_SIZE = 20
"""Number of elements sampled to estimate a key's size; enough for all fields of a job."""

MAX_HKEYS_FIELDS = 100
"""Maximum number of fields for which a hash's field names are read with a single HKEYS."""

# Approximate overhead in bytes of a key and of an element.
KEY_BYTES = 64
ELEMENT_BYTES = 4


def key_sizes(conn: Connection, keys: Sequence[Key], samples: int = 5) -> list[int]:
    """Return each key's size in bytes, estimating it if MEMORY USAGE is unavailable.

    Args:
        conn: The connection.
        keys: The keys to measure. Missing keys have size 0.
        samples: The number of elements to sample per key, or 0 for all.

    Raises:
        RefusedError: Access to a key is denied, or the server is rejecting all clients.
    """
    usage = (("MEMORY", "USAGE", key, "SAMPLES", samples) for key in keys)
    try:
        return [as_int(size) for size in execute_pipeline(conn, usage)]
    except RefusedError as error:
        if not is_command_unavailable(ErrorReply(str(error))):
            raise
    return estimate_key_sizes(conn, keys)


def is_command_unavailable(reply: Reply) -> bool:
    """Return whether an error rejects the command itself rather than access to a key."""
    return (
        isinstance(reply, ErrorReply)
        and reply.is_command_unavailable
        and "permissions to access" not in reply.text
    )


def estimate_key_sizes(conn: Connection, keys: Sequence[Key]) -> list[int]:
    """Estimate each key's size in bytes by sampling its elements. Unreadable keys count as 0."""
    kinds = dict(zip(keys, conn.call_all([("TYPE", key) for key in keys]), strict=True))
    existing = [key for key, kind in kinds.items() if kind in LENGTH_COMMANDS]
    lengths = conn.call_all([(LENGTH_COMMANDS[kinds[key]], key) for key in existing])
    samples = _field_sizes(conn, [key for key in existing if kinds[key] == b"hash"])
    sizes = {}
    for key, length in zip(existing, map(as_int, lengths), strict=True):
        sample = samples.get(key) or _element_sizes(conn, key, kinds[key])
        mean = ELEMENT_BYTES + sum(sample) / len(sample) if sample else 1
        sizes[key] = KEY_BYTES + len(key) + round(length * mean)
    return [sizes.get(key, 0) for key in keys]


LENGTH_COMMANDS: Mapping[Reply, str] = {
    b"string": "STRLEN",
    b"hash": "HLEN",
    b"list": "LLEN",
    b"set": "SCARD",
    b"zset": "ZCARD",
    b"stream": "XLEN",
}


def sample_fields(conn: Connection, keys: Sequence[Key], limit: int) -> list[Sequence[bytes]]:
    """Return up to `limit` field names of each hash, and at least one if the hash exists.

    Raises:
        RefusedError: Access to a key is denied, or the reply would not fit in memory.
    """
    try:
        return [
            *map(
                as_byte_strings,
                execute_pipeline(conn, (("HRANDFIELD", key, limit) for key in keys)),
            )
        ]
    except RefusedError as error:
        if not is_command_unavailable(ErrorReply(str(error))):  # Redis 6.0 does not have it
            raise
    # HKEYS is preferred, because HSCAN also returns the values, which may be large.
    lengths = execute_pipeline(conn, (("HLEN", key) for key in keys))
    small = [
        key for key, size in zip(keys, lengths, strict=True) if as_int(size) <= MAX_HKEYS_FIELDS
    ]
    fields_by_key: dict[Key, Sequence[bytes]] = {}
    batch_size = max(
        1,
        budget.clamp_page_size(conn, MAX_PIPELINE_COMMANDS, MAX_HKEYS_FIELDS * budget.ENTRY_BYTES),
    )
    for start in range(0, len(small), batch_size):
        batch = small[start : start + batch_size]
        replies = execute_pipeline(conn, (("HKEYS", key) for key in batch))
        fields_by_key.update(zip(batch, map(as_byte_strings, replies), strict=True))
    return [
        (fields_by_key[key] if key in fields_by_key else _scan_fields(conn, key))[:limit]
        for key in keys
    ]


def _scan_fields(conn: Connection, key: Key) -> Sequence[bytes]:
    """Return the field names from the first non-empty HSCAN page."""
    cursor = b"0"
    while True:
        (page,) = execute_pipeline(conn, [("HSCAN", key, cursor, "COUNT", 1)])
        cursor, entries = page if isinstance(page, tuple) else (b"0", ())
        if entries or cursor == b"0":
            return as_byte_strings(entries)[::2]


def _field_sizes(conn: Connection, keys: Sequence[Key]) -> dict[Key, list[int]]:
    """Sample field sizes from each hash without reading the potentially large values."""
    try:
        names = sample_fields(conn, keys, SAMPLE_SIZE)
    except RefusedError:
        return {}
    fields = [(key, name) for key, sample in zip(keys, names, strict=True) for name in sample]
    lengths = conn.call_all([("HSTRLEN", *field) for field in fields])
    sizes = defaultdict(list)
    for (key, name), length in zip(fields, lengths, strict=True):
        sizes[key].append(ELEMENT_BYTES + len(name) + as_int(length))
    return sizes


def _element_sizes(conn: Connection, key: Key, kind: Reply) -> list[int]:
    elements: Sequence[Reply] = ()
    with suppress(RefusedError):
        if kind == b"list":
            elements = ranges.read_first_page(conn, ("LRANGE", key, 0, SAMPLE_SIZE - 1)).entries
        elif kind == b"stream":
            elements = ranges.read_first_page(
                conn, ("XREVRANGE", key, "+", "-", "COUNT", SAMPLE_SIZE)
            ).entries
        elif kind == b"set":
            elements = as_byte_strings(
                execute_pipeline(conn, [("SRANDMEMBER", key, SAMPLE_SIZE)])[0]
            )
        elif kind == b"zset":
            elements = as_byte_strings(
                execute_pipeline(conn, [("ZRANGE", key, 0, SAMPLE_SIZE - 1)])[0]
            )
    return [sum(map(len, _flatten_strings(element))) for element in elements]


def _flatten_strings(reply: Reply) -> Iterator[bytes]:
    if isinstance(reply, bytes):
        yield reply
    elif isinstance(reply, Sequence):
        for item in reply:
            yield from _flatten_strings(item)


def count_other_connections(conn: RedisConnection) -> int | None:
    """Return the number of other client connections, or None if INFO does not report it."""
    fields = info(conn, "clients")
    if isinstance(fields, Unavailable) or "connected_clients" not in fields:
        return None
    return max(0, get_int_field(fields, "connected_clients") - 1)
