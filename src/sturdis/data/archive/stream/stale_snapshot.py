"""Check whether replication leaves a stale snapshot on a server without persistence.

A disk-based full resync writes dump.rdb, which such a server never updates. The server loads the
file on its next start, so jobs that have finished since then run again.
"""

from collections.abc import Mapping, Sequence
from contextlib import suppress
from functools import partial
from typing import NamedTuple

from sturdis.access.redis import client
from sturdis.access.redis.client import RedisConnection
from sturdis.data.archive.layout import Chain
from sturdis.data.archive.notices import StaleSnapshot
from sturdis.data.archive.stores import listings
from sturdis.data.archive.stores.store import Store, is_unused
from sturdis.data.archive.stream.chain_start import read_start_record
from sturdis.errors import AccessError, ArchiveError, TargetError
from sturdis.model import replies, servers
from sturdis.model.address import Address

CONFIG_KEYS = ("save", "repl-diskless-sync", "rdb-del-sync-files", "dbfilename")

DISKLESS_DEFAULT_VERSION = (7, 0, 0)


class StaleSnapshotRisk(NamedTuple):
    """The risk of leaving a stale snapshot. Only certain if the server config is readable."""

    is_certain: bool
    filename: str = "dump.rdb"
    is_leftover: bool = False
    """Whether the settings are safe now, but the file was written before they were changed."""

    @property
    def what(self) -> str:
        """A one-line summary of the risk."""
        verb = "leaves" if self.is_certain else "may leave"
        verb = "may have left" if self.is_leftover else verb
        return f"replication {verb} a stale {self.filename} on the server"

    @property
    def why(self) -> str:
        """An explanation of the risk and its consequences."""
        if self.is_leftover:
            return (
                "the server wrote that file for this backup, and Sturdis cannot see whether you "
                "have removed it. A restart would load the file and run finished jobs again"
            )
        if self.is_certain:
            return (
                "persistence and repl-diskless-sync are off, and a restart would load that file "
                "and run finished jobs again"
            )
        return (
            "Redis writes that file unless repl-diskless-sync is on, which is the default only "
            "since 7.0, and CONFIG GET is refused. Without "
            "persistence, a restart would load the file and run finished jobs again"
        )

    @property
    def prevention(self) -> str:
        """The configuration change that lets a replica attach safely."""
        change = "set repl-diskless-sync to yes, both with CONFIG SET and in redis.conf"
        return change if self.is_certain else f"grant the +config|get permission, and {change}"

    @property
    def fix(self) -> str:
        """Instructions for fixing a server that already has the stale file."""
        if self.is_leftover:
            return f"without restarting the server, move {self.filename} out of its data directory"
        return (
            f"without restarting the server, {self.prevention}. If `CONFIG GET save` is empty, "
            f"also move {self.filename} out of the server's data directory once the backup is "
            "current. The server then restarts empty, and you can restore from the backup"
        )

    def to_notice(self) -> StaleSnapshot:
        """Return the warning to show when the backup proceeds despite the risk."""
        return StaleSnapshot(self.what, self.why, self.fix)


def assess_risk(
    info: Mapping[str, str], config: Mapping[str, str], *, was_written: bool = False
) -> StaleSnapshotRisk | None:
    """Assess the risk of a stale snapshot from INFO and the readable config settings."""
    if info.get("aof_enabled") == "1" or config.get("save"):
        return None
    if config.get("rdb-del-sync-files") == "yes":
        return None
    filename = config.get("dbfilename", "dump.rdb")
    if config.get("repl-diskless-sync") == "yes":
        leftover = StaleSnapshotRisk(is_certain=False, filename=filename, is_leftover=True)
        return leftover if was_written else None
    if "save" in config and "repl-diskless-sync" in config:
        return StaleSnapshotRisk(is_certain=True, filename=filename)
    release = servers.parse_product_version(*servers.get_reported_version(info))
    if was_written or (release is not None and release.version < DISKLESS_DEFAULT_VERSION):
        return StaleSnapshotRisk(is_certain=False)
    return None


def was_file_written(store: Store, chains: Sequence[Chain], info: Mapping[str, str]) -> bool:
    """Return whether this server process wrote a snapshot file for the backup, or loaded one."""
    histories = (info.get("master_replid", ""), info.get("master_replid2", ""))
    for chain in chains:
        if chain.snapshots and any(history.startswith(chain.history) for history in histories):
            with suppress(ArchiveError):  # other checks report unreadable records
                read = partial(read_start_record, store, chain)
                if listings.read_once(store, ("start", chain.name), read).from_disk is True:
                    return True
    return False


def read_risk(address: Address, *, was_written: bool = False) -> StaleSnapshotRisk | None:
    """Check a server for the risk of a stale snapshot. `was_written` is true if it saved one.

    Return None if there is no risk, or the server is unreachable or cannot be replicated.

    Uses a separate connection, because some proxies disconnect clients that send CONFIG.
    """
    info: Mapping[str, str] = {}
    config: dict[str, str] = {}
    with suppress(AccessError, TargetError), RedisConnection(address) as conn:
        reply = client.info(conn)
        if not isinstance(reply, Mapping):
            return None
        info = reply
        if servers.is_dragonfly(info) or info.get("cluster_enabled") == "1":
            return None
        # The documented ACL user lacks CONFIG, and each attempt would show in the ACL log.
        is_restricted = address.username not in (None, "", "default")
        is_safe_by_default = assess_risk(info, {}, was_written=was_written) is None
        if info.get("aof_enabled") != "1" and not (is_restricted and is_safe_by_default):
            settings = conn.call_all([("CONFIG", "GET", name) for name in CONFIG_KEYS])
            config = {
                pair[0]: pair[1] for pair in map(replies.decode_strings, settings) if pair[1:]
            }
    return assess_risk(info, config, was_written=was_written)


def reject_unsafe_new_backup(address: Address, store: Store) -> None:
    """Refuse to start a new backup if it would leave a stale snapshot on the server.

    Raises:
        ArchiveError: `archive.stale_snapshot` or `archive.store`.
    """
    if is_unused(store) and (risk := read_risk(address)):
        raise ArchiveError("archive.stale_snapshot", risk.what, why=risk.why, do=risk.prevention)
