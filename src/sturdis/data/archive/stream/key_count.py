"""Samples the server's key count for segment headers and reads the stored counts.

A segment is a stored piece of the replication stream. A chain is a snapshot with its segments.
"""

import time
from collections.abc import Mapping
from concurrent import futures
from concurrent.futures import Future, ThreadPoolExecutor

from msgspec import UNSET, UnsetType

from sturdis.access.redis import client
from sturdis.access.redis.client import RedisConnection
from sturdis.data.archive.layout import Chain
from sturdis.data.archive.records import segments
from sturdis.data.archive.stores.store import Store
from sturdis.data.archive.stream.primary import count_keys
from sturdis.errors import SturdisError
from sturdis.model.address import Address
from sturdis.model.facts import Unavailable

WAIT_SECONDS = 0.05
"""How long a segment waits for a fresh key count before it uses the previous one."""

MIN_LOST_KEYS = 10
"""The smallest significant drop in key count. Keys such as locks expire in any restart."""

TAIL_OBJECTS = 3
"""Number of trailing objects to search for a key count, since the end marker has none."""


def is_large_drop(after: int, before: int) -> bool:
    """Return whether a key count has fallen to zero, or to less than half."""
    return 2 * after < before and (not after or before - after >= MIN_LOST_KEYS)


def read_last_key_count(store: Store, chain: Chain) -> tuple[int, bool]:
    """Return a chain's last recorded key count and whether it is still current."""
    snapshot = chain.snapshots[-1]
    is_at_end = True
    later_segments = [stored for stored in chain.segments if stored.next_number > snapshot.number]
    for stored in reversed(later_segments[-TAIL_OBJECTS:]):
        headers = [segment.head for segment in segments.read_segments(store, chain, (stored,))]
        for header in reversed(headers):
            if header.keys is not UNSET:
                return header.keys, is_at_end
            is_at_end &= header.start == header.end
    keys = segments.read_record(store, chain, snapshot).keys
    return keys, is_at_end and len(later_segments) <= TAIL_OBJECTS


class KeyCountSampler:
    """Periodically polls the key count of server `run_id` over a dedicated connection."""

    def __init__(self, address: Address, run_id: str | None, seconds: float) -> None:
        self._address = address
        self._run_id = run_id
        self._seconds = seconds
        self._thread = ThreadPoolExecutor(1, "key-count")
        self._conn: RedisConnection | None = None
        self._request: Future[None] | None = None
        self._next = 0.0
        self._keys: int | UnsetType = UNSET

    def sample(self) -> int | UnsetType:
        """Return the latest key count, or UNSET if none is available yet."""
        if time.monotonic() >= self._next and (self._request is None or self._request.done()):
            self._next = time.monotonic() + self._seconds
            self._request = self._thread.submit(self._poll)
            futures.wait([self._request], WAIT_SECONDS)
        return self._keys

    def close(self) -> None:
        """Close the connection without waiting for a pending reply."""
        self._thread.submit(self._disconnect)
        self._thread.shutdown(wait=False)

    def read_info(self) -> Mapping[str, str]:
        """Return INFO from the same connection, or nothing if it cannot be read. Thread-safe."""
        try:
            return self._thread.submit(self._request_info).result()
        except RuntimeError:  # already closed
            return {}

    def _poll(self) -> None:
        info = self._request_info()
        # While loading, the server's key count does not apply to this chain.
        if info and info.get("loading", "0") == "0":
            self._keys = count_keys(info)

    def _request_info(self) -> Mapping[str, str]:
        was_open = self._conn is not None
        try:
            self._conn = self._conn or RedisConnection(self._address)
            info = client.info(self._conn)
        except SturdisError:
            self._disconnect()
            return self._request_info() if was_open else {}  # it may have been closed as idle
        if isinstance(info, Unavailable) or info.get("run_id") != self._run_id:
            return {}
        return info

    def _disconnect(self) -> None:
        if self._conn is not None:
            self._conn.close()
            self._conn = None
