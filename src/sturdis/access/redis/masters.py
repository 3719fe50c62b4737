"""Manages connections to all masters of a Redis Cluster, or to a standalone server."""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager
from functools import cached_property
from itertools import chain, islice
from typing import TypeVar

from sturdis.access.redis.client import (
    MAX_PIPELINE_COMMANDS,
    RedisConnection,
    RefusedError,
    execute_batches,
    info,
)
from sturdis.access.redis.cluster import ClusterLink
from sturdis.access.redis.dragonfly import emulates_cluster
from sturdis.access.redis.keyspace import using_database
from sturdis.access.redis.topology import find_masters, get_node_address
from sturdis.errors import AccessError, TargetError
from sturdis.model import slots
from sturdis.model.bullmq.queues import Queue
from sturdis.model.facts import Unavailable
from sturdis.model.replies import Command, Reply

_T = TypeVar("_T")


class Masters(AbstractContextManager["Masters"]):
    """A connection to each master of the deployment that `conn` is connected to.

    Keyless commands (SCAN, INFO, CLIENT LIST, our scripts) are never redirected, so each master
    must be queried directly. A master that fails is dropped and recorded in `failures`. The caller
    is responsible for closing `conn`. With `one_node`, only that node is used.

    Raises:
        TargetError: The server for `conn` does not respond.
    """

    def __init__(self, conn: RedisConnection, *, one_node: bool = False) -> None:
        self.entry = conn
        self.conns: dict[str, RedisConnection] = {}
        """Reachable masters by HOST:PORT. A standalone server uses an empty string as its key."""
        self.failures: dict[str, str] = {}
        """Error messages for unavailable masters, keyed by HOST:PORT."""
        self._slots: slots.SlotMap | None = None
        self.unlisted = 0
        """Number of `failures` not tied to a master (unassigned slots, CLUSTER NODES denied)."""
        self.is_cluster = not one_node and _is_in_cluster(conn)
        if self.is_cluster:
            self._connect()
        else:
            self.conns[""] = conn

    def __exit__(self, *_error: object) -> None:
        for conn in self.conns.values():
            if conn is not self.entry:
                conn.close()

    @cached_property
    def is_replica(self) -> bool:
        """Whether the target is a single replica, which workers do not connect to."""
        fields = {} if self.is_cluster else info(self.entry, "replication")
        return not isinstance(fields, Unavailable) and fields.get("role") == "slave"

    @property
    def count(self) -> int:
        """The total number of masters, including failed ones."""
        return len(self.conns) + len(self.failures) - self.unlisted

    def get_master_name(self, queue: Queue) -> str:
        """Return the name of the master that has a queue's keys."""
        node = self._slots and self._slots.find_master(queue.key("meta"))
        return node.address if node else next(iter(self.conns), "")

    def owns_queue(self, name: str, queue: Queue) -> bool:
        """Return whether the given master stores a queue's keys."""
        return self.get_master_name(queue) == name

    def get_failure_reason(self, queue: Queue) -> str:
        """Return the reason `split` omitted a queue."""
        return self.failures.get(self.get_master_name(queue)) or "; ".join(self.failures.values())

    def get_connection(self, queue: Queue) -> RedisConnection:
        """Return the connection to the master that has a queue's keys.

        Raises:
            TargetError: `target.unreachable` if the master has failed.
        """
        name = self.get_master_name(queue)
        if name not in self.conns:
            raise TargetError(
                "target.unreachable",
                f"{queue} is stored on a cluster master that is unavailable",
                why=self.get_failure_reason(queue),
                do="run the command from a machine that can reach the addresses listed by "
                "CLUSTER NODES",
            )
        return self.conns[name]

    def split(self, queues: Iterable[Queue]) -> dict[str, list[Queue]]:
        """Group queues by master, omitting queues whose master has failed.

        A queue without a hash tag has its keys spread across all masters.
        """
        by_master: dict[str, list[Queue]] = {name: [] for name in self.conns}
        for queue in queues:
            if not (self.is_cluster and self.failures) or slots.extract_hash_tag(queue.base):
                by_master.get(self.get_master_name(queue), []).append(queue)
        return by_master

    def iter_queue_owners(
        self, queues: Iterable[Queue]
    ) -> Iterator[tuple[str, RedisConnection, list[Queue]]]:
        """Yield (name, connection, queues) for each master that owns any of the queues."""
        for name, master_queues in self.split(queues).items():
            if master_queues and name in self.conns:
                yield name, self.conns[name], master_queues

    def group_by_location(
        self, values: Mapping[Queue, _T]
    ) -> Iterator[tuple[RedisConnection, int | None, dict[Queue, _T]]]:
        """Group queues by master and database. Raises the same errors as `get_connection`."""
        groups: dict[tuple[RedisConnection, int | None], dict[Queue, _T]] = {}
        for queue, value in values.items():
            groups.setdefault((self.get_connection(queue), queue.db), {})[queue] = value
        return ((conn, db, group) for (conn, db), group in groups.items())

    def execute_per_queue(
        self, commands: Mapping[Queue, Sequence[Command]]
    ) -> dict[Queue, list[Reply]]:
        """Execute each queue's commands, using one pipeline per master and database.

        Raises:
            RefusedError: A command was refused.
        """
        replies: dict[Queue, list[Reply]] = {}
        for conn, db, group in self.group_by_location(commands):
            with using_database(conn, db):
                replies.update(zip(group, execute_batches(conn, group.values()), strict=True))
        return replies

    def call_per_queue(
        self, commands: Mapping[Queue, Sequence[Command]]
    ) -> dict[Queue, Sequence[Reply]]:
        """Like `execute_per_queue`, for commands with short replies. Errors are returned."""
        replies: dict[Queue, Sequence[Reply]] = {}
        for conn, db, group in self.group_by_location(commands):
            remaining = chain.from_iterable(group.values())
            received: list[Reply] = []
            with using_database(conn, db):
                while batch := [*islice(remaining, MAX_PIPELINE_COMMANDS)]:
                    received += conn.call_all(batch)
            ordered = iter(received)
            replies |= {queue: [*islice(ordered, len(sent))] for queue, sent in group.items()}
        return replies

    @contextmanager
    def use_master(self, name: str) -> Iterator[RedisConnection]:
        """Yield a master's connection.

        In a cluster, a failure exits the block and drops the master.

        Raises:
            TargetError: The standalone server or last remaining master does not respond.
            RefusedError: That server rejects a command.
        """
        conn = self.conns[name]
        try:
            yield conn
        except (AccessError, RefusedError, TargetError) as error:
            if len(self.conns) == 1:
                if isinstance(error, RefusedError) and self.failures:  # the cause of CLUSTERDOWN
                    message = "; ".join((str(error), *self.failures.values()))
                    raise RefusedError(message, server_text=error.server_text) from error
                raise
            self.failures[name] = _format_failure(name, error)
            del self.conns[name]
            if conn is not self.entry:
                conn.close()

    def _connect(self) -> None:
        entry_address = self.entry.address
        reached, unreached, self._slots = find_masters(entry_address)
        for node in self._slots.masters if self._slots else ():
            address = get_node_address(entry_address, node)
            if why := unreached.pop(str(address.without_login()), ""):
                self.failures[node.address] = f"cannot reach master {node.address} ({why})"
            elif address == entry_address or address not in reached:
                self.conns[node.address] = self.entry
            else:
                try:
                    self.conns[node.address] = ClusterLink(address)
                except (AccessError, TargetError) as error:
                    self.failures[node.address] = _format_failure(node.address, error)
        self.unlisted = len(unreached)
        self.failures |= {part: f"{part}: {why}" for part, why in unreached.items()}
        if self._slots is None:
            self.conns[""] = self.entry


def _is_in_cluster(conn: RedisConnection) -> bool:
    if isinstance(conn, ClusterLink):
        return True
    fields = info(conn, "cluster")
    reports_cluster = not isinstance(fields, Unavailable) and fields.get("cluster_enabled") == "1"
    return reports_cluster and not emulates_cluster(conn)


def _format_failure(name: str, error: AccessError | RefusedError | TargetError) -> str:
    if isinstance(error, RefusedError):
        return f"master {name}: {error}"
    return f"cannot reach master {name} ({error.why})"
