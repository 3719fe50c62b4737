"""Decodes lengths and strings, the building blocks of RDB records."""

import mmap

from sturdis.model.rdb import lzf

Data = bytes | mmap.mmap
"""The contents of an RDB, as bytes or a memory map."""

LENGTH_6BIT_LIMIT = 0x40
# A first byte below 0x40 indicates a 6-bit length, and below 0x80 a 14-bit length.
_LENGTH_14BIT_LIMIT = 0x80
_LENGTH_32BIT_MARKER = 0x80
_LENGTH_64BIT_MARKER = 0x81
_LZF_MARKER = 0xC3
_INTEGER_WIDTHS = {0xC0: 1, 0xC1: 2, 0xC2: 4}
"""Maps the marker byte of an integer-encoded string to its width in bytes."""

ENCODED_STRING_MARKERS = frozenset((*_INTEGER_WIDTHS, _LZF_MARKER))
"""The first bytes of integer-encoded and compressed strings."""


def read_length(data: Data, at: int) -> tuple[int, int]:
    """Decode the length at `at` and return (length, next offset).

    Raises:
        ValueError: The length is invalid or not minimally encoded.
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
    """Skip the string at `at` and return the next offset.

    Raises:
        ValueError: There is no valid string at the offset.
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
    """Decode the string at `at` and return (string, next offset).

    Raises:
        ValueError: The string is invalid or cannot be decompressed.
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
