"""Reads and filters an RDB as it arrives, without holding it in memory or on disk."""

import sys
from collections import deque
from collections.abc import Callable, Iterable, Iterator
from itertools import chain
from typing import cast

from sturdis.model.rdb import downgrade, layouts, records
from sturdis.model.rdb.records import RdbRecord, Reader, RecordError, UnknownTypeError

MAX_BUFFERED_BYTES = 1 << 20
"""The size above which `filter_keys` passes a value through instead of buffering it."""

MAX_RECORD_BYTES = 48 << 20
"""The most that is ever buffered for one record. The backup pod has 256 MiB."""

_KEPT_OPCODES = (records.AUX, records.SELECTDB, layouts.HASH_TEMPLATE)
"""RESIZEDB is not among them, since the server would allocate a table for the omitted keys."""

ByteSink = Callable[[bytes], object]

LargeRecordHandler = Callable[[bytes, RdbRecord], ByteSink]
"""Receives a record up to its value, and returns the destination for the value."""


def iter_records(
    chunks: Iterable[bytes], max_bytes: int, on_large: LargeRecordHandler | None = None
) -> Iterator[tuple[bytes, RdbRecord]]:
    """Yield each record with the buffer that its offsets refer to, and consume the entire input.

    A record that is still incomplete after `max_bytes` goes to `on_large` instead.

    Raises:
        RecordError: The RDB is corrupt or too new, or a record exceeds `MAX_RECORD_BYTES`.
    """
    source = iter(chunks)
    data = _read_chunks(source, records.HEADER_BYTES)
    head = data[: records.HEADER_BYTES]  # with the hash templates, which every window needs
    reader = Reader(data)
    offset = len(head)
    while True:
        try:
            record = reader.read(offset)
        except UnknownTypeError:
            raise
        except RecordError:  # the record probably extends past the window
            is_large = len(data) - offset > max_bytes
            if is_large and on_large and (start := reader.read_until_value(offset)):
                record, skip = start
                value = _ForwardBuffer(data[record.value :], source, on_large(data, record))
                data = head + value.pass_through(skip)
            elif len(data) - offset > MAX_RECORD_BYTES:
                raise RecordError(offset, "a record is too large to be read") from None
            elif chunk := _read_chunks(source, min(len(data) - offset, MAX_RECORD_BYTES // 4)):
                data = b"".join((head, memoryview(data)[offset:], chunk))
            else:
                raise
            reader = Reader(data)
            offset = len(head)
            continue
        offset = record.end
        yield data, record
        if record.kind == records.EOF:
            break
        if record.fields and record.key is None:
            head += data[record.start : record.end]
    deque(source, maxlen=0)  # exhaust the source so that it verifies its hash


def filter_keys(
    chunks: Iterable[bytes],
    keeps: Callable[[bytes, int], bool],
    write: ByteSink,
    max_bytes: int = MAX_BUFFERED_BYTES,
) -> None:
    """Write an RDB with the keys whose name and type `keeps` accepts.

    The result has no functions, auxiliary module data or checksum.

    Raises:
        RecordError: The RDB is corrupt or too new.
    """

    def write_key(data: bytes, record: RdbRecord) -> ByteSink:
        if record.key is None or not keeps(record.key, record.kind):
            return _discard
        if downgrade.has_metadata(data, record):
            write(downgrade.rebuild_record(data, record, None))
        else:
            write(data[record.start : record.end])
        return write

    source = iter(chunks)
    first = _read_chunks(source, records.HEADER_BYTES)
    write(first[: records.HEADER_BYTES])
    for data, record in iter_records(chain((first,), source), max_bytes, write_key):
        if record.key is not None:
            write_key(data, record)
        elif record.kind in _KEPT_OPCODES:
            write(data[record.start : record.end])
    write(bytes((records.EOF,)) + bytes(records.CHECKSUM_BYTES))


def _discard(_data: bytes) -> None:
    pass


class _ForwardBuffer:
    """Stands in for the bytes of a value, which a `ValueSkipper` only reads front to back."""

    def __init__(self, data: bytes, source: Iterator[bytes], write: ByteSink) -> None:
        self._data = data
        self._start = 0
        self._source = source
        self._write = write

    def pass_through(self, skip: layouts.ValueSkipper) -> bytes:
        """Write the value, and return the buffered bytes after it."""
        try:
            end = skip(cast("bytes", self), 0, cast("list[int]", deque(maxlen=0)))
            self._advance(end, end)
        except (IndexError, ValueError) as error:
            raise RecordError(self._start, str(error)) from None
        self._write(self._data[: end - self._start])
        return self._data[end - self._start :]

    def __len__(self) -> int:
        return sys.maxsize

    def __getitem__(self, index: int | slice) -> int | bytes:
        if isinstance(index, slice):
            self._advance(index.start, index.stop)
            return self._data[index.start - self._start : index.stop - self._start]
        self._advance(index, index + 1)
        return self._data[index - self._start]

    def _advance(self, start: int, end: int) -> None:
        while end > self._start + len(self._data):
            if (chunk := next(self._source, None)) is None:
                raise IndexError("the file ends in the middle of a record")
            passed = self._data[: start - self._start]
            self._write(passed)
            self._data = self._data[len(passed) :] + chunk
            self._start += len(passed)


def _read_chunks(source: Iterator[bytes], size: int) -> bytes:
    """Read chunks until more than `size` bytes are read or the source is exhausted."""
    chunks = []
    while size >= 0 and (chunk := next(source, None)) is not None:
        chunks.append(chunk)
        size -= len(chunk)
    return b"".join(chunks)
