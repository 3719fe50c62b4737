"""Measures and describes the progress of a replica's initial sync."""

from msgspec import Struct
from msgspec.structs import astuple

from sturdis.data.migrate import server_state
from sturdis.data.migrate.server_state import ServerState
from sturdis.model.replies import get_int_field
from sturdis.text.units import human_bytes

MAX_SYNC_ATTEMPTS = 3
"""Maximum number of full syncs before the migration gives up."""


class SyncProgress(Struct, frozen=True):
    """Counters that rise only while a sync gets closer to its end."""

    snapshot_keys: int = 0
    """Keys that the master has written to its snapshot."""
    read_bytes: int = 0
    loaded_bytes: int = 0
    offset: int = 0
    aof_keys: int = 0
    """Keys that the replica has written to its new append-only file."""

    def has_advanced_from(self, previous: "SyncProgress") -> bool:
        """Return whether any counter rose. A restarted sync resets them, which is not progress."""
        return any(new > old for new, old in zip(astuple(self), astuple(previous), strict=True))


def measure_progress(follower: ServerState, leader: ServerState) -> SyncProgress:
    """Return the counters of a follower's sync."""
    # The leader also takes snapshots for other reasons.
    replica = leader.find_replica(follower)
    awaits_snapshot = replica is not None and replica.get("state") != "online"
    # The offset rises for as long as the link is up, so it counts only until the marker arrives.
    awaits_marker = follower.note != leader.note
    saved_keys = "current_save_keys_processed"
    return SyncProgress(
        snapshot_keys=get_int_field(leader.info, saved_keys) if awaits_snapshot else 0,
        read_bytes=get_int_field(follower.info, "master_sync_read_bytes"),
        loaded_bytes=get_int_field(follower.info, "loading_loaded_bytes"),
        offset=server_state.get_applied_offset(follower, leader) if awaits_marker else 0,
        aof_keys=get_int_field(follower.info, saved_keys) if is_writing_aof(follower) else 0,
    )


def is_writing_aof(server: ServerState) -> bool:
    """Return whether an AOF rewrite is unfinished.

    After a full sync, a restart loses the synced data until the rewrite has finished.
    """
    flags = (server.info.get("aof_rewrite_in_progress"), server.info.get("aof_rewrite_scheduled"))
    return server.info.get("aof_enabled") == "1" and "1" in flags


def format_progress(follower: ServerState, leader: ServerState) -> str:
    """Describe the progress of a follower's sync."""
    progress = measure_progress(follower, leader)
    if "1" in {follower.info.get("loading"), follower.info.get("async_loading")}:
        return f"loading the transferred data: {human_bytes(progress.loaded_bytes)} loaded"
    # A diskless sync does not announce its size.
    if (bytes_left := int(follower.info.get("master_sync_left_bytes", "-1"))) > 0:
        return f"transferring data: {human_bytes(bytes_left)} left"
    if progress.read_bytes:
        return f"transferring data: {human_bytes(progress.read_bytes)} received"
    if is_writing_aof(follower):
        return "writing the transferred data to the append-only file"
    replica = leader.find_replica(follower)
    if replica is None:
        return "waiting for the replica to connect"
    return f"preparing the data for replication ({replica.get('state', 'unknown')})"
