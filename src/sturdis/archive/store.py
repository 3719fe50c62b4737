"""The store of an archive: a folder, or a bucket of S3, Azure or Google Cloud.

tests/archive/test_stores.py is the contract of every store.
"""

import contextlib
import os
import re
import secrets
from collections.abc import Iterable, Iterator, Sequence
from typing import Protocol
from urllib.parse import unquote, urlsplit

from sturdis.archive import keys
from sturdis.errors import ArchiveError, UsageError
from sturdis.invocation import sturdis

FORMS = "a folder (./PATH or file:///PATH), or BUCKET/PREFIX after s3://, az:// or gs://"
"""The forms of a store's address, for help."""

PROBE = "probe"
"""Name of the object that tests conditional creates. It stays if it may not be deleted."""

_SCHEME = re.compile(r"[A-Za-z][A-Za-z0-9+.-]*:|[^/]*[@:]")


class ExistsError(Exception):
    """An object of that name exists with other content."""


class Store(Protocol):
    """Objects by name. A write is atomic, and durable when it returns.

    Every method raises `ArchiveError` with the code `archive.store` if the store does not answer
    or refuses; the caller may retry.
    """

    def create(self, name: str, content: bytes) -> None:
        """Store a new object; storing the same content again does nothing.

        Raises:
            ExistsError: The name is taken by other content.
        """

    def upload(self, name: str, chunks: Iterable[bytes]) -> None:
        """Store an object of any size; one of that name is replaced."""

    def read(self, name: str) -> Iterator[bytes]:
        """Yield the content of an object.

        Raises:
            ArchiveError: `archive.damaged`: it is not there.
        """

    def objects(self, below: str = "") -> list[tuple[str, int]]:
        """Return name and size of each object with the prefix `below`, sorted by name."""

    def remove(self, name: str) -> None:
        """Remove an object, if it is there."""


def exists(store: Store, name: str) -> bool:
    """Return whether there is an object; by a listing if the store has no cheaper way.

    Raises:
        ArchiveError: `archive.store`.
    """
    if (ask := getattr(store, "exists", None)) is not None:
        return bool(ask(name))
    return name in dict(store.objects(name))


def is_guarded(store: Store) -> bool:
    """Return whether a store creates objects atomically, as S3 does with If-None-Match.

    Without that, two archivers can overwrite each other's segments.

    Raises:
        ArchiveError: `archive.store`.
    """
    try:
        for _attempt in range(2):
            store.create(PROBE, secrets.token_bytes(8))
    except ExistsError:
        return getattr(store, "is_atomic", True)
    finally:
        with contextlib.suppress(ArchiveError):  # archiving needs no right to delete
            store.remove(PROBE)
    return False


def open_store(address: str, key_files: Sequence[str] = ()) -> Store:
    """Return the store at a URL, or in the folder at a plain path, with the keys for it.

    Args:
        address: The store's address.
        key_files: The keys to use if the environment names none.

    Raises:
        UsageError: `usage.store`, `usage.key`.
    """
    store, given = _open_plain(address), keys.load(os.environ)
    if given is None and key_files:
        given = keys.load({keys.KEY_FILE_VARIABLE: os.pathsep.join(key_files)})
    if given is None:
        return store
    from sturdis.archive.encrypted_store import EncryptedStore

    return EncryptedStore(store, given)


def _open_plain(address: str) -> Store:
    if address and not _SCHEME.match(address):
        return _open_folder(os.path.abspath(os.path.expanduser(address)))  # noqa: PTH100, PTH111
    try:
        parts = urlsplit(address)
        place = unquote(parts.path)
    except ValueError as error:
        raise _refusal("it is not a URL") from error
    if parts.username or parts.password:
        raise _refusal("it holds a password; credentials go into variables, as AWS_ACCESS_KEY_ID")
    if parts.query or parts.fragment:
        raise _refusal("nothing may follow the path; write ? as %3F, and # as %23")
    is_here = parts.scheme == "file" and parts.netloc in ("", "localhost")
    if is_here and place.startswith("/"):
        return _open_folder(place)
    if is_bucket(address) and parts.hostname:
        return _open_bucket(parts.scheme, parts.netloc, place.strip("/"))
    raise _refusal("it is neither a path nor the address of a bucket")


def is_bucket(address: str) -> bool:
    """Return whether an address is that of a bucket."""
    return address.lower().startswith(("s3://", "az://", "gs://"))


def _open_bucket(scheme: str, bucket: str, prefix: str) -> Store:
    if not re.fullmatch(r"[\w.-]+", bucket, re.ASCII):
        raise _refusal("a bucket's name has only letters, digits, dots and hyphens, and no port")
    if scheme == "az":
        from sturdis.archive.azure_store import AzureStore

        return AzureStore(bucket, prefix)
    if scheme == "gs":
        from sturdis.archive.google_store import GoogleStore

        return GoogleStore(bucket, prefix)
    from sturdis.archive.s3_store import S3Store

    return S3Store(bucket, prefix)


def _open_folder(path: str) -> Store:
    from sturdis.archive.folder_store import FolderStore

    if not path.strip("/"):
        raise _refusal("it is the root folder")
    return FolderStore(path)


def _refusal(why: str) -> UsageError:
    return UsageError("usage.store", "the store is not a valid address", why=why, do=f"use {FORMS}")


def unavailable(address: str, why: str, do: str = "") -> ArchiveError:
    """Return the error that a store does not answer, or refuses."""
    return ArchiveError(
        "archive.store",
        f"the archive at {address} cannot be used",
        why=why,
        do=do or "check that it exists and is writable, then try again",
    )


def lacking(address: str, name: str) -> ArchiveError:
    """Return the error that an object is gone."""
    return ArchiveError(
        "archive.damaged",
        f"{name} is missing",
        why=f"{address} has no such object any more",
        do=f"{sturdis()} archive verify STORE    shows what can still be restored",
    )
