"""Compares the values of two servers, key by key.

The leader is the current master, and the follower is the server that replicates it.
"""

import hashlib
import time
from collections.abc import Callable, Iterable, Sequence

from sturdis.access.redis import keyspace
from sturdis.access.redis.client import RedisConnection, execute_pipeline, scan_batches
from sturdis.data.shared import key_copy
from sturdis.data.shared.key_copy import CopyCapabilities
from sturdis.model.replies import Command, as_text
from sturdis.text.units import make_printable

DatabaseKey = tuple[int | None, bytes]
"""A (database, key) pair."""

COMMON_DIALECT = CopyCapabilities(before_7=True)
"""Restricts reads to pre-7.0 Redis commands, so both servers are read the same way."""

ARGS_PER_ELEMENT = {"HSET": 2, "ZADD": 2, "SADD": 1}
"""Arguments per element, for write commands whose element order and batching may differ."""


def scan_for_mismatches(
    leader: RedisConnection, follower: RedisConnection, on_progress: Callable[[int], None]
) -> list[DatabaseKey]:
    """Return the keys whose values differ, or that clients changed between the two reads.

    Raises:
        RefusedError: The user lacks permission to run a command.
    """
    mismatches: list[DatabaseKey] = []
    compared_count = 0
    for db in keyspace.list_databases(leader):
        with keyspace.using_database(leader, db), keyspace.using_database(follower, db):
            for keys in scan_batches(leader, at_once=key_copy.BATCH_SIZE):
                mismatches += [(db, key) for key in _find_differing_keys(leader, follower, keys)]
                compared_count += len(keys)
                on_progress(compared_count)
    return mismatches


def recheck_mismatches(
    leader: RedisConnection, follower: RedisConnection, keys: Iterable[DatabaseKey], seconds: float
) -> str:
    """Recheck keys while writes are paused, and describe the first mismatch, if any."""
    deadline = time.monotonic() + seconds
    for db, key in keys:
        if time.monotonic() > deadline:
            break
        with keyspace.using_database(leader, db), keyspace.using_database(follower, db):
            # A key that expires between the two reads is gone from both the second time.
            if _find_differing_keys(leader, follower, [key]) and _find_differing_keys(
                leader, follower, [key]
            ):
                name = make_printable(key.decode(errors="replace"))
                return f"the key {name} in database {db or 0} has a different value on each server"
    return ""


def _find_differing_keys(
    leader: RedisConnection, follower: RedisConnection, keys: Sequence[bytes]
) -> list[bytes]:
    leader_digests = _read_value_digests(leader, keys)
    follower_digests = _read_value_digests(follower, keys)
    return [key for key in keys if leader_digests.get(key) != follower_digests.get(key)]


def _read_value_digests(conn: RedisConnection, keys: Sequence[bytes]) -> dict[bytes, object]:
    """Return a digest of each key's value. For an unsupported type, return only the type."""
    kinds = dict(
        zip(
            keys, map(as_text, execute_pipeline(conn, (("TYPE", key) for key in keys))), strict=True
        )
    )
    values = key_copy.read_values(
        conn, [key for key in keys if kinds[key] in key_copy.FIRST_PAGE_COMMANDS], COMMON_DIALECT
    )
    unsupported = {
        key: kind
        for key, kind in kinds.items()
        if kind not in {*key_copy.FIRST_PAGE_COMMANDS, "none"}
    }
    return {
        **unsupported,
        **{value.key: (value.expires, _compute_digest(value.writes)) for value in values},
    }


def _compute_digest(writes: Iterable[Command]) -> tuple[bytes, frozenset[int]]:
    """Return a digest of the commands that rebuild a value, ignoring timestamps."""
    ordered = hashlib.sha256()
    unordered = set[int]()
    for name, *args in writes:
        if size := ARGS_PER_ELEMENT.get(str(name)):
            elements = zip(*(args[1 + index :: size] for index in range(size)), strict=True)
            if name == "ZADD":  # score formatting varies between versions
                unordered.update(hash((float(score), member)) for score, member in elements)
            else:
                unordered.update(map(hash, elements))
        elif name != "PEXPIREAT":
            ordered.update(repr((name, args[:5] if name == "XCLAIM" else args)).encode())
    return ordered.digest(), frozenset(unordered)
