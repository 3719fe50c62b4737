"""Finds lost jobs in a backup in export mode, and writes them to a file for restoring.

Jobs are read from the file saved for a bulk deletion. Those that are already back on the server
are skipped. See docs/backup-reference.md#exports.
"""

import shutil
from collections.abc import Iterator, Sequence
from pathlib import Path

from sturdis.access.bullmq import restore_file
from sturdis.access.bullmq.export_format import (
    ORPHANED,
    JobLine,
    SchedulerLine,
)
from sturdis.access.bullmq.restore import stuck
from sturdis.access.bullmq.restore_file import get_line_queue
from sturdis.access.bullmq.spill import temporary_database
from sturdis.access.local.temporary import temporary_folder
from sturdis.access.redis.client import RedisConnection
from sturdis.access.redis.masters import Masters
from sturdis.data.archive.exports import storage
from sturdis.data.archive.exports.records import ExportRecord
from sturdis.data.archive.stores.store import Store
from sturdis.data.restore.queues.earlier_restores import EarlierRestores
from sturdis.data.restore.queues.export_comparison import SCHEMA, PartComparison
from sturdis.data.restore.queues.export_parts import ExportPart, SeenJobs
from sturdis.data.restore.queues.outcomes import QueueRestoreOptions, QueueRestoreOutcome
from sturdis.errors import ArchiveError, OutputError
from sturdis.model.bullmq.queues import Queue
from sturdis.text.logs import Logger

logger = Logger(__name__)


def export_lost_jobs(
    store: Store,
    parts: Sequence[ExportPart],
    conn: RedisConnection,
    path: Path,
    options: QueueRestoreOptions,
    *,
    earlier: EarlierRestores | None = None,
) -> list[QueueRestoreOutcome]:
    """Write missing jobs that have not run to a new file, without modifying the server.

    Parts are ordered newest first, and the newest takes precedence if a job is in several.

    Raises:
        ArchiveError: `archive.damaged` or `archive.store`.
        OutputError: `output.file`.
        UsageError: `usage` if the BullMQ version is required but unknown.
        RefusedError: The user lacks permission to read the queues.
    """
    outcomes: dict[Queue, QueueRestoreOutcome] = {}
    if earlier and parts:
        earlier.load(min(part.deletion.base_ms for part in parts))
    with (
        temporary_folder("undo") as folder,
        Masters(conn) as masters,
        temporary_database(SeenJobs.SCHEMA) as db,
    ):
        newer = SeenJobs(db)
        output_paths = list[Path]()
        for number, part in enumerate(parts):
            output = folder / f"{number}.jsonl"
            is_needed = bool(part.get_queues_to_restore(options.policy))
            try:
                source = _fetch(part.store or store, part.record, folder)
            except ArchiveError as error:
                if is_needed or error.code != "archive.damaged":
                    raise
                continue  # `verify` reports the damage, and other exports can still be restored
            with temporary_database(SCHEMA) as database:
                comparison = PartComparison(
                    masters,
                    database,
                    part,
                    options,
                    newer=newer,
                    outcomes=outcomes,
                    earlier=earlier,
                )
                comparison.write(store, source, output)
            if is_needed:
                output_paths.append(output)
            if part is not parts[-1] and is_needed:
                _mark_seen(newer, source, {state.name for state in part.queues})
        # Keep each file's ID, since restore markers on the server refer to it. Older jobs go first.
        storage.write_file(
            path, (chunk for file in reversed(output_paths) for chunk in _read_chunks(file))
        )
    for name, outcome in outcomes.items():
        logger.debug("%s: jobs by fate: %s", name, dict(outcome.jobs))
    return [*outcomes.values()]


def save(source: Path, path: Path) -> None:
    """Copy the output of `export_lost_jobs` to a new file that only its owner can read.

    Raises:
        OutputError: `output.file`.
    """
    try:
        path.touch(0o600, exist_ok=False)
        shutil.copyfile(source, path)
    except OSError as error:
        what = f"cannot write {path}"
        why = error.strerror or str(error)
        advice = "pass another file with --export FILE"
        raise OutputError("output.file", what, why=why, do=advice) from error


def _fetch(store: Store, record: ExportRecord, folder: Path) -> Path:
    path = folder / "stored.jsonl"
    path.unlink(missing_ok=True)
    storage.write_file(path, storage.read(store, record))
    return path


def _mark_seen(seen: SeenJobs, path: Path, names: set[Queue]) -> None:
    for _offset, line in restore_file.iter_queue_lines(path):
        if isinstance(line, JobLine) and (
            line.state == ORPHANED or stuck.has_unknown_children(line)
        ):
            continue  # damaged by a deletion, so only an older file has its state or children
        if isinstance(line, JobLine | SchedulerLine) and get_line_queue(line) in names:
            seen.add(line)


def _read_chunks(path: Path) -> Iterator[bytes]:
    with path.open("rb") as file:
        while chunk := file.read(restore_file.CHUNK_BYTES):
            yield chunk
