"""Object names and JSON records for export-mode backups. See docs/archive-format.md.

A record describes an export file, or a file of the jobs removed by one bulk deletion. The change
log holds job changes between two exports. The user can acknowledge ("accept") an intentional loss.
"""

import re
from collections.abc import Iterable, Mapping
from datetime import datetime
from functools import lru_cache
from itertools import pairwise
from typing import Literal

from msgspec import Struct

from sturdis.data.archive import layout
from sturdis.data.archive.exports.settled import SettledJobs
from sturdis.data.archive.pairing import ServerIdentity
from sturdis.data.archive.records import losses
from sturdis.data.archive.records.losses import RestartDataState
from sturdis.model import formats
from sturdis.model.bullmq import events
from sturdis.model.bullmq.expectations import Expectations
from sturdis.model.bullmq.queues import Queue
from sturdis.model.closed_losses import describe_time
from sturdis.text import units

VERSION = formats.FIRST_VERSION

DELTA_FORMAT = 3
"""The format of a delta's record, and of the marker of a backup with deltas.

Records skip format 2, which an encrypted backup's marker uses."""

EXPORTS_PREFIX = "exports/"

# Name suffixes: an export file, its record, and the marker of an accepted loss.
DATA_SUFFIX = ".jsonl.zst"
RECORD_SUFFIX = ".json"
ACCEPTED_SUFFIX = ".accepted"

DELETION_SUFFIX = ".gone"
"""Inserted before `DATA_SUFFIX` and `RECORD_SUFFIX` in the object names of a bulk deletion."""

MAX_DELETIONS_PER_EXPORT = 10
"""The maximum number of bulk deletions per export. Each reserves 1 ms for its name."""

DAMAGED_SUFFIX = ".damaged"
"""Name suffix of the empty object that marks an export as damaged."""

TrackingState = Literal["", "accepted", "confirmed"]
"""Whether the server names the keys that change. `accepted` means that it has named none so far."""

_OBJECT_NAME_PATTERN = re.compile(
    rf"{EXPORTS_PREFIX}(\d{{8}}T\d{{6}}\.\d{{3}})Z"
    r"((\.gone)?(\.jsonl\.zst|\.json)|\.damaged|\.accepted(-\w+)?|\.delta-[\dT.]{19}Z\.zst)"
)
_DELTA_NAME_PATTERN = re.compile(rf"{EXPORTS_PREFIX}([\dT.]{{19}})Z\.delta-([\dT.]{{19}})Z\.zst")


class ExportsMarker(Struct, frozen=True):
    """The fields of the marker, apart from its key periods."""

    format: int = VERSION
    deltas: bool = False


class QueueCounters(Struct, frozen=True):
    """A queue's id counter and event stream bounds. They decrease only if data is lost."""

    last_id: int = 0
    first_event: str = ""
    """The oldest event ID, or an empty string if the stream is empty."""
    last_event: str = ""
    """The latest event ID, even if that event has been trimmed."""
    events_added: int | None = None
    """The stream's `entries-added` counter, or None if the server does not report it."""
    is_untrimmed: bool = False
    """Whether the stream is known never to have been trimmed."""
    marks: int | None = None
    """The number of fields in the queue's `sturdis:removed`, or None in older records."""
    restored_ms: int = 0
    """The time of the last batch that a restore has recorded there."""

    def has_marks_of(self, earlier: "QueueCounters") -> bool:
        """Return whether no restore or repair has written to the queue since an earlier reading."""
        return (self.marks, self.restored_ms) == (earlier.marks, earlier.restored_ms)

    @property
    def created_ms(self) -> int:
        """The time of the queue's first job, or 0 if its events have been trimmed."""
        return events.event_sort_key(self.first_event)[0] if self.is_untrimmed else 0


class ExportQueueState(Struct, frozen=True, omit_defaults=True):
    """A queue's state, either in an export or on the live server."""

    prefix: str
    queue: str
    db: int
    master: str
    """The master's HOST:PORT in a Redis Cluster, otherwise an empty string."""
    counts: Mapping[str, int]
    progress: QueueCounters
    """The counters after the queue's jobs were read."""
    before: QueueCounters
    """The counters before the jobs were read. The change log resumes from their last event."""
    overwritten: tuple[str, ...] = ()
    """IDs of jobs that new jobs overwrote after they were read. They are recorded as deleted."""

    @property
    def name(self) -> Queue:
        """The queue as identified in export files, which use None for database 0."""
        return Queue(self.prefix, self.queue, self.db or None)

    @property
    def jobs(self) -> int:
        """The total number of jobs across all states."""
        return sum(self.counts.values())


class RecordedLoss(Struct, frozen=True):
    """A record of jobs that have gone missing from the server."""

    export_ms: int
    """The timestamp in the deletion's object names, which identifies this loss.

    Earlier Sturdis versions stored no deletion records, and used the time of the export before the
    loss."""
    queues: tuple[Queue, ...]
    jobs: int
    is_major: bool
    """Whether the jobs were definitely lost, as opposed to possibly removed on purpose."""
    is_made_up: bool = False
    """Whether nothing is left to restore. Earlier versions based this on job counts."""
    counts: tuple[int, ...] = ()
    """The number of lost jobs for each entry in `queues`. Empty in older records."""
    back: tuple[Queue, ...] = ()
    """The queues whose jobs have been restored."""
    is_finished: bool = False
    """Whether the loss neither alerts nor blocks pruning.

    In early versions, this meant that all of the jobs had completed."""
    is_partly_accepted: bool = False
    """Whether other queues affected by the loss were acknowledged or trigger no alert."""
    kind: str = ""
    """The likely cause, such as `flush` or `drain`, or empty if unknown."""
    noticed_ms: int = 0
    """The time the loss was detected, or 0 if not recorded. It occurred after `export_ms`."""
    since_ms: int = 0
    """If the backup did not observe the loss, the earliest time at which it can have happened."""
    quiet: tuple[Queue, ...] = ()
    """Queues that trigger no alert, because their jobs had failed or were removed normally."""
    file: str = ""
    """The ID of the file containing the lost jobs, which a restore records on the server."""
    came_back: RestartDataState = ""
    reopened: tuple[Queue, ...] | None = None
    """The queues in `back` that 0.7.0 found to have orphans, or None if not checked.

    The next comparison takes such a queue out of `back`, and settles its other jobs."""
    settled: tuple[SettledJobs, ...] | None = None
    """For each queue that is partly restored, the jobs that are done. None if not checked."""

    unconfirmed: tuple[Queue, ...] = ()
    """The queues that 0.7.0 had yet to check again. The ledger checks all, and empties this."""
    in_doubt: tuple[Queue, ...] | None = None
    """The queues whose jobs may have been back and run, before a later flush or restart erased the
    traces. None if an older version has recorded the loss."""
    deduplicated: tuple[Queue, ...] = ()
    """The queues in which a lost job has a deduplication ID."""
    replaced: tuple[SettledJobs, ...] = ()
    """The jobs whose deduplication ID a newer job has used since. They are settled too."""
    may_be_replaced: tuple[Queue, ...] = ()
    """The `deduplicated` queues in which a job that was never read may have used such an ID."""

    @property
    def restored_queues(self) -> set[Queue]:
        """The queues in which nothing is known to be left to restore."""
        return set(self.back).difference(self.reopened or ())

    @property
    def record_suffix(self) -> str:
        """The name suffix of the record of the file that has the lost jobs."""
        return DELETION_SUFFIX + RECORD_SUFFIX if self.noticed_ms else RECORD_SUFFIX

    def __str__(self) -> str:
        names = units.format_list([queue.short_name for queue in self.queues], 5)
        verb = "has lost" if self.is_major else "may have lost"
        jobs = f"{self.jobs:,} job{'s' if self.jobs != 1 else ''}"
        if not self.noticed_ms:
            when = layout.format_time_ms(self.export_ms)
            return f"the server {verb} {names}, with {jobs} in the export of {when}"
        cause = (
            f", probably by {_DELETION_LABELS[self.kind]}" if self.kind in _DELETION_LABELS else ""
        )
        when = f"noticed at {layout.format_time_ms(self.noticed_ms)}"
        when = describe_time(self.since_ms, self.noticed_ms) if self.since_ms else when
        return f"the server {verb} {jobs} in {names}{cause}, {when}"


_DELETION_LABELS = {
    "flush": "a flush",
    "restart": "a restart",
    "obliterate": "an obliterate",
    "drain": "a drain",
    "rollback": "a rollback",
    "eviction": "eviction",
    "del": "a deleted key",
}


class DeletionDetails(Struct, frozen=True, kw_only=True):
    """Details of a deletion that removed jobs before they completed."""

    kind: str
    """A `causes.DeletionKind`, such as "flush" or "drain"."""
    base_ms: int
    """The time of the last export before the deletion."""
    noticed_ms: int
    unsaved: int = 0
    """The number of lost jobs whose data had not been read yet."""
    ran: tuple[int, ...] = ()
    """For each queue, the number of exported jobs that completed before the deletion."""
    flags_orphans: bool = False
    """Whether the file sets `JobLine.was_orphaned`, which 0.6.0 did not."""
    untracked_ms: int | None = None
    """Since when changes without an event are unknown, or 0 if none is. None before 0.8.0."""


class MissedEvents(Struct, frozen=True):
    """A period in which the journal missed a queue's events, or keys were evicted."""

    since_ms: int
    until_ms: int
    cause: str
    """A `follow.EventGapReason`, or one of "unsaved", "evicted", "set back" and "damaged"."""
    queue: Queue | None = None
    keys: int = 0

    def __str__(self) -> str:
        when = (
            f"between {layout.format_time_ms(self.since_ms)} and "
            f"{layout.format_time_ms(self.until_ms)}"
        )
        if self.cause == "damaged":
            return f"cannot check for jobs lost {when}, because the earlier exports are unreadable"
        if self.queue is None:
            keys = units.pluralize(self.keys, "key")
            return (
                f"the server evicted {keys} {when}. A job whose key was evicted runs without data"
            )
        if self.cause == "set back":
            event = f"the queue {self.queue.short_name} went back to an earlier state {when}"
            return f"{event}: the server runs its jobs again, even those that had finished since"
        why = {
            "trimmed": "events were trimmed before they were read",
            "unsubscribed": "no client was subscribed to its events",
            "unsaved": "new jobs were deleted before they were read",
        }.get(self.cause, "its events were deleted before they were read")
        gap = f"the change log has a gap in {self.queue.short_name} {when}: {why}"
        note = f"{gap}, so a restore may miss or repeat jobs from that time"
        if self.cause == "unsubscribed":
            return (
                f"{note}. It is unknown whether jobs that left the queue then ran or were deleted. "
                "`archive missing` lists them"
            )
        return note


class ServerCounters(Struct, frozen=True):
    """INFO counters across all masters. Counters that the server does not report are None."""

    run_ids: tuple[str, ...] = ()
    flushes: int | None = None
    evictions: int | None = None
    removals: int | None = None
    replication_ids: tuple[str, ...] = ()
    total_commands: int | None = None

    def removals_since(self, before: "ServerCounters") -> int | None:
        """Return the number of LREM and LSET calls since an earlier reading."""
        return self._compute_delta(before, before.removals, self.removals)

    def flushes_since(self, before: "ServerCounters") -> int | None:
        """Return the number of FLUSHALL and FLUSHDB calls since an earlier reading."""
        return self._compute_delta(before, before.flushes, self.flushes)

    def evictions_since(self, before: "ServerCounters") -> int | None:
        """Return the number of keys evicted since an earlier reading."""
        return self._compute_delta(before, before.evictions, self.evictions)

    def _compute_delta(
        self, before: "ServerCounters", old: int | None, new: int | None
    ) -> int | None:
        if old is None or new is None:
            return None
        return new if before.run_ids != self.run_ids or new < old else new - old

    def was_reset_since(self, before: "ServerCounters") -> bool:
        """Return whether CONFIG RESETSTAT is known to have run since an earlier reading."""
        if before.total_commands is None or self.total_commands is None:
            return False
        return before.run_ids == self.run_ids and self.total_commands < before.total_commands


class ExportRecord(Struct, frozen=True, kw_only=True):
    """Metadata for an export or a bulk deletion, written after its data file."""

    format: int = VERSION
    time_ms: int
    """When the export began. Jobs that were added later may be missing."""
    took_ms: int
    every_ms: int
    """The configured interval between exports."""
    sources: tuple[str, ...]
    """The server addresses without credentials, including every master in a Redis Cluster."""
    masters: int
    size: int
    """The file's uncompressed size in bytes."""
    sha256: str
    queues: tuple[ExportQueueState, ...]
    losses: tuple[RecordedLoss, ...] = ()
    """All losses noticed up to this export, oldest first."""
    run_ids: tuple[str, ...] = ()
    """The `run_id` of each master that reports one. It changes with each restart."""
    full_ms: int | None = None
    """The start time of the last full export, or None if this is a full export."""
    full_every_ms: int = 0
    """The interval between full exports, or 0 if all exports are full."""
    commands: int = 0
    """The approximate number of commands sent by the export, or 0 in older records."""
    flushes: int | None = None
    evictions: int | None = None
    removals: int | None = None
    total_commands: int | None = None
    """Server-wide totals (see `ServerCounters`), or None if not reported."""
    journal_ms: int = 0
    """The maximum delay before a new job is in the change log, or 0 if there is no log."""
    compared_since_ms: int | None = None
    """The time of the export since which deletions are recorded. None in older versions."""
    missed: tuple[MissedEvents, ...] = ()
    """The most recent journal gaps and evictions."""
    accident: DeletionDetails | None = None
    replication_ids: tuple[str, ...] = ()
    """The `master_replid` of each master that reports one. A promoted replica inherits it."""
    ancestors: tuple[int, ...] = ()
    """For a delta, the times of the whole export and the deltas that it builds on, in order."""
    covered_flushes: int = 0
    """How many of `flushes` a running backup process has recorded as a loss."""
    tracking: TrackingState = ""
    """Empty unless keys were tracked throughout, since the last full export began."""
    tracking_refusal: str = ""

    @property
    def chain(self) -> tuple[int, ...]:
        """The times of the ancestors and of this export."""
        return (*self.ancestors, self.time_ms)

    @property
    def data_names(self) -> list[str]:
        """The names of the objects that make up the file, in the order of `chain`."""
        suffix = DELETION_SUFFIX + DATA_SUFFIX if self.accident else DATA_SUFFIX
        deltas = (build_delta_name(child, parent) for parent, child in pairwise(self.chain))
        return [object_name(self.chain[0], suffix), *deltas]

    @property
    def server(self) -> ServerIdentity:
        """The exported server's identity, including any database specified in `sources`."""
        names = set(self.run_ids)
        db = None
        for source in self.sources:
            name, _, scope = source.partition(" (database ")
            names.add(name)
            db = int(scope.removesuffix(")")) if scope else None
        return ServerIdentity(frozenset(names), db)

    @property
    def queue_names(self) -> set[Queue]:
        """The exported queues, plus any queues with a recorded loss."""
        lost = {name for loss in self.losses for name in loss.queues}
        return lost | {state.name for state in self.queues}

    @property
    def counters(self) -> ServerCounters:
        """The server's INFO counters at this export."""
        return ServerCounters(
            self.run_ids,
            self.flushes,
            self.evictions,
            self.removals,
            replication_ids=self.replication_ids,
            total_commands=self.total_commands,
        )

    @property
    def is_journaled(self) -> bool:
        """Whether a change log is recorded after this export."""
        return self.journal_ms > 0

    @property
    def jobs(self) -> int:
        """The total number of jobs in all queues."""
        return sum(state.jobs for state in self.queues)

    @property
    def next_ms(self) -> int:
        """The start time of the next export, after a pause at least as long as this export."""
        return self.time_ms + max(self.every_ms, 2 * self.took_ms)

    @property
    def window_ms(self) -> int:
        """The maximum delay before a new job is included in a stored export."""
        return self.next_ms - self.time_ms + self.took_ms


class ExportListing(Struct, frozen=True):
    """The objects at an export-mode backup location."""

    sizes: Mapping[str, int]
    times: tuple[int, ...]
    """The times of the complete exports, oldest first."""
    expected: Expectations = Expectations()
    """The configured rules for queues that are drained intentionally."""

    @classmethod
    def from_objects(cls, objects: Iterable[tuple[str, int]]) -> "ExportListing":
        """Build a listing from (name, size) pairs."""
        sizes = dict(objects)
        times = (parse_object_time(name) for name in sizes if name.endswith(f"Z{RECORD_SUFFIX}"))
        return cls(sizes, tuple(sorted(time_ms for time_ms in times if time_ms is not None)))

    @property
    def deletion_times(self) -> list[int]:
        """The timestamps of the recorded bulk deletions, oldest first."""
        times = (
            parse_object_time(name)
            for name in self.sizes
            if name.endswith(DELETION_SUFFIX + RECORD_SUFFIX)
        )
        return sorted(time_ms for time_ms in times if time_ms is not None)

    def has_loss_record(self, loss: RecordedLoss) -> bool:
        """Return whether the metadata record for a loss exists in the backup."""
        return self.has_object(loss.export_ms, loss.record_suffix)

    def has_object(self, time_ms: int, ending: str) -> bool:
        """Return whether the store has the object with this time and name suffix."""
        return object_name(time_ms, ending) in self.sizes


@lru_cache(1024)  # the exports of a chain need the same names
def object_name(time_ms: int, ending: str) -> str:
    """Build an export object name that sorts chronologically."""
    return f"{EXPORTS_PREFIX}{layout.format_compact_time(time_ms)}{ending}"


def build_delta_name(time_ms: int, parent_ms: int) -> str:
    """Build a delta's name. It includes the parent, so a listing shows every dependency."""
    return object_name(time_ms, f".delta-{layout.format_compact_time(parent_ms)}.zst")


def parse_delta_name(name: str) -> tuple[int, int] | None:
    """Return the times of a delta and its parent, or None for other names."""
    if match := _DELTA_NAME_PATTERN.fullmatch(name):
        time_ms, parent_ms = map(parse_time, match.groups())
        if time_ms is not None and parent_ms is not None:
            return time_ms, parent_ms
    return None


def get_accepted_suffix(queue: Queue) -> str:
    """Return the suffix of the marker object that acknowledges a loss for one queue."""
    return f"{ACCEPTED_SUFFIX}-{losses.digest(queue.base, queue.db)}"


def parse_object_time(name: str) -> int | None:
    """Parse the timestamp from an export object name, or return None for other names."""
    match = _OBJECT_NAME_PATTERN.fullmatch(name)
    return parse_time(match[1]) if match else None


def parse_time(text: str) -> int | None:
    """Parse the time in an object name, without its `Z`. Return None if it is invalid."""
    try:
        moment = datetime.fromisoformat(f"{text}Z")
    except ValueError:
        return None
    return round(moment.timestamp() * 1000)


event_order = events.event_sort_key
