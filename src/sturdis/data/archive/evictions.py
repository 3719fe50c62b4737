"""Merge the many small losses caused by an eviction into a single loss.

A full server evicts single keys from all queues, for as long as it is full. A backup records that
as many small losses, but a flow can only be restored if its parts in all queues come back together.
"""

from collections.abc import Iterable, Sequence

from msgspec.structs import replace

from sturdis.data.archive.interface import Loss
from sturdis.data.archive.layout import shown_time
from sturdis.text import units

IN_STREAM = "deletion or eviction"
"""The kind of loss in replication mode, where an eviction looks like a DEL."""

KINDS = (IN_STREAM, "eviction")

MAX_PAUSE_MS = 60_000
"""Keys that are evicted at most this far apart belong to the same eviction."""

SHOWN_QUEUES = 5


def is_eviction(loss: Loss) -> bool:
    """Return whether a loss was certainly caused by the deletion of single keys."""
    return loss.is_certain and loss.kind in KINDS


def joined(losses: Iterable[Loss]) -> list[Loss]:
    """Merge the parts of each eviction into one loss, at the position of the first part."""
    groups: list[list[Loss]] = []
    eviction: list[Loss] = []
    for loss in losses:
        if not is_eviction(loss):
            groups.append([loss])
        elif eviction and loss.time_ms - eviction[-1].time_ms <= MAX_PAUSE_MS:
            eviction.append(loss)
        else:
            eviction = [loss]
            groups.append(eviction)
    return [_whole(parts) if parts[1:] else parts[0] for parts in groups]


def period(loss: Loss) -> range:
    """Return the times, in Unix milliseconds, at which keys of an eviction may have been deleted.

    It is longer than the loss, since only deleted jobs count as a loss, and lists or schedulers
    may have been evicted before or after them.
    """
    last = loss.parts[-1] if loss.parts else loss
    return range(loss.time_ms - MAX_PAUSE_MS, last.time_ms + MAX_PAUSE_MS + 1)


def _whole(parts: Sequence[Loss]) -> Loss:
    first = parts[0]
    queues = tuple(dict.fromkeys(queue for part in parts for queue in part.queues))
    jobs = sum(part.jobs or 0 for part in parts)
    cause = "an eviction or a DEL" if first.kind == IN_STREAM else "an eviction"
    names = units.listed([queue.short_name for queue in queues], SHOWN_QUEUES)
    description = (
        f"{cause} that began at {shown_time(first.time_ms)} deleted "
        f"{units.counted(jobs, 'job')} from {names}"
    )
    return replace(first, queues=queues, jobs=jobs, description=description, parts=tuple(parts))
