"""The `Backup` implementation for export mode."""

# ruff: noqa: ARG002  the protocol has arguments that only the stream needs

from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager
from dataclasses import dataclass
from functools import partial
from typing import ClassVar

import msgspec
from msgspec.structs import replace

from sturdis.access.connect.connected_server import ConnectedServer
from sturdis.access.connect.server import at_address
from sturdis.access.local import clock, signals
from sturdis.data.archive.advice import BackupCommandBuilder
from sturdis.data.archive.exports import inventory, records, storage
from sturdis.data.archive.exports.records import ExportRecord, TrackingState
from sturdis.data.archive.exports.review.lag import LAG_REASONS
from sturdis.data.archive.layout import RestoreTestResult, format_time_ms
from sturdis.data.archive.process import lease
from sturdis.data.archive.records import losses as lost_jobs
from sturdis.data.archive.status import evictions, routine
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
    RestoreTestReport,
    StatusPurpose,
)
from sturdis.data.archive.stores.store import Store
from sturdis.data.archive.stream.prune import DAY_MS, ExpiredObjects
from sturdis.model.bullmq.queues import queue_to_dict
from sturdis.model.closed_losses import FlushCoverage
from sturdis.model.target import TargetRequest
from sturdis.text import units

MAX_LAGS_SHOWN = 3


@dataclass(frozen=True)
class ExportsBackup:
    """A backup made of periodic exports, implementing the `Backup` protocol."""

    store: Store
    kind: ClassVar[BackupKind] = "exports"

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
        status = inventory.check_status(self.store, server, is_routine=use == "routine")
        advice = advice or status.advice or BackupCommandBuilder(str(self.store))
        coverage = status.coverage
        if status.newest and coverage.is_tracking_confirmed:  # perhaps only since that export
            status = replace(status, newest=replace(status.newest, tracking="confirmed"))
        export = status.newest and record_to_dict(status.newest)
        if export and status.newest:
            measured_ms = coverage.stored_until_ms or status.reported_ms
            promised_ms = status.newest.journal_ms or status.newest.window_ms
            export["max_loss_ms"] = max(promised_ms, clock.now_ms() - measured_ms)
        lags = [
            {**queue_to_dict(lag.queue), "since_ms": lag.since_ms, "cause": lag.cause}
            for lag in coverage.lags
        ]
        values = {"export": export, "losses": status.held, "unstored": lags}
        quiet_losses = [
            replace(self._convert_loss(loss, advice), description=QUIET_LOSS_MESSAGE, is_quiet=True)
            for loss in status.quiet
        ]
        result = BackupStatus(
            summary=[*_iter_summary_fields(status)],
            proof=status.proof,
            auto_restore=status.auto_restore,
            last_write_ms=status.reported_ms or None,
            faults=status.faults,
            losses=evictions.merge_evictions(self._iter_open_losses(status, advice)),
            notes=status.notes,
            suspected=self._build_suspected_loss(status.lacking, advice)
            if status.lacking
            else None,
            quiet=[loss for loss in quiet_losses if loss.kind],
            presumed=[loss for loss in quiet_losses if not loss.kind],
            closed_losses=status.closed_losses,
            flushes=_measure_flush_coverage(status),
            stored_until_ms=coverage.stored_until_ms or None,
            advice=advice,
            values=msgspec.to_builtins(values | {"chain": None, "behind": None}),
        )
        return add_restore_history(result, self.store, server, use)

    def _iter_open_losses(
        self, status: inventory.ExportBackupStatus, advice: BackupCommandBuilder
    ) -> Iterator[OpenLoss]:
        # Only a recorded loss can be acknowledged. A working backup records it within seconds.
        is_stalled = any(fault.code in ("damaged", "no_archiver") for fault in status.faults)
        for held in status.held:
            loss = self._convert_loss(held, advice)
            if is_stalled and status.newest and held.export_ms >= status.newest.time_ms:
                into = (lost_jobs.build_target_address(advice.target, loss.queues), *advice.options)
                command = lost_jobs.loss_command(str(self.store), loss.point, into)
                loss = replace(loss, advice=command, is_recorded=False)
            yield loss

    def _convert_loss(self, loss: records.RecordedLoss, advice: BackupCommandBuilder) -> OpenLoss:
        return OpenLoss(
            time_ms=loss.noticed_ms or loss.export_ms,
            point=format_time_ms(loss.export_ms),
            kind=loss.kind,
            queues=loss.queues,
            jobs=loss.jobs,
            is_certain=loss.is_major,
            is_of_all_queues=loss.is_major and not loss.is_partly_accepted,
            description=str(loss),
            advice=inventory.format_loss_advice(loss, self.store, advice.target, advice.options),
            noticed_ms=loss.noticed_ms,
            since_ms=loss.since_ms,
            came_back=loss.came_back,
        )

    def _build_suspected_loss(
        self, missing_jobs: records.RecordedLoss, advice: BackupCommandBuilder
    ) -> OpenLoss:
        description = (
            f"this server is missing {units.pluralize(missing_jobs.jobs, 'job')} "
            "from the server that was "
            "backed up. Restore them only if that server is gone, or they will run on both"
        )
        loss = self._convert_loss(missing_jobs, advice)
        return replace(loss, kind="other server", is_certain=False, description=description)

    def points(self, last: int = 0) -> tuple[int, Iterator[RestorePointInfo]]:
        """See `Backup.points`."""
        hidden_count = max(0, len(storage.list_objects(self.store).times) - last) if last else 0
        return hidden_count, map(_to_restore_point, inventory.list_exports(self.store, last))

    def ranges(self) -> RestorableRanges:
        """See `Backup.ranges`."""
        return RestorableRanges(exports=storage.list_objects(self.store).times)

    def last_stored_ms(self) -> int:
        """See `Backup.last_stored_ms`."""
        return inventory.check_status(self.store).reported_ms

    def find_restart_points(self, since_ms: int) -> list[str]:
        """See `Backup.find_restart_points`."""
        listing = storage.list_objects(self.store)
        base_ms = max((time_ms for time_ms in listing.times if time_ms <= since_ms), default=0)
        points = []
        for time_ms in (time_ms for time_ms in listing.deletion_times if time_ms >= base_ms):
            deletion = storage.read_record(self.store, time_ms, of_accident=True).accident
            if deletion and deletion.kind == "restart" and deletion.noticed_ms >= since_ms:
                points.append(format_time_ms(time_ms))
        return points

    def verify(self, on_progress: Callable[[int, int], None]) -> Iterator[RestorePointInfo]:
        """See `Backup.verify`. No progress is reported within an export."""
        return map(_to_restore_point, inventory.list_exports(self.store, verify=True))

    def deletions(self, since_ms: int, seconds: float) -> DeletionSearchResult:
        """Return no deletions, since export mode does not record Redis commands."""
        return DeletionSearchResult()

    def prove(self, target: TargetRequest, program: str | None) -> RestoreTestReport:
        """Restore the newest export into a temporary server and verify its recorded counts."""
        from sturdis.data.archive.exports.restore_testing import run_restore_test

        server = at_address(target, reads_only=True)
        newest = inventory.check_status(self.store).newest
        test_result = None
        if newest is not None:
            with signals.interrupt_on_signal():
                test_result = run_restore_test(self.store, newest, program)
        problems = inventory.check_status(self.store, server).problems
        values = (msgspec.to_builtins(test_result) or {}) | {"differences": problems}
        description = (
            "the restore test failed"
            if problems or test_result is None
            else describe_restore_test(test_result)
        )
        return RestoreTestReport(problems, description, values)

    def prune(
        self, days: float, confirm: Callable[[ExpiredObjects], None], *, dry_run: bool
    ) -> PruneResult:
        """See `Backup.prune`."""
        since_ms = clock.now_ms() - round(days * DAY_MS)
        expired, open_losses = inventory.prune(self.store, since_ms, confirm, dry_run=dry_run)
        target = inventory.build_source_advice(self.store, lease.read(self.store)).target
        warnings = [
            f"{KEPT_FOR_LOSS_MESSAGE} "
            f"{loss}:\n{inventory.format_loss_advice(loss, self.store, target)}"
            for loss in open_losses
        ]
        return PruneResult(expired, warnings)

    def accept(self, queues: Sequence[str] = (), point: str | None = None) -> AcknowledgedLosses:
        """See `Backup.accept`."""
        losses = inventory.accept(self.store, queues, point)
        lines = []
        for loss in losses:
            names = units.format_list([queue.short_name for queue in loss.queues], 3)
            lines.append(f"the jobs that {names} lost after {format_time_ms(loss.export_ms)}")
        return AcknowledgedLosses(lines, {"accepted": msgspec.to_builtins(losses) or None})

    def recording_damage(self) -> AbstractContextManager[None]:
        """See `Backup.recording_damage`."""
        return inventory.record_damage_on_error(self.store)


def _measure_flush_coverage(status: inventory.ExportBackupStatus) -> FlushCoverage:
    quiet_times = (loss.noticed_ms for loss in status.quiet if loss.kind == "flush")
    return FlushCoverage(
        covered=status.newest.covered_flushes if status.newest else 0,
        quiet_ms=max(quiet_times, default=0),
        is_current=bool(status.coverage.compared_ms),
    )


def _iter_summary_fields(status: inventory.ExportBackupStatus) -> Iterator[tuple[str, str]]:
    if newest := status.newest:
        now_ms = clock.now_ms()
        yield "Last write", f"{units.format_age(status.reported_ms, now_ms)} ago"
        when = f"{units.format_age(newest.time_ms, now_ms)} ago ({format_time_ms(newest.time_ms)})"
        yield "Last export", f"{when}, {describe_contents(newest)}"
        yield from describe_coverage(newest, [*_describe_jobs_at_risk(status)])


def _describe_jobs_at_risk(status: inventory.ExportBackupStatus) -> Iterator[str]:
    coverage = status.coverage
    lags = sorted(coverage.lags, key=lambda lag: lag.since_ms)
    for lag in lags[:MAX_LAGS_SHOWN]:
        age = units.format_age(lag.since_ms, clock.now_ms())
        jobs = f"the jobs added to {lag.queue.short_name} in the last {age}"
        yield f"{jobs}: {LAG_REASONS[lag.cause]}"
    if hidden_count := len(lags[MAX_LAGS_SHOWN:]):
        yield f"new jobs in {units.pluralize(hidden_count, 'more queue')} (--json lists all)"
    if not coverage.compared_ms:
        yield "unknown, because the backup was not compared with its server"
    elif not lags:
        yield f"no job that was added before {format_time_ms(coverage.compared_ms)}"


def _to_restore_point(export: inventory.StoredExport) -> RestorePointInfo:
    when = format_time_ms(export.time_ms)
    record = export.record
    values: dict[str, object] = record_to_dict(record) if record else {"time_ms": export.time_ms}
    values |= {"size": export.size, "problems": export.problems, "unknown": export.unknown or None}
    return RestorePointInfo(
        columns={
            "export": when,
            "size": units.human_bytes(export.size),
            "contents": describe_contents(record) if record else "unknown",
        },
        values=values,
        problems=export.problems,
        is_damaged=bool(export.problems),
        unknown=export.unknown and f"the export from {when} was not read: {export.unknown}",
    )


def describe_restore_test(proof: RestoreTestResult) -> str:
    """Describe a restore test result in one sentence."""
    if proof.differences:
        return (
            f"the export from {proof.position} cannot be restored: {'; '.join(proof.differences)}"
        )
    return f"{units.pluralize(proof.jobs, 'job')} restored from the export of {proof.position}"


def describe_contents(record: ExportRecord) -> str:
    """Describe an export's size, such as "120 jobs in 3 queues"."""
    masters = f" on {record.masters} masters" if record.masters > 1 else ""
    queues = units.pluralize(len(record.queues), "queue")
    return f"{units.pluralize(record.jobs, 'job')} in {queues}{masters}"


def describe_coverage(
    record: ExportRecord, measured: Sequence[str] = ()
) -> Iterator[tuple[str, str]]:
    """Yield (label, value) pairs describing what the backup covers and may lose.

    If given, `measured` replaces the estimate of the jobs at risk.
    """
    interval, window = (
        units.format_duration(ms / 1000) for ms in (record.every_ms, record.window_ms + 499)
    )
    yield "Contents", "jobs, schedulers and queue settings, but no other keys"
    if record.is_journaled:
        window = units.format_duration(record.journal_ms / 1000)
        yield "Schedule", f"an export every {interval}, and a change log in between"
    else:
        yield "Schedule", f"an export every {interval}"
    expected = f"the jobs added in the last {window} (jobs that ran in that time may run again)"
    yield "At risk", "\n".join(measured) or expected
    if record.tracking:
        yield "Key tracking", describe_tracking(record.tracking)
    elif record.tracking_refusal:
        yield "Key tracking", f"off, because {units.make_printable(record.tracking_refusal, 200)}"
    if record.full_every_ms and not record.tracking:
        full_interval = units.format_duration(record.full_every_ms / 1000)
        yield (
            "May be missing",
            f"changes without an event, such as updateData, from the last {full_interval}",
        )


def describe_tracking(state: TrackingState) -> str:
    """Describe key tracking that the server has not refused."""
    if state == "confirmed":
        return "on, so changes without an event, such as updateData, are backed up"
    return "accepted by the server, and not confirmed until a queue changes"


def record_to_dict(record: ExportRecord) -> dict[str, object]:
    """Convert an export record to a dict for JSON output."""
    return {
        "time_ms": record.time_ms,
        "took_ms": record.took_ms,
        "max_loss_ms": record.journal_ms or record.window_ms,
        "journal": record.is_journaled,
        "tracking": record.tracking or "off",
        "full_export_ms": record.full_ms or record.time_ms,
        "commands": record.commands or None,
        "masters": record.masters,
        "jobs": record.jobs,
        "queues": [
            {"prefix": state.prefix, "queue": state.queue, "db": state.db, "counts": state.counts}
            for state in record.queues
        ],
    }
