"""Converts Redis 7.4+ records to the Redis 7.2 format, which Valkey can also read.

This module calls it the shared format. See docs/decisions/servers.md#newer-archives.
"""

from collections.abc import Iterator, Sequence
from typing import NamedTuple

from sturdis.model import servers
from sturdis.model.rdb import checksum, layouts, packed, records, templates, values
from sturdis.model.rdb.encoding import Data, read_length, read_string, skip_string
from sturdis.model.rdb.records import CHECKSUM_BYTES, RdbRecord, Reader
from sturdis.model.rdb.writer import encode_length, encode_value
from sturdis.model.servers import RdbFormat

SHARED_FORMAT = RdbFormat("REDIS", servers.MAX_SHARED_RDB_VERSION)

UNOWNED_CONSUMER_NAME = b""
"""The consumer name for entries released by XNACK, matching what XPENDING reports."""

_SHARED_STREAM_TYPE = 21
_LAST_SHARED_TYPE = 21
_TIME_BYTES = 8
_ENTRY_ID_BYTES = 16
_FIRST_VALKEY_VERSION = 80
_FOOTER_BYTES = 2 + CHECKSUM_BYTES
"""Size of a DUMP footer, which contains the format version and a checksum."""

_MODULE_LETTERS = "ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789-_"


class DowngradedValue(NamedTuple):
    """A value in the Redis 7.2 format, plus the details that this format cannot hold."""

    kind: int
    content: bytes
    field_expiries: Sequence[tuple[bytes, int]] = ()
    """(hash field, expiry) pairs, with the expiry as Unix time in milliseconds."""
    had_producers: bool = False
    """Whether the value is a stream that had idempotent producer state."""


class NewerType(NamedTuple):
    """A value type that the Redis 7.2 format does not support."""

    name: str


def get_compatible_format(format_: RdbFormat) -> RdbFormat:
    """Return the format, capped at the newest version that the embedded server can read.

    Relabelling is safe because the reader rejects every type and opcode that it does not know.
    """
    newest = (
        SHARED_FORMAT
        if format_.magic == "REDIS"
        else RdbFormat("VALKEY", layouts.NEWEST_VERSIONS["VALKEY"])
    )
    return newest if format_.version > newest.version else format_


def downgrade_value(reader: Reader, record: RdbRecord) -> DowngradedValue | NewerType | None:
    """Convert a value to the Redis 7.2 format, or return None if no conversion is needed.

    Raises:
        ValueError, IndexError: The value is corrupt.
    """
    data = reader.data
    kind = record.kind
    if kind == layouts.MODULE:
        return NewerType(f"module type {decode_module_name(data, record.value)}")
    if kind <= _LAST_SHARED_TYPE or (reader.format and reader.format.magic == "VALKEY"):
        return None
    if kind in layouts.STREAM_VERSIONS:
        return _downgrade_stream(data, record)
    if kind in layouts.HASHES_WITH_TTLS or kind in templates.TYPES:
        content = encode_value("hash", list(values.iter_elements(data, record)))
        return DowngradedValue(layouts.HASH, content, list(_iter_field_expiries(data, record)))
    return NewerType("array" if kind == layouts.ARRAY else f"type {kind}")


def has_metadata(data: Data, record: RdbRecord) -> bool:
    """Return whether a module has attached data to a key."""
    return data[_skip_expiry_and_usage(data, record.start)] != record.kind


def rebuild_record(data: Data, record: RdbRecord, value: DowngradedValue | None) -> bytes:
    """Rebuild a key record without module metadata, replacing its value if one is given."""
    key = record.key or b""
    kind, content = value[:2] if value else (record.kind, data[record.value : record.end])
    usage = data[record.start : _skip_expiry_and_usage(data, record.start)]
    return b"".join((usage, bytes((kind,)), encode_length(len(key)), key, content))


def _skip_expiry_and_usage(data: Data, offset: int) -> int:
    """Skip the expiry, idle time and frequency of a key, which Redis writes before its metadata."""
    if data[offset] == records.EXPIRY_MS:
        offset += 1 + _TIME_BYTES
    if data[offset] == records.IDLE:
        offset = read_length(data, offset + 1)[1]
    return offset + 2 if data[offset] == records.FREQUENCY else offset


def decode_module_name(data: Data, at: int) -> str:
    """Decode the name from a module type ID (nine 6-bit characters and a version)."""
    number = read_length(data, at)[0]
    return "".join(_MODULE_LETTERS[number >> shift & 0x3F] for shift in range(58, 9, -6))


def module_holds_data(data: Data, record: RdbRecord) -> bool:
    """Return whether a module's auxiliary record holds more than counters.

    The redis:8 image loads modules that can write such a record even when unused. User-created
    data, such as a search index, always includes a name.
    """
    strings: list[int] = []
    layouts.skip_module_fields(data, read_length(data, record.start + 1)[1], strings)
    return bool(strings)


def _read_dump_format(payload: bytes) -> RdbFormat:
    version = int.from_bytes(payload[-_FOOTER_BYTES:-CHECKSUM_BYTES], "little")
    return RdbFormat("VALKEY" if version >= _FIRST_VALKEY_VERSION else "REDIS", version)


def read_dump(payload: bytes) -> tuple[Reader, RdbRecord]:
    """Parse a RESTORE payload as a key record.

    Raises:
        RecordError: The payload is corrupt or has an unknown type.
    """
    header = str(_read_dump_format(payload)).encode()
    reader = Reader(header + payload[:1] + b"\x01k" + payload[1:-_FOOTER_BYTES])
    return reader, reader.read(records.HEADER_BYTES)


def downgrade_dump(payload: bytes, value: DowngradedValue | None = None) -> bytes:
    """Convert a DUMP or FUNCTION DUMP payload to a format that the embedded server reads.

    If given, `value` replaces the payload's content. A compatible payload is returned unchanged.
    """
    source_format = _read_dump_format(payload)
    if (target_format := get_compatible_format(source_format)) == source_format:
        return payload
    body = bytes((value.kind,)) + value.content if value else payload[:-_FOOTER_BYTES]
    body += target_format.version.to_bytes(2, "little")
    return body + checksum.crc64(body).to_bytes(CHECKSUM_BYTES, "little")


def _iter_field_expiries(data: Data, record: RdbRecord) -> Iterator[tuple[bytes, int]]:
    if record.kind in templates.TYPES:
        return
    if record.kind in values.PACKED_TYPES:
        triples = packed.parse_listpack(read_string(data, record.strings[0])[0])
        for field, expiry in zip(triples[::3], map(int, triples[2::3]), strict=True):
            if expiry:
                yield field, expiry
        return
    offset = record.value
    base = 0
    if record.kind == layouts.REDIS_HASH_WITH_TTLS:  # the earliest expiry is stored as 1
        base = int.from_bytes(data[offset : offset + _TIME_BYTES], "little") - 1
        offset = offset + _TIME_BYTES
    count, offset = read_length(data, offset)
    for _ in range(count):
        expiry, offset = read_length(data, offset)
        field, offset = read_string(data, offset)
        offset = skip_string(data, offset)
        if expiry:
            yield field, base + expiry


def _downgrade_stream(data: Data, record: RdbRecord) -> DowngradedValue:
    """Strip the idempotent producer state that follows a stream's consumer groups."""
    offset = layouts.skip_counted(data, record.value, [], each=2)
    groups, offset = read_length(data, layouts.skip_numbers(data, offset, 8))
    parts = [data[record.value : offset]]
    for _ in range(groups):
        group, offset = _downgrade_group(data, offset, layouts.STREAM_VERSIONS[record.kind])
        parts.append(group)
    producers, _end = read_length(data, layouts.skip_numbers(data, offset, 2))
    return DowngradedValue(_SHARED_STREAM_TYPE, b"".join(parts), had_producers=producers > 0)


def _downgrade_group(data: Data, start: int, version: int) -> tuple[bytes, int]:
    """Give every pending entry an owner. Return the consumer group and its end offset."""
    consumers_at = layouts.skip_to_consumers(data, start, [], version)
    count, offset = read_length(data, consumers_at)
    consumers: dict[bytes, tuple[bytes, bytes]] = {}
    for _ in range(count):
        name, times_at = read_string(data, offset)
        pending_ids, offset = _read_entry_ids(data, times_at + 2 * _TIME_BYTES)
        consumers[name] = data[times_at : times_at + 2 * _TIME_BYTES], pending_ids
    if version >= layouts.NACK_STREAM_VERSION:
        released_ids, offset = _read_entry_ids(data, offset)
        if released_ids:
            times, pending_ids = consumers.get(UNOWNED_CONSUMER_NAME, (bytes(2 * _TIME_BYTES), b""))
            consumers[UNOWNED_CONSUMER_NAME] = times, pending_ids + released_ids
    parts = [data[start:consumers_at], encode_length(len(consumers))]
    for name, (times, pending_ids) in consumers.items():
        entries = encode_length(len(pending_ids) // _ENTRY_ID_BYTES)
        parts += [encode_length(len(name)), name, times, entries, pending_ids]
    return b"".join(parts), offset


def _read_entry_ids(data: Data, offset: int) -> tuple[bytes, int]:
    count, offset = read_length(data, offset)
    end = offset + _ENTRY_ID_BYTES * count
    return data[offset:end], end
