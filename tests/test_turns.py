"""Servers take turns, and no case is lost by that."""

from hypothesis import given
from hypothesis import strategies as st

from tests import matrix, turns

CASES = st.text("abc-", max_size=6)


def named(case, row):
    return f"test_it[{case}-{row}]"


@given(st.dictionaries(CASES, st.sets(st.sampled_from(matrix.ROWS), min_size=1)))
def test_each_case_runs_every_turn_and_each_test_at_least_once(servers):
    names = [named(case, row) for case, rows in servers.items() for row in rows]
    first, second = ({*turns.waiting(turn, names)} for turn in turns.TURNS)
    assert not first & second
    for case, rows in servers.items():
        its = {named(case, row) for row in rows}
        assert its - first
        assert its - second


@given(CASES, st.sampled_from(turns.TURNS))
def test_each_turn_has_a_redis_and_a_valkey(case, turn):
    products = {named(case, row): row.product for row in matrix.ROWS}
    assert sorted(products[name] for name in turns.waiting(turn, products)) == ["redis", "valkey"]
