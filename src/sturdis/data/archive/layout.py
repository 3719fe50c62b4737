"""The archive format: object names, segment headers and snapshot records.

docs/archive-format.md describes it for readers other than Sturdis.

A segment is a piece of the replication stream, and a chain is a full resync with all segments after
it. A loss is "accepted" once the user has declared it intended, with `archive accept`.
"""

import re
from collections.abc import Iterable, Iterator
from datetime import UTC, datetime
from functools import lru_cache

import msgspec
from msgspec import UNSET, Struct, UnsetType

from sturdis.errors import ArchiveError
from sturdis.model.running_command import suggest_archive

VERSION = 1
MARKER_FILENAME = "sturdis-archive.json"
"""Name of the object that identifies an archive and its format."""

EXPORTS_MARKER = "sturdis-exports.json"
"""Name of the object that identifies an export-mode backup."""

# Name suffixes of a stream segment, a snapshot, and the record that completes a snapshot.
SEGMENT_SUFFIX = ".aof.zst"
SNAPSHOT_SUFFIX = ".rdb.zst"
RECORD_SUFFIX = ".json.zst"

RESTORE_TESTS_PREFIX = "proofs/"
"""Key prefix for restore test results."""

CHAIN_START_MARKER = "begun"
"""Name of a chain's first object. If no snapshot follows, some writes were not backed up."""

ACCEPTED_MARKER = "accepted"
"""Name of the empty object that acknowledges a drop in key count before its chain.

With a dash and a digest appended, it acknowledges the loss of jobs that exist only in that chain.
"""

LOST_JOBS_FILENAME = "lost-jobs.json.zst"
"""Name of the object that records lost jobs and how much of the backup has been searched."""

DAMAGE_FILENAME = "damaged.json"
"""Name of the object that records why the end of a chain cannot be restored."""

LEASE_FILENAME = "archiver.json.zst"
"""Name of the lease object, which records the active backup process and its schedule."""

RESTORES_PREFIX = "restores/"
"""Key prefix for automatic restore records and stuck job records."""

WATCH_PREFIX = "watch-state/"
"""Key prefix for the state of `watch`, which can be stored before the backup has started."""

CLOCK_STEPS_PREFIX = "clock/"
"""Key prefix for the empty objects that record backward clock jumps in the backup process."""

DELETION_INDEX_PREFIX = "accidents/"
"""Key prefix of the bulk deletion index, a cache that avoids rereading the stream."""

HEADER_PREFIX = b"#STURDIS "
"""Prefix of a segment's header line, which servers skip as an AOF annotation."""

MAX_HEADER_BYTES = 1023
"""Maximum length in bytes of an AOF annotation line that servers will skip."""


class ArchiveMarker(Struct, frozen=True):
    """The content of `MARKER_FILENAME`."""

    format: int = VERSION
    server: str | UnsetType = UNSET
    """The only server allowed to use this backup location, or unset to allow any server."""


class StreamSegmentHeader(Struct, frozen=True):
    """The header line of a segment."""

    number: int
    """The segment's 1-based sequence number within its chain."""
    history: str
    """The server's replication ID."""
    start: int
    """Replication offset at the end of the previous segment."""
    end: int
    """Replication offset at the end of this segment."""
    db: int
    """The database selected at the end of the segment."""
    time_ms: int
    """The arrival time of the segment's last byte, as Unix time in milliseconds."""
    previous: str
    """SHA-256 of the uncompressed previous segment (the snapshot for the first segment)."""
    size: int
    """The size of the segment body in bytes."""
    keys: int | UnsetType = UNSET
    """A recent sample of the server's key count. Not recorded by older versions."""
    clock_ms: int | UnsetType = UNSET
    """The backup process's actual clock time, if it had been set back to before `time_ms`."""

    def encode_line(self) -> bytes:
        return HEADER_PREFIX + msgspec.json.encode(self) + b"\r\n"


class SnapshotRecord(Struct, frozen=True):
    """The metadata of a snapshot, written once the snapshot is stored."""

    history: str
    offset: int
    """The replication offset at which the snapshot was taken."""
    time_ms: int
    server: str
    """The server product and version, such as `valkey 9.1.2`."""
    keys: int
    """The server's key count around the time of the snapshot."""
    size: int
    """The uncompressed size in bytes."""
    sha256: str
    """The SHA-256 of the uncompressed snapshot."""
    chained: str
    """The expected `previous` hash of the next segment.

    It is the hash of the preceding segment, or the snapshot's own if it starts the chain.
    """
    db: int = 0
    """The database selected at the snapshot's offset."""
    address: str = ""
    """The server address without credentials. Another server may adopt the backup later."""
    clock_ms: int | UnsetType = UNSET
    """The local time if the clock was set back before `time_ms` (first snapshot only)."""
    from_aof: bool | UnsetType = UNSET
    """Whether the server persists its data in an AOF. Only set at the start of a chain."""
    increments: int | UnsetType = UNSET
    """At a chain's start, the number of INCR calls since the server started, if reported."""

    @property
    def chain_end(self) -> "ChainEnd":
        """The offset and hash that the next segment must continue from."""
        return ChainEnd(self.offset, self.chained)


class RestoreTestResult(Struct, frozen=True):
    """The result of a test restore that was compared with the live server."""

    time_ms: int
    position: str
    """The replication position at which the live and the restored server were compared."""
    keys: int
    """The number of keys without a TTL."""
    jobs: int
    """The total number of jobs in the counted queues."""
    queues: int
    differences: tuple[str, ...]
    """Differences between the restored and live data. Empty if the test passed."""
    damaged_chain: str = ""
    """The corrupt chain that caused the restore to fail, if any."""
    lacks_server: bool = False
    """Whether the test failed because no installed server could load the archive."""
    left_out: str = ""
    """Why other keys than the queues' were only checked by checksum. `keys` is then 0."""

    @property
    def scope_note(self) -> str:
        """What a partial test has left out and why, or an empty string."""
        return self.left_out and (
            "only the queues were restored in the test, and other keys were verified by checksum: "
            f"{self.left_out}"
        )

    def has_failed_for(self, chain: str) -> bool:
        """Return whether the test failed for this chain, ignoring damage in other chains."""
        return bool(self.differences) and self.damaged_chain in ("", chain)

    @property
    def name(self) -> str:
        """The object name for this result, which sorts chronologically."""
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
    """Return the name of the chain's index object that starts at `offset`."""
    return f"{DELETION_INDEX_PREFIX}{chain}-{offset:015}{RECORD_SUFFIX}"


def parse_index(name: str) -> tuple[str, int] | None:
    """Parse the chain and offset from an index object name, or return None for other names."""
    return (match[1], int(match[2])) if (match := _INDEX_NAME_PATTERN.fullmatch(name)) else None


def format_compact_time(time_ms: int) -> str:
    """Format a timestamp in the sortable form used in object names."""
    utc = datetime.fromtimestamp(time_ms / 1000, UTC)
    return f"{utc:%Y%m%dT%H%M%S}.{time_ms % 1000:03}Z"


def _parse_compact_time(compact: str) -> int:
    utc = datetime.fromisoformat(compact[:15] + "Z")  # many times as fast as strptime
    return int(utc.timestamp()) * 1000 + int(compact[16:19])


def chain_name(history: str, time_ms: int) -> str:
    """Build a name for a new chain that sorts chronologically."""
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
    """A stored object containing one segment or several merged segments."""

    position: StreamPosition
    """The start position of the object's first segment."""
    count: int = 1
    size: int = 0
    """The stored size in bytes."""

    @property
    def number(self) -> int:
        """The sequence number of the first segment."""
        return self.position.number

    @property
    def next_number(self) -> int:
        """The sequence number of the first segment after this object."""
        return self.position.number + self.count

    def __str__(self) -> str:
        return f"{self.position}{f'.{self.count}' if self.count > 1 else ''}{SEGMENT_SUFFIX}"


class Chain(Struct, frozen=True):
    """A full resync and the segments and snapshots that follow it."""

    name: str
    snapshots: tuple[StreamPosition, ...]
    """The complete snapshots, in order."""
    segments: tuple[SegmentObject, ...]
    """The segment objects, sorted and deduplicated."""

    @property
    def started_ms(self) -> int:
        """The time of the full resync that started the chain."""
        return _parse_compact_time(self.name)

    @property
    def history(self) -> str:
        """The short replication ID at the start of the chain."""
        return self.name.rpartition("-")[2]

    def segment_name(self, stored: SegmentObject) -> str:
        """Return the full name of a segment object."""
        return f"{self.name}/{stored}"

    def snapshot_name(self, position: StreamPosition) -> str:
        """Return the name of a snapshot's object."""
        return f"{self.name}/{position}{SNAPSHOT_SUFFIX}"

    def record_name(self, position: StreamPosition) -> str:
        """Return the name of the object that describes a snapshot."""
        return f"{self.name}/{position}{RECORD_SUFFIX}"

    @property
    def last(self) -> StreamPosition:
        """The position of the latest snapshot or segment start, based on object names."""
        return max((*self.snapshots, *(stored.position for stored in self.segments)))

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
    """Parse an object name, or return None if the object is not part of a chain."""
    if start_match := _CHAIN_START_PATTERN.fullmatch(name):
        return ParsedObjectName(
            start_match[1], CHAIN_START_MARKER, SegmentObject(StreamPosition(0, 0, 0))
        )
    if not (match := _OBJECT_NAME_PATTERN.fullmatch(name)):
        return None
    position = StreamPosition(
        int(match["number"]), int(match["offset"]), _parse_compact_time(match["time"])
    )
    return ParsedObjectName(
        match["chain"], match["kind"], SegmentObject(position, int(match["count"] or 1), size)
    )


def group_chains(objects: Iterable[tuple[str, int]]) -> tuple[Chain, ...]:
    """Group objects into chains, oldest first.

    Args:
        objects: (name, size) pairs in any order. Non-chain objects are ignored.
    """
    by_folder: dict[str, list[tuple[str, int]]] = {}
    for entry in objects:
        by_folder.setdefault(entry[0].partition("/")[0], []).append(entry)
    names = sorted(name for name in by_folder if re.fullmatch(_CHAIN_PATTERN, name))
    chains = []
    for name in names:
        # Every check groups the same old chains again.
        is_settled = name != names[-1] and len(by_folder[name]) <= _MAX_CACHED_OBJECTS
        chains.append((_parse_old_chain if is_settled else _parse_chain)(tuple(by_folder[name])))
    return tuple(filter(None, chains))


def _parse_chain(objects: tuple[tuple[str, int], ...]) -> Chain | None:
    parts = [part for name, size in objects if (part := parse(name, size))]
    return _build_chain(parts[0].chain, parts) if parts else None


_MAX_CACHED_OBJECTS = 250
_parse_old_chain = lru_cache(64)(_parse_chain)


def _build_chain(name: str, parts: Iterable[ParsedObjectName]) -> Chain:
    """Build a chain starting at its first complete snapshot, ignoring earlier segments.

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
    records = {stored.position for stored in kinds[RECORD_SUFFIX]}
    snapshots = sorted(
        stored.position for stored in kinds[SNAPSHOT_SUFFIX] if stored.position in records
    )
    next_number = snapshots[0].number if snapshots else 0
    segments: list[SegmentObject] = []
    for stored in sorted(kinds[SEGMENT_SUFFIX], key=lambda entry: (entry.number, -entry.count)):
        if stored.next_number > next_number:
            segments.append(stored)
            next_number = stored.next_number
    return Chain(name, tuple(snapshots), tuple(segments))


class StreamSegment(Struct, frozen=True):
    """A loaded segment, with its header and commands."""

    head: StreamSegmentHeader
    body: bytes
    """A SELECT, then the bytes of the replication stream from `start` to `end`."""
    sha256: str

    @property
    def prefix(self) -> int:
        """The length of the leading SELECT."""
        return len(self.body) - (self.head.end - self.head.start)


def split_stream(
    name: str, chunks: Iterable[bytes]
) -> Iterator[tuple[bytes, StreamSegmentHeader, bytes]]:
    """Yield (header line, parsed header, body) for each segment in an object.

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
    """The offset and hash that link a segment or snapshot to the next segment."""

    offset: int
    sha256: str


def corruption_error(name: str, why: str) -> ArchiveError:
    """Return the error for a corrupted object."""
    return ArchiveError(
        "archive.damaged",
        f"{name} is damaged",
        why=why,
        do=f"check what can still be restored:\n  {suggest_archive('verify')}",
    ).about(name)
