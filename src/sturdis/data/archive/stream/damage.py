"""Records corruption that prevents restoring the end of a backup chain.

A listing cannot show corruption, so the process that finds it leaves a damage record. Then `status`
fails, and the archiver starts a new chain.

A chain is a snapshot and the unbroken replication stream after it.
"""

from collections import deque
from collections.abc import Iterator
from contextlib import contextmanager, suppress

import msgspec
from msgspec import Struct

from sturdis.data.archive import layout
from sturdis.data.archive.layout import Chain
from sturdis.data.archive.records import segments
from sturdis.data.archive.stores import listings
from sturdis.data.archive.stores import store as stores
from sturdis.data.archive.stores.store import Store
from sturdis.errors import ArchiveError, SturdisError
from sturdis.model import formats
from sturdis.model.commands import DEFAULT_COMMANDS

DAMAGE_ERROR_CODES = ("archive.damaged", "archive.moment")
"""Error codes raised when a restore encounters a damaged object."""

RECORDED_HINT = (
    "the backup process now takes a new snapshot. If it is not running, start "
    f"`{DEFAULT_COMMANDS.sturdis('archive', 'run')}`"
)
NOT_RECORDED_HINT = (
    "the damage could not be recorded, so the backup process does not know about it. To make it "
    f"take a new snapshot, run `{DEFAULT_COMMANDS.sturdis('archive', 'verify')}` with write "
    "permission, and with the "
    "same --recipient options as the backup process"
)


class DamageRecord(Struct, frozen=True):
    """Describes corruption between a snapshot and the end of its chain."""

    chain: str
    snapshot: int
    """The number of the affected base snapshot. Restores from later snapshots are unaffected."""
    what: str
    why: str
    format: int = formats.FIRST_VERSION

    def __str__(self) -> str:
        return f"{self.what}: {self.why}"


class DamageFinding(Struct, frozen=True):
    """Newly confirmed corruption in a backup chain."""

    damage: DamageRecord
    is_recorded: bool

    @property
    def advice(self) -> str:
        """Advice on how to make the latest point restorable again."""
        return RECORDED_HINT if self.is_recorded else NOT_RECORDED_HINT


def has_damage_record(store: Store, chain: str) -> bool:
    """Check with one cheap request whether a chain has a damage record, even a stale one.

    Raises:
        ArchiveError: `archive.store`.
    """
    return stores.exists(store, _build_record_name(chain))


def read_damage_record(store: Store, chain: Chain) -> DamageRecord | None:
    """Return the recorded damage that keeps the end of a chain from being restored.

    Raises:
        ArchiveError: `archive.store`.
        FormatError: `format.newer`.
    """
    if not chain.snapshots or not has_damage_record(store, chain.name):
        return None
    name = _build_record_name(chain.name)
    newest = chain.snapshots[-1].number
    try:
        content = b"".join(store.read(name))
        formats.require_readable(name, content)
        record = msgspec.json.decode(content, type=DamageRecord)
    except (msgspec.MsgspecError, UnicodeError):
        return DamageRecord(chain.name, newest, f"{chain.name} is damaged", f"{name} says so")
    except ArchiveError as error:
        if error.code != "archive.damaged":
            raise
        return None  # removed meanwhile
    return record if record.snapshot >= newest else None


@listings.using_scope(None)
def recheck(store: Store, name: str = "") -> DamageFinding | None:
    """Verify a chain from its last snapshot, and write or remove its damage record.

    The store is listed again, since a missing object may only have been merged or pruned.

    Args:
        store: The backup location, which can be read-only.
        name: The chain name. Defaults to the newest chain with a snapshot.

    Raises:
        ArchiveError: `archive.none`, `archive.foreign` or `archive.store`.
    """
    chains = [
        chain
        for chain in segments.load_chains(store)
        if chain.snapshots and name in ("", chain.name)
    ]
    if not chains:
        return None
    damage = _read_to_end(store, chains[-1])
    if damage is None:
        with suppress(ArchiveError):
            if has_damage_record(store, chains[-1].name):
                store.remove(_build_record_name(chains[-1].name))
        return None
    try:
        if read_damage_record(store, chains[-1]) != damage:
            store.upload(_build_record_name(damage.chain), (msgspec.json.encode(damage),))
    except ArchiveError:
        return DamageFinding(damage, is_recorded=False)
    return DamageFinding(damage, is_recorded=True)


@listings.using_scope(None)
def recheck_after_error(store: Store, error: SturdisError) -> DamageFinding | None:
    """Recheck the newest chain if an error may mean damage. Return None if none is confirmed.

    An earlier chain that the error names is rechecked too, so that `archive list` shows its damage.
    """
    if isinstance(error, ArchiveError) and error.code in DAMAGE_ERROR_CODES:
        with suppress(ArchiveError):
            restorable = [chain.name for chain in segments.load_chains(store) if chain.snapshots]
            if (chain_name := error.object_name.partition("/")[0]) in restorable[:-1]:
                recheck(store, chain_name)
            return recheck(store)
    return None


@contextmanager
def recording_damage(store: Store) -> Iterator[None]:
    """Record corruption found by a restore, so `status` fails until the data is replaced."""
    try:
        yield
    except ArchiveError as error:
        is_new = error.object_name and not error.is_recorded
        if is_new and (finding := recheck_after_error(store, error)):
            error.do = f"{error.do}\n{finding.advice}"
            error.is_recorded = True
        raise


def _read_to_end(store: Store, chain: Chain) -> DamageRecord | None:
    snapshot = chain.snapshots[-1]
    later_segments = [stored for stored in chain.segments if stored.next_number > snapshot.number]
    try:
        record = segments.read_record(store, chain, snapshot)
        deque(segments.read_snapshot(store, chain, snapshot, record), maxlen=0)
        deque(
            segments.read_chained(
                store,
                chain,
                objects=later_segments,
                number=snapshot.number,
                before=record.chain_end,
            ),
            maxlen=0,
        )
    except ArchiveError as error:
        if error.code != "archive.damaged":
            raise
        return DamageRecord(chain.name, snapshot.number, error.what, error.why)
    return None


def _build_record_name(chain: str) -> str:
    return f"{chain}/{layout.DAMAGE_FILENAME}"
