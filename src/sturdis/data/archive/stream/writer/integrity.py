"""Check that the current backup chain still exists and has no known damage.

A chain is a snapshot and the numbered segments of the replication stream after it.
"""

import math
import time
from collections.abc import Callable, Mapping

from sturdis.data.archive import layout
from sturdis.data.archive.layout import Chain, StreamPosition
from sturdis.data.archive.records import segments
from sturdis.data.archive.stores import store as stores
from sturdis.data.archive.stores.listing_cache import ListingCache
from sturdis.data.archive.stores.store import Store
from sturdis.data.archive.stream import damage
from sturdis.errors import ArchiveError

PAGE_SIZE = 1000
"""Number of objects per LIST request."""

MAX_LIST_INTERVAL_SECONDS = 600.0
"""Maximum interval between required listings, regardless of backup size."""

LIST_SECONDS_PER_OBJECT = 0.4
"""Delay between routine listings, in seconds per stored object.

An entry has about 350 bytes, so listings stay below 2.5 GB a month for an archive of any size.
"""

DEFAULT_CHECK_SECONDS = 10.0
"""The check interval that `LIST_SECONDS_PER_OBJECT` assumes. Shorter intervals scale it down."""

RECENT_CHECK_FRACTION = 0.2
"""Skip the snapshot check if an upload confirmed it within this fraction of the interval."""


class ChainMonitor:
    """Monitors one chain's integrity. An unreachable store is not treated as damage.

    Args:
        store: The backup location.
        chain: The chain to monitor. Must have at least one snapshot.
        seconds: Check interval. Larger backups are listed on fewer of the checks.
        listed: Called with all object sizes after each periodic listing.
        keep_up: Called on checks that skip the listing. Returns False to request one.
        follow_up: Called before a requested listing. Returns True if the cached one was enough.
    """

    def __init__(
        self,
        store: Store,
        chain: Chain,
        seconds: float,
        listed: Callable[[Mapping[str, int]], None] = lambda _sizes: None,
        keep_up: Callable[[], bool] = lambda: True,
        *,
        follow_up: Callable[[ListingCache], bool] = lambda _cache: False,
    ) -> None:
        self._cache = ListingCache()
        self._follow_up = follow_up
        self._min_list_seconds = 0.0
        self._store = store
        self.chain = chain.name
        self._snapshot: StreamPosition = chain.snapshots[-1]
        self._seconds = seconds
        self._list_at = self._may_list_at = 0.0
        self._snapshot_found_at = -math.inf
        self._on_listing = listed
        self._keep_up = keep_up
        self.is_reachable = True
        """Whether the backup location was reachable during the last periodic check."""

    def require_snapshot(self) -> None:
        """Check that the chain's latest snapshot still exists, using two small requests.

        Raises:
            ArchiveError: `archive.damaged`, or `archive.store` if the check cannot run.
        """
        if not self._has_snapshot():
            self._require_complete(0)  # it may have been pruned in favor of a later one
        self._snapshot_found_at = time.monotonic()

    def check(self, number: int) -> None:
        """Run the periodic check, expecting all segments before `number` to exist.

        Raises:
            ArchiveError: `archive.damaged`.
        """
        try:
            now = time.monotonic()
            if self._needs_listing(now) or self._may_be_damaged(now):
                self._on_listing(self._require_complete(number))
        except ArchiveError as error:
            if error.code == "archive.damaged":
                raise
            self.is_reachable = False
        else:
            self.is_reachable = True

    def _needs_listing(self, now: float) -> bool:
        if now >= self._list_at:
            return True
        if now < self._may_list_at or self._keep_up():
            return False
        if not self._follow_up(self._cache):
            return True
        self._may_list_at = now + self._min_list_seconds
        return False

    def _may_be_damaged(self, now: float) -> bool:
        is_recent = now - self._snapshot_found_at < RECENT_CHECK_FRACTION * self._seconds
        has_snapshot = is_recent or self._has_snapshot()
        return not has_snapshot or damage.has_damage_record(self._store, self.chain)

    def _has_snapshot(self) -> bool:
        chain = Chain(self.chain, (), ())
        position = self._snapshot
        names = (chain.snapshot_name(position), chain.record_name(position))
        return all(stores.exists(self._store, name) for name in names)

    def _require_complete(self, number: int) -> dict[str, int]:
        """Check that the chain is complete, and return the sizes of all stored objects."""
        objects = self._cache.reload(self._store).objects
        if segments.find_first_missing(objects, self.chain, number):
            # A listing may overlap a prune or a merge.
            objects = self._cache.reload(self._store).objects
            if missing := segments.find_first_missing(objects, self.chain, number):
                raise stores.missing_object_error(str(self._store), missing)
        chain = next(
            candidate for candidate in layout.group_chains(objects) if candidate.name == self.chain
        )
        self._snapshot = chain.snapshots[-1]
        is_marked = any(name == f"{self.chain}/{layout.DAMAGE_FILENAME}" for name, _size in objects)
        if is_marked and (known_damage := damage.read_damage_record(self._store, chain)):
            raise ArchiveError(
                "archive.damaged", known_damage.what, why=known_damage.why, do=damage.RECORDED_HINT
            )
        now = time.monotonic()
        scale = min(1, self._seconds / DEFAULT_CHECK_SECONDS)
        self._list_at = now + scale * LIST_SECONDS_PER_OBJECT * len(objects)
        self._min_list_seconds = min(
            self._seconds * (len(objects) // PAGE_SIZE), MAX_LIST_INTERVAL_SECONDS
        )
        self._may_list_at = now + self._min_list_seconds
        return dict(objects)
