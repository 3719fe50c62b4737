"""Repeats a backup's status check without listing the whole backup each time.

A cached listing may only confirm the previous result. Any other result needs a complete listing.
"""

from collections.abc import Callable, Hashable
from contextlib import AbstractContextManager
from functools import lru_cache

from sturdis.data.archive import layout
from sturdis.data.archive.status.interface import BackupStatus, StatusPurpose
from sturdis.data.archive.stores import listings
from sturdis.data.archive.stores.listing_cache import CachedListing, ListingCache
from sturdis.data.archive.stores.store import Store
from sturdis.errors import ArchiveError

MAX_LOCATIONS = 16

_SERVER_FAULT_CODES = ("no_archiver", "behind", "other_server")


class _CheckCache(ListingCache):
    def __init__(self) -> None:
        super().__init__()
        self.results: dict[bool, Hashable] = {}
        """The previous result of a check with and without the server."""


@lru_cache(MAX_LOCATIONS)
def _get_cache(_location: Hashable) -> _CheckCache:
    """Return this process's cache for a location, since each check opens its store again."""
    return _CheckCache()


def reusing_checked_listing() -> AbstractContextManager[None]:
    """Let a block that only displays the backup use the listing of the routine checks."""
    return listings.using_scope(listings.ListingScope(_get_cache, is_check=True))


def run_check(
    store: Store, check: Callable[[], BackupStatus], use: StatusPurpose, *, has_server: bool
) -> BackupStatus:
    """Run a status check, which must only read, because it may be called twice."""
    if use != "routine":
        with listings.reusing_listings():
            return check()
    location = listings.identify_location(store)
    cache = _get_cache(location)
    scope = listings.ListingScope(_get_cache, is_check=True)

    def get_cached_listing() -> CachedListing | None:
        listing = scope.latest.get(location)
        return listing if listing and listing.current_after else None

    with listings.using_scope(scope):
        try:
            status = check()
        except ArchiveError as error:
            if error.code == "archive.store" or not get_cached_listing():
                raise
            cache.clear()
            status = check()
        cached = get_cached_listing()
        if cached and _summarize(status) != cache.results.get(has_server):
            complete = cache.reload(store)
            # Finding a loss can take a replay, so only repeat a check that may have been misled.
            if _may_lack_objects(status) or _outline(complete) != _outline(cached):
                status = check()
    cache.results[has_server] = _summarize(status)
    if any(fault.code == "damaged" for fault in status.faults):
        cache.clear()  # the missing objects may be put back
    return status


def _summarize(status: BackupStatus) -> Hashable:
    return (
        frozenset(fault.code for fault in status.faults),
        frozenset((loss.point, loss.is_certain) for loss in status.losses),
    )


def _may_lack_objects(status: BackupStatus) -> bool:
    has_own_fault = any(fault.code not in _SERVER_FAULT_CODES for fault in status.faults)
    return has_own_fault or not all(loss.is_certain for loss in status.losses)


def _outline(listing: CachedListing) -> list[str]:
    """Return the names without the replication segments, which are merged all the time."""
    return [name for name, _size in listing.objects if not name.endswith(layout.SEGMENT_SUFFIX)]
