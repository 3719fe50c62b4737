"""The archive format: object names, segment headers and snapshot records.

docs/archive-format.md describes it for readers other than Sturdis.

A segment is a piece of the replication stream, and a chain is a full resync with all segments after
it. A loss is "accepted" once the user has declared it intended, with `archive accept`.
"""

import re
from collections.abc import Iterable, Iterator
from datetime import UTC, datetime

import msgspec
from msgspec import UNSET, Struct, UnsetType

from sturdis.errors import ArchiveError
from sturdis.text.invocation import sturdis

VERSION = 1
MARKER_FILENAME = "sturdis-archive.json"
"""Name of the object that identifies an archive and its format."""

EXPORTS_MARKER = "sturdis-exports.json"
"""Name of the object that identifies a store of `archive run --exports`."""

# Name suffixes of a stream segment, a snapshot, and the record that completes a snapshot.
SEGMENT_SUFFIX = ".aof.zst"
SNAPSHOT_SUFFIX = ".rdb.zst"
RECORD_SUFFIX = ".json.zst"

RESTORE_TESTS_PREFIX = "proofs/"
"""Key prefix of the results of test restores."""

CHAIN_START_MARKER = "begun"
"""Name of a chain's first object. With no snapshot after it, some writes are not archived."""

ACCEPTED_MARKER = "accepted"
"""Name of the empty object that acknowledges a drop in key count before its chain.

With a dash and a digest appended, it acknowledges the loss of jobs that exist only in that chain.
"""

LOST_JOBS_FILENAME = "lost-jobs.json.zst"
"""Name of the object that lists the lost jobs, and how far the archive was searched."""

DAMAGE_FILENAME = "damaged.json"
"""Name of the object that says why the end of its chain cannot be restored."""

LEASE_FILENAME = "archiver.json.zst"
"""Name of the lease object: which archiver writes to the store, and on which schedule."""

RESTORES_PREFIX = "restores/"
"""Key prefix of the records of automatic restores, and of the jobs that restores left stuck."""

CLOCK_STEPS_PREFIX = "clock/"
"""Key prefix of the empty objects that record when the archiver's clock was set back."""

DELETION_INDEX_PREFIX = "accidents/"
"""Key prefix of the bulk deletion index, a cache that avoids rereading the stream."""

HEADER_PREFIX = b"#STURDIS "
"""Prefix of a segment's header line, which servers skip as an AOF annotation."""

MAX_HEADER_BYTES = 1023
"""Longest annotation line that servers skip, in bytes."""


class ArchiveMarker(Struct, frozen=True):
    """The content of `MARKER_FILENAME`."""

    format: int = VERSION
    server: str | UnsetType = UNSET
    """The only server that may be archived there; unset allows any."""


class StreamSegmentHeader(Struct, frozen=True):
    """The header line of a segment."""

    number: int
    """Sequence number in its chain, from 1."""
    history: str
    """The server's replication ID."""
    start: int
    """Replication offset at the end of the previous segment."""
    end: int
    """Replication offset at the end of this segment."""
    db: int
    """The database that is selected at its end."""
    time_ms: int
    """When its last byte arrived, in ms since 1970."""
    previous: str
    """SHA-256 of the uncompressed previous segment, or of the snapshot for the first."""
    size: int
    """Bytes after this line."""
    keys: int | UnsetType = UNSET
    """The server's key count, sampled shortly before. Earlier releases did not record it."""
    clock_ms: int | UnsetType = UNSET
    """The backup process's actual clock time, if it had been set back to before `time_ms`."""

    def encode_line(self) -> bytes:
        """Return the encoded header line."""
        return HEADER_PREFIX + msgspec.json.encode(self) + b"\r\n"


class SnapshotRecord(Struct, frozen=True):
    """The metadata of a snapshot, written once the snapshot is stored."""

    history: str
    offset: int
    """The replication offset at which it was taken."""
    time_ms: int
    server: str
    """Product and version that wrote it: `valkey 9.1.2`."""
    keys: int
    """The server's key count at about that time."""
    size: int
    """Bytes, uncompressed."""
    sha256: str
    """The SHA-256 of the uncompressed snapshot."""
    chained: str
    """The hash that the next segment has as `previous`.

    It is the hash of the preceding segment, or the snapshot's own if it starts the chain.
    """
    db: int = 0
    """The database selected at the snapshot's offset."""
    address: str = ""
    """The server's address without its login; another server may later adopt the archive."""
    clock_ms: int | UnsetType = UNSET
    """The archiver's clock, if it was set back to before `time_ms`. Only in a first snapshot."""
    from_aof: bool | UnsetType = UNSET
    """Set at a chain's start if the server keeps its data through restarts in an AOF."""
    increments: int | UnsetType = UNSET
    """At a chain's start, the number of INCR calls since the server started, if reported."""

    @property
    def chain_end(self) -> "ChainEnd":
        """The offset and hash that the next segment must continue."""
        return ChainEnd(self.offset, self.chained)


class RestoreTestResult(Struct, frozen=True):
    """The result of a test restore that was compared with the live server."""

    time_ms: int
    position: str
    """The replication position at which the live and the restored server were compared."""
    keys: int
    """Keys without an expiry."""
    jobs: int
    """Jobs in the queues that were counted."""
    queues: int
    differences: tuple[str, ...]
    """How the restored data differs from the live server's; empty if the test passed."""
    damaged_chain: str = ""
    """The chain whose damage ended the restore, if that is why it failed."""
    lacks_server: bool = False
    """Whether the test failed because no installed server could load the archive."""

    def has_failed_for(self, chain: str) -> bool:
        """Return whether the test failed for this chain, ignoring damage in other chains."""
        return bool(self.differences) and self.damaged_chain in ("", chain)

    @property
    def name(self) -> str:
        """The name of its object; names sort by time."""
        return f"{RESTORE_TESTS_PREFIX}{format_compact_time(self.time_ms)}{RECORD_SUFFIX}"


class StreamPosition(Struct, frozen=True, order=True):
    """The start of a segment or the position of a snapshot, as encoded in object names."""

    number: int
    """The number of the segment that starts at this position."""
    offset: int
    time_ms: int
    """The time the last byte before this position was received."""

    def __str__(self) -> str:
        return f"{self.number:08}-{self.offset:015}-{format_compact_time(self.time_ms)}"


_CHAIN_PATTERN = r"\d{8}T\d{6}\.\d{3}Z-[0-9a-f]{8}"
_CHAIN_START_PATTERN = re.compile(rf"({_CHAIN_PATTERN})/{CHAIN_START_MARKER}")
_OBJECT_NAME_PATTERN = re.compile(
    rf"(?P<chain>{_CHAIN_PATTERN})/"
    r"(?P<number>\d{8,})-(?P<offset>\d{15,})-(?P<time>\d{8}T\d{6}\.\d{3}Z)"
    r"(?:\.(?P<count>\d{1,9}))?(?P<kind>\.aof\.zst|\.rdb\.zst|\.json\.zst)"
)


_INDEX_NAME_PATTERN = re.compile(
    rf"{DELETION_INDEX_PREFIX}({_CHAIN_PATTERN})-(\d{{15,}})\.json\.zst"
)


def index_name(chain: str, offset: int) -> str:
    """Return the name of the part of a chain's index that begins at an offset."""
    return f"{DELETION_INDEX_PREFIX}{chain}-{offset:015}{RECORD_SUFFIX}"


def parse_index(name: str) -> tuple[str, int] | None:
    """Return the chain and offset in an index object's name; None for any other name."""
    return (match[1], int(match[2])) if (match := _INDEX_NAME_PATTERN.fullmatch(name)) else None


def format_compact_time(time_ms: int) -> str:
    """Return a time in the sortable form of object names."""
    utc = datetime.fromtimestamp(time_ms / 1000, UTC)
    return f"{utc:%Y%m%dT%H%M%S}.{time_ms % 1000:03}Z"


def _parse_compact_time(compact: str) -> int:
    utc = datetime.fromisoformat(compact[:15] + "Z")  # many times as fast as strptime
    return int(utc.timestamp()) * 1000 + int(compact[16:19])


def chain_name(history: str, time_ms: int) -> str:
    """Return the name of a new chain; names sort by time."""
    return f"{format_compact_time(time_ms)}-{history[:SHORT_REPLID_LENGTH]}"


SHORT_REPLID_LENGTH = 8
"""Length of the shortened replication ID in chain names and positions."""


def format_position(history: str, offset: int) -> str:
    """Format a position for display and for `--to`, such as `3f9a1b2c:1234`.

    An offset alone is ambiguous: a restarted server gets a new replication ID.
    """
    return f"{history[:SHORT_REPLID_LENGTH]}:{offset}"


def format_time_ms(time_ms: int) -> str:
    """Format a timestamp for display and for `--to`."""
    utc = datetime.fromtimestamp(time_ms // 1000, UTC)
    return f"{utc:%Y-%m-%dT%H:%M:%S}.{time_ms % 1000:03}Z"


class SegmentObject(Struct, frozen=True, order=True):
    """An object with one segment, or with several that were merged."""

    place: StreamPosition
    """The start of its first segment."""
    count: int = 1
    size: int = 0
    """Bytes as stored."""

    @property
    def number(self) -> int:
        """The number of its first segment."""
        return self.place.number

    @property
    def next_number(self) -> int:
        """The number of the segment that follows."""
        return self.place.number + self.count

    def __str__(self) -> str:
        return f"{self.place}{f'.{self.count}' if self.count > 1 else ''}{SEGMENT_SUFFIX}"


class Chain(Struct, frozen=True):
    """A full resync and everything after it: its segments, and later snapshots."""

    name: str
    snapshots: tuple[StreamPosition, ...]
    """The complete snapshots, in order."""
    segments: tuple[SegmentObject, ...]
    """The objects with segments, in order and without duplicates."""

    @property
    def started_ms(self) -> int:
        """The time of its full resync."""
        return _parse_compact_time(self.name)

    @property
    def history(self) -> str:
        """The shortened replication ID at its start."""
        return self.name.rpartition("-")[2]

    def segment_name(self, stored: SegmentObject) -> str:
        """Return the name of an object with segments."""
        return f"{self.name}/{stored}"

    def snapshot_name(self, place: StreamPosition) -> str:
        """Return the name of a snapshot's object."""
        return f"{self.name}/{place}{SNAPSHOT_SUFFIX}"

    def record_name(self, place: StreamPosition) -> str:
        """Return the name of the object that describes a snapshot."""
        return f"{self.name}/{place}{RECORD_SUFFIX}"

    @property
    def last(self) -> StreamPosition:
        """The latest position in an object name: a snapshot, or the start of a segment."""
        return max((*self.snapshots, *(stored.place for stored in self.segments)))

    def find_missing_segments(self) -> tuple[int, ...]:
        """Return the numbers of missing segments before the last stored one."""
        gaps: list[int] = []
        next_number = self.snapshots[0].number if self.snapshots else 1
        for stored in self.segments:
            gaps += range(next_number, stored.number)
            next_number = max(next_number, stored.next_number)
        return tuple(gaps)


class ParsedObjectName(Struct, frozen=True):
    """The parsed name of an object in a chain."""

    chain: str
    kind: str
    """`SEGMENT_SUFFIX`, `SNAPSHOT_SUFFIX`, `RECORD_SUFFIX` or `CHAIN_START_MARKER`."""
    stored: SegmentObject


def parse(name: str, size: int = 0) -> ParsedObjectName | None:
    """Parse an object's name; None if it is not part of a chain."""
    if start_match := _CHAIN_START_PATTERN.fullmatch(name):
        return ParsedObjectName(
            start_match[1], CHAIN_START_MARKER, SegmentObject(StreamPosition(0, 0, 0))
        )
    if not (match := _OBJECT_NAME_PATTERN.fullmatch(name)):
        return None
    place = StreamPosition(
        int(match["number"]), int(match["offset"]), _parse_compact_time(match["time"])
    )
    return ParsedObjectName(
        match["chain"], match["kind"], SegmentObject(place, int(match["count"] or 1), size)
    )


def group_chains(objects: Iterable[tuple[str, int]]) -> tuple[Chain, ...]:
    """Group objects into chains, oldest first.

    Args:
        objects: Name and size of each, in any order. Other objects are ignored.
    """
    by_chain: dict[str, list[ParsedObjectName]] = {}
    for name, size in objects:
        if part := parse(name, size):
            by_chain.setdefault(part.chain, []).append(part)
    return tuple(_build_chain(name, by_chain[name]) for name in sorted(by_chain))


def _build_chain(name: str, parts: Iterable[ParsedObjectName]) -> Chain:
    """Return a chain from its first complete snapshot on; earlier segments are useless.

    Segments that are also in a merged object are left out.
    """
    kinds: dict[str, list[SegmentObject]] = {
        SEGMENT_SUFFIX: [],
        SNAPSHOT_SUFFIX: [],
        RECORD_SUFFIX: [],
        CHAIN_START_MARKER: [],
    }
    for part in parts:
        kinds[part.kind].append(part.stored)
    records = {stored.place for stored in kinds[RECORD_SUFFIX]}
    snapshots = sorted(stored.place for stored in kinds[SNAPSHOT_SUFFIX] if stored.place in records)
    next_number = snapshots[0].number if snapshots else 0
    segments: list[SegmentObject] = []
    for stored in sorted(kinds[SEGMENT_SUFFIX], key=lambda entry: (entry.number, -entry.count)):
        if stored.next_number > next_number:
            segments.append(stored)
            next_number = stored.next_number
    return Chain(name, tuple(snapshots), tuple(segments))


class StreamSegment(Struct, frozen=True):
    """A segment that was read: its header and its commands."""

    head: StreamSegmentHeader
    body: bytes
    """A SELECT, then the bytes of the replication stream from `start` to `end`."""
    sha256: str

    @property
    def prefix(self) -> int:
        """The length of the leading SELECT."""
        return len(self.body) - (self.head.end - self.head.start)


def split(name: str, content: bytes) -> Iterator[tuple[StreamSegmentHeader, bytes, bytes]]:
    """Yield each segment of an object: its header, its body, and the raw bytes of both.

    Raises:
        ArchiveError: `archive.damaged`.
    """
    for line, head, body in split_stream(name, (content,)):
        yield head, body, line + body


def split_stream(
    name: str, chunks: Iterable[bytes]
) -> Iterator[tuple[bytes, StreamSegmentHeader, bytes]]:
    """Yield the first line, the header and the body of each segment of an object.

    Raises:
        ArchiveError: `archive.damaged`.
    """
    source = iter(chunks)
    buffer = bytearray()
    offset = 0

    def fill(size: int) -> int:
        while len(buffer) < size and (chunk := next(source, None)) is not None:
            buffer.extend(chunk)
        return len(buffer)

    while fill(MAX_HEADER_BYTES) or not offset:
        end = buffer.find(b"\r\n", 0, MAX_HEADER_BYTES) + 2
        if end < len(HEADER_PREFIX) or not buffer.startswith(HEADER_PREFIX):
            raise corruption_error(name, f"no segment starts at byte {offset}")
        line = bytes(buffer[:end])
        try:
            head = msgspec.json.decode(line[len(HEADER_PREFIX) :], type=StreamSegmentHeader)
        except (msgspec.MsgspecError, UnicodeError) as error:
            raise corruption_error(name, str(error)) from error
        size = end + head.size
        if head.size < 0 or fill(size) < size:
            raise corruption_error(name, "it is truncated")
        body = bytes(memoryview(buffer)[end:size])
        del buffer[:size]
        offset += size
        yield line, head, body


def require_successor(
    name: str, head: StreamSegmentHeader, number: int, before: "ChainEnd"
) -> None:
    """Raise an error if a segment does not continue from the previous one.

    Raises:
        ArchiveError: `archive.damaged`.
    """
    for field, actual, expected in (
        ("number", head.number, number),
        ("offset", head.start, before.offset),
        ("predecessor", head.previous, before.sha256),
    ):
        if actual != expected:
            raise corruption_error(name, f"its {field} is {actual}, not {expected}")


class UndecryptableRange(Struct, frozen=True):
    """The early part of an archive that cannot be decrypted with the given keys."""

    until_ms: int
    why: str

    def __str__(self) -> str:
        return f"the backup before {format_time_ms(self.until_ms)} could not be checked: {self.why}"


class ChainEnd(Struct, frozen=True):
    """The end of a segment or snapshot, to which the next is chained."""

    offset: int
    sha256: str


Link = ChainEnd
"""The name of `ChainEnd` in earlier releases."""


def corruption_error(name: str, why: str) -> ArchiveError:
    """Return the error for a corrupted object."""
    return ArchiveError(
        "archive.damaged",
        f"{name} is damaged",
        why=why,
        do=f"check what can still be restored:\n  {sturdis()} archive verify STORE",
    ).about(name)
