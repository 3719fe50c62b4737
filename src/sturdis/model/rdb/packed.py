"""Listpacks, ziplists, zipmaps and intsets: small collections that an RDB stores as one string.

They are validated entry by entry. A server that loads a damaged one exits, or crashes later.
"""

from itertools import pairwise

_END = 0xFF

_INTSET_HEADER, _LISTPACK_HEADER, _ZIPLIST_HEADER = 8, 6, 10
_INTSET_WIDTHS = (2, 4, 8)

_UNCOUNTED = 0xFFFF
"""Stands for a number of entries that does not fit into two bytes."""


def intset(data: bytes) -> list[bytes]:
    """Return the members of an intset, as text.

    Raises:
        ValueError: It is damaged.
    """
    width = int.from_bytes(data[:4], "little")
    size = len(data) - _INTSET_HEADER
    if width not in _INTSET_WIDTHS or int.from_bytes(data[4:8], "little") * width != size:
        raise ValueError("damaged intset: size mismatch")
    offsets = range(_INTSET_HEADER, len(data), width)
    members = [int.from_bytes(data[at : at + width], "little", signed=True) for at in offsets]
    if any(member >= following for member, following in pairwise(members)):
        raise ValueError("damaged intset: members are out of order")
    return [b"%d" % member for member in members]


def listpack(data: bytes) -> list[bytes]:
    """Return the entries of a listpack, numbers as text.

    Raises:
        ValueError: It is damaged.
    """
    _require_frame(data, _LISTPACK_HEADER, "listpack")
    entries, at, end = [], _LISTPACK_HEADER, len(data) - 1
    while at < end:
        start, first = at, data[at]
        if first < 0x80:  # noqa: PLR2004  7-bit integer
            entry, at = b"%d" % first, at + 1
        elif first < 0xC0:  # noqa: PLR2004  string with a 6-bit length
            at += 1 + (first & 0x3F)
            entry = data[start + 1 : at]
        else:
            entry, at = _long_listpack_entry(data, at)
        size = at - start
        if size < 0x80:  # noqa: PLR2004  the size fits into one byte
            stated = data[at]
            at += 1
        else:
            stated, at = _size_behind(data, at, size)
        if stated != size:
            raise ValueError("damaged listpack: entry size mismatch")
        entries.append(entry)
    _require_count(at == end, len(entries), data[4:6], "listpack")
    return entries


_LISTPACK_INTEGERS = {0xF1: 2, 0xF2: 3, 0xF3: 4, 0xF4: 8}


def _long_listpack_entry(data: bytes, at: int) -> tuple[bytes, int]:
    first = data[at]
    if first < 0xE0:  # noqa: PLR2004  13-bit integer
        number = (first & 0x1F) << 8 | data[at + 1]
        return b"%d" % (number - ((number & 0x1000) << 1)), at + 2
    if first in _LISTPACK_INTEGERS:
        end = at + 1 + _LISTPACK_INTEGERS[first]
        return b"%d" % int.from_bytes(data[at + 1 : end], "little", signed=True), end
    if first < 0xF0:  # noqa: PLR2004  string with a 12-bit length
        start = at + 2
        end = start + ((first & 0x0F) << 8 | data[at + 1])
    elif first == 0xF0:  # noqa: PLR2004  string with a 32-bit length
        start = at + 5
        end = start + int.from_bytes(data[at + 1 : start], "little")
    else:
        raise ValueError("damaged listpack: unknown encoding")
    return data[start:end], end


def _size_behind(data: bytes, at: int, size: int) -> tuple[int, int]:
    """Read the size stored after an entry, which is big-endian with seven bits per byte."""
    width = 2 + (size >= 0x3FFF) + (size >= 0x1FFFFF) + (size >= 0xFFFFFFF)  # noqa: PLR2004  the most of each width
    stated = 0
    for byte in data[at : at + width]:
        stated = stated << 7 | (byte & 0x7F)
    return stated, at + width


def ziplist(data: bytes) -> list[bytes]:
    """Return the entries of a ziplist, the listpack of servers before Redis 7.0.

    Raises:
        ValueError: It is damaged.
    """
    _require_frame(data, _ZIPLIST_HEADER, "ziplist")
    entries, at, end, previous = [], _ZIPLIST_HEADER, len(data) - 1, 0
    while at < end:
        start = at
        stated, at = data[at], at + 1
        if stated == 0xFE:  # noqa: PLR2004  the size follows in four bytes
            stated, at = int.from_bytes(data[at : at + 4], "little"), at + 4
        if stated != previous:
            raise ValueError("damaged ziplist: entry size mismatch")
        entry, at = _ziplist_entry(data, at)
        entries.append(entry)
        previous = at - start
    _require_count(at == end, len(entries), data[8:10], "ziplist")
    return entries


_ZIPLIST_INTEGERS = {0xC0: 2, 0xD0: 4, 0xE0: 8, 0xF0: 3, 0xFE: 1}


def _ziplist_entry(data: bytes, at: int) -> tuple[bytes, int]:
    first = data[at]
    at += 1
    if first in _ZIPLIST_INTEGERS:
        end = at + _ZIPLIST_INTEGERS[first]
        return b"%d" % int.from_bytes(data[at:end], "little", signed=True), end
    if 0xF1 <= first <= 0xFD:  # noqa: PLR2004  an integer from 0 to 12
        return b"%d" % ((first & 0x0F) - 1), at
    if first < 0x40:  # noqa: PLR2004  string with a 6-bit length
        size = first
    elif first < 0x80:  # noqa: PLR2004  with a 14-bit length
        size, at = (first & 0x3F) << 8 | data[at], at + 1
    elif first == 0x80:  # noqa: PLR2004  with a 32-bit length
        size, at = int.from_bytes(data[at : at + 4], "big"), at + 4
    else:
        raise ValueError("damaged ziplist: unknown encoding")
    return data[at : at + size], at + size


def zipmap(data: bytes) -> list[bytes]:
    """Return the fields and values of a zipmap, the small hash of servers before Redis 2.6.

    Raises:
        ValueError: It is damaged.
    """
    entries: list[bytes] = []
    at = 1
    while data[at] != _END:
        size, at = data[at], at + 1
        if size == _ZIPMAP_LONG:
            size, at = int.from_bytes(data[at : at + 4], "little"), at + 4
        unused = 0
        if len(entries) % 2:  # a value states how many unused bytes follow it
            unused, at = data[at], at + 1
        entries.append(data[at : at + size])
        at += size + unused
    if at != len(data) - 1 or (data[0] < _ZIPMAP_LONG and len(entries) != 2 * data[0]):
        raise ValueError("damaged zipmap: entry count mismatch")
    return entries


_ZIPMAP_LONG = 254
"""A zipmap's escape byte: a four-byte length follows, or in the header, the count is unknown."""


def _require_frame(data: bytes, header: int, name: str) -> None:
    if len(data) <= header or data[-1] != _END or int.from_bytes(data[:4], "little") != len(data):
        raise ValueError(f"damaged {name}: size mismatch")


def _require_count(ends_right: bool, count: int, stated: bytes, name: str) -> None:  # noqa: FBT001  a check, no option
    if not ends_right or int.from_bytes(stated, "little") not in {count, _UNCOUNTED}:
        raise ValueError(f"damaged {name}: entry count mismatch")
