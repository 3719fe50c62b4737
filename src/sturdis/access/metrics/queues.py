"""Collects BullMQ queue statistics with a Lua script that reads 100 queues per call."""

import pkgutil
import time
from collections.abc import Iterator, Sequence
from contextlib import suppress

from sturdis.access.bullmq import flows, schedulers
from sturdis.access.redis.client import Connection, RefusedError, execute_pipeline
from sturdis.model.bullmq.queues import RECENT_SECONDS, Queue, QueueStats
from sturdis.model.replies import ErrorReply, Reply, as_text

SCRIPT = (pkgutil.get_data("sturdis.access.metrics", "queues.lua") or b"").decode()

SCRIPT_WITHOUT_FLAGS = SCRIPT.partition("\n")[2]
"""The script for Redis 6, which cannot compile the `#!lua` line that marks it as read-only."""

BATCH_SIZE = 100
"""Number of queues per script call. Each call blocks other clients for 1 to 2 ms."""

CROSS_SLOT_MARKER = b"!"
"""Script result for a queue whose cluster slot differs from earlier queues in the batch."""

STATES = (
    "active", "waiting", "paused", "completed", "delayed", "failed", "prioritized",
    "waiting-children",
)  # fmt: skip
"""Job states, in the order the script reports them."""


def read_queue_stats(conn: Connection, names: Sequence[Queue], now_ms: int) -> Iterator[QueueStats]:
    """Yield statistics for each queue, skipping queues that the user cannot read."""
    return (
        result
        for result in read_all_queue_stats(conn, names, now_ms)
        if isinstance(result, QueueStats)
    )


def read_all_queue_stats(
    conn: Connection, names: Sequence[Queue], now_ms: int
) -> Iterator[QueueStats | Queue]:
    """Yield statistics for each queue, skipping names that turn out not to be queues.

    If access to a candidate's keys is denied, the bare `Queue` is yielded, since it could still be
    a queue.

    Raises:
        RefusedError: The user lacks permission to run the script.
    """
    for start in range(0, len(names), BATCH_SIZE):
        batch = names[start : start + BATCH_SIZE]
        lines = dict(zip(batch, _fetch_stats_lines(conn, [batch], now_ms), strict=True))
        other_slots = [name for name, line in lines.items() if line == CROSS_SLOT_MARKER]
        lines |= zip(
            other_slots,
            _fetch_stats_lines(conn, [(name,) for name in other_slots], now_ms),
            strict=True,
        )
        for name, line in lines.items():
            if line:
                is_read = line not in (b"?", CROSS_SLOT_MARKER)
                yield _parse_stats(name, as_text(line).split(" ")) if is_read else name


# Maximum parents and overdue schedulers examined per queue, and the time limit for all queues.
MAX_ITEMS_EXAMINED = 20
EXAMINE_SECONDS = 0.25


def add_stuck_counts(
    conn: Connection, found: Sequence[QueueStats], now_ms: int
) -> Iterator[QueueStats]:
    """Add stuck parent and dead scheduler counts, using None once time runs out."""
    deadline = time.monotonic() + EXAMINE_SECONDS
    for stats in found:
        parents = None if stats.counts.get("waiting-children") else 0
        dead = None if stats.late_schedulers else 0
        with suppress(RefusedError):  # leave the counts unknown
            if parents is None and time.monotonic() < deadline:
                parents = flows.count_stuck_parents(conn, stats.queue, MAX_ITEMS_EXAMINED)
            if dead is None and time.monotonic() < deadline:
                dead = schedulers.count_dead(conn, stats.queue, now_ms, MAX_ITEMS_EXAMINED)
        yield stats._replace(stuck_parents=parents, dead_schedulers=dead)


def _fetch_stats_lines(
    conn: Connection, batches: Sequence[Sequence[Queue]], now_ms: int
) -> list[Reply]:
    """Run the script once per batch and return its output line for each queue."""
    try:
        return _run(conn, SCRIPT, batches, now_ms)
    except RefusedError as error:
        if "Error compiling script" not in error.server_text:
            raise
    return _run(conn, SCRIPT_WITHOUT_FLAGS, batches, now_ms)


def _run(
    conn: Connection, script: str, batches: Sequence[Sequence[Queue]], now_ms: int
) -> list[Reply]:
    recent = now_ms - RECENT_SECONDS * 1000
    keys = ((name.key("") for name in batch) for batch in batches)
    try:
        results = execute_pipeline(
            conn, [("EVAL", script, 0, now_ms, recent, *batch) for batch in keys]
        )
    except RefusedError as error:
        if not ErrorReply(str(error)).requires_key:
            raise
        # Only as a fallback, since the ACL requires write access to any key that a script declares.
        runs = (
            ("EVAL", script, 1, name.key("meta"), now_ms, recent, name.key(""))
            for batch in batches
            for name in batch
        )
        results = execute_pipeline(conn, runs)
    return [line for lines in results if isinstance(lines, tuple) for line in lines]


def _parse_stats(queue: Queue, fields: Sequence[str]) -> QueueStats:
    paused, *numbers = fields[: -len(STATES)]
    events, due, added, failed, completed, counter, late = (
        int(number) if number.isdecimal() else 0 for number in numbers
    )
    pairs = zip(STATES, fields[-len(STATES) :], strict=True)
    counts = {state: int(count) for state, count in pairs if count != "-"}
    return QueueStats(
        queue=queue,
        is_paused=paused == "1",
        events=events,
        due=due,
        added_ms=added,
        failed=failed,
        completed=completed,
        counter=counter,
        counts=counts,
        late_schedulers=late,
    )
