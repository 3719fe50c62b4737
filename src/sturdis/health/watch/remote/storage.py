"""Reads and writes the watcher's objects in a backup location. See docs/archive-format.md."""

import time
from typing import TypeVar

from msgspec import Struct

from sturdis.data.archive import layout
from sturdis.data.archive.records import segments
from sturdis.data.archive.stores import encryption
from sturdis.data.archive.stores.opening import open_store
from sturdis.errors import ArchiveError, suppress_codes
from sturdis.model import formats

STATE_OBJECT = "state.json.zst"
HISTORY_OBJECT = "history.db.zst"
LEASE_OBJECT = "lease.json.zst"
STANDBY_OBJECT = "standby.json.zst"

SLOW_POLL_SECONDS = 5.0
"""The location counts as unreachable while a small read has been pending for this long."""

_Record = TypeVar("_Record", bound=Struct)


class StateStorage:
    """The watcher's part of a backup location.

    Every method that sends a request can raise `ArchiveError` (`archive.store`, `archive.key`).

    Raises:
        UsageError: The location or the encryption key is invalid.
    """

    def __init__(self, location: str) -> None:
        self._backup = open_store(location)
        # This prefix has no marker, so its objects are encrypted whenever a key is configured,
        # even before the backup process has switched to that key.
        self._store = open_store(f"{str(self._backup).rstrip('/')}/{layout.WATCH_PREFIX}")
        self._has_checked_key = False
        self._polling_since: float | None = None
        self._poll_failure = ""

    def __str__(self) -> str:
        return str(self._backup)

    def is_at(self, location: str) -> bool:
        """Return whether this is the given backup location, however it is written."""
        return str(open_store(location)) == str(self)

    @property
    def outage(self) -> str:
        """Why the location cannot be read, or an empty string if the last poll succeeded."""
        since = self._polling_since
        if since is not None and time.monotonic() - since > SLOW_POLL_SECONDS:
            return self._poll_failure or f"{self} does not respond"
        return self._poll_failure

    def read(self, name: str) -> bytes | None:
        """Return an object's content, or None if it is missing or damaged."""
        with suppress_codes("archive.damaged"):
            return b"".join(segments.decompress(name, self._store.read(name)))
        return None

    def read_record(self, name: str, record_type: type[_Record]) -> _Record | None:
        """Decode an object, or return None if it is missing or damaged.

        Raises:
            FormatError: `format.newer`.
        """
        if (content := self.read(name)) is None:
            return None
        formats.require_readable(f"{self._store}/{name}", content)
        try:
            return formats.decode(content, record_type)
        except ValueError:
            return None

    def poll_record(self, name: str, record_type: type[_Record]) -> _Record | None:
        """Like `read_record`, and update `outage`. Call this from one thread only."""
        self._polling_since = time.monotonic()
        try:
            record = self.read_record(name, record_type)
        except ArchiveError as error:
            self._poll_failure = error.why if error.code == "archive.store" else ""
            raise
        finally:
            self._polling_since = None
        self._poll_failure = ""
        return record

    def write(self, name: str, content: bytes) -> None:
        """Replace an object."""
        # Never put plain text, or data for another key, into an encrypted backup.
        if not self._has_checked_key:
            self._has_checked_key = encryption.require_stored_key(self._backup)
        self._store.upload(name, segments.SnapshotUpload((content,)))

    def write_record(self, name: str, record: Struct) -> None:
        """Replace an object with an encoded record."""
        self.write(name, formats.encode(record))
