"""Key periods: the marker entries that record which keys decrypt which objects.

See docs/decisions/archive.md#encryption for the rationale.
"""

import re
from collections.abc import Collection, Sequence

import msgspec
from msgspec import Struct

from sturdis.data.archive import layout
from sturdis.data.archive.stores.keys import KEY_ENV_VAR, KEY_FILE_ENV_VAR, EncryptionKeys
from sturdis.errors import ArchiveError
from sturdis.model import formats
from sturdis.text import units

ENCRYPTED_FORMAT = 2
"""The marker format of an encrypted store. Versions without encryption support reject it."""

MAGIC = b"age-encryption.org/v1\n"
"""The first bytes of an encrypted object."""

UNREADABLE_ERROR_CODES = ("archive.damaged", "archive.key")
"""Error codes that cause a comparison with older objects to be skipped rather than fail.

After a key rotation, the new key alone must be sufficient to restore points in its own period."""

ADD_KEY_HINT = (
    "pass that key with another --key-file, or add it to the key file. To print the public key "
    "of a key file, run `age-keygen -y FILE`"
)

_TIMESTAMP_PATTERN = re.compile(r"\d{8}T\d{6}\.\d{3}Z")


class KeyPeriod(Struct, frozen=True):
    """A period in which chains or exports are encrypted for the same recipients."""

    since_ms: int
    """The period's start time, or 0 if the store has always been encrypted."""
    recipients: tuple[str, ...]
    """The sorted public keys. Any matching secret key can decrypt the objects."""

    def has_any_recipient(self, public_keys: Collection[str]) -> bool:
        """Return whether one of these keys is among the recipients."""
        return any(recipient in public_keys for recipient in self.recipients)


class _Marker(Struct):
    encryption: tuple[KeyPeriod, ...] = ()


def parse_marker(name: str, content: bytes) -> tuple[KeyPeriod, ...]:
    """Parse a marker's key periods, oldest first. An unencrypted store has none.

    Raises:
        ArchiveError: `archive.damaged`.
    """
    try:
        return msgspec.json.decode(content, type=_Marker).encryption
    except (msgspec.MsgspecError, UnicodeError) as error:
        raise layout.corruption_error(name, str(error)) from error


def get_supported_format(content: bytes) -> int:
    """Return the newest marker format that this release accepts. Format 2 must list keys."""
    return ENCRYPTED_FORMAT if b'"encryption"' in content else layout.VERSION


def update_marker(content: bytes, periods: Sequence[KeyPeriod]) -> bytes:
    """Return the marker with its key periods replaced and its other fields preserved."""
    fields = msgspec.json.decode(content)
    version = max(ENCRYPTED_FORMAT, formats.version_of(content))
    return msgspec.json.encode(fields | {"format": version, "encryption": periods})


def select_recipients(keys: EncryptionKeys, periods: Sequence[KeyPeriod]) -> tuple[str, ...]:
    """Return the recipients to encrypt for, given the available keys.

    A key that is new to the store replaces the others, which are then only used for decryption. Key
    order therefore does not matter, and `age-keygen >> key` rotates the key.
    """
    known_keys = {key for period in periods for key in period.recipients}
    active = {key for key in keys.secrets if key not in known_keys}
    if not active:
        active = {key for key in keys.secrets if key in periods[-1].recipients}
    return tuple(sorted(active | keys.recipients))


def has_time(name: str) -> bool:
    """Return whether an object's name contains a time, which assigns it to a key period."""
    return _TIMESTAMP_PATTERN.search(name) is not None


def find_period(name: str, periods: Sequence[KeyPeriod]) -> KeyPeriod | None:
    """Look up an object's key period by its timestamp, or None if it predates all periods.

    Objects with no timestamp in their name are rewritten when the keys change.
    """
    match = _TIMESTAMP_PATTERN.search(name)
    started_periods = [
        period
        for period in periods
        if not match or layout.format_compact_time(period.since_ms) <= match[0]
    ]
    return started_periods[-1] if started_periods else None


def missing_key_error(what: str, period: KeyPeriod | None = None) -> ArchiveError:
    """Build the error for encrypted data when no key was provided."""
    needed = f"the key for {_format_recipients(period)}" if period else "a key"
    return ArchiveError(
        "archive.key",
        f"{what} is encrypted, and no key was given",
        why=f"it needs {needed} from --key-file, {KEY_FILE_ENV_VAR} or {KEY_ENV_VAR}",
        do="add --key-file FILE. For a deployment, set archive.keySecret in sturdis.yaml",
    )


def wrong_key_error(what: str, period: KeyPeriod | None, given: Collection[str]) -> ArchiveError:
    """Build the error for data that none of the `given` keys can decrypt."""
    needed = (
        f"it needs the key for {_format_recipients(period)}"
        if period
        else "it is encrypted for other recipients"
    )
    return ArchiveError(
        "archive.key",
        f"{what} is encrypted with a different key",
        why=f"{needed}, but you passed the key for {units.format_list(sorted(given), 3)}",
        do=ADD_KEY_HINT,
    )


def describe_missing_key(period: KeyPeriod) -> str:
    """Describe the missing key that prevented a period's objects from being read."""
    return f"the key of {_format_recipients(period)} was not given"


def unknown_recipient_error(
    store: str, unknown: Collection[str], keys: EncryptionKeys
) -> ArchiveError:
    """Build the error for a marker that lists recipients this process was not given."""
    return ArchiveError(
        "archive.key",
        f"the backup at {store} lists a recipient that you did not pass",
        why=f"it lists {', '.join(sorted(unknown))}. Anyone with write access to the backup could "
        "have added that recipient. But if it is your recovery key, dropping it would make "
        "that key useless",
        do="only if you know that this key is yours, add "
        f"{format_recipient_options({*unknown, *keys.recipients})} (or set archive.recipients in "
        "sturdis.yaml).\n"
        "To keep that key from decrypting any new data, add a new key with `age-keygen >> "
        "KEY_FILE` and restart the backup process",
    )


def format_recipient_options(recipients: Collection[str]) -> str:
    """Return a `--recipient` option for each key. These override the environment variable."""
    return " ".join(f"--recipient {recipient}" for recipient in sorted(recipients))


def _format_recipients(period: KeyPeriod) -> str:
    return " or ".join(period.recipients)
