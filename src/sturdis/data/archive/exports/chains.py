"""Decide when an export is stored as a delta, and which objects depend on each other.

A chain is a whole export and the deltas that follow it. The invariant: a delta's record is written
only if, after the delta was uploaded, its chain was intact and ended in the newest export. Pruning
keeps the ancestors of the newest export and of every later delta, so it needs no lock.
"""

from collections.abc import Collection, Iterable, Mapping

from sturdis.data.archive.exports.records import (
    DAMAGED_SUFFIX,
    ExportListing,
    ExportRecord,
    parse_delta_name,
)

MAX_DELTAS = 144

MAX_WHOLE_BYTES_PER_MONTH = 3_000_000_000
"""Up to this much, exports stay independent of each other, and older versions can read them."""

MONTH_MS = 30 * 86_400_000

MIN_INTERVAL_MS = 10_000
"""Shorter intervals count as this one, since tiny exports are no larger than their records."""


def is_worth_deltas(whole_bytes: float, every_ms: float) -> bool:
    """Return whether whole exports of this stored size would cost too much."""
    return whole_bytes * MONTH_MS / max(every_ms, MIN_INTERVAL_MS) > MAX_WHOLE_BYTES_PER_MONTH


def has_room(sizes: Iterable[int], every_ms: int) -> bool:
    """Return whether a chain with these stored sizes should get another delta."""
    whole, *deltas = sizes
    return is_worth_deltas(whole, every_ms) and len(deltas) < MAX_DELTAS and sum(deltas) < whole


def can_extend(parent: ExportRecord, sizes: Mapping[str, int], listing: ExportListing) -> bool:
    """Return whether an export is the newest, and its objects are stored and not known as damaged.

    `sizes` are the uploaded sizes, which encryption increases.
    """
    return (
        listing.times[-1:] == (parent.time_ms,)
        and all(listing.sizes.get(name, 0) >= size for name, size in sizes.items())
        and not any(listing.has_object(time_ms, DAMAGED_SUFFIX) for time_ms in parent.chain)
    )


def find_ancestors(names: Iterable[str], times: Collection[int]) -> set[int]:
    """Return the times of the exports whose data the given exports need."""
    ancestors = set[int]()
    for time_ms, parent_ms in sorted(filter(None, map(parse_delta_name, names)), reverse=True):
        if time_ms in times or time_ms in ancestors:
            ancestors.add(parent_ms)
    return ancestors
