"""Listpacks, ziplists, zipmaps and intsets: small collections that an RDB stores as one string.

Each entry is validated, because a corrupt collection makes Redis exit on load or crash later.
"""

from itertools import pairwise

_END_MARKER = 0xFF

_INTSET_HEADER_BYTES = 8
_LISTPACK_HEADER_BYTES = 6
_ZIPLIST_HEADER_BYTES = 10
_INTSET_WIDTHS = (2, 4, 8)

_UNKNOWN_COUNT = 0xFFFF
"""Sentinel for an entry count that does not fit in two bytes."""


def parse_intset(data: bytes) -> list[bytes]:
    """Return the members of an intset, as text.

    Raises:
        ValueError: The intset is corrupt.
    """
    width = int.from_bytes(data[:4], "little")
    size = len(data) - _INTSET_HEADER_BYTES
    if width not in _INTSET_WIDTHS or int.from_bytes(data[4:8], "little") * width != size:
        raise ValueError("damaged intset: size mismatch")
    offsets = range(_INTSET_HEADER_BYTES, len(data), width)
    members = [
        int.from_bytes(data[offset : offset + width], "little", signed=True) for offset in offsets
    ]
    if any(member >= following for member, following in pairwise(members)):
        raise ValueError("damaged intset: members are out of order")
    return [b"%d" % member for member in members]


def parse_listpack(data: bytes) -> list[bytes]:
    """Return a listpack's entries, with integers converted to text.

    Raises:
        ValueError: The listpack is corrupt.
    """
    _require_frame(data, _LISTPACK_HEADER_BYTES, "listpack")
    entries = []
    offset = _LISTPACK_HEADER_BYTES
    end = len(data) - 1
    while offset < end:
        start = offset
        first = data[offset]
        if first < 0x80:  # noqa: PLR2004  7-bit integer
            entry = b"%d" % first
            offset = offset + 1
        elif first < 0xC0:  # noqa: PLR2004  string with a 6-bit length
            offset += 1 + (first & 0x3F)
            entry = data[start + 1 : offset]
        else:
            entry, offset = _read_long_listpack_entry(data, offset)
        size = offset - start
        if size < 0x80:  # noqa: PLR2004  the size fits into one byte
            stored_size = data[offset]
            offset += 1
        else:
            stored_size, offset = _read_backlen(data, offset, size)
        if stored_size != size:
            raise ValueError("damaged listpack: entry size mismatch")
        entries.append(entry)
    _require_count(offset == end, len(entries), data[4:6], "listpack")
    return entries


_LISTPACK_INTEGERS = {0xF1: 2, 0xF2: 3, 0xF3: 4, 0xF4: 8}


def _read_long_listpack_entry(data: bytes, offset: int) -> tuple[bytes, int]:
    first = data[offset]
    if first < 0xE0:  # noqa: PLR2004  13-bit integer
        number = (first & 0x1F) << 8 | data[offset + 1]
        return b"%d" % (number - ((number & 0x1000) << 1)), offset + 2
    if first in _LISTPACK_INTEGERS:
        end = offset + 1 + _LISTPACK_INTEGERS[first]
        return b"%d" % int.from_bytes(data[offset + 1 : end], "little", signed=True), end
    if first < 0xF0:  # noqa: PLR2004  string with a 12-bit length
        start = offset + 2
        end = start + ((first & 0x0F) << 8 | data[offset + 1])
    elif first == 0xF0:  # noqa: PLR2004  string with a 32-bit length
        start = offset + 5
        end = start + int.from_bytes(data[offset + 1 : start], "little")
    else:
        raise ValueError("damaged listpack: unknown encoding")
    return data[start:end], end


def _read_backlen(data: bytes, offset: int, size: int) -> tuple[int, int]:
    """Read the size stored after an entry, which is big-endian with seven bits per byte."""
    width = (size.bit_length() + 6) // 7
    # Some servers write the largest size of a width with a leading zero byte.
    if size == (1 << 7 * width) - 1 and data[offset : offset + 1] == b"\0":
        width += 1
    stored_size = 0
    for byte in data[offset : offset + width]:
        stored_size = stored_size << 7 | (byte & 0x7F)
    return stored_size, offset + width


def parse_ziplist(data: bytes) -> list[bytes]:
    """Return the entries in a ziplist, which listpacks replaced in Redis 7.0.

    Raises:
        ValueError: The ziplist is corrupt.
    """
    _require_frame(data, _ZIPLIST_HEADER_BYTES, "ziplist")
    entries = []
    offset = _ZIPLIST_HEADER_BYTES
    end = len(data) - 1
    previous = 0
    while offset < end:
        start = offset
        stored_size = data[offset]
        offset = offset + 1
        if stored_size == 0xFE:  # noqa: PLR2004  the size follows in four bytes
            stored_size = int.from_bytes(data[offset : offset + 4], "little")
            offset = offset + 4
        if stored_size != previous:
            raise ValueError("damaged ziplist: entry size mismatch")
        entry, offset = _read_ziplist_entry(data, offset)
        entries.append(entry)
        previous = offset - start
    _require_count(offset == end, len(entries), data[8:10], "ziplist")
    return entries


_ZIPLIST_INTEGERS = {0xC0: 2, 0xD0: 4, 0xE0: 8, 0xF0: 3, 0xFE: 1}


def _read_ziplist_entry(data: bytes, offset: int) -> tuple[bytes, int]:
    first = data[offset]
    offset += 1
    if first in _ZIPLIST_INTEGERS:
        end = offset + _ZIPLIST_INTEGERS[first]
        return b"%d" % int.from_bytes(data[offset:end], "little", signed=True), end
    if 0xF1 <= first <= 0xFD:  # noqa: PLR2004  an integer from 0 to 12
        return b"%d" % ((first & 0x0F) - 1), offset
    if first < 0x40:  # noqa: PLR2004  string with a 6-bit length
        size = first
    elif first < 0x80:  # noqa: PLR2004  with a 14-bit length
        size = (first & 0x3F) << 8 | data[offset]
        offset = offset + 1
    elif first == 0x80:  # noqa: PLR2004  with a 32-bit length
        size = int.from_bytes(data[offset : offset + 4], "big")
        offset = offset + 4
    else:
        raise ValueError("damaged ziplist: unknown encoding")
    return data[offset : offset + size], offset + size


def parse_zipmap(data: bytes) -> list[bytes]:
    """Return the fields and values in a zipmap, the small hash encoding before Redis 2.6.

    Raises:
        ValueError: The zipmap is corrupt.
    """
    entries: list[bytes] = []
    offset = 1
    while data[offset] != _END_MARKER:
        size = data[offset]
        offset = offset + 1
        if size == _ZIPMAP_LONG:
            size = int.from_bytes(data[offset : offset + 4], "little")
            offset = offset + 4
        unused = 0
        if len(entries) % 2:  # a value states how many unused bytes follow it
            unused = data[offset]
            offset = offset + 1
        entries.append(data[offset : offset + size])
        offset += size + unused
    if offset != len(data) - 1 or (data[0] < _ZIPMAP_LONG and len(entries) != 2 * data[0]):
        raise ValueError("damaged zipmap: entry count mismatch")
    return entries


_ZIPMAP_LONG = 254
"""Zipmap escape byte. Indicates a four-byte length, or an unknown count when used in the header."""


def _require_frame(data: bytes, header: int, name: str) -> None:
    if (
        len(data) <= header
        or data[-1] != _END_MARKER
        or int.from_bytes(data[:4], "little") != len(data)
    ):
        raise ValueError(f"damaged {name}: size mismatch")


def _require_count(ends_right: bool, count: int, stored_count: bytes, name: str) -> None:  # noqa: FBT001  a check, no option
    if not ends_right or int.from_bytes(stored_count, "little") not in {count, _UNKNOWN_COUNT}:
        raise ValueError(f"damaged {name}: entry count mismatch")
