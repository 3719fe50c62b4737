"""Request and result types for queue restores.

Each lost job has an outcome that says whether it is restored, and if not, why.
"""

from collections import Counter, defaultdict
from collections.abc import Collection, Mapping, Sequence
from functools import cached_property
from typing import Literal

from msgspec import Struct, field

from sturdis.access.bullmq.rules import RestoreDecision, RestorePolicy
from sturdis.data.archive.exports.records import DeletionDetails
from sturdis.data.archive.layout import UndecryptableRange
from sturdis.data.archive.stream.loss.deletions import DeletionEvent
from sturdis.data.restore.plan import AtOffset, AtTime, ChainGap, RequestedPoint
from sturdis.model.address import Sentinels
from sturdis.model.bullmq.queues import FINISHED_STATES, Queue
from sturdis.model.closed_losses import JobOutcome

MAX_ITEMS_SHOWN = 8
"""Maximum number of events or IDs printed in a plan. JSON output includes all."""

OVERRIDABLE_OUTCOMES: tuple[RestoreDecision, ...] = (
    "interrupted",
    "removed",
    "restored_before",
    "reused",
    "vanished",
)
"""Job outcomes that the user can override, and for which job IDs are recorded."""

_ACCOUNTED: Mapping[RestoreDecision, JobOutcome] = {
    "lost": "restored",
    "unknown": "unsure",
    "interrupted": "interrupted",
    "reused": "skipped",
}

BlindSpot = Literal["wiped", "no_receipt"]
"""Why an earlier restore may have left no trace.

`wiped` means that the server may have been flushed or restarted since the loss. `no_receipt` means
that receipts cannot be written, or that one cannot be read."""


class RestoreScope(Struct, frozen=True, dict=True):
    """The queues to recover."""

    queues: Sequence[Queue] = ()
    """Queues to restore, or empty for all. A queue whose `db` is None matches any database."""
    db: int | None = None
    """The database to restore, or None for all databases."""

    @cached_property
    def _databases(self) -> Mapping[bytes, Collection[int | None]]:
        """The databases of the queues with each base, and for an empty base, those of all."""
        databases = defaultdict(set)
        for queue in self.queues:
            databases[queue.base_bytes].add(queue.db)
            databases[b""].add(queue.db)
        return databases

    def covers(self, db: int | None, base: bytes) -> bool:
        """Return whether a deletion is in scope. A `db` of None or an empty `base` means any."""
        if None not in (db, self.db) and db != self.db:
            return False
        selected = self._databases.get(base, ()) if self.queues else (None,)
        return bool(selected) and (db is None or None in selected or db in selected)


class QueueRestoreOptions(Struct, frozen=True):
    """User options for a queue restore."""

    policy: RestorePolicy = RestorePolicy()
    pause: bool | None = None
    """Whether to pause restored queues. If None, pause only those whose jobs may have run."""
    release: int = 0
    """BullMQ major version, or 0 to detect it from the live queue or the backup."""
    again: bool = False
    """Whether to include previously restored jobs when no event shows if they ran."""
    provisional_ms: int = 0
    """Jobs that were lost up to this time may be another deployment's."""


class QueueRestoreRequest(Struct, frozen=True):
    """The queues, restore point and options for a queue restore."""

    store: str
    queues: Sequence[Queue]
    """Queues returned by `LostJobSource.look_up`, or empty for all queues."""
    wanted: RequestedPoint
    """A time or position selects all later deletions. Other forms select a single deletion."""
    options: QueueRestoreOptions = QueueRestoreOptions()
    only: bool = False
    """Whether to restore only the first deletion after the given time or position."""
    loss_points: Sequence[str] = ()
    """If a listed loss is restored, its restore points, under which its account is stored."""
    is_by_id: bool = False
    """Whether the point belongs to a loss whose ID the user has passed."""
    server: str | None = None
    """The temporary server's binary, or None to use a compatible installed one."""
    is_current: bool = True
    """Whether a backup in replication mode has caught up with the live server."""
    sentinels: Sentinels | None = None
    """The live server's Sentinels, used to identify it after a failover."""
    eviction: range | None = None
    """If set, only restore evictions in this time range (Unix time in milliseconds)."""
    started_empty: bool = False
    """Whether the server is known to have restarted with no data."""
    target: str = ""
    """The server's name in the receipts of earlier restores, or empty to ignore them."""
    is_read_only: bool = False
    """Whether the backup location refuses receipts."""


class QueueRestoreOutcome(Struct):
    """The outcomes for a queue's lost jobs, and whether to pause the queue."""

    queue: Queue
    """The destination queue on the live server."""
    pause_as: int = 0
    """BullMQ major version that determines the pause format, or 0 to not pause the queue."""
    jobs: Counter[str] = field(default_factory=Counter)
    """The number of jobs for each `rules.RestoreDecision`."""
    has_repeats: bool = False
    """Whether any job is being restored for a second time."""
    examples: dict[str, list[str]] = field(default_factory=dict)
    """Job IDs for each outcome in `OVERRIDABLE_OUTCOMES`, and for jobs that may have run."""
    accounted: dict[str, JobOutcome] = field(default_factory=dict)
    """The outcome of each unfinished job that the loss's account lists."""
    removed_schedulers: list[str] = field(default_factory=list)
    was_deleted: bool = False
    """Whether the queue's events were deleted after the export."""
    has_all_events: bool = False
    """Whether the queue's event stream covers the whole period since the export."""
    major: int = 0
    """BullMQ major version recorded in the backup, or 0 if unknown."""
    deduplicated: int = 0
    """Number of restored jobs whose deduplication ID a job that was never read may have used."""
    has_lost_counter: bool = False
    """Whether the ID counter was evicted, so new jobs overwrite old ones until it is restored."""
    held_back: int = 0
    """Number of additional restored jobs that were deferred by `keepLastIfActive`."""
    files: set[str] = field(default_factory=set)
    """IDs of the export files containing the restored jobs."""
    unwritable: list[str] = field(default_factory=list)
    """IDs of lost Bull jobs that cannot be restored because they collide with BullMQ key names."""
    added_again: list[tuple[str, str, str]] = field(default_factory=list)
    """The ID, timestamp and file of each job whose outcome is `reused`."""
    has_lost_pause: bool = False
    """In replication mode, whether the restore brings back the queue's own pause."""
    lost_period: range = range(0)
    """When the unfinished jobs to restore were lost. In export mode, the export before that."""
    has_withheld_jobs: bool = False
    """Whether a job stays lost, because it was restored before and may have run."""
    unrecorded_files: set[tuple[str, str]] = field(default_factory=set)
    """The file ID and the kind of each proven deletion that the backup has not recorded yet."""
    publishes_event: bool = False
    """Whether the restore publishes an event, by which the ledger places it among the others."""
    has_obliterate_pause: bool = False
    """Whether the restore takes over a pause that may only have been part of an obliterate."""
    may_have_cancellations: bool = False
    """Whether the application may have removed or replaced some of the jobs."""
    is_n8n: bool = False
    """Whether a pause was planned for this queue, and its jobs are n8n's."""
    pause_reason: str = ""

    def needs_pause(self, options: QueueRestoreOptions) -> bool:
        """Return whether to add a pause that `queues resume --restored` will end."""
        if options.pause is not None:
            return options.pause
        is_doubtful = (
            self.jobs["unknown"] or self.may_be_foreign(options) or self.has_obliterate_pause
        )
        return bool(is_doubtful) and not self.has_lost_pause

    def may_be_foreign(self, options: QueueRestoreOptions) -> bool:
        """Return whether some of the unfinished jobs may be another deployment's."""
        return bool(self.lost_period) and self.lost_period.start <= options.provisional_ms

    def record_loss_time(self, time_ms: int) -> None:
        """Extend `lost_period` to include a time."""
        period = self.lost_period or range(time_ms, time_ms + 1)
        self.lost_period = range(min(period.start, time_ms), max(period.stop, time_ms + 1))

    def record_held_job(self, job: str, *, may_have_run: bool) -> None:
        """Record that a job which `keepLastIfActive` held back is restored."""
        self.held_back += 1
        if may_have_run:
            self.record_job(job, "unknown")

    def account_for(self, job: str, fate: RestoreDecision, state: str) -> None:
        """Enter a lost job in the account, if it is unfinished and this restore settles it."""
        if fate in _ACCOUNTED and state not in FINISHED_STATES:
            self.accounted[job] = _ACCOUNTED[fate]

    def record_job(self, job: str, fate: RestoreDecision, *, was_restored: bool = False) -> None:
        """Record the outcome for a job. For `was_restored`, see `MissingJobFacts`."""
        self.jobs[fate] += 1
        self.has_withheld_jobs |= was_restored and fate == "restored_before"
        if fate in OVERRIDABLE_OUTCOMES or fate == "unknown":
            self.examples.setdefault(fate, []).append(job)


class UnrestoredDeletion(Struct, frozen=True):
    """A bulk deletion that is not included in this restore."""

    time_ms: int
    what: str
    point: str
    """The `--to` value that would restore these jobs."""

    @classmethod
    def from_event(cls, event: DeletionEvent) -> "UnrestoredDeletion":
        """Create an instance from a deletion event in the replication stream."""
        return cls(event.time_ms, str(event), event.position)


class RestoreDoubts(Struct):
    """Why an earlier restore may have let some of the lost jobs run."""

    queues: set[Queue] = field(default_factory=set)
    other_targets: set[str] = field(default_factory=set)
    """The other addresses to which some of the jobs were restored."""
    blind_spots: set[BlindSpot] = field(default_factory=set)


class SearchResult(Struct, frozen=True, kw_only=True):
    """Summary of a lost job search and the export file it produced."""

    outcomes: Sequence[QueueRestoreOutcome] = ()
    others: Sequence[UnrestoredDeletion] = ()
    since_ms: int | None = None
    """The time specified by the user."""
    start_ms: int
    end_ms: int
    """The end of the period that the backup covers."""
    events: Sequence[DeletionEvent] = ()
    """In replication mode, the bulk deletions being restored and any single-job removals."""
    gaps: Sequence[ChainGap] = ()
    """In replication mode, the gaps in the backup after the restore point."""
    exports: Sequence[int] = ()
    """In export mode, the times of the exports that contain the jobs, newest first."""
    accidents: Sequence[DeletionDetails] = ()
    """In export mode, the bulk deletions being restored."""
    exported_queues: Collection[Queue] = ()
    """In export mode, the queues that were read, with their original databases."""
    is_journaled: bool = False
    unopened: UndecryptableRange | None = None
    """The part of the backup that was not searched because its encryption key is missing."""
    doubts: RestoreDoubts = field(default_factory=RestoreDoubts)

    @property
    def deletion_times(self) -> list[int]:
        """When each deletion that is being restored happened, or was noticed."""
        noticed_times = [deletion.noticed_ms for deletion in self.accidents]
        return [*noticed_times, *(event.time_ms for event in self.events)]


def get_unsearched_range(
    rest: UndecryptableRange | None, wanted: RequestedPoint
) -> UndecryptableRange | None:
    """Return the backup's undecryptable range, or None if the restore does not need it."""
    is_later = rest and isinstance(wanted, AtTime) and wanted.time_ms >= rest.until_ms
    return None if is_later or isinstance(wanted, AtOffset) else rest
