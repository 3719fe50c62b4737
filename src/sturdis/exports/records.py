"""The objects in a store of exports, and the record that completes each; docs/archive-format.md."""

import re
from collections.abc import Iterable, Mapping
from datetime import UTC, datetime

from msgspec import Struct

from sturdis import formats
from sturdis.archive import layout
from sturdis.bullmq.queues import Queue

VERSION = formats.FIRST

FOLDER = "exports/"

DATA, RECORD, ACCEPTED = ".jsonl.zst", ".json", ".accepted"
"""Name endings: an export file, its record, and the note that a loss after it was intended."""

_NAME = re.compile(rf"{FOLDER}(\d{{8}}T\d{{6}}\.\d{{3}})Z(\.jsonl\.zst|\.json|\.accepted)")


class Progress(Struct, frozen=True):
    """The counters of a queue, which only go back if it is deleted."""

    last_id: int = 0
    first_event: str = ""
    """Empty: it has no events."""
    last_event: str = ""
    events_added: int | None = None
    """Entries that its events stream ever had; None: the server does not say."""
    is_untrimmed: bool = False
    """Whether the stream is known to have all of them."""


class QueueState(Struct, frozen=True):
    """A queue in an export, or on the live server."""

    prefix: str
    queue: str
    db: int
    master: str
    """HOST:PORT in a Redis Cluster, else empty."""
    counts: Mapping[str, int]
    progress: Progress
    """After it was read."""
    before: Progress
    """Before it was read: whatever happened to its jobs later follows this last event."""

    @property
    def name(self) -> Queue:
        """Its name, as the lines of an export file are read."""
        return Queue(self.prefix, self.queue, self.db or None)

    @property
    def jobs(self) -> int:
        """Its jobs in all states."""
        return sum(self.counts.values())


class Loss(Struct, frozen=True):
    """Queues with jobs that were deleted after an export."""

    export_ms: int
    """The last export that has them."""
    queues: tuple[Queue, ...]
    jobs: int
    is_major: bool
    """Whether they held most jobs of the server, or of one master: it came back empty."""
    is_made_up: bool = False
    """Whether they have held a similar number of jobs since."""


class Record(Struct, frozen=True, kw_only=True):
    """Describes an export. It is written last, and only for a complete one."""

    format: int = VERSION
    time_ms: int
    """When it began; jobs that were added later may be missing."""
    took_ms: int
    every_ms: int
    """The interval that was asked for."""
    sources: tuple[str, ...]
    """The names of the server, without a login: of a Redis Cluster, all masters."""
    masters: int
    size: int
    """Of the file, uncompressed."""
    sha256: str
    queues: tuple[QueueState, ...]
    losses: tuple[Loss, ...] = ()
    """All that were noticed up to this export, the oldest first."""

    @property
    def jobs(self) -> int:
        """The jobs of all queues."""
        return sum(one.jobs for one in self.queues)

    @property
    def next_ms(self) -> int:
        """When the next export begins. The server rests for at least as long as it was read."""
        return self.time_ms + max(self.every_ms, 2 * self.took_ms)

    @property
    def window_ms(self) -> int:
        """The longest time for which a new job is in no stored export."""
        return self.next_ms - self.time_ms + self.took_ms


class Listing(Struct, frozen=True):
    """The objects of a store of exports."""

    sizes: Mapping[str, int]
    times: tuple[int, ...]
    """Of the exports that have a record, the oldest first."""

    @classmethod
    def of(cls, objects: Iterable[tuple[str, int]]) -> "Listing":
        """Return the listing of names and sizes."""
        sizes = dict(objects)
        times = (time_of(name) for name in sizes if name.endswith(RECORD))
        return cls(sizes, tuple(sorted(one for one in times if one is not None)))

    def has(self, time_ms: int, ending: str) -> bool:
        """Return whether an object of an export is there."""
        return object_name(time_ms, ending) in self.sizes


def object_name(time_ms: int, ending: str) -> str:
    """Return the name of an object of an export; names sort by time."""
    return f"{FOLDER}{layout.compact(time_ms)}{ending}"


def time_of(name: str) -> int | None:
    """Return the time of the export that an object belongs to; None: it belongs to none."""
    if not (match := _NAME.fullmatch(name)):
        return None
    try:
        moment = datetime.strptime(match[1], "%Y%m%dT%H%M%S.%f").replace(tzinfo=UTC)
    except ValueError:
        return None
    return round(moment.timestamp() * 1000)


def event_order(event: str) -> tuple[int, ...]:
    """Return the sort key of a stream id; an empty one comes first."""
    return tuple(map(int, filter(None, event.split("-"))))
