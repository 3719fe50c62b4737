"""Merge the many small losses caused by an eviction into a single loss.

A full server evicts single keys from all queues, for as long as it is full. A backup records that
as many small losses, but a flow can only be restored if its parts in all queues come back together.
"""

from collections.abc import Iterable, Sequence

from msgspec.structs import replace

from sturdis.data.archive.layout import format_time_ms
from sturdis.data.archive.status.interface import OpenLoss
from sturdis.text import units

STREAM_EVICTION_KIND = "deletion or eviction"
"""The kind of loss in replication mode, where an eviction looks like a DEL."""

EVICTION_KINDS = (STREAM_EVICTION_KIND, "eviction")

MAX_PAUSE_MS = 60_000
"""Maximum gap between evicted keys for them to count as a single eviction."""

MAX_QUEUES_SHOWN = 5


def is_eviction(loss: OpenLoss) -> bool:
    """Return whether a loss is known to be caused by individual key deletions."""
    return loss.is_certain and loss.kind in EVICTION_KINDS


def merge_evictions(losses: Iterable[OpenLoss]) -> list[OpenLoss]:
    """Merge the parts of each eviction into one loss, at the position of the first part."""
    groups: list[list[OpenLoss]] = []
    eviction: list[OpenLoss] = []
    for loss in losses:
        if not is_eviction(loss):
            groups.append([loss])
        elif eviction and loss.time_ms - eviction[-1].time_ms <= MAX_PAUSE_MS:
            eviction.append(loss)
        else:
            eviction = [loss]
            groups.append(eviction)
    return [_merge_parts(parts) if parts[1:] else parts[0] for parts in groups]


def get_time_range(loss: OpenLoss) -> range:
    """Return the time range in which an eviction may have deleted keys, in Unix ms.

    The range extends beyond the loss, because only deleted jobs count as a loss, and lists or
    schedulers may have been evicted earlier or later.
    """
    last = loss.parts[-1] if loss.parts else loss
    return range(loss.time_ms - MAX_PAUSE_MS, last.time_ms + MAX_PAUSE_MS + 1)


def _merge_parts(parts: Sequence[OpenLoss]) -> OpenLoss:
    first = parts[0]
    queues = tuple(dict.fromkeys(queue for part in parts for queue in part.queues))
    jobs = sum(part.jobs or 0 for part in parts)
    cause = "an eviction or a DEL" if first.kind == STREAM_EVICTION_KIND else "an eviction"
    names = units.format_list([queue.short_name for queue in queues], MAX_QUEUES_SHOWN)
    description = (
        f"{cause} that began at {format_time_ms(first.time_ms)} deleted "
        f"{units.pluralize(jobs, 'job')} from {names}"
    )
    return replace(first, queues=queues, jobs=jobs, description=description, parts=tuple(parts))
