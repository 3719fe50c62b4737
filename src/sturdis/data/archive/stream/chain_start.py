"""What the backup process observed about the server when it started a chain."""

from collections.abc import Mapping

import msgspec
from msgspec import UNSET, UnsetType

from sturdis.access.redis.eviction import may_evict_jobs
from sturdis.data.archive import layout
from sturdis.data.archive.layout import Chain, SnapshotRecord, StreamPosition
from sturdis.data.archive.records import segments
from sturdis.data.archive.stores.store import Store
from sturdis.data.ledger import rollbacks
from sturdis.model.replies import get_int_field


class ChainStartRecord(SnapshotRecord, frozen=True):
    """The record of a chain's first snapshot. Version 0.6.0 did not write these fields."""

    loaded_keys: int | UnsetType = UNSET
    """The number of keys that the server started with, if known and it may have restarted."""
    inherited: str | UnsetType = UNSET
    """The position up to which the server has an earlier server process's writes, if reported."""
    from_disk: bool | UnsetType = UNSET
    """Whether the server wrote this snapshot to its own disk."""
    flushes: int | UnsetType = UNSET
    """How often the server had been flushed, if at all and if known."""
    observed_stop: bool | UnsetType = UNSET
    """Whether the backup process saw the previous server stop, and this one was never flushed."""
    evictions: int | UnsetType = UNSET
    """How many keys the server had evicted, if any, and if they can have been jobs."""
    run_id: str | UnsetType = UNSET

    def is_of_same_master(self, earlier: "ChainStartRecord") -> bool:
        """Return whether the server has neither restarted nor been a replica since a record."""
        return bool(self.run_id) and self.run_id == earlier.run_id and not self.inherited

    def get_inherited_offset(self, position: str) -> int | None:
        """Return the offset of `inherited`, if it is in the same history as `position`."""
        history, _colon, offset = (self.inherited or "").partition(":")
        return int(offset) if history and position.startswith(history) else None

    def has_all_writes(self, position: str, offset: int) -> bool:
        """Return whether the server loaded its AOF, or the writes up to a position at `offset`."""
        return self.from_aof is True or (self.get_inherited_offset(position) or -1) >= offset


def has_kept_running(info: Mapping[str, str], now: StreamPosition, end: StreamPosition) -> bool:
    """Return whether the server is the process that a chain followed up to `end`.

    Redis also changes its replication ID after an hour without replicas, but keeps its offset.
    """
    started_ms = rollbacks.find_start_ms(info, now.time_ms)
    is_older = started_ms is not None and started_ms + rollbacks.UPTIME_ERROR_MS < end.time_ms
    return is_older and now.offset >= end.offset and not rollbacks.was_replica(info)


def count_job_evictions(info: Mapping[str, str]) -> int:
    """Return the number of keys that a server has evicted, or 0 if none can have been a job."""
    return get_int_field(info, "evicted_keys") if may_evict_jobs(info) else 0


def read_start_record(store: Store, chain: Chain) -> ChainStartRecord:
    """Read the record of a chain's oldest snapshot. Raises like `segments.read_record`."""
    name = chain.record_name(chain.snapshots[0])
    content = b"".join(segments.decompress(name, store.read(name)))
    try:
        return msgspec.json.decode(content, type=ChainStartRecord)
    except msgspec.MsgspecError as error:
        raise layout.corruption_error(name, str(error)) from error
