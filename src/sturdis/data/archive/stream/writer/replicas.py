"""Back up a Sentinel group through one of its replicas.

A backup process attached to the master counts toward `min-replicas-to-write`, and Sentinel lists it
as a replica. Attaching to a replica avoids both, and provides the same stream at the same offsets.
See docs/decisions/archive.md#with-sentinel.
"""

import socket
from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import replace

from sturdis.access.redis import client, sentinels
from sturdis.access.redis.client import RedisConnection
from sturdis.errors import TargetError
from sturdis.model import replies
from sturdis.model.address import Address
from sturdis.model.facts import Unavailable
from sturdis.text.invocation import sturdis

MAX_LAG_SECONDS = 5
"""The lag in seconds after which a replica is considered disconnected from its master."""


class ReplicaSelector:
    """Selects a replica to follow, and keeps it for as long as it stays in sync.

    Args:
        find_master: Returns the current master, with the group's shared credentials.
        only_if_counted: Use the master unless it sets `min-replicas-to-write`.
    """

    def __init__(
        self, find_master: Callable[[], Address], *, only_if_counted: bool = False
    ) -> None:
        self._find_master = find_master
        self._only_if_counted = only_if_counted
        self._chosen: Address | None = None

    def __call__(self) -> Address:
        """Return the server to replicate from.

        Raises:
            TargetError: `target.unreachable` if there is no master or no synced replica.
        """
        master = self._find_master()
        info = _read_replication_info(master)
        if self._only_if_counted and "min_slaves_good_slaves" not in info:
            return master
        candidates = list_synced_replicas(info, master) if info.get("role") == "master" else []
        for candidate in sorted(candidates, key=lambda replica: replica != self._chosen):
            with suppress(TargetError):  # dead replicas stay listed for a while
                if _read_replication_info(candidate).get("master_link_status") == "up":
                    self._chosen = candidate
                    return candidate
        raise TargetError(
            "target.unreachable",
            f"no replica of {master.without_login()} is in sync",
            why="the backup process connects to a replica, so that the master never mistakes it "
            "for one",
            do=f"check the state of each server:\n  {sturdis()} doctor",
        )


def list_synced_replicas(info: Mapping[str, str], master: Address) -> list[Address]:
    """Return the online replicas from INFO replication, using the master's credentials."""
    entries = (
        replies.parse_subfields(value) for name, value in info.items() if name.startswith("slave")
    )
    return [
        replace(master, host=replica["ip"], port=replies.get_int_field(replica, "port"), path="")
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
        resolved = socket.getaddrinfo(sentinel.host, sentinel.port, type=socket.SOCK_STREAM)
    except OSError as error:
        resolved, why = [], error.strerror or str(error)
    for host in sorted({str(entry[4][0]) for entry in resolved}):
        try:
            address = replace(sentinel, host=host)
            with RedisConnection(address, reply_seconds=sentinels.SENTINEL_TIMEOUT_SECONDS) as link:
                masters = link.call("SENTINEL", "MASTERS")
                if isinstance(masters, tuple) and len(masters) == 1:
                    name = sentinels.parse_fields(masters[0])["name"]
                    views.append(sentinels.query_master(link.call, name))
        except TargetError as error:
            why = error.why
    master = sentinels.get_host_and_port(sentinels.choose_master(views))
    if master is None:
        raise TargetError(
            "target.unreachable",
            f"no Sentinel at {sentinel.without_login()} reports a master",
            why=why,
            do=f"check the state of each Sentinel:\n  {sturdis()} doctor",
        )
    return replace(sentinel, host=master[0], port=master[1])


def _read_replication_info(server: Address) -> Mapping[str, str]:
    with RedisConnection(server, reply_seconds=sentinels.SENTINEL_TIMEOUT_SECONDS) as link:
        info = client.info(link, "replication")
    return {} if isinstance(info, Unavailable) else info
