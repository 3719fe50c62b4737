import re
from datetime import timedelta

import pytest
from hypothesis import example, given, seed
from hypothesis import strategies as st

from sturdis.text import units

pytestmark = pytest.mark.pure


@pytest.mark.parametrize(
    ("written", "count"),
    [
        ("0", 0),
        (1024, 1024),
        ("1Gi", 1 << 30),
        ("512Mi", 512 << 20),
        ("1.5Gi", 3 << 29),
        ("1e9", 10**9),
        ("1E3", 1000),
        ("1E", 10**18),
        ("2e-1", 1),
        ("1.0000000001Ki", 1025),
        (".5k", 500),
        ("5.", 5),
        ("5.Gi", 5 << 30),
        ("+1", 1),
        ("+.5Ki", 512),
        ("1E+3", 1000),
        ("1e003", 1000),
        ("0.0", 0),
        ("0Gi", 0),
        ("9223372036854775807", 2**63 - 1),
    ],
)
def test_parses_quantities_like_kubernetes(written, count):
    assert units.parse_bytes(written) == count


@pytest.mark.parametrize(
    "written",
    [
        "",
        "Gi",
        ".",
        "+",
        "+-1",
        "1.2.3",
        "1Gi2",
        "1GI",
        "Inf",
        "1n",
        "1u",
        "100m",
        "1gi",
        "1 Gi",
        "-1",
        "1ki",
        "1e",
        "1e+",
        "0x10",
        "1_000",
        "\u0661",
        "8Ei",
        "1e99",
    ],
)
def test_rejects_invalid_quantities(written):
    with pytest.raises(ValueError, match=re.escape(repr(written))):
        units.parse_bytes(written)


@pytest.mark.parametrize(
    ("written", "expected"),
    [
        ("100m", "'100m' is not a valid size: m stands for thousandths of a byte"),
        ("-1Gi", "'-1Gi' is not a valid size: it is negative"),
        ("1GB", "'1GB' is not a valid size. Did you mean 1G?"),
        ("1gb", "'1gb' is not a valid size. Did you mean 1Gi?"),
        ("1.5 GiB", "'1.5 GiB' is not a valid size. Did you mean 1.5Gi?"),
        ("5K", "'5K' is not a valid size. Did you mean 5Ki?"),
        ("much", "'much' is not a valid size. Use a value such as 512Mi or 1.5Gi"),
        ("8Ei", "'8Ei' is more than 2^63 - 1 bytes"),
    ],
)
def test_invalid_quantity_gets_a_suggestion(written, expected):
    with pytest.raises(ValueError, match=f"^{re.escape(expected)}$"):
        units.parse_bytes(written)


def test_huge_quantity_gets_a_short_error():
    with pytest.raises(
        ValueError, match=r"^.{60} is not a valid size. Use a value such as"
    ) as exc_info:
        units.parse_bytes("9" * 1_000_000)
    assert len(str(exc_info.value)) < 120


@given(st.integers(min_value=0, max_value=2**63 - 1))
def test_parses_plain_numbers(count):
    assert units.parse_bytes(str(count)) == units.parse_bytes(count) == count


@given(st.text(max_size=12))
@example("8Ei")
def test_schema_pattern_and_the_parser_agree(text):
    try:
        units.parse_bytes(text)
        accepted = True
    except ValueError as error:
        accepted = "more than 2^63" in str(error)  # the pattern checks the form, not the size
    assert accepted == bool(re.match(units.QUANTITY_PATTERN, text) and not text.endswith("\n"))


@given(st.integers(min_value=0, max_value=2**62))
def test_formatted_size_is_accurate_to_a_tenth_of_its_unit(count):
    formatted = units.format_quantity(count)
    unit = re.sub(r"[\d.]", "", formatted)
    step = {"B": 1, "Ki": 2**10, "Mi": 2**20, "Gi": 2**30, "Ti": 2**40, "Pi": 2**50}[unit]
    assert abs(float(formatted.removesuffix(unit)) * step - count) <= 0.05 * step + 1


@pytest.mark.parametrize(
    ("count", "shown"), [(0, "0B"), (1023, "1023B"), (1024, "1Ki"), (1536, "1.5Ki"), (2**30, "1Gi")]
)
def test_formatted_size_uses_largest_fitting_unit(count, shown):
    assert units.format_quantity(count) == shown


@pytest.mark.parametrize(
    ("seconds", "expected"),
    [
        (-1, "0s"),
        (59, "59s"),
        (119, "119s"),
        (130, "2m"),
        (7100, "118m"),
        (9000, "2.5h"),
        (900_000, "10 days"),
    ],
)
def test_formats_durations(seconds, expected):
    assert units.format_duration(seconds) == expected


@pytest.mark.parametrize(
    ("text", "seconds"),
    [
        ("90s", 90), ("1h30m", 5400), ("1h 30m", 5400), ("1.5h", 5400), ("90min", 5400),
        ("90 min", 5400), ("2 days", 172_800), ("1w", 604_800), ("500ms", 0.5), (" 2H\r", 7200),
        ("1 hour and 30 minutes", 5400), ("1 day, 2 hours", 93_600), ("1,500 ms", 1.5), ("0", 0),
        ("250 \u00b5s", 0.00025), ("1:30:00", 5400), ("PT1H30M", 5400), ("P1DT1S", 86_401),
        (".5s", 0.5), ("999999999s", 999_999_999),
    ],
)  # fmt: skip
def test_parses_durations(text, seconds):
    assert units.parse_duration(text) == seconds


@pytest.mark.parametrize(
    ("text", "cause"),
    [
        ("", "empty"), ("90", "unit is missing"), ("1h30", "final 30 has no unit"),
        ("-5m", "negative"),
        ("1M", "minutes or months"), ("1y", "vary in length"), ("1,5h", "point"),
        ("1:30", "1h30m or 1m30s"), ("5 parsecs", "not a unit"), ("1m1min", "twice"),
        ("nan", "expected"), ("inf", "expected"), ("P1M", "expected"), ("P", "expected"),
        ("9999999w", "1000 years"),
    ],
)  # fmt: skip
def test_ambiguous_duration_is_rejected_with_the_cause(text, cause):
    with pytest.raises(ValueError, match=cause):
        units.parse_duration(text)


def test_bare_number_uses_the_default_unit():
    assert units.parse_duration("1.5", bare_unit=86_400) == 129_600
    assert units.parse_duration("1e-3", bare_unit=1) == 0.001
    assert units.parse_duration("2s", bare_unit=86_400) == 2


@seed(1)
@given(st.floats(0, 1e9))
def test_durations_round_trip(seconds):
    printed = units.format_duration(seconds)
    assert units.parse_duration(printed) == pytest.approx(seconds, rel=0.25, abs=0.5)
    assert units.parse_duration(units.format_duration(units.parse_duration(printed))) == (
        units.parse_duration(printed)
    )
    for text in (str(timedelta(seconds=seconds)), f"{seconds:.3f} s", f"{seconds * 1e3:,.0f} ms"):
        assert units.parse_duration(text) == pytest.approx(seconds, abs=0.001)


@seed(1)
@given(st.lists(st.integers(0, 999), min_size=5, max_size=5), st.sampled_from(["", " ", ", "]))
def test_parses_compound_durations(counts, separator):
    names = ("weeks", "days", "hours", "minutes", "seconds")
    terms = dict(zip(names, counts, strict=True))
    text = separator.join(f"{count}{name[0]}" for name, count in terms.items())
    assert units.parse_duration(text) == timedelta(**terms).total_seconds()


@seed(1)
@given(st.text("0123456789.,:+- eEhmsdwPTM\u0663"))
def test_duration_parser_returns_valid_value_or_raises(text):
    try:
        outcome = 0 <= units.parse_duration(text, bare_unit=1) <= units.MAX_DURATION_SECONDS
    except ValueError as error:
        outcome = "as a duration: " in str(error)
    assert outcome
