"""Back up a master that requires replicas through one of them.

A backup process attached to the master counts toward `min-replicas-to-write`, and Sentinel lists it
as a replica. Attaching to a replica avoids both, and provides the same stream at the same offsets.
See docs/decisions/archive.md#with-sentinel.
"""

from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import replace

from sturdis.access.redis import client, sentinels, sockets
from sturdis.access.redis.client import RedisConnection
from sturdis.errors import AccessError, TargetError
from sturdis.model import replies
from sturdis.model.address import LOOPBACK_HOSTS, Address
from sturdis.model.facts import Unavailable
from sturdis.model.running_command import suggest

MAX_LAG_SECONDS = 5
"""The lag in seconds after which a replica is considered disconnected from its master."""


class ReplicaSelector:
    """Selects a replica to follow, and keeps it for as long as it stays in sync.

    Args:
        find_master: Returns the current master, with the group's shared credentials.
    """

    def __init__(self, find_master: Callable[[], Address]) -> None:
        self._find_master = find_master
        self._chosen: Address | None = None

    def __call__(self) -> Address:
        """Return the server to replicate from.

        Raises:
            TargetError: `target.unreachable` if there is no master or no synced replica.
        """
        master = self._find_master()
        info = _read_replication_info(master)
        self._chosen = _find_replica(info, master, self._chosen)
        if self._chosen is None:
            raise _no_replica_error(master)
        return self._chosen


class SourceSelector:
    """Selects the server that `find_master` returns, unless it would count us as a replica."""

    def __init__(self, find_master: Callable[[], Address], *, has_sentinels: bool) -> None:
        self._has_sentinels = has_sentinels
        self._find_master = find_master
        self._replica: Address | None = None
        self._master_info: Mapping[str, str] = {}
        self._lacked_replicas: bool | None = None

    def __call__(self) -> Address:
        """Return the server to replicate from.

        Raises:
            TargetError: `target.unreachable` if attaching would hide that the replicas are down.
        """
        master = self._find_master()
        timeout = (
            sentinels.SENTINEL_TIMEOUT_SECONDS
            if self._has_sentinels
            else client.REPLY_TIMEOUT_SECONDS
        )
        with RedisConnection(master, reply_seconds=timeout) as conn:
            reply = client.info(conn)
            info = self._master_info = {} if isinstance(reply, Unavailable) else reply
            if not _counts_replicas(info):
                return master
            if not self._has_sentinels and self._is_required(conn, info):
                return master
        if replica := _find_replica(info, master, self._replica):
            self._replica = replica
            return replica
        # The replicas are healthy, but in a network that we cannot reach.
        if _list_synced_entries(info) and not (self._replica or self._has_sentinels):
            return master
        raise _no_replica_error(master)

    def _is_required(self, conn: RedisConnection, info: Mapping[str, str]) -> bool:
        """Return whether the master is meant to count the backup, as it had too few replicas."""
        if self._lacked_replicas is None:
            setting = replies.decode_strings(conn.call("CONFIG", "GET", "min-replicas-to-write"))
            required = int(setting[1]) if setting[1:] else 1
            self._lacked_replicas = _count_other_replicas(info) < required
        return self._lacked_replicas and not _has_sentinels(conn, info)

    def is_outdated(self, source_info: Mapping[str, str]) -> bool:
        """Return whether the selected server's INFO calls for a new selection."""
        if not _counts_replicas(source_info):
            return False
        return _summarize_topology(source_info) != _summarize_topology(self._master_info)

    def get_master_run_id(self, source_info: Mapping[str, str]) -> str:
        """Return the run ID of the server whose writes the selected server sends."""
        is_forwarded = source_info.get("role") == "slave" and source_info.get(
            "master_replid"
        ) == self._master_info.get("master_replid")
        return (self._master_info if is_forwarded else source_info).get("run_id", "")


def has_other_replicas(info: Mapping[str, str]) -> bool:
    """Return whether a master has replicas besides backup processes."""
    return info.get("role") == "master" and _count_other_replicas(info) > 0


def _count_other_replicas(info: Mapping[str, str]) -> int:
    return replies.get_int_field(info, "connected_slaves") - len(replies.find_archivers(info))


def _summarize_topology(info: Mapping[str, str]) -> tuple[bool, ...]:
    has_replicas = bool(_list_synced_entries(info))
    may_have_sentinels = has_replicas and replies.get_int_field(info, "pubsub_channels") > 0
    return _counts_replicas(info), has_replicas, may_have_sentinels


def _counts_replicas(info: Mapping[str, str]) -> bool:
    return info.get("role") == "master" and "min_slaves_good_slaves" in info


def _has_sentinels(conn: RedisConnection, info: Mapping[str, str]) -> bool:
    if not replies.get_int_field(info, "pubsub_channels"):
        return False
    reply = conn.call("PUBSUB", "NUMSUB", "__sentinel__:hello")
    return isinstance(reply, tuple) and reply[1:] != (0,)


def _find_replica(
    info: Mapping[str, str], master: Address, preferred: Address | None
) -> Address | None:
    candidates = list_synced_replicas(info, master) if info.get("role") == "master" else []
    for candidate in sorted(candidates, key=lambda replica: replica != preferred):
        with suppress(AccessError, TargetError):  # dead replicas stay listed for a while
            replica_info = _read_replication_info(candidate)
            is_linked = replica_info.get("master_link_status") == "up"
            if is_linked and replica_info.get("master_replid") == info.get("master_replid"):
                return candidate
    return None


def _no_replica_error(master: Address) -> TargetError:
    return TargetError(
        "target.unreachable",
        f"no replica of {master.without_login()} is in sync",
        why="the backup process connects to a replica, so that the master never mistakes it "
        "for one",
        do=f"check the state of each server:\n  {suggest('doctor')}",
    )


def list_synced_replicas(info: Mapping[str, str], master: Address) -> list[Address]:
    """Return the online replicas from INFO replication, using the master's credentials."""
    is_local = bool(master.path) or master.host in LOOPBACK_HOSTS or master.host.startswith("127.")
    return [
        replace(master, host=replica["ip"], port=replies.get_int_field(replica, "port"), path="")
        for replica in _list_synced_entries(info)
        # A remote master's loopback address would lead to an unrelated server on this machine.
        if is_local or replica["ip"] not in LOOPBACK_HOSTS
    ]


def _list_synced_entries(info: Mapping[str, str]) -> list[Mapping[str, str]]:
    entries = (
        replies.parse_subfields(value) for name, value in info.items() if name.startswith("slave")
    )
    return [
        replica
        for replica in entries
        if replica.get("state") == "online"
        and replica.get("port") != "0"
        and replies.get_int_field(replica, "lag") <= MAX_LAG_SECONDS
    ]


def find_archivers(
    info: Mapping[str, str], server: Address, *, everywhere: bool = False
) -> list[Mapping[str, str]]:
    """Return INFO entries for a server's backup processes, falling back to its replicas.

    Args:
        info: The server's INFO replication fields.
        server: The server's address. Its credentials are also used for replicas.
        everywhere: Query the replicas even if the server has a backup process.
    """
    entries = replies.find_archivers(info)
    for replica in () if entries and not everywhere else list_synced_replicas(info, server):
        with suppress(TargetError):
            replica_info = _read_replication_info(replica)
            if replica_info.get("master_replid") == info.get("master_replid"):
                entries += replies.find_archivers(replica_info)
    return entries


def discover_master(sentinel: Address) -> Address:
    """Query all Sentinels behind a hostname for the master's address.

    Args:
        sentinel: An address that resolves to every Sentinel, with shared credentials.

    Raises:
        TargetError: `target.unreachable` if no Sentinel reports a master.
    """
    views = []
    why = "no Sentinel monitors exactly one master"
    try:
        resolved = sockets.resolve_host(sentinel.host, sentinel.port)
    except OSError as error:
        resolved, why = [], error.strerror or str(error)
    for host in sorted({str(entry[4][0]) for entry in resolved}):
        try:
            address = replace(sentinel, host=host)
            with RedisConnection(address, reply_seconds=sentinels.SENTINEL_TIMEOUT_SECONDS) as conn:
                masters = conn.call("SENTINEL", "MASTERS")
                if isinstance(masters, tuple) and len(masters) == 1:
                    name = sentinels.parse_fields(masters[0])["name"]
                    views.append(sentinels.query_master(conn.call, name))
        except TargetError as error:
            why = error.why
    master = sentinels.get_host_and_port(sentinels.choose_master(views))
    if master is None:
        raise TargetError(
            "target.unreachable",
            f"no Sentinel at {sentinel.without_login()} reports a master",
            why=why,
            do=f"check the state of each Sentinel:\n  {suggest('doctor')}",
        )
    return replace(sentinel, host=master[0], port=master[1])


def _read_replication_info(server: Address) -> Mapping[str, str]:
    with RedisConnection(server, reply_seconds=sentinels.SENTINEL_TIMEOUT_SECONDS) as conn:
        info = client.info(conn, "replication")
    return {} if isinstance(info, Unavailable) else info
