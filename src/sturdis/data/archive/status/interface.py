"""The interface and result types shared by all backup modes.

Each mode detects losses differently. A result's `values` holds its public JSON fields, which vary
by mode.
"""

from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager
from typing import Literal, Protocol

from msgspec import Struct

from sturdis.access.connect.connected_server import ConnectedServer
from sturdis.data.archive.advice import BackupCommandBuilder
from sturdis.data.archive.faults import BackupFault
from sturdis.data.archive.layout import RestoreTestResult
from sturdis.data.archive.outdated.summaries import RestartSummary
from sturdis.data.archive.records.losses import RestartDataState, exclude_auto_restored, short_id
from sturdis.data.archive.records.restores import StuckItem
from sturdis.data.archive.status.overview import BackupOverview, RepeatedJobs
from sturdis.data.archive.stores.store import Store
from sturdis.data.archive.stream.inventory import ArchivedChain
from sturdis.data.archive.stream.loss.deletions import DeletionEvent
from sturdis.data.archive.stream.prune import ExpiredObjects
from sturdis.model.auto_restore import AutoRestore
from sturdis.model.bullmq.expectations import DRAIN_OPERATIONS
from sturdis.model.bullmq.queues import Queue
from sturdis.model.closed_losses import (
    ClosedLoss,
    FlushCoverage,
    describe_restore_pause,
    describe_time,
)
from sturdis.model.commands import shell_command

BackupKind = Literal["stream", "exports"]

JsonFields = Mapping[str, object]

StatusPurpose = Literal["check", "routine", "restore"]
"""Why the status was requested. A `routine` check leaves loss detection to the backup process."""

MAX_DRAIN_HINTS = 3

MAX_CLOSED_LOSS_NOTES = 5

KEPT_FOR_LOSS_MESSAGE = "older data is kept, because"

QUIET_LOSS_MESSAGE = "the jobs had failed, may have run, or were deleted on purpose"


class OpenLoss(Struct, frozen=True, kw_only=True):
    """Backed-up jobs that are missing from the server and not yet restored or acknowledged."""

    time_ms: int
    point: str
    """The `--to` value that restores the lost jobs when combined with `--only`."""
    kind: str
    """The likely cause, such as `flush` or `drain`, or an empty string if unknown."""
    queues: tuple[Queue, ...]
    jobs: int | None
    """The number of lost jobs, or None if they were not counted."""
    is_certain: bool
    """Whether the loss is confirmed.

    False if the jobs may have run or been deleted on purpose, in which case no check fails."""
    is_of_all_queues: bool
    """False if the restore must be limited to `queues` to exclude an acknowledged loss."""
    description: str
    advice: str
    """The commands that restore or acknowledge the loss."""
    is_quiet: bool = False
    """Whether the loss results from normal use and is only listed during a restore."""
    parts: "tuple[OpenLoss, ...]" = ()
    """The individual losses that make up a merged eviction, oldest first."""
    noticed_ms: int = 0
    """The time at which the jobs were first found missing after a restart."""
    came_back: RestartDataState = ""
    command: str = ""
    """The Redis command that caused the loss, if a flush was recorded."""
    is_recorded: bool = True
    """False if the loss was only found by a live comparison and cannot be acknowledged yet."""
    since_ms: int = 0
    """If the backup did not observe the loss, the earliest time at which it can have happened."""
    may_be_of_copy: bool = False
    """Whether a copy of the deployment had the backup then, so that the jobs may be its own."""

    @property
    def is_restored_by_default(self) -> bool:
        """Whether a restore may select this loss without the user naming it."""
        return self.is_certain and not self.may_be_of_copy

    @property
    def when(self) -> str:
        """The time of the loss as a phrase."""
        return describe_time(self.since_ms, max(self.time_ms, self.noticed_ms))

    @property
    def cause(self) -> str:
        """The cause to display in listings."""
        return self.command or self.kind or "unknown"

    @property
    def short_id(self) -> str:
        """The ID shown in listings and accepted by `--loss`."""
        return short_id(self.point)

    def has_id(self, typed: str) -> bool:
        """Return whether a `--loss` value selects this loss."""
        return any(typed in (part.short_id, part.id) for part in self.parts or (self,))

    @property
    def id(self) -> str:
        """An identifier that is unique within the backup while the loss is open."""
        return self.point

    @property
    def named_queues(self) -> tuple[Queue, ...]:
        """The queues to pass to the restore command, or empty for `--all-queues`."""
        return () if self.is_of_all_queues else self.queues


class BackupStatus(Struct, frozen=True, kw_only=True):
    """A backup's restorability, freshness and recoverable losses."""

    summary: Sequence[tuple[str, str]]
    """(label, value) pairs describing the backup's contents and lag."""
    proof: RestoreTestResult | None
    faults: Sequence[BackupFault]
    losses: Sequence[OpenLoss]
    """The open losses, oldest first."""
    notes: Sequence[str]
    advice: BackupCommandBuilder
    values: JsonFields
    suspected: OpenLoss | None = None
    """An unconfirmed loss, such as a restart that happened after the backup ended."""
    quiet: Sequence[OpenLoss] = ()
    """Restorable bulk deletions that trigger no alert, oldest first. Only set for a restore."""
    presumed: Sequence[OpenLoss] = ()
    """The jobs that disappeared unobserved, and have probably run. `archive missing` lists them."""
    stored_until_ms: int | None = None
    """The time up to which all jobs are backed up, or None if not measured."""
    auto_restores: Sequence[AutoRestore] = ()
    """The results of `--auto-restore` for recent restarts, oldest first."""
    stuck: Sequence[StuckItem] = ()
    """Parents and schedulers left stuck by restores or gaps. Empty if no server was checked."""
    stuck_problems: Sequence[tuple[str, str]] = ()
    """(problem, fix) pairs describing the entries in `stuck`."""
    outdated: Sequence[RestartSummary] = ()
    """What recent restarts from a snapshot have undone, other than adding jobs."""
    auto_restore: bool | None = None
    """Whether the backup process has `--auto-restore`, or None if unknown."""
    lag_bytes: int | None = None
    """The size of the writes that are not backed up. Only measured in replication mode."""
    last_write_ms: int | None = None
    """When the backup process last wrote to the backup. Only set in export mode."""
    closed_losses: Sequence[ClosedLoss] = ()
    """The latest losses that were restored or acknowledged."""
    paused_queues: Sequence[Queue] = ()
    """The queues that a restore has left paused. See `after_restores.add_paused_queues`."""
    flushes: FlushCoverage = FlushCoverage()
    comparison_error: str = ""
    """The entry in `notes` that says why losses after the backup's last write are unknown."""

    def build_overview(self, now_ms: int) -> BackupOverview:
        """Return the facts that the dashboard shows on its first screen."""
        return BackupOverview(
            lag_bytes=self.lag_bytes,
            write_age_ms=max(0, now_ms - self.last_write_ms) if self.last_write_ms else None,
            restore_test=self.proof,
            auto_restore=self.auto_restore,
            fault_codes=tuple(fault.code for fault in self.faults),
            closed_losses=tuple(self.closed_losses),
            repeats=tuple(
                RepeatedJobs(item.time_ms, item.repeated, item.list_command)
                for item in self.outdated
                if item.repeated
            ),
            list_commands={
                loss.point: self.advice.suggest_listing(short_id(loss.point))
                for loss in self.closed_losses
                if loss.needs_review
            },
        )

    @property
    def restore_pause(self) -> str:
        """Why the losses that were restored are not over yet, or an empty string."""
        return describe_restore_pause(self.closed_losses, self.paused_queues)

    @property
    def problems(self) -> list[str]:
        """All reasons for a failed check: faults, confirmed losses, stuck and outdated jobs."""
        losses = (f"{loss.description}: {loss.advice}" for loss in self.losses if loss.is_certain)
        stuck = (f"{problem}: {fix}" for problem, fix in self.stuck_problems)
        outdated = (
            f"{summary.description}: {summary.command}"
            for summary in self.outdated
            if summary.is_certain
        )
        return [*map(str, self.faults), *losses, *stuck, *outdated]

    def iter_closed_loss_notes(self, now_ms: int) -> Iterator[str]:
        """Yield how recent losses ended, unless the record of an automatic restore says so."""
        recent = [loss for loss in self.closed_losses if loss.is_recent(now_ms)]
        for loss in exclude_auto_restored(recent, self.auto_restores)[-MAX_CLOSED_LOSS_NOTES:]:
            listing = self.advice.suggest_listing(short_id(loss.point))
            yield loss.describe() + (f". To list them, run:\n  {listing}" * loss.needs_review)

    def iter_drain_hints(self) -> Iterator[str]:
        """Yield advice for the queues that were emptied repeatedly."""
        emptying = (loss for loss in self.losses if loss.kind in DRAIN_OPERATIONS)
        emptied = Counter(queue.base for loss in emptying for queue in loss.queues)
        for base, times in emptied.most_common(MAX_DRAIN_HINTS):
            if times > 1:
                option = shell_command("--expect", f"{base}:drained=on-purpose")
                yield (
                    f"{base} was emptied {times} times. If that is intended, start the backup "
                    f"process with {option}"
                )


class RestorePointInfo(Struct, frozen=True, kw_only=True):
    """A restorable export or replication stream range."""

    columns: Mapping[str, str]
    """The table cells for this restore point, keyed by column title."""
    values: JsonFields
    problems: Sequence[str] = ()
    damage: Sequence[str] = ()
    """Any corruption found during full verification."""
    is_damaged: bool = False
    advice: str = ""
    unknown: str = ""
    """The reason the restore point could not be read, leaving its integrity unknown."""


class RestorableRanges(Struct, frozen=True):
    """The available restore points and ranges, oldest first."""

    chains: Sequence[ArchivedChain] = ()
    """Contiguous ranges of the replication stream."""
    exports: Sequence[int] = ()
    """Export timestamps, as Unix time in milliseconds."""


class DeletionSearchResult(Struct, frozen=True):
    """Commands that deleted jobs in bulk, whether or not the jobs were restored."""

    events: Sequence[DeletionEvent] = ()
    is_complete: bool = True
    """False if the search ran out of time."""
    range_end: str = ""
    """The end position of the chain that was active when the search period began."""


class RestoreTestReport(Struct, frozen=True):
    """The result of a test restore."""

    differences: Sequence[str]
    """Differences between the restored and expected data. Empty if the test passed."""
    description: str
    """A summary of what was restored, or the headline for `differences`."""
    values: JsonFields


class AcknowledgedLosses(Struct, frozen=True):
    """The losses that were acknowledged as intentional."""

    lines: Sequence[str]
    """A description of each loss."""
    values: JsonFields


class PruneResult(Struct, frozen=True):
    """The objects that pruning removed, or would remove in a dry run."""

    expired: ExpiredObjects
    warnings: Sequence[str]
    """Reasons why more was kept than requested, each optionally followed by lines of advice."""


class Backup(Protocol):
    """The backup of a single server. Any method can raise `ArchiveError`."""

    @property
    def kind(self) -> BackupKind:
        """The backup mode."""

    @property
    def store(self) -> Store:
        """The store that contains the backup's objects."""

    def status(
        self,
        server: ConnectedServer | None = None,
        advice: BackupCommandBuilder | None = None,
        use: StatusPurpose = "check",
    ) -> BackupStatus:
        """Check the backup's status, comparing it with `server` if one is given.

        `advice` builds suggested commands.
        """

    def points(self, last: int = 0) -> tuple[int, Iterator[RestorePointInfo]]:
        """Return the number of skipped points and the `last` points (all if 0), oldest first."""

    def ranges(self) -> RestorableRanges:
        """Return the available restore points and ranges."""

    def last_stored_ms(self) -> int:
        """Return the time of the newest stored write or export, or 0 if there is none."""

    def find_restart_points(self, since_ms: int) -> list[str]:
        """Return the restore point before each restart since `since_ms`, even without a loss."""

    def verify(self, on_progress: Callable[[int, int], None]) -> Iterator[RestorePointInfo]:
        """Verify each restore point in full, calling `tell(done, total)` with progress."""

    def deletions(self, since_ms: int, seconds: float) -> DeletionSearchResult:
        """Search for bulk deletions since `since_ms`, with a time limit of `seconds`.

        Export mode never reports any.
        """

    def prune(
        self, days: float, confirm: Callable[[ExpiredObjects], None], *, dry_run: bool
    ) -> PruneResult:
        """Remove the objects not needed to restore the last `days` days.

        `confirm` is called first and can raise an exception to cancel.
        """

    def accept(self, queues: Sequence[str] = (), point: str | None = None) -> AcknowledgedLosses:
        """Acknowledge losses as intentional, optionally only in `queues` or at `point`."""

    def recording_damage(self) -> AbstractContextManager[None]:
        """Record any corruption found by a restore within the block, so that `status` fails."""
