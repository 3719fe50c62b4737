"""A store with client-side encryption. See docs/archive-format.md.

The marker is the unencrypted object that identifies the store. It lists the key periods, each with
a start time and a set of recipients (age public keys).
"""

import itertools
import re
import secrets
from collections.abc import Iterable, Iterator
from typing import Any

from sturdis.data.archive import layout
from sturdis.data.archive.stores import age, key_periods
from sturdis.data.archive.stores import store as stores
from sturdis.data.archive.stores.key_periods import MAGIC, KeyPeriod
from sturdis.data.archive.stores.keys import EncryptionKeys
from sturdis.data.archive.stores.store import ExistsError, Store
from sturdis.errors import ArchiveError, suppress_codes

MARKERS = (layout.EXPORTS_MARKER, layout.MARKER_FILENAME)
"""Marker names in order of precedence. An export backup may have a stale replication marker."""

_SENSITIVE_NAME_PATTERN = re.compile(r"(.*\baccepted-)[0-9a-f]+")
"""Matches names ending in a hash of a queue name, which could be used to guess that name."""


class EncryptedStore:
    """A `Store` wrapper that encrypts and decrypts objects.

    It can read both encrypted and unencrypted objects. An unencrypted store stays that way until a
    backup process calls `adopt_keys`. Anyone with bucket access can modify the marker, so objects
    are only encrypted to keys provided to this process. Reported sizes are the stored sizes.
    """

    def __init__(self, plain: Store, keys: EncryptionKeys) -> None:
        self._plain = plain
        self._keys = keys
        self._decryptor = age.Decryptor(keys.secrets.values())
        self._periods: tuple[KeyPeriod, ...] | None = None
        """The key periods from the marker, or None if it is missing or has not been read."""
        self._is_archiver = False
        """Whether this process has set the recipients, so that later marker changes are ignored."""
        self._dropped: frozenset[str] = frozenset()
        """Recipients in the marker that are being dropped by a key rotation."""
        self._has_decrypted = False
        self._real_names: dict[str, str] = {}
        """Maps randomized object names to their real names."""

    def __str__(self) -> str:
        return str(self._plain)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._plain, name)  # provider attributes, such as `is_atomic`

    def create(self, name: str, content: bytes) -> None:
        """See `Store.create`. Creating a marker enables encryption for the store."""
        if name in MARKERS:
            periods = self._periods or (KeyPeriod(0, self._compute_recipients(())),)
            self._plain.create(name, key_periods.update_marker(content, periods))
            self._periods = periods
        elif not content and not _SENSITIVE_NAME_PATTERN.fullmatch(name):
            self.require_current_key()
            self._plain.create(name, content)
        elif name.startswith(stores.PROBE_NAME) or not (recipients := self._get_recipients()):
            self._plain.create(name, content)
        elif not content and (match := _SENSITIVE_NAME_PATTERN.fullmatch(name)):
            if not self.exists(name):
                hidden = b"".join(age.encrypt((name.encode(),), recipients))
                self._plain.create(match[1] + secrets.token_hex(8), hidden)
        else:
            try:
                self._plain.create(name, b"".join(age.encrypt((content,), recipients)))
            except ExistsError:
                # Encryption is not deterministic, so compare the plaintext.
                if b"".join(self.read(name)) != content:
                    raise

    def upload(self, name: str, chunks: Iterable[bytes]) -> None:
        """See `Store.upload`."""
        is_plain = name.startswith((*MARKERS, stores.PROBE_NAME))
        recipients = () if is_plain else self._get_recipients()
        self._plain.upload(name, age.encrypt(chunks, recipients) if recipients else chunks)

    def read(self, name: str) -> Iterator[bytes]:
        """See `Store.read`.

        Raises:
            ArchiveError: `archive.key` or `archive.damaged`.
        """
        chunks = iter(self._plain.read(name))
        start = b""
        while len(start) < len(MAGIC) and (chunk := next(chunks, None)) is not None:
            start += chunk
        content = itertools.chain((start,) if start else (), chunks)
        if not start.startswith(MAGIC):
            yield from content
            return
        self._has_decrypted = True
        try:
            yield from self._decryptor.decrypt(content)
        except age.CorruptStreamError as error:
            raise layout.corruption_error(name, f"it cannot be decrypted: {error}") from error
        except age.NoMatchingKeyError as error:
            # A corrupt header looks like a wrong key. Only the marker can distinguish the two.
            self._read_marker()
            period = key_periods.find_period(name, self._periods or ())
            if period is not None and period.has_any_recipient(self._keys.secrets):
                raise layout.corruption_error(
                    name, "its header cannot be decrypted with its key"
                ) from error
            raise key_periods.wrong_key_error(name, period, self._keys.secrets) from error

    def exists(self, name: str) -> bool:
        """Return whether an object exists."""
        if match := _SENSITIVE_NAME_PATTERN.fullmatch(name):
            return name in dict(self.objects_after("", match[1]))
        return stores.exists(self._plain, name)

    def objects(self, below: str = "", *more: Any, **options: Any) -> list[tuple[str, int]]:
        """See `Store.objects`."""
        return self._reveal_names(self._plain.objects(below, *more, **options))

    def objects_after(self, after: str, below: str = "") -> list[tuple[str, int]]:
        """See `list_after`. Neither argument may include a part of a hidden digest."""
        return self._reveal_names(stores.list_after(self._plain, after, below))

    def _reveal_names(self, listing: list[tuple[str, int]]) -> list[tuple[str, int]]:
        hidden = {
            name
            for name, size in listing
            if "accepted-" in name and size and _SENSITIVE_NAME_PATTERN.match(name)
        }
        if not hidden:
            return listing
        for name in hidden - self._real_names.keys():
            try:
                self._real_names[name] = b"".join(self.read(name)).decode(errors="replace")
            except ArchiveError as error:
                if error.code == "archive.store":
                    raise
                # The object keeps its random name, so it acknowledges no loss.
        real = {name: self._real_names[name] for name in hidden & self._real_names.keys()}
        return sorted({(real[name], 0) if name in real else (name, size) for name, size in listing})

    def remove(self, name: str) -> None:
        """See `Store.remove`."""
        hidden = [
            stored_name for stored_name, real in tuple(self._real_names.items()) if real == name
        ]
        for stored_name in (*hidden, name):
            self._plain.remove(stored_name)

    def require_key(self, name: str, marker: bytes) -> None:
        """Load the key periods from a marker, and raise unless our keys decrypt at least one.

        Raises:
            ArchiveError: `archive.key` or `archive.damaged`.
        """
        periods = key_periods.parse_marker(name, marker)
        for period in periods:
            if not (period.recipients and all(map(age.is_public_key, period.recipients))):
                raise layout.corruption_error(name, "it lists an invalid public key")
        if periods and not any(
            candidate.has_any_recipient(self._keys.secrets) for candidate in periods
        ):
            raise key_periods.wrong_key_error(
                f"the backup at {self}", periods[-1], self._keys.secrets
            )
        if not self._is_archiver:
            self._periods = periods

    def periods(self) -> tuple[KeyPeriod, ...]:
        """Return the key periods, oldest first, or an empty tuple if the store is unencrypted.

        Raises:
            ArchiveError: `archive.key` or `archive.store`.
        """
        if self._periods is None:
            self._read_marker()
        return self._periods or ()

    @property
    def public_keys(self) -> frozenset[str]:
        """The public keys corresponding to the provided secret keys."""
        return frozenset(self._keys.secrets)

    def get_unknown_recipients(self) -> frozenset[str]:
        """Return the current recipients in the marker that this process was not given.

        Raises:
            ArchiveError: `archive.key` or `archive.store`.
        """
        current_recipients = frozenset(
            recipient for period in self.periods()[-1:] for recipient in period.recipients
        )
        return current_recipients - self.public_keys - self._keys.recipients

    def select_recipients(self) -> tuple[str, ...]:
        """Return the recipients to encrypt for. Old ones are dropped only in a key rotation.

        Raises:
            ArchiveError: `archive.key` if a current key or recipient was not provided,
                or `archive.store`.
        """
        periods = self.periods()
        if self._has_new_key():
            self._dropped = self.get_unknown_recipients()
        self._get_recipients()
        return self._compute_recipients(periods)

    def _has_new_key(self) -> bool:
        return bool(self.public_keys.difference(*(period.recipients for period in self.periods())))

    def has_changed_recipients(self) -> bool:
        """Return whether the recipients have changed since the last key period.

        Raises:
            ArchiveError: `archive.key` or `archive.store`.
        """
        recipients = self.select_recipients()
        return not self._periods or self._periods[-1].recipients != recipients

    def adopt_keys(self, marker: str, since_ms: int) -> None:
        """Switch to this process's keys at `since_ms`, the start of a new chain or export.

        Raises:
            ArchiveError: `archive.key`, `archive.damaged` or `archive.store`.
        """
        if self.has_changed_recipients():
            periods = (*self.periods(), KeyPeriod(since_ms, self.select_recipients()))
            content = b"".join(self._plain.read(marker))
            self.require_key(marker, content)  # rejects a damaged marker
            # Re-encrypt these first: the new keys alone must open the store-wide objects.
            for name in _list_summary_objects(self._plain.objects()):
                self._reencrypt(name, periods[-1])
            self._plain.upload(marker, (key_periods.update_marker(content, periods),))
            self._periods = periods
        self._is_archiver = True

    def _reencrypt(self, name: str, period: KeyPeriod) -> None:
        try:
            content = b"".join(self.read(name))
        except ArchiveError as error:
            if error.code == "archive.store":
                raise
            return  # a summary can be rebuilt
        self._plain.upload(name, age.encrypt((content,), period.recipients))

    def _compute_recipients(self, periods: tuple[KeyPeriod, ...]) -> tuple[str, ...]:
        return key_periods.select_recipients(self._keys, periods)

    def _get_recipients(self) -> tuple[str, ...]:
        """Return the recipients for new objects. Empty only for a store marked as unencrypted.

        Raises:
            ArchiveError: `archive.key` if a current key or recipient was not provided.
        """
        if self._periods is not None and not self._is_archiver and self._has_new_key():
            self._read_marker()  # the backup process may have switched to that key since
        if not (periods := self.periods()):
            # A marker can be forged: never write in the clear after reading encrypted objects.
            return (
                self._compute_recipients(()) if self._periods is None or self._has_decrypted else ()
            )
        self.require_current_key()
        if unknown := self.get_unknown_recipients() - self._dropped:
            raise key_periods.unknown_recipient_error(str(self), unknown, self._keys)
        current = self.public_keys.intersection(periods[-1].recipients)
        return tuple(sorted(current | self._keys.recipients))

    def require_current_key(self) -> None:
        """Raise an error if only outdated keys were provided."""
        if (periods := self.periods()) and not periods[-1].has_any_recipient(self._keys.secrets):
            raise key_periods.wrong_key_error(
                f"the backup at {self}", periods[-1], self._keys.secrets
            )

    def _read_marker(self) -> None:
        name = next((marker for marker in MARKERS if stores.exists(self._plain, marker)), None)
        if name is None:
            return
        content = b"".join(self._plain.read(name))
        with suppress_codes("archive.damaged"):  # ignore a damaged marker
            self.require_key(name, content)


def _list_summary_objects(objects: Iterable[tuple[str, int]]) -> list[str]:
    """List the store-wide objects, the loss acknowledgements and the last restore test."""
    names = [
        name
        for name, size in objects
        if size and not name.startswith((*MARKERS, stores.PROBE_NAME))
    ]
    restore_tests = [name for name in names if name.startswith(layout.RESTORE_TESTS_PREFIX)]
    store_wide = (
        name
        for name in names
        if not key_periods.has_time(name) or _SENSITIVE_NAME_PATTERN.fullmatch(name)
    )
    return [*store_wide, *restore_tests[-1:]]
