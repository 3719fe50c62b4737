"""Tests for LZF strings and packed encodings that the tested servers do not write."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from sturdis.model.rdb import lzf, packed

PARTS = st.lists(
    st.one_of(
        st.binary(min_size=1, max_size=32),
        st.tuples(st.integers(3, 264), st.integers(1, 8192)),
    ),
    max_size=30,
)
"""Literals, and references: a length, and a distance."""


@pytest.mark.slow
@given(PARTS)
def test_literals_and_references_are_decompressed(parts):
    data = b""
    plain = b""
    for part in parts:
        if isinstance(part, bytes):
            data += bytes((len(part) - 1,)) + part
            plain += part
        elif part[1] <= len(plain):
            length, distance = part
            high, low = divmod(distance - 1, 256)
            if length < 9:
                data += bytes(((length - 2) << 5 | high, low))
            else:
                data += bytes((7 << 5 | high, length - 9, low))
            for _ in range(length):  # byte by byte: a reference may overlap itself
                plain += plain[-distance:][:1]
    assert lzf.decompress(data, len(plain)) == plain
    with pytest.raises(ValueError, match="size mismatch"):
        lzf.decompress(data, len(plain) + 1)


@given(st.binary(max_size=100), st.integers(0, 200))
def test_damaged_data_is_rejected_or_has_the_stated_size(data, size):
    try:
        plain = lzf.decompress(data, size)
    except ValueError:
        return
    assert len(plain) == size


NUMBERS = {0xC0: 2, 0xD0: 4, 0xE0: 8, 0xF0: 3, 0xFE: 1}
ENTRIES = st.lists(
    st.one_of(
        st.binary(max_size=300),
        st.integers(0, 12),
        st.sampled_from(sorted(NUMBERS)).flatmap(
            lambda code: st.tuples(st.just(code), st.binary(min_size=8, max_size=8))
        ),
    ),
    max_size=20,
)


@pytest.mark.slow
@given(ENTRIES)
def test_ziplist_of_older_servers_is_read(entries):
    body = b""
    before = 0
    expected = []
    for entry in entries:
        if isinstance(entry, bytes):
            size = len(entry)
            head = bytes((size,)) if size < 64 else (size | 1 << 14).to_bytes(2, "big")
            encoded = head + entry
            text = entry
        elif isinstance(entry, int):
            encoded = bytes((0xF1 + entry,))
            text = b"%d" % entry
        else:
            code = entry[0]
            number = entry[1][: NUMBERS[entry[0]]]
            encoded = bytes((code,)) + number
            text = b"%d" % int.from_bytes(number, "little", signed=True)
        size_before = bytes((before,)) if before < 254 else b"\xfe" + before.to_bytes(4, "little")
        body += size_before + encoded
        before = len(size_before + encoded)
        expected.append(text)
    header = (len(body) + 11).to_bytes(4, "little") + bytes(4) + len(entries).to_bytes(2, "little")
    ziplist = header + body + b"\xff"
    assert packed.parse_ziplist(ziplist) == expected
    for unpack in (packed.parse_ziplist, packed.parse_listpack, packed.parse_intset):
        with pytest.raises(ValueError, match="damaged"):
            unpack(ziplist + b"\xff")


@pytest.mark.parametrize(
    ("size", "backlen"),
    [
        (0x3FFE, "7ffe"),
        (0x3FFF, "7fff"),  # Valkey 9.1
        (0x3FFF, "00ffff"),
        (0x4000, "018080"),
        (0x1FFFFF, "7fffff"),  # Redis 8.8
        (0x1FFFFF, "00ffffff"),
    ],
)
def test_reads_both_widths_of_a_listpack_entry_size(size, backlen):
    text = b"a" * (size - 5)
    body = b"\xf0" + len(text).to_bytes(4, "little") + text + bytes.fromhex(backlen) + b"\x07\x01"
    listpack = (len(body) + 7).to_bytes(4, "little") + b"\x02\0" + body + b"\xff"
    assert packed.parse_listpack(listpack) == [text, b"7"]
