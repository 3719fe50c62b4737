"""Implements `archive missing` for backups in export mode."""

from collections.abc import Container
from pathlib import Path

from sturdis.access.bullmq import restore_file, scripts
from sturdis.access.bullmq.export_format import JobLine, QueueRecord, SchedulerLine
from sturdis.access.connect.connected_server import ConnectedServer
from sturdis.access.local.temporary import temporary_folder
from sturdis.data.archive.exports import inventory, storage
from sturdis.data.archive.exports.records import RecordedLoss
from sturdis.data.archive.stores.folder_store import FolderStore
from sturdis.data.archive.stores.store import Store
from sturdis.data.restore.queues import exports
from sturdis.data.restore.queues.choice import ExportDeletionFinder
from sturdis.data.restore.queues.export_parts import ExportPart
from sturdis.data.restore.queues.missing import (
    RUN_STATUS_BY_STATE,
    LossInterval,
    MissingJobsKey,
    MissingJobsReport,
    MissingRequest,
)
from sturdis.data.restore.queues.outcomes import QueueRestoreOptions, SearchResult
from sturdis.errors import UsageError
from sturdis.model.bullmq.queues import Queue


def search(
    store: Store, request: MissingRequest, server: ConnectedServer | None, path: Path | None
) -> MissingJobsReport:
    """Report lost jobs like `missing.search`, but ignore `since_ms`.

    Raises:
        UsageError: `usage` if `path` is given without a server.
        SturdisError: Same as a queue restore.
    """
    status = inventory.check_status(store, server)
    losses = [loss for loss in status.held if loss.is_major]
    problems = status.problems[len(status.faults) :]
    if server is None:
        if path:
            why = (
                "in export mode, Sturdis must ask the server which jobs have been restored already"
            )
            raise UsageError(
                "usage",
                "--export requires the server's address",
                why=why,
                do="add the address to the command",
            )
        parts = [ExportPart(storage.read_loss_record(store, loss), ()) for loss in losses]
        return MissingJobsReport(*_collect_lost_ids(store, losses, parts, None), problems=problems)
    with (
        temporary_folder("missing") as folder,
        server.link() as conn,
        scripts.translate_redis_errors(conn, f"{server.name} does not allow reading its queues"),
    ):
        chooser = ExportDeletionFinder(
            store=store,
            conn=conn,
            names=(),
            scratch=FolderStore(str(folder / "new")),
            sentinels=server.sentinels,
        )
        parts = [chooser.get_loss_part(loss) for loss in losses]
        lost_path = folder / "lost.jsonl"
        outcomes = exports.export_lost_jobs(
            store,
            parts=parts[::-1],
            conn=conn,
            path=lost_path,
            options=QueueRestoreOptions(request.policy),
        )
        missing_keys = {
            _get_line_key(line) for _offset, line in restore_file.iter_queue_lines(lost_path)
        }
        ids, schedulers = _collect_lost_ids(store, losses, parts, missing_keys)
        saved_count = None
        if path and (ids or schedulers):
            exports.save(lost_path, path)
            saved_count = sum(map(len, ids.values()))
    search_result = SearchResult(outcomes=outcomes, start_ms=0, end_ms=0)
    return MissingJobsReport(ids, schedulers, search_result, saved_count, problems=problems)


def _get_line_key(line: QueueRecord) -> tuple[object, ...]:
    timestamp = line.fields["timestamp"] if isinstance(line, JobLine) else ""
    return restore_file.get_line_queue(line), getattr(line, "id", ""), timestamp


def _collect_lost_ids(
    store: Store,
    losses: list[RecordedLoss],
    parts: list[ExportPart],
    missing_keys: Container[object] | None,
) -> tuple[dict[MissingJobsKey, list[str]], dict[Queue, list[str]]]:
    """Return the IDs of lost jobs and schedulers, optionally only those still missing."""
    ids: dict[MissingJobsKey, list[str]] = {}
    schedulers: dict[Queue, list[str]] = {}
    for loss, part in zip(losses, parts, strict=True):
        time_ms = loss.noticed_ms or loss.export_ms
        gap = LossInterval(time_ms, time_ms, loss.kind or "deletion")
        for line, _content in storage.read_lines(part.store or store, part.record):
            queue = restore_file.get_line_queue(line)
            if queue not in loss.queues or not (
                missing_keys is None or _get_line_key(line) in missing_keys
            ):
                continue
            if isinstance(line, SchedulerLine):
                schedulers.setdefault(queue, []).append(line.id)
            elif isinstance(line, JobLine) and (missing_keys or line.doubt != "removed"):
                run_status = (
                    "unknown"
                    if line.doubt == "may_have_run"
                    else RUN_STATUS_BY_STATE.get(line.state, "no")
                )
                ids.setdefault(MissingJobsKey(gap, queue, line.state, run_status), []).append(
                    line.id
                )
    return ids, schedulers
