"""Derive a server's role from a snapshot of its INFO and migration marker."""

import re
from collections.abc import Mapping

from msgspec import Struct

from sturdis.data.migrate.plan import MigrationMarker, MigrationRole, MigrationServerStatus
from sturdis.model import replies, servers
from sturdis.model.modules import find_required_modules
from sturdis.model.servers import MIN_FIELD_EXPIRY_VERSIONS, ServerVersion

UNREACHABLE_MASTER = ("127.0.0.1", 0)
"""A dummy REPLICAOF address that makes a server read-only without deleting its data.

Nothing can listen on port 0, so no sync ever happens; docs/decisions/migrate.md#closed-servers.
"""

MAX_BACKLOG_FRACTION = 0.75
"""Maximum lag, as a fraction of the backlog, at which a partial resync should succeed.

The rest is headroom for writes that arrive before the replica has connected.
"""


class ServerState(Struct, frozen=True):
    """A snapshot of a server's state."""

    endpoint: tuple[str, int]
    """Host and port that the other server uses to connect to this one."""
    usual_place: tuple[str, int]
    """The server's original host and port, before `--forward` took over the port."""
    info: Mapping[str, str]
    """Parsed INFO output."""
    note: MigrationMarker | None = None
    has_functions: bool = False
    added: int = 0
    """Total number of jobs ever added to this server's queues, if counted."""
    is_pod: bool = False
    """Whether the server runs in Kubernetes, and so may be restarted at any time."""
    modules: Mapping[str, int] = {}
    """The version of each loaded module."""
    has_search_data: bool = False
    """Whether the search module might have indexes, which are stored outside the keyspace."""
    has_expiry_encoding: bool = False
    """Whether any hash uses the encoding for expiring fields."""
    is_watched: bool = False
    """Whether this is the new server and is monitored by known Sentinels."""
    emulates_cluster: bool = False
    """Whether this is a standalone server that only emulates cluster mode."""
    trial_keys: int = 0
    """Number of test job keys left by a killed run. Only counted on a nearly empty server."""

    @property
    def is_cluster_node(self) -> bool:
        """Whether the server is a real (not emulated) Redis Cluster node."""
        return self.info.get("cluster_enabled") == "1" and not self.emulates_cluster

    @property
    def is_master(self) -> bool:
        """Whether the server is a master, and so accepts writes."""
        return self.info.get("role") == "master"

    @property
    def run_id(self) -> str:
        """Identifies the server process: `run_id`, or the replication ID on Dragonfly."""
        return self.info.get("run_id") or f"{self.is_master}:{self.info.get('master_replid')}"

    @property
    def product(self) -> str:
        """The product and version for display. For Dragonfly, `release` is the emulated Redis."""
        return servers.detect_other_product(self.info) or str(self.release)

    @property
    def supports_field_expiry(self) -> bool:
        """Whether the server supports TTLs on individual hash fields."""
        return self.release.version[:2] >= MIN_FIELD_EXPIRY_VERSIONS[self.release.product]

    @property
    def failed_writes(self) -> int:
        """Number of replicated commands that failed here. A replica skips them and continues."""
        return replies.get_int_field(self.info, "unexpected_error_replies")

    @property
    def key_counts(self) -> Mapping[int, int]:
        """The number of keys in each non-empty database."""
        # Redis 8 also has fields such as db0_distrib_strings_sizes; Dragonfly lists an empty db0
        counts = {
            int(name[2:]): replies.get_int_field(replies.parse_subfields(text), "keys")
            for name, text in self.info.items()
            if re.fullmatch(r"db\d+", name)
        }
        return {db: keys for db, keys in counts.items() if keys}

    @property
    def highest_database(self) -> int:
        """The index of the highest non-empty database."""
        return max(self.key_counts, default=0)

    @property
    def release(self) -> ServerVersion:
        """The server's product and version."""
        product, version = servers.get_reported_version(self.info)
        numbers = [int(part) for part in version.split(".") if part.isdigit()]
        major, minor, patch = (*numbers, 0, 0, 0)[:3]
        return ServerVersion(product, (major, minor, patch))

    @property
    def is_empty(self) -> bool:
        """Whether the server has no functions or keys, ignoring keys created by `migrate`."""
        own_keys = self.trial_keys if self.note is None else 1
        return not self.has_functions and self.key_counts in ({}, {0: own_keys})

    @property
    def replication_offset(self) -> int:
        """The server's replication offset, in bytes."""
        return replies.get_int_field(self.info, "master_repl_offset")

    @property
    def replication_position(self) -> str:
        """The replication ID and offset, which change with every write or restart."""
        return f"{self.info.get('master_replid')}:{self.replication_offset}"

    @property
    def replicas(self) -> tuple[Mapping[str, str], ...]:
        """The fields of each `slaveN` line of INFO."""
        count = replies.get_int_field(self.info, "connected_slaves")
        return tuple(
            replies.parse_subfields(self.info.get(f"slave{index}", "")) for index in range(count)
        )

    def count_replicas_at(self, offset: int) -> int:
        """Count replicas that have acknowledged `offset`, excluding backup processes (port 0)."""
        return sum(
            replica.get("state") == "online"
            and replica.get("port") != "0"
            and replies.get_int_field(replica, "offset") >= offset
            for replica in self.replicas
        )

    def find_replica(self, follower: "ServerState") -> Mapping[str, str] | None:
        """Return a replica's INFO fields, matched by port, or None if it is not connected.

        In Kubernetes all replicas may have the same port and appear with their node's address. If
        several match, one that is not yet online is returned, so a sync is never reported too
        early.
        """
        ports = {follower.info.get("tcp_port"), str(follower.endpoint[1])}
        matches = (replica for replica in self.replicas if replica.get("port") in ports)
        return min(matches, key=lambda replica: replica.get("state") == "online", default=None)


def evaluate_status(
    server: ServerState, other: ServerState, *, may_follow: bool = True
) -> MigrationServerStatus:
    """Determine a server's role and capabilities relative to the other server.

    Args:
        server: The server to evaluate.
        other: The other server in the migration.
        may_follow: Whether to allow replication if the versions are compatible.
    """
    role = determine_role(server, other)
    return MigrationServerStatus(
        role,
        server.note,
        is_empty=server.is_empty,
        can_load=may_follow and can_load(server, other),
        is_synced=role is MigrationRole.FOLLOWER and _is_synced(server, other),
        can_resume=may_follow and can_resume(server, other),
        can_replace=role is MigrationRole.CLOSED and can_replace(server, other),
        may_overwrite=not may_follow,
        is_open=role is MigrationRole.CLOSED and server.is_master,
        added=server.added,
    )


def can_load(server: ServerState, other: ServerState) -> bool:
    """Return whether `server` can load the RDB that `other` sends in a full sync.

    Each product uses its own format for hashes with expiring fields.
    """
    if servers.is_dragonfly(other.info) or other.is_watched or find_missing_modules(server, other):
        return False
    is_compatible = server.release.product == other.release.product and server.supports_field_expiry
    has_format = other.has_expiry_encoding or replies.has_expiring_hash_fields(other.info)
    if has_format and (not is_compatible or servers.is_dragonfly(server.info)):
        return False
    return servers.can_replicate(server.release, other.release, relaxed=True)


def find_missing_modules(server: ServerState, other: ServerState) -> list[str]:
    """Return the modules that `server` is missing and may need to load an RDB from `other`.

    A replica exits when it finds data of a module that it does not have.
    """
    required = find_required_modules(other.modules, has_search_data=other.has_search_data)
    return [name for name in required if name not in server.modules]


def has_dropped_writes(server: ServerState, other: ServerState) -> bool:
    """Return whether commands replicated from `other` have failed since the last clean sync."""
    baseline = None if other.note is None else other.note.failed_writes
    return baseline is not None and server.failed_writes > baseline


def determine_role(server: ServerState, other: ServerState) -> MigrationRole:
    """Return a server's replication role relative to the other server."""
    if server.is_master:
        return (
            MigrationRole.CLOSED
            if server.note is not None and server.note.is_left
            else MigrationRole.PRIMARY
        )
    master = server.info.get("master_host", ""), replies.get_int_field(server.info, "master_port")
    if master == UNREACHABLE_MASTER:
        return MigrationRole.CLOSED
    return (
        MigrationRole.FOLLOWER
        if master in {other.endpoint, other.usual_place}
        else MigrationRole.FOREIGN
    )


def _is_synced(follower: ServerState, leader: ServerState) -> bool:
    """Return whether a follower has completed its full sync.

    Its own INFO is not enough: Dragonfly reports `up` before it has received a key. The marker must
    have arrived, and the leader must list the replica as online.
    """
    replica = leader.find_replica(follower)
    return (
        follower.info.get("master_link_status") == "up"
        and follower.info.get("master_sync_in_progress") == "0"
        and follower.note is not None
        and follower.note == leader.note
        and replica is not None
        and replica.get("state") == "online"
    )


def get_applied_offset(follower: ServerState, leader: ServerState) -> int:
    """Return the replication offset that a follower has applied.

    Redis and Valkey replicas report their own offset immediately. For Dragonfly, it is read from
    the master, where it is updated once per second.
    """
    if "dragonfly_version" not in follower.info:
        return replies.get_int_field(follower.info, "slave_repl_offset")
    replica = leader.find_replica(follower) or {}
    return replies.get_int_field(replica, "offset")


def can_resume(server: ServerState, other: ServerState) -> bool:
    """Return whether `server` can do a non-destructive partial resync from `other`.

    This implies that all its data was replicated from `other`, with no local writes since.
    """
    replication_id = server.info.get("master_replid")
    offset = server.replication_offset
    if server.is_empty or other.info.get("repl_backlog_active") != "1":
        return False
    if other.is_watched or has_dropped_writes(server, other):
        return False
    has_shared_history = replication_id == other.info.get("master_replid") or (
        replication_id == other.info.get("master_replid2")
        and offset < replies.get_int_field(other.info, "second_repl_offset")
    )
    backlog_start = replies.get_int_field(other.info, "repl_backlog_first_byte_offset")
    max_lag = replies.get_int_field(other.info, "repl_backlog_size") * MAX_BACKLOG_FRACTION
    return (
        has_shared_history
        and backlog_start <= offset + 1
        and 0 <= other.replication_offset - offset <= max_lag
    )


def can_replace(server: ServerState, other: ServerState) -> bool:
    """Return whether a server holds only stale data and has enough memory for a resync."""
    limit = replies.get_int_field(server.info, "maxmemory")
    capacity = limit or replies.get_int_field(server.info, "total_system_memory")
    required_bytes = sum(
        replies.get_int_field(side.info, "used_memory") for side in (server, other)
    )
    is_stale_copy = other.note is not None and other.note.closed_at == server.replication_position
    return is_stale_copy and required_bytes < capacity
