"""Heuristics that detect damage in records that still parse.

An RDB has a single checksum for the whole file. If it does not match, a record can parse
successfully and still contain or end with unrelated bytes.
"""

import re
from collections.abc import Collection

from sturdis.model.rdb import values
from sturdis.model.rdb.encoding import Data
from sturdis.model.rdb.records import RdbRecord, RecordError

SECTOR_BYTES = 512
"""Disk sector size. Disks lose or overwrite whole sectors, aligned to the start of the file."""

_MAX_RANDOM_TEXT_BYTES = 16
"""Maximum length of random data that could plausibly be mistaken for text."""

_MIN_ZERO_RUN_BYTES = 8
"""Neither an intact record nor random data starts with this many zero bytes."""

_MIN_TEXT_PREFIX_BYTES = 2
"""Minimum number of leading text bytes to classify a string as text. Compressed data can start with
a single text byte."""

_JSON_START_BYTES = (b"{", b"[", b'"')
"""Leading bytes that are enough to classify a string as text, since job data is JSON."""

_JOB_FIELDS = frozenset({b"data", b"opts", b"timestamp"})
"""Fields that identify a job hash, which only contains text values."""


def has_zeroed_sector(data: Data, record: RdbRecord) -> bool:
    """Return whether a record contains a sector-aligned block of zeros.

    Redis compresses strings, so values never contain 512 consecutive zeros unless `rdbcompression`
    is off. In that case bitmaps can, but at arbitrary offsets.
    """
    offset = record.start
    while (
        offset < record.end and (start := data.find(bytes(SECTOR_BYTES), offset, record.end)) >= 0
    ):
        non_zero = _NONZERO_PATTERN.search(data, start, record.end)
        offset = non_zero.start() if non_zero else record.end
        if -start % SECTOR_BYTES <= _MIN_ZERO_RUN_BYTES and (
            non_zero is None or offset % SECTOR_BYTES <= _MIN_ZERO_RUN_BYTES
        ):
            return True
    return False


_NONZERO_PATTERN = re.compile(rb"[^\0]")


def is_suspect(key: bytes, elements: Collection[bytes]) -> bool:
    """Return whether a key is binary or an element switches from text to binary data.

    Some applications store such data, but if it is rare in the file it is more likely to be
    corruption.
    """
    if find_first_binary_byte(key) is not None:
        return True
    if find_first_binary_byte(b"\n".join(elements)) is None:  # fast path for the common case
        return False
    is_job = _JOB_FIELDS.issubset(elements) or any(map(_contains_job_fields, elements))
    text = 0 if is_job else _MIN_TEXT_PREFIX_BYTES
    return any(
        (binary := find_first_binary_byte(element)) is not None
        and (binary >= text or element.startswith(_JSON_START_BYTES))
        for element in elements
    )


def _contains_job_fields(element: bytes) -> bool:
    """Return whether an element contains job fields because of a corrupt length prefix."""
    return all(bytes([len(field)]) + field in element for field in _JOB_FIELDS)


def may_end_in_stale_sector(record: RdbRecord, error: RecordError) -> bool:
    """Return whether a record crosses into a sector where an unreadable record has a binary key.

    Old data in that sector can complete the record. Reading then continues in the middle of
    another value, which can pass for a type and a key, but not for text.
    """
    sector = error.start - error.start % SECTOR_BYTES
    has_binary_key = error.key is not None and find_first_binary_byte(error.key) is not None
    return has_binary_key and record.start <= sector < record.end


def may_overlap_damage(data: Data, record: RdbRecord, error: RecordError) -> bool:
    """Return whether the detected damage could start in an earlier record.

    Args:
        data: The file contents.
        record: A readable record shortly before the damage.
        error: The error for the first unreadable record.
    """
    fault = error.start
    if data[fault : fault + _MIN_ZERO_RUN_BYTES] == bytes(_MIN_ZERO_RUN_BYTES):
        return not data[record.end - 1 : fault].strip(b"\0")
    sector = fault - fault % SECTOR_BYTES
    has_key = error.key is not None or _ends_in_key(data, fault)
    if record.end > sector and (not has_key or fault - sector < _MAX_RANDOM_TEXT_BYTES):
        return True  # the damage starts before the fault, so at its sector's start
    if record.key is None:
        return False
    texts = (record.key, *values.iter_elements(data, record))
    return any(find_first_binary_byte(text) is not None for text in texts)


_TRUNCATED_KEY_PATTERN = re.compile(rb"[\x00-\x20](?:([\x01-\x3f])([ -~]{0,62}))?\Z")
"""Matches a type byte, a short key length and a partial key at the end of the file."""


def _ends_in_key(data: Data, start: int) -> bool:
    """Return whether the file is truncated within a key, leaving earlier records intact."""
    cut = _TRUNCATED_KEY_PATTERN.match(data, start)
    return cut is not None and (cut[1] is None or len(cut[2]) < cut[1][0])


_CONTROL_CHAR_PATTERN = re.compile(rb"[\x00-\x08\x0b\x0c\x0e-\x1a\x1c-\x1f]")
"""Matches control characters except ESC, since job logs often contain color codes."""


def find_first_binary_byte(text: bytes) -> int | None:
    """Return the offset of the first control character or invalid UTF-8 byte, if any."""
    control = _CONTROL_CHAR_PATTERN.search(text)
    try:
        text.decode()
    except UnicodeDecodeError as error:
        return min(error.start, control.start()) if control else error.start
    return control.start() if control else None
