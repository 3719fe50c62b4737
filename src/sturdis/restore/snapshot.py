"""New snapshots from the archive itself: the live server is not asked, and does not fork.

`archive snapshot` makes one on this machine. In a cluster it is that of the server that has proven
the archive.
"""

import os
from collections.abc import Iterable

from msgspec import Struct

from sturdis import servers
from sturdis.archive import segments
from sturdis.archive.layout import Chain, Place, Segment, SnapshotRecord
from sturdis.archive.primary import Primary
from sturdis.archive.segments import SnapshotUpload
from sturdis.archive.store import Store
from sturdis.copy.folder import CopyFolder
from sturdis.errors import DataError, ServerError
from sturdis.local import signals
from sturdis.local.aof_guard import chunks
from sturdis.restore.fetching import Tell
from sturdis.restore.plan import Latest
from sturdis.restore.run import RestoreRequest, Restoring, is_release, loaded, temporary_folder
from sturdis.servers import Server

KEEPS_EXPIRED = ("--replicaof", "127.0.0.1 0")
"""A replica deletes no key that expires; nothing listens on port 0. The keys are those of a moment
that is past, and what follows may make them last: PERSIST, or a later expiry."""


class Made(Struct, frozen=True):
    """A snapshot that was stored."""

    time_ms: int
    """The moment that it is the state of."""
    size: int
    """Bytes, uncompressed."""
    segments: int
    """How many segments a restore of later moments no longer needs; 0: none was made."""


def make(address: str, server: str | None, tell: Tell = lambda _step: None) -> Made:
    """Load the last moment of an archive, and store its snapshot behind the last segment.

    Args:
        address: That of the archive's store.
        server: The program that makes it; None: one at hand of the release that was archived.
        tell: Called with how far it has come.

    Raises:
        ServerError: `server.missing`: no program of that release is at hand.
        SturdisError: As for `restore`.
    """
    restoring = Restoring(RestoreRequest(address, Latest(), server), tell)
    store, selection = restoring.store, restoring.selection
    if not selection.segments:
        return Made(selection.snapshot.time_ms, 0, 0)
    last = segments.read_object(store, selection.chain, selection.segments[-1])[-1]
    with signals.unwinding(), temporary_folder("snapshot") as folder:
        files = CopyFolder(folder / "data")
        with files.unfinished():
            coming, program = restoring.fetch(files)
            archived = _snapshot_release(program, coming.record.server)
            with loaded(files, coming, program, *KEEPS_EXPIRED) as (fetched, life):
                keys, manifest = sum(life.keys().values()), life.rewrite()
            if manifest is None or manifest.base is None:
                raise _not_made(archived)
            content = chunks(files.parts / os.fsdecode(manifest.base.name))
            origin = Origin(archived, keys, fetched.record.address)
            size = _store(store, selection.chain, last, origin, content)
    return Made(last.head.time_ms, size, fetched.segments)


def take(server: Primary, store: Store, chain: Chain, last: Segment, archived: str) -> Made:
    """Store the snapshot of a server that replicates the archive up to the end of a segment.

    Args:
        server: The server. While it is a replica, it deletes no key that expires.
        store: Where the archive is.
        chain: The one that the segment is of.
        last: The segment.
        archived: The address of the server that was archived.

    Raises:
        ArchiveError: `archive.refused`; `archive.store`.
        TargetError: It is not ready, or is gone.
    """
    server.follow("?", -1)
    origin = Origin(server.server, server.keys, archived)
    size = _store(store, chain, last, origin, server.snapshot())
    return Made(last.head.time_ms, size, 0)


class Origin(Struct, frozen=True):
    """What a snapshot was made of."""

    server: str
    """Product and version that can read it."""
    keys: int
    address: str
    """Where the archived server is."""


def _store(
    store: Store, chain: Chain, last: Segment, origin: Origin, content: Iterable[bytes]
) -> int:
    """Store the snapshot of the state behind a segment, and return its size; 0: there is one.

    Another would replace it, and not be what its record says.
    """
    head = last.head
    place = Place(head.number + 1, head.end, head.time_ms)
    if store.objects(chain.record(place)):
        return 0
    upload = SnapshotUpload(content)
    store.upload(chain.snapshot(place), upload)
    record = SnapshotRecord(
        head.history, head.end, head.time_ms, origin.server, origin.keys, upload.size,
        upload.sha256, last.sha256, head.db, origin.address,
    )  # fmt: skip
    store.create(chain.record(place), segments.packed_record(record))
    return upload.size


def _snapshot_release(program: Server, wanted: str) -> str:
    """Return the release to record for a new snapshot; refuse one that `wanted` may not read."""
    release, archived = str(program.release), servers.parse_release(wanted)
    if archived is not None and archived.too_old:  # it gets its data by value in any case
        return release
    if not is_release(program, wanted):
        raise ServerError(
            "server.missing",
            f"no {wanted or 'server of the archived release'} is at hand to write the snapshot",
            why=f"{release} may write one that it cannot read",
            do="sturdis archive snapshot --server PATH STORE, with that release",
        )
    return wanted


def _not_made(server: str) -> DataError:
    return DataError(
        "data.not_proven",
        "no snapshot was made",
        why="the server did not rewrite its file",
        do=f"sturdis archive snapshot --server PATH STORE, with {server}",
    )
