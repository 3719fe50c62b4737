"""Stores which deployment owns a backup, and which are copies. See docs/archive-format.md.

To learn whether the owner is running, a process writes a new token. The owner answers by copying
the token into its record, so no clocks are compared.
"""

import hashlib
import secrets
from contextlib import suppress
from typing import TypeVar

from msgspec import Struct
from msgspec.structs import replace

from sturdis.data.archive import layout
from sturdis.data.archive.ownership import decision
from sturdis.data.archive.ownership.decision import DeploymentIdentity, OwnershipVerdict
from sturdis.data.archive.records import segments
from sturdis.data.archive.stores import encryption
from sturdis.data.archive.stores.store import Store, require_writable
from sturdis.errors import ArchiveError, suppress_codes
from sturdis.model import formats

PREFIX = f"{layout.WATCH_PREFIX}deployments/"
"""Under this prefix, the records do not make a location look used, even to version 0.6.0."""

OWNER_OBJECT = f"{PREFIX}owner.json.zst"
TOKEN_OBJECT = f"{PREFIX}token.json.zst"
COPY_PREFIX = f"{PREFIX}copy-"

POLL_SECONDS = 2.0

ANSWER_SECONDS = 8.0
"""How long a running process has to answer a token."""

REFRESH_MS = 300_000
"""How often a running process rewrites its record if nobody asks."""

MAX_IDS = 16
"""How many servers, environments or processes a record remembers."""

MAX_COPIES = 16


_Record = TypeVar("_Record", bound=Struct)


class DeploymentRecord(Struct, frozen=True):
    """The record of the owner, or of all copies with the same name and environment."""

    deployment: DeploymentIdentity
    answered_token: str = ""
    is_server_up: bool = True
    processes: tuple[str, ...] = ()
    """The owner's backup processes that have not recorded their exit."""
    predecessor: DeploymentIdentity | None = None
    succeeded_ms: int = 0
    """When the owner took the place of `predecessor`."""
    doubtful_run_ids: tuple[str, ...] = ()
    """The server, if another deployment's jobs may seem to be lost from it."""
    trusted_owner: DeploymentIdentity | None = None
    """The last owner that was not provisional, if the current one is."""
    provisional_ms: int = 0
    """When the owner was admitted provisionally. Jobs lost before then may not be its own."""
    copy_since_ms: int = 0
    reclaimed_ms: int = 0
    """The period in which a copy had this backup, until the owner took it back."""
    published_token: str = ""
    """The last token that was published on a server that hides its IDs."""
    format: int = formats.FIRST_VERSION


class RollCallToken(Struct, frozen=True):
    """The content of `TOKEN_OBJECT`."""

    token: str = ""
    format: int = formats.FIRST_VERSION


def merge_ids(older: tuple[str, ...], newer: tuple[str, ...]) -> tuple[str, ...]:
    """Return the most recent distinct IDs."""
    return (*(value for value in older if value not in newer), *newer)[-MAX_IDS:]


def build_successor_record(
    stored: DeploymentRecord, successor: DeploymentIdentity, verdict: OwnershipVerdict, now_ms: int
) -> DeploymentRecord:
    """Return the record that replaces another server's."""
    owner = stored.deployment
    # Only the trusted owner itself can end a provisional period by returning.
    record = DeploymentRecord(successor)
    if stored.trusted_owner and not (
        verdict == decision.RECLAIM and successor.continues(stored.trusted_owner)
    ):
        record = replace(
            record, trusted_owner=stored.trusted_owner, provisional_ms=stored.provisional_ms
        )
    if verdict == decision.RECLAIM:
        return replace(
            record,
            doubtful_run_ids=successor.run_ids,
            copy_since_ms=stored.succeeded_ms,
            reclaimed_ms=now_ms,
        )
    predecessor = stored.predecessor or DeploymentIdentity()
    if verdict == decision.PROVISIONAL:
        record = replace(
            record,
            deployment=replace(successor, fingerprints=()),
            trusted_owner=stored.trusted_owner or owner,
            provisional_ms=now_ms,
        )
        predecessor = replace(owner, run_ids=predecessor.run_ids, replication_ids=())
    elif not (stored.trusted_owner or decision.may_return(owner, successor)):
        return record
    # A copy can restart several times before the owner returns.
    predecessor = replace(
        predecessor,
        run_ids=merge_ids(predecessor.run_ids, owner.run_ids),
        # A backup without an owner's record has no run ID in replication mode.
        replication_ids=predecessor.replication_ids if owner.run_ids else owner.replication_ids,
    )
    succeeded_ms = stored.succeeded_ms if stored.trusted_owner else now_ms
    return replace(record, predecessor=predecessor, succeeded_ms=succeeded_ms)


def read_provisional_ms(store: Store) -> int:
    """Return when the backup's owner was admitted provisionally, or 0 if it is trusted.

    Raises:
        ArchiveError: `archive.store`.
    """
    with suppress_codes("archive.key"):  # the owner rewrites its record with the current key
        if owner := DeploymentRecords(store).read_owner():
            return owner.provisional_ms
    return 0


class DeploymentRecords:
    """The records in one backup location. All methods can raise `archive.store`."""

    def __init__(self, store: Store) -> None:
        self.store = store

    def read_owner(self) -> DeploymentRecord | None:
        """Return the owner's record, or None if it is missing or damaged."""
        return self._read(OWNER_OBJECT, DeploymentRecord)

    def write_owner(self, record: DeploymentRecord) -> None:
        """Replace the owner's record."""
        self._write(OWNER_OBJECT, record)

    def read_token(self) -> str:
        """Return the token that running processes must answer."""
        return (self._read(TOKEN_OBJECT, RollCallToken) or RollCallToken()).token

    def write_token(self) -> str:
        """Ask all running processes to update their records, and return the token."""
        token = secrets.token_hex(8)
        self._write(TOKEN_OBJECT, RollCallToken(token))
        return token

    def read_copies(self) -> dict[str, DeploymentRecord]:
        """Return the copies' records by object name."""
        names = (name for name, _size in self.store.objects(COPY_PREFIX))
        return {name: record for name in names if (record := self._read(name, DeploymentRecord))}

    def add_copy(self, copy: DeploymentIdentity) -> None:
        """Record that a deployment is a copy, and drop the records of the oldest ones."""
        labels = formats.encode((copy.name, copy.environments))
        name = f"{COPY_PREFIX}{hashlib.sha256(labels).hexdigest()[:16]}.json.zst"
        if stored := self._read(name, DeploymentRecord):
            copy = replace(
                copy,
                installations=merge_ids(stored.deployment.installations, copy.installations),
                run_ids=merge_ids(stored.deployment.run_ids, copy.run_ids),
                replication_ids=merge_ids(stored.deployment.replication_ids, copy.replication_ids),
            )
        else:
            others = self.read_copies()
            newest_first = sorted(others, key=lambda other: -others[other].deployment.seen_ms)
            for expired in newest_first[MAX_COPIES - 1 :]:
                self._remove(expired)
        self._write(name, DeploymentRecord(copy))

    def remove_copy(self, new_owner: DeploymentIdentity) -> None:
        """Forget that a deployment was a copy."""
        for name, record in self.read_copies().items():
            if new_owner.has_server_of(record.deployment):
                self._remove(name)

    def _read(self, name: str, record_type: type[_Record]) -> _Record | None:
        with suppress_codes("archive.damaged"), suppress(ValueError):
            content = b"".join(segments.decompress(name, self.store.read(name)))
            formats.require_readable(name, content)
            return formats.decode(content, record_type)
        return None

    def _write(self, name: str, record: Struct) -> None:
        content = tuple(segments.SnapshotUpload((formats.encode(record),)))
        encryption.allow_rotation(self.store)  # ownership is settled before the keys change
        try:
            self.store.upload(name, content)
        except ArchiveError:
            require_writable(self.store)
            # Backups do not require permission to overwrite. The lease warns if it is missing.
            with suppress_codes("archive.store"):
                self.store.upload(name, content)

    def _remove(self, name: str) -> None:
        with suppress(ArchiveError):  # backups do not require delete permission
            self.store.remove(name)
