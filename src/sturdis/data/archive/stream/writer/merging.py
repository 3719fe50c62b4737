"""Merge small segments into larger objects, in up to two levels.

One segment a second would be 86,400 objects a day, and every reader lists them all.
"""

import time
from collections import deque
from collections.abc import Mapping
from contextlib import suppress

from sturdis.access.local import clock
from sturdis.data.archive.layout import Chain, SegmentObject, StreamPosition
from sturdis.data.archive.records import segments
from sturdis.data.archive.stores.store import Store
from sturdis.data.archive.stream.writer.leftovers import LeftoverRemover, find_leftovers
from sturdis.errors import ArchiveError

BATCH_SIZE = 60
"""The number of segments merged into one object."""

MAX_COMPRESSED_BYTES = 4 << 20
"""Compressed size that triggers an early merge. Objects over 25% of this are not merged."""

MAX_STREAM_BYTES = 32 << 20
"""Uncompressed size that triggers an early merge, since some readers load it into memory."""

MAX_PENDING_DELETIONS = 20_000
"""The maximum size of the deletion queue, which grows if delete permission is missing."""

DELETE_DELAY_SECONDS = 3600.0
"""How long segments are kept after a merge, since a running restore may still read them."""


class SegmentMerger:
    """Merges backup segments in upload order.

    Args:
        store: The backup location.
        at_once: Number of segments to merge into one object.
        kept_seconds: How long to keep the original segments after a merge.
        uploads: A wrapper of `store` through which to create the merged objects.
    """

    def __init__(
        self,
        store: Store,
        *,
        at_once: int = BATCH_SIZE,
        kept_seconds: float = DELETE_DELAY_SECONDS,
        uploads: Store | None = None,
    ) -> None:
        self._uploads = uploads or store
        self._store = store
        self._batch_size = at_once
        self._kept_seconds = kept_seconds
        self._chain = Chain("", (), ())
        self._waiting: tuple[list[tuple[SegmentObject, bytes]], ...] = ([], [])
        """Pending objects at each level: unmerged segments, then first-level merge results."""
        self._merged: deque[tuple[float, str]] = deque(maxlen=MAX_PENDING_DELETIONS)
        """(earliest deletion time, name) for each merged segment."""
        self._leftovers = LeftoverRemover(store)

    def resume_deletions(self, sizes: Mapping[str, int]) -> None:
        """Take over the deletions that a listing shows to be overdue."""
        own_names = {name for _until, name in self._merged}
        overdue = find_leftovers(sizes, clock.now_ms() - round(1000 * self._kept_seconds))
        self._leftovers.schedule(item for item in overdue if item.name not in own_names)
        self._leftovers.remove_some()

    def add(self, chain: str, position: StreamPosition, content: bytes) -> None:
        """Add a stored segment, and merge when there are enough.

        A failed merge leaves the segments unchanged.
        """
        if chain != self._chain.name:
            self._chain = Chain(chain, (), ())
            self._waiting = ([], [])
        with suppress(ArchiveError):
            self._add(0, SegmentObject(position), content)
        self._leftovers.remove_some()

    def _add(self, level: int, stored: SegmentObject, content: bytes) -> None:
        waiting = self._waiting[level]
        if 4 * len(content) >= MAX_COMPRESSED_BYTES:
            self._merge(level)
            return
        if waiting and waiting[-1][0].next_number != stored.number:
            waiting.clear()
        waiting.append((stored, content))
        size = sum(len(packed) for _stored, packed in waiting)
        stream = stored.position.offset - waiting[0][0].position.offset
        is_large = size >= MAX_COMPRESSED_BYTES or stream >= MAX_STREAM_BYTES
        if len(waiting) >= (BATCH_SIZE if level else self._batch_size) or is_large:
            self._merge(level)

    def _merge(self, level: int) -> None:
        waiting = self._waiting[level].copy()
        self._waiting[level].clear()
        if len(waiting) <= 1:
            return
        first = waiting[0][0]
        last = waiting[-1][0]
        merged = SegmentObject(first.position, last.next_number - first.number)
        content = segments.merge_compressed(packed for _stored, packed in waiting)
        self._uploads.create(self._chain.segment_name(merged), content)
        until = time.monotonic() + self._kept_seconds
        self._merged += [(until, self._chain.segment_name(stored)) for stored, _content in waiting]
        if not level and 4 * (last.position.offset - first.position.offset) < MAX_STREAM_BYTES:
            self._add(1, merged, content)
        self._remove_expired()

    def _remove_expired(self) -> None:
        while self._merged and self._merged[0][0] <= time.monotonic():
            self._store.remove(self._merged[0][1])
            self._merged.popleft()
