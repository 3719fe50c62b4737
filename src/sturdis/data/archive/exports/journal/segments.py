"""Storage format for the change log, which records job changes between exports.

Each object is a segment: a header line, then blocks. See docs/archive-format.md#the-journal.

Every function raises `ArchiveError` with the code `archive.store` if the store fails.
"""

import re
from collections import deque
from collections.abc import Generator, Iterable, Iterator, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import closing, suppress
from contextvars import copy_context

from msgspec import Struct

from sturdis.access.bullmq.version_detection import LEGACY_BULL_VERSION
from sturdis.access.local import clock
from sturdis.data.archive import layout
from sturdis.data.archive.exports.records import ServerCounters, TrackingState, parse_time
from sturdis.data.archive.records.segments import DOWNLOAD_CONCURRENCY, SnapshotUpload, decompress
from sturdis.data.archive.stores import key_periods, listings
from sturdis.data.archive.stores.store import Store, list_after
from sturdis.errors import suppress_codes
from sturdis.model import formats
from sturdis.model.bullmq.changes import ChildStatus, JobChange
from sturdis.model.bullmq.queues import Queue

VERSION = formats.FIRST_VERSION

JOURNAL_PREFIX = "journal/"

HEARTBEAT_SECONDS = 30.0
"""Maximum interval between segments while the server is up. Longer gaps indicate a failure."""

OVERDUE_MS = 100_000
"""Age at which the change log is overdue. Exceeds one heartbeat plus the slowest poll."""

MAX_REUSED_BYTES = 8 << 10
"""The steps of a command download a segment of up to this size only once."""

_SEGMENT_NAME_PATTERN = re.compile(rf"{JOURNAL_PREFIX}(\d{{8}}T\d{{6}}\.\d{{3}})Z-\w+\.jsonl\.zst")


class SegmentHeader(Struct):
    """The first line of a segment."""

    format: int = VERSION
    previous: str = ""
    """The previous segment's name, or empty for the first segment of a backup process."""
    is_last: bool = False
    """Whether the backup process stopped after this segment."""
    tracking: TrackingState = ""
    """Empty if keys can have changed unnamed at any time since the previous segment."""
    counters: ServerCounters | None = None
    """Without tracking, the server's counters, since only they show that Bull has removed a job."""


class SchedulerEntry(Struct):
    """A job scheduler or repeatable job, in export format."""

    id: str
    next: str
    fields: dict[str, str]


class JournalBlock(Struct, omit_defaults=True, gc=False):
    """A batch of changes to one queue, stored as one line of a segment."""

    prefix: str
    queue: str
    db: int
    time_ms: int
    """When the events were read."""
    after: str = ""
    cursor: str = ""
    """The last event ID in the range (`after`, `cursor`]. Both bounds are empty for Bull."""
    first: str = ""
    """The first event that was read, if the block does not continue an earlier one."""
    gap: str = ""
    """The reason for a gap before this block (see `follow.EventBatch`), or empty if none."""
    is_blind: bool = False
    """Whether the gap exceeds the read interval, so jobs may have run without being recorded.

    Without a gap, it means that Bull's messages were read late, so their times are unknown."""
    was_busy: bool = False
    """Whether the queue was deleted right after a read that returned job changes."""
    cleaned: int = 0
    """The number of jobs removed by `Queue.clean`, whose event does not include job IDs."""
    changes: Sequence[JobChange] = ()
    edits: list[JobChange] = []
    """The jobs that have changed without an event. Their `parts` are None, or have their logs."""
    removed: list[str] = []
    """The jobs whose hash was deleted without an event, at the same moment as a state changed."""
    by_clean: int = 0
    """How many jobs `Queue.clean` has reported as removed at the time of `removed`."""
    has_traffic: bool = False
    """Whether a producer or a worker may be what changed that state in a Bull queue."""
    deleted: list[str] = []
    """The other jobs whose hash was deleted without an event. They may have been evicted."""
    released: list[str] = []
    """The deduplication IDs whose key was deleted."""
    is_interrupted: bool = False
    """Whether tracking has stopped, so that the jobs which were deleted before may be back."""
    front: Sequence[str] = ()
    """The IDs at the front of the wait list, up to the last job in `changes` or `edits`."""
    children: list[ChildStatus] = []
    keys: dict[str, tuple[str, int | None]] = {}
    """Maps deduplication IDs to the owning job's ID (empty if none) and the expiry time."""
    held: dict[str, tuple[str, list[str]]] = {}
    """Maps deduplication IDs to the active job's ID and the fields of the deferred job."""
    schedulers: list[SchedulerEntry] = []
    unscheduled: list[str] = []
    """Schedulers that were removed."""
    superseded: list[str] = []
    """Jobs replaced by their scheduler, for which no event is emitted."""
    evicted_after: str | None = None
    """The event ID after which the server evicted keys, possibly including jobs."""
    major: int | None = None
    """The BullMQ major version, as in an export. Set in every block of a Bull queue."""
    settings: dict[str, str] | None = None
    """The queue's `meta` hash, if it has changed."""
    last_id: int | None = None
    """For Bull, the ID counter, if it has changed. Its jobs are in earlier blocks."""
    has_fallen: bool = False
    """Whether that counter has fallen, although the server was neither flushed nor restarted."""
    is_paused: bool | None = None
    """The pause state after these events, or None if they did not pause or resume the queue."""
    is_obliterate: bool = False
    """Whether the gap is known not to be a flush, restart or eviction, and caused no export."""

    @property
    def name(self) -> Queue:
        """The queue as identified in export files, which use None for database 0."""
        return Queue(self.prefix, self.queue, self.db or None)

    @property
    def is_bull(self) -> bool:
        """Whether this is a Bull queue."""
        return self.major == LEGACY_BULL_VERSION


class JournalSegment(Struct, frozen=True):
    """A parsed segment of the change log."""

    name: str
    time_ms: int
    header: SegmentHeader | None
    """The header, or None if the segment is corrupt, missing or cannot be decrypted."""
    blocks: Sequence[JournalBlock] = ()


def build_name(time_ms: int, writer: str) -> str:
    """Build a segment name that sorts chronologically."""
    return f"{JOURNAL_PREFIX}{layout.format_compact_time(time_ms)}-{writer}.jsonl.zst"


def parse_timestamp(name: str) -> int | None:
    """Return the timestamp in a segment name, or None if the name is invalid."""
    match = _SEGMENT_NAME_PATTERN.fullmatch(name)
    return parse_time(match[1]) if match else None


def filter_since(names: Iterable[str], time_ms: int) -> list[str]:
    """Return the sorted segment names at or after `time_ms`."""
    first = JOURNAL_PREFIX + layout.format_compact_time(time_ms)
    return sorted(name for name in names if name >= first and _SEGMENT_NAME_PATTERN.fullmatch(name))


def list_since(store: Store, time_ms: int) -> list[str]:
    """List the stored segment names at or after `time_ms`, in order."""
    objects = list_after(
        store, JOURNAL_PREFIX + layout.format_compact_time(time_ms), JOURNAL_PREFIX
    )
    return filter_since((name for name, _size in objects), time_ms)


def is_overdue(last_ms: int) -> bool:
    """Return whether the next segment is overdue, given the time of the last one."""
    return clock.now_ms() > last_ms + OVERDUE_MS


def has_stopped(store: Store, names: Iterable[str]) -> bool:
    """Return whether all recent backup processes stopped cleanly. Two overlap in a rollout."""
    ordered = filter_since(names, 0)
    if not ordered:
        return False
    recent = filter_since(ordered, (parse_timestamp(ordered[-1]) or 0) - OVERDUE_MS)
    last_by_writer = {name.rpartition("-")[2]: name for name in recent}
    last_segments = read(store, [*last_by_writer.values()])
    return all(segment.header and segment.header.is_last for segment in last_segments)


def encode(value: SegmentHeader | JournalBlock) -> bytes:
    """Encode a header or block as one line of a segment."""
    return formats.encode(value) + b"\n"


def write(store: Store, name: str, header: SegmentHeader, lines: Sequence[bytes]) -> None:
    """Store a segment."""
    store.create(name, b"".join(SnapshotUpload((encode(header), *lines))))


def read(store: Store, names: Sequence[str]) -> Iterator[JournalSegment]:
    """Yield segments in order.

    Raises:
        FormatError: `format.newer`.
    """
    with closing(download(store, names)) as contents:
        yield from (parse(name, unpack(name, content)) for name, content in contents)


def download(store: Store, names: Sequence[str]) -> Generator[tuple[str, bytes], None, None]:
    """Yield each name with its stored bytes, or none if unreadable. A few are prefetched."""

    def read_object(name: str) -> tuple[str, bytes]:
        with suppress_codes(*key_periods.UNREADABLE_ERROR_CODES):
            return name, listings.read_once(
                store,
                name,
                lambda: b"".join(store.read(name)),
                lambda content: len(content) <= MAX_REUSED_BYTES,
            )
        return name, b""

    pool = ThreadPoolExecutor(DOWNLOAD_CONCURRENCY)
    pending: deque[Future[tuple[str, bytes]]] = deque()
    try:
        for name in names:
            pending.append(pool.submit(copy_context().run, read_object, name))
            if len(pending) > DOWNLOAD_CONCURRENCY:
                yield pending.popleft().result()
        while pending:
            yield pending.popleft().result()
    finally:
        pool.shutdown(wait=False, cancel_futures=True)


def unpack(name: str, stored: bytes) -> bytes:
    """Decompress a segment. The result is empty if it is unreadable."""
    with suppress_codes(*key_periods.UNREADABLE_ERROR_CODES):
        return b"".join(decompress(name, (stored,)))
    return b""


def parse(name: str, content: bytes) -> JournalSegment:
    """Parse a decompressed segment. Raises the same errors as `read`."""
    time_ms = parse_timestamp(name) or 0
    with suppress(ValueError):
        header_line, *block_lines = content.splitlines()
        formats.require_readable(name, header_line, VERSION)
        blocks = [formats.decode(line, JournalBlock) for line in block_lines]
        return JournalSegment(name, time_ms, formats.decode(header_line, SegmentHeader), blocks)
    return JournalSegment(name, time_ms, None)
