"""Samples a master's replicas, because clients can stay on the former master after a failover."""

import threading
import time
from collections.abc import Callable, Mapping, Sequence
from contextvars import copy_context

from sturdis.access.local import clock
from sturdis.access.redis import client
from sturdis.access.redis.client import RedisConnection
from sturdis.data.archive.stream.writer.replicas import list_synced_replicas
from sturdis.errors import AccessError, TargetError
from sturdis.health.doctor.facts import ClientConnection
from sturdis.health.doctor.replica_sample import ReplicaSample
from sturdis.model import providers, replies
from sturdis.model.address import Address
from sturdis.model.facts import Unavailable

MAX_REPLICAS = 5

GRACE_SECONDS = 2.0
"""How much longer than its sampling interval a replica may take."""

_ClientLister = Callable[[RedisConnection], Sequence[ClientConnection] | Unavailable]


class ReplicaSampler:
    """Samples replicas in the background, so that an unreachable one does not delay the report."""

    def __init__(self, seconds: float, list_clients: _ClientLister) -> None:
        self._seconds = seconds
        self._list_clients = list_clients
        self._samples: dict[str, ReplicaSample] = {}
        self._threads: list[threading.Thread] = []
        self._deadline = time.monotonic() + seconds + GRACE_SECONDS

    def start(self, master: Address, info: Mapping[str, str]) -> None:
        """Start sampling the replicas that a master lists in its INFO."""
        # Behind a tunnel or a provider's endpoint, these addresses could lead to unrelated servers.
        is_direct = master.path or master.port == replies.get_int_field(info, "tcp_port")
        if info.get("role") != "master" or not is_direct or providers.detect_provider(master, info):
            return
        for address in list_synced_replicas(info, master)[:MAX_REPLICAS]:
            name = f"{address.host}:{address.port}"
            self._samples[name] = ReplicaSample(name, error="it did not respond in time")
            arguments = (self._record, name, address, info.get("master_replid"))
            thread = threading.Thread(target=copy_context().run, args=arguments, daemon=True)
            thread.start()
            self._threads.append(thread)

    def collect(self) -> tuple[ReplicaSample, ...]:
        """Wait for the samples until the deadline."""
        for thread in self._threads:
            thread.join(max(0, self._deadline - time.monotonic()))
        return tuple(self._samples.values())

    def _record(self, name: str, address: Address, replication_id: str | None) -> None:
        try:
            with RedisConnection(address, life_seconds=client.MAX_CONNECTION_SECONDS) as conn:
                self._samples[name] = self._sample(name, conn, replication_id)
        except (AccessError, TargetError) as error:
            self._samples[name] = ReplicaSample(name, error=error.why)

    def _sample(
        self, name: str, conn: RedisConnection, replication_id: str | None
    ) -> ReplicaSample:
        before = client.info(conn, "default")
        if isinstance(before, Unavailable):
            return ReplicaSample(name, error=before.reason)
        if before.get("role") == "master" or before.get("master_replid") != replication_id:
            return ReplicaSample(name, error="it is not in sync with this master")
        clock.sleep(self._seconds)
        after = client.info(conn, "default")
        if isinstance(after, Unavailable):
            return ReplicaSample(name, error=after.reason)
        clients = self._list_clients(conn)
        refused = replies.get_error_count(after, "READONLY")
        return ReplicaSample(
            name,
            refused=refused,
            newly_refused=max(0, refused - replies.get_error_count(before, "READONLY")),
            hosts=None if isinstance(clients, Unavailable) else _find_queue_hosts(clients),
        )


def _find_queue_hosts(clients: Sequence[ClientConnection]) -> tuple[str, ...]:
    hosts = {
        connection.host
        for connection in clients
        if "M" not in connection.flags  # the master's replication link
        and (connection.has_fetched or connection.command in ("eval", "evalsha", "exec"))
    }
    return tuple(sorted(hosts))
