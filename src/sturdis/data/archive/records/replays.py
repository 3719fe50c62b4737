"""Stores which jobs `queues retry --history` has added again, so that a flush cannot erase that.

See docs/archive-format.md#restores. All functions can raise `archive.store`.
"""

import secrets
from collections.abc import Iterator, Sequence

from msgspec import Struct

from sturdis.access.local import clock
from sturdis.data.archive import layout
from sturdis.data.archive.records import restores
from sturdis.data.archive.stores.store import Store
from sturdis.errors import ArchiveError, suppress_codes
from sturdis.model import formats
from sturdis.model.bullmq.queues import Queue

_PREFIX = f"{layout.RESTORES_PREFIX}replay-"


class Replay(Struct, frozen=True):
    """A job and its copy, each as `ID@TIMESTAMP`. They are equal for a retry in place."""

    job: str
    copy: str
    time_ms: int


class ReplayRecord(Struct, frozen=True, kw_only=True):
    """What one run has done, or a part of it."""

    format: int = formats.FIRST_VERSION
    queue: Queue
    replays: Sequence[Replay]
    pending: Sequence[str] = ()
    """The jobs that the run was about to queue. It is unknown whether it has."""


def build_name() -> str:
    """Return the name for the record of a new run."""
    # A name without a date is encrypted again when the keys change.
    return f"{_PREFIX}{clock.now_ms()}-{secrets.token_hex(3)}{layout.RECORD_SUFFIX}"


def save(store: Store, name: str, record: ReplayRecord) -> None:
    """Store or replace a record."""
    store.upload(name, restores.encode_record(record))


def iter_records(store: Store, queue: Queue, since_ms: int) -> Iterator[ReplayRecord]:
    """Yield a queue's records, oldest first.

    Raises:
        ArchiveError: `archive.damaged` if a record from `since_ms` on cannot be read.
    """
    for name, _size in store.objects(_PREFIX):
        record = restores.read_record(store, name, ReplayRecord)
        if record is None and name >= f"{_PREFIX}{since_ms:013}":
            with suppress_codes("archive.damaged"):
                next(iter(store.read(name)), None)  # raises `archive.key` if that is the cause
            raise ArchiveError(
                "archive.damaged",
                f"{name} is damaged",
                why="it records which jobs were already run again",
                do="if those jobs can safely run once more, delete that object from the backup",
            )
        if record and record.queue == queue:
            yield record
