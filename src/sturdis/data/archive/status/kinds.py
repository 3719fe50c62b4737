"""Open a backup. This is the only module that detects which mode a backup uses."""

from collections.abc import Sequence

from sturdis.data.archive.layout import EXPORTS_MARKER
from sturdis.data.archive.status.interface import Backup
from sturdis.data.archive.stores import store as stores
from sturdis.data.archive.stores.opening import open_store


def open_backup(address: str, key_files: Sequence[str] = ()) -> Backup:
    """Open the backup at an address. An empty location defaults to replication mode.

    Raises:
        UsageError: `usage.store`.
        ArchiveError: `archive.store`.
    """
    store = open_store(address, key_files)
    if stores.exists(store, EXPORTS_MARKER):
        from sturdis.data.archive.status.exports_backup import ExportsBackup

        return ExportsBackup(store)
    from sturdis.data.archive.status.stream_backup import StreamBackup

    return StreamBackup(store, address)
