"""Writes a new RDB from the records salvaged from a damaged one."""

from collections.abc import Iterable, Iterator, Mapping, Sequence

from sturdis.model.rdb import checksum, records
from sturdis.model.rdb.encoding import Data
from sturdis.model.rdb.salvage import SalvageResult, Span

_CHUNK_BYTES = 1 << 20


_TYPES = {"string": 0, "list": 1, "set": 2, "zset": 3, "hash": 4}
"""Type codes for the plain encodings, which every version supports."""

ExtraRecords = Mapping[int, Sequence[bytes]]
"""Additional key records to write, by database."""


def encode_record(kind: str, key: bytes, items: Sequence[bytes]) -> bytes:
    """Encode a key record with no expiry.

    Args:
        kind: The Redis type, as returned by TYPE. Streams are not supported.
        key: The key name.
        items: The string value or collection elements. For sorted sets and hashes,
            each element is followed by its score or value.
    """
    return bytes((_TYPES[kind],)) + encode_length(len(key)) + key + encode_value(kind, items)


def encode_value(kind: str, items: Sequence[bytes]) -> bytes:
    """Encode the value part of a record for `encode_record`."""
    count = len(items) // 2 if kind in ("zset", "hash") else len(items)
    # A score is stored as text with a one-byte length, like any string under 64 bytes.
    strings = b"".join(encode_length(len(item)) + item for item in items)
    return (b"" if kind == "string" else encode_length(count)) + strings


def write(data: Data, salvage: SalvageResult, added: ExtraRecords | None = None) -> Iterator[bytes]:
    """Yield the chunks of a new RDB containing the salvaged records and a checksum.

    Any AOF commands after the damaged RDB (`data[salvage.end:]`) are not included.
    """
    crc = 0
    for chunk in _iter_chunks(data, salvage, added or {}):
        crc = checksum.crc64(chunk, crc)
        yield chunk
    yield crc.to_bytes(records.CHECKSUM_BYTES, "little")


def _iter_chunks(data: Data, salvage: SalvageResult, added: ExtraRecords) -> Iterator[bytes]:
    yield str(salvage.format).encode()
    yield from _copy(data, salvage.head)
    for database in sorted({*salvage.kept_key_counts, *added}):
        runs = [run for run in salvage.runs if run.database == database]
        yield _encode_opcode(records.SELECTDB, database)
        keys = sum(run.keys for run in runs)
        expiring = sum(run.expiring for run in runs)
        yield _encode_opcode(records.RESIZEDB, keys + len(added.get(database, ())), expiring)
        yield from _copy(data, ((run.start, run.end) for run in runs))
        yield from added.get(database, ())
    yield from _copy(data, salvage.tail)
    yield bytes((records.EOF,))


def _encode_opcode(kind: int, *numbers: int) -> bytes:
    return bytes((kind,)) + b"".join(map(encode_length, numbers))


def encode_length(number: int) -> bytes:
    """Encode a number using the RDB length encoding."""
    if number < 1 << 6:
        return number.to_bytes(1, "big")
    if number < 1 << 14:
        return (number | 1 << 14).to_bytes(2, "big")
    size = 4 if number < 1 << 32 else 8
    return (b"\x80" if size == 4 else b"\x81") + number.to_bytes(size, "big")  # noqa: PLR2004  bytes


def _copy(data: Data, spans: Iterable[Span]) -> Iterator[bytes]:
    for start, end in spans:
        for offset in range(start, end, _CHUNK_BYTES):
            yield data[offset : min(offset + _CHUNK_BYTES, end)]
