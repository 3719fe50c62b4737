"""Merges small segments: one a second would be 86,400 objects a day."""

import time
from collections import deque
from collections.abc import Sequence
from contextlib import suppress

from sturdis.archive import segments
from sturdis.archive.layout import Chain, Place, SegmentObject
from sturdis.archive.store import Store
from sturdis.errors import ArchiveError

AT_ONCE = 60
"""Segments that become one object."""

MOST_BYTES = 4 << 20
"""Compressed bytes at which fewer segments are merged. A quarter of it is no small segment."""

MOST_STREAM_BYTES = 32 << 20
"""The same limit for uncompressed bytes, which some readers hold in memory."""

MOST_UNREMOVED = 20_000
"""Merged segments that are remembered for removal; credentials may not allow it."""

KEPT_SECONDS = 3600.0
"""How long merged segments stay: a running restore may still read them."""


class Merging:
    """Merges the segments of one archiver, in the order in which they were stored.

    Args:
        store: The store of the segments.
        at_once: Segments that become one object.
        kept_seconds: How long merged segments stay.
    """

    def __init__(
        self, store: Store, *, at_once: int = AT_ONCE, kept_seconds: float = KEPT_SECONDS
    ) -> None:
        self._store = store
        self._at_once = at_once
        self._kept_seconds = kept_seconds
        self._chain = Chain("", (), ())
        self._waiting: list[tuple[Place, bytes]] = []
        self._merged: deque[tuple[float, str]] = deque(maxlen=MOST_UNREMOVED)
        """The time at which each merged segment may be removed, and its name."""

    def add(self, chain: str, place: Place, content: bytes) -> None:
        """Add a stored segment, and merge when there are enough.

        If the merge fails, the segments stay as they are.
        """
        if 4 * len(content) >= MOST_BYTES:
            self._flush()
            return
        follows = self._waiting and self._waiting[-1][0].number + 1 == place.number
        if chain != self._chain.name or not follows:
            self._chain, self._waiting = Chain(chain, (), ()), []
        self._waiting.append((place, content))
        size = sum(len(one) for _place, one in self._waiting)
        is_large = (
            size >= MOST_BYTES or place.offset - self._waiting[0][0].offset >= MOST_STREAM_BYTES
        )
        if len(self._waiting) >= self._at_once or is_large:
            self._flush()

    def _flush(self) -> None:
        waiting, self._waiting = self._waiting, []
        with suppress(ArchiveError):
            self._merge(waiting)
            self._remove()

    def _merge(self, waiting: Sequence[tuple[Place, bytes]]) -> None:
        if len(waiting) > 1:
            merged = SegmentObject(waiting[0][0], len(waiting))
            content = segments.packed_together(one for _place, one in waiting)
            self._store.create(self._chain.segment(merged), content)
            until = time.monotonic() + self._kept_seconds
            names = (self._chain.segment(SegmentObject(place)) for place, _one in waiting)
            self._merged += [(until, name) for name in names]

    def _remove(self) -> None:
        while self._merged and self._merged[0][0] <= time.monotonic():
            self._store.remove(self._merged[0][1])
            self._merged.popleft()
