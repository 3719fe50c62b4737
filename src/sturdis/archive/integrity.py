"""Checks that the chain being written is still in the store: a bucket may be emptied, or expire."""

import time
from contextlib import suppress

from sturdis.archive import layout, segments, shrinkage
from sturdis.archive import store as stores
from sturdis.archive.layout import Chain, Place
from sturdis.archive.store import Store
from sturdis.errors import ArchiveError

PAGE = 1000
"""Objects in one LIST request."""

LONGEST_SECONDS = 600.0
"""Longest time between two listings, however large the archive is."""


class ChainWatch:
    """Watches one chain. A store that does not answer is not taken for a damaged one.

    Args:
        store: Where the chain is.
        chain: The chain, with at least one snapshot.
        seconds: Time between two checks. A listing of N pages is due N times as rarely.
    """

    def __init__(self, store: Store, chain: Chain, seconds: float) -> None:
        self._store = store
        self.chain = chain.name
        self._snapshot: Place = chain.snapshots[-1]
        self._seconds = seconds
        self._list_at = 0.0
        self._has_compared = False
        self.shrinkage: shrinkage.Shrinkage | None = None
        self.is_reachable = True
        """Whether the store answered the last periodic check."""

    def require_snapshot(self) -> None:
        """Check, in two small requests, that the snapshot that a restore starts from is there.

        Raises:
            ArchiveError: `archive.damaged`.
        """
        is_there = True
        with suppress(ArchiveError):
            is_there = self._has_snapshot()
        if not is_there:
            self._require_complete(0)  # it may have been pruned in favor of a later one

    def check(self, number: int) -> None:
        """Run the periodic check; the segments before `number` are known to have been stored.

        Raises:
            ArchiveError: `archive.damaged`.
        """
        try:
            if time.monotonic() >= self._list_at or not self._has_snapshot():
                self._compare(self._require_complete(number))
        except ArchiveError as error:
            if error.code == "archive.damaged":
                raise
            self.is_reachable = False
        else:
            self.is_reachable = True

    def _has_snapshot(self) -> bool:
        chain, place = Chain(self.chain, (), ()), self._snapshot
        names = (chain.snapshot(place), chain.record(place))
        return all(stores.exists(self._store, name) for name in names)

    def _require_complete(self, number: int) -> tuple[Chain, ...]:
        """List the store, and return its chains."""
        objects = self._store.objects()
        if segments.first_missing(objects, self.chain, number):
            objects = self._store.objects()  # a listing may overlap a prune or a merge
            if missing := segments.first_missing(objects, self.chain, number):
                raise stores.lacking(str(self._store), missing)
        chains = layout.chains(objects)
        self._snapshot = next(one for one in chains if one.name == self.chain).snapshots[-1]
        pause = min(self._seconds * (len(objects) // PAGE), LONGEST_SECONDS)
        self._list_at = time.monotonic() + pause
        return chains

    def _compare(self, chains: tuple[Chain, ...]) -> None:
        """Look for a shrinkage once, and then for as long as there is one."""
        before = self.shrinkage
        if before is not None or not self._has_compared:
            self.shrinkage, self._has_compared = shrinkage.find(self._store, chains), True
        if before is not None and self.shrinkage != before:
            shrinkage.accept(self._store, before)  # the keys are back; queues may drain again
