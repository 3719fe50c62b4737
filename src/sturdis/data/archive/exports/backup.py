"""The `Backup` implementation for export mode."""

# ruff: noqa: ARG002  the protocol has arguments that only the stream needs

import math
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager
from dataclasses import dataclass
from typing import ClassVar

import msgspec
from msgspec.structs import replace

from sturdis.access.connect.connected_server import Reached
from sturdis.access.connect.server import at_address
from sturdis.access.local import clock, signals
from sturdis.data.archive import evictions
from sturdis.data.archive.advice import Advice
from sturdis.data.archive.after_restores import with_restores
from sturdis.data.archive.exports import inventory, records, storage
from sturdis.data.archive.exports.ledger.lag import REASONS
from sturdis.data.archive.exports.records import Record
from sturdis.data.archive.interface import (
    KEPT_FOR_LOSS,
    QUIET,
    Accepted,
    Deletions,
    Kind,
    Loss,
    Point,
    Proven,
    Pruned,
    Purpose,
    Ranges,
    Status,
)
from sturdis.data.archive.layout import Proof, shown_time
from sturdis.data.archive.prune import DAY_MS, Expired
from sturdis.data.archive.stores.store import Store
from sturdis.model.bullmq.queues import queue_values
from sturdis.model.target import TargetRequest
from sturdis.text import units

SHOWN_LAGS = 3


@dataclass(frozen=True)
class ExportsBackup:
    """A backup made of periodic exports, implementing the `Backup` protocol."""

    store: Store
    kind: ClassVar[Kind] = "exports"

    def status(
        self, server: Reached | None = None, advice: Advice | None = None, use: Purpose = "check"
    ) -> Status:
        """See `Backup.status`."""
        status = inventory.status(self.store, server, is_routine=use == "routine")
        advice, coverage = advice or status.advice or Advice(str(self.store)), status.coverage
        export = status.newest and record_values(status.newest)
        if export and status.newest:
            measured_ms = coverage.stored_until_ms or status.reported_ms
            promised_ms = status.newest.journal_ms or status.newest.window_ms
            export["max_loss_ms"] = max(promised_ms, clock.now_ms() - measured_ms)
        lags = [
            {**queue_values(lag.queue), "since_ms": lag.since_ms, "cause": lag.cause}
            for lag in coverage.lags
        ]
        values = {"export": export, "losses": status.held, "unstored": lags}
        quiet_losses = (self._convert_loss(loss, advice) for loss in status.quiet)
        result = Status(
            summary=[*_summary(status)],
            proof=status.proof,
            faults=status.faults,
            losses=evictions.joined(self._convert_loss(loss, advice) for loss in status.held),
            notes=status.notes,
            suspected=self._build_suspected_loss(status.lacking, advice)
            if status.lacking
            else None,
            quiet=[replace(loss, description=QUIET, is_quiet=True) for loss in quiet_losses],
            stored_until_ms=coverage.stored_until_ms or None,
            advice=advice,
            values=msgspec.to_builtins(values | {"chain": None, "behind": None}),
        )
        return with_restores(result, self.store, server)

    def _convert_loss(self, loss: records.Loss, advice: Advice) -> Loss:
        return Loss(
            time_ms=loss.noticed_ms or loss.export_ms,
            point=shown_time(loss.export_ms),
            kind=loss.kind,
            queues=loss.queues,
            jobs=loss.jobs,
            is_certain=loss.is_major,
            is_of_all_queues=loss.is_major and not loss.is_partly_accepted,
            description=str(loss),
            advice=inventory.advice(loss, self.store, advice.target, advice.options),
            noticed_ms=loss.noticed_ms,
            came_back=loss.came_back,
        )

    def _build_suspected_loss(self, missing_jobs: records.Loss, advice: Advice) -> Loss:
        description = (
            f"this server is missing {units.counted(missing_jobs.jobs, 'job')} from the server that was "
            "backed up. Restore them only if that server is gone, or they will run on both"
        )
        loss = self._convert_loss(missing_jobs, advice)
        return replace(loss, kind="other server", is_certain=False, description=description)

    def points(self, last: int = 0) -> tuple[int, Iterator[Point]]:
        """See `Backup.points`."""
        hidden_count = max(0, len(storage.listing(self.store).times) - last) if last else 0
        return hidden_count, map(_point, inventory.list_exports(self.store, last))

    def ranges(self) -> Ranges:
        """See `Backup.ranges`."""
        return Ranges(exports=storage.listing(self.store).times)

    def last_stored_ms(self) -> int:
        """See `Backup.last_stored_ms`."""
        return inventory.status(self.store).reported_ms

    def find_restart_points(self, since_ms: int) -> list[str]:
        """See `Backup.find_restart_points`."""
        listing = storage.listing(self.store)
        base_ms = max((time_ms for time_ms in listing.times if time_ms <= since_ms), default=0)
        points = []
        for time_ms in (time_ms for time_ms in listing.deletion_times if time_ms >= base_ms):
            deletion = storage.read_record(self.store, time_ms, of_accident=True).accident
            if deletion and deletion.kind == "restart" and deletion.noticed_ms >= since_ms:
                points.append(shown_time(time_ms))
        return points

    def verify(self, tell: Callable[[int, int], None]) -> Iterator[Point]:
        """See `Backup.verify`. An export is a single object, so no progress is reported."""
        return map(_point, inventory.list_exports(self.store, verify=True))

    def deletions(self, since_ms: int, seconds: float) -> Deletions:
        """Return no deletions, since export mode does not record Redis commands."""
        return Deletions()

    def prove(self, target: TargetRequest, program: str | None) -> Proven:
        """Restore the newest export into a temporary server and verify its recorded counts."""
        from sturdis.data.archive.exports.restore_testing import prove

        server = at_address(target, reads_only=True)
        newest, test_result = inventory.status(self.store).newest, None
        if newest is not None:
            with signals.unwinding():
                test_result = prove(self.store, newest, program)
        problems = inventory.status(self.store, server).problems
        values = (msgspec.to_builtins(test_result) or {}) | {"differences": problems}
        description = (
            "the restore test failed"
            if problems or test_result is None
            else describe_proof(test_result)
        )
        return Proven(problems, description, values)

    def prune(self, days: float, agree: Callable[[Expired], None], *, dry_run: bool) -> Pruned:
        """See `Backup.prune`."""
        since_ms = clock.now_ms() - round(days * DAY_MS)
        expired, open_losses = inventory.prune(self.store, since_ms, agree, dry_run=dry_run)
        warnings = [
            f"{KEPT_FOR_LOSS} {loss}:\n{inventory.advice(loss, self.store, 'TARGET')}"
            for loss in open_losses
        ]
        return Pruned(expired, warnings)

    def accept(self, queues: Sequence[str] = (), point: str | None = None) -> Accepted:
        """See `Backup.accept`."""
        losses, lines = inventory.accept(self.store, queues, point), []
        for loss in losses:
            names = units.listed([queue.short_name for queue in loss.queues], 3)
            lines.append(f"the jobs that {names} lost after {shown_time(loss.export_ms)}")
        return Accepted(lines, {"accepted": msgspec.to_builtins(losses) or None})

    def recording_damage(self) -> AbstractContextManager[None]:
        """See `Backup.recording_damage`."""
        return inventory.recording_damage(self.store)


def _summary(status: inventory.Status) -> Iterator[tuple[str, str]]:
    if newest := status.newest:
        yield "Last write", f"{_age(status.reported_ms)} ago"
        when = f"{_age(newest.time_ms)} ago ({shown_time(newest.time_ms)})"
        yield "Last export", f"{when}, {content(newest)}"
        yield from limits(newest, [*_at_risk(status)])


def _at_risk(status: inventory.Status) -> Iterator[str]:
    coverage = status.coverage
    lags = sorted(coverage.lags, key=lambda lag: lag.since_ms)
    for lag in lags[:SHOWN_LAGS]:
        jobs = f"the jobs added to {lag.queue.short_name} in the last {_age(lag.since_ms)}"
        yield f"{jobs}: {REASONS[lag.cause]}"
    if hidden_count := len(lags[SHOWN_LAGS:]):
        yield f"new jobs in {units.counted(hidden_count, 'more queue')} (--json lists all)"
    if not coverage.compared_ms:
        yield "unknown, because the backup was not compared with its server"
    elif not lags:
        yield f"no job that was added before {shown_time(coverage.compared_ms)}"


def _age(time_ms: int) -> str:
    return units.lasting(math.ceil(max(1, clock.now_ms() - time_ms) / 1000))


def _point(export: inventory.Stored) -> Point:
    when, record = shown_time(export.time_ms), export.record
    values: dict[str, object] = record_values(record) if record else {"time_ms": export.time_ms}
    values |= {"size": export.size, "problems": export.problems, "unknown": export.unknown or None}
    return Point(
        columns={
            "export": when,
            "size": units.human_bytes(export.size),
            "contents": content(record) if record else "unknown",
        },
        values=values,
        problems=export.problems,
        is_damaged=bool(export.problems),
        unknown=export.unknown and f"the export from {when} was not read: {export.unknown}",
    )


def describe_proof(proof: Proof) -> str:
    """Return the result of a test restore as a sentence."""
    if proof.differences:
        return (
            f"the export from {proof.position} cannot be restored: {'; '.join(proof.differences)}"
        )
    return f"{units.counted(proof.jobs, 'job')} restored from the export of {proof.position}"


def content(record: Record) -> str:
    """Describe an export's size, such as "120 jobs in 3 queues"."""
    masters = f" on {record.masters} masters" if record.masters > 1 else ""
    queues = units.counted(len(record.queues), "queue")
    return f"{units.counted(record.jobs, 'job')} in {queues}{masters}"


def limits(record: Record, measured: Sequence[str] = ()) -> Iterator[tuple[str, str]]:
    """Yield (label, value) pairs describing what the backup covers and may lose.

    If given, `measured` replaces the estimate of the jobs at risk.
    """
    interval, window = (
        units.lasting(ms / 1000) for ms in (record.every_ms, record.window_ms + 499)
    )
    yield "Contents", "jobs, schedulers and queue settings, but no other keys"
    if record.is_journaled:
        window = units.lasting(record.journal_ms / 1000)
        yield "Schedule", f"an export every {interval}, and a change log in between"
    else:
        yield "Schedule", f"an export every {interval}"
    expected = f"the jobs added in the last {window} (jobs that ran in that time may run again)"
    yield "At risk", "\n".join(measured) or expected
    if record.full_every_ms:
        full_interval = units.lasting(record.full_every_ms / 1000)
        yield (
            "May be missing",
            f"changes without an event, such as updateData, from the last {full_interval}",
        )


def record_values(record: Record) -> dict[str, object]:
    """Return the JSON fields of an export."""
    return {
        "time_ms": record.time_ms,
        "took_ms": record.took_ms,
        "max_loss_ms": record.journal_ms or record.window_ms,
        "journal": record.is_journaled,
        "full_export_ms": record.full_ms or record.time_ms,
        "commands": record.commands or None,
        "masters": record.masters,
        "jobs": record.jobs,
        "queues": [
            {"prefix": state.prefix, "queue": state.queue, "db": state.db, "counts": state.counts}
            for state in record.queues
        ],
    }
