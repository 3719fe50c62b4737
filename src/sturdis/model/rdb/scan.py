"""Scans a damaged RDB for readable records and the gaps between them.

A record is accepted if Redis would load it and there is no sign that it overlaps damaged data.
After a damaged range, scanning resumes at the next run of several valid records.
"""

import re
from collections import deque
from collections.abc import Iterator
from dataclasses import dataclass
from itertools import islice

from sturdis.model.rdb import checksum, damage, lookalikes, newer_formats, records, values
from sturdis.model.rdb.encoding import Data
from sturdis.model.rdb.layouts import REDIS_HASH_WITH_TTLS, STRING
from sturdis.model.rdb.records import RdbRecord, Reader, RecordError, UnknownTypeError


@dataclass(frozen=True)
class UnreadableRange:
    """A byte range that contains no readable records."""

    start: int
    end: int
    keys: tuple[bytes, ...]
    """Readable key names in the range. The list may be incomplete."""
    why: str
    unknown: tuple[UnknownTypeError, ...] = ()
    """Locations in the range where an unknown type follows intact records."""


_LOOKBACK_RECORDS = 3
"""Number of records to recheck before a damaged range. Random data rarely parses as more than one.
"""


def scan(data: Data) -> Iterator[RdbRecord | UnreadableRange]:
    """Yield the records of an RDB and the gaps between them, in order."""
    reader = Reader(data)
    offset = records.HEADER_BYTES
    recent: deque[RdbRecord] = deque()
    suspects = 0
    while offset < len(data):
        try:
            record = _read_valid(reader, offset)
            suspects += record.suspect
            if record.suspect and suspects <= _MAX_SUSPECTS_SEARCHED:
                _reject_embedded_records(reader, record)
        except RecordError as error:
            gap = _find_gap(reader, list(recent), error)
            yield from (record for record in recent if record.start < gap.start)
            yield gap
            recent.clear()
            offset = gap.end
            if checksum.is_end(data, offset):
                return
            continue
        recent.append(record)
        offset = record.end
        if record.kind == records.EOF:
            break
        if len(recent) > _LOOKBACK_RECORDS:
            yield recent.popleft()
    yield from recent


_MAX_SUSPECTS_SEARCHED = 100
"""The maximum number of suspects checked for embedded records. More suggest normal data."""


def _reject_embedded_records(reader: Reader, suspect: RdbRecord) -> None:
    if _has_embedded_records(reader, suspect) or _EXPIRY_PATTERN.match(
        reader.data, suspect.end - _EXPIRY_BYTES
    ):
        raise RecordError(
            suspect.start, "its value contains the records of other keys", suspect.key
        )


def _has_embedded_records(reader: Reader, record: RdbRecord) -> bool:
    """Return whether a key or value contains other records because of a corrupt length."""
    has_field_expiry = record.kind == REDIS_HASH_WITH_TTLS
    for match in _RECORD_START_PATTERN.finditer(reader.data, record.start + 1, record.end):
        start = match.start()
        # In such a hash, each field without a TTL looks like a string.
        if has_field_expiry and reader.data[start] == STRING:
            continue
        if not _has_valid_records_at(reader, start):
            continue
        inner = reader.read(start)
        if has_field_expiry and lookalikes.may_be_field(reader.data, inner):
            continue
        # The last field of a hash can look like a string, and has real records after it.
        if inner.end < record.end:
            return True
    return False


def _read_valid(reader: Reader, offset: int) -> RdbRecord:
    """Return the record at an offset after validating its value.

    Raises:
        RecordError: There is no valid record at the offset.
    """
    if _is_truncated_eof(reader.data, offset):
        return RdbRecord(records.EOF, offset, len(reader.data))
    record = reader.read(offset)
    # In a damaged file, this is more likely the end of a zeroed sector than a key.
    if record.key == b"" and reader.data[offset : record.end] == records.EMPTY_RECORD:
        raise RecordError(offset, "zero bytes")
    if record.key is not None:
        elements = values.validate(reader.data, record)
        if damage.has_zeroed_sector(reader.data, record):
            end = record.end if record.kind == STRING else None
            raise RecordError(offset, "the value contains a zeroed disk sector", record.key, end)
        if damage.is_suspect(record.key, elements):
            return record._replace(suspect=True)
    elif record.kind == records.EOF and not checksum.is_end(reader.data, record.end):
        raise RecordError(offset, "unexpected data after the end of the RDB")
    return record


def _is_truncated_eof(data: Data, offset: int) -> bool:
    """Return whether `offset` points to an EOF opcode with a truncated checksum."""
    return 0 < len(data) - offset <= records.CHECKSUM_BYTES and data[offset] == records.EOF


def _is_verified_eof(data: Data, offset: int) -> bool:
    """Return whether `offset` points to an EOF opcode followed by a valid checksum."""
    end = offset + 1 + records.CHECKSUM_BYTES
    return (
        end <= len(data)
        and data[offset] == records.EOF
        and checksum.compute_residue(data, end) == 0
    )


def _find_gap(reader: Reader, recent: list[RdbRecord], error: RecordError) -> UnreadableRange:
    """Return the unreadable range around an error, which can include recent records."""
    if error.end is not None and _has_valid_records_at(reader, error.end):
        # Only the value is damaged. It is not searched, as it may hold an RDB itself.
        return UnreadableRange(error.start, error.end, _filter_text_keys([error.key]), error.why)
    if _is_verified_eof(reader.data, error.start):  # no record before it can be damaged
        return UnreadableRange(
            error.start, _find_resume_offset(reader, error.start + 1), (), error.why
        )
    suspects = (
        index
        for index, record in enumerate(recent)
        if record.suspect or damage.may_end_in_stale_sector(record, error)
    )
    intact = next(suspects, len(recent))
    while intact and damage.may_overlap_damage(reader.data, recent[intact - 1], error):
        intact -= 1
    start = recent[intact].start if intact < len(recent) else error.start
    keys = _filter_text_keys([*(record.key for record in recent[intact:]), error.key])
    end = _find_resume_offset(reader, start + 1)
    follows_intact = not recent[-1].suspect if recent else reader.format is not None
    first = (error,) if isinstance(error, UnknownTypeError) and follows_intact else ()
    unknown = (*first, *islice(_iter_unknown_records(reader, error.start + 1, end), 1))
    return UnreadableRange(start=start, end=end, keys=keys, why=error.why, unknown=unknown)


def _filter_text_keys(keys: list[bytes | None]) -> tuple[bytes, ...]:
    return tuple(key for key in keys if key and damage.find_first_binary_byte(key) is None)


def _iter_unknown_records(reader: Reader, start: int, end: int) -> Iterator[UnknownTypeError]:
    """Yield the records of unknown types inside a gap, which a newer server may have written.

    Only records that follow a valid packed collection are included, since corruption would not
    produce one by chance.
    """
    for match in _RECORD_START_PATTERN.finditer(reader.data, start, end):
        if reader.data[match.start()] not in values.PACKED_TYPES:
            continue
        try:
            offset = _read_valid(reader, match.start()).end
        except RecordError:
            continue
        try:
            while offset < end:
                offset = _read_valid(reader, offset).end
        except UnknownTypeError as error:
            if newer_formats.has_text_key(reader.data, error.type_at):
                yield error
        except RecordError:
            pass


_RECORD_START_PATTERN = re.compile(
    rb"(?=[\x00\x02\x04\x05\x07\x0a-\x1c\x1e\x20]"
    rb"(?:(?:[\x01-\x3f]|[\x40-\x43].)[ -~\x80-\xff]|[\xc0-\xc2]|\xc3[\x01-\x43])"
    rb"|\xfc.{5}\x01\x00\x00[\x00-\x21\xf3\xf8\xf9]"
    rb"|\xfe.{1,5}\xfb)",
    re.DOTALL,
)
"""Matches a possible resume point: a type and key, an expiry (2004 to 2039) or SELECTDB.

Numeric keys are stored as integers, and long repetitive keys are compressed. Types that are
obsolete as of Redis 4 are not matched."""

_EXPIRY_SUFFIX = b"\x01\x00\x00"
"""The trailing bytes of a millisecond expiry. A record found directly after them has lost its TTL.
"""

_EXPIRY_BYTES = 9

_EXPIRY_PATTERN = re.compile(rb"\xfc.{5}\x01\x00\x00", re.DOTALL)
"""Matches a nine-byte expiry. A record that ends with one has consumed the next key's TTL."""

MAX_MISREAD_FIELDS = 2
"""How many trailing fields of a damaged hash can be mistaken for string records."""

_MIN_CONSECUTIVE_KEYS = 5
"""Number of consecutive readable keys required to resume scanning."""


def _find_resume_offset(reader: Reader, offset: int) -> int:
    """Return the next offset with valid records, or the end of the RDB if there is none."""
    for match in _RECORD_START_PATTERN.finditer(reader.data, offset):
        start = match.start()
        if _has_valid_records_at(reader, start):
            unreliable_records = _find_unreliable_records(reader, start)
            resume_offset = unreliable_records[-1].end if unreliable_records else start
            candidates = (*unreliable_records, reader.read(resume_offset))
            still_follow = not unreliable_records or _has_valid_records_at(reader, resume_offset)
            if still_follow and not any(
                _has_embedded_records(reader, record) for record in candidates
            ):
                return resume_offset
    size = len(reader.data)
    return next(
        (end for end in checksum.iter_possible_ends(reader.data) if offset <= end < size), size
    )


def _find_unreliable_records(reader: Reader, start: int) -> list[RdbRecord]:
    """Return the first records after a damaged range that may be parsing artifacts."""
    unreliable_records = []
    if _may_be_torn(reader, start) or _is_inside_expiry(reader, start):
        unreliable_records.append(reader.read(start))
        start = unreliable_records[-1].end
    for _field in range(MAX_MISREAD_FIELDS):
        if reader.data[start] == STRING:
            unreliable_records.append(reader.read(start))
            start = unreliable_records[-1].end
    return (
        [*unreliable_records, reader.read(start)]
        if _lacks_expiry(reader.data, start)
        else unreliable_records
    )


def _may_be_torn(reader: Reader, offset: int) -> bool:
    """Return whether a sector ends before a record's key, so its type or expiry may be damaged."""
    record = reader.read(offset)
    sector_end = offset - offset % damage.SECTOR_BYTES + damage.SECTOR_BYTES
    return record.key is not None and sector_end <= record.value - len(record.key)


def _is_inside_expiry(reader: Reader, offset: int) -> bool:
    """Return whether a record may be the rest of an expiry whose opcode is damaged."""
    end = reader.read(offset).end
    return end - offset <= _EXPIRY_BYTES and _lacks_expiry(reader.data, end)


def _lacks_expiry(data: Data, offset: int) -> bool:
    return data[offset - len(_EXPIRY_SUFFIX) : offset] == _EXPIRY_SUFFIX


def _has_valid_records_at(reader: Reader, offset: int) -> bool:
    """Return whether several keys, or all remaining keys, can be read starting at `offset`."""
    if _lacks_expiry(reader.data, offset):
        return False
    readable_keys = 0
    try:
        while readable_keys < _MIN_CONSECUTIVE_KEYS:
            record = _read_valid(reader, offset)
            offset = record.end
            if record.kind == records.EOF:
                return True
            if record.key is not None:
                if readable_keys == 0 and damage.find_first_binary_byte(record.key) is not None:
                    return False
                readable_keys += 1
    except RecordError:
        return False
    return True
