"""Test an export by restoring it to a temporary server and counting its jobs."""

from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from sturdis.access import temp_server
from sturdis.access.bullmq import queues
from sturdis.access.bullmq.export_format import ORPHANED
from sturdis.access.bullmq.restore_file import read_summary
from sturdis.access.local import binaries, clock
from sturdis.access.local.memory_guard import MemoryGuard
from sturdis.access.local.temporary import temporary_folder
from sturdis.access.redis import keyspace
from sturdis.access.redis.client import RedisConnection
from sturdis.data.archive.exports import storage
from sturdis.data.archive.exports.export_creation import Checkpoint
from sturdis.data.archive.exports.records import ExportRecord
from sturdis.data.archive.layout import RestoreTestResult, format_time_ms
from sturdis.data.archive.process import restore_memory
from sturdis.data.archive.records import segments
from sturdis.data.archive.stores.store import Store
from sturdis.errors import ArchiveError, ServerError
from sturdis.model import servers
from sturdis.model.bullmq.queues import Queue
from sturdis.queues import restore
from sturdis.text.logs import Logger

logger = Logger(__name__)

DEFAULT_BULLMQ_VERSION = 5
"""The BullMQ version to assume if a queue has none recorded. Only affects job order."""


def run_restore_test(
    store: Store,
    record: ExportRecord,
    program: str | None = None,
    checkpoint: Checkpoint = lambda: None,
) -> RestoreTestResult:
    """Restore an export, compare each queue with its record, and store the result.

    The live server is not compared, because it keeps changing and an export is not a point-in-time
    snapshot.

    Raises:
        ArchiveError: `archive.store`.
        ServerError: The temporary server is unavailable, exited or does not fit in memory.
    """
    guard = MemoryGuard(restore_memory.build_memory_error)

    def check_progress() -> None:
        guard.raise_if_exhausted()
        checkpoint()

    with guard.running(), temporary_folder("prove") as folder:
        path = folder / "export.jsonl"
        try:
            storage.write_file(
                path, storage.iter_with_checkpoints(storage.read(store, record), check_progress)
            )
        except ArchiveError as error:
            if error.code != "archive.damaged":
                raise
            storage.mark_damaged(store, record.time_ms)
            differences = [f"{error.what}: {error.why}"]
        else:
            logger.debug("restore test: the following restore goes to a temporary server")
            databases = 1 + max((state.db for state in record.queues), default=0)
            with _temporary_server(program, folder, databases) as conn:
                differences = [*_restore_and_compare(conn, path, record, check_progress)]
    point = format_time_ms(record.time_ms)
    result = RestoreTestResult(
        time_ms=clock.now_ms(),
        position=point,
        keys=0,
        jobs=record.jobs,
        queues=len(record.queues),
        differences=tuple(differences),
    )
    return segments.append_restore_test(store, result)


@contextmanager
def _temporary_server(
    binary: str | None, folder: Path, databases: int
) -> Iterator[RedisConnection]:
    server = servers.choose_server(binaries.iter_candidates(binary, None)).server
    settings = ("--save", "", "--databases", str(databases))
    try:
        with temp_server.run_temporary_server(server.path, folder, settings) as (conn, _address):
            yield conn
    except (temp_server.ServerExitedError, OSError) as error:
        raise ServerError(
            "server.exited",
            f"cannot restore the export into {server}",
            why=str(error) or "the temporary server exited",
            do="check that this machine has enough memory for all jobs, or pass another binary "
            "with --server",
        ) from error


def _restore_and_compare(
    conn: RedisConnection, path: Path, record: ExportRecord, checkpoint: Checkpoint
) -> Iterator[str]:
    saved = read_summary(path)
    yield from saved.gaps
    yield from (f"line {number}: {cause}" for number, cause in saved.causes.items())
    version = 0 if all(saved.releases.values()) else DEFAULT_BULLMQ_VERSION
    restore.restore(conn, path, saved, lambda _jobs: checkpoint(), release=version)
    for state in record.queues:
        with keyspace.using_database(conn, state.db):
            queue = Queue(state.prefix, state.queue)
            if not conn.call("EXISTS", queue.key("0:0")):  # in Bull it may be a job
                conn.call("LREM", queue.key("wait"), 0, "0:0")  # the marker that wakes BullMQ 4
            snapshots = queues.snapshot_queues(conn, [queue])
        # Only totals can be compared: a job that was active returns as waiting.
        restored = sum(snapshots[0].counts.values()) if snapshots else 0
        if restored != (exported := state.jobs - state.counts.get(ORPHANED, 0)):
            yield f"{state.name}: {restored:,} of {exported:,} jobs were restored"
