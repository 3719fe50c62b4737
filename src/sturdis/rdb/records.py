"""The records of an RDB: where each begins and ends, its type and its key.

A record is a type, a key and a value, with an expiry, an idle time or a frequency before the type.
Opcodes stand between them: SELECTDB names the database of the keys that follow, RESIZEDB says how
many there are, AUX holds facts about the file. Values are skipped here; `values` reads them.
"""

import mmap
from collections.abc import Callable, Mapping
from functools import partial
from typing import NamedTuple

from sturdis.rdb import lzf

Data = bytes | mmap.mmap
"""An RDB in memory, or mapped."""

HEADER_BYTES = 9
CHECKSUM_BYTES = 8

SLOT_INFO, FUNCTION, MODULE_AUX, AUX, RESIZEDB, SELECTDB, EOF = 244, 245, 247, 250, 251, 254, 255
_IDLE, _FREQUENCY, _EXPIRY_MS, _EXPIRY_SECONDS = 248, 249, 252, 253

STRING, SET, HASH, SORTED_SET = 0, 2, 4, 5
VALKEY_HASH_WITH_TTLS, REDIS_HASH_WITH_TTLS = 22, 24

_BITS_6, _BITS_14, _BITS_32, _BITS_64, _LZF = 0x40, 0x80, 0x80, 0x81, 0xC3
"""First bytes of a length: below 0x40 it has 6 bits, below 0x80 it has 14."""
_INTEGERS = {0xC0: 1, 0xC1: 2, 0xC2: 4}
"""First bytes of a string that is stored as an integer, with its size in bytes."""


class RecordError(ValueError):
    """The bytes at an offset are not a record that can be read."""

    def __init__(
        self, start: int, why: str, key: bytes | None = None, end: int | None = None
    ) -> None:
        super().__init__(f"byte {start}: {why}")
        self.start = start
        self.why = why
        self.key = key
        """None where the damage is before or in it."""
        self.end = end
        """Where the next record stands if only the value is damaged; None: not known."""


class UnknownTypeError(RecordError):
    """The record may be intact, but its type is not one that is known here."""


class Record(NamedTuple):
    """One record or opcode. Offsets are in bytes from the beginning of the file."""

    kind: int
    """The type of the value, or the opcode."""
    start: int
    end: int
    key: bytes | None = None
    """None for opcodes."""
    expires: bool = False
    value: int = 0
    """Where the value begins."""
    strings: list[int] = []  # noqa: RUF012  a default that nothing appends to
    """Where each string in the value begins."""
    numbers: tuple[int, ...] = ()
    """The arguments of an opcode."""
    suspect: bool = False
    """Whether its text may be damaged: `scan` tells, `read` does not."""


def read(data: Data, start: int) -> Record:
    """Return the record that begins at `start`.

    Raises:
        RecordError: There is none.
        UnknownTypeError: Its length is not known.
    """
    key = None
    try:
        kind, at, expires = _skip_prefixes(data, start)
        skip = _VALUES.get(kind)
        if skip is None:
            record = _opcode(data, start, kind, at)
        else:
            key, value = string(data, at)
            strings: list[int] = []
            end = skip(data, value, strings)
            record = Record(kind, start, end, key, expires, value, strings)
    except IndexError:
        raise RecordError(start, "the file ends inside a record", key) from None
    except RecordError:
        raise
    except ValueError as error:
        raise RecordError(start, str(error), key) from None
    if record.end > len(data):
        raise RecordError(start, "the file ends inside a record", key)
    if kind == STRING and data[start : record.end] == _ZEROS:
        raise RecordError(start, "zero bytes")
    return record


_ZEROS = bytes(3)
"""An empty value under an empty key: what a zeroed page reads as."""


def _skip_prefixes(data: Data, at: int) -> tuple[int, int, bool]:
    """Return the type or opcode, the offset behind it, and whether the key expires."""
    kind, expires = data[at], False
    at += 1
    if kind not in _PREFIXES:
        return kind, at, expires
    while kind in _PREFIXES:
        expires = expires or kind in {_EXPIRY_MS, _EXPIRY_SECONDS}
        at = at + _PREFIXES[kind] if _PREFIXES[kind] else length(data, at)[1]
        kind = data[at]
        at += 1
    if kind not in _VALUES:
        raise ValueError("an expiry without a key")
    return kind, at, expires


_PREFIXES = {_IDLE: 0, _FREQUENCY: 1, _EXPIRY_MS: 8, _EXPIRY_SECONDS: 4}
"""Opcodes that belong to the next key, with the size of what follows; 0: a length."""


def _opcode(data: Data, start: int, kind: int, at: int) -> Record:
    if kind == EOF:
        return Record(kind, start, at + CHECKSUM_BYTES)
    if kind == MODULE_AUX:
        return Record(kind, start, _skip_module(data, at, []))
    if kind not in _STRINGS and kind not in _NUMBERS:
        raise UnknownTypeError(start, f"unknown type {kind}")
    for _ in range(_STRINGS.get(kind, 0)):
        at = skip_string(data, at)
    numbers = []
    for _ in range(_NUMBERS.get(kind, 0)):
        number, at = length(data, at)
        numbers.append(number)
    return Record(kind, start, at, numbers=tuple(numbers))


_STRINGS = {FUNCTION: 1, AUX: 2}
_NUMBERS = {SELECTDB: 1, RESIZEDB: 2, SLOT_INFO: 3}
"""Opcodes with the number of their arguments."""


def length(data: Data, at: int) -> tuple[int, int]:
    """Return the length at an offset, and the offset behind it.

    Raises:
        ValueError: There is none, or a server would have written it shorter.
    """
    first = data[at]
    if first < _BITS_6:
        return first, at + 1
    if first < _BITS_14:
        number, end, least = (first & 0x3F) << 8 | data[at + 1], at + 2, 1 << 6
    elif first in {_BITS_32, _BITS_64}:
        end, least = (at + 5, 1 << 14) if first == _BITS_32 else (at + 9, 1 << 32)
        number = int.from_bytes(data[at + 1 : end], "big")
    else:
        raise ValueError("invalid length")
    if number < least:
        raise ValueError("invalid length")
    return number, end


def skip_string(data: Data, at: int) -> int:
    """Return the offset behind the string at an offset.

    Raises:
        ValueError: There is none.
    """
    first = data[at]
    if first < _BITS_6:
        return at + 1 + first
    if first in _INTEGERS:
        return at + 1 + _INTEGERS[first]
    if first == _LZF:
        size, at = length(data, at + 1)
        return length(data, at)[1] + size
    size, at = length(data, at)
    return at + size


def string(data: Data, at: int) -> tuple[bytes, int]:
    """Return the string at an offset, and the offset behind it.

    Raises:
        ValueError: There is none, or it cannot be decompressed.
    """
    first = data[at]
    if first < _BITS_6:
        end = at + 1 + first
        return data[at + 1 : end], end
    if first in _INTEGERS:
        end = at + 1 + _INTEGERS[first]
        return b"%d" % int.from_bytes(data[at + 1 : end], "little", signed=True), end
    if first == _LZF:
        size, at = length(data, at + 1)
        plain, at = length(data, at)
        return lzf.decompress(data[at : at + size], plain), at + size
    size, at = length(data, at)
    return data[at : at + size], at + size


def _skip_one(data: Data, at: int, strings: list[int], *, before: int = 0) -> int:
    """Skip one string that follows `before` other bytes."""
    strings.append(at + before)
    return skip_string(data, at + before)


def _skip_counted(
    data: Data, at: int, strings: list[int], *, each: int, after: int = 0, numbered: bool = False
) -> int:
    """Skip a count and as many elements.

    Args:
        data: The file.
        at: The offset of the count.
        strings: Takes the offset of each string.
        each: Strings in an element.
        after: Other bytes behind them.
        numbered: Whether a number precedes them.
    """
    count, at = _count(data, at)
    for _ in range(count):
        if numbered:
            at = length(data, at)[1]
        for _ in range(each):
            strings.append(at)
            first = data[at]  # most strings are short, and this loop takes most of the time
            at = at + 1 + first if first < _BITS_6 else skip_string(data, at)
        at += after
    return at


def _count(data: Data, at: int) -> tuple[int, int]:
    count, at = length(data, at)
    if count > len(data) - at:
        raise ValueError("more elements than bytes")
    return count, at


def _skip_text_scores(data: Data, at: int, strings: list[int]) -> int:
    count, at = _count(data, at)
    for _ in range(count):
        strings.append(at)
        at = skip_string(data, at)
        at += 1 + (data[at] if data[at] < _NOT_FINITE else 0)
    return at


_NOT_FINITE = 253
"""From here on, the length of a score stands for infinity or no number, and nothing follows."""


def _skip_module(data: Data, at: int, _strings: list[int]) -> int:
    """Skip the data of a module, which states the type of each of its fields."""
    _module_id, at = length(data, at)
    while True:
        field, at = length(data, at)
        if field == 0:
            return at
        if field not in _MODULE_FIELDS:
            raise ValueError("invalid data of a module")
        at = _MODULE_FIELDS[field](data, at)


_MODULE_FIELDS: Mapping[int, Callable[[Data, int], int]] = {
    1: lambda data, at: length(data, at)[1],
    2: lambda data, at: length(data, at)[1],
    3: lambda _data, at: at + 4,
    4: lambda _data, at: at + 8,
    5: skip_string,
}
"""Signed and unsigned integers, floats, doubles, strings."""


def _skip_stream(data: Data, at: int, strings: list[int], *, version: int) -> int:
    """Skip a stream: its nodes and counters, then its groups with their consumers."""
    at = _skip_counted(data, at, strings, each=2)
    at = _skip_numbers(data, at, 3 if version == 1 else 8)
    groups, at = _count(data, at)
    for _ in range(groups):
        strings.append(at)
        at = _skip_numbers(data, skip_string(data, at), 2 if version == 1 else 3)
        pending, at = _count(data, at)
        for _ in range(pending):
            at = length(data, at + _ENTRY_ID_BYTES + 8)[1]  # behind when it was delivered
        consumers, at = _count(data, at)
        for _ in range(consumers):
            strings.append(at)
            at = skip_string(data, at) + (8 if version < 3 else 16)  # noqa: PLR2004  when it was seen
            pending, at = _count(data, at)
            at += _ENTRY_ID_BYTES * pending
    return at


_ENTRY_ID_BYTES = 16


def _skip_numbers(data: Data, at: int, count: int) -> int:
    for _ in range(count):
        at = length(data, at)[1]
    return at


_VALUES: Mapping[int, Callable[[Data, int, list[int]], int]] = {
    STRING: _skip_one,
    1: partial(_skip_counted, each=1),
    SET: partial(_skip_counted, each=1),
    3: _skip_text_scores,
    HASH: partial(_skip_counted, each=2),
    SORTED_SET: partial(_skip_counted, each=1, after=8),
    7: _skip_module,
    **dict.fromkeys((10, 11, 12, 13, 16, 17, 20), _skip_one),
    14: partial(_skip_counted, each=1),
    15: partial(_skip_stream, version=1),
    18: partial(_skip_counted, each=1, numbered=True),
    19: partial(_skip_stream, version=2),
    21: partial(_skip_stream, version=3),
    VALKEY_HASH_WITH_TTLS: partial(_skip_counted, each=2, after=8),
    REDIS_HASH_WITH_TTLS: lambda data, at, strings: _skip_counted(
        data, at + 8, strings, each=2, numbered=True
    ),
    25: partial(_skip_one, before=8),
}
"""Types of values, with the function that skips them."""
