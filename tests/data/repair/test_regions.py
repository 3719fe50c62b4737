import itertools

import pytest
from hypothesis import given
from hypothesis import strategies as st

from sturdis.data.repair import regions
from sturdis.data.repair import units as repair_units
from sturdis.data.repair.regions import GapKind
from sturdis.model.aof.resp import Span
from sturdis.model.aof.scan import scan
from tests.data.repair.mails import SELECT, add, complete, fetch, flip_bit
from tests.support.append_only import EXEC, MULTI, command

pytestmark = pytest.mark.pure

PLAIN = st.builds(
    lambda key, value: command(b"SET", key, value),
    st.binary(min_size=1, max_size=20),
    st.one_of(st.binary(max_size=60), st.sampled_from([EXEC, MULTI, command(b"SET", b"a", b"b")])),
)
WHOLE = st.lists(
    st.one_of(
        PLAIN,
        st.sampled_from([b"#TS:1795458415\r\n"]),
        st.lists(PLAIN, min_size=2, max_size=4).map(
            lambda commands: MULTI + b"".join(commands) + EXEC
        ),
    ),
    min_size=1,
    max_size=12,
)


def split_regions(text: bytes) -> regions.FileRegions:
    return regions.split_regions(text, repair_units.KNOWN_COMMANDS)


def get_kept_bytes(text: bytes) -> bytes:
    return b"".join(text[span.start : span.end] for span in split_regions(text).kept)


@given(WHOLE)
def test_intact_file_is_kept_entirely(units):
    text = b"".join(units)
    assert split_regions(text).kept == (Span(0, len(text)),)


@pytest.mark.slow
@given(WHOLE, st.data())
def test_repaired_aof_is_valid_and_keeps_undamaged_prefix(units, data):
    text = b"".join(units)
    offset = data.draw(st.integers(0, len(text)))
    gone = data.draw(st.integers(0, 60))
    instead = data.draw(st.binary(max_size=40))
    damaged = text[:offset] + instead + text[offset + gone :]
    result = split_regions(damaged)
    left = get_kept_bytes(damaged)
    assert scan([left]).tail_size == 0
    assert result.kept[0].start == 0
    ends = [span.end for span in result.kept]
    assert ends == sorted(ends)
    covered = sorted(
        [(span.start, span.end) for span in result.kept]
        + [(span.start, span.end) for span in result.gaps]
    )
    assert covered[0][0] == 0
    assert all(span[1] == other[0] for span, other in itertools.pairwise(covered))
    assert covered[-1][1] == len(damaged)


@given(st.integers(2, 9), st.data())
def test_flipped_frame_bit_loses_only_its_unit(count, data):
    units = [add(number) for number in range(1, count + 1)]
    hurt = data.draw(st.integers(0, count - 1))
    start = sum(map(len, units[:hurt]))
    frames = [n for n, byte in enumerate(units[hurt]) if byte in b"*$\r\n"]
    text = flip_bit(b"".join(units), start + data.draw(st.sampled_from(frames)))
    assert get_kept_bytes(text) == b"".join(units[:hurt] + units[hurt + 1 :])


def test_ignores_commands_inside_job_data():
    evil = add(2, command(b"FLUSHALL", b"x") * 9 + SELECT)
    units = [add(1), evil, add(3)]
    text = b"".join(units)
    for offset in (len(units[0]), len(units[0]) + 16, len(units[0]) + 25):
        assert get_kept_bytes(flip_bit(text, offset)) == units[0] + units[2], offset


@pytest.mark.parametrize("odd", [b"SEU", b"MUKTI", b"HMSES"])
def test_invalid_command_name_is_damage(odd):
    intact = command(b"SET", b"k", b"v")
    assert get_kept_bytes(intact + command(odd, b"k", b"v") + intact) == intact + intact


@pytest.mark.parametrize("name", [b"JSON.SET", b"json.set", b"XNEWDEL", b"CF.RESERVE" * 3])
def test_unlisted_command_is_not_damage(name):
    other = command(name, b"doc", b"$", b"1")
    text = add(1) + other + MULTI + other + EXEC + add(2)
    assert split_regions(text).kept == (Span(0, len(text)),)
    hurt = add(1) + flip_bit(add(2), 20) + other + add(3)
    assert get_kept_bytes(hurt) == add(1) + other + add(3)


def test_repeated_lookalike_command_is_not_damage():
    first = command(b"HMSES", b"k", b"v")
    other = command(b"HMSES", b"l", b"w")
    assert get_kept_bytes(add(1) + first + add(2) + other) == add(1) + first + add(2) + other


def test_lookalike_command_known_to_the_server_is_not_damage():
    text = add(1) + command(b"SEU", b"k", b"v") + add(2)
    result = regions.split_regions(text, repair_units.KNOWN_COMMANDS | {b"SEU": 3})
    assert result.kept == (Span(0, len(text)),)


def test_spliced_command_name_is_dropped_with_following_bytes():
    multi = b"*1\r\n$5\r\nMU"
    rest = b"ats\r\n$1\r\n1\r\n"
    assert get_kept_bytes(add(1) + multi + rest + EXEC + add(2)) == add(1) + add(2)
    of_another = b"ats\r\n" + command(b"SET", b"k", b"v") + EXEC
    assert get_kept_bytes(add(1) + multi + of_another + add(2)) == add(1) + add(2)


def test_keeps_module_command_before_damage():
    for name, times in [(b"JSON.SET", 1), (b"XNEWDEL", 2)]:
        other = command(name, b"doc", b"1") * times
        assert get_kept_bytes(add(1) + other + b"garbage" + add(2)) == add(1) + other + add(2)


def test_keeps_unlisted_command_followed_by_intact_units():
    text = add(1) + command(b"XNEWDEL", b"doc") + add(2)
    assert get_kept_bytes(text + b"garbage" + add(3)) == text + add(3)
    assert get_kept_bytes(text + EXEC + add(3)) == text + add(3)


def test_command_with_too_few_arguments_is_damage():
    intact = command(b"SET", b"k", b"v")
    assert get_kept_bytes(intact + command(b"LREM", b"k") + intact) == intact + intact


def test_drops_transaction_whose_multi_is_lost():
    units = [add(1), add(2), add(3)]
    text = flip_bit(b"".join(units), len(units[0]) + 9)  # in MULTI's name
    assert get_kept_bytes(text) == units[0] + units[2]


def test_drops_only_a_stray_exec():
    plain = command(b"SET", b"k", b"v")
    assert get_kept_bytes(plain + EXEC + plain) == plain + plain


def test_drops_unfinished_transaction_and_keeps_the_next():
    opened = MULTI + command(b"SET", b"a", b"1") + command(b"SET", b"b", b"1")
    assert get_kept_bytes(add(1) + opened + add(2)) == add(1) + add(2)


@pytest.mark.parametrize(
    ("text", "kind"),
    [
        (add(1) + add(2)[:-3], GapKind.OPEN),
        (add(1) + add(2)[:5], GapKind.TORN),
        (add(1) + bytes(4096), GapKind.NULS),
        (add(1) + b"garbage" * 9, GapKind.CORRUPT),
    ],
)
def test_classifies_end_of_file(text, kind):
    (gap,) = split_regions(text).gaps
    assert gap.start == len(add(1))
    assert gap.end == len(text)
    assert gap.kind == kind


def test_duplicated_region_is_kept_once():
    units = [step(number) for number in range(1, 9) for step in (add, fetch, complete)]
    text = b"".join(units)
    start = len(b"".join(units[:7])) + 50
    end = len(b"".join(units[:15])) + 30
    twice = text[:end] + text[start:]
    lost = [unit for unit in units if unit not in get_kept_bytes(twice)]
    assert get_kept_bytes(twice).count(b"XADD") == len(units) - len(lost)
    assert len(lost) <= 1
    assert GapKind.DUPLICATE in {gap.kind for gap in split_regions(twice).gaps}


def test_commands_of_other_clients_between_two_damages_are_kept():
    units = [command(b"LPUSH", b"celery", b"mail %d" % number) for number in range(1000)]
    text = b"".join(units)
    for offset in (5 * 512, 40 * 512):
        text = text[:offset] + bytes(512) + text[offset + 512 :]
    assert get_kept_bytes(text).count(b"LPUSH") > 940


def test_skips_several_damaged_regions():
    units = [add(number) for number in range(1, 40)]
    text = b"".join(units)
    size = len(units[0])
    for offset in (3, 14, 25):
        text = flip_bit(text, sum(map(len, units[:offset])) + 20)
    assert get_kept_bytes(text).count(b"HMSET") == 36, size


def test_keeps_commands_after_the_exec_of_a_damaged_transaction():
    plain = command(b"SET", b"k", b"v") + command(b"SET", b"l", b"v")
    broken = flip_bit(add(3), 5)
    for offset in range(len(MULTI) + 1, len(add(2)) - len(EXEC)):
        if add(2)[offset] in b"*$":
            text = add(1) + flip_bit(add(2), offset) + plain + broken + add(4)
            assert get_kept_bytes(text) == add(1) + plain + add(4), offset


def test_drops_commands_that_may_belong_to_a_damaged_transaction():
    plain = command(b"SET", b"k", b"v") + command(b"SET", b"l", b"v")
    opened = flip_bit(MULTI, 8) + plain
    assert get_kept_bytes(add(1) + opened + flip_bit(plain, 0)[:9] + EXEC + add(4)) == add(1) + add(
        4
    )


def test_treats_implausible_length_as_damage():
    text = add(1) + b"*3\r\n$3\r\nSET\r\n$9999999999\r\nx\r\n" + add(2)
    assert get_kept_bytes(text) == add(1) + add(2)


def test_damage_overlapping_a_repeated_unit_loses_only_that_unit():
    unit = command(b"SET", b"key", command(b"SET", b"a", b"b"))
    assert get_kept_bytes(b"#" + unit * 3) == b"#*3\r\n" + unit * 2
