"""Tests for locating commands, transactions and framing bytes in an AOF."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from sturdis.model.aof.resp import EXEC, MULTI, Span, parse_layout

pytestmark = pytest.mark.pure

arguments = st.lists(st.binary(max_size=20), min_size=1, max_size=4).filter(
    lambda args: args[0].upper() not in (b"MULTI", b"EXEC")
)


def encode_command(words):
    return b"*%d\r\n" % len(words) + b"".join(b"$%d\r\n%b\r\n" % (len(arg), arg) for arg in words)


commands = arguments.map(encode_command)
transactions = st.lists(commands, min_size=1, max_size=3).map(
    lambda inner: MULTI + b"".join(inner) + EXEC
)
units = st.lists(commands | transactions, max_size=6)


@pytest.mark.slow
@given(units, st.booleans())
def test_finds_offsets_of_commands_and_transactions(written, stamped):
    stamp = b"#TS:1764000000\r\n" if stamped else b""
    spans = parse_layout(b"".join(stamp + unit for unit in written)).units
    content = b"".join(stamp + unit for unit in written)
    assert [content[unit.start : unit.end] for unit in spans] == written


@pytest.mark.slow
@given(units, st.data())
def test_truncated_unit_is_omitted(written, data):
    content = b"".join(written)
    cut = data.draw(st.integers(0, len(content)))
    complete = [unit for unit in parse_layout(content).units if unit.end <= cut]
    assert [*parse_layout(content[:cut]).units] == complete


@given(arguments)
def test_framing_bytes_exclude_arguments(words):
    content = encode_command(words)
    framed = set(parse_layout(content).get_framing_offsets(0))
    assert bytes(
        content[offset] for offset in range(len(content)) if offset not in framed
    ) == b"".join(words)


def test_maps_byte_offset_to_its_transaction():
    content = encode_command([b"SET", b"a", b"1"]) + MULTI + encode_command([b"INCR", b"n"]) + EXEC
    parsed = parse_layout(content)
    start = len(encode_command([b"SET", b"a", b"1"]))
    assert parsed.unit_at(start + len(MULTI) + 3) == Span(start, len(content))
    assert parsed.unit_at(len(content)) is None
