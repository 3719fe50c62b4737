"""Detect whether a backup uses export mode or replication mode. Cheap to import."""

from collections.abc import Sequence
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from sturdis.data.archive.stores.store import Store


def store_of_exports(address: str, key_files: Sequence[str] = ()) -> "Store | None":
    """Open the backup at `address`, or return None if it is not an export-mode backup.

    Raises:
        UsageError: `usage.store`.
        ArchiveError: `archive.store`.
    """
    from sturdis.data.archive.layout import EXPORTS_MARKER
    from sturdis.data.archive.stores import store as stores
    from sturdis.data.archive.stores.opening import open_store

    store = open_store(address, key_files)
    return store if stores.exists(store, EXPORTS_MARKER) else None
