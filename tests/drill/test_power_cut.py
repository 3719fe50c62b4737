"""Tests for how much of a file survives a power cut."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from sturdis.drill.faults.power_cut import ZERO_FILL_PROBABILITY, compute_surviving_data

pytestmark = pytest.mark.pure

sizes = st.integers(0, 10_000)
rolls = st.tuples(*[st.floats(0, 1, exclude_max=True)] * 3)


@given(sizes, sizes, rolls)
def test_power_cut_keeps_synced_bytes_and_adds_none(synced, size, rolled):
    left = compute_surviving_data(synced, size, rolled)
    assert min(synced, size) <= left.kept <= left.kept + left.zeros <= size


@given(sizes, rolls)
def test_fully_synced_file_loses_nothing(size, rolled):
    assert compute_surviving_data(size, size, rolled).kept == size


@given(sizes, st.integers(1, 5000), rolls)
def test_only_some_power_cuts_leave_trailing_zeros(synced, more, rolled):
    left = compute_surviving_data(synced, synced + more, rolled)
    assert not left.zeros or rolled[1] < ZERO_FILL_PROBABILITY
