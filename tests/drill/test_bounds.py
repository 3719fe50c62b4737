"""Confidence bounds of a proportion, checked against the exact binomial distribution."""

from fractions import Fraction
from math import comb

import pytest
from bench.durability import tables
from hypothesis import given
from hypothesis import strategies as st

pytestmark = pytest.mark.pure


def binomial_cdf(seen: int, trials: int, share: Fraction) -> Fraction:
    """Give the chance of at most `seen` hits, exactly."""
    return sum(
        (comb(trials, n) * share**n * (1 - share) ** (trials - n) for n in range(seen + 1)),
        Fraction(0),
    )


@pytest.mark.parametrize(
    ("seen", "trials", "bound"),
    [
        (0, 1000, 0.0029912),
        (0, 300, 0.0099361),
        (0, 60, 0.0487029),
        (1, 1000, 0.0047350),
        (3, 300, 0.0256414),
        (0, 1, 0.95),
        (1, 1, 1.0),
    ],
)
def test_bounds_match_known_values(seen, trials, bound):
    assert tables.upper_bound(seen, trials) == pytest.approx(bound, abs=5e-7)


def test_zero_in_1000_bounds_the_rate_below_3_in_1000():
    assert tables.upper_bound(0, 1000) < 0.003
    assert tables.format_percent(tables.upper_bound(0, 1000)) == "0.30%"


@pytest.mark.slow
@given(st.integers(1, 150), st.data())
def test_bound_has_95_percent_confidence(trials, data):
    seen = data.draw(st.integers(0, trials - 1))
    bound = Fraction(tables.upper_bound(seen, trials))
    assert float(binomial_cdf(seen, trials, bound)) == pytest.approx(0.05, rel=1e-6)


@given(st.integers(1, 2000))
def test_zero_failures_match_closed_form_and_rule_of_three(trials):
    bound = tables.upper_bound(0, trials)
    assert bound == pytest.approx(1 - 0.05 ** (1 / trials))
    assert bound < 3 / trials


@pytest.mark.slow
@given(st.integers(1, 300), st.data())
def test_confidence_bound_shrinks_with_trials_and_grows_with_failures(trials, data):
    seen = data.draw(st.integers(0, trials - 1))
    bound = tables.upper_bound(seen, trials)
    assert seen / trials < bound <= 1
    assert tables.upper_bound(seen, trials + 1) < bound
    assert tables.upper_bound(seen + 1, trials) > bound


@pytest.mark.parametrize(("seen", "trials"), [(0, 0), (2, 1), (-1, 5)])
def test_invalid_counts_have_no_bound(seen, trials):
    with pytest.raises(ValueError, match=f"{seen} of {trials}"):
        tables.upper_bound(seen, trials)


@given(st.floats(0, 1))
def test_printed_bound_is_rounded_up(share):
    assert float(tables.format_percent(share).removesuffix("%")) >= share * 100 - 1e-9
