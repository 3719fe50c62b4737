"""Records that restores write to a backup. See docs/archive-format.md#restores.

These records are informational, so damaged ones are skipped.
"""

from collections.abc import Sequence
from contextlib import suppress
from typing import Literal, TypeVar

from msgspec import Struct

from sturdis.data.archive import layout, segments
from sturdis.data.archive.losses import digest
from sturdis.data.archive.stores import store as stores
from sturdis.data.archive.stores.store import ExistsError, Store
from sturdis.errors import suppress_codes
from sturdis.model import formats
from sturdis.model.auto_restore import AutoRestore
from sturdis.model.bullmq.queues import Queue

_R = TypeVar("_R")

_AUTOMATIC = f"{layout.RESTORES}auto-"

_TIMELINE = f"{layout.RESTORES}timeline{layout.RECORD}"
_BLOCKED = f"{layout.RESTORES}blocked{layout.RECORD}"

KEPT = 20
"""How many records of automatic restores are kept."""


class Stuck(Struct, frozen=True):
    """A parent job or a scheduler that can never run."""

    kind: Literal["parent", "scheduler"]
    queue: Queue
    id: str


class _Blocked(Struct, frozen=True):
    """The parent jobs and schedulers left stuck by the last restore of each queue."""

    format: int = formats.FIRST
    stuck: tuple[Stuck, ...] = ()


class Contact(Struct, frozen=True, kw_only=True):
    """The state of a server process at the time of its last response."""

    run_id: str = ""
    answered_ms: int = 0
    current_ms: int = 0
    """When the backup was last known to be current."""
    unobserved_ms: int = 0
    """How long the server may have worked since `current_ms`."""
    replication_id: str = ""
    offset: int = 0
    keys: int = 0


class Outage(Struct, frozen=True, kw_only=True):
    """The period between one server process's last response and its successor's first."""

    last_contact: Contact = Contact()
    run_id: str = ""
    answered_ms: int


class Timeline(Struct, frozen=True, kw_only=True):
    """What `--auto-restore` has observed, so that the next backup process decides the same way."""

    format: int = formats.FIRST
    polled_ms: int = 0
    contact: Contact = Contact()
    outages: tuple[Outage, ...] = ()
    """The most recent outages, oldest first."""

    @property
    def is_current(self) -> bool:
        """Whether the server answered the last poll, and the backup was current then."""
        return self.contact.current_ms == self.polled_ms


def load_timeline(store: Store) -> Timeline | None:
    """Return the stored timeline; None if there is none. Errors as for `automatic`."""
    return _read(store, _TIMELINE, Timeline) if stores.exists(store, _TIMELINE) else None


def save_timeline(store: Store, timeline: Timeline) -> None:
    """Replace the stored timeline."""
    store.upload(_TIMELINE, _content(timeline))


def automatic(store: Store) -> list[AutoRestore]:
    """Return the record of each restart, the oldest first.

    Raises:
        ArchiveError: `archive.store`.
        FormatError: `format.newer`.
    """
    records = (_read(store, name, AutoRestore) for name, _size in store.objects(_AUTOMATIC))
    by_run: dict[str, AutoRestore] = {}
    # One backup process may have skipped what another one restored.
    for record in sorted(filter(None, records), key=lambda record: record.state != "skipped"):
        by_run[record.run_id] = record
    return sorted(by_run.values(), key=lambda record: record.time_ms)


def claim(store: Store, record: AutoRestore) -> bool:
    """Store a record unless another process has, and return whether it was stored."""
    try:
        store.create(_name(record), b"".join(_content(record)))
    except ExistsError:
        return False
    return True


def update(store: Store, record: AutoRestore) -> None:
    """Replace a record, and delete the oldest ones if the credentials allow that."""
    store.upload(_name(record), _content(record))
    with suppress_codes("archive.store"):
        for old in automatic(store)[:-KEPT]:
            store.remove(_name(old))


def stuck(store: Store) -> Sequence[Stuck]:
    """Return the items left stuck by restores. Some may have been fixed since."""
    record = _read(store, _BLOCKED, _Blocked) if stores.exists(store, _BLOCKED) else None
    return record.stuck if record else ()


def record_stuck(store: Store, found: Sequence[Stuck]) -> None:
    """Replace the stored list of stuck parent jobs and schedulers."""
    store.upload(_BLOCKED, _content(_Blocked(stuck=tuple(found))))


def _name(record: AutoRestore) -> str:
    # A process that skips a restart must not keep a better informed one from acting.
    # Jobs are only withheld by a restore that has started, whose record this one replaces.
    suffix = "-skipped" if record.state == "skipped" and not record.may_have_run else ""
    return f"{_AUTOMATIC}{digest(record.run_id)}{suffix}{layout.RECORD}"


def _content(record: Struct) -> segments.SnapshotUpload:
    return segments.SnapshotUpload((formats.encode(record),))


def _read(store: Store, name: str, kind: type[_R]) -> _R | None:
    with suppress(ValueError), suppress_codes("archive.damaged", "archive.key"):
        content = b"".join(segments.decompress(name, store.read(name)))
        formats.require_readable(name, content)
        return formats.decode(content, kind)
    return None
