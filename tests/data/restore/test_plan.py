"""Selection of the objects for a restore point, and the errors if none match."""

from datetime import UTC, datetime

import pytest

from sturdis.data.archive.layout import Chain, SegmentObject, StreamPosition
from sturdis.data.restore import plan
from sturdis.data.restore.plan import (
    AtOffset,
    AtTime,
    BeforeBulkDeletion,
    BeforeFlush,
    Latest,
    LiveOffset,
)
from sturdis.errors import ArchiveError, UsageError
from sturdis.model.servers import ServerBinary, parse_server_version

pytestmark = pytest.mark.pure


def make_chain(name: str, begin: int, count: int, *without: int, snapshots: tuple[int, ...] = (1,)):
    """Return a chain whose segments are 10 bytes and 100 ms each."""
    places = [StreamPosition(n, 10 * (n - 1), begin + 100 * (n - 1)) for n in range(1, count + 1)]
    segments = tuple(SegmentObject(place) for place in places if place.number not in without)
    return Chain(name, tuple(places[n - 1] for n in snapshots), segments)


def get_chain_end(one: Chain) -> StreamPosition:
    last = one.segments[-1].position
    return StreamPosition(last.number + 1, last.offset + 10, last.time_ms + 100)


FIRST = make_chain("a", 1_000, 5)
SECOND = make_chain("b", 9_000, 3)
BOTH = (FIRST, SECOND)


def histories_at(one: Chain, _offset: int) -> set[str]:
    return {one.history}


def select_objects(chains, wanted):
    """Return the objects that are read; what is later in the last is left out then."""
    selected = plan.select_objects(chains, wanted, get_chain_end, histories_at)
    return (
        selected.chain.name,
        [stored.number for stored in selected.segments],
        selected.reaches_end,
    )


@pytest.mark.parametrize(
    ("wanted", "expected"),
    [
        (Latest(), ("b", [1, 2, 3], True)),
        (AtTime(99_000), ("b", [1, 2, 3], True)),
        (AtTime(9_200), ("b", [1, 2], False)),
        (AtTime(9_201), ("b", [1, 2, 3], True)),
        (AtTime(9_000), ("b", [], False)),
        (AtTime(1_000), ("a", [], False)),
        (AtTime(1_250), ("a", [1, 2, 3], False)),
        (AtTime(1_500), ("a", [1, 2, 3, 4, 5], False)),
        (AtOffset(30, "b"), ("b", [1, 2, 3], True)),
        (AtOffset(30, "a"), ("a", [1, 2, 3], False)),
        (AtOffset(20, "b"), ("b", [1, 2], False)),
        (AtOffset(25, "b"), ("b", [1, 2, 3], True)),
        (AtOffset(41), ("a", [1, 2, 3, 4, 5], False)),
        (AtOffset(0, "b"), ("b", [], False)),
        (LiveOffset(99, ("b", "0")), ("b", [1, 2, 3], True)),
        (LiveOffset(20, ("c", "a")), ("a", [1, 2], False)),
    ],
)
def test_restore_point_includes_earlier_segments(wanted, expected):
    assert select_objects(BOTH, wanted) == expected


def test_last_snapshot_before_a_moment_is_used():
    several = make_chain("a", 0, 6, snapshots=(1, 4))
    assert select_objects((several,), AtTime(250)) == ("a", [1, 2, 3], False)
    assert select_objects((several,), AtTime(300)) == ("a", [], False)
    assert select_objects((several,), Latest()) == ("a", [4, 5, 6], True)


@pytest.mark.parametrize(
    ("chains", "wanted", "nearest"),
    [
        ((), Latest(), "wait"),
        (BOTH, AtTime(999), "--to 1970-01-01T00:00:01.000Z"),
        (BOTH, AtTime(5_000), "--to 1970-01-01T00:00:01.500Z or --to 1970-01-01T00:00:09.000Z"),
        (BOTH, AtOffset(51), "a:0 to 40"),
        (BOTH, AtOffset(51, "b"), "b:0 to 20"),
        (BOTH, AtOffset(30), "--to a:30 or --to b:30"),
        (BOTH, LiveOffset(20, ("c", "0")), "the location of this server's backup"),
        ((make_chain("a", 0, 6, 4),), Latest(), "--to 1970-01-01T00:00:00.200Z"),
        ((make_chain("a", 0, 6, 4),), AtTime(350), "--to 1970-01-01T00:00:00.200Z"),
        ((make_chain("a", 0, 6, 4),), AtTime(450), "--to 1970-01-01T00:00:00.200Z"),
    ],
)
def test_unavailable_restore_point_suggests_nearest_one(chains, wanted, nearest):
    with pytest.raises(ArchiveError) as exc_info:
        plan.select_objects(chains, wanted, get_chain_end, histories_at)
    assert exc_info.value.code == "archive.moment"
    assert nearest in exc_info.value.do


def test_repeated_offset_in_one_history_is_not_ambiguous():
    later_chain = make_chain("x-a", 9_000, 3)
    assert select_objects((FIRST, later_chain), AtOffset(20)) == ("x-a", [1, 2], False)


def test_points_after_a_gap_start_at_the_next_snapshot():
    several = make_chain("a", 0, 6, 2, snapshots=(1, 4))
    assert select_objects((several,), Latest()) == ("a", [4, 5, 6], True)


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("latest", Latest()),
        ("before:FLUSHALL", BeforeFlush()),
        ("before:drain", BeforeBulkDeletion("drain")),
        ("123", AtOffset(123)),
        ("3f9a1b2c:123", AtOffset(123, "3f9a1b2c")),
        ("1970-01-01T00:00:01.5Z", AtTime(1_500)),
        ("1970-01-01T01:00:00+01:00", AtTime(0)),
    ],
)
def test_parses_restore_points(text, expected):
    assert plan.parse_moment(text) == expected


def test_time_without_a_zone_is_local():
    local = datetime(2026, 12, 17, 14, 2, tzinfo=UTC).astimezone().replace(tzinfo=None)
    assert plan.parse_moment(local.isoformat()) == plan.parse_moment("2026-12-17T14:02:00Z")


@pytest.mark.parametrize("text", ["", "yesterday", "-5", "2026-13-01", "before:noon", "1e3"])
def test_rejects_invalid_restore_points(text):
    with pytest.raises(UsageError) as exc_info:
        plan.parse_moment(text)
    assert exc_info.value.code == "usage.moment"


def test_restores_any_time_within_merged_object():
    places = [StreamPosition(n, 10 * n, 100 * n) for n in range(1, 8)]
    segments = (SegmentObject(places[0], 5), SegmentObject(places[5]))
    backup_chain = Chain("a", (places[0], places[2]), segments)
    assert select_objects((backup_chain,), AtTime(350)) == ("a", [1], False)
    assert select_objects((backup_chain,), AtOffset(35)) == ("a", [1], False)
    assert select_objects((backup_chain,), Latest()) == ("a", [1, 6], True)


@pytest.mark.parametrize("text", ["1h30m", "90 min ago", "-1.5h", "1h 30m ago"])
def test_parses_relative_time(text):
    assert plan.parse_moment(text, 10**7) == plan.AtTime(10**7 - 5_400_000)


@pytest.mark.parametrize(
    "text", ["14.02", "2026-12-17 14.02", "25:00", "14:02 XYZ", "13pm", "3 fortnights ago", "ago"]
)
def test_rejects_invalid_time_or_age(text):
    with pytest.raises(UsageError, match="cannot read"):
        plan.parse_moment(text, 10**7)


@pytest.mark.parametrize(
    ("archived", "target", "chosen"),
    [
        ("redis 7.0.15", None, "redis 7.0.15"),
        ("redis 7.2.11", "redis 7.2.11", "redis 7.2.4"),
        ("redis 6.2.6", "redis 7.0.15", "redis 7.0.15"),
        ("redis 7.4.7", "redis 7.0.15", "redis 8.0.2"),
        ("valkey 8.1.8", "redis 7.2.11", "valkey 9.1.2"),
    ],
)
def test_temporary_server_is_compatible_with_backup_and_target(archived, target, chosen):
    names = ("redis 8.0.2", "valkey 9.1.2", "redis 7.2.4", "redis 7.0.15")
    able = [
        ServerBinary(release.product, release.version, "/server")
        for release in map(parse_server_version, names)
    ]
    selected = plan.choose_temp_server(
        able, parse_server_version(archived), parse_server_version(target or "")
    )
    assert str(selected) == chosen


NOW = "2026-12-17T00:10:00Z"


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("23:55 UTC", "2026-12-16T23:55Z"),
        ("0:02:11z", "2026-12-17T00:02:11Z"),
        ("1:30 utc", "2026-12-17T01:30Z"),
        ("1:05 +01:00", "2026-12-17T00:05Z"),
        ("today 23:55 UTC", "2026-12-17T23:55Z"),
        ("yesterday 2pm UTC-5", "2026-12-15T19:00Z"),
        ("2026-07-01 14:02 Europe/Berlin", "2026-07-01T12:02Z"),
        ("10m ago", "2026-12-17T00:00Z"),
    ],
)
def test_parses_human_time_formats(text, expected):
    assert plan.parse_moment(text, plan.parse_moment(NOW).time_ms) == plan.parse_moment(expected)


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("Sun Dec  6 14:02:11 UTC 2026", "14:02:11"),
        ("Sun Dec  6 02:02:11 PM UTC 2026", "14:02:11"),
        ("Sun 06 Dec 2026 02:02:11 PM UTC", "14:02:11"),
        ("Sun  6 Dec 17:02:11 +03 2026", "14:02:11"),
        ("Sun, 06 Dec 2026 15:02:11 +0100", "14:02:11"),
        ("Sun Dec 06 2026 15:02:11 GMT+0100 (Central European Standard Time)", "14:02:11"),
        ("1796565731.25", "14:02:11.250"),
        ("1796565731.123456789", "14:02:11.123"),
        ("1796565731123.5", "14:02:11.123"),
    ],
)
def test_parses_machine_time_formats(text, expected):
    assert plan.parse_moment(text) == plan.parse_moment(f"2026-12-06T{expected}Z")


def test_leading_zero_is_rejected_unless_the_number_is_clearly_an_offset():
    with pytest.raises(UsageError, match="ambiguous") as exc_info:
        plan.parse_moment("0601")
    assert "--to 06:01. " in exc_info.value.do
    offsets = [plan.parse_moment(text).offset for text in ("0", f"{601:015}", "3f9a:0601")]
    assert offsets == [0, 601, 601]


def test_rejects_ambiguous_local_time():
    with pytest.raises(UsageError) as exc_info:
        plan.parse_moment("2026-10-25 02:30 Europe/Berlin")
    assert "Add the UTC offset" in exc_info.value.why


def test_region_is_an_unknown_time_zone():
    with pytest.raises(UsageError) as exc_info:
        plan.parse_moment("2026-10-25 14:02 America/Argentina")
    assert exc_info.value.why == "the time zone America/Argentina is unknown"


def test_number_is_an_offset_if_backed_up_and_otherwise_a_time():
    time_ms = 1_800_000_000_000
    covered = range(time_ms - 1, time_ms + 1)
    earlier = range(time_ms - 9, time_ms)
    for number in (time_ms, time_ms // 1000):
        assert plan.parse_numeric_point(number, is_held=False, times_ms=covered) == AtTime(time_ms)
        assert plan.parse_numeric_point(number, is_held=True, times_ms=earlier) == AtOffset(number)
        with pytest.raises(UsageError, match="ambiguous"):
            plan.parse_numeric_point(number, is_held=True, times_ms=covered)
    assert plan.parse_numeric_point(1402, is_held=False, times_ms=covered) == AtOffset(1402)
