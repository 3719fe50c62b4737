"""`queues`: polls all queues of a server. Rates come from two consecutive readings."""

import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass

from msgspec import Struct

from sturdis.access.bullmq import scripts
from sturdis.access.bullmq.search import Progress
from sturdis.access.connect import failover
from sturdis.access.connect.connected_server import ConnectedServer
from sturdis.access.connect.server import connect_resolved
from sturdis.access.local import clock
from sturdis.access.redis.client import RedisConnection
from sturdis.access.redis.masters import Masters
from sturdis.errors import TargetError
from sturdis.model.address import Address
from sturdis.model.bullmq.coverage import SearchCoverage
from sturdis.model.commands import DEFAULT_COMMANDS
from sturdis.model.target import ResolvedTarget
from sturdis.queues import queue_reader, table
from sturdis.queues.table import QueueRow, QueueStatsSnapshot

SEARCH_TIMEOUT_SECONDS = 10.0
"""Queue discovery timeout, long enough to scan about ten million keys."""

SEARCH_INTERVAL_SECONDS = 30.0
"""Queue discovery interval in seconds."""

RETRY_SECONDS = 5.0
"""Seconds between searches while a cluster master is unreachable."""

READ_ERROR_MESSAGE = "cannot read the queues on this server"

SLEEP_TO_WORK_RATIO = 50
"""Minimum ratio of sleep time to work time. Limits CPU usage to about 2% of a core."""


class QueueTable(Struct, frozen=True):
    """A table with a row for each queue on a server."""

    rows: tuple[QueueRow, ...]
    """Table rows, most urgent first."""
    seconds: float
    """The interval over which the rates were measured."""
    unreadable: int
    """Number of candidate queues that the user lacks permission to read."""
    total: int
    searched: int
    """Number of keys scanned within the time limit, out of `total`."""
    coverage: SearchCoverage = SearchCoverage()
    server: str = ""
    """The server that was queried. This changes after a failover."""


def watch(address: Address, *, every: float) -> Iterator[QueueTable]:
    """Yield an updated table indefinitely, starting after `every` seconds.

    Args:
        address: The server address.
        every: Minimum polling interval in seconds.

    Raises:
        TargetError: The server is unreachable or does not allow listing keys.
    """
    yield from watch_server(
        connect_resolved(ResolvedTarget(address, None, DEFAULT_COMMANDS)), every=every
    )


def watch_server(
    server: ConnectedServer,
    *,
    every: float,
    search_seconds: float = SEARCH_TIMEOUT_SECONDS,
    progress: Progress | None = None,
    interrupted: Callable[[TargetError], None] | None = None,
) -> Iterator[QueueTable]:
    """Yield an updated table indefinitely, following Sentinel and Cluster failovers.

    Args:
        server: The server to poll.
        every: Minimum polling interval in seconds.
        search_seconds: Queue discovery timeout.
        progress: Progress callback for queue discovery.
        interrupted: Error callback for each failed attempt during a failover.

    Raises:
        TargetError: Same as `watch`. After the first table, this is only raised if
            failover is not possible.
    """
    watcher = _Watcher(every, search_seconds, progress)
    address = server.address
    while True:
        try:
            with (
                server.link(address) as conn,
                scripts.translate_redis_errors(conn, READ_ERROR_MESSAGE),
            ):
                yield from watcher.iter_tables(conn)
        except TargetError as error:
            if not (watcher.has_shown and failover.can_fail_over(server)):
                raise
            if interrupted:
                interrupted(error)
            watcher.before = None
            clock.sleep(every)
        address = failover.current_address(server)


@dataclass
class _Watcher:
    every: float
    search_seconds: float
    progress: Progress | None
    before: QueueStatsSnapshot | None = None
    has_shown: bool = False

    def iter_tables(self, conn: RedisConnection) -> Iterator[QueueTable]:
        """Discover queues, then yield tables until the next reconnect and rescan is due."""
        with Masters(conn) as masters:
            started_at = time.monotonic()
            names = queue_reader.find_queue_names(
                masters, self.search_seconds, progress=self.progress
            )
            next_search_at = started_at + max(
                SEARCH_INTERVAL_SECONDS, SLEEP_TO_WORK_RATIO * (time.monotonic() - started_at)
            )
            while True:
                cpu_start = time.process_time()
                previous = self.before
                snapshot = self.before = queue_reader.read_queues(masters, names, previous)
                if previous is not None:
                    self.has_shown = True
                    yield _build_table(snapshot, previous, str(conn.address))
                min_sleep = (
                    SLEEP_TO_WORK_RATIO * (time.process_time() - cpu_start) if previous else 0.0
                )
                clock.sleep(max(self.every, min_sleep))
                if masters.failures:  # its replica may have taken over
                    next_search_at = min(next_search_at, started_at + RETRY_SECONDS)
                if previous is not None and time.monotonic() >= next_search_at:
                    return


def _build_table(
    snapshot: QueueStatsSnapshot, previous: QueueStatsSnapshot, server: str
) -> QueueTable:
    return QueueTable(
        tuple(table.build_rows(snapshot, previous)),
        seconds=snapshot.at - previous.at,
        unreadable=snapshot.unreadable,
        total=snapshot.coverage.keys,
        searched=snapshot.coverage.keys_searched,
        coverage=snapshot.coverage,
        server=server,
    )
