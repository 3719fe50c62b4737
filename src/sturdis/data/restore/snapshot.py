"""Create snapshots from the backup itself, so the live server does not have to fork.

`archive snapshot` creates one locally. In a cluster, the nightly restore test creates it.
"""

import mmap
import os
import re
from collections import deque
from collections.abc import Iterable

from msgspec import Struct

from sturdis.access.local import signals
from sturdis.access.local.aof_guard import iter_chunks
from sturdis.access.local.temporary import temporary_folder
from sturdis.data.archive.layout import Chain, SnapshotRecord, StreamPosition, StreamSegment
from sturdis.data.archive.records import segments
from sturdis.data.archive.records.segments import SnapshotUpload
from sturdis.data.archive.stores.store import Store, exists
from sturdis.data.archive.stream.primary import ReplicationConnection
from sturdis.data.restore.fetching import INCREMENT_FILENAME, ProgressCallback
from sturdis.data.restore.plan import Latest
from sturdis.data.restore.run import (
    RestoreRequest,
    RestoreSession,
    load_while_downloading,
    matches_minor_version,
    require_loaded,
)
from sturdis.data.shared.copy_folder import CopyDestination
from sturdis.errors import DataError, ServerError
from sturdis.model import servers
from sturdis.model.running_command import suggest_archive
from sturdis.model.servers import ServerBinary

NO_EXPIRY_ARGS = ("--replicaof", "127.0.0.1 0")
"""Server flags that disable key expiry by replicating from a nonexistent master.

The data is historical, and a later PERSIST or EXPIRE command might extend a key's TTL."""

_SCRIPT_CALL_PATTERN = re.compile(rb"\*\d+\r\n\$\d\r\nEVAL(?:SHA)?\r\n", re.IGNORECASE)


class SnapshotResult(Struct, frozen=True):
    """The result of creating a snapshot."""

    time_ms: int
    """The point in time that the snapshot represents."""
    size: int
    """The uncompressed size in bytes."""
    segments: int
    """The number of segments that a restore can skip, or 0 if no snapshot was created."""
    offset: int = 0
    """The replication offset of the snapshot."""


def create_snapshot(
    address: str,
    server: str | None,
    on_progress: ProgressCallback = lambda _step: None,
    chains: tuple[Chain, ...] = (),
) -> SnapshotResult:
    """Load the latest restore point and store a new snapshot after the last segment.

    Args:
        address: The backup location.
        server: The server binary, or None for an installed one of the backed-up version.
        on_progress: Progress callback.
        chains: The chains from a recent listing, which then determine the latest point.

    Raises:
        ServerError: `server.missing` if the required server version is not installed.
        SturdisError: Same as `restore`.
    """
    session = RestoreSession(RestoreRequest(address, Latest(), server), on_progress, chains=chains)
    store = session.store
    selection = session.selection
    if not selection.segments:
        return SnapshotResult(selection.snapshot.time_ms, 0, 0, selection.snapshot.offset)
    (last,) = deque(segments.read_segments(store, selection.chain, selection.segments[-1:]), 1)
    with signals.interrupt_on_signal(), temporary_folder("snapshot") as folder:
        files = CopyDestination(folder / "data", is_temporary=True)
        with files.open_work_dir():
            download, binary = session.fetch(files)
            version = _resolve_snapshot_version(binary, download.record.server)
            with load_while_downloading(files, download, binary, *NO_EXPIRY_ARGS) as (
                fetched,
                temp_server,
            ):
                require_loaded(temp_server)
                _reject_replicated_scripts(files, fetched.record.server)
                keys = sum(temp_server.keys().values())
                manifest = temp_server.rewrite()
            if manifest is None or manifest.base is None:
                raise DataError(
                    "data.not_proven",
                    "no snapshot was created",
                    why="the temporary server did not rewrite its append-only file",
                    do=f"pass a binary of {version}:\n"
                    f"  {suggest_archive('snapshot', '--server', 'PATH')}",
                )
            content = iter_chunks(files.parts / os.fsdecode(manifest.base.name))
            origin = SnapshotOrigin(version, keys, fetched.record.address)
            size = _upload_snapshot(store, selection.chain, last, origin=origin, content=content)
    return SnapshotResult(last.head.time_ms, size, fetched.segments, last.head.end)


def _reject_replicated_scripts(files: CopyDestination, source: str) -> None:
    """Refuse a stream that has scripts instead of their writes, as only Redis 6 can send.

    The server sends each script once, and then only its hash. A snapshot cannot store scripts, so
    later writes could not be replayed from it.

    Raises:
        DataError: `data.not_proven`.
    """
    version = servers.parse_server_version(source)
    increment = files.parts / os.fsdecode(INCREMENT_FILENAME)
    if version is None or not version.is_too_old or not increment.stat().st_size:
        return
    with increment.open("rb") as file, mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ) as data:
        if _SCRIPT_CALL_PATTERN.search(data) is None:
            return
    raise DataError(
        "data.not_proven",
        "no snapshot was created",
        why=f"{source} replicates Lua scripts instead of their writes, so later writes could not "
        "be restored from a new snapshot",
        do="set lua-replicate-commands to yes on the server, which is the default",
    )


def snapshot_replica(
    server: ReplicationConnection, store: Store, chain: Chain, last: StreamSegment, archived: str
) -> SnapshotResult:
    """Upload a snapshot from a replica that has replayed the backup through a segment.

    Args:
        server: The replica. Replicas do not delete expired keys.
        store: The backup location.
        chain: The chain containing the segment.
        last: The last replayed segment.
        archived: The address of the backed-up server.

    Raises:
        ArchiveError: `archive.refused` or `archive.store`.
        TargetError: The server is not ready or has disconnected.
    """
    server.send_psync("?", -1)
    origin = SnapshotOrigin(server.server, server.keys, archived)
    size = _upload_snapshot(store, chain, last, origin=origin, content=server.read_snapshot())
    return SnapshotResult(last.head.time_ms, size, 0, last.head.end)


class SnapshotOrigin(Struct, frozen=True):
    """The source of a snapshot."""

    server: str
    """The server product and version that can read the snapshot."""
    keys: int
    address: str
    """The archived server's address."""


def _upload_snapshot(
    store: Store,
    chain: Chain,
    last: StreamSegment,
    origin: SnapshotOrigin,
    content: Iterable[bytes],
) -> int:
    """Upload a snapshot for the end of a segment and return its size, or 0 if it exists.

    An existing snapshot is not overwritten, because it would no longer match its record.
    """
    head = last.head
    position = StreamPosition(head.number + 1, head.end, head.time_ms)
    if exists(store, chain.record_name(position)):
        return 0
    upload = SnapshotUpload(content)
    store.upload(chain.snapshot_name(position), upload)
    record = SnapshotRecord(
        history=head.history,
        offset=head.end,
        time_ms=head.time_ms,
        server=origin.server,
        keys=origin.keys,
        size=upload.size,
        sha256=upload.sha256,
        chained=last.sha256,
        db=head.db,
        address=origin.address,
    )
    store.create(chain.record_name(position), segments.pack_record(record))
    return upload.size


def _resolve_snapshot_version(program: ServerBinary, wanted: str) -> str:
    """Return the server version to record for a snapshot written by `program`.

    Raise `server.missing` if the backed-up version, `wanted`, might not be able to read it.
    """
    version = str(program.release)
    source_version = servers.parse_server_version(wanted)
    if (
        source_version is not None and source_version.is_too_old
    ):  # such servers are restored by value anyway
        return version
    if not matches_minor_version(program, wanted):
        raise ServerError(
            "server.missing",
            (
                "cannot write the snapshot, because no "
                f"{wanted or 'server of the version that was backed up'} is installed"
            ),
            why=f"{version} might write a snapshot that the original version cannot read",
            do="pass a binary of that version:\n"
            f"  {suggest_archive('snapshot', '--server', 'PATH')}",
        )
    return wanted
