"""Finds the queues that a user names among those that a store has."""

from collections.abc import Collection, Iterable, Sequence

from sturdis import units
from sturdis.bullmq import suggest
from sturdis.bullmq.queues import Queue, named
from sturdis.errors import ArchiveError, UsageError
from sturdis.restore import times

SHOWN = 8
"""Queues that an error lists."""


def look_up(
    typed: Sequence[str], stored: Iterable[Collection[Queue]], start_ms: int
) -> list[Queue]:
    """Return the named queues. A name without a prefix fits any prefix, but `bull` comes first.

    Args:
        typed: The names.
        stored: The store's queues, some at a time; it is read only until every name is found.
        start_ms: The time of the store's oldest point; what it had before may have been pruned.

    Raises:
        ArchiveError: `archive.moment`: one of them is not in the store.
        UsageError: `usage`: a name is empty, or fits several prefixes.
    """
    seen: set[Queue] = set()
    for some in stored:
        seen.update(Queue(queue.prefix, queue.name) for queue in some)
        if all(_fitting(name, seen) for name in typed):
            break
    return [*dict.fromkeys(_only(name, seen, start_ms) for name in typed)]


def _fitting(name: str, seen: Collection[Queue]) -> list[Queue]:
    if (exact := named(name)) in seen:
        return [exact]
    return sorted((queue for queue in seen if queue.name == name), key=str)


def _only(name: str, seen: Collection[Queue], start_ms: int) -> Queue:
    found, shown = _fitting(name, seen), units.printable(name)
    if len(found) > 1:
        raise UsageError(
            "usage",
            f"the store has several queues named {shown}, so nothing was restored",
            why=f"it has {units.listed([*map(str, found)], SHOWN)}",
            do=f"name one with its prefix: --queue {found[0]}",
        )
    if not found:
        nearest = suggest.nearest(named(name), seen)
        raise ArchiveError(
            "archive.moment",
            f"the store has no queue {shown} since its oldest point, {times.shown(start_ms)},"
            " so nothing was restored",
            why=f"it has {units.listed(sorted(one.short for one in seen), SHOWN) or 'no queues'}",
            do=suggest.question(nearest) if nearest else "name one of those, or --all-queues",
        )
    return found[0]
