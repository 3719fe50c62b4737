"""Encode an export as its difference from the previous one. See docs/archive-format.md#deltas.

Every line of an export has the file's random ID, and one finished job changes the rank of all
waiting jobs. Deltas therefore apply to a normalized form, in which neither changes a line.
"""

import hashlib
import re
import sqlite3
from array import array
from bisect import bisect_right
from collections.abc import Iterable, Iterator
from io import BytesIO
from itertools import accumulate
from typing import IO, NamedTuple

INDEX_SCHEMA = "CREATE TABLE lines (digest PRIMARY KEY, at, position) WITHOUT ROWID;"
"""The previous export's lines. The digest leaves out `position`, the text of `place` and `rank`."""

_FILE_ID_PATTERN = re.compile(rb'"file":"(\w*)"')
_RANK_PATTERN = re.compile(rb',"rank":(0|-?[1-9]\d*)[,}]')
_POSITION_PATTERN = re.compile(rb',"place":"(?:[^"\\]|\\.)*"(?:,"rank":-?\d+)?')
_INSTRUCTION_PATTERN = re.compile(rb"(?:=(-?\d{1,18}) |\+)([1-9]\d{0,17})\n")

MAX_INSTRUCTION_BYTES = 40


class ByteRange(NamedTuple):
    """A part of the previous export, or of the file that holds the deltas."""

    start: int
    size: int
    is_literal: bool = False


class RangeList:
    """A normalized export, as ranges of one file that holds a whole export and its deltas."""

    def __init__(self, base_size: int = 0) -> None:
        self._starts = array("q", [0] if base_size else [])
        self._sizes = array("q", [base_size] if base_size else [])

    def __iter__(self) -> Iterator[tuple[int, int]]:
        return zip(self._starts, self._sizes, strict=True)

    def compose(self, delta: Iterable[ByteRange]) -> "RangeList":
        """Return the ranges of the next export. Raise `ValueError` if the delta does not fit."""
        offsets = array("q", accumulate(self._sizes, initial=0))
        result = RangeList()
        starts = result._starts
        sizes = result._sizes
        for start, size, is_literal in delta:
            if is_literal:
                starts.append(start)
                sizes.append(size)
                continue
            if start < 0 or start + size > offsets[-1]:
                raise ValueError("it copies bytes that the previous export does not have")
            # Take every range that overlaps, then trim the first and the last.
            first = bisect_right(offsets, start) - 1
            end = bisect_right(offsets, start + size - 1)
            starts.extend(self._starts[first:end])
            sizes.extend(self._sizes[first:end])
            starts[first - end] += start - offsets[first]
            sizes[first - end] -= start - offsets[first]
            sizes[-1] -= offsets[end] - start - size
        return result


def split_lines(chunks: Iterable[bytes]) -> Iterator[bytes]:
    """Yield the lines of a stream with their line ends."""
    pending: list[bytes] = []
    for chunk in chunks:
        for part in BytesIO(chunk):
            pending.append(part)
            if part.endswith(b"\n"):
                yield b"".join(pending)
                pending = []
    if pending:
        yield b"".join(pending)


def normalize(chunks: Iterable[bytes], *, reverse: bool = False) -> Iterator[bytes]:
    """Yield an export's lines without the file ID and with relative ranks, or undo that."""
    lines = split_lines(chunks)
    header = next(lines, b"")
    yield header
    file_id = match[1] if (match := _FILE_ID_PATTERN.search(header)) else b""
    swapped = {file_id: b"", b"": file_id}  # a swap is reversible for any input
    rank = 0
    for original in lines:
        line = original
        if (match := _FILE_ID_PATTERN.search(line)) and match[1] in swapped:
            line = _replace_group(match, swapped[match[1]])
        if match := _RANK_PATTERN.match(line, line.rfind(b',"rank":')):
            step = int(match[1]) if reverse else int(match[1]) - rank
            rank += step
            line = _replace_group(match, b"%d" % (rank if reverse else step))
        yield line


def _replace_group(match: re.Match[bytes], text: bytes) -> bytes:
    return b"".join((match.string[: match.start(1)], text, match.string[match.end(1) :]))


def index_export(database: sqlite3.Connection, chunks: Iterable[bytes]) -> None:
    """Add the lines of the previous export to a database with `INDEX_SCHEMA`."""

    def iter_rows() -> Iterator[tuple[bytes, int, bytes]]:
        offset = 0
        for line in normalize(chunks):
            digest, start, end = _digest_line(line)
            yield digest, offset, line[start:end]
            offset += len(line)

    database.executemany("INSERT OR IGNORE INTO lines VALUES (?, ?, ?)", iter_rows())


def _digest_line(line: bytes) -> tuple[bytes, int, int]:
    """Return the digest of a line without its position, and the bounds of that position."""
    match = _POSITION_PATTERN.match(line, line.rfind(b',"place":"'))
    start, end = match.span() if match else (0, 0)
    return hashlib.sha256(b"\n".join((line[:start], line[end:]))).digest(), start, end


def encode(database: sqlite3.Connection, chunks: Iterable[bytes]) -> Iterator[bytes]:
    """Yield the delta from the export that `index_export` has indexed to this export."""
    copied_until = 0
    for part in _merge_ranges(_match_lines(database, chunks)):
        if isinstance(part, bytes):
            yield b"+%d\n%b" % (len(part), part)
        else:
            yield b"=%d %d\n" % (part.start - copied_until, part.size)
            copied_until = part.start + part.size


def _match_lines(
    database: sqlite3.Connection, chunks: Iterable[bytes]
) -> Iterator[ByteRange | bytes]:
    query = "SELECT at, position FROM lines WHERE digest = ?"
    for line in normalize(chunks):
        digest, start, end = _digest_line(line)
        offset, position = database.execute(query, (digest,)).fetchone() or (None, b"")
        if offset is None:
            yield line
        elif position == line[start:end]:
            yield ByteRange(offset, len(line))
        else:
            yield ByteRange(offset, start)
            yield line[start:end]
            yield ByteRange(offset + start + len(position), len(line) - end)


def _merge_ranges(parts: Iterable[ByteRange | bytes]) -> Iterator[ByteRange | bytes]:
    """Join adjacent ranges, and drop empty parts."""
    start = end = 0
    for part in parts:
        if isinstance(part, ByteRange) and part.start == end:
            end += part.size
            continue
        if end > start:
            yield ByteRange(start, end - start)
        start = end
        if isinstance(part, ByteRange):
            start = part.start
            end = start + part.size
        elif part:
            yield part
    if end > start:
        yield ByteRange(start, end - start)


def decode(file: IO[bytes], start: int, end: int) -> Iterator[ByteRange]:
    """Parse the delta between two offsets of a file. Raise `ValueError` if it is invalid."""
    offset = file.seek(start)
    copied_until = 0
    while offset < end:
        match = _INSTRUCTION_PATTERN.fullmatch(file.readline(MAX_INSTRUCTION_BYTES))
        if match is None:
            raise ValueError(f"no instruction starts at byte {offset - start}")
        offset += match.end()
        size = int(match[2])
        if match[1]:
            copied_until += int(match[1]) + size
            yield ByteRange(copied_until - size, size)
        elif offset + size > end:
            raise ValueError("it is truncated")
        else:
            yield ByteRange(offset, size, is_literal=True)
            offset = file.seek(offset + size)
