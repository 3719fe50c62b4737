"""Deletes the segments that an earlier backup process had merged, but not yet deleted."""

from bisect import bisect_right
from collections import deque
from collections.abc import Iterable, Iterator, Mapping
from typing import NamedTuple

from sturdis.data.archive import layout
from sturdis.data.archive.layout import Chain, SegmentObject
from sturdis.data.archive.records import segments
from sturdis.data.archive.stores.key_periods import UNREADABLE_ERROR_CODES
from sturdis.data.archive.stores.store import Store
from sturdis.errors import ArchiveError, suppress_codes

DELETIONS_PER_STEP = 10
"""A step follows each upload, and must not delay the merges."""


class Leftover(NamedTuple):
    """An object whose segments are all in a merged object of its chain."""

    name: str
    chain: Chain
    merged: SegmentObject


def find_leftovers(sizes: Mapping[str, int], until_ms: int) -> Iterator[Leftover]:
    """Yield the objects that were merged before `until_ms`."""
    chains = layout.group_chains(sizes.items())
    settled = {}
    for chain, following in zip(chains, (*chains[1:], None), strict=False):
        # A merge can wait for one more segment, whose time is in the name of the object after that.
        starts_ms = [stored.position.time_ms for stored in chain.segments[2:]]
        starts_ms += [following.started_ms] * 2 if following else []
        pairs = zip(chain.segments, starts_ms, strict=False)
        settled[chain.name] = (chain, [stored for stored, time_ms in pairs if time_ms < until_ms])
    for name in sizes:
        part = layout.parse(name)
        if part is None or part.kind != layout.SEGMENT_SUFFIX:
            continue
        chain, objects = settled[part.chain]
        index = bisect_right(objects, part.stored.number, key=lambda stored: stored.number)
        for merged in objects[max(0, index - 1) : index]:
            if merged.count > part.stored.count and merged.next_number >= part.stored.next_number:
                yield Leftover(name, chain, merged)


class LeftoverRemover:
    """Deletes leftovers in small steps, each only after its merged object has been verified."""

    def __init__(self, store: Store) -> None:
        self._store = store
        self._pending: deque[Leftover] = deque()
        self._is_intact: dict[str, bool] = {}

    def schedule(self, leftovers: Iterable[Leftover]) -> None:
        """Replace the list of objects to delete."""
        self._pending = deque(leftovers)
        self._is_intact = {name: False for name, intact in self._is_intact.items() if not intact}

    def remove_some(self) -> None:
        """Take one step. After an error, the rest waits for the next listing."""
        try:
            for _ in range(min(DELETIONS_PER_STEP, len(self._pending))):
                if self._verify(leftover := self._pending.popleft()):
                    self._store.remove(leftover.name)
        except ArchiveError:  # backups do not require delete permission
            self._pending.clear()

    def _verify(self, leftover: Leftover) -> bool:
        name = leftover.chain.segment_name(leftover.merged)
        if name not in self._is_intact:
            count = 0
            with suppress_codes(*UNREADABLE_ERROR_CODES):
                stream = segments.read_segments(self._store, leftover.chain, [leftover.merged])
                count = sum(1 for _segment in stream)
            self._is_intact[name] = count == leftover.merged.count
        return self._is_intact[name]
