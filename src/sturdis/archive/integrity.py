"""Checks that the chain being written is still in the store, and not known to be damaged."""

import time
from collections.abc import Callable, Mapping

from sturdis.archive import damage, layout, segments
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
        listed: Called with the sizes of all objects after each periodic listing.
    """

    def __init__(
        self,
        store: Store,
        chain: Chain,
        seconds: float,
        listed: Callable[[Mapping[str, int]], None] = lambda _sizes: None,
    ) -> None:
        self._store = store
        self.chain = chain.name
        self._snapshot: Place = chain.snapshots[-1]
        self._seconds = seconds
        self._list_at = 0.0
        self._listed = listed
        self.is_reachable = True
        """Whether the store answered the last periodic check."""

    def require_snapshot(self) -> None:
        """Check, in two small requests, that the snapshot that a restore starts from is there.

        Raises:
            ArchiveError: `archive.damaged`; `archive.store`: it is not known.
        """
        if not self._has_snapshot():
            self._require_complete(0)  # it may have been pruned in favor of a later one

    def check(self, number: int) -> None:
        """Run the periodic check; the segments before `number` are known to have been stored.

        Raises:
            ArchiveError: `archive.damaged`.
        """
        try:
            is_due = time.monotonic() >= self._list_at
            if is_due or not self._has_snapshot() or damage.is_marked(self._store, self.chain):
                self._listed(self._require_complete(number))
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

    def _require_complete(self, number: int) -> dict[str, int]:
        """List the store, and return the sizes of its objects."""
        objects = self._store.objects()
        if segments.first_missing(objects, self.chain, number):
            objects = self._store.objects()  # a listing may overlap a prune or a merge
            if missing := segments.first_missing(objects, self.chain, number):
                raise stores.lacking(str(self._store), missing)
        chain = next(one for one in layout.chains(objects) if one.name == self.chain)
        self._snapshot = chain.snapshots[-1]
        is_marked = any(name == f"{self.chain}/{layout.DAMAGED}" for name, _size in objects)
        if is_marked and (found := damage.recorded(self._store, chain)):
            raise ArchiveError("archive.damaged", found.what, why=found.why, do=damage.RECORDED)
        pause = min(self._seconds * (len(objects) // PAGE), LONGEST_SECONDS)
        self._list_at = time.monotonic() + pause
        return dict(objects)
