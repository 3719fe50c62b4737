"""Stream keys from a snapshot download, without a server or temporary file."""

import struct
from collections.abc import Collection, Iterable, Iterator, Mapping
from itertools import islice

from sturdis.data.archive.records.losses import RESTORE_MARKERS_SUFFIX, EventId
from sturdis.model.bullmq.layout import may_be_job_key
from sturdis.model.rdb import layouts, packed, records, streaming, templates, values
from sturdis.model.rdb.encoding import read_length, read_string
from sturdis.model.rdb.layouts import HASH
from sturdis.model.rdb.records import RdbRecord, RecordError

MAX_KEY_BYTES = streaming.MAX_RECORD_BYTES
"""Maximum size in bytes of a key loaded into memory."""

HASH_TYPES = frozenset((HASH, layouts.ZIPMAP, 13, 16, *layouts.HASHES_WITH_TTLS, *templates.TYPES))

_MAX_JOB_FIELDS = 100
"""A job has about 20 fields, so a hash with more than this is other data."""

_MIN_VALKEY_RDB_VERSION = 80
_ZIPPED_SORTED_SET = 12
_EXPIRY_MS_OPCODE = 252
_FLAG_DELETED = 1
_FLAG_SAME_FIELDS = 2


class SnapshotKey:
    """A key and its value. Methods raise `ValueError` or `IndexError` on corrupt data."""

    def __init__(self, data: bytes, record: RdbRecord, *, has_value: bool = True) -> None:
        self._data = data
        self._record = record
        self.name = record.key or b""
        self.kind = record.kind
        self.has_value = has_value
        """False if the value was too large to load."""

    @classmethod
    def from_dump(cls, payload: bytes) -> "SnapshotKey":
        """Parse the payload of a RESTORE command, which does not include the key name."""
        version = int.from_bytes(payload[-10:-8], "little")
        header = (
            b"VALKEY%03d" % version
            if version >= _MIN_VALKEY_RDB_VERSION
            else b"REDIS%04d" % version
        )
        return cls.from_rdb(header + payload[:1] + b"\x01k" + payload[1:-10])

    @classmethod
    def from_rdb(cls, data: bytes) -> "SnapshotKey":
        """Decode a key serialized by `to_rdb`."""
        return cls(data, records.read(data, records.HEADER_BYTES))

    def to_rdb(self) -> bytes:
        """Serialize this key as a single-key RDB. Hash templates are not supported."""
        record = self._record
        return self._data[: records.HEADER_BYTES] + self._data[record.start : record.end]

    def expiry_ms(self) -> int | None:
        """Return the expiry as Unix time in milliseconds, or None if the key has no TTL."""
        start = self._record.start  # the expiry always comes first in a record
        if self._data[start] != _EXPIRY_MS_OPCODE:
            return None
        return int.from_bytes(self._data[start + 1 : start + 9], "little")

    def string(self) -> bytes:
        """Return the value of a string key."""
        return read_string(self._data, self._record.value)[0]

    def fields(self, wanted: Collection[bytes] | None = None) -> dict[bytes, bytes]:
        """Return a hash's fields. If `wanted` is given, other fields may be omitted."""
        data = self._data
        record = self._record
        if wanted is None or record.kind != HASH:
            elements = values.iter_elements(data, record)
            return dict(zip(elements, elements, strict=True))
        fields = {}  # avoid decompressing large job payloads
        for name_offset, value_offset in zip(
            record.strings[::2], record.strings[1::2], strict=True
        ):
            if (name := read_string(data, name_offset)[0]) in wanted:
                fields[name] = read_string(data, value_offset)[0]
        return fields

    def elements(self) -> Iterator[bytes]:
        """Yield the entries of a list."""
        return values.iter_elements(self._data, self._record)

    def scores(self) -> Iterator[tuple[bytes, float]]:
        """Yield the members of a sorted set with their scores."""
        for offset in self._record.strings:
            text, end = read_string(self._data, offset)
            if self.kind == layouts.SORTED_SET:
                yield text, struct.unpack_from("<d", self._data, end)[0]
            else:
                items = (
                    packed.parse_ziplist(text)
                    if self.kind == _ZIPPED_SORTED_SET
                    else packed.parse_listpack(text)
                )
                yield from zip(items[::2], map(float, items[1::2]), strict=True)

    def stream_state(self) -> tuple[EventId, bool]:
        """Return a stream's last ID and whether the stream is known to be complete."""
        data = self._data
        version = layouts.STREAM_VERSIONS[self.kind]
        offset = layouts.skip_counted(data, self._record.value, [], each=2)
        numbers = []
        for _number in range(3 if version == 1 else 8):
            number, offset = read_length(data, offset)
            numbers.append(number)
        length = numbers[0]
        last = tuple(numbers[1:3])
        ever_added = numbers[7:]
        return last, ever_added == [length]

    def entries(self, since: EventId) -> Iterator[tuple[EventId, Mapping[bytes, bytes]]]:
        """Yield stream entries, starting from the listpack node that covers the ID `since`."""
        data = self._data
        strings = self._record.strings
        count, _end = read_length(data, self._record.value)
        names = [read_string(data, offset)[0] for offset in strings[: 2 * count : 2]]
        first_ids = [
            (int.from_bytes(name[:8], "big"), int.from_bytes(name[8:], "big")) for name in names
        ]
        start = max(0, sum(first <= since for first in first_ids) - 1)
        for node in range(start, count):
            listpack = packed.parse_listpack(read_string(data, strings[2 * node + 1])[0])
            yield from _iter_node_entries(first_ids[node], listpack)


def _iter_node_entries(
    first: EventId, listpack: list[bytes]
) -> Iterator[tuple[EventId, Mapping[bytes, bytes]]]:
    """Yield a stream node's entries. See `streamAppendItem` in t_stream.c for the layout."""
    items = iter(listpack[3:])
    shared_fields = list(islice(items, int(listpack[2]) + 1))[:-1]
    for flags in map(int, items):
        ms, sequence = map(int, islice(items, 2))
        if flags & _FLAG_SAME_FIELDS:
            fields = dict(zip(shared_fields, islice(items, len(shared_fields)), strict=True))
        else:
            (count,) = islice(items, 1)
            pairs = islice(items, 2 * int(count))
            fields = dict(zip(pairs, pairs, strict=True))
        next(items, None)  # the entry's length, for walking backwards
        if not flags & _FLAG_DELETED:
            yield (first[0] + ms, first[1] + sequence), fields


def iter_keys(chunks: Iterable[bytes]) -> Iterator[tuple[int, SnapshotKey]]:
    """Yield (database, key) pairs from an RDB, consuming the entire input.

    Keys above `MAX_KEY_BYTES` are omitted, but such an event stream is yielded without its value.

    Raises:
        RecordError: The RDB is corrupt or too new, or a key that may be a job is too large.
    """
    db = 0
    large_streams: list[tuple[int, SnapshotKey]] = []

    def skip_large_key(data: bytes, record: RdbRecord) -> streaming.ByteSink:
        if _may_describe_jobs(data, record):
            raise RecordError(record.start, "a key is too large to be read")
        if record.kind in layouts.STREAM_VERSIONS and (record.key or b"").endswith(b":events"):
            large_streams.append((db, SnapshotKey(data[: record.value], record, has_value=False)))
        return lambda _value: None

    for data, record in streaming.iter_records(chunks, MAX_KEY_BYTES, skip_large_key):
        while large_streams:
            yield large_streams.pop()
        if record.key is not None:
            yield db, SnapshotKey(data, record)
        elif record.kind == records.SELECTDB:
            db = record.numbers[0]


def _may_describe_jobs(data: bytes, record: RdbRecord) -> bool:
    """Return whether a key may be a job's hash or a queue's restore markers."""
    name = record.key or b""
    if record.kind not in HASH_TYPES or not may_be_job_key(name):
        return False
    if name.endswith(RESTORE_MARKERS_SUFFIX):
        return True
    if record.kind == HASH:
        return read_length(data, record.value)[0] <= _MAX_JOB_FIELDS
    return record.kind not in layouts.HASHES_WITH_TTLS
