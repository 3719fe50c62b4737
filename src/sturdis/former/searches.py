"""Unused queue search functions and constants, kept for backward compatibility."""

import math
import time

from sturdis.access.bullmq.queues import (
    SNAPSHOT_BATCH_SIZE,
    FoundQueues,
    QueueCandidates,
    scan_queue_names,
    snapshot_queues,
)
from sturdis.access.redis.client import (
    DEFAULT_SCAN_COUNT,
    Connection,
    RedisConnection,
    execute_pipeline,
)
from sturdis.access.redis.masters import Masters
from sturdis.model.bullmq import queues
from sturdis.model.replies import as_byte_strings, as_int
from sturdis.queues import queue_reader
from sturdis.queues.queue_reader import QueueNameScan
from sturdis.queues.table import QueueStatsSnapshot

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
    """Find the queues in the selected database.

    Large queues are found in the initial sample through their job keys.

    Args:
        link: The connection.
        db: The database number, used in queue names.
        sample: Number of keys to sample.
        seconds: Time limit for finding the remaining queues.
        look_seconds: Approximate time limit for inspecting the queues.
        late_ms: See `snapshot_queues`.

    Raises:
        RefusedError: The user lacks permission to run a command. The other functions
            in this module also raise this.
    """
    names = find_names(link, db, sample=sample, seconds=seconds)
    sorted_names = names.names
    deadline = time.monotonic() + look_seconds
    offset = 0
    snapshots: list[queues.QueueSnapshot] = []
    while offset < len(sorted_names) and time.monotonic() < deadline:
        snapshots += snapshot_queues(
            link, sorted_names[offset : offset + SNAPSHOT_BATCH_SIZE], late_ms=late_ms
        )
        offset += SNAPSHOT_BATCH_SIZE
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
) -> QueueCandidates:
    """Find candidate queue names in the selected database. See `find_queues` for arguments."""
    total, scan_reply = execute_pipeline(link, [("DBSIZE",), ("SCAN", 0, "COUNT", sample)])
    keys = as_byte_strings(scan_reply[1] if isinstance(scan_reply, tuple) else ())[: 2 * sample]
    candidates = {queue for key in keys for queue in queues.iter_candidate_queues(key, db)}
    deadline = time.monotonic() + seconds
    searched = 0
    for batch in scan_queue_names(link, db):
        candidates.update(batch)
        searched += DEFAULT_SCAN_COUNT
        if time.monotonic() > deadline:
            break
    else:
        searched = as_int(total)
    sorted_names = sorted(candidates, key=lambda queue: (queue.prefix, queue.name))
    return QueueCandidates(tuple(sorted_names), keys, as_int(total), min(searched, as_int(total)))


def find_all(link: RedisConnection, seconds: float) -> QueueNameScan:
    """Search all databases and masters for queue names, for at most `seconds`."""
    with Masters(link) as masters:
        return queue_reader.find_queue_names(masters, seconds)


def look_at_all(link: RedisConnection, names: QueueNameScan) -> QueueStatsSnapshot:
    """Return the current statistics for all queues."""
    with Masters(link) as masters:
        return queue_reader.read_queues(masters, names)
