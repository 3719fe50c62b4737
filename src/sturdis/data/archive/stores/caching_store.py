"""A store wrapper that caches recently created objects in memory."""

from collections import OrderedDict
from collections.abc import Iterable, Iterator
from threading import Lock
from typing import Any

from sturdis.data.archive.stores.store import Store, list_after

MAX_BYTES = 4 << 20

ENTRY_OVERHEAD_BYTES = 250
"""Memory overhead per cached object, in bytes."""


class CachingStore:
    """A `Store` that keeps the newest objects from `create` in memory, up to `max_bytes`.

    Listings are never cached. Do not use it to verify objects: a read may not reach the store.
    """

    def __init__(self, store: Store, max_bytes: int = MAX_BYTES) -> None:
        self._store = store
        self._free_bytes = max_bytes
        self._contents: OrderedDict[str, bytes] = OrderedDict()
        self._lock = Lock()

    def __str__(self) -> str:
        return str(self._store)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._store, name)  # optional methods, such as `exists`

    def create(self, name: str, content: bytes) -> None:
        """See `Store.create`."""
        self._store.create(name, content)
        with self._lock:
            self._evict(name)
            self._contents[name] = content
            self._free_bytes -= len(content) + ENTRY_OVERHEAD_BYTES
            while self._free_bytes < 0:
                self._evict(next(iter(self._contents)))

    def upload(self, name: str, chunks: Iterable[bytes]) -> None:
        """See `Store.upload`."""
        with self._lock:
            self._evict(name)
        self._store.upload(name, chunks)

    def read(self, name: str) -> Iterator[bytes]:
        """See `Store.read`."""
        with self._lock:
            content = self._contents.get(name)
        return self._store.read(name) if content is None else iter((content,))

    def objects(self, below: str = "") -> list[tuple[str, int]]:
        """See `Store.objects`."""
        return self._store.objects(below)

    def objects_after(self, after: str, below: str = "") -> list[tuple[str, int]]:
        """See `list_after`."""
        return list_after(self._store, after, below)

    def remove(self, name: str) -> None:
        """See `Store.remove`."""
        with self._lock:
            self._evict(name)
        self._store.remove(name)

    def _evict(self, name: str) -> None:
        if name in self._contents:
            self._free_bytes += len(self._contents.pop(name)) + ENTRY_OVERHEAD_BYTES
