"""Encryption checks that work on any store, encrypted or plain. Cheap to import.

A store's marker object lists its key periods, each with a start time and a set of recipients (age
public keys). A chain is a snapshot and the replication stream that follows it.
"""

from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from itertools import pairwise
from typing import TYPE_CHECKING, cast

from msgspec import Struct

from sturdis.data.archive import layout
from sturdis.data.archive.layout import Chain, UndecryptableRange
from sturdis.data.archive.notices import EncryptionEnabled
from sturdis.data.archive.stores import key_periods
from sturdis.data.archive.stores.key_periods import KeyPeriod
from sturdis.data.archive.stores.store import Store, exists
from sturdis.errors import ArchiveError, suppress_codes

if TYPE_CHECKING:
    from sturdis.data.archive.stores.encrypted_store import EncryptedStore


def _as_encrypted_store(store: Store) -> "EncryptedStore | None":
    return cast("EncryptedStore", store) if hasattr(store, "adopt_keys") else None


def require_key(store: Store, name: str, marker: bytes) -> None:
    """Raise an error if the store is encrypted and none of the provided keys match.

    Raises:
        ArchiveError: `archive.key` or `archive.damaged`.
    """
    if (encrypted := _as_encrypted_store(store)) is not None:
        encrypted.require_key(name, marker)
    elif periods := key_periods.parse_marker(name, marker):
        raise key_periods.missing_key_error(f"the backup at {store}", periods[-1])


def require_key_early(store: Store) -> None:
    """Call `require_key` up front, ignoring all errors except key errors.

    Raises:
        ArchiveError: `archive.key`.
    """
    try:
        require_key(store, layout.MARKER_FILENAME, b"".join(store.read(layout.MARKER_FILENAME)))
    except ArchiveError as error:
        if error.code == "archive.key":
            raise


def require_stored_key(store: Store) -> bool:
    """Call `require_key` for the marker of either mode, and return whether there is one.

    Raises:
        ArchiveError: `archive.key` or `archive.store`.
    """
    for marker in (layout.EXPORTS_MARKER, layout.MARKER_FILENAME):
        if exists(store, marker):
            with suppress_codes("archive.damaged"):
                require_key(store, marker, b"".join(store.read(marker)))
            return True
    return False


def require_current_key(store: Store) -> None:
    """Raise an error if the provided keys can only decrypt older restore points.

    Raises:
        ArchiveError: `archive.key` or `archive.store`.
    """
    if (encrypted := _as_encrypted_store(store)) is not None:
        encrypted.require_current_key()


def reject_encrypted(name: str, start: bytes) -> None:
    """Reject still-encrypted content, which occurs if both marker and key are missing.

    Raises:
        ArchiveError: `archive.key`.
    """
    if start.startswith(key_periods.MAGIC):
        raise key_periods.missing_key_error(name)


def needs_new_chain(store: Store, chains: Sequence[Chain]) -> bool:
    """Return whether the recipients have changed, which requires a new chain.

    Raises:
        ArchiveError: `archive.key` or `archive.store`.
    """
    if (encrypted := _as_encrypted_store(store)) is None:
        return False
    if encrypted.has_changed_recipients():
        return True
    since_ms = encrypted.periods()[-1].since_ms
    if (
        chains and chains[-1].started_ms < since_ms
    ):  # the previous backup process exited right after the change
        return True
    encrypted.adopt_keys(layout.MARKER_FILENAME, since_ms)
    return False


def adopt_keys(store: Store, marker: str, since_ms: int) -> None:
    """Call `EncryptedStore.adopt_keys` if the store was opened with keys.

    Raises:
        ArchiveError: `archive.key`, `archive.damaged` or `archive.store`.
    """
    if (encrypted := _as_encrypted_store(store)) is not None:
        encrypted.adopt_keys(marker, since_ms)


def allow_rotation(store: Store) -> None:
    """Allow writes without the recipients that a pending key rotation drops.

    Raises:
        ArchiveError: `archive.key` or `archive.store`.
    """
    if (encrypted := _as_encrypted_store(store)) is not None:
        encrypted.select_recipients()


def has_keys(store: Store) -> bool:
    """Return whether a store was opened with keys."""
    return _as_encrypted_store(store) is not None


def find_locked_period(store: Store, name: str) -> KeyPeriod | None:
    """Return the key period of an object or chain that cannot be decrypted, otherwise None.

    Raises:
        ArchiveError: `archive.key` or `archive.store`.
    """
    if (encrypted := _as_encrypted_store(store)) is None:
        return None
    period = key_periods.find_period(name, encrypted.periods())
    return period if period and not period.has_any_recipient(encrypted.public_keys) else None


def filter_decryptable(store: Store, chains: Sequence[Chain]) -> list[Chain]:
    """Return the chains that can be decrypted. Raises the same errors as `find_locked_period`."""
    return [chain for chain in chains if not find_locked_period(store, chain.name)]


def find_undecryptable_range(store: Store, times_ms: Sequence[int]) -> UndecryptableRange | None:
    """Find the undecryptable start of a backup, given its chain or export start times.

    The newest chain or export is never skipped, or jobs that have since run would be reported as
    lost.
    """
    for time_ms, after in reversed([*pairwise(times_ms)]):
        if period := find_locked_period(store, layout.format_compact_time(time_ms)):
            return UndecryptableRange(after, key_periods.describe_missing_key(period))
    return None


def find_searchable_chains(
    store: Store, chains: Sequence[Chain]
) -> tuple[list[Chain], UndecryptableRange | None]:
    """Return the restorable chains after the last undecryptable one, and the skipped range."""
    restorable = [chain for chain in chains if chain.snapshots]
    skipped = find_undecryptable_range(store, [chain.started_ms for chain in restorable])
    return [
        chain for chain in restorable if not skipped or chain.started_ms >= skipped.until_ms
    ], skipped


@contextmanager
def annotate_search_errors(rest: UndecryptableRange | None) -> Iterator[None]:
    """Add a note to "not found" errors that an undecryptable range was not searched."""
    try:
        yield
    except ArchiveError as error:
        if rest and error.code == "archive.moment":
            error.why = f"in the part that could be decrypted, {error.why}\n{rest}"
            error.do = f"{error.do}\nAlternatively, {key_periods.ADD_KEY_HINT}"
        raise


def report_recipients(store: Store, notify: Callable[[EncryptionEnabled], None]) -> None:
    """Report the encryption recipients at startup, if keys are configured.

    Raises:
        ArchiveError: `archive.key` or `archive.store`.
    """
    if (encrypted := _as_encrypted_store(store)) is not None:
        recipients = encrypted.select_recipients()
        previous = encrypted.periods()[-1].recipients if encrypted.periods() else ()
        notify(
            EncryptionEnabled(
                recipients,
                tuple(recipient for recipient in previous if recipient not in recipients),
            )
        )


class RotatedKeys(Struct, frozen=True):
    """Rotated keys that are still needed for some restore points."""

    until_ms: int
    recipients: tuple[str, ...]
    is_given: bool


class EncryptionCoverage(Struct, frozen=True):
    """Summarizes the keys that a backup requires and any unencrypted objects."""

    recipients: tuple[str, ...]
    """The public keys that new objects are encrypted for."""
    since_ms: int
    """The time encryption was enabled, or 0 if the store has always been encrypted."""
    earlier: tuple[RotatedKeys, ...]
    plain_objects: int
    plain_until_ms: int | None = None
    """The time the last unencrypted object expires, or None if unknown."""
    not_given: tuple[str, ...] = ()
    """Recipients in the marker that this process was not given. The marker can be forged."""


def get_coverage(store: Store) -> EncryptionCoverage | None:
    """Infer the required keys from a store's object names. Return None if unencrypted.

    Raises:
        ArchiveError: `archive.key` or `archive.store`.
    """
    encrypted = _as_encrypted_store(store)
    if encrypted is None or not (periods := encrypted.periods()):
        return None
    names: list[str] = []
    if periods[1:] or periods[0].since_ms:
        names = [name for name, size in store.objects() if size]
    # The last restore test before each key change was re-encrypted.
    restore_tests = {
        key_periods.find_period(name, periods): name
        for name in names
        if name.startswith(layout.RESTORE_TESTS_PREFIX)
    }
    counts = Counter(
        key_periods.find_period(name, periods) for name in {*names} - {*restore_tests.values()}
    )
    earlier = (
        RotatedKeys(
            after.since_ms, period.recipients, period.has_any_recipient(encrypted.public_keys)
        )
        for period, after in pairwise(periods)
        if counts[period] and not {*periods[-1].recipients} <= {*period.recipients}
    )
    return EncryptionCoverage(
        periods[-1].recipients,
        periods[0].since_ms,
        tuple(earlier),
        counts[None],
        not_given=tuple(sorted(encrypted.get_unknown_recipients())),
    )
