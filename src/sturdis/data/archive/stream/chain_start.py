"""What the backup process observed about the server when it started a chain."""

import msgspec
from msgspec import UNSET, UnsetType

from sturdis.data.archive import layout, segments
from sturdis.data.archive.layout import Chain, SnapshotRecord
from sturdis.data.archive.stores.store import Store


class ChainStartRecord(SnapshotRecord, frozen=True):
    """The record of a chain's first snapshot. Version 0.6.0 did not write these fields."""

    loaded_keys: int | UnsetType = UNSET
    """The number of keys that the server started with, if known and it may have restarted."""
    inherited: str | UnsetType = UNSET
    """The position up to which the server has an earlier server process's writes, if reported."""
    from_disk: bool | UnsetType = UNSET
    """Whether the server wrote this snapshot to its own disk."""

    def get_inherited_offset(self, position: str) -> int | None:
        """Return the offset of `inherited`, if it is in the same history as `position`."""
        history, _colon, offset = (self.inherited or "").partition(":")
        return int(offset) if history and position.startswith(history) else None


def read_start_record(store: Store, chain: Chain) -> ChainStartRecord:
    """Read the record of a chain's oldest snapshot. Raises like `segments.read_record`."""
    name = chain.record_name(chain.snapshots[0])
    content = b"".join(segments.decompress(name, store.read(name)))
    try:
        return msgspec.json.decode(content, type=ChainStartRecord)
    except msgspec.MsgspecError as error:
        raise layout.corruption_error(name, str(error)) from error
