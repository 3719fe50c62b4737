"""Naming and parsing of backup objects."""

from collections.abc import Iterator

import pytest
from hypothesis import given
from hypothesis import strategies as st

from sturdis.data.archive import layout
from sturdis.data.archive.layout import (
    ChainEnd,
    SegmentObject,
    StreamPosition,
    StreamSegmentHeader,
    split_stream,
)
from sturdis.errors import ArchiveError

pytestmark = pytest.mark.pure

PLACES = st.builds(
    StreamPosition, st.integers(1, 10**9), st.integers(0, 10**18), st.integers(0, 4 * 10**12)
)
CHAIN = layout.chain_name("0123456789" * 4, 1_798_029_331_700)
HEAD = StreamSegmentHeader(7, "f" * 40, 100, 200, 3, 1_798_029_331_700, "a" * 64, 10)


@given(PLACES, st.integers(1, 1_000))
def test_object_name_encodes_its_position(place, count):
    stored = SegmentObject(place, count, 5)
    (chain,) = layout.group_chains([(f"{CHAIN}/{stored}", 5)])
    assert chain.name == CHAIN
    assert chain.segments == (stored,)


def test_merged_segments_are_not_counted_twice():
    def names(*objects: tuple[int, int]):
        return [
            (f"{CHAIN}/{SegmentObject(StreamPosition(number, 0, 0), count)}", 0)
            for number, count in objects
        ]

    (chain,) = layout.group_chains(
        names((1, 1), (2, 1), (3, 1), (1, 3), (4, 1), (5, 2), (6, 1), (9, 1))
    )
    assert [(segment.number, segment.count) for segment in chain.segments] == [
        (1, 3),
        (4, 1),
        (5, 2),
        (9, 1),
    ]
    assert chain.find_missing_segments() == (7, 8)


@given(st.lists(PLACES, min_size=2))
def test_reports_sort_by_position(places):
    usual = [place for place in places if place.number < 10**8 and place.offset < 10**15]
    assert [str(place) for place in sorted(usual)] == sorted(map(str, usual))


def test_snapshot_without_metadata_is_ignored():
    begun = (f"{CHAIN}/{layout.CHAIN_START_MARKER}", 0)
    place = StreamPosition(1, 0, 0)
    snapshot = (f"{CHAIN}/{place}{layout.SNAPSHOT_SUFFIX}", 9)
    record = (f"{CHAIN}/{place}{layout.RECORD_SUFFIX}", 9)
    for objects, expected in (
        ([begun], ()),
        ([begun, snapshot], ()),
        ([record], ()),
        ([record, snapshot], (place,)),
    ):
        (chain,) = layout.group_chains(objects)
        assert chain.snapshots == expected
    assert chain.started_ms == 1_798_029_331_700


def test_ignores_unrelated_objects():
    assert (
        layout.group_chains(
            [("a/b", 1), (f"{CHAIN}/x", 1), (f"x/{StreamPosition(1, 0, 0)}.aof.zst", 1)]
        )
        == ()
    )


def test_reports_missing_sequence_numbers():
    names = (
        f"{CHAIN}/{StreamPosition(number, 0, 0)}{layout.SEGMENT_SUFFIX}" for number in (1, 2, 5)
    )
    (chain,) = layout.group_chains((name, 0) for name in names)
    assert chain.find_missing_segments() == (3, 4)


def test_segment_header_fits_the_length_limit():
    longest = StreamSegmentHeader(
        number=10**12,
        history="f" * 40,
        start=2**63,
        end=2**63,
        db=2**31,
        time_ms=10**15,
        previous="f" * 64,
        size=2**63,
    )
    assert len(longest.encode_line()) <= layout.MAX_HEADER_BYTES


def test_object_is_split_into_its_segments():
    first = HEAD.encode_line() + b"body\r\nmore"
    second = HEAD.encode_line() + b"#STURDIS x"
    assert list(split("name", first + second)) == [
        (HEAD, b"body\r\nmore", first),
        (HEAD, b"#STURDIS x", second),
    ]


@pytest.mark.parametrize(
    "content", [b"", b"#STURDIS {}\r\n", b"*1\r\n", b"#STURDIS x", b"\xff", HEAD.encode_line()]
)
def test_content_without_a_header_is_damaged(content):
    with pytest.raises(ArchiveError) as exc_info:
        list(split("name", content))
    assert exc_info.value.code == "archive.damaged"


@pytest.mark.parametrize(
    ("number", "before"),
    [(8, ChainEnd(100, "a" * 64)), (7, ChainEnd(101, "a" * 64)), (7, ChainEnd(100, "b" * 64))],
)
def test_segment_with_wrong_position_or_history_is_damaged(number, before):
    layout.require_successor("name", HEAD, 7, ChainEnd(100, "a" * 64))
    with pytest.raises(ArchiveError):
        layout.require_successor("name", HEAD, number, before)


def split(name: str, content: bytes) -> Iterator[tuple[StreamSegmentHeader, bytes, bytes]]:
    """Yield (header, body, raw bytes) for each segment in an object.

    Raises:
        ArchiveError: `archive.damaged`.
    """
    for line, head, body in split_stream(name, (content,)):
        yield head, body, line + body
