"""Scans a server for data that another version or product may not support."""

import re
from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence

from sturdis.access.redis import keyspace
from sturdis.access.redis.client import RedisConnection, execute_pipeline, scan_batches
from sturdis.data.migrate.compatibility import Inventory, UnsupportedKeys
from sturdis.data.migrate.server_state import ServerState
from sturdis.data.shared import key_copy
from sturdis.model import replies, servers
from sturdis.model.facts import Unavailable
from sturdis.model.replies import ErrorReply, as_int, as_text, decode_strings
from sturdis.text.units import make_printable

MIN_EXTENDED_TYPES_VERSION = (7, 4)
"""The first Redis version that goes beyond the six classic data types.

It added expiring hash fields, and later versions added vector sets and arrays."""

MIN_KEYS_FOR_PROGRESS = 20_000
"""Number of keys to scan before progress messages begin."""

REWRITTEN_COMMANDS = frozenset(
    {"blmpop", "bzmpop", "delex", "delifeq", "hgetdel", "lmpop", "zmpop"}
)
"""Commands that replicate as DEL, HDEL, LPOP or similar, which all versions support."""


def read_module_versions(conn: RedisConnection) -> Mapping[str, int]:
    """Return the version of each module, or nothing if the modules cannot be listed."""
    versions = list_modules(conn)
    return {} if isinstance(versions, Unavailable) else versions


def list_modules(conn: RedisConnection) -> Mapping[str, int] | Unavailable:
    """Read module versions from INFO, because providers often block MODULE LIST."""
    text = as_text(conn.call("INFO", "modules"))
    lines = re.findall(r"(?m)^module:(\S+)", text)
    if not lines and "# Modules" not in text:
        return Unavailable("INFO has no section for modules")
    return {
        module["name"]: replies.get_int_field(module, "ver")
        for module in map(replies.parse_subfields, lines)
    }


def scan_key_types(
    conn: RedisConnection,
    seen: ServerState,
    on_progress: Callable[[str], None] = lambda _text: None,
) -> Inventory:
    """Scan the type of every key. Skipped if the server can only have the six classic types.

    Raises:
        RefusedError: The user lacks permission to run a command.
    """
    is_dragonfly = servers.is_dragonfly(seen.info)
    # Dragonfly's INFO omits hashes with expiring fields, and Redis counts them even after HPERSIST.
    may_expire = is_dragonfly or replies.has_expiring_hash_fields(seen.info)
    has_new_types = (
        seen.release.product == "redis" and seen.release.version >= MIN_EXTENDED_TYPES_VERSION
    )
    if not (has_new_types or may_expire or seen.modules.keys() - {"lua"}):
        return Inventory(fields_expire=False)
    expiring_hash = None
    has_expiry_encoding = False
    counts = Counter[str]()
    examples = dict[str, bytes]()
    scanned_count = 0
    idempotent_count = 0
    for key_types in _iter_key_types(conn):
        counts.update(key_types.values())
        examples |= {kind: key for key, kind in key_types.items()}
        hashes = _filter_by_type(key_types, "hash")
        if may_expire and expiring_hash is None:
            expiring_hash = _find_expiring_hash(conn, hashes)
        if has_new_types and not is_dragonfly:
            encodings = (
                [] if has_expiry_encoding else [("OBJECT", "ENCODING", key) for key in hashes]
            )
            has_expiry_encoding = has_expiry_encoding or b"listpackex" in conn.call_all(encodings)
            idempotent_count += _count_idempotent_streams(
                conn, _filter_by_type(key_types, "stream")
            )
        scanned_count += len(key_types)
        if scanned_count > MIN_KEYS_FOR_PROGRESS:
            on_progress(f"checking key types: {scanned_count:,} keys so far")
    other_keys = (
        UnsupportedKeys(kind, counts[kind], make_printable(examples[kind].decode(errors="replace")))
        for kind in sorted(counts.keys() - {*key_copy.FIRST_PAGE_COMMANDS, "none"})
    )
    example = make_printable((expiring_hash or b"").decode(errors="replace"))
    return Inventory(
        other_keys=tuple(other_keys),
        fields_expire=expiring_hash is not None,
        has_expiry_encoding=has_expiry_encoding,
        idempotent_streams=idempotent_count,
        expiring_hash=example,
    )


def has_expiring_fields(conn: RedisConnection, seen: ServerState) -> bool:
    """Return whether any hash field has an expiry. This needs a scan only on Dragonfly."""
    if servers.is_dragonfly(seen.info):
        return bool(scan_key_types(conn, seen).fields_expire)
    return replies.has_expiring_hash_fields(seen.info)


def _iter_key_types(conn: RedisConnection) -> Iterator[Mapping[bytes, str]]:
    """Select each database in turn, and yield batches of its keys with their types."""
    for db in keyspace.list_databases(conn):
        with keyspace.using_database(conn, db):
            for keys in scan_batches(conn, at_once=key_copy.BATCH_SIZE):
                key_types = execute_pipeline(conn, (("TYPE", key) for key in keys))
                yield dict(zip(keys, map(as_text, key_types), strict=True))


def _filter_by_type(key_types: Mapping[bytes, str], key_type: str) -> list[bytes]:
    return [key for key, kind in key_types.items() if kind == key_type]


def _find_expiring_hash(conn: RedisConnection, hashes: Sequence[bytes]) -> bytes | None:
    """Return the first hash that has an expiring field."""
    fields = zip(hashes, execute_pipeline(conn, (("HKEYS", key) for key in hashes)), strict=True)
    fields_by_key = {key: names for key, names in fields if isinstance(names, tuple) and names}
    commands = [("HTTL", key, "FIELDS", len(names), *names) for key, names in fields_by_key.items()]
    for key, reply in zip(fields_by_key, conn.call_all(commands), strict=True):
        if isinstance(reply, tuple) and any(as_int(seconds) >= 0 for seconds in reply):
            return key
    return None


def _count_idempotent_streams(conn: RedisConnection, streams: Sequence[bytes]) -> int:
    infos = conn.call_all([("XINFO", "STREAM", key) for key in streams])
    return sum(as_int(key_copy.reply_to_dict(stream).get("iids-tracked")) > 0 for stream in infos)


def count_unsupported_writes(conn: RedisConnection, other: RedisConnection) -> dict[str, int]:
    """Return call counts for this server's write commands that `other` does not support.

    The result is empty if either server denies INFO or COMMAND.
    """
    stats = replies.parse(as_text(conn.call("INFO", "commandstats")))
    calls = {
        name.removeprefix("cmdstat_"): replies.get_int_field(
            replies.parse_subfields(value), "calls"
        )
        for name, value in stats.items()
        if name.startswith("cmdstat_")
    }
    names = [
        name for name, call_count in calls.items() if call_count and name not in REWRITTEN_COMMANDS
    ]
    commands = [("COMMAND", "INFO", name) for name in names]
    own_infos = conn.call_all(commands)
    other_infos = other.call_all(commands)
    return {
        name: calls[name]
        for name, own_info, other_info in zip(names, own_infos, other_infos, strict=True)
        if other_info == (None,) and "write" in _parse_command_flags(own_info)
    }


def _parse_command_flags(reply: replies.Reply) -> Sequence[str]:
    entry = reply[0] if isinstance(reply, tuple) and reply else None
    return decode_strings(entry[2]) if isinstance(entry, tuple) else ()


def count_databases(conn: RedisConnection, needed: int) -> int:
    """Count a server's databases, up to `needed`, without relying on CONFIG access."""
    select_replies = conn.call_all(
        [*(("SELECT", db) for db in range(1, needed)), ("SELECT", conn.db)]
    )
    return 1 + sum(not isinstance(reply, ErrorReply) for reply in select_replies[:-1])
