"""Scans a server for data that another version or product may not support."""

import re
from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence

from sturdis.access.redis import keyspace
from sturdis.access.redis.client import Link, ask, steps
from sturdis.data.migrate.compatibility import Inventory, OtherKeys
from sturdis.data.migrate.server_state import Observed
from sturdis.data.shared import key_copy
from sturdis.model import replies, servers
from sturdis.model.replies import ErrorReply, count, text, texts
from sturdis.text.units import printable

FIRST_WITH_MORE = (7, 4)
"""The first Redis version that goes beyond the six classic data types.

It added expiring hash fields, and later versions added vector sets and arrays."""

QUIET_KEYS = 20_000
"""Number of keys to scan before progress messages begin."""

REPLICATED_AS_OLDER = frozenset(
    {"blmpop", "bzmpop", "delex", "delifeq", "hgetdel", "lmpop", "zmpop"}
)
"""Commands that replicate as DEL, HDEL, LPOP or similar, which all versions support."""


def modules(link: Link) -> Mapping[str, int]:
    """Read module versions from INFO, because providers often block MODULE LIST."""
    lines = re.findall(r"(?m)^module:(\S+)", text(link.call("INFO", "modules")))
    return {module["name"]: replies.number(module, "ver") for module in map(replies.parts, lines)}


def take(link: Link, seen: Observed, tell: Callable[[str], None] = lambda _text: None) -> Inventory:
    """Scan the type of every key. Skipped if the server can only have the six classic types.

    Raises:
        RefusedError: The user may not run a command.
    """
    is_dragonfly = servers.is_dragonfly(seen.info)
    # Dragonfly's INFO omits hashes with expiring fields, and Redis counts them even after HPERSIST.
    may_expire = is_dragonfly or replies.fields_expire(seen.info)
    has_new_types = seen.release.product == "redis" and seen.release.version >= FIRST_WITH_MORE
    if not (has_new_types or may_expire or seen.modules.keys() - {"lua"}):
        return Inventory(fields_expire=False)
    expiring_hash, has_expiry_encoding = None, False
    counts, examples, scanned_count, idempotent_count = Counter[str](), dict[str, bytes](), 0, 0
    for key_types in _types(link):
        counts.update(key_types.values())
        examples |= {kind: key for key, kind in key_types.items()}
        hashes = _of_type(key_types, "hash")
        if may_expire and expiring_hash is None:
            expiring_hash = _hash_with_expiry(link, hashes)
        if has_new_types and not is_dragonfly:
            encodings = (
                [] if has_expiry_encoding else [("OBJECT", "ENCODING", key) for key in hashes]
            )
            has_expiry_encoding = has_expiry_encoding or b"listpackex" in link.call_all(encodings)
            idempotent_count += _count_idempotent(link, _of_type(key_types, "stream"))
        scanned_count += len(key_types)
        if scanned_count > QUIET_KEYS:
            tell(f"checking key types: {scanned_count:,} keys so far")
    other_keys = (
        OtherKeys(kind, counts[kind], printable(examples[kind].decode(errors="replace")))
        for kind in sorted(counts.keys() - {*key_copy.FIRST, "none"})
    )
    example = printable((expiring_hash or b"").decode(errors="replace"))
    return Inventory(
        other_keys=tuple(other_keys),
        fields_expire=expiring_hash is not None,
        has_expiry_encoding=has_expiry_encoding,
        idempotent_streams=idempotent_count,
        expiring_hash=example,
    )


def fields_expire(link: Link, seen: Observed) -> bool:
    """Return whether any hash field has an expiry. This needs a scan only on Dragonfly."""
    if servers.is_dragonfly(seen.info):
        return bool(take(link, seen).fields_expire)
    return replies.fields_expire(seen.info)


def _types(link: Link) -> Iterator[Mapping[bytes, str]]:
    """Yield batches of keys with their types, while their database is selected."""
    for db in keyspace.databases(link):
        with keyspace.selected(link, db):
            for keys in steps(link, at_once=key_copy.AT_ONCE):
                key_types = ask(link, (("TYPE", key) for key in keys))
                yield dict(zip(keys, map(text, key_types), strict=True))


def _of_type(key_types: Mapping[bytes, str], key_type: str) -> list[bytes]:
    return [key for key, kind in key_types.items() if kind == key_type]


def _hash_with_expiry(link: Link, hashes: Sequence[bytes]) -> bytes | None:
    """Return the first of `hashes` in which a field expires."""
    fields = zip(hashes, ask(link, (("HKEYS", key) for key in hashes)), strict=True)
    fields_by_key = {key: names for key, names in fields if isinstance(names, tuple) and names}
    commands = [("HTTL", key, "FIELDS", len(names), *names) for key, names in fields_by_key.items()]
    for key, reply in zip(fields_by_key, link.call_all(commands), strict=True):
        if isinstance(reply, tuple) and any(count(seconds) >= 0 for seconds in reply):
            return key
    return None


def _count_idempotent(link: Link, streams: Sequence[bytes]) -> int:
    infos = link.call_all([("XINFO", "STREAM", key) for key in streams])
    return sum(count(key_copy.fields_of(stream).get("iids-tracked")) > 0 for stream in infos)


def unknown_writes(link: Link, other: Link) -> dict[str, int]:
    """Return call counts for this server's write commands that `other` does not support.

    Empty if either denies INFO or COMMAND.
    """
    stats = replies.parse(text(link.call("INFO", "commandstats")))
    calls = {
        name.removeprefix("cmdstat_"): replies.number(replies.parts(value), "calls")
        for name, value in stats.items()
        if name.startswith("cmdstat_")
    }
    names = [
        name for name, call_count in calls.items() if call_count and name not in REPLICATED_AS_OLDER
    ]
    commands = [("COMMAND", "INFO", name) for name in names]
    own_infos, other_infos = link.call_all(commands), other.call_all(commands)
    return {
        name: calls[name]
        for name, own_info, other_info in zip(names, own_infos, other_infos, strict=True)
        if other_info == (None,) and "write" in _flags(own_info)
    }


def _flags(reply: replies.Reply) -> Sequence[str]:
    entry = reply[0] if isinstance(reply, tuple) and reply else None
    return texts(entry[2]) if isinstance(entry, tuple) else ()


def count_databases(link: Link, needed: int) -> int:
    """Return how many of the first `needed` databases a server has; CONFIG may be denied."""
    select_replies = link.call_all(
        [*(("SELECT", db) for db in range(1, needed)), ("SELECT", link.db)]
    )
    return 1 + sum(not isinstance(reply, ErrorReply) for reply in select_replies[:-1])
