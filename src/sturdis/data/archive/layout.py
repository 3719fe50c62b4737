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
MARKER = "sturdis-archive.json"
"""Name of the object that identifies an archive and its format."""

EXPORTS_MARKER = "sturdis-exports.json"
"""Name of the object that identifies a store of `archive run --exports`."""

SEGMENT, SNAPSHOT, RECORD = ".aof.zst", ".rdb.zst", ".json.zst"
"""Name suffixes of a stream segment, a snapshot, and the record that completes a snapshot."""

PROOFS = "proofs/"
"""Key prefix of the results of test restores."""

BEGUN = "begun"
"""Name of a chain's first object. With no snapshot after it, some writes are not archived."""

ACCEPTED = "accepted"
"""Name of the empty object that acknowledges a drop in key count before its chain.

With a dash and a digest appended, it acknowledges the loss of jobs that exist only in that chain.
"""

REVIEW = "lost-jobs.json.zst"
"""Name of the object that lists the lost jobs, and how far the archive was searched."""

DAMAGED = "damaged.json"
"""Name of the object that says why the end of its chain cannot be restored."""

ARCHIVER = "archiver.json.zst"
"""Name of the lease object: which archiver writes to the store, and on which schedule."""

RESTORES = "restores/"
"""Key prefix of the records of automatic restores, and of the jobs that restores left stuck."""

CLOCK_STEPS = "clock/"
"""Key prefix of the empty objects that record when the archiver's clock was set back."""

ACCIDENTS = "accidents/"
"""Key prefix of the bulk deletion index, a cache that avoids rereading the stream."""

HEAD = b"#STURDIS "
"""Prefix of a segment's header line, which servers skip as an AOF annotation."""

LONGEST_HEAD = 1023
"""Longest annotation line that servers skip, in bytes."""


class Marker(Struct, frozen=True):
    """The content of `MARKER`."""

    format: int = VERSION
    server: str | UnsetType = UNSET
    """The only server that may be archived there; unset allows any."""


class SegmentHead(Struct, frozen=True):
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
        return HEAD + msgspec.json.encode(self) + b"\r\n"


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


class Proof(Struct, frozen=True):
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
        return f"{PROOFS}{compact(self.time_ms)}{RECORD}"


class Place(Struct, frozen=True, order=True):
    """The start of a segment or the position of a snapshot, as encoded in object names."""

    number: int
    """The number of the segment that starts at this position."""
    offset: int
    time_ms: int
    """The time the last byte before this position was received."""

    def __str__(self) -> str:
        return f"{self.number:08}-{self.offset:015}-{compact(self.time_ms)}"


_CHAIN = r"\d{8}T\d{6}\.\d{3}Z-[0-9a-f]{8}"
_BEGUN = re.compile(rf"({_CHAIN})/{BEGUN}")
_NAME = re.compile(
    rf"(?P<chain>{_CHAIN})/"
    r"(?P<number>\d{8,})-(?P<offset>\d{15,})-(?P<time>\d{8}T\d{6}\.\d{3}Z)"
    r"(?:\.(?P<count>\d{1,9}))?(?P<kind>\.aof\.zst|\.rdb\.zst|\.json\.zst)"
)


_INDEX = re.compile(rf"{ACCIDENTS}({_CHAIN})-(\d{{15,}})\.json\.zst")


def index_name(chain: str, offset: int) -> str:
    """Return the name of the part of a chain's index that begins at an offset."""
    return f"{ACCIDENTS}{chain}-{offset:015}{RECORD}"


def parse_index(name: str) -> tuple[str, int] | None:
    """Return the chain and offset in an index object's name; None for any other name."""
    return (match[1], int(match[2])) if (match := _INDEX.fullmatch(name)) else None


def compact(time_ms: int) -> str:
    """Return a time in the sortable form of object names."""
    utc = datetime.fromtimestamp(time_ms / 1000, UTC)
    return f"{utc:%Y%m%dT%H%M%S}.{time_ms % 1000:03}Z"


def _milliseconds(compact: str) -> int:
    utc = datetime.fromisoformat(compact[:15] + "Z")  # many times as fast as strptime
    return int(utc.timestamp()) * 1000 + int(compact[16:19])


def chain_name(history: str, time_ms: int) -> str:
    """Return the name of a new chain; names sort by time."""
    return f"{compact(time_ms)}-{history[:SHOWN_HISTORY]}"


SHOWN_HISTORY = 8
"""Length of the shortened replication ID in chain names and positions."""


def position(history: str, offset: int) -> str:
    """Format a position for display and for `--to`, such as `3f9a1b2c:1234`.

    An offset alone is ambiguous: a restarted server gets a new replication ID.
    """
    return f"{history[:SHOWN_HISTORY]}:{offset}"


def shown_time(time_ms: int) -> str:
    """Format a timestamp for display and for `--to`."""
    utc = datetime.fromtimestamp(time_ms // 1000, UTC)
    return f"{utc:%Y-%m-%dT%H:%M:%S}.{time_ms % 1000:03}Z"


class SegmentObject(Struct, frozen=True, order=True):
    """An object with one segment, or with several that were merged."""

    place: Place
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
        return f"{self.place}{f'.{self.count}' if self.count > 1 else ''}{SEGMENT}"


class Chain(Struct, frozen=True):
    """A full resync and everything after it: its segments, and later snapshots."""

    name: str
    snapshots: tuple[Place, ...]
    """The complete snapshots, in order."""
    segments: tuple[SegmentObject, ...]
    """The objects with segments, in order and without duplicates."""

    @property
    def started_ms(self) -> int:
        """The time of its full resync."""
        return _milliseconds(self.name)

    @property
    def history(self) -> str:
        """The shortened replication ID at its start."""
        return self.name.rpartition("-")[2]

    def segment_name(self, stored: SegmentObject) -> str:
        """Return the name of an object with segments."""
        return f"{self.name}/{stored}"

    def snapshot_name(self, place: Place) -> str:
        """Return the name of a snapshot's object."""
        return f"{self.name}/{place}{SNAPSHOT}"

    def record_name(self, place: Place) -> str:
        """Return the name of the object that describes a snapshot."""
        return f"{self.name}/{place}{RECORD}"

    @property
    def last(self) -> Place:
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


class Part(Struct, frozen=True):
    """The parsed name of an object in a chain."""

    chain: str
    kind: str
    """`SEGMENT`, `SNAPSHOT`, `RECORD` or `BEGUN`."""
    stored: SegmentObject


def parse(name: str, size: int = 0) -> Part | None:
    """Parse an object's name; None if it is not part of a chain."""
    if start_match := _BEGUN.fullmatch(name):
        return Part(start_match[1], BEGUN, SegmentObject(Place(0, 0, 0)))
    if not (match := _NAME.fullmatch(name)):
        return None
    place = Place(int(match["number"]), int(match["offset"]), _milliseconds(match["time"]))
    return Part(match["chain"], match["kind"], SegmentObject(place, int(match["count"] or 1), size))


def chains(objects: Iterable[tuple[str, int]]) -> tuple[Chain, ...]:
    """Group objects into chains, oldest first.

    Args:
        objects: Name and size of each, in any order. Other objects are ignored.
    """
    by_chain: dict[str, list[Part]] = {}
    for name, size in objects:
        if part := parse(name, size):
            by_chain.setdefault(part.chain, []).append(part)
    return tuple(_chain(name, by_chain[name]) for name in sorted(by_chain))


def _chain(name: str, parts: Iterable[Part]) -> Chain:
    """Return a chain from its first complete snapshot on; earlier segments are useless.

    Segments that are also in a merged object are left out.
    """
    kinds: dict[str, list[SegmentObject]] = {SEGMENT: [], SNAPSHOT: [], RECORD: [], BEGUN: []}
    for part in parts:
        kinds[part.kind].append(part.stored)
    records = {stored.place for stored in kinds[RECORD]}
    snapshots = sorted(stored.place for stored in kinds[SNAPSHOT] if stored.place in records)
    next_number = snapshots[0].number if snapshots else 0
    segments: list[SegmentObject] = []
    for stored in sorted(kinds[SEGMENT], key=lambda entry: (entry.number, -entry.count)):
        if stored.next_number > next_number:
            segments.append(stored)
            next_number = stored.next_number
    return Chain(name, tuple(snapshots), tuple(segments))


class Segment(Struct, frozen=True):
    """A segment that was read: its header and its commands."""

    head: SegmentHead
    body: bytes
    """A SELECT, then the bytes of the replication stream from `start` to `end`."""
    sha256: str

    @property
    def prefix(self) -> int:
        """The length of the leading SELECT."""
        return len(self.body) - (self.head.end - self.head.start)


def split(name: str, content: bytes) -> Iterator[tuple[SegmentHead, bytes, bytes]]:
    """Yield each segment of an object: its header, its body, and the raw bytes of both.

    Raises:
        ArchiveError: `archive.damaged`.
    """
    for line, head, body in split_stream(name, (content,)):
        yield head, body, line + body


def split_stream(name: str, chunks: Iterable[bytes]) -> Iterator[tuple[bytes, SegmentHead, bytes]]:
    """Yield the first line, the header and the body of each segment of an object.

    Raises:
        ArchiveError: `archive.damaged`.
    """
    source, buffer, offset = iter(chunks), bytearray(), 0

    def fill(size: int) -> int:
        while len(buffer) < size and (chunk := next(source, None)) is not None:
            buffer.extend(chunk)
        return len(buffer)

    while fill(LONGEST_HEAD) or not offset:
        end = buffer.find(b"\r\n", 0, LONGEST_HEAD) + 2
        if end < len(HEAD) or not buffer.startswith(HEAD):
            raise damaged(name, f"no segment starts at byte {offset}")
        line = bytes(buffer[:end])
        try:
            head = msgspec.json.decode(line[len(HEAD) :], type=SegmentHead)
        except (msgspec.MsgspecError, UnicodeError) as error:
            raise damaged(name, str(error)) from error
        size = end + head.size
        if head.size < 0 or fill(size) < size:
            raise damaged(name, "it is truncated")
        body = bytes(memoryview(buffer)[end:size])
        del buffer[:size]
        offset += size
        yield line, head, body


def require_successor(name: str, head: SegmentHead, number: int, before: "ChainEnd") -> None:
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
            raise damaged(name, f"its {field} is {actual}, not {expected}")


class Unopened(Struct, frozen=True):
    """The early part of an archive that cannot be decrypted with the given keys."""

    until_ms: int
    why: str

    def __str__(self) -> str:
        return f"the backup before {shown_time(self.until_ms)} could not be checked: {self.why}"


class ChainEnd(Struct, frozen=True):
    """The end of a segment or snapshot, to which the next is chained."""

    offset: int
    sha256: str


Link = ChainEnd
"""The name of `ChainEnd` in earlier releases."""


def damaged(name: str, why: str) -> ArchiveError:
    """Return the error for a corrupted object."""
    return ArchiveError(
        "archive.damaged",
        f"{name} is damaged",
        why=why,
        do=f"check what can still be restored:\n  {sturdis()} archive verify STORE",
    ).about(name)
