"""Reads and writes the objects of an archive, and verifies their checksums and hashes.

A segment is a piece of the replication stream, and a chain is a snapshot with the segments after
it. A record holds a snapshot's metadata. The marker is the object that identifies an archive.
"""

import contextlib
import hashlib
import itertools
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from concurrent.futures import Future, ThreadPoolExecutor

import msgspec
import zstandard
from msgspec import UNSET

from sturdis.data.archive import layout
from sturdis.data.archive.layout import (
    ArchiveMarker,
    Chain,
    ChainEnd,
    RestoreTestResult,
    SegmentObject,
    SnapshotRecord,
    StreamPosition,
    StreamSegment,
    StreamSegmentHeader,
)
from sturdis.data.archive.stores import encryption, key_periods, listings
from sturdis.data.archive.stores.store import ExistsError, Store, list_backup_objects
from sturdis.errors import ArchiveError
from sturdis.model import formats
from sturdis.model.commands import DEFAULT_COMMANDS
from sturdis.model.running_command import get_server_args
from sturdis.text import units

COMPRESSION_LEVEL = 3
"""The zstd level. It compresses BullMQ's stream tenfold at about 300 MB/s per core."""


DECOMPRESS_SLICE_BYTES = 8 << 10
"""Compressed bytes to decompress per call, since a megabyte can expand to a gigabyte."""

CHUNK_SIZE = 1 << 20


def pack_segment(head: StreamSegmentHeader, body: bytes) -> tuple[bytes, str]:
    """Return a compressed segment, and the hash that its successor refers to."""
    return compress_segment(head, (body,))


def compress_segment(head: StreamSegmentHeader, body: Iterable[bytes]) -> tuple[bytes, str]:
    """Like `pack_segment`, for a body in chunks, without joining them first."""
    stream = SnapshotUpload(itertools.chain((head.encode_line(),), body))
    return b"".join(stream), stream.sha256


def pack_record(record: SnapshotRecord) -> bytes:
    """Return a compressed snapshot record."""
    return _compress(msgspec.json.encode(record))


def pack_marker(owner: str = "") -> bytes:
    """Encode the backup marker. If `owner` is set, only that server can use the backup."""
    return msgspec.json.encode(ArchiveMarker(server=owner or UNSET))


def save_restore_test(store: Store, proof: RestoreTestResult) -> None:
    """Store the result of a test restore.

    Raises:
        ArchiveError: `archive.store`.
    """
    store.create(proof.name, _compress(msgspec.json.encode(proof)))


def append_restore_test(store: Store, result: RestoreTestResult) -> RestoreTestResult:
    """Store a result so that it sorts last, even if the previous one has a future time."""
    with contextlib.suppress(ArchiveError):
        if (last := last_restore_test(store)) and last.time_ms >= result.time_ms:
            result = msgspec.structs.replace(result, time_ms=last.time_ms + 1)
    save_restore_test(store, result)
    return result


def last_restore_test(store: Store) -> RestoreTestResult | None:
    """Return the latest restore test result, or None if no test has run.

    Raises:
        ArchiveError: `archive.damaged` or `archive.store`.
    """
    names = [name for name, _size in listings.list_prefix(store, layout.RESTORE_TESTS_PREFIX)]
    if not names:
        return None
    try:
        content = b"".join(decompress(names[-1], store.read(names[-1])))
        return msgspec.json.decode(content, type=RestoreTestResult)
    except msgspec.MsgspecError as error:
        raise layout.corruption_error(names[-1], str(error)) from error


def inspect_last_restore_test(store: Store) -> tuple[RestoreTestResult | None, list[str]]:
    """Like `last_restore_test`, but return a damaged result as a problem."""
    try:
        return last_restore_test(store), []
    except ArchiveError as error:
        if error.code != "archive.damaged":
            raise
        return None, [f"cannot read the result of the last restore test: {error.what}"]


def _compress(content: bytes) -> bytes:
    return zstandard.ZstdCompressor(COMPRESSION_LEVEL, write_checksum=True).compress(content)


def merge_compressed(contents: Iterable[bytes]) -> bytes:
    """Merge compressed segments into a single compressed object."""
    chunks = (chunk for content in contents for chunk in decompress("a segment", (content,)))
    return b"".join(SnapshotUpload(chunks))


def read_last(store: Store, chain: Chain, stored: SegmentObject) -> StreamSegment:
    """Return the last segment of an object, without holding the others in memory.

    Raises:
        ArchiveError: `archive.damaged` or `archive.store`.
    """
    name = chain.segment_name(stored)
    return deque(parse_object(name, stored, store.read(name)), maxlen=1)[0]


def parse_object(
    name: str, stored: SegmentObject, content: Iterable[bytes]
) -> Iterator[StreamSegment]:
    count = 0
    for line, head, body in layout.split_stream(name, decompress(name, content)):
        digest = hashlib.sha256(line)
        digest.update(body)
        count += 1
        yield StreamSegment(head, body, digest.hexdigest())
    if count != stored.count:
        raise layout.corruption_error(name, f"it has {count} segments")


DOWNLOAD_CONCURRENCY = 8
"""The number of concurrent downloads. Most objects are small, so latency dominates."""

MAX_PREFETCH_BYTES = 16 << 20
"""Maximum number of compressed bytes to prefetch."""

MAX_SINGLE_PASS_BYTES = 8 << 20
"""The maximum uncompressed size of an object that is verified and read in one pass."""


def download_objects(
    store: Store, chain: Chain, objects: Sequence[SegmentObject]
) -> Iterator[tuple[SegmentObject, list[bytes]]]:
    """Yield each object with its compressed content, in order."""
    pool = ThreadPoolExecutor(DOWNLOAD_CONCURRENCY, "segments")
    downloads: deque[tuple[SegmentObject, Future[list[bytes]]]] = deque()
    try:
        for stored in objects:
            downloads.append((stored, pool.submit(list, store.read(chain.segment_name(stored)))))
            while (
                len(downloads) >= DOWNLOAD_CONCURRENCY
                or sum(pending.size for pending, _ in downloads) > MAX_PREFETCH_BYTES
            ):
                first, content = downloads.popleft()
                yield first, content.result()
        for stored, content in downloads:
            yield stored, content.result()
    finally:
        pool.shutdown(wait=False, cancel_futures=True)


def read_segments(
    store: Store, chain: Chain, objects: Sequence[SegmentObject]
) -> Iterator[StreamSegment]:
    """Yield the segments in `objects`, holding only one in memory at a time.

    Raises:
        ArchiveError: `archive.damaged` or `archive.store`.
    """
    for stored, content in download_objects(store, chain, objects):
        yield from _parse_verified(chain.segment_name(stored), stored, content)


def read_intact(
    store: Store, chain: Chain, skipped: Callable[[SegmentObject], None] = lambda _object: None
) -> Iterator[StreamSegment]:
    """Yield a chain's intact segments, calling `skipped` for each corrupt object.

    Raises:
        ArchiveError: `archive.store`.
    """
    remaining = chain.segments
    number = 0
    while remaining:
        try:
            for segment in read_segments(store, chain, remaining):
                number = segment.head.number + 1
                yield segment
        except ArchiveError as error:
            if error.code != "archive.damaged":
                raise
            unread = (
                tuple(stored for stored in remaining if stored.next_number > number)
                or remaining[-1:]
            )
            skipped(unread[0])
            remaining = unread[1:]
        else:
            return


def _parse_verified(
    name: str, stored: SegmentObject, content: list[bytes]
) -> Iterator[StreamSegment]:
    """Yield an object's segments only after verifying its trailing checksum."""
    buffered = []
    size = 0
    segments = parse_object(name, stored, content)
    for segment in segments:
        buffered.append(segment)
        size += len(segment.body)
        if size > MAX_SINGLE_PASS_BYTES and len(buffered) < stored.count:
            deque(decompress(name, content), maxlen=0)
            break
    while buffered:
        yield buffered.pop(0)
    yield from segments


def read_chained(
    store: Store, chain: Chain, objects: Sequence[SegmentObject], number: int, before: ChainEnd
) -> Iterator[StreamSegment]:
    """Yield segments starting at `number`, verifying each against its predecessor.

    Args:
        store: The backup location.
        chain: The chain to read.
        objects: The segment objects, in order.
        number: The first segment number. Earlier segments in a merged object are
            skipped.
        before: The offset and hash that the first segment must continue from.

    Raises:
        ArchiveError: `archive.damaged` or `archive.store`.
    """
    for stored, content in download_objects(store, chain, objects):
        name = chain.segment_name(stored)
        verified = _parse_verified(name, stored, content)
        for segment in itertools.islice(verified, max(0, number - stored.number), None):
            layout.require_successor(name, segment.head, number, before)
            yield segment
            before = ChainEnd(segment.head.end, segment.sha256)
            number += 1


def read_record(store: Store, chain: Chain, position: StreamPosition) -> SnapshotRecord:
    """Read a snapshot's metadata record.

    Raises:
        ArchiveError: `archive.damaged` or `archive.store`.
    """
    name = chain.record_name(position)
    try:
        return msgspec.json.decode(
            b"".join(decompress(name, store.read(name))), type=SnapshotRecord
        )
    except msgspec.MsgspecError as error:
        raise layout.corruption_error(name, str(error)) from error


def read_snapshot(
    store: Store, chain: Chain, position: StreamPosition, record: SnapshotRecord
) -> Iterator[bytes]:
    """Yield a snapshot in chunks and verify its hash at the end.

    Raises:
        ArchiveError: `archive.damaged` or `archive.store`.
    """
    name = chain.snapshot_name(position)
    digest = hashlib.sha256()
    for chunk in decompress(name, store.read(name)):
        digest.update(chunk)
        yield chunk
    if digest.hexdigest() != record.sha256:
        raise layout.corruption_error(name, "its checksum does not match the recorded one")


def decompress(name: str, chunks: Iterable[bytes]) -> Iterator[bytes]:
    """Decompress one zstd frame into chunks of up to roughly `CHUNK_SIZE` bytes."""
    decompressor = zstandard.ZstdDecompressor().decompressobj()
    try:
        for number, chunk in enumerate(chunks):
            if number == 0:
                encryption.reject_encrypted(name, chunk)
            parts = []
            size = 0
            for offset in range(0, len(chunk), DECOMPRESS_SLICE_BYTES):
                if decompressor.eof:
                    raise layout.corruption_error(name, "it has trailing bytes")
                parts.append(
                    decompressor.decompress(chunk[offset : offset + DECOMPRESS_SLICE_BYTES])
                )
                size += len(parts[-1])
                if size >= CHUNK_SIZE or (size and offset + DECOMPRESS_SLICE_BYTES >= len(chunk)):
                    yield b"".join(parts)
                    parts = []
                    size = 0
    except zstandard.ZstdError as error:
        raise layout.corruption_error(name, str(error)) from error
    if not decompressor.eof:
        raise layout.corruption_error(name, "it is truncated")
    if decompressor.unused_data:
        raise layout.corruption_error(name, "it has trailing bytes")


class SnapshotUpload:
    """Compresses a stream lazily. The size and hash are available after iteration."""

    def __init__(self, chunks: Iterable[bytes]) -> None:
        self._chunks = chunks
        self._hash = hashlib.sha256()
        self.size = 0
        self.compressed_size = 0

    def __iter__(self) -> Iterator[bytes]:
        compressor = zstandard.ZstdCompressor(COMPRESSION_LEVEL, write_checksum=True).compressobj()
        for chunk in self._chunks:
            self._hash.update(chunk)
            self.size += len(chunk)
            if compressed := compressor.compress(chunk):
                self.compressed_size += len(compressed)
                yield compressed
        rest = compressor.flush()
        self.compressed_size += len(rest)
        yield rest

    @property
    def sha256(self) -> str:
        """The hash of the uncompressed bytes so far."""
        return self._hash.hexdigest()


def load_chains(
    store: Store, objects: Sequence[tuple[str, int]] | None = None
) -> tuple[Chain, ...]:
    """Load a backup's chains, oldest first, even if its marker is missing.

    Pass `objects` to reuse a recent listing of the whole backup location.

    Raises:
        ArchiveError: `archive.none`, `archive.foreign`, `archive.damaged` or
            `archive.store`.
    """
    objects = list_backup_objects(store) if objects is None else objects
    _reject_export_mode(store, objects)
    parsed = layout.group_chains(objects)
    if any(name == layout.MARKER_FILENAME for name, _size in objects):
        try:
            require_readable(store)
        except ArchiveError as error:
            if error.code != "archive.damaged" or not parsed:
                raise
    elif not parsed:
        raise ArchiveError(
            "archive.none",
            f"there is no backup at {store}",
            why=f"the location does not contain {layout.MARKER_FILENAME}"
            + (f", only {units.pluralize(len(objects), 'other file')}" if objects else ""),
            do="check the location. To start a new backup there, run:\n"
            f"  {DEFAULT_COMMANDS.sturdis('archive', 'run', *get_server_args(), str(store))}",
        )
    return parsed


def _reject_export_mode(store: Store, objects: Sequence[tuple[str, int]]) -> None:
    if any(name == layout.EXPORTS_MARKER for name, _size in objects):
        restore = DEFAULT_COMMANDS.sturdis(
            "restore", str(store), "--queue", "QUEUE", "--into", *get_server_args()
        )
        raise ArchiveError(
            "archive.foreign",
            f"the backup at {store} is in export mode, but this command needs replication mode",
            why="exports contain only the queues, and only at the times they were taken",
            do="use `archive list` to list the exports, or `archive run --exports` to continue "
            "the backup. To restore a queue, run:\n"
            f"  {restore}",
        )


def require_readable(store: Store, owner: str = "") -> None:
    """Check that the backup has a supported format and, if `owner` is given, belongs to it.

    Raises:
        ArchiveError: `archive.foreign`, `archive.not_ours`, `archive.key`,
            `archive.damaged` or `archive.store`.
    """
    content = b"".join(store.read(layout.MARKER_FILENAME))
    supported_version = key_periods.get_supported_format(content)
    if (version := formats.version_of(content)) > supported_version:
        raise ArchiveError(
            "archive.foreign",
            f"the backup at {store} was written by a newer version of Sturdis",
            why=f"it uses format {version}, "
            f"but this version of Sturdis reads format {supported_version}",
            do="upgrade Sturdis, and run the command again",
        )
    try:
        marker = msgspec.json.decode(content, type=ArchiveMarker)
    except msgspec.MsgspecError as error:
        raise layout.corruption_error(layout.MARKER_FILENAME, str(error)) from error
    encryption.require_key(store, layout.MARKER_FILENAME, content)
    if marker.format != supported_version:
        raise ArchiveError(
            "archive.foreign",
            f"the backup at {store} uses format {marker.format}",
            why=f"this version of Sturdis reads format {layout.VERSION}",
            do="use the version of Sturdis that wrote the backup, or a newer one",
        )
    if owner and marker.server != owner:
        ownership = (
            f"the backup belongs to {marker.server}"
            if marker.server
            else "the backup does not record its server"
        )
        raise ArchiveError(
            "archive.not_ours",
            f"the backup at {store} may belong to another server",
            why=f"{ownership}, and this server is {owner}. The other server's jobs could run twice",
            do="use an empty backup location. If the other server is gone, restore its jobs "
            f"with `{DEFAULT_COMMANDS.sturdis('restore')}`",
        )


def find_first_missing(objects: Sequence[tuple[str, int]], name: str, number: int = 0) -> str:
    """Return the name of a chain's first missing object, or "" if none is missing.

    All segments before `number` are expected to exist.
    """
    if not any(object_name == layout.MARKER_FILENAME for object_name, _size in objects):
        return layout.MARKER_FILENAME
    matching = layout.group_chains(entry for entry in objects if entry[0].startswith(name))
    if not matching or not matching[0].snapshots:
        return f"the snapshot of {name}"
    chain = matching[0]
    next_number = max(
        (chain.snapshots[-1].number, *(last.next_number for last in chain.segments[-1:]))
    )
    missing = chain.find_missing_segments() or range(next_number, number)
    return f"segment {missing[0]} of {name}" if missing else ""


def open_for_writing(store: Store, owner: str = "") -> tuple[Chain, ...]:
    """Open a backup for writing and return its chains, adding a marker if it is empty.

    Args:
        store: The backup location.
        owner: The only server allowed to use the location, or empty to allow any.

    Raises:
        ArchiveError: `archive.foreign` if the location contains other data,
            `archive.not_ours` or `archive.store`.
    """
    objects = list_backup_objects(store)
    _reject_export_mode(store, objects)
    if not objects:
        with contextlib.suppress(ExistsError):  # another backup process created it first
            store.create(layout.MARKER_FILENAME, pack_marker(owner))
            return ()
        objects = list_backup_objects(store)
    names = [name for name, _size in objects]
    if layout.MARKER_FILENAME not in names:
        raise ArchiveError(
            "archive.foreign",
            f"{store} already contains other data",
            why=f"found {units.format_list(names, 3)}, but no {layout.MARKER_FILENAME}",
            do="use an empty directory or bucket prefix",
        )
    require_readable(store, owner)
    return layout.group_chains(objects)


def read_chain_end(
    store: Store, chain: Chain
) -> tuple[StreamSegmentHeader | SnapshotRecord, ChainEnd] | None:
    """Return a chain's last header or record and its end, or None if it has no snapshot.

    Raises:
        ArchiveError: `archive.damaged` or `archive.store`.
    """
    if not chain.snapshots:
        return None
    if chain.segments and chain.segments[-1].next_number >= chain.snapshots[-1].number:
        last = read_last(store, chain, chain.segments[-1])
        return last.head, ChainEnd(last.head.end, last.sha256)
    record = read_record(store, chain, chain.snapshots[-1])
    return record, record.chain_end


def read_replication_ids(store: Store, chain: Chain, offset: int) -> frozenset[str]:
    """Return a chain's replication IDs at an offset (two at a replica promotion).

    Raises:
        ArchiveError: `archive.damaged` or `archive.store`.
    """
    histories = set()
    for stored in reversed(
        [segment for segment in chain.segments if segment.position.offset <= offset][-2:]
    ):
        name = chain.segment_name(stored)
        # Stop early in a merged object. It is verified when its segments are actually used.
        for segment in parse_object(name, stored, store.read(name)):
            if segment.head.start <= offset <= segment.head.end:
                histories.add(segment.head.history)
            if segment.head.end > offset:
                break
        if stored.position.offset < offset:  # so the object before it ends earlier
            break
    for position in chain.snapshots:
        if position.offset == offset:
            histories.add(read_record(store, chain, position).history)
    return frozenset(histories)


def read_end_position(store: Store, chain: Chain) -> StreamPosition:
    """Return the position at which the chain's next segment would start.

    Raises:
        ArchiveError: `archive.damaged` or `archive.store`.
    """
    if not chain.segments or chain.segments[-1].next_number <= chain.last.number:
        return chain.last
    head = read_last(store, chain, chain.segments[-1]).head
    return StreamPosition(head.number + 1, head.end, head.time_ms)
