"""The metrics of one server and of the queues in it, read over one connection."""

import itertools
import threading
import time
from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING

from sturdis import replies as infos
from sturdis.address import Address
from sturdis.bullmq.queues import QueueFigures
from sturdis.errors import SturdisError
from sturdis.metrics import samples as metrics_samples
from sturdis.metrics import server
from sturdis.metrics.queues import examine, look
from sturdis.metrics.samples import Sample
from sturdis.redis import queues, search
from sturdis.redis.client import KEYS_A_STEP, RefusedError
from sturdis.redis.reconnecting import ReconnectingLink
from sturdis.replies import Reply
from sturdis.servers import DATABASES

if TYPE_CHECKING:
    from sturdis.bullmq.queues import Queue

EVERY_SECONDS = 10.0
"""Shortest rest between two searches."""

REST = 4
"""Shortest rest after a long search, in its own length: a million keys take 15 to 23 s, then a
search costs the server 0.6 to 1.3 s of every 75 to 115;
docs/decisions/monitoring.md#queue-metrics."""

SHARE = 0.1
"""Most of the time that the steps of a search may take; the rest is left to others."""


FIRST_SEARCH_SECONDS = 1.0
"""Longest that scrapes wait for the first search to end, which does not rest meanwhile: that is
enough for 100,000 keys."""


class QueueSearch:
    """Searches for queues over `link`, from `start` until `close`, and never fails: it retries."""

    def __init__(self, link: ReconnectingLink, *, every_seconds: float = EVERY_SECONDS) -> None:
        self._link = link
        self._every_seconds = every_seconds
        self._closing = threading.Event()
        self._tried = threading.Event()
        self._wait_until = 0.0
        self._found: Mapping[Queue, QueueFigures] = {}
        """Never changed, only replaced: scrapes read it in another thread."""
        self._thread: threading.Thread | None = None
        self.is_complete = False
        """Whether all keys have been searched."""
        self.examined = 0
        """About how many keys the current search has examined."""

    def start(self) -> None:
        """Start searching, unless that was done before."""
        if self._thread is None:
            self._wait_until = time.monotonic() + FIRST_SEARCH_SECONDS
            self._thread = threading.Thread(target=self._run, daemon=True)
            self._thread.start()

    def found(self) -> Sequence[QueueFigures]:
        """Return the queues found so far, as they were then; the first search gets a moment."""
        self._tried.wait(max(0.0, self._wait_until - time.monotonic()))
        return tuple(self._found.values())

    def close(self) -> None:
        """Stop, and return when it has stopped."""
        self._closing.set()
        if self._thread is not None:
            self._thread.join()

    def _run(self) -> None:
        while not self._closing.is_set():
            began = time.monotonic()
            try:
                self._search()
            except RefusedError:  # the user may not look
                self._found, self.is_complete, self.examined = {}, False, 0
            except SturdisError:  # the scrape meets it too, and reports it
                pass
            self._tried.set()
            self._closing.wait(max(self._every_seconds, REST * (time.monotonic() - began)))

    def _search(self) -> None:
        """Walk over all keys once. New queues show at once, those that are gone until the end."""
        found: dict[Queue, QueueFigures] = {}
        began, self.examined = time.monotonic(), 0
        for named in queues.named_queues(self._link):
            new = tuple(named - found.keys())
            found |= {one.queue: one for one in look(self._link, new, _now_ms())}
            self._found = {**self._found, **found}
            self.examined += KEYS_A_STEP
            now = time.monotonic()
            rest = 0.0 if now < self._wait_until else (now - began) * (1 / SHARE - 1)
            if self._closing.wait(rest):
                return
            began = time.monotonic()
        self._found = found
        self.is_complete = True


def _now_ms() -> int:
    return time.time_ns() // 1_000_000


class MetricsSource:
    """Reads the server at `address`, from the first `read` until `close`.

    Args:
        address: Where it answers, and as whom to speak to it; queues are those of its database.
        search_seconds: Rest between two searches for queues.
    """

    def __init__(self, address: Address, *, search_seconds: float = EVERY_SECONDS) -> None:
        self._db = address.db
        self._link = ReconnectingLink(address)
        self._search = QueueSearch(self._link, every_seconds=search_seconds)
        self._scrapes = itertools.count(1)

    def read(self) -> list[Sample]:
        """Return the samples of one scrape; of a server that does not answer, that it is down."""
        began = time.perf_counter()
        try:
            samples, refusal = self._read()
        except SturdisError as error:
            samples, refusal = [], error.code
        if refusal:
            samples = [server.UP(0)]
        return [
            *samples,
            server.SCRAPES(next(self._scrapes)),
            server.SCRAPE_SECONDS(time.perf_counter() - began),
            server.SCRAPE_ERROR(int(bool(refusal)), refusal),
        ]

    def close(self) -> None:
        """Stop searching and close the connection."""
        self._search.close()
        self._link.close()

    def _read(self) -> tuple[list[Sample], str]:
        """Ask once; give the samples, and the first word of the error reply where it is one."""
        answer, databases = self._link.call_all(
            [("INFO", *server.SECTIONS), ("CONFIG", "GET", "databases")]
        )
        if not isinstance(answer, bytes):
            return [], infos.bare(answer).decode().split(" ")[0]
        info = infos.parse(answer.decode(errors="replace"))
        samples = list(server.samples(info, _number(databases)))
        if info.get("loading") == "0":
            samples += self._of_queues(info)
        return samples, ""

    def _of_queues(self, info: Mapping[str, str]) -> list[Sample]:
        self._search.start()
        found, now_ms = self._search.found(), _now_ms()
        names = [one.queue for one in metrics_samples.chosen(found)]
        is_searched, examined = self._search.is_complete, self._search.examined
        try:
            seen = list(examine(self._link, list(look(self._link, names, now_ms)), now_ms))
        except RefusedError:  # the user may not look
            seen, is_searched, examined = [], False, 0
        sizes = search.database_sizes(info)
        own = sizes.pop(self._db, 0)
        unsearched = sum(sizes.values()) + (0 if is_searched else max(0, own - examined))
        left_out = len(found) - len(names)
        return list(
            metrics_samples.queue_samples(
                seen, now_ms, left_out=left_out, is_searched=is_searched, unsearched=unsearched
            )
        )


def _number(databases: Reply) -> int:
    """Read the reply to CONFIG GET databases; where that is refused, say what is usual."""
    match databases:
        case (b"databases", bytes(number)):
            return int(number)
        case _:
            return DATABASES
