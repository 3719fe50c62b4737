"""Checks that the chain being written is still in the store, and not known to be damaged.

A chain is a snapshot and the numbered segments of the replication stream after it.
"""

import math
import time
from collections.abc import Callable, Mapping

from sturdis.data.archive import layout, segments
from sturdis.data.archive.layout import Chain, StreamPosition
from sturdis.data.archive.stores import store as stores
from sturdis.data.archive.stores.store import Store
from sturdis.data.archive.stream import damage
from sturdis.errors import ArchiveError

PAGE_SIZE = 1000
"""Objects in one LIST request."""

MAX_LIST_INTERVAL_SECONDS = 600.0
"""Longest time between two listings while one is needed, however large the archive is."""

LIST_SECONDS_PER_OBJECT = 0.4
"""The pause between routine listings, per object in the store.

An entry has about 350 bytes, so listings stay below 2.5 GB a month for an archive of any size.
"""

DEFAULT_CHECK_SECONDS = 10.0
"""The check interval that `LIST_SECONDS_PER_OBJECT` assumes. Shorter intervals scale it down."""

RECENT_CHECK_FRACTION = 0.2
"""Skip the snapshot check if an upload confirmed it within this fraction of the interval."""


class ChainMonitor:
    """Monitors one chain's integrity. An unreachable store is not treated as damage.

    Args:
        store: Where the chain is.
        chain: The chain, with at least one snapshot.
        seconds: Time between two checks. The more objects there are, the fewer checks list them.
        listed: Called with the sizes of all objects after each periodic listing.
        keep_up: Called by the other checks; returns False if it needs a listing.
    """

    def __init__(
        self,
        store: Store,
        chain: Chain,
        seconds: float,
        listed: Callable[[Mapping[str, int]], None] = lambda _sizes: None,
        keep_up: Callable[[], bool] = lambda: True,
    ) -> None:
        self._store = store
        self.chain = chain.name
        self._snapshot: StreamPosition = chain.snapshots[-1]
        self._seconds = seconds
        self._list_at = self._may_list_at = 0.0
        self._snapshot_found_at = -math.inf
        self._on_listing = listed
        self._keep_up = keep_up
        self.is_reachable = True
        """Whether the store answered the last periodic check."""

    def require_snapshot(self) -> None:
        """Check that the chain's latest snapshot still exists, using two small requests.

        Raises:
            ArchiveError: `archive.damaged`; `archive.store`: it is not known.
        """
        if not self._has_snapshot():
            self._require_complete(0)  # it may have been pruned in favor of a later one
        self._snapshot_found_at = time.monotonic()

    def check(self, number: int) -> None:
        """Run the periodic check; the segments before `number` are known to have been stored.

        Raises:
            ArchiveError: `archive.damaged`.
        """
        try:
            now = time.monotonic()
            is_due = now >= self._list_at or (now >= self._may_list_at and not self._keep_up())
            if is_due or self._may_be_damaged(now):
                self._on_listing(self._require_complete(number))
        except ArchiveError as error:
            if error.code == "archive.damaged":
                raise
            self.is_reachable = False
        else:
            self.is_reachable = True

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
        """List the store, and return the sizes of its objects."""
        objects = self._store.objects()
        if segments.find_first_missing(objects, self.chain, number):
            objects = self._store.objects()  # a listing may overlap a prune or a merge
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
        self._may_list_at = now + min(
            self._seconds * (len(objects) // PAGE_SIZE), MAX_LIST_INTERVAL_SECONDS
        )
        return dict(objects)
