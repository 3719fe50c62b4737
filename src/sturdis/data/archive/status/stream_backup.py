"""The `Backup` implementation for replication mode."""

import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager
from dataclasses import dataclass
from functools import partial
from itertools import pairwise, takewhile
from typing import ClassVar

import msgspec
from msgspec.structs import replace

from sturdis.access.bullmq import scripts
from sturdis.access.connect.connected_server import ConnectedServer
from sturdis.access.local import clock
from sturdis.access.redis import client
from sturdis.access.redis.client import RedisConnection, RefusedError
from sturdis.data.archive.advice import BackupCommandBuilder
from sturdis.data.archive.layout import Chain, StreamSegment, format_time_ms
from sturdis.data.archive.process import lease
from sturdis.data.archive.records import losses as lost_jobs
from sturdis.data.archive.records import segments
from sturdis.data.archive.records.losses import SINGLE_QUEUE_CAUSES, QuietLoss, StoppedScheduler
from sturdis.data.archive.records.restores import StuckItem
from sturdis.data.archive.status import blocked, evictions, routine
from sturdis.data.archive.status.after_restores import add_restore_history
from sturdis.data.archive.status.interface import (
    KEPT_FOR_LOSS_MESSAGE,
    QUIET_LOSS_MESSAGE,
    AcknowledgedLosses,
    BackupKind,
    BackupStatus,
    DeletionSearchResult,
    OpenLoss,
    PruneResult,
    RestorableRanges,
    RestorePointInfo,
    StatusPurpose,
)
from sturdis.data.archive.stores import listings
from sturdis.data.archive.stores.store import Store
from sturdis.data.archive.stream import damage, inventory, run
from sturdis.data.archive.stream.inventory import ArchivedChain, ChainVerification
from sturdis.data.archive.stream.loss import deletions, flushes, quiet, unrecorded
from sturdis.data.archive.stream.loss.chain_review import MAX_QUIET_LOSSES
from sturdis.data.archive.stream.loss.deletion_index import DeletionIndex
from sturdis.data.archive.stream.loss.loss_detection import DetectedLoss
from sturdis.data.archive.stream.prune import DAY_MS, ExpiredObjects, prune
from sturdis.data.archive.stream.status import (
    StreamStatus,
    belongs_to_server,
    check_status,
    suggest_cluster_backup,
)
from sturdis.model.closed_losses import FlushCoverage
from sturdis.model.facts import Unavailable
from sturdis.text import units

LOSS_KIND_BY_COMMAND = {
    "flushall": "flush",
    "flushdb": "flush",
    "del": evictions.STREAM_EVICTION_KIND,
}
"""Maps commands to loss kinds where the two names differ."""

_FLUSH_COMMANDS = {"flushall": "FLUSHALL", "flushdb": "FLUSHDB"}

NOT_COMPARED_MESSAGE = (
    "it is unknown whether the server has lost jobs since the backup's last write"
)

# Lookback window and time limit for a restore's search for non-alerting deletions.
QUIET_LOSS_LOOKBACK_MS = 7 * DAY_MS
SEARCH_SECONDS = 10.0


@dataclass(frozen=True)
class StreamBackup:
    """See `Backup`."""

    store: Store
    address: str
    """The backup location as given by the user."""
    kind: ClassVar[BackupKind] = "stream"

    def status(
        self,
        server: ConnectedServer | None = None,
        advice: BackupCommandBuilder | None = None,
        use: StatusPurpose = "check",
    ) -> BackupStatus:
        """See `Backup.status`."""
        check = partial(self._check, server, advice, use)
        return routine.run_check(self.store, check, use, has_server=server is not None)

    def _check(
        self,
        server: ConnectedServer | None,
        advice: BackupCommandBuilder | None,
        use: StatusPurpose,
    ) -> BackupStatus:
        suspected = None
        deleted = list[QuietLoss]()
        stuck = list[StuckItem]()
        notes = list[str]()
        compared_ms = clock.now_ms()
        unrecorded_losses: list[OpenLoss] = []
        comparison_error = ""
        flush_coverage = FlushCoverage()
        if server is None:
            status = check_status(self.store, None, advice=advice)
            advice = status.advice or BackupCommandBuilder(str(self.store))
        else:
            server.require_one_server("archive status", suggest_cluster_backup())
            advice = advice or BackupCommandBuilder.from_server(str(self.store), server)
            with RedisConnection(server.address) as conn:
                status = check_status(self.store, conn, advice=advice)
                flush_coverage = self._measure_flush_coverage(status, conn, use)
                if status.chain and status.chain.server and status.behind is None:
                    suspected = _detect_unrecorded_restart(status.chain, conn)
                    is_unattended = any(fault.code == "no_archiver" for fault in status.faults)
                    try:
                        if is_unattended and suspected is None and use != "routine":
                            unrecorded_losses += self._compare_jobs(status.chain, conn, advice)
                        elif suspected and use == "restore":
                            suspected = replace(suspected, jobs=self._count_missing_jobs(conn))
                    except unrecorded.ComparisonError as error:
                        comparison_error = f"{NOT_COMPARED_MESSAGE}: {error}"
                try:
                    stuck += blocked.find_still_stopped(conn, _list_stopped_schedulers(status))
                except RefusedError as error:
                    notes.append(f"it is unknown whether a scheduler has stopped in a gap: {error}")
                if use == "restore":
                    deleted = self._find_quiet_losses(status, server, conn)
        values = {"chain": status.chain, "behind": status.behind, "losses": status.losses}
        recorded_losses = evictions.merge_evictions(as_loss(loss, advice) for loss in status.losses)
        result = BackupStatus(
            summary=[*_iter_summary_rows(status)],
            proof=status.proof,
            auto_restore=status.auto_restore,
            lag_bytes=status.behind,
            faults=status.faults,
            losses=[*recorded_losses, *unrecorded_losses],
            notes=(*status.notes, *notes, *filter(None, [comparison_error])),
            advice=advice,
            values=msgspec.to_builtins(values),
            suspected=suspected,
            quiet=[_convert_quiet_loss(loss) for loss in deleted],
            stored_until_ms=compared_ms if status.behind == 0 else None,
            closed_losses=[
                replace(loss, kind=LOSS_KIND_BY_COMMAND.get(loss.kind, loss.kind))
                for loss in status.closed_losses
            ],
            stuck=stuck,
            flushes=flush_coverage,
            comparison_error=comparison_error,
        )
        return add_restore_history(result, self.store, server, use)

    def _measure_flush_coverage(
        self, status: StreamStatus, conn: RedisConnection, use: StatusPurpose
    ) -> FlushCoverage:
        if status.chain is None or status.faults:
            return FlushCoverage()
        started_ms = Chain(status.chain.name, (), ()).started_ms
        covered = sum(
            loss.kind in _FLUSH_COMMANDS and loss.time_ms > started_ms
            for loss in status.closed_losses
        )
        # No closed loss exists if a flush deleted no unfinished job, or if 0.6.0 recorded it.
        if use == "check" and not status.losses and _count_flush_calls(conn) > covered:
            covered = max(covered, flushes.count_flushes(self.store, status.chain))
        times = (loss.time_ms for loss in status.of_failed_jobs if loss.cause in _FLUSH_COMMANDS)
        return FlushCoverage(
            covered=covered, quiet_ms=max(times, default=0), is_current=use != "routine"
        )

    def _count_missing_jobs(self, conn: RedisConnection) -> int | None:
        """Return how many backed-up jobs the server is known to lack, or None if there are none."""
        chain = segments.load_chains(self.store)[-1]
        missing = unrecorded.find_lost_queues(self.store, chain, conn)
        return sum(lost.jobs for _cause, lost in missing) or None

    def _compare_jobs(
        self, chain: ArchivedChain, conn: RedisConnection, advice: BackupCommandBuilder
    ) -> Iterator[OpenLoss]:
        """Yield a loss if any jobs were deleted after the backup's last write."""
        deleted = unrecorded.find_lost_queues(
            self.store, segments.load_chains(self.store)[-1], conn
        )
        was_flushed = bool(deleted and _count_flush_calls(conn))
        rules = lease.read_queue_rules(self.store)
        kinds = {}
        jobs = 0
        for cause, lost in deleted:
            kind = "flush" if cause == "obliterate" and was_flushed else cause
            if not rules.allows_deletion(kind, lost.queue):
                kinds[lost.queue] = kind
                jobs += lost.jobs
        if not kinds:
            return
        point = chain.positions[1]
        queues = tuple(kinds)
        affects_all_queues = len(kinds) == len(deleted)
        names = units.format_list(
            [queue.short_name for queue in queues], evictions.MAX_QUEUES_SHOWN
        )
        into = (lost_jobs.build_target_address(advice.target, queues), *advice.options)
        yield OpenLoss(
            time_ms=chain.end_ms,
            point=point,
            kind=kinds[queues[0]] if len({*kinds.values()}) == 1 else "",
            queues=queues,
            jobs=jobs,
            is_certain=True,
            is_of_all_queues=affects_all_queues,
            description=f"the server has lost {units.pluralize(jobs, 'job')} in {names} since the "
            f"backup's last write at {format_time_ms(chain.end_ms)}. Some of them may have run",
            advice=lost_jobs.loss_command(advice.store, point, into),
            is_recorded=False,
            since_ms=chain.end_ms,
            noticed_ms=clock.now_ms(),
        )

    def _find_quiet_losses(
        self, status: StreamStatus, server: ConnectedServer, conn: RedisConnection
    ) -> list[QuietLoss]:
        """Return recent deletions that trigger no alert and have not been restored."""
        since_ms = clock.now_ms() - QUIET_LOSS_LOOKBACK_MS
        events = self.deletions(since_ms, SEARCH_SECONDS).events
        server_losses = (loss for loss in status.of_failed_jobs if loss.time_ms >= since_ms)
        losses = [
            *server_losses,
            *quiet.find_quiet_losses(events, lease.read_queue_rules(self.store)),
        ]
        losses.sort(key=lambda loss: loss.time_ms)
        with scripts.translate_redis_errors(
            conn, f"{server.name} does not allow reading its queues"
        ):
            return [
                loss for loss in losses[-MAX_QUIET_LOSSES:] if not quiet.is_restored(conn, loss)
            ]

    def points(self, last: int = 0) -> tuple[int, Iterator[RestorePointInfo]]:
        """See `Backup.points`."""
        chains = segments.load_chains(self.store)
        selected = chains[-last:]
        summaries = (inventory.describe(self.store, chain) for chain in selected)
        return len(chains) - len(selected), map(_build_point, summaries)

    def ranges(self) -> RestorableRanges:
        """See `Backup.ranges`."""
        chains = segments.load_chains(self.store)
        closed = (
            listings.read_once(self.store, chain, partial(inventory.describe, self.store, chain))
            for chain in chains[:-1]
        )
        newest = (inventory.describe(self.store, chain) for chain in chains[-1:])
        return RestorableRanges(chains=[*closed, *newest])

    def last_stored_ms(self) -> int:
        """See `Backup.last_stored_ms`."""
        chains = [chain for chain in segments.load_chains(self.store) if chain.snapshots]
        return inventory.describe(self.store, chains[-1]).end_ms if chains else 0

    def find_restart_points(self, since_ms: int) -> list[str]:
        """See `Backup.find_restart_points`."""
        chains = [chain for chain in segments.load_chains(self.store) if chain.snapshots]
        return [
            inventory.describe(self.store, before).positions[1]
            for before, after in pairwise(chains)
            if after.started_ms >= since_ms and after.history != before.history
        ]

    def verify(self, on_progress: Callable[[int, int], None]) -> Iterator[RestorePointInfo]:
        """See `Backup.verify`."""
        return map(_build_verified_point, inventory.verify(self.address, on_progress))

    def deletions(self, since_ms: int, seconds: float) -> DeletionSearchResult:
        """See `Backup.deletions`."""
        deadline = time.monotonic() + seconds

        def read(chain: Chain) -> Iterator[StreamSegment]:
            earlier = sum(stored.position.time_ms <= since_ms for stored in chain.segments)
            stream = segments.read_segments(
                self.store, chain, chain.segments[max(0, earlier - 1) :]
            )
            return takewhile(lambda _segment: time.monotonic() < deadline, stream)

        chains = segments.load_chains(self.store)
        older_chains = [chain for chain in chains if chain.started_ms <= since_ms]
        index = DeletionIndex(self.store)
        bulk_deletions = list[deletions.DeletionEvent]()
        for chain in reversed(chains[max(0, len(older_chains) - 1) :]):
            events = deletions.group_traces(
                index.add_job_counts(chain, index.iter_traces(chain, read), ())
            )
            recent = (event for event in events if event.time_ms >= since_ms)
            bulk_deletions += (
                event for event in recent if event.kind in deletions.BULK_DELETION_KINDS
            )
        bulk_deletions.sort(key=lambda event: event.time_ms)
        range_end = (
            inventory.describe(self.store, older_chains[-1]).positions[1] if older_chains else ""
        )
        return DeletionSearchResult(bulk_deletions, time.monotonic() < deadline, range_end)

    def prune(
        self, days: float, confirm: Callable[[ExpiredObjects], None], *, dry_run: bool
    ) -> PruneResult:
        """See `Backup.prune`."""
        expired = prune(self.address, days, confirm, dry_run=dry_run)
        loss = expired.held_by
        if loss is None:
            return PruneResult(expired, [])
        return PruneResult(
            expired, [f"{KEPT_FOR_LOSS_MESSAGE} {loss}:\n{loss.format_advice(self.address)}"]
        )

    def accept(self, queues: Sequence[str] = (), point: str | None = None) -> AcknowledgedLosses:
        """See `Backup.accept`."""
        losses = run.accept_losses(self.address, queues, point)
        values = {"accepted": losses[-1] if losses else None, "losses": losses}
        lines = [str(loss) for loss in losses]
        return AcknowledgedLosses(lines, msgspec.to_builtins(values))

    def recording_damage(self) -> AbstractContextManager[None]:
        """See `Backup.recording_damage`."""
        return damage.recording_damage(self.store)


def _list_stopped_schedulers(status: StreamStatus) -> list[StoppedScheduler]:
    """Leave out the queues with lost jobs, since their restore may also restart a scheduler."""
    lost = {jobs.name for loss in status.losses if not loss.unknown for jobs in loss.queues}
    return [scheduler for scheduler in status.stopped_schedulers if scheduler.queue not in lost]


def _iter_summary_rows(status: StreamStatus) -> Iterator[tuple[str, str]]:
    if status.chain is not None and status.chain.server:
        age = units.format_duration(run.age_seconds(status.chain.end_ms))
        yield "Last write", f"{age} ago ({format_time_ms(status.chain.end_ms)})"
    if status.behind == 0:
        yield "Lag", "none, the backup has the server's last write"
    elif status.behind is not None:
        yield "Lag", f"{units.human_bytes(status.behind)} of writes are not backed up"


def as_loss(shrinkage: DetectedLoss, advice: BackupCommandBuilder) -> OpenLoss:
    """Convert a loss found in the replication archive to the common `OpenLoss` type."""
    return OpenLoss(
        time_ms=shrinkage.time_ms,
        point=shrinkage.position,
        kind=LOSS_KIND_BY_COMMAND.get(shrinkage.kind, shrinkage.kind),
        queues=tuple(missing.name for missing in shrinkage.queues),
        jobs=sum(missing.jobs for missing in shrinkage.queues) or None,
        is_certain=not shrinkage.unknown,
        is_of_all_queues=not (
            shrinkage.is_partly_accepted or shrinkage.cause in SINGLE_QUEUE_CAUSES
        ),
        description=str(shrinkage),
        advice=shrinkage.format_advice(advice.store, advice.target, advice.options),
        noticed_ms=Chain(shrinkage.chain, (), ()).started_ms if shrinkage.cause == "restart" else 0,
        since_ms=shrinkage.time_ms if shrinkage.cause == "restart" else 0,
        came_back=shrinkage.came_back,
        command=_FLUSH_COMMANDS.get(shrinkage.cause, ""),
    )


def _convert_quiet_loss(loss: QuietLoss) -> OpenLoss:
    return OpenLoss(
        time_ms=loss.time_ms,
        point=loss.position,
        kind=LOSS_KIND_BY_COMMAND.get(loss.cause, loss.cause),
        queues=tuple(loss.queues),
        jobs=loss.jobs,
        is_certain=False,
        description=QUIET_LOSS_MESSAGE,
        is_of_all_queues=loss.cause in ("flushall", "flushdb", "restart"),
        advice="",
        is_quiet=True,
        command=_FLUSH_COMMANDS.get(loss.cause, ""),
    )


def _count_flush_calls(conn: RedisConnection) -> int:
    return client.count_calls(conn, *_FLUSH_COMMANDS) or 0


def _detect_unrecorded_restart(chain: ArchivedChain, conn: RedisConnection) -> OpenLoss | None:
    """Return a possible loss at the archive's end if the server's replication history differs."""
    info = client.info(conn, "replication")
    if isinstance(info, Unavailable) or belongs_to_server(chain, info):
        return None
    return OpenLoss(
        time_ms=chain.end_ms,
        point=chain.positions[1],
        kind="restart",
        queues=(),
        jobs=None,
        is_certain=False,
        is_of_all_queues=True,
        description="the server has restarted since the last backed-up write, or is another server",
        advice="",
    )


def _build_point(chain: ArchivedChain) -> RestorePointInfo:
    return RestorePointInfo(
        columns={
            "from": format_time_ms(chain.begin_ms),
            "to": format_time_ms(chain.end_ms),
            "keys at start": f"{chain.keys:,}",
            "segments": f"{chain.segments:,}",
            "size": units.human_bytes(chain.size),
            "server": chain.server,
        },
        values=msgspec.to_builtins(chain),
        problems=chain.problems,
    )


def _build_verified_point(verified: ChainVerification) -> RestorePointInfo:
    point = _build_point(verified.chain)
    unknown = ""
    if verified.unknown:
        begin = format_time_ms(verified.chain.begin_ms)
        unknown = f"the range from {begin} was not read: {verified.unknown}"
    values = {"read": verified.size, "damage": list(verified.damage), "advice": verified.advice}
    return RestorePointInfo(
        columns=point.columns,
        values={**point.values, **values, "unknown": verified.unknown or None},
        problems=[problem for problem in point.problems if problem not in verified.damage],
        damage=verified.damage,
        is_damaged=bool(verified.damage),
        advice=verified.advice,
        unknown=unknown,
    )
