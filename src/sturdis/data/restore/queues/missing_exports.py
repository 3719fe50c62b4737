"""Implements `archive missing` for backups in export mode."""

from collections.abc import Container
from pathlib import Path

from sturdis.access.bullmq import restore_file, scripts
from sturdis.access.bullmq.export_format import JobLine, QueuePart, SchedulerLine
from sturdis.access.connect.connected_server import Reached
from sturdis.access.local.temporary import temporary_folder
from sturdis.data.archive.exports import inventory, storage
from sturdis.data.archive.exports.records import Loss
from sturdis.data.archive.stores.folder_store import FolderStore
from sturdis.data.archive.stores.store import Store
from sturdis.data.restore.queues import exports
from sturdis.data.restore.queues.choice import Chooser
from sturdis.data.restore.queues.exports import Part
from sturdis.data.restore.queues.missing import RAN, Gap, Group, MissingRequest, Report
from sturdis.data.restore.queues.outcomes import Found, Options
from sturdis.errors import UsageError
from sturdis.model.bullmq.queues import Queue


def search(
    store: Store, request: MissingRequest, server: Reached | None, path: Path | None
) -> Report:
    """Report lost jobs like `missing.search`, but ignore `since_ms`.

    Raises:
        UsageError: `usage`: there is a `path` but no server.
        SturdisError: As for a restore of queues.
    """
    status = inventory.status(store, server)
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
        parts = [Part(storage.record_of(store, loss), ()) for loss in losses]
        return Report(*_listed(store, losses, parts, None), problems=problems)
    with (
        temporary_folder("missing") as folder,
        server.link() as conn,
        scripts.allowed(conn, f"{server.name} does not allow reading its queues"),
    ):
        chooser = Chooser(
            store=store,
            link=conn,
            names=(),
            scratch=FolderStore(str(folder / "new")),
            sentinels=server.sentinels,
        )
        parts = [chooser.get_loss_part(loss) for loss in losses]
        lost_path = folder / "lost.jsonl"
        outcomes = exports.find(
            store, parts=parts[::-1], link=conn, path=lost_path, options=Options(request.policy)
        )
        missing_keys = {_identity(line) for _offset, line in restore_file.lines(lost_path)}
        ids, schedulers = _listed(store, losses, parts, missing_keys)
        saved_count = None
        if path and (ids or schedulers):
            exports.save(lost_path, path)
            saved_count = sum(map(len, ids.values()))
    search_result = Found(outcomes=outcomes, start_ms=0, end_ms=0)
    return Report(ids, schedulers, search_result, saved_count, problems=problems)


def _identity(line: QueuePart) -> tuple[object, ...]:
    timestamp = line.fields["timestamp"] if isinstance(line, JobLine) else ""
    return restore_file.queue_of(line), getattr(line, "id", ""), timestamp


def _listed(
    store: Store, losses: list[Loss], parts: list[Part], missing_keys: Container[object] | None
) -> tuple[dict[Group, list[str]], dict[Queue, list[str]]]:
    """Return the IDs of lost jobs and schedulers, optionally only those still missing."""
    ids: dict[Group, list[str]] = {}
    schedulers: dict[Queue, list[str]] = {}
    for loss, part in zip(losses, parts, strict=True):
        time_ms = loss.noticed_ms or loss.export_ms
        gap = Gap(time_ms, time_ms, loss.kind or "deletion")
        for line, _content in storage.lines(part.store or store, part.record):
            queue = restore_file.queue_of(line)
            if queue not in loss.queues or not (
                missing_keys is None or _identity(line) in missing_keys
            ):
                continue
            if isinstance(line, SchedulerLine):
                schedulers.setdefault(queue, []).append(line.id)
            elif isinstance(line, JobLine) and (missing_keys or line.doubt != "removed"):
                run_status = (
                    "unknown" if line.doubt == "may_have_run" else RAN.get(line.state, "no")
                )
                ids.setdefault(Group(gap, queue, line.state, run_status), []).append(line.id)
    return ids, schedulers
