"""Keeps a listing up to date by listing only the end of a backup again.

Names sort by time, and chains sort before everything else. So one request that starts near the end
of the newest chain returns its new segments, new chains, and all the small prefixes. Export mode
needs a second request, because both the exports and the change log grow.

A cached listing misses what happened to older objects: merges, pruning and damage. Never delete
anything, or report anything as missing, because of it.
"""

import re
from collections.abc import Hashable, Iterator, Sequence
from itertools import islice
from typing import Any, NamedTuple

from sturdis.access.local import clock
from sturdis.data.archive import layout
from sturdis.data.archive.stores import store as stores
from sturdis.data.archive.stores.store import Store

MAX_AGE_SECONDS = 3300.0
"""Less than the time for which merged segments are kept, so that listed ones can still be read."""

EXPORT_OBJECTS_PER_MAX_AGE = 10_000
"""Export mode keeps merged objects, so a larger backup is listed less often: 3 GB a month."""

OVERLAP_OBJECTS = 4
"""How many known segments or exports are listed again. If one is gone, everything is listed."""

MAX_UNMERGED = 64
"""A merged object is named after its first segment, which is at most this far from the end."""

MAX_SORTED_NUMBER = 99_000_000
"""Segments no longer sort by name once their numbers have nine digits."""

_EXPORT_RECORD_PATTERN = re.compile(r"(exports/\d{8}T\d{6}\.\d{3})Z\.json")
_CHANGE_LOG_PATTERN = re.compile(r"(journal/\d{8}T\d{6}\.\d{3})Z-.*")
_CHAIN_OBJECT_PATTERN = re.compile(r"(\d{8}T\d{6}\.\d{3}Z-\w{8}/\d{8})-.*")


class NameRange(NamedTuple):
    """The names that sort after `after` and start with `below`."""

    after: str
    below: str = ""


class CachedListing(NamedTuple):
    """A complete listing, with the changes that later partial listings have shown."""

    objects: Sequence[tuple[str, int]]
    listed_ms: int
    """The time of the complete listing."""
    records: dict[Hashable, Any]
    """What was read from immutable objects since then."""
    current_after: str = ""
    """All names after this one come from the latest request. Empty for a complete listing."""


class ListingCache:
    """The last listing of one location. Threads can share it, since it is only ever replaced."""

    def __init__(self, max_age_seconds: float = MAX_AGE_SECONDS) -> None:
        self._max_age_ms = 1000 * max_age_seconds
        self._listing: CachedListing | None = None
        self.followed_prefixes: frozenset[str] = frozenset()
        """Older parts of the backup to list at each refresh, such as acknowledgements."""
        self.followed_names: frozenset[str] = frozenset()
        """Older objects to look up at each refresh."""

    def clear(self) -> None:
        """Make the next refresh list everything."""
        self._listing = None

    def reload(self, store: Store) -> CachedListing:
        """List everything, or raise `archive.store`."""
        self.clear()
        started_ms = clock.now_ms()
        listing = self._listing = CachedListing(store.objects(), started_ms, {})
        return listing

    def refresh(self, store: Store) -> CachedListing:
        """List what is new, or everything if there is any doubt. Can raise `archive.store`."""
        cached = self._listing
        if (
            cached is None
            or not 0 <= clock.now_ms() - cached.listed_ms < self._get_max_age_ms(cached)
            or not stores.can_list_after(store)
            or (listing := self._extend(store, cached)) is None
        ):
            return self.reload(store)
        self._listing = listing
        return listing

    def _get_max_age_ms(self, cached: CachedListing) -> float:
        factor = len(cached.objects) / EXPORT_OBJECTS_PER_MAX_AGE
        is_large = factor > 1 and any(name == layout.EXPORTS_MARKER for name, _ in cached.objects)
        return self._max_age_ms * (factor if is_large else 1)

    def _extend(self, store: Store, cached: CachedListing) -> CachedListing | None:
        tails, expected = plan_refresh([name for name, _size in cached.objects])
        if not tails:
            return None
        current_after = tails[-1].after
        older = (prefix for prefix in self.followed_prefixes if prefix <= current_after)
        objects = cached.objects
        for after, below in (*(NameRange("", prefix) for prefix in older), *tails):
            kept = (item for item in objects if item[0] <= after or not item[0].startswith(below))
            objects = sorted((*kept, *stores.list_after(store, after, below)))
        sizes = dict(objects)
        if any(name not in sizes for name in expected):
            return None
        for name in self.followed_names.union(expected):
            is_listed = any(name > after and name.startswith(below) for after, below in tails)
            if not is_listed and stores.exists(store, name) != (name in sizes):
                return None
        return cached._replace(objects=objects, current_after=current_after)


def plan_refresh(names: Sequence[str]) -> tuple[list[NameRange], list[str]]:
    """Return where a backup with these sorted names grows, and the objects that must still exist.

    There are no ranges if everything has to be listed.
    """
    if layout.EXPORTS_MARKER in names:
        exports = _match_last(names, _EXPORT_RECORD_PATTERN)
        changes = _match_last(names, _CHANGE_LOG_PATTERN)
        tails = [
            NameRange(exports[0][1] if exports else "", "exports/"),
            NameRange(changes[0][1] if changes else "journal"),
        ]
        # The change log is trimmed all the time, so only its last segment has to be there.
        return tails, [layout.EXPORTS_MARKER, *(match[0] for match in (*exports, *changes[-1:]))]
    if record := next(_iter_snapshot_records(names), None):
        # A later chain without a snapshot may have been abandoned, while this one still grows.
        chain = record.partition("/")[0]
        in_chain = [name for name in names if name.startswith(chain)]
        recent = [match[0] for match in _match_last(in_chain, _CHAIN_OBJECT_PATTERN, MAX_UNMERGED)]
        number = _find_tail_start(recent)
        if number < MAX_SORTED_NUMBER:
            snapshot = record.removesuffix(layout.RECORD_SUFFIX) + layout.SNAPSHOT_SUFFIX
            expected = [layout.MARKER_FILENAME, record, snapshot, *recent[-OVERLAP_OBJECTS:]]
            return [NameRange(f"{chain}/{number:08}")], expected
    return [], []


def _find_tail_start(recent: Sequence[str]) -> int:
    """Return the segment number from which the next merged object is listed too."""
    objects = [part.stored for part in map(layout.parse, recent) if part]
    if not objects:
        return MAX_SORTED_NUMBER
    merged_ends = (stored.next_number for stored in objects if stored.count > 1)
    return min(max(merged_ends, default=objects[0].number), objects[-OVERLAP_OBJECTS:][0].number)


def _iter_snapshot_records(names: Sequence[str]) -> Iterator[str]:
    """Yield the names of the snapshot records, newest first."""
    records = (name for name in reversed(names) if name.endswith(layout.RECORD_SUFFIX))
    return (name for name in records if name[0].isdigit() and layout.parse(name))


def _match_last(
    names: Sequence[str], pattern: re.Pattern[str], count: int = OVERLAP_OBJECTS
) -> list[re.Match[str]]:
    matches = filter(None, map(pattern.fullmatch, reversed(names)))
    return [*islice(matches, count)][::-1]
