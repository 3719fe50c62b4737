"""Decodes lengths and strings, the building blocks of RDB records."""

import mmap

from sturdis.model.rdb import lzf

Data = bytes | mmap.mmap
"""The contents of an RDB, as bytes or a memory map."""

LENGTH_6BIT_LIMIT = 0x40
# First bytes of a length: below 0x40 it has 6 bits, below 0x80 it has 14.
_LENGTH_14BIT_LIMIT = 0x80
_LENGTH_32BIT_MARKER = 0x80
_LENGTH_64BIT_MARKER = 0x81
_LZF_MARKER = 0xC3
_INTEGER_WIDTHS = {0xC0: 1, 0xC1: 2, 0xC2: 4}
"""First bytes of a string that is stored as an integer, with its size in bytes."""

ENCODED_STRING_MARKERS = frozenset((*_INTEGER_WIDTHS, _LZF_MARKER))
"""The first bytes of integer-encoded and compressed strings."""


def read_length(data: Data, at: int) -> tuple[int, int]:
    """Return the length at an offset, and the offset after it.

    Raises:
        ValueError: There is none, or a server would have written it shorter.
    """
    first = data[at]
    if first < LENGTH_6BIT_LIMIT:
        return first, at + 1
    if first < _LENGTH_14BIT_LIMIT:
        number = (first & 0x3F) << 8 | data[at + 1]
        end = at + 2
        minimum = 1 << 6
    elif first in {_LENGTH_32BIT_MARKER, _LENGTH_64BIT_MARKER}:
        end, minimum = (at + 5, 1 << 14) if first == _LENGTH_32BIT_MARKER else (at + 9, 1 << 32)
        number = int.from_bytes(data[at + 1 : end], "big")
    else:
        raise ValueError("invalid length")
    if number < minimum:
        raise ValueError("invalid length")
    return number, end


def skip_string(data: Data, at: int) -> int:
    """Return the offset after the string at an offset.

    Raises:
        ValueError: There is none.
    """
    first = data[at]
    if first < LENGTH_6BIT_LIMIT:
        return at + 1 + first
    if first in _INTEGER_WIDTHS:
        return at + 1 + _INTEGER_WIDTHS[first]
    if first == _LZF_MARKER:
        size, at = read_length(data, at + 1)
        return read_length(data, at)[1] + size
    size, at = read_length(data, at)
    return at + size


def read_string(data: Data, at: int) -> tuple[bytes, int]:
    """Return the string at an offset, and the offset after it.

    Raises:
        ValueError: There is none, or it cannot be decompressed.
    """
    first = data[at]
    if first < LENGTH_6BIT_LIMIT:
        end = at + 1 + first
        return data[at + 1 : end], end
    if first in _INTEGER_WIDTHS:
        end = at + 1 + _INTEGER_WIDTHS[first]
        return b"%d" % int.from_bytes(data[at + 1 : end], "little", signed=True), end
    if first == _LZF_MARKER:
        size, at = read_length(data, at + 1)
        decompressed_size, at = read_length(data, at)
        return lzf.decompress(data[at : at + size], decompressed_size), at + size
    size, at = read_length(data, at)
    return data[at : at + size], at + size
