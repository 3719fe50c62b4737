"""A store wrapper that records reads and listings."""

import sys
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

from sturdis.data.archive.stores.folder_store import FolderStore
from sturdis.data.archive.stores.store import Store


class CountingStore:
    """Delegates to a store, recording the objects read and the size of each listing."""

    def __init__(self, store: Store) -> None:
        self._store = store
        self.read_names: list[str] = []
        self.listings: list[int] = []

    def __str__(self) -> str:
        return str(self._store)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._store, name)

    def read(self, name: str) -> Iterator[bytes]:
        self.read_names.append(name)
        return self._store.read(name)

    def objects(self, below: str = "") -> list[tuple[str, int]]:
        entries = self._store.objects(below)
        self.listings.append(len(entries))
        return entries


@contextmanager
def folder_listings() -> Iterator[list[int]]:
    """Record the size of each listing in this thread, for code that opens its own stores."""
    listings: list[int] = []

    def record_listing(frame: Any, event: str, returned: Any) -> None:
        if event == "return" and frame.f_code is FolderStore.objects.__code__:
            listings.append(len(returned or ()))

    sys.setprofile(record_listing)
    try:
        yield listings
    finally:
        sys.setprofile(None)
