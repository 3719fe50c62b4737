"""Records that restores write to a backup. See docs/archive-format.md#restores.

These records are informational, so damaged ones are skipped.
"""

from collections.abc import Sequence
from contextlib import suppress
from functools import partial
from typing import Literal, TypeVar

from msgspec import Struct

from sturdis.access.local import clock
from sturdis.data.archive import layout
from sturdis.data.archive.records import segments
from sturdis.data.archive.records.losses import digest
from sturdis.data.archive.stores import listings
from sturdis.data.archive.stores import store as stores
from sturdis.data.archive.stores.store import ExistsError, Store
from sturdis.errors import suppress_codes
from sturdis.model import formats
from sturdis.model.auto_restore import AutoRestore
from sturdis.model.bullmq.queues import Queue

_R = TypeVar("_R")

_AUTO_RESTORE_PREFIX = f"{layout.RESTORES_PREFIX}auto-"

_TIMELINE_OBJECT = f"{layout.RESTORES_PREFIX}timeline{layout.RECORD_SUFFIX}"
_STUCK_JOBS_OBJECT = f"{layout.RESTORES_PREFIX}blocked{layout.RECORD_SUFFIX}"

MAX_AUTO_RESTORE_RECORDS = 20
"""Maximum number of automatic restore records to keep."""


class StuckItem(Struct, frozen=True):
    """A parent job or a scheduler that can never run."""

    kind: Literal["parent", "scheduler"]
    queue: Queue
    id: str


class _StuckItemsRecord(Struct, frozen=True):
    """The parent jobs and schedulers left stuck by the last restore of each queue."""

    format: int = formats.FIRST_VERSION
    stuck: tuple[StuckItem, ...] = ()


class ServerContact(Struct, frozen=True, kw_only=True):
    """The state of a server process at the time of its last response."""

    run_id: str = ""
    answered_ms: int = 0
    current_ms: int = 0
    """When the backup was last known to be current."""
    unobserved_ms: int = 0
    """How long the server may have been running unobserved since `current_ms`."""
    replication_id: str = ""
    offset: int = 0
    keys: int = 0


class Outage(Struct, frozen=True, kw_only=True):
    """The period between one server process's last response and its successor's first."""

    last_contact: ServerContact = ServerContact()
    run_id: str = ""
    answered_ms: int


class Timeline(Struct, frozen=True, kw_only=True):
    """Saved `--auto-restore` observations, so that decisions survive a process restart."""

    format: int = formats.FIRST_VERSION
    polled_ms: int = 0
    contact: ServerContact = ServerContact()
    outages: tuple[Outage, ...] = ()
    """The most recent outages, oldest first."""

    @property
    def is_current(self) -> bool:
        """Whether the server responded and the backup was up to date at the last poll."""
        return self.contact.current_ms == self.polled_ms


def load_timeline(store: Store) -> Timeline | None:
    """Return the stored timeline, or None if there is none.

    Raises the same errors as `list_auto_restores`.
    """
    return (
        read_record(store, _TIMELINE_OBJECT, Timeline)
        if stores.exists(store, _TIMELINE_OBJECT)
        else None
    )


def save_timeline(store: Store, timeline: Timeline) -> None:
    """Replace the stored timeline."""
    store.upload(_TIMELINE_OBJECT, encode_record(timeline))


def list_auto_restores(store: Store) -> list[AutoRestore]:
    """Return the automatic restore record for each restart, oldest first.

    Raises:
        ArchiveError: `archive.store`.
        FormatError: `format.newer`.
    """
    records = (
        listings.read_once(
            store, (name, size), partial(read_record, store, name, AutoRestore), _is_settled
        )
        for name, size in listings.list_prefix(store, _AUTO_RESTORE_PREFIX)
    )
    by_run: dict[str, AutoRestore] = {}
    # One backup process may have skipped what another one restored.
    for record in sorted(filter(None, records), key=lambda record: record.state != "skipped"):
        by_run[record.run_id] = record
    return sorted(by_run.values(), key=lambda record: record.time_ms)


def _is_settled(record: AutoRestore | None) -> bool:
    # A recent record can still be overwritten, possibly by one of the same size.
    return record is not None and record.state != "started" and not record.is_recent(clock.now_ms())


def claim(store: Store, record: AutoRestore) -> bool:
    """Create the record, returning False if another process already created it."""
    try:
        store.create(_build_object_name(record), b"".join(encode_record(record)))
    except ExistsError:
        return False
    return True


def update(store: Store, record: AutoRestore) -> None:
    """Overwrite a record, and delete the oldest records if permitted."""
    store.upload(_build_object_name(record), encode_record(record))
    with suppress_codes("archive.store"):
        for old in list_auto_restores(store)[:-MAX_AUTO_RESTORE_RECORDS]:
            store.remove(_build_object_name(old))


def load_stuck(store: Store) -> Sequence[StuckItem]:
    """Return the items left stuck by restores. Some may have been fixed since."""
    record = (
        read_record(store, _STUCK_JOBS_OBJECT, _StuckItemsRecord)
        if stores.exists(store, _STUCK_JOBS_OBJECT)
        else None
    )
    return record.stuck if record else ()


def record_stuck(store: Store, found: Sequence[StuckItem]) -> None:
    """Replace the stored list of stuck parent jobs and schedulers."""
    store.upload(_STUCK_JOBS_OBJECT, encode_record(_StuckItemsRecord(stuck=tuple(found))))


def _build_object_name(record: AutoRestore) -> str:
    # A process that skips a restart must not block another process that has more information. Jobs
    # are only withheld by a restore that has already started, so in that case overwrite its record.
    suffix = "-skipped" if record.state == "skipped" and not record.may_have_run else ""
    return f"{_AUTO_RESTORE_PREFIX}{digest(record.run_id)}{suffix}{layout.RECORD_SUFFIX}"


def encode_record(record: Struct) -> segments.SnapshotUpload:
    """Encode a record for an upload."""
    return segments.SnapshotUpload((formats.encode(record),))


def read_record(store: Store, name: str, kind: type[_R]) -> _R | None:
    """Return a record, or None if it is missing or unreadable."""
    with suppress(ValueError), suppress_codes("archive.damaged", "archive.key"):
        content = b"".join(segments.decompress(name, store.read(name)))
        formats.require_readable(name, content)
        return formats.decode(content, kind)
    return None
