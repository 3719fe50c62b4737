"""`queues restore`: restore jobs and undo repairs from an export file.

See docs/export.md#restoring.
"""

import secrets
from array import array
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path

from sturdis.access.bullmq import restore_file
from sturdis.access.bullmq.export_format import FixLine, encode
from sturdis.access.bullmq.restore import run
from sturdis.access.bullmq.restore.conflicts import Conflict
from sturdis.access.bullmq.restore.destination import BATCH_SIZE
from sturdis.access.bullmq.restore.job_comparison import VerdictHook
from sturdis.access.bullmq.restore.plan import JobRestorePlan
from sturdis.access.bullmq.restore.run import JobRestoreResult
from sturdis.access.bullmq.restore.targets import (
    JobRestoreOptions,
    resolve_destinations,
)
from sturdis.access.bullmq.restore_file import ExportSummary, get_line_queue
from sturdis.access.local import clock
from sturdis.access.redis.client import RedisConnection
from sturdis.access.redis.masters import Masters
from sturdis.model import formats
from sturdis.queues import log
from sturdis.queues.repair import undo as repair_undo


def restore(
    conn: RedisConnection,
    path: Path,
    saved: ExportSummary,
    on_progress: Callable[[int], None],
    *,
    again: bool = False,
    release: int = 0,
    new_ids: bool = False,
    source_db: int | None = None,
    batch: int = BATCH_SIZE,
    after_restart: bool = False,
    review: VerdictHook | None = None,
    planned: JobRestorePlan | None = None,
    require_intact: Callable[[], None] = lambda: None,
) -> JobRestoreResult:
    """Restore a file's jobs and undo its recorded repairs. See `JobRestoreOptions` for the flags.

    Raises:
        SturdisError: Propagated from `resolve_destinations` or `run.restore`.
    """
    options = JobRestoreOptions(again, release, new_ids, source_db, after_restart, review)
    with Masters(conn) as masters:
        by_queue = resolve_destinations(masters, saved, options)
        result = run.restore(
            path,
            saved,
            by_queue,
            options,
            on_progress,
            batch=batch,
            planned=planned,
            require_intact=require_intact,
        )
        if saved.fixes:
            fixes = (
                fix for fix in _iter_applied_fixes(path, saved) if get_line_queue(fix) in by_queue
            )
            result.undone = repair_undo.undo(fixes, by_queue, result.not_undone)
    return result


def write_new_ids(server: str, renamed: Sequence[Conflict], file: Path | None = None) -> Path:
    """Append each job's old and new ID to `file`, or to a new file if none is given.

    Raises:
        OSError: The file cannot be written.
    """
    if file is None:
        name = f"new-ids-{clock.now_ms()}-{secrets.token_hex(2)}.jsonl"
        file = log.get_log_path().with_name(name)
        file.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
    with file.open("ab") as stream:
        for job in renamed:
            queue = {"prefix": job.queue.prefix, "queue": job.queue.name, "db": job.queue.db or 0}
            ids = {"id": job.id, "new_id": job.new_id}
            stream.write(
                encode({"format": formats.FIRST_VERSION, "target": server, **queue, **ids})
            )
    return file


def _iter_applied_fixes(path: Path, saved: ExportSummary) -> Iterator[FixLine]:
    """Yield the fixes that `queues repair` applied, newest first."""
    applied_offsets = (
        offset
        for offset, line in restore_file.iter_queue_lines(path)
        if isinstance(line, FixLine)
        and (get_line_queue(line), line.action, line.id) not in saved.unmade
    )
    with restore_file.open_export(path) as file:
        for offset in reversed(array("q", applied_offsets)):
            yield restore_file.read_line_at(file, offset, path, FixLine)
