"""`queues`: polls all queues of a server. Rates come from two consecutive readings."""

import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass

from msgspec import Struct

from sturdis.access.bullmq import scripts
from sturdis.access.bullmq.search import Progress
from sturdis.access.connect import failover
from sturdis.access.connect.server import ConnectedServer, connect_resolved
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
"""Time limit of the search for queues; enough for about ten million keys."""

SEARCH_INTERVAL_SECONDS = 30.0
"""Seconds between two searches for new queues."""

RETRY_SECONDS = 5.0
"""Seconds between searches while a cluster master is unreachable."""

READ_ERROR_MESSAGE = "cannot read the queues on this server"

SLEEP_TO_WORK_RATIO = 50
"""Sleep at least this many times as long as the work took, to use about 2 % of a core."""


class QueueTable(Struct, frozen=True):
    """A table with a row for each queue on a server."""

    rows: tuple[QueueRow, ...]
    """Sorted by urgency, the most urgent first."""
    seconds: float
    """The interval over which the rates were measured."""
    unreadable: int
    """Number of candidate queues whose keys the user may not read."""
    total: int
    searched: int
    """Number of keys scanned within the time limit, out of `total`."""
    coverage: SearchCoverage = SearchCoverage()
    server: str = ""
    """The server that was read, which changes in a failover."""


def watch(address: Address, *, every: float) -> Iterator[QueueTable]:
    """Yield an updated table indefinitely, starting after `every` seconds.

    Args:
        address: The server's address.
        every: Minimum interval between two readings, in seconds.

    Raises:
        TargetError: The server does not answer, or refuses to list its keys.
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
        server: The server.
        every: Minimum interval between two readings, in seconds.
        search_seconds: Time limit of a search for queues.
        progress: Called with the progress of a search.
        interrupted: Called with the error of each failed attempt during a failover.

    Raises:
        TargetError: As for `watch`; after the first table, only if no failover is possible.
    """
    watcher = _Watcher(every, search_seconds, progress)
    address = server.address
    while True:
        try:
            with (
                server.link(address) as link,
                scripts.translate_redis_errors(link, READ_ERROR_MESSAGE),
            ):
                yield from watcher.iter_tables(link)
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

    def iter_tables(self, link: RedisConnection) -> Iterator[QueueTable]:
        """Search once, and yield tables until it is time to connect and search again."""
        with Masters(link) as masters:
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
                snapshot = self.before = queue_reader.read_queues(masters, names)
                if previous is not None:
                    self.has_shown = True
                    yield _build_table(snapshot, previous, str(link.address))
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
