"""The `restore` command: select, download, verify and install a restore point."""

import os
import re
import shutil
from collections import deque
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from functools import partial
from pathlib import Path

from msgspec import Struct, field
from msgspec.structs import replace

from sturdis.access.bullmq import queues
from sturdis.access.connect.connected_server import ConnectedServer
from sturdis.access.connect.server import at_address
from sturdis.access.local import archives, binaries, memory_guard, signals
from sturdis.access.local.aof_guard import iter_chunks
from sturdis.access.local.archives import KnownArchive
from sturdis.access.local.temporary import temporary_folder
from sturdis.access.redis.client import RedisConnection, RefusedError, execute_pipeline
from sturdis.access.temp_server import DISABLE_DEFAULT_USER_ARGS, ServerExitedError
from sturdis.data.archive.layout import Chain
from sturdis.data.archive.process import lease
from sturdis.data.archive.process.restore_memory import build_restore_memory_error
from sturdis.data.archive.records import segments
from sturdis.data.archive.stores.opening import open_store
from sturdis.data.archive.stream import limits
from sturdis.data.archive.stream.damage import recording_damage
from sturdis.data.archive.stream.loss.deletions import DeletionEvent
from sturdis.data.restore import fetching, plan
from sturdis.data.restore.fetching import (
    BASE_FILENAME,
    DOWNLOAD_MANIFEST,
    GATE_FILENAME,
    INCREMENT_FILENAME,
    MANIFEST,
    DownloadResult,
    ProgressCallback,
    RestoreDownload,
)
from sturdis.data.restore.jobs import DELETE_MIGRATION_MARKER, find_n8n_queues, prepare_queue
from sturdis.data.restore.live import (
    ServerCopier,
    build_cleanup_commands,
    choose_dialect,
    count_libraries,
    find_staging_databases,
    get_server_version,
    require_unused,
)
from sturdis.data.restore.plan import AtOffset, ChainGap, Latest, RequestedPoint
from sturdis.data.restore.points import FlushPredicate, select_restore_objects
from sturdis.data.restore.queue_fetching import QueueFetcher
from sturdis.data.shared.copy_folder import CopyDestination, find_installed_server
from sturdis.data.shared.job_states import CorrectiveCommand
from sturdis.data.shared.scratch_server import LoadedTempServer, TemporaryDataDir
from sturdis.errors import DataError, SturdisError, TargetError
from sturdis.model import servers
from sturdis.model.aof import guard
from sturdis.model.aof.copying import AofLocation, CopyProgress
from sturdis.model.bullmq.queues import Queue, QueueSnapshot
from sturdis.model.running_command import get_store, suggest_again
from sturdis.model.servers import ServerBinary, ServerVersion
from sturdis.model.target import TargetRequest

OTHER_DATA_ERROR_CODES = ("server.no_memory", "data.newer_server")
"""Errors that loading only the queues may avoid."""


class RestoreResult(Struct, frozen=True):
    """The result of a restore."""

    destination: str = field(name="place")
    """The destination directory or server address, or an empty string for a dry run."""
    time_ms: int
    """The time of the last restored write."""
    position: str
    """The replication ID and offset of the last restored write, in `--to` format."""
    is_latest: bool
    """Whether this is the latest restore point in the backup."""
    unfinished_ms: int | None
    """Start time of a later, incomplete snapshot, or None if there is none.

    An incomplete snapshot means that the backup is missing newer writes."""
    paused: bool
    """Whether the restored queues were paused."""
    jobs: Mapping[str, Mapping[str, int]]
    """Job counts by queue and state."""
    keys: int
    libraries: int
    """The number of function libraries."""
    gaps: tuple[ChainGap, ...] = ()
    """Gaps in the backup that could hide a more recent bulk deletion."""
    server: str | None = None
    """The server binary that `sturdis up` would use, or None if `--server` is required."""
    described: str = ""
    """Description of the target server and the source of its address, if there is a target."""
    idempotent_streams: tuple[str, ...] = ()
    """Streams restored without their XADD IDMP records and settings."""
    n8n_queues: tuple[str, ...] = ()
    """Queues that were left running despite `paused`, because n8n discards paused jobs."""

    @property
    def has_paused_queues(self) -> bool:
        """Whether any queue has to be resumed."""
        return self.paused and len(self.jobs) > len(self.n8n_queues)


@dataclass(frozen=True)
class RestoreRequest:
    """Options that select a backup and restore point and control how it is loaded."""

    store: str
    """The URL or path of the backup location."""
    wanted: RequestedPoint
    server: str | None = None
    """The binary for the temporary server, or None to use an installed or embedded one."""
    pause: bool | None = None
    """Whether to pause the queues. If None, pause them unless no later writes can exist."""
    has_later_writes: bool = False
    """Whether the destination is known to have data that the restore point lacks."""


def restore(
    request: RestoreRequest, folder: Path, on_progress: ProgressCallback = lambda _step: None
) -> RestoreResult:
    """Restore a backup into a new directory.

    All checksums are verified and the files are test-loaded before they are moved into place.

    Args:
        request: The restore point.
        folder: The destination directory, which must be empty or not exist.
        on_progress: Progress callback.

    Raises:
        UsageError: `usage.store`.
        ArchiveError: `archive.moment` if the point is not in the backup, or another
            code such as `archive.damaged`.
        DataError: The directory is not empty or not writable, verification failed
            (`data.not_proven`), or the data needs a newer server (`data.newer_server`).
        ServerError: No server binary was found, or `server.no_memory`.
    """
    session = RestoreSession(request, on_progress)
    archives.load_archive_record(folder)  # fail early if a newer version wrote the record
    files = CopyDestination(folder, suggest_again("restore", get_store(), "--into", "DIR"))
    with signals.interrupt_on_signal(), recording_damage(session.store), files.open_work_dir():
        loading = session.load(files, *NO_CHECKSUM_ARGS, for_any_user=True, is_kept=True)
        with loading as (fetched, temp_server, binary):
            restored = session.prepare(fetched, temp_server)
        with files.translate_write_errors():
            _fsync_file(files.parts / os.fsdecode(INCREMENT_FILENAME))  # the server appended to it
        origin = AofLocation(request.store, str(files.parts), guard.MANIFEST_FILENAME, binary)
        copied = files.finish(origin, MANIFEST, 0)
    source_archive = KnownArchive(str(session.store), session.last_chain, is_source=True)
    archives.save_archive_record(
        Path(copied.folder), source_archive
    )  # so a server can resume that backup
    return replace(
        restored, destination=copied.folder, server=find_installed_server(Path(copied.folder))
    )


def preview_restore(
    request: RestoreRequest, on_progress: ProgressCallback = lambda _step: None
) -> RestoreResult:
    """Load a restore point into a temporary server and summarize its contents.

    Raises:
        SturdisError: Same as `restore`.
    """
    with temporary_restore(request, on_progress) as (restored, _scratch):
        return restored


class RestoreDestination(Struct, frozen=True):
    """An empty, unused server that can receive a full restore."""

    server: ConnectedServer
    release: ServerVersion | None


def check_destination(target: TargetRequest) -> RestoreDestination:
    """Check that a server is empty and has no clients.

    Raises:
        TargetError: `target.in_use`, `target.refused`, or the server is unreachable.
    """
    connected = at_address(target, redis_url=True)
    connected.require_one_server("restore", "restore into a single server, or pass --into DIR")
    connected.require_master("restore")
    with RedisConnection(connected.address) as conn:
        require_unused(conn, connected.address)
        return RestoreDestination(connected, get_server_version(conn))


@contextmanager
def stage_restore(
    request: RestoreRequest, into: RestoreDestination, on_progress: ProgressCallback
) -> Iterator[tuple[RestoreResult, Callable[[], None]]]:
    """Load a restore point, and yield the plan and a function that applies it."""
    address = into.server.address
    with (
        temporary_restore(request, on_progress, into.release) as (point, temp_server),
        wrap_target_errors(),
    ):
        database_note = f" (keys keep their own databases, not {address.db})" if address.db else ""
        restored = replace(
            point, destination=str(address), described=into.server.description + database_note
        )
        dialect = choose_dialect(temp_server.conn, into.release, address)

        def write() -> None:
            with RedisConnection(address, reply_seconds=None) as conn:
                require_unused(conn, address)
                copier = ServerCopier(
                    source=temp_server.conn,
                    target=conn,
                    address=address,
                    on_progress=on_progress,
                    dialect=dialect,
                )
                copier.run(sorted(temp_server.keys()), restored.keys)

        yield restored, write


class _TargetFailedError(Exception):
    """Wraps a destination server error to distinguish it from a temporary server error."""

    def __init__(self, error: TargetError) -> None:
        self.error = error


@contextmanager
def wrap_target_errors() -> Iterator[None]:
    """Wrap any `TargetError` so that it is not attributed to the temporary server."""
    try:
        yield
    except TargetError as error:
        raise _TargetFailedError(error) from error


@contextmanager
def temporary_restore(
    request: RestoreRequest, on_progress: ProgressCallback, target: ServerVersion | None = None
) -> Iterator[tuple[RestoreResult, LoadedTempServer]]:
    """Restore to a temporary server, prepare its queues, and yield (result, server).

    Raises:
        SturdisError: Same as `restore`.
    """
    session = RestoreSession(request, on_progress, target)
    try:
        with (
            recording_damage(session.store),
            temporary_server_at(session) as (fetched, temp_server),
        ):
            yield session.prepare(fetched, temp_server), temp_server
    except _TargetFailedError as wrapper:
        raise wrapper.error from wrapper.error.__cause__


@contextmanager
def temporary_server_at(
    restoring: "RestoreSession", *, for_any_user: bool = False, fetcher: QueueFetcher | None = None
) -> Iterator[tuple[DownloadResult, LoadedTempServer]]:
    """Run a temporary server that holds the unmodified data of a restore point.

    Anything listed in `DownloadResult.left_out` is omitted. That never includes queue data.

    Args:
        restoring: The restore session.
        for_any_user: Write and load the files the same way as a directory restore.
        fetcher: If given, keys that belong to no queue may be omitted too.

    Raises:
        SturdisError: Same as `restore`.
    """
    with signals.interrupt_on_signal(), temporary_folder("restore") as folder:
        files = CopyDestination(folder / "data", is_temporary=True)
        loading = restoring.load(
            files,
            *NO_CHECKSUM_ARGS,
            *NO_COMPRESSION_ARGS,
            for_any_user=for_any_user,
            fetcher=fetcher,
        )
        with files.open_work_dir(), loading as (fetched, temp_server, _program):
            yield fetched, temp_server


@contextmanager
def load_queues(
    session: "RestoreSession", fetcher: QueueFetcher
) -> Iterator[tuple[DownloadResult, LoadedTempServer]]:
    """Run a temporary server that holds at least the queues of a restore point.

    Raises:
        SturdisError: Same as `restore`.
    """
    with memory_guard.ensure_guard(build_restore_memory_error) as guard, ExitStack() as stack:
        loaded = None
        try:
            loaded = stack.enter_context(temporary_server_at(session, fetcher=fetcher))
        except SturdisError as error:
            if fetcher.must_filter or error.code not in OTHER_DATA_ERROR_CODES:
                raise
        if loaded is None:  # the fetcher's sample may have missed the other data
            fetcher.must_filter = True
            guard.reset()
            loaded = stack.enter_context(temporary_server_at(session, fetcher=fetcher))
        yield loaded


def make_flush_checker(
    store: str, server: str | None, on_progress: ProgressCallback, names: Collection[Queue] = ()
) -> FlushPredicate:
    """Return a function that checks whether a flush deleted jobs by loading the prior data.

    If `names` is given, only jobs in those queues are considered.
    """
    bases = {queue.base for queue in names}

    def has_deleted_jobs(flush: DeletionEvent) -> bool:
        request = RestoreRequest(store, AtOffset(flush.offset, flush.history), server)
        with load_queues(RestoreSession(request, on_progress), QueueFetcher()) as (
            _fetched,
            temp_server,
        ):
            staging = set(find_staging_databases(temp_server.conn))
            temp_server.conn.call("SELECT", 0)
            return any(
                any(snapshot.counts.values())
                for snapshot, db in iter_queue_snapshots(temp_server.conn, is_alone=True)
                if flush.db in (None, db) and db not in staging
                if not bases or snapshot.queue.base in bases
            )

    return has_deleted_jobs


class RestoreSession:
    """Runs a restore by selecting objects, downloading them and preparing the queues.

    Args:
        request: The restore point.
        on_progress: Progress callback.
        target: The version of the running destination server, if any.
        chains: The chains from a recent listing. If empty, the backup location is listed.
    """

    def __init__(
        self,
        request: RestoreRequest,
        on_progress: ProgressCallback,
        target: ServerVersion | None = None,
        chains: tuple[Chain, ...] = (),
    ) -> None:
        self._target = target
        self._request = request
        self._on_progress = on_progress
        self.store = open_store(request.store)
        # Read first, so that the listing has everything that was stored by then.
        may_be_final = isinstance(request.wanted, Latest) and not request.has_later_writes
        self._has_followed_to_end = may_be_final and lease.has_followed_to_end(self.store)
        self._chains = chains or segments.load_chains(self.store)
        deleted_jobs = make_flush_checker(request.store, request.server, on_progress)
        self.selection = select_restore_objects(
            self.store, self._chains, request.wanted, deleted_jobs
        )

    @property
    def last_chain(self) -> str:
        """The name of the last chain that can be restored."""
        return [chain.name for chain in self._chains if chain.snapshots][-1]

    def fetch(
        self,
        files: CopyDestination,
        *,
        for_any_user: bool = False,
        fetcher: QueueFetcher | None = None,
    ) -> tuple[RestoreDownload, ServerBinary]:
        """Start the download, and return it with a server binary that can read the snapshot.

        Raises:
            ServerError: No server is installed, or the requested one was not found.
            DataError: `data.newer_server`.
        """
        download = self._download(files, fetcher, for_any_user=for_any_user)
        with (files.parts / os.fsdecode(BASE_FILENAME)).open("rb") as base:
            format_ = servers.parse_rdb_format(base.read(servers.RDB_HEADER_BYTES))
        source_version = servers.parse_server_version(download.record.server)
        candidates = binaries.list_usable(self._request.server)
        readers = [
            server for server in candidates if not format_ or servers.can_read_rdb(server, format_)
        ]
        has_compatible_reader = any(
            not source_version or servers.can_read(server, source_version) for server in readers
        )
        if not has_compatible_reader and (binary := limits.find_translation_server(candidates)):
            _translate_snapshot(files, download)
            return download, binary
        if not readers:
            why = (
                f"it uses format {format_}, and this machine has {', '.join(map(str, candidates))}"
            )
            raise limits.no_compatible_server_error(download.record.server, why)
        return download, plan.choose_temp_server(readers, source_version, self._target)

    def _download(
        self, files: CopyDestination, fetcher: QueueFetcher | None, *, for_any_user: bool
    ) -> RestoreDownload:
        open_point = partial(fetching.open_point, self.store, self.selection)
        with files.translate_write_errors():
            return RestoreDownload(
                self.store,
                self.selection,
                files.parts,
                self._report_step,
                for_any_user=for_any_user,
                content=fetcher.fetch(open_point, files.work, self._report_step)
                if fetcher
                else None,
            )

    def _report_step(self, step: CopyProgress) -> None:
        if guard := memory_guard.get_active_guard():
            guard.raise_if_exhausted()
        self._on_progress(step)

    @contextmanager
    def load(
        self,
        files: CopyDestination,
        *settings: str,
        for_any_user: bool,
        is_kept: bool = False,
        fetcher: QueueFetcher | None = None,
    ) -> Iterator[tuple[DownloadResult, LoadedTempServer, ServerBinary]]:
        """Download the restore point and yield a temporary server that has loaded it.

        Raises:
            SturdisError: See `fetch` and `load_while_downloading`.
        """
        settings = (*settings, *(DISABLE_DEFAULT_USER_ARGS if for_any_user else ()))
        with ExitStack() as stack, ExitStack() as guarding:
            guard = guarding.enter_context(memory_guard.ensure_guard(build_restore_memory_error))
            download, program = self.fetch(files, for_any_user=for_any_user, fetcher=fetcher)
            try:
                running = stack.enter_context(
                    load_while_downloading(files, download, program, *settings, is_kept=is_kept)
                )
            except DataError as error:
                # The version alone does not show which modules the original server had loaded.
                fallback = limits.find_translation_server(
                    binaries.list_usable(self._request.server)
                )
                if error.code != "data.newer_server" or download.is_translated or not fallback:
                    raise
                with files.translate_write_errors():
                    shutil.rmtree(files.parts)
                    files.parts.mkdir(mode=0o700)
                download = self._download(files, fetcher, for_any_user=for_any_user)
                program = fallback
                _translate_snapshot(files, download)
                running = stack.enter_context(
                    load_while_downloading(files, download, program, *settings, is_kept=is_kept)
                )
            guarding.close()  # a restore that has started to write must not be interrupted
            guard.raise_if_exhausted()
            yield *running, program

    def prepare(self, fetched: DownloadResult, life: LoadedTempServer) -> RestoreResult:
        """Prepare the queues on the temporary server for workers, and count their jobs.

        Raises:
            DataError: `data.newer_server`, `data.not_proven`.
        """
        require_complete_data(fetched)
        require_loaded(life)
        last = self._chains[-1]
        unfinished_ms = last.started_ms if fetched.is_latest and not last.snapshots else None
        # Jobs that finished after the restore point would run again.
        is_final = fetched.is_latest and unfinished_ms is None and self._has_followed_to_end
        pause = not is_final if self._request.pause is None else self._request.pause
        _apply_changes(life.conn, build_cleanup_commands(life.conn))
        life.conn.call("SELECT", 0)
        snapshots = list(iter_queue_snapshots(life.conn, is_alone=True))
        exempt = find_n8n_queues(life.conn, snapshots) if pause and not self._request.pause else []
        changes = [
            change
            for queue, db in snapshots
            for change in prepare_queue(queue, db, pause=pause and queue.queue not in exempt)
        ]
        _apply_changes(life.conn, [DELETE_MIGRATION_MARKER, *changes])
        life.conn.call("SELECT", 0)
        counts = {str(queue.queue): _drop_zero_counts(queue.counts) for queue, _db in snapshots}
        return RestoreResult(
            destination="",
            time_ms=fetched.time_ms,
            position=fetched.position,
            is_latest=fetched.is_latest,
            unfinished_ms=unfinished_ms,
            paused=pause,
            jobs=counts,
            keys=sum(life.keys().values()),
            libraries=count_libraries(life.conn),
            gaps=self.selection.gaps,
            idempotent_streams=fetched.idempotent_streams,
            n8n_queues=tuple(map(str, exempt)),
        )


def _translate_snapshot(files: CopyDestination, download: RestoreDownload) -> None:
    with files.translate_write_errors():
        _verify_checksum(download.finish_snapshot())  # translation replaces the checksum
        try:
            download.translate()
        except (ValueError, IndexError) as error:
            raise limits.no_compatible_server_error(
                download.record.server, f"its snapshot: {error}"
            ) from error


def require_complete_data(fetched: DownloadResult) -> None:
    """Raise `data.newer_server` if data was omitted because the temporary server is too old."""
    if fetched.left_out:
        raise limits.unsupported_keys_error(fetched.record.server, fetched.left_out)


def require_loaded(scratch: LoadedTempServer) -> None:
    """Raise `data.not_proven` if the server rejected any command while loading the files."""
    if refused := scratch.read_load_errors():
        raise fetching.build_load_error("\n".join(refused))


def _apply_changes(conn: RedisConnection, changes: Sequence[CorrectiveCommand]) -> None:
    """Run the commands without a transaction, since AOF replay may skip transactions."""
    try:
        execute_pipeline(
            conn,
            (command for change in changes for command in (("SELECT", change.db), change.words)),
        )
    except RefusedError as error:
        raise fetching.build_load_error(str(error)) from error


_UNSUPPORTED_DATA_PATTERN = (
    "Unknown (RDB encoding|object) type|foreign type|handle RDB format version"
    "|Unknown command|no matching module"
)
"""Matches log lines from a server that is too old or lacks a module.

These do not indicate corruption, because the hashes have already been verified."""

NO_CHECKSUM_ARGS = ("--rdbchecksum", "no")
"""Server flags that skip the RDB checksum (1/7 of load time), which we verify in parallel."""

NO_COMPRESSION_ARGS = ("--rdbcompression", "no")
"""Server flags that disable DUMP compression, which takes longer than loading the data."""


@contextmanager
def load_while_downloading(
    files: CopyDestination,
    coming: RestoreDownload,
    program: ServerBinary,
    *settings: str,
    is_kept: bool = False,
) -> Iterator[tuple[DownloadResult, LoadedTempServer]]:
    """Finish a download while a temporary server loads it, then yield the running server.

    Args:
        files: The destination directory.
        coming: The download in progress.
        program: The server binary.
        settings: Additional server arguments.
        is_kept: Whether to fsync the files.

    Raises:
        ArchiveError: `archive.moment` if an object is damaged. The message includes
            the last intact restore point.
        DataError: `data.not_proven` or `data.not_writable`.
    """
    folder = TemporaryDataDir(files.work, program, DOWNLOAD_MANIFEST)
    all_fetched = list[DownloadResult]()

    def fetch_rest() -> None:
        with files.translate_write_errors():
            all_fetched.append(coming.finish())
            _verify_checksum(folder.get_path(BASE_FILENAME))
            release()
            for name in (BASE_FILENAME, INCREMENT_FILENAME) if is_kept else ():
                _fsync_file(folder.get_path(name))

    try:
        with ExitStack() as stack:
            with files.translate_write_errors():
                release = stack.enter_context(
                    fetching.create_fifo_gate(folder.get_path(GATE_FILENAME))
                )
            try:
                temp_server = stack.enter_context(
                    folder.run_server(*settings, meanwhile=fetch_rest)
                )
            except (
                ServerExitedError
            ):  # loading may have outrun the download, which has since finished
                temp_server = stack.enter_context(folder.run_server(*settings))
            yield all_fetched[0], temp_server
    except ServerExitedError as error:
        if re.search(_UNSUPPORTED_DATA_PATTERN, str(error)):
            why = f"{program} exited with: {error}"
            raise limits.no_compatible_server_error(coming.record.server, why) from error
        raise fetching.build_load_error(str(error)) from error


def _verify_checksum(base: Path) -> None:
    """Verify the RDB checksum, if present.

    The file is read in chunks because a memory-mapped file would stay resident.
    """
    deque(fetching.iter_verified(iter_chunks(base)), maxlen=0)


def matches_minor_version(server: ServerBinary, wanted: str) -> bool:
    """Return whether a binary matches a version such as `valkey 9.1.2`, ignoring the patch."""
    return str(server.release).rpartition(".")[0] == wanted.rpartition(".")[0]


def iter_queue_snapshots(
    conn: RedisConnection, *, is_alone: bool = False
) -> Iterator[tuple[QueueSnapshot, int]]:
    """Yield a snapshot of each queue with its database number.

    `is_alone` is passed to `list_all_queues`.
    """
    for db, names in queues.iter_queues_by_db(conn, is_alone=is_alone):
        for snapshot in queues.snapshot_queues(conn, names):
            yield snapshot, db


def _drop_zero_counts(counts: Mapping[str, int]) -> dict[str, int]:
    return {state: count for state, count in counts.items() if count}


def _fsync_file(path: Path) -> None:
    with path.open("rb") as file:
        os.fsync(file.fileno())
