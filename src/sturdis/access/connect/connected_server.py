"""Describes an authenticated server: its kind, addresses and supported operations."""

from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from typing import TYPE_CHECKING, Literal

from sturdis.access.redis.client import REPLY_TIMEOUT_SECONDS, RedisConnection
from sturdis.access.redis.cluster import ClusterLink
from sturdis.errors import TargetError
from sturdis.model import providers
from sturdis.model.address import Address, Sentinels, widen_url_to_databases
from sturdis.model.commands import Commands
from sturdis.model.slots import SlotMap
from sturdis.model.target import RunningLocalServer

if TYPE_CHECKING:
    from sturdis.access.connect.pod import Container

Kind = Literal["single", "replica", "sentinel", "cluster", "pod", "sentinel itself"]
"""The kind of server.

`sentinel` is the master of a Sentinel group. `sentinel itself` is a sentinel process and is only
used by `cli`. `cluster` means Redis Cluster, not Kubernetes."""


@dataclass(frozen=True)
class ConnectedServer:
    """A server that we have successfully authenticated with."""

    address: Address
    """The address with credentials: the master for Sentinel, or the given node for Cluster."""
    name: str
    """The server's display name."""
    commands: Commands
    """Builds suggested commands for the same server."""
    kind: Kind
    origin: str
    """The source of the address, such as `REDIS_URL` or `the command line`."""
    masters: tuple[Address, ...]
    """The servers that hold the full data set. Outside a Cluster, this is just `address`."""
    unreached: Mapping[str, str] = field(default_factory=dict)
    """Unreachable parts of a Redis Cluster, each mapped to the reason."""
    slots: SlotMap | None = None
    """The Redis Cluster slot map, if the user is allowed to list the nodes."""
    replica_of: str = ""
    """The master's HOST:PORT, if the server is a replica."""
    sentinels: Sentinels | None = None
    running: RunningLocalServer | None = None
    """The `sturdis up` process that manages this server, if any."""
    container: "Container | None" = None
    """The server's container, if it runs in a pod."""
    is_discovered: bool = False
    """Whether a sentinel reported this server as the master. It may have just been demoted."""
    foreign_sentinels: tuple[Address, ...] = ()
    """Addresses in `sentinels` that lead to another group, as they can through a tunnel."""

    def without_db(self) -> "ConnectedServer":
        """Return a copy that is not restricted to a single database."""
        display_address = self.commands.address
        return replace(
            self,
            address=self.address.without_db(),
            name=widen_url_to_databases(self.name),
            commands=replace(
                self.commands, address=display_address and widen_url_to_databases(display_address)
            ),
            masters=tuple(master.without_db() for master in self.masters),
        )

    @property
    def follows_sentinels(self) -> bool:
        """Whether a long-running command moves to the master that the sentinels report."""
        return self.kind == "sentinel" or self.is_discovered

    @property
    def is_replica(self) -> bool:
        """Whether the server is a replica, in a pod or not."""
        return self.kind == "replica" or (self.kind == "pod" and bool(self.replica_of))

    @property
    def provider(self) -> providers.RedisProvider | None:
        """The managed service that hosts the server, or None if none is recognized."""
        return providers.detect_provider(self.address)

    @property
    def description(self) -> str:
        """The server's name and the source of its address, as shown in a plan."""
        detail = ""
        if self.kind == "sentinel" and self.sentinels is not None:
            detail = f", the master of {self.sentinels.master_name}"
        elif self.kind == "sentinel itself":
            detail = ", a sentinel"
        elif self.kind == "cluster":
            detail = ", a Redis Cluster node"
        return f"{self.name}{detail} (from {self.origin})"

    def link(
        self,
        master: Address | None = None,
        *,
        reply_seconds: float | None = REPLY_TIMEOUT_SECONDS,
        life_seconds: float | None = None,
    ) -> RedisConnection:
        """Connect to `address` or one of `masters`, following redirects in a Cluster.

        Raises:
            SturdisError: Same as `RedisConnection`.
        """
        connect = ClusterLink if self.kind == "cluster" else RedisConnection
        address = master or self.address
        return connect(address, reply_seconds=reply_seconds, life_seconds=life_seconds)

    def require_master(self, verb: str) -> None:
        """Raise an error if the server is a replica. Used by commands that write.

        Raises:
            TargetError: `target.replica`.
        """
        if not self.is_replica:
            return
        advice = "pass the address of the master, or of one of its sentinels"
        if self.kind == "pod":
            advice = (
                "try again after any failover has finished. If this continues, find out why the "
                f"sentinels do not report the master's pod:\n  {self.commands.sturdis('doctor')}"
            )
        raise TargetError(
            "target.replica",
            f"{self.name} is a replica, but `{verb}` requires the master",
            why=f"it replicates from {self.replica_of or 'another server'}",
            do=advice,
        )

    def require_one_server(self, verb: str, instead: str) -> None:
        """Reject a Redis Cluster for a single-server command, suggesting `instead` as the fix.

        Raises:
            TargetError: `target.cluster`.
        """
        if self.kind == "cluster":
            raise TargetError(
                "target.cluster",
                f"`{verb}` does not support Redis Cluster, and {self.name} is a cluster node",
                why=f"each master holds only part of the keys, and `{verb}` works on a single "
                "server",
                do=instead,
            )
