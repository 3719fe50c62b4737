"""Checks the `Store` contract at runtime for providers that the tests cannot cover."""

import contextlib
import secrets

from sturdis.data.archive.stores.bucket_store import PART_SIZE
from sturdis.data.archive.stores.store import PROBE_NAME, ExistsError, Store, exists
from sturdis.errors import ArchiveError


def find_violation(store: Store) -> str:
    """Test a store with two temporary objects. Return its first violation, or "" if none.

    Raises:
        ArchiveError: `archive.store`.
    """
    small = f"{PROBE_NAME}-{secrets.token_hex(8)}"
    large = f"{small}-large"
    try:
        return _run_checks(store, small, large)
    finally:
        for name in (small, large):
            with contextlib.suppress(ArchiveError):  # backups do not require delete permission
                store.remove(name)


def _run_checks(store: Store, small: str, large: str) -> str:
    if exists(store, small):
        return "it had an object that was never stored"
    store.create(small, b"")
    with contextlib.suppress(ExistsError):
        store.create(small, b"other")
        return "it replaced an object that was to be created only once"
    two_parts = secrets.token_bytes(PART_SIZE + 1)
    store.upload(large, (two_parts,))
    if store.objects(small) != [(small, 0), (large, len(two_parts))]:
        return "it did not list the objects that were just stored, with their sizes"
    if b"".join(store.read(large)) != two_parts:
        return "it returned other bytes than were stored"
    return ""
