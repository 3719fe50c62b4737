"""Receipts, which restores write to a backup. See docs/archive-format.md#restores.

A restore marks its jobs on the server, but a flush or a restart erases those markers. If the backup
process has not seen them by then, only the receipt shows that the jobs may have run.
"""

import re
import secrets
from collections.abc import Iterator

from msgspec import Struct

from sturdis.data.archive import layout
from sturdis.data.archive.records.losses import digest
from sturdis.data.archive.records.restores import encode_record, read_record
from sturdis.data.archive.stores.store import PROBE_NAME, Store
from sturdis.errors import ArchiveError, suppress_codes
from sturdis.model import formats
from sturdis.model.bullmq.identity import get_original_id
from sturdis.model.bullmq.queues import Queue

MAX_RECEIPTS = 100

_PREFIX = f"{layout.RESTORES_PREFIX}receipt-"
_NAME_PATTERN = re.compile(rf"{_PREFIX}\d+-(\d+)-\w+{re.escape(layout.RECORD_SUFFIX)}")


class QueueReceipt(Struct, frozen=True, kw_only=True):
    """The jobs that a restore has written to one queue."""

    queue: Queue
    lost_since_ms: int
    lost_until_ms: int
    """The first and the last time at which the backup has these jobs as lost."""
    jobs: frozenset[str] | None = None
    """The digests of the unfinished jobs, or None if the restore could not list them."""
    event: str = ""
    """The event that the restore published before it wrote any job, if it did."""

    def has_job(self, job: bytes, timestamp: int, lost_ms: int) -> bool:
        """Return whether the restore may have written a job that was lost at `lost_ms`."""
        is_same_loss = self.lost_since_ms <= lost_ms <= self.lost_until_ms
        return is_same_loss and self.may_have_job(job, timestamp)

    def may_have_job(self, job: bytes, timestamp: int) -> bool:
        """Return whether the restore may have written a job, from any of its losses."""
        return self.jobs is None or digest_job(job, timestamp) in self.jobs

    def has_markers(self, stage: str | None) -> bool:
        """Return whether a server that knows the restore up to this stage has all its markers."""
        # The server may have restarted from a snapshot that was saved during the restore.
        return stage == "ended" or (stage == "begun" and self.jobs is None)


class RestoreReceipt(Struct, frozen=True, kw_only=True):
    """The record of one restore of lost jobs."""

    format: int = formats.FIRST_VERSION
    token: str
    """Stored next to the markers, so the server has it for as long as it has them."""
    time_ms: int
    target: str
    """The server's address, without credentials or a database."""
    run_id: str
    queues: tuple[QueueReceipt, ...]


def digest_job(job: bytes, timestamp: int) -> str:
    """Return what identifies a job in a receipt, even if a restore has renamed it."""
    return digest(get_original_id(job, timestamp), timestamp)


def save(store: Store, receipt: RestoreReceipt) -> None:
    """Create or replace a receipt.

    Raises:
        ArchiveError: `archive.store`.
    """
    lost_ms = max(queue.lost_until_ms for queue in receipt.queues)
    name = f"{_PREFIX}{receipt.time_ms}-{lost_ms}-{receipt.token}{layout.RECORD_SUFFIX}"
    store.upload(name, encode_record(receipt))


def can_save(store: Store) -> bool:
    """Return whether the backup location accepts receipts, by writing a temporary object."""
    name = f"{layout.RESTORES_PREFIX}{PROBE_NAME}-{secrets.token_hex(8)}"
    try:
        store.upload(name, (b"probe",))
    except ArchiveError:
        return False
    with suppress_codes("archive.store"):  # a restore does not need permission to delete
        store.remove(name)
    return True


def remove_oldest(store: Store) -> None:
    """Delete all but the newest receipts, if that is permitted."""
    with suppress_codes("archive.store"):
        for name in sorted(name for name, _size in store.objects(_PREFIX))[:-MAX_RECEIPTS]:
            store.remove(name)


def iter_since(store: Store, lost_ms: int) -> Iterator[RestoreReceipt | None]:
    """Yield the receipts for jobs that were lost at or after a time, or None if unreadable.

    Raises:
        ArchiveError: `archive.store`.
        FormatError: `format.newer`.
    """
    for name, _size in store.objects(_PREFIX):
        match = _NAME_PATTERN.fullmatch(name)
        if match and int(match[1]) >= lost_ms:
            yield read_record(store, name, RestoreReceipt)
