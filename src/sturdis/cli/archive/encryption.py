"""What `archive status` prints about the keys of a store."""

from collections.abc import Iterator

import msgspec
from msgspec.structs import replace

from sturdis.archive import keys
from sturdis.archive.layout import shown_time
from sturdis.archive.stores import encryption, key_periods
from sturdis.archive.stores.encryption import Coverage, EarlierKeys
from sturdis.archive.stores.store import Store
from sturdis.archive.writer import lease
from sturdis.commands import PLAIN
from sturdis.local import clock


def values(store: Store) -> dict[str, object]:
    """Return the field for JSON."""
    return {"encryption": msgspec.to_builtins(_coverage(store))}


def lines(store: Store) -> Iterator[str]:
    """Yield the lines; none for a plain store, unless a key was given for it."""
    if (found := _coverage(store)) is not None:
        yield f"keys     encrypted for {', '.join(found.recipients)}"
        if found.not_given:
            options = key_periods.options({*found.not_given, *keys.recipients()})
            yield (
                f"keys     the store names {', '.join(found.not_given)}, which was not given; "
                "if that is not your key, somebody else has written to the store"
            )
            yield f"         if it is yours, add {options} to this command and to those below"
        yield from map(_earlier, found.earlier)
        if found.plain_objects:
            yield _plain(found, str(store))
    elif encryption.has_keys(store):
        yield "keys     not encrypted: its archiver was started without a key"


def _coverage(store: Store) -> Coverage | None:
    found = encryption.coverage(store)
    if found is None or not found.plain_objects:
        return found
    archiver = lease.read(store)
    keep_ms = archiver.proofs.keep_ms if archiver and archiver.proofs else 0
    return replace(found, plain_until_ms=found.since_ms + keep_ms if keep_ms else None)


def _earlier(one: EarlierKeys) -> str:
    given = "" if one.is_given else "; it was not given, so they are neither checked nor pruned"
    keys = " or ".join(one.recipients)
    return f"keys     points before {shown_time(one.until_ms)} need the key of {keys}{given}"


def _plain(found: Coverage, store: str) -> str:
    until = "you prune them, or an archiver with --keep does"
    if found.plain_until_ms is not None:
        until = f"the first proof after {shown_time(found.plain_until_ms)} prunes them"
    keep = max(1, (clock.now_ms() - found.since_ms) // 1000)  # it reaches back to the change
    prune = PLAIN.sturdis("archive", "prune", "--keep", f"{keep}s", "--dry-run", store)
    objects = f"{found.plain_objects:,} object{'s' * (found.plain_objects != 1)}"
    return (
        f"plain    {objects} from before {shown_time(found.since_ms)}, not encrypted, until "
        f"{until}; to give up those points now: {prune}"
    )
