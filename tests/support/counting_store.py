"""A store that counts what is asked of another."""

import sys
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

from sturdis.data.archive.stores.folder_store import FolderStore
from sturdis.data.archive.stores.store import Store


class CountingStore:
    """Passes every call on, and notes the objects that are read and the entries that are listed."""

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
        found = self._store.objects(below)
        self.listings.append(len(found))
        return found


@contextmanager
def folder_listings() -> Iterator[list[int]]:
    """Note the entries of each listing in this thread, for code that opens its stores itself."""
    listings: list[int] = []

    def note(frame: Any, event: str, returned: Any) -> None:
        if event == "return" and frame.f_code is FolderStore.objects.__code__:
            listings.append(len(returned or ()))

    sys.setprofile(note)
    try:
        yield listings
    finally:
        sys.setprofile(None)
