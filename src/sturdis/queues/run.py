"""`queues`: look at all queues of a server twice, so that rates are known, or again and again."""

import threading
import time
from collections.abc import Iterator

from msgspec import Struct

from sturdis.address import Address
from sturdis.queues import reading, scripts, table
from sturdis.queues.table import Row, Sight
from sturdis.redis.client import Link

SEARCH_SECONDS = 10.0
"""Longest search for queues: about ten million keys."""

SEARCH_EVERY = 30.0
"""Seconds between two searches for new queues."""

SHARE = 50
"""Shortest pause, in the processor time that was used before it: so it uses 2 % of a core."""


class Table(Struct, frozen=True):
    """All queues of a server."""

    rows: tuple[Row, ...]
    """The queue that needs a look most comes first."""
    seconds: float
    """Over which the rates were measured."""
    unreadable: int
    """Names that may be those of queues, whose keys the user may not read."""
    total: int
    searched: int
    """Keys that there was time to search for queues, of how many."""


def watch(address: Address, *, every: float) -> Iterator[Table]:
    """Yield the table again and again, for the first time after `every` seconds.

    Args:
        address: The server's address.
        every: Shortest pause between two looks, in seconds.

    Raises:
        TargetError: The server does not answer, or refuses to list its keys.
    """
    what = "the server refuses to show its queues"
    with Link(address) as link, scripts.allowed(link, what):
        yield from _watch(link, every)


def _watch(link: Link, every: float) -> Iterator[Table]:
    pause, before = threading.Event(), None
    search_at = 0.0
    while True:
        if (now := time.monotonic()) >= search_at:
            names = reading.find(link, SEARCH_SECONDS)
            search_at = now + max(SEARCH_EVERY, SHARE * (time.monotonic() - now))
        used = time.process_time()
        sight = reading.look(link, names)
        if before is not None:
            yield _table(sight, before, names)
        costs_little = SHARE * (time.process_time() - used) if before else 0.0
        pause.wait(max(every, costs_little))
        before = sight


def _table(sight: Sight, before: Sight, names: reading.Names) -> Table:
    return Table(
        tuple(table.rows(sight, before)),
        seconds=sight.at - before.at,
        unreadable=sight.unreadable,
        total=names.total,
        searched=names.searched,
    )
