"""Format the encryption details shown by `archive status`."""

from collections.abc import Iterator

import msgspec
from msgspec.structs import replace

from sturdis.access.local import clock
from sturdis.data.archive.layout import format_time_ms
from sturdis.data.archive.process import lease
from sturdis.data.archive.stores import encryption, key_periods, keys
from sturdis.data.archive.stores.encryption import EncryptionCoverage, RotatedKeys
from sturdis.data.archive.stores.store import Store
from sturdis.model.commands import DEFAULT_COMMANDS
from sturdis.text import units


def encryption_to_dict(store: Store) -> dict[str, object]:
    """Return the `encryption` field of the JSON output."""
    return {"encryption": msgspec.to_builtins(_read_key_coverage(store))}


def format_summary(store: Store) -> str:
    """Format the encryption field of the status screen.

    Return an empty string if the backup is unencrypted and no key was provided.
    """
    if (coverage := encryption.get_coverage(store)) is not None:
        return f"encrypted for {', '.join(coverage.recipients)}"
    is_expected = encryption.has_keys(store)
    return (
        "not encrypted, because the backup process was started without a key" if is_expected else ""
    )


def iter_notes(store: Store) -> Iterator[str]:
    """Yield the notes on unknown keys, earlier keys and unencrypted files."""
    if (coverage := _read_key_coverage(store)) is None:
        return
    if coverage.not_given:
        options = key_periods.format_recipient_options(
            {*coverage.not_given, *keys.get_recipients()}
        )
        yield (
            f"the backup lists the recipient {', '.join(coverage.not_given)}, which you did not "
            "pass. If that is not your key, somebody else has written to the backup.\n"
            f"If it is yours, add {options} to this command and to the suggested ones"
        )
    yield from map(_format_earlier_keys_note, coverage.earlier)
    if coverage.plain_objects:
        yield _format_unencrypted_note(coverage, str(store))


def _read_key_coverage(store: Store) -> EncryptionCoverage | None:
    coverage = encryption.get_coverage(store)
    if coverage is None or not coverage.plain_objects:
        return coverage
    archiver = lease.read(store)
    keep_ms = archiver.proofs.keep_ms if archiver and archiver.proofs else 0
    return replace(coverage, plain_until_ms=coverage.since_ms + keep_ms if keep_ms else None)


def _format_earlier_keys_note(period: RotatedKeys) -> str:
    suffix = "" if period.is_given else ". It was not given, so they are neither checked nor pruned"
    keys = " or ".join(period.recipients)
    return f"restore points before {format_time_ms(period.until_ms)} need the key of {keys}{suffix}"


def _format_unencrypted_note(coverage: EncryptionCoverage, store: str) -> str:
    until = "you prune them, or `archive run --keep` does"
    if coverage.plain_until_ms is not None:
        until = (
            f"the first restore test after {format_time_ms(coverage.plain_until_ms)} prunes them"
        )
    keep = max(1, (clock.now_ms() - coverage.since_ms) // 1000)  # back to when encryption began
    prune = DEFAULT_COMMANDS.sturdis("archive", "prune", "--keep", f"{keep}s", "--dry-run", store)
    files = units.pluralize(coverage.plain_objects, "file")
    return (
        f"not encrypted: {files} from before {format_time_ms(coverage.since_ms)}, which stay until "
        f"{until}. To preview deleting those restore points now, run:\n  {prune}"
    )
