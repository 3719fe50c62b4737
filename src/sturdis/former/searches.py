"""Unused queue search functions and constants, kept for backward compatibility."""

import math
import time

from sturdis.access.bullmq.queues import LOOKED_AT, FoundNames, FoundQueues, look, named_queues
from sturdis.access.redis.client import KEYS_A_STEP, Connection, Link, ask
from sturdis.access.redis.masters import Masters
from sturdis.model.bullmq import queues
from sturdis.model.replies import count, strings
from sturdis.queues import queue_reader
from sturdis.queues.queue_reader import Names
from sturdis.queues.table import Sight

CLEAN_SEARCH_SECONDS = 10.0
COMPARISONS = 100_000

LONGEST_OBLITERATE_MS = 1_800_000
"""How far past a queue pause to search for the end of an obliterate."""


def find_queues(
    link: Connection,
    db: int | None = None,
    *,
    sample: int,
    seconds: float,
    look_seconds: float = math.inf,
    late_ms: int = 0,
) -> FoundQueues:
    """Find the queues of the selected database.

    Large queues are found in the initial sample through their job keys.

    Args:
        link: The connection.
        db: The number of the database, for the names of the queues.
        sample: How many keys to sample.
        seconds: Longest search for the other queues.
        look_seconds: About how long to look at what was found.
        late_ms: As for `look`.

    Raises:
        RefusedError: The user may not run a command; so do the other functions here.
    """
    names = find_names(link, db, sample=sample, seconds=seconds)
    sorted_names = names.names
    deadline, offset = time.monotonic() + look_seconds, 0
    snapshots: list[queues.QueueSnapshot] = []
    while offset < len(sorted_names) and time.monotonic() < deadline:
        snapshots += look(link, sorted_names[offset : offset + LOOKED_AT], late_ms=late_ms)
        offset += LOOKED_AT
    return FoundQueues(
        db,
        tuple(snapshots),
        names.sample,
        total=names.total,
        searched=names.searched,
        left_out=frozenset(sorted_names[offset:]),
    )


def find_names(
    link: Connection, db: int | None = None, *, sample: int, seconds: float
) -> FoundNames:
    """Find the names of possible queues in the selected database; arguments as `find_queues`."""
    total, scan_reply = ask(link, [("DBSIZE",), ("SCAN", 0, "COUNT", sample)])
    keys = strings(scan_reply[1] if isinstance(scan_reply, tuple) else ())[: 2 * sample]
    candidates = {queue for key in keys for queue in queues.holding(key, db)}
    deadline, searched = time.monotonic() + seconds, 0
    for batch in named_queues(link, db):
        candidates.update(batch)
        searched += KEYS_A_STEP
        if time.monotonic() > deadline:
            break
    else:
        searched = count(total)
    sorted_names = sorted(candidates, key=lambda queue: (queue.prefix, queue.name))
    return FoundNames(tuple(sorted_names), keys, count(total), min(searched, count(total)))


def find_all(link: Link, seconds: float) -> Names:
    """Search all databases and masters for the names of queues, for at most `seconds`."""
    with Masters(link) as masters:
        return queue_reader.find_on(masters, seconds)


def look_at_all(link: Link, names: Names) -> Sight:
    """Return the current statistics for all queues."""
    with Masters(link) as masters:
        return queue_reader.look_on(masters, names)
