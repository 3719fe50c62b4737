"""Lets the steps of a command or a check share a listing. See `listing_cache` for its limits.

In a `reusing_listings` block, `list_backup_objects` lists only the end of the backup after its
first call. `Store.objects` always asks the store, and other threads are not affected.
"""

from collections.abc import Callable, Hashable, Iterable, Iterator
from contextlib import contextmanager
from functools import cache
from typing import TypeVar

from sturdis.data.archive.stores import store as stores
from sturdis.data.archive.stores.listing_cache import CachedListing, ListingCache
from sturdis.data.archive.stores.store import Store

_T = TypeVar("_T")

COMMAND_MAX_AGE_SECONDS = 60.0
"""How long the steps of a command rely on one complete listing."""


def identify_location(store: Store) -> Hashable:
    """Return a cache key. It includes the encryption keys, which decide what can be read."""
    return str(store), getattr(store, "public_keys", None)


class ListingScope:
    """The listings of one block. With `is_check`, nothing in the block waits for a new record."""

    def __init__(self, create_cache: Callable[[Hashable], ListingCache], *, is_check: bool) -> None:
        self.get_cache = cache(create_cache)
        self.is_check = is_check
        self.latest: dict[Hashable, CachedListing] = {}

    def __call__(self, store: Store) -> Iterable[tuple[str, int]]:
        """List a store's objects."""
        location = identify_location(store)
        self.latest[location] = self.get_cache(location).refresh(store)
        return self.latest[location].objects


@contextmanager
def using_scope(scope: ListingScope | None) -> Iterator[None]:
    """Use a scope during the block. With None, every listing is complete."""
    token = stores.shared_lister.set(scope)
    try:
        yield
    finally:
        stores.shared_lister.reset(token)


@contextmanager
def reusing_listings(max_age_seconds: float = COMMAND_MAX_AGE_SECONDS) -> Iterator[None]:
    """Share listings during the block, or keep using an enclosing block's listings."""
    scope = ListingScope(lambda _location: ListingCache(max_age_seconds), is_check=False)
    with using_scope(_get_scope() or scope):
        yield


def _get_scope() -> ListingScope | None:
    scope = stores.shared_lister.get()
    return scope if isinstance(scope, ListingScope) else None


def forget(store: Store) -> None:
    """Make the block's next listing a complete one."""
    if scope := _get_scope():
        scope.get_cache(identify_location(store)).clear()


def list_prefix(store: Store, below: str) -> list[tuple[str, int]]:
    """Like `Store.objects`, but without a request if this check has just listed the prefix."""
    scope = _get_scope()
    listing = scope.latest.get(identify_location(store)) if scope and scope.is_check else None
    if listing is None or below <= listing.current_after:
        return store.objects(below)
    return [entry for entry in listing.objects if entry[0].startswith(below)]


def follow(store: Store, *, prefixes: Iterable[str] = (), names: Iterable[str] = ()) -> None:
    """Set the older objects whose changes the next listing must show, at one request each."""
    if scope := _get_scope():
        listing_cache = scope.get_cache(identify_location(store))
        listing_cache.followed_prefixes = frozenset(prefixes)
        listing_cache.followed_names = frozenset(names)


def read_once(
    store: Store,
    key: Hashable,
    read: Callable[[], _T],
    is_final: Callable[[_T], bool] = lambda _value: True,
) -> _T:
    """Return what `read` returns, and reuse a final value until the next complete listing."""
    scope = _get_scope()
    listing = scope.latest.get(identify_location(store)) if scope else None
    records = listing.records if listing else {}
    value: _T = records[key] if key in records else read()
    if is_final(value):
        records[key] = value
    return value
