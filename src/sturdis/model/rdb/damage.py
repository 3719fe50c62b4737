"""Heuristics that detect damage in records that still parse.

The only checksum of an RDB covers the whole file. Where it is wrong, a record may be readable and
still hold bytes that are not its own, or end in some.
"""

import re
from collections.abc import Collection

from sturdis.model.rdb import values
from sturdis.model.rdb.records import Data, Record, RecordError

SECTOR = 512
"""Disks lose or overwrite whole sectors of this many bytes, aligned within the file."""

_PLAUSIBLE = 16
"""How many bytes of random data may pass for text by chance."""

_ZEROED = 8
"""Neither an intact record nor random data starts with this many zero bytes."""

_TEXT = 2
"""The leading text bytes that mark a string as text. Compressed data may begin with one."""

_JSON = (b"{", b"[", b'"')
"""First bytes that mark a string as text on their own, because job data is JSON."""

_JOB = frozenset({b"data", b"opts", b"timestamp"})
"""The fields that identify a job's hash, all of whose values are text."""


def holds_zeros(data: Data, record: Record) -> bool:
    """Return whether a record contains zeroed sectors, aligned with the file's sectors.

    Servers compress strings: no value has 512 zeros in a row, unless `rdbcompression` is off. Then
    bitmaps have many, but anywhere.
    """
    offset = record.start
    while offset < record.end and (start := data.find(bytes(SECTOR), offset, record.end)) >= 0:
        non_zero = _NOT_ZERO.search(data, start, record.end)
        offset = non_zero.start() if non_zero else record.end
        if -start % SECTOR <= _ZEROED and (non_zero is None or offset % SECTOR <= _ZEROED):
            return True
    return False


_NOT_ZERO = re.compile(rb"[^\0]")


def is_suspect(key: bytes, elements: Collection[bytes]) -> bool:
    """Return whether a key is binary, or an element begins as text and goes on as binary data.

    Some applications store such data, but where it is rare it is more likely damaged.
    """
    if first_binary(key) is not None:
        return True
    if first_binary(b"\n".join(elements)) is None:  # fast path for the common case
        return False
    is_job = _JOB.issubset(elements) or any(map(_holds_job_fields, elements))
    text = 0 if is_job else _TEXT
    return any(
        (binary := first_binary(element)) is not None
        and (binary >= text or element.startswith(_JSON))
        for element in elements
    )


def _holds_job_fields(element: bytes) -> bool:
    """Return whether a damaged length has made an element swallow the fields of a job."""
    return all(bytes([len(field)]) + field in element for field in _JOB)


def may_end_in_stale_sector(record: Record, error: RecordError) -> bool:
    """Return whether a record crosses into a sector where an unreadable record has a binary key.

    Old data in that sector can complete the record. Reading then continues in the middle of
    another value, which can pass for a type and a key, but not for text.
    """
    sector = error.start - error.start % SECTOR
    has_binary_key = error.key is not None and first_binary(error.key) is not None
    return has_binary_key and record.start <= sector < record.end


def may_reach_into(data: Data, record: Record, error: RecordError) -> bool:
    """Return whether damage that was found may begin in an earlier record.

    Args:
        data: The file.
        record: A readable record shortly before the damage.
        error: What is wrong with the first record that cannot be read.
    """
    fault = error.start
    if data[fault : fault + _ZEROED] == bytes(_ZEROED):
        return not data[record.end - 1 : fault].strip(b"\0")
    sector = fault - fault % SECTOR
    has_key = error.key is not None or _ends_in_key(data, fault)
    if record.end > sector and (not has_key or fault - sector < _PLAUSIBLE):
        return True  # the damage starts before the fault, so at its sector's start
    if record.key is None:
        return False
    texts = (record.key, *values.elements(data, record))
    return any(first_binary(text) is not None for text in texts)


_CUT_KEY = re.compile(rb"[\x00-\x20](?:([\x01-\x3f])([ -~]{0,62}))?\Z")
"""A type, the length of a short key, and the text that is left of it at the end of the file."""


def _ends_in_key(data: Data, start: int) -> bool:
    """Return whether the file was cut off in a record's key, which harms no earlier record."""
    cut = _CUT_KEY.match(data, start)
    return cut is not None and (cut[1] is None or len(cut[2]) < cut[1][0])


_CONTROL = re.compile(rb"[\x00-\x08\x0b\x0c\x0e-\x1a\x1c-\x1f]")
"""Control characters, except ESC: job logs are often coloured."""


def first_binary(text: bytes) -> int | None:
    """Return the offset of the first control character or invalid UTF-8 byte, if any."""
    control = _CONTROL.search(text)
    try:
        text.decode()
    except UnicodeDecodeError as error:
        return min(error.start, control.start()) if control else error.start
    return control.start() if control else None
