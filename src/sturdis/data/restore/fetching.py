"""Downloads and verifies a restore point, writing it out as AOF files.

The server loads the files during the download. See
docs/decisions/archive.md#loading-while-it-is-fetched.
"""

import contextlib
import mmap
import os
import time
from collections import deque
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass
from pathlib import Path

import hiredis
from msgspec import Struct
from msgspec.structs import replace

from sturdis.data.archive import layout
from sturdis.data.archive.layout import SnapshotRecord, StreamSegment
from sturdis.data.archive.records import segments
from sturdis.data.archive.stores.store import Store
from sturdis.data.archive.stream import wire
from sturdis.data.archive.stream.translation import Translator
from sturdis.data.restore import plan
from sturdis.data.restore.plan import RestoreObjects
from sturdis.errors import ArchiveError, DataError
from sturdis.model.aof import guard, resp
from sturdis.model.aof.copying import CopyProgress
from sturdis.model.aof.manifest import FileKind, Manifest, ManifestEntry
from sturdis.model.rdb import checksum
from sturdis.model.rdb.records import CHECKSUM_BYTES, HEADER_BYTES

BASE_FILENAME = b"appendonly.aof.1.base.rdb"
INCREMENT_FILENAME = b"appendonly.aof.1.incr.aof"
MANIFEST = Manifest(
    (
        ManifestEntry(BASE_FILENAME, 1, FileKind.BASE),
        ManifestEntry(INCREMENT_FILENAME, 1, FileKind.INCREMENT),
    )
)

GATE_FILENAME = b"gate"
DOWNLOAD_MANIFEST = Manifest(
    (
        ManifestEntry(BASE_FILENAME, 1, FileKind.BASE),
        ManifestEntry(GATE_FILENAME, 1, FileKind.INCREMENT),
        ManifestEntry(INCREMENT_FILENAME, 2, FileKind.INCREMENT),
    )
)
"""The manifest during the download. The server blocks on `GATE_FILENAME` until the AOF is
complete."""

MAX_LOAD_BYTES_PER_SECOND = 300_000_000
"""Estimated maximum snapshot load rate, in bytes per second.

Jobs of 1 kB load at 250 MB/s, larger ones faster. A server that overtakes the download is
restarted, so a wrong guess only costs time.
"""

HEAD_START_BYTES = 1 << 25
"""Bytes to download before starting the server, since download and load rates fluctuate."""

FEED_BYTES = 1 << 14
"""Parser input chunk size. hiredis shifts its remaining buffer after each kilobyte parsed."""

ProgressCallback = Callable[[CopyProgress], None]


class DownloadResult(Struct, frozen=True):
    """The restore point that a download has reached."""

    record: SnapshotRecord
    """The snapshot's metadata record."""
    position: str
    time_ms: int
    """Time of the last downloaded write."""
    segments: int
    is_latest: bool
    """Whether this is the latest point in the backup."""
    left_out: tuple[str, ...] = ()
    """Keys and other data that were omitted because they require a newer server."""
    idempotent_streams: tuple[str, ...] = ()
    """Streams that were restored without their XADD IDMP records."""


@dataclass(frozen=True)
class PointContent:
    """The data of a restore point, which is downloaded as it is read."""

    record: SnapshotRecord
    snapshot: Iterator[bytes]
    stream: Iterator[tuple[bytes, DownloadResult]]
    segments: int


def open_point(store: Store, selection: RestoreObjects) -> PointContent:
    """Read a restore point's snapshot record, and prepare to download its data."""
    record = segments.read_record(store, selection.chain, selection.snapshot)
    return PointContent(
        record=record,
        snapshot=segments.read_snapshot(store, selection.chain, selection.snapshot, record),
        stream=iter_stream(store, selection, record),
        segments=sum(part.count for part in selection.segments),
    )


class RestoreDownload:
    """Downloads AOF files that a server can start loading before they are complete.

    Raises:
        ArchiveError: `archive.moment` if an object is damaged. The message includes
            the last intact restore point.
        OSError: The files cannot be written.
    """

    def __init__(
        self,
        store: Store,
        selection: RestoreObjects,
        parts: Path,
        on_progress: ProgressCallback,
        *,
        for_any_user: bool = False,
        content: PointContent | None = None,
    ) -> None:
        """Download enough of the snapshot for a server to start.

        Args:
            store: The backup location.
            selection: The objects that make up the restore point.
            parts: An empty directory for the AOF files.
            on_progress: Called with progress updates.
            for_any_user: Make the files loadable regardless of the `default` user's ACL.
            content: The data to write instead of the whole restore point.
        """
        self._for_any_user = for_any_user
        self._translator: Translator | None = None
        self._content = content or open_point(store, selection)
        self._aof_dir = parts
        self._on_progress = on_progress
        self.record = self._content.record
        (parts / guard.MANIFEST_FILENAME).write_bytes(DOWNLOAD_MANIFEST.write())
        # The server checks that all files exist first.
        (parts / os.fsdecode(INCREMENT_FILENAME)).touch()
        self._snapshot = self._write_snapshot()
        started_at = time.monotonic()
        for completed in self._snapshot:
            if has_enough_head_start(completed, self.record.size, time.monotonic() - started_at):
                break

    @property
    def is_translated(self) -> bool:
        """Whether the files are rewritten for the embedded server."""
        return self._translator is not None

    def finish_snapshot(self) -> Path:
        """Download the rest of the snapshot, and return its path."""
        for _done in self._snapshot:
            pass
        return self._aof_dir / os.fsdecode(BASE_FILENAME)

    def translate(self) -> None:
        """Rewrite the snapshot for the embedded server; `finish` then translates the stream.

        Raises:
            ValueError, IndexError: The snapshot contains an unknown type.
        """
        base = self.finish_snapshot()
        self._translator = Translator()
        with base.open("rb") as file, mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ) as data:
            base.unlink()
            with base.open("xb") as translated:
                for chunk in self._translator.translate_snapshot(data):
                    translated.write(chunk)
                    completed = min(translated.tell(), len(data))
                    self._on_progress(
                        CopyProgress("translating the snapshot", completed, len(data), "bytes")
                    )

    def finish(self) -> DownloadResult:
        """Download the rest of the snapshot, and the stream up to the restore point."""
        self.finish_snapshot()
        translator = self._translator
        total = self._content.segments
        with (self._aof_dir / os.fsdecode(INCREMENT_FILENAME)).open("wb") as increment:
            increment.write(translator.get_field_expiry_commands() if translator else b"")
            for body, fetched in self._content.stream:
                if translator:
                    increment.write(translator.translate_stream(body))
                else:
                    increment.write(strip_transactions(body) if self._for_any_user else body)
                self._on_progress(
                    CopyProgress("fetching later writes", fetched.segments, total, "segments")
                )
        if translator is None:
            return fetched
        streams = translator.idempotent_streams()
        return replace(fetched, left_out=translator.list_omitted(), idempotent_streams=streams)

    def _write_snapshot(self) -> Iterator[int]:
        """Write the base file, and yield its size after each chunk."""
        completed = 0
        with (self._aof_dir / os.fsdecode(BASE_FILENAME)).open("xb") as base:
            for chunk in self._content.snapshot:
                base.write(chunk)
                completed += len(chunk)
                self._on_progress(
                    CopyProgress("fetching the snapshot", completed, self.record.size, "bytes")
                )
                yield completed


def strip_transactions(body: bytes) -> bytes:
    """Strip MULTI and EXEC from a part of the stream that holds only complete commands.

    When loading a transaction, the server skips commands that the `default` user is not allowed to
    run. See docs/decisions/persistence.md#transactions-at-a-restart.
    """
    if resp.MULTI not in body:
        return body
    return b"".join(
        hiredis.pack_command(tuple(args))  # type: ignore[arg-type]  # its stub allows one word
        for args in iter_commands(body)  # parsed, since a job's data may look like MULTI
        if len(args) > 1 or args[0].upper() not in (b"MULTI", b"EXEC")
    )


def iter_commands(body: bytes) -> Iterator[list[bytes]]:
    """Parse a part of the stream that holds only complete commands."""
    reader = hiredis.Reader()
    for start in range(0, len(body), FEED_BYTES):
        reader.feed(body[start : start + FEED_BYTES])
        while args := reader.gets():
            yield args


def iter_verified(snapshot: Iterable[bytes]) -> Iterator[bytes]:
    """Yield a snapshot's chunks, then raise `data.not_proven` if its RDB checksum is wrong."""
    crc = 0
    head = b""
    tail = b""
    for chunk in snapshot:
        crc = checksum.crc64(chunk, crc)
        head += chunk[: HEADER_BYTES - len(head)]
        tail = (tail + chunk[-CHECKSUM_BYTES:])[-CHECKSUM_BYTES:]
        yield chunk
    # Given only the head and tail, this passes only for files written without a checksum.
    if crc != 0 and not checksum.passes_checksum(head + tail):
        raise build_load_error("the snapshot's checksum does not match")


def build_load_error(why: str) -> DataError:
    """Build the error for a restore point that the temporary server rejects."""
    return DataError(
        "data.not_proven",
        "the server cannot load this restore point",
        why=why,
        do="add --server PATH with a binary of the version that was backed up",
    )


def has_enough_head_start(completed: int, size: int, seconds: float) -> bool:
    """Return whether the snapshot download will finish before a server could load it.

    Args:
        completed: Bytes downloaded.
        size: Total size in bytes.
        seconds: Elapsed time.
    """
    return (
        completed >= HEAD_START_BYTES
        and (size - completed) * seconds / completed <= size / MAX_LOAD_BYTES_PER_SECOND
    )


@contextlib.contextmanager
def create_fifo_gate(path: Path) -> Iterator[Callable[[], None]]:
    """Block a server that opens `path` until the yielded function is called.

    The file is a FIFO with size 0, so the server treats it as an empty incremental file.
    """
    os.mkfifo(path, 0o600)
    with contextlib.ExitStack() as descriptors:

        def release() -> None:
            # Open a reader first: a writer alone would block if the server has exited.
            for flags in (os.O_RDONLY | os.O_NONBLOCK, os.O_WRONLY):
                descriptors.callback(os.close, os.open(path, flags | os.O_CLOEXEC))

        yield release
    path.unlink(missing_ok=True)  # an AOF rewrite removes it


def iter_stream(
    store: Store, selection: RestoreObjects, record: SnapshotRecord
) -> Iterator[tuple[bytes, DownloadResult]]:
    """Yield the stream from the snapshot to the restore point, with each part's position.

    The first part is empty, and ends at the snapshot.

    Raises:
        ArchiveError: `archive.moment` if an object is damaged. The message includes
            the last intact restore point.
    """
    position = layout.format_position(record.history, record.offset)
    fetched = DownloadResult(
        record=record,
        position=position,
        time_ms=record.time_ms,
        segments=0,
        is_latest=selection.reaches_end,
    )
    yield b"", fetched
    for segment in _iter_segments(store, selection, record):
        body, fetched = _truncate_segment(segment, selection, fetched)
        yield body, fetched
        if not fetched.is_latest and not body:
            return


def read_segment_remainder(store: Store, selection: RestoreObjects) -> tuple[StreamSegment, bytes]:
    """Return the segment that contains the restore point, and its bytes after that point.

    Args:
        store: The backup location.
        selection: The objects for a restore to an offset after the snapshot.

    Raises:
        ArchiveError: `archive.damaged` or `archive.store`.
    """
    end_offset = selection.until_offset or 0
    last_object = segments.read_segments(store, selection.chain, selection.segments[-1:])
    (last,) = deque(
        (segment for segment in last_object if segment.head.start < end_offset), maxlen=1
    )
    return last, last.body[last.prefix + end_offset - last.head.start :]


def _iter_segments(
    store: Store, selection: RestoreObjects, record: SnapshotRecord
) -> Iterator[StreamSegment]:
    chain = selection.chain
    first = selection.snapshot
    last_ms = first.time_ms
    try:
        for segment in segments.read_chained(
            store, chain, objects=selection.segments, number=first.number, before=record.chain_end
        ):
            yield segment
            last_ms = segment.head.time_ms
    except ArchiveError as error:
        if error.code != "archive.damaged":
            raise
        raise plan.after_damage_error(error, last_ms) from error


def _truncate_segment(
    segment: StreamSegment, selection: RestoreObjects, previous: DownloadResult
) -> tuple[bytes, DownloadResult]:
    """Return a segment up to the restore point, ending with a complete command or transaction."""
    head = segment.head
    end_offset = selection.until_offset
    is_later = selection.until_ms is not None and head.time_ms > selection.until_ms
    if is_later or (end_offset is not None and head.start >= end_offset):
        return b"", replace(previous, is_latest=False)
    body = segment.body
    end = head.end
    if end_offset is not None and end_offset < head.end:
        pending = wire.ReplicationBuffer(0, 0)
        pending.feed(body[: segment.prefix + end_offset - head.start])
        body = body[: pending.end]
        end = head.start + pending.end - segment.prefix
    is_latest = previous.is_latest and end == head.end
    position = layout.format_position(head.history, end)
    return body, DownloadResult(
        record=previous.record,
        position=position,
        time_ms=head.time_ms,
        segments=previous.segments + 1,
        is_latest=is_latest,
    )
