"""Monotonic timestamps for an archiver's objects, and the record of backward clock steps.

Times never go back, since names sort by them and pruning trusts them. After the clock was set back
they are therefore ahead of it: docs/decisions/archive.md#clocks.
"""

import re

from msgspec import Struct

from sturdis.access.local import clock
from sturdis.data.archive import layout
from sturdis.data.archive.stores.store import Store

TOLERANCE_MS = 1000
"""A smaller step is within the precision of a restore to a time."""

_NAME = re.compile(rf"{layout.CLOCK_STEPS}(\d+)-(\d+)")


class Stamp(Struct, frozen=True, order=True):
    """The time of an object, and what the clock read then."""

    time_ms: int
    clock_ms: int

    @property
    def is_ahead(self) -> bool:
        """Whether the clock has been set back, and has not reached its former reading yet."""
        return self.time_ms - self.clock_ms > TOLERANCE_MS

    @property
    def name(self) -> str:
        """The name of the empty object that records a backward clock step before this stamp."""
        return f"{layout.CLOCK_STEPS}{self.time_ms}-{self.clock_ms}"


class Stamps:
    """Gives strictly increasing times."""

    def __init__(self) -> None:
        self.last_ms = 0
        self._recorded: Stamp | None = None
        """The last stamp that was stored, if that was ahead."""

    def next(self) -> Stamp:
        """Return the time of a new object."""
        now_ms = clock.now_ms()
        self.last_ms = max(self.last_ms + 1, now_ms)
        return Stamp(self.last_ms, now_ms)

    def record(self, store: Store, stamp: Stamp) -> None:
        """Store the step of the clock before a stamp, if there was one; call it for each object.

        Raises:
            ArchiveError: `archive.store`.
        """
        before = self._recorded
        if stamp.is_ahead and (before is None or stamp.clock_ms < before.clock_ms - TOLERANCE_MS):
            store.create(stamp.name, b"")
        self._recorded = stamp if stamp.is_ahead else None


def steps(store: Store) -> list[Stamp]:
    """Return the first stamp after each time that the clock was set back, the oldest first.

    Raises:
        ArchiveError: `archive.store`.
    """
    matches = (_NAME.fullmatch(name) for name, _size in store.objects(layout.CLOCK_STEPS))
    return sorted(Stamp(int(match[1]), int(match[2])) for match in matches if match)
