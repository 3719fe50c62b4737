import itertools

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from sturdis.model.aof import resp
from sturdis.model.aof import scan as scans
from sturdis.model.aof.scan import AofScanResult, TailKind, scan
from tests.support.append_only import EXEC, MULTI, UNITS, command, split_at

pytestmark = pytest.mark.pure

SET = command(b"SET", b"k", b"v")
STAMP = b"#TS:1795458415\r\n"
BIG = command(b"SET", b"k", b"v" * scans.MIN_FAST_PATH_BYTES)
"""Behind it the fast expression is used."""

CUTS = st.lists(st.integers(0, 10_000), max_size=6)


def find_boundary(units: list[bytes], cut: int) -> int:
    """Give the end of the last unit that is whole before `cut`."""
    ends = itertools.accumulate(map(len, units), initial=0)
    return max(end for end in ends if end <= cut)


@pytest.mark.slow
@given(UNITS, st.data())
def test_truncation_point_follows_last_complete_transaction(units, data):
    content = b"".join(units)
    cut = data.draw(st.integers(0, len(content)))
    result = scan([content[:cut]])
    assert result.safe_end == find_boundary(units, cut)
    assert (result.tail is TailKind.NONE) is (result.safe_end == cut)


@given(UNITS, st.data())
@settings(max_examples=30, deadline=None)
def test_fast_regex_gives_the_same_result(units, data):
    content = b"".join(units)
    cut = data.draw(st.integers(0, len(content)))
    slow = scan([content[:cut]])
    fast = scan([BIG, content[:cut]])
    assert fast == AofScanResult(
        slow.size + len(BIG), slow.safe_end + len(BIG), slow.tail, slow.fault + len(BIG)
    )


@pytest.mark.slow
@given(UNITS, st.binary(max_size=30), CUTS)
def test_chunking_does_not_change_the_result(units, rest, cuts):
    content = b"".join(units) + rest
    assert scan(split_at(content, cuts)) == scan([content])


@pytest.mark.slow
@given(UNITS, st.integers(1, 300), st.data())
def test_trailing_zeros_are_reported_and_truncated(units, count, data):
    content = b"".join(units)
    cut = data.draw(st.integers(0, len(content)))
    result = scan([content[:cut] + b"\0" * count])
    # inside an argument zero bytes are bytes like others
    assert result.safe_end >= find_boundary(units, cut)
    assert result.tail is not TailKind.NONE or result.safe_end == result.size


@pytest.mark.slow
@given(UNITS, UNITS, st.sampled_from([b"*0\r\n", b"\r\n", b"$1\r\n", b"+OK\r\n", b"\0*"]))
def test_locates_invalid_bytes(before, behind, odd):
    content = b"".join(before)
    result = scan([content, odd, b"".join(behind), b"."])
    assert result.safe_end == len(content)
    assert result.tail == TailKind.CORRUPT
    assert len(content) <= result.fault < len(content) + len(odd)


def test_classifies_every_truncation_of_a_transaction():
    block = MULTI + SET + EXEC
    for cut in range(1, len(block)):
        result = scan([SET, block[:cut]])
        kind = TailKind.TORN_COMMAND if cut < len(MULTI) else TailKind.OPEN_TRANSACTION
        assert result == AofScanResult(len(SET) + cut, len(SET), kind, len(SET) + cut), cut
        result = scan([SET, block[:cut], bytes(100)])
        assert result == AofScanResult(
            len(SET) + cut + 100, len(SET), TailKind.NULS, result.fault
        ), cut
        assert len(SET) + cut <= result.fault <= len(SET) + cut + len(b"MULTI")


@pytest.mark.parametrize(
    ("text", "safe_end", "tail", "fault"),
    [
        (b"", 0, TailKind.NONE, 0),
        (STAMP, len(STAMP), TailKind.NONE, len(STAMP)),
        (STAMP[:-1], 0, TailKind.TORN_COMMAND, len(STAMP) - 1),
        (STAMP[:5] + b"\0\0", 0, TailKind.NULS, 5),
        (b"#" + b"x" * 1022 + b"\n", 0, TailKind.CORRUPT, 1022),
        (b"\0\0", 0, TailKind.NULS, 0),
        (SET + EXEC, len(SET), TailKind.CORRUPT, len(SET)),
        (SET + MULTI + SET + MULTI, len(SET), TailKind.CORRUPT, 2 * len(SET) + len(MULTI)),
        (MULTI + STAMP + SET + EXEC, len(MULTI + STAMP + SET + EXEC), TailKind.NONE, 72),
        (SET[:-1] + b"x", 0, TailKind.CORRUPT, len(SET) - 1),
        (SET[:-2] + b"x", 0, TailKind.CORRUPT, len(SET) - 2),
        (b"*3\r\n$3\r\nSET\r\n*1", 0, TailKind.CORRUPT, 13),
        (b"*03\r\n", 0, TailKind.CORRUPT, 1),
        (b"*3\n", 0, TailKind.CORRUPT, 2),
        (b"*2\r\n$3\r\nSET\r\n$01\r\n", 0, TailKind.CORRUPT, 15),
        (b"*2\r\n$3\r\nSET\r\n$-1\r\n", 0, TailKind.CORRUPT, 14),
        (b"multi", 0, TailKind.CORRUPT, 0),
        (command(b"multi") + SET, 0, TailKind.OPEN_TRANSACTION, 42),
    ],
)
def test_classifies_end_of_file(text, safe_end, tail, fault):
    assert scan([text], strict=True) == AofScanResult(len(text), safe_end, tail, fault)


@pytest.mark.parametrize(
    "wrong", [b"\r\n", b"x\n", b"\rx", b"\r\r", b"xx", b"x\r", b"\0\n", b"\r\0"]
)
@pytest.mark.parametrize("at", [len(SET) - 2, SET.index(b"k") + 1])
def test_ignores_bad_byte_after_an_argument_as_servers_do(wrong, at):
    text = SET[:at] + wrong + SET[at + 2 :] + SET
    harmless = wrong in (b"\r\n", b"x\n", b"\rx", b"\r\r")
    for cut in range(len(text)):
        assert (scan([text[:cut], text[cut:]]).tail is TailKind.NONE) == harmless
    assert (scan([text], strict=True).tail is TailKind.NONE) == (wrong == b"\r\n")


def test_later_writes_are_not_part_of_an_open_transaction():
    torn = SET + MULTI + SET
    assert scan([torn]).tail is TailKind.OPEN_TRANSACTION
    assert scan([torn, STAMP, SET]) == AofScanResult(
        len(torn + STAMP + SET), len(SET), TailKind.CORRUPT, len(torn)
    )


def test_corrupt_length_is_not_mistaken_for_a_torn_write():
    damaged = SET + SET.replace(b"$1\r\nk", b"$991\r\nk")
    assert scan([damaged]).tail is TailKind.TORN_COMMAND
    result = scan([damaged, SET])
    assert result.safe_end == len(SET)
    assert result.tail == TailKind.CORRUPT
    assert result.fault == len(damaged)


def test_long_argument_is_buffered_once():
    chunk = bytes(1 << 16)
    many = 512  # 32 MiB; joined at every chunk, 8 GiB would be copied
    head = b"*2\r\n$3\r\nSET\r\n$%d\r\n" % (many * len(chunk))
    result = scan(itertools.chain([head], itertools.repeat(chunk, many), [b"\r\n"]))
    assert result.tail == TailKind.NONE
    assert result.safe_end == result.size
    assert resp.CRLF == b"\r\n"
