"""Tests that distributing test cases across servers omits no case."""

from collections import Counter

from hypothesis import given
from hypothesis import strategies as st

from tests import matrix, turns

CASES = st.text("abc-", max_size=6)
ROWS = st.sampled_from(matrix.ROWS)


def make_test_id(case, row):
    return f"test_it[{case}-{row}]"


@given(st.dictionaries(CASES, st.sets(ROWS, min_size=1)), st.sets(ROWS))
def test_each_case_runs_once_and_on_an_installed_server_if_it_has_one(servers, installed):
    can_run = {
        make_test_id(case, row): row in installed for case in servers for row in servers[case]
    }
    waiting = turns.find_redundant_tests(can_run)
    for case, rows in servers.items():
        (chosen,) = (row for row in rows if make_test_id(case, row) not in waiting)
        assert chosen in installed or not rows & installed


def test_servers_get_about_equal_shares():
    rows = {make_test_id(case, row): row for case in range(400) for row in matrix.ROWS}
    waiting = turns.find_redundant_tests(dict.fromkeys(rows, True))
    shares = Counter(row for name, row in rows.items() if name not in waiting)
    assert all(shares[row] > 70 for row in matrix.ROWS)
