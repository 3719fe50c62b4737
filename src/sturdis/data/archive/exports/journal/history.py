"""Keeps the change log after its exports have replaced it, so that `--history` can search it.

The segments before an export are merged into one object. See docs/archive-format.md#the-journal.
Every function raises `ArchiveError` with the code `archive.store` if the store fails.
"""

from collections import deque
from collections.abc import Callable, Iterator, Sequence
from itertools import groupby

from sturdis.data.archive import layout
from sturdis.data.archive.exports import deltas
from sturdis.data.archive.exports.journal import segments
from sturdis.data.archive.exports.journal.segments import JOURNAL_PREFIX, JournalSegment
from sturdis.data.archive.exports.records import parse_time
from sturdis.data.archive.records.segments import SnapshotUpload, decompress
from sturdis.data.archive.stores import encryption, key_periods
from sturdis.data.archive.stores.store import Store, exists, list_after
from sturdis.errors import ArchiveError

HISTORY_PREFIX = "history/"
_SUFFIX = "Z.txt.zst"


def parse_end(name: str) -> int | None:
    """Return the time before which a merged object's segments were stored, or None for others."""
    is_merged = name.startswith(HISTORY_PREFIX) and name.endswith(_SUFFIX)
    return parse_time(name[len(HISTORY_PREFIX) : -len(_SUFFIX)]) if is_merged else None


def _build_name(end_ms: int) -> str:
    return HISTORY_PREFIX + layout.format_compact_time(end_ms).removesuffix("Z") + _SUFFIX


def _list_merged(store: Store, after_ms: int) -> list[str]:
    objects = list_after(store, _build_name(after_ms), HISTORY_PREFIX)
    return [name for name, _size in objects if parse_end(name)]


def retire_segments(store: Store, before_ms: int, checkpoint: Callable[[], None]) -> None:
    """Merge and delete the segments that an export has made redundant."""
    stored = segments.list_since(store, 0)
    older = sorted({*stored} - {*segments.filter_since(stored, before_ms)})
    names = [name for name in older if not encryption.find_locked_period(store, name)]
    if not names:
        return
    # Segments are left over if deleting them was interrupted, or is not permitted.
    merged = _list_merged(store, segments.parse_timestamp(names[0]) or 0)
    if unmerged := segments.filter_since(names, parse_end(max(merged, default="")) or 0):
        store.upload(_build_name(before_ms), SnapshotUpload(_encode(store, unmerged, checkpoint)))
    for name in names:
        checkpoint()
        store.remove(name)


def _encode(store: Store, names: Sequence[str], checkpoint: Callable[[], None]) -> Iterator[bytes]:
    for name, content in segments.download(store, names):
        checkpoint()
        if not (content or exists(store, name)):  # another backup process has merged it
            raise layout.corruption_error(name, "it was deleted during its merge")
        yield name.encode() + b"\n"
        yield segments.unpack(name, content) or b"\n"


def read_since(store: Store, since_ms: int) -> Iterator[JournalSegment]:
    """Yield all segments from a time on, merged or not. An unreadable object has no header.

    Raises:
        FormatError: `format.newer`.
    """
    while True:
        # In this order, a segment that is merged meanwhile is in one of the listings.
        names = segments.list_since(store, since_ms)
        merged = _list_merged(store, since_ms)
        for name, content in segments.download(store, merged):
            yield from (s for s in _read_merged(name, content) if s.time_ms >= since_ms)
        since_ms = parse_end(max(merged, default="")) or since_ms
        for segment in segments.read(store, segments.filter_since(names, since_ms)):
            if segment.header is None and _list_merged(store, segment.time_ms):
                since_ms = segment.time_ms
                break
            yield segment
        else:
            return


def _read_merged(name: str, content: bytes) -> Iterator[JournalSegment]:
    try:
        deque(decompress(name, (content,)), maxlen=0)  # the checksum comes last
        segment_name, lines = "", deltas.split_lines(decompress(name, (content,)))
        for is_name, group in groupby(lines, lambda line: line.startswith(JOURNAL_PREFIX.encode())):
            if is_name:
                segment_name = b"".join(group).decode().strip()
            else:
                yield segments.parse(segment_name, b"".join(group))
    except ArchiveError as error:
        if error.code not in key_periods.UNREADABLE_ERROR_CODES:
            raise
        yield JournalSegment(name, parse_end(name) or 0, None)
