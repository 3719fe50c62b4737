"""Test an export by restoring it to a temporary server and counting its jobs."""

from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from sturdis.access import temp_server
from sturdis.access.bullmq import queues
from sturdis.access.bullmq.export_format import ORPHANED
from sturdis.access.local import binaries, clock
from sturdis.access.local.temporary import temporary_folder
from sturdis.access.redis import keyspace
from sturdis.access.redis.client import Link
from sturdis.data.archive import segments
from sturdis.data.archive.exports import storage
from sturdis.data.archive.exports.export_creation import Checkpoint
from sturdis.data.archive.exports.records import Record
from sturdis.data.archive.layout import Proof, shown_time
from sturdis.data.archive.stores.store import Store
from sturdis.errors import ArchiveError, ServerError
from sturdis.model import servers
from sturdis.model.bullmq.queues import Queue
from sturdis.queues import restore
from sturdis.text.logs import Logger

logger = Logger(__name__)

ANY_RELEASE = 5
"""The BullMQ version assumed for queues that record none. It affects only the order of jobs."""


def prove(
    store: Store, record: Record, program: str | None = None, checkpoint: Checkpoint = lambda: None
) -> Proof:
    """Restore an export, compare each queue with its record, and store the result.

    The live server is not compared, because it keeps changing and an export is not a point-in-time
    snapshot.

    Raises:
        ArchiveError: `archive.store`.
        ServerError: There is no scratch server, or it ended.
    """
    with temporary_folder("prove") as folder:
        path = folder / "export.jsonl"
        try:
            storage.write_file(path, _interruptible(storage.read(store, record), checkpoint))
        except ArchiveError as error:
            if error.code != "archive.damaged":
                raise
            differences = [f"{error.what}: {error.why}"]
        else:
            logger.debug("restore test: the following restore goes to a temporary server")
            databases = 1 + max((state.db for state in record.queues), default=0)
            with _scratch_server(program, folder, databases) as conn:
                differences = [*_differences(conn, path, record, checkpoint)]
    point = shown_time(record.time_ms)
    result = Proof(
        time_ms=clock.now_ms(),
        position=point,
        keys=0,
        jobs=record.jobs,
        queues=len(record.queues),
        differences=tuple(differences),
    )
    segments.store_proof(store, result)
    return result


def _interruptible(chunks: Iterator[bytes], checkpoint: Checkpoint) -> Iterator[bytes]:
    for chunk in chunks:
        checkpoint()
        yield chunk


@contextmanager
def _scratch_server(binary: str | None, folder: Path, databases: int) -> Iterator[Link]:
    server = servers.choose(binaries.offers(binary, None)).server
    settings = ("--save", "", "--databases", str(databases))
    try:
        with temp_server.serving(server.path, folder, settings) as (conn, _address):
            yield conn
    except (temp_server.EndedError, OSError) as error:
        raise ServerError(
            "server.exited",
            f"cannot restore the export into {server}",
            why=str(error) or "the temporary server exited",
            do="check that this machine has enough memory for all jobs, or pass another binary "
            "with --server",
        ) from error


def _differences(conn: Link, path: Path, record: Record, checkpoint: Checkpoint) -> Iterator[str]:
    saved = restore.read(path)
    yield from saved.gaps
    yield from (f"line {number}: {cause}" for number, cause in saved.causes.items())
    version = 0 if all(saved.releases.values()) else ANY_RELEASE
    restore.restore(conn, path, saved, lambda _jobs: checkpoint(), release=version)
    for state in record.queues:
        with keyspace.selected(conn, state.db):
            queue = Queue(state.prefix, state.queue)
            if not conn.call("EXISTS", queue.key("0:0")):  # in Bull it may be a job
                conn.call("LREM", queue.key("wait"), 0, "0:0")  # the marker that wakes BullMQ 4
            snapshots = queues.look(conn, [queue])
        # Only totals can be compared: a job that was active returns as waiting.
        restored = sum(snapshots[0].counts.values()) if snapshots else 0
        if restored != (exported := state.jobs - state.counts.get(ORPHANED, 0)):
            yield f"{state.name}: {restored:,} of {exported:,} jobs were restored"
