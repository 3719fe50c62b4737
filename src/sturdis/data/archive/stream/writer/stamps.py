"""Generates monotonic timestamps for backup objects, and records backward clock jumps.

Timestamps never decrease, because object names sort by them and pruning relies on them. They
therefore run ahead of a clock that was set back. See docs/decisions/archive.md#clocks.
"""

import re

from msgspec import Struct

from sturdis.access.local import clock
from sturdis.data.archive import layout
from sturdis.data.archive.stores.store import Store

TOLERANCE_MS = 1000
"""Smaller clock jumps are within the precision of a point-in-time restore."""

_CLOCK_STEP_PATTERN = re.compile(rf"{layout.CLOCK_STEPS_PREFIX}(\d+)-(\d+)")


class ObjectTimestamp(Struct, frozen=True, order=True):
    """The timestamp assigned to a backup object, with the actual wall-clock time."""

    time_ms: int
    clock_ms: int

    @property
    def is_ahead(self) -> bool:
        """Whether the clock was set back and has not caught up yet."""
        return self.time_ms - self.clock_ms > TOLERANCE_MS

    @property
    def name(self) -> str:
        """Name of the empty marker object that records a preceding backward clock jump."""
        return f"{layout.CLOCK_STEPS_PREFIX}{self.time_ms}-{self.clock_ms}"


class TimestampGenerator:
    """Generates strictly increasing timestamps."""

    def __init__(self) -> None:
        self.last_ms = 0
        self._recorded: ObjectTimestamp | None = None
        """The last recorded timestamp, if it was ahead of the system clock."""

    def next(self) -> ObjectTimestamp:
        """Return the timestamp for a new backup object."""
        now_ms = clock.now_ms()
        self.last_ms = max(self.last_ms + 1, now_ms)
        return ObjectTimestamp(self.last_ms, now_ms)

    def record(self, store: Store, stamp: ObjectTimestamp) -> None:
        """Record any backward clock jump before `stamp`. Call this for every object.

        Raises:
            ArchiveError: `archive.store`.
        """
        previous = self._recorded
        if stamp.is_ahead and (
            previous is None or stamp.clock_ms < previous.clock_ms - TOLERANCE_MS
        ):
            store.create(stamp.name, b"")
        self._recorded = stamp if stamp.is_ahead else None


def list_clock_steps(store: Store) -> list[ObjectTimestamp]:
    """Return the first timestamp after each backward clock jump, oldest first.

    Raises:
        ArchiveError: `archive.store`.
    """
    matches = (
        _CLOCK_STEP_PATTERN.fullmatch(name)
        for name, _size in store.objects(layout.CLOCK_STEPS_PREFIX)
    )
    return sorted(ObjectTimestamp(int(match[1]), int(match[2])) for match in matches if match)
