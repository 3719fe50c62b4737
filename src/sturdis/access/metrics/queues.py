"""Collects BullMQ queue statistics with a Lua script that reads 100 queues per call."""

import pkgutil
import time
from collections.abc import Iterator, Sequence
from contextlib import suppress

from sturdis.access.bullmq import flows, schedulers
from sturdis.access.redis.client import Connection, RefusedError, ask
from sturdis.model.bullmq.queues import RECENT_SECONDS, Queue, QueueFigures
from sturdis.model.replies import ErrorReply, Reply, text

SCRIPT = (pkgutil.get_data("sturdis.access.metrics", "queues.lua") or b"").decode()

SCRIPT_WITHOUT_FLAGS = SCRIPT.partition("\n")[2]
"""The script for Redis 6, which cannot compile the `#!lua` line that marks it as read-only."""

AT_ONCE = 100
"""Queues per script call. Such a call blocks other clients for 1 to 2 ms."""

ELSEWHERE = b"!"
"""The script's result for a queue in another cluster slot than the earlier ones of its batch."""

STATES = (
    "active", "waiting", "paused", "completed", "delayed", "failed", "prioritized",
    "waiting-children",
)  # fmt: skip
"""States of jobs, in the order of the script's lines."""


def look(link: Connection, names: Sequence[Queue], now_ms: int) -> Iterator[QueueFigures]:
    """Yield statistics for each queue, skipping queues that the user cannot read."""
    return (
        result for result in look_at_all(link, names, now_ms) if isinstance(result, QueueFigures)
    )


def look_at_all(
    link: Connection, names: Sequence[Queue], now_ms: int
) -> Iterator[QueueFigures | Queue]:
    """Yield statistics for each queue, skipping names that turn out not to be queues.

    If the user may not read a name's keys, the bare `Queue` is yielded, since it may be a queue.

    Raises:
        RefusedError: The user may not run the script.
    """
    for start in range(0, len(names), AT_ONCE):
        batch = names[start : start + AT_ONCE]
        lines = dict(zip(batch, _lines(link, [batch], now_ms), strict=True))
        other_slots = [name for name, line in lines.items() if line == ELSEWHERE]
        lines |= zip(
            other_slots, _lines(link, [(name,) for name in other_slots], now_ms), strict=True
        )
        for name, line in lines.items():
            if line:
                is_read = line not in (b"?", ELSEWHERE)
                yield _figures(name, text(line).split(" ")) if is_read else name


EXAMINED, EXAMINE_SECONDS = 20, 0.25
"""Maximum parents and overdue schedulers examined per queue, and the time limit for all queues."""


def examine(link: Connection, found: Sequence[QueueFigures], now_ms: int) -> Iterator[QueueFigures]:
    """Add the counts of stuck parents and dead schedulers; None where time ran out."""
    deadline = time.monotonic() + EXAMINE_SECONDS
    for stats in found:
        parents = None if stats.counts.get("waiting-children") else 0
        dead = None if stats.late_schedulers else 0
        with suppress(RefusedError):  # they stay unknown
            if parents is None and time.monotonic() < deadline:
                parents = flows.count_stuck_parents(link, stats.queue, EXAMINED)
            if dead is None and time.monotonic() < deadline:
                dead = schedulers.count_dead(link, stats.queue, now_ms, EXAMINED)
        yield stats._replace(stuck_parents=parents, dead_schedulers=dead)


def _lines(link: Connection, batches: Sequence[Sequence[Queue]], now_ms: int) -> list[Reply]:
    """Return the script's line for each queue; it runs once for each batch."""
    try:
        return _run(link, SCRIPT, batches, now_ms)
    except RefusedError as error:
        if "Error compiling script" not in str(error):
            raise
    return _run(link, SCRIPT_WITHOUT_FLAGS, batches, now_ms)


def _run(
    link: Connection, script: str, batches: Sequence[Sequence[Queue]], now_ms: int
) -> list[Reply]:
    recent = now_ms - RECENT_SECONDS * 1000
    keys = ((name.key("") for name in batch) for batch in batches)
    try:
        results = ask(link, [("EVAL", script, 0, now_ms, recent, *batch) for batch in keys])
    except RefusedError as error:
        if not ErrorReply(str(error)).requires_key:
            raise
        # Only as a fallback, since the ACL requires write access to any key that a script declares.
        runs = (
            ("EVAL", script, 1, name.key("meta"), now_ms, recent, name.key(""))
            for batch in batches
            for name in batch
        )
        results = ask(link, runs)
    return [line for lines in results if isinstance(lines, tuple) for line in lines]


def _figures(queue: Queue, fields: Sequence[str]) -> QueueFigures:
    paused, *numbers = fields[: -len(STATES)]
    events, due, added, failed, completed, counter, late = (
        int(number) if number.isdecimal() else 0 for number in numbers
    )
    pairs = zip(STATES, fields[-len(STATES) :], strict=True)
    counts = {state: int(count) for state, count in pairs if count != "-"}
    return QueueFigures(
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
