"""The storage interface for backups, in a directory or an S3, Azure or Google bucket.

tests/data/archive/test_stores.py defines the contract that every store must meet.
"""

import contextlib
import secrets
from collections.abc import Callable, Iterable, Iterator
from contextvars import ContextVar
from typing import Protocol

from sturdis.data.archive.layout import LEASE_FILENAME, MARKER_FILENAME, WATCH_PREFIX
from sturdis.errors import ArchiveError, suppress_codes
from sturdis.model.running_command import suggest_archive

PROBE_NAME = "probe"
"""Name of the object used to test conditional creates. Left behind if deletion is denied."""


class ExistsError(Exception):
    """Raised if an object with the same name but different content already exists."""


class Store(Protocol):
    """A store of named objects. Writes are atomic, and durable once they return.

    All methods raise `ArchiveError` with code `archive.store` if the store is unreachable or
    rejects the request. The caller can retry.
    """

    def create(self, name: str, content: bytes) -> None:
        """Create an object. Does nothing if it already exists with the same content.

        Raises:
            ExistsError: The object already exists with different content.
        """

    def upload(self, name: str, chunks: Iterable[bytes]) -> None:
        """Upload an object of any size, replacing any existing object with the same name."""

    def read(self, name: str) -> Iterator[bytes]:
        """Yield the content of an object.

        Raises:
            ArchiveError: `archive.damaged` if the object does not exist.
        """

    def objects(self, below: str = "") -> list[tuple[str, int]]:
        """List (name, size) for each object with the prefix `below`, sorted by name."""

    def remove(self, name: str) -> None:
        """Remove an object if it exists."""


def exists(store: Store, name: str) -> bool:
    """Return whether an object exists, falling back to a listing if necessary.

    Raises:
        ArchiveError: `archive.store`.
    """
    if (check_exists := getattr(store, "exists", None)) is not None:
        return bool(check_exists(name))
    return name in dict(store.objects(name))


def can_list_after(store: Store) -> bool:
    """Return whether a store has the optional method that makes `list_after` cheap."""
    # Ask the class, because a wrapper that forwards unknown attributes must not be bypassed.
    return hasattr(type(store), "objects_after")


def list_after(store: Store, after: str, below: str = "") -> list[tuple[str, int]]:
    """Like `Store.objects`, but skip the names up to and including `after`.

    A bucket starts at `after` or `below`, and stops after the last page that has the prefix.

    Raises:
        ArchiveError: `archive.store`.
    """
    if can_list_after(store):
        return list(store.objects_after(after, below))  # type: ignore[attr-defined]  # an optional method
    return [entry for entry in store.objects(below) if entry[0] > after]


shared_lister: ContextVar[Callable[[Store], Iterable[tuple[str, int]]] | None] = ContextVar(
    "shared_lister", default=None
)


def list_backup_objects(store: Store) -> list[tuple[str, int]]:
    """List all objects except the watcher's state. See `listings` for how to share the result.

    Raises:
        ArchiveError: `archive.store`.
    """
    lister = shared_lister.get()
    objects = lister(store) if lister else store.objects()
    return [entry for entry in objects if not entry[0].startswith(WATCH_PREFIX)]


def is_unused(store: Store) -> bool:
    """Return whether a location has at most the leftovers of a backup that never started.

    Raises:
        ArchiveError: `archive.store`.
    """
    names = {name for name, _size in list_backup_objects(store)}
    return names <= {MARKER_FILENAME, LEASE_FILENAME, PROBE_NAME}


def supports_atomic_create(store: Store) -> bool:
    """Return whether a store creates objects atomically, as S3 does with If-None-Match.

    Without that, two archivers can overwrite each other's segments.

    Raises:
        ArchiveError: `archive.store`.
    """
    try:
        for _attempt in range(2):
            store.create(PROBE_NAME, secrets.token_bytes(8))
    except ExistsError:
        return getattr(store, "is_atomic", True)
    finally:
        with contextlib.suppress(ArchiveError):  # backups do not require delete permission
            store.remove(PROBE_NAME)
    return False


def require_writable(store: Store) -> None:
    """Raise `archive.store` if a location rejects new objects."""
    with suppress_codes("archive.damaged"):  # another process removed the probe
        supports_atomic_create(store)


def unavailable_error(address: str, why: str, do: str = "") -> ArchiveError:
    """Build the error for a store that is unreachable or denies access."""
    return ArchiveError(
        "archive.store",
        f"cannot access the backup at {address}",
        why=why,
        do=do or "check that it exists and is writable, then try again",
    )


def missing_object_error(address: str, name: str) -> ArchiveError:
    """Build the error for a missing object."""
    return ArchiveError(
        "archive.damaged",
        f"{name} is missing",
        why=f"the file no longer exists at {address}",
        do=f"check what can still be restored:\n  {suggest_archive('verify')}",
    ).about(name)
