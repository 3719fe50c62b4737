"""Collects server and queue metrics over a single connection."""

import itertools
import threading
import time
from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING

from sturdis.access.bullmq import queues, search
from sturdis.access.local import clock
from sturdis.access.metrics import samples as metrics_samples
from sturdis.access.metrics import server
from sturdis.access.metrics.queues import add_stuck_counts, read_queue_stats
from sturdis.access.metrics.samples import MetricSample
from sturdis.access.redis.client import DEFAULT_SCAN_COUNT, RefusedError
from sturdis.access.redis.reconnecting import ReconnectingConnection
from sturdis.errors import SturdisError
from sturdis.model import replies as infos
from sturdis.model.address import Address
from sturdis.model.bullmq.queues import QueueStats
from sturdis.model.replies import Reply
from sturdis.model.servers import DEFAULT_DATABASE_COUNT

if TYPE_CHECKING:
    from sturdis.model.bullmq.queues import Queue

SEARCH_INTERVAL_SECONDS = 10.0
"""Minimum interval between queue searches."""

SEARCH_PAUSE_FACTOR = 4
"""Minimum pause after a search, as a multiple of its duration.

A million keys take 15 to 23 s, so searching costs the server 0.6 to 1.3 s in every 75 to 115 s;
docs/decisions/monitoring.md#queue-metrics.
"""

MAX_SCAN_DUTY_CYCLE = 0.1
"""Maximum fraction of a search's time spent in SCAN calls. The rest is spent sleeping."""


FIRST_SEARCH_SECONDS = 1.0
"""How long scrapes wait for the first search, which is unthrottled during that time.

That is enough for 100,000 keys.
"""


class BackgroundQueueSearch:
    """Periodically searches for queues in a background thread, retrying on errors."""

    def __init__(
        self, conn: ReconnectingConnection, *, every_seconds: float = SEARCH_INTERVAL_SECONDS
    ) -> None:
        self._conn = conn
        self._interval_seconds = every_seconds
        self._closing = threading.Event()
        self._first_search_done = threading.Event()
        self._wait_until = 0.0
        self._queue_stats: Mapping[Queue, QueueStats] = {}
        """Statistics by queue. Replaced rather than mutated, as other threads read it."""
        self._thread: threading.Thread | None = None
        self.is_complete = False
        """Whether all keys have been searched."""
        self.examined = 0
        """Approximate number of keys examined by the current search."""

    def start(self) -> None:
        """Start the search thread if it is not already running."""
        if self._thread is None:
            self._wait_until = time.monotonic() + FIRST_SEARCH_SECONDS
            self._thread = threading.Thread(target=self._run, daemon=True)
            self._thread.start()

    def found(self) -> Sequence[QueueStats]:
        """Return the queues found so far. Waits briefly for the first search to finish."""
        self._first_search_done.wait(max(0.0, self._wait_until - time.monotonic()))
        return tuple(self._queue_stats.values())

    def close(self) -> None:
        """Stop the search and wait for its thread to exit."""
        self._closing.set()
        if self._thread is not None:
            self._thread.join()

    def _run(self) -> None:
        while not self._closing.is_set():
            started_at = time.monotonic()
            try:
                self._search()
            except RefusedError:  # No permission to read the keys.
                self._queue_stats = {}
                self.is_complete = False
                self.examined = 0
            except SturdisError:  # The scrape hits the same error, and reports it.
                pass
            self._first_search_done.set()
            self._closing.wait(
                max(self._interval_seconds, SEARCH_PAUSE_FACTOR * (time.monotonic() - started_at))
            )

    def _search(self) -> None:
        """Scan all keys, adding new queues immediately and dropping deleted ones at the end."""
        current: dict[Queue, QueueStats] = {}
        started_at = time.monotonic()
        self.examined = 0
        for candidates in queues.scan_queue_names(self._conn):
            new = tuple(candidates - current.keys())
            current |= {
                stats.queue: stats for stats in read_queue_stats(self._conn, new, clock.now_ms())
            }
            self._queue_stats = {**self._queue_stats, **current}
            self.examined += DEFAULT_SCAN_COUNT
            now = time.monotonic()
            pause = (
                0.0
                if now < self._wait_until
                else (now - started_at) * (1 / MAX_SCAN_DUTY_CYCLE - 1)
            )
            if self._closing.wait(pause):
                return
            started_at = time.monotonic()
        self._queue_stats = current
        self.is_complete = True


class MetricsSource:
    """Collects metrics from the server at `address`, connecting on the first `read`.

    Args:
        address: The server address, with credentials. Only queues in its database
            are reported.
        search_seconds: The interval between queue searches.
    """

    def __init__(
        self, address: Address, *, search_seconds: float = SEARCH_INTERVAL_SECONDS
    ) -> None:
        self._db = address.db
        self._conn = ReconnectingConnection(address)
        self._search = BackgroundQueueSearch(self._conn, every_seconds=search_seconds)
        self._scrapes = itertools.count(1)

    def read(self) -> list[MetricSample]:
        """Collect the samples for one scrape. `redis_up` is 0 if the server is unreachable."""
        started_at = time.perf_counter()
        try:
            samples, error_code = self._read()
        except SturdisError as error:
            samples, error_code = [], error.code
        if error_code:
            samples = [server.UP(0)]
        return [
            *samples,
            server.SCRAPES(next(self._scrapes)),
            server.SCRAPE_SECONDS(time.perf_counter() - started_at),
            server.SCRAPE_ERROR(int(bool(error_code)), error_code),
        ]

    def close(self) -> None:
        """Stop searching and close the connection."""
        self._search.close()
        self._conn.close()

    def _read(self) -> tuple[list[MetricSample], str]:
        """Query the server and return the samples, plus the error code if INFO failed."""
        info_reply, databases = self._conn.call_all(
            [("INFO", *server.SECTIONS), ("CONFIG", "GET", "databases")]
        )
        if not isinstance(info_reply, bytes):
            return [], infos.format_raw(info_reply).decode().split(" ")[0]
        info = infos.parse(info_reply.decode(errors="replace"))
        samples = list(server.collect_samples(info, _parse_database_count(databases)))
        if info.get("loading") == "0":
            samples += self._collect_queue_samples(info)
        return samples, ""

    def _collect_queue_samples(self, info: Mapping[str, str]) -> list[MetricSample]:
        self._search.start()
        queue_stats = self._search.found()
        now_ms = clock.now_ms()
        names = [stats.queue for stats in metrics_samples.select_queues(queue_stats)]
        is_searched = self._search.is_complete
        examined = self._search.examined
        try:
            current = list(
                add_stuck_counts(
                    self._conn, list(read_queue_stats(self._conn, names, now_ms)), now_ms
                )
            )
        except RefusedError:  # No permission to read the keys.
            current = []
            is_searched = False
            examined = 0
        sizes = search.parse_database_sizes(info)
        own_keys = sizes.pop(self._db, 0)
        unsearched = sum(sizes.values()) + (0 if is_searched else max(0, own_keys - examined))
        left_out = len(queue_stats) - len(names)
        return list(
            metrics_samples.queue_samples(
                current, now_ms, left_out=left_out, is_searched=is_searched, unsearched=unsearched
            )
        )


def _parse_database_count(databases: Reply) -> int:
    """Parse the CONFIG GET databases reply, falling back to the default on error."""
    match databases:
        case (b"databases", bytes(number)):
            return int(number)
        case _:
            return DEFAULT_DATABASE_COUNT
