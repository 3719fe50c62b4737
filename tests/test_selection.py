"""Tests for test selection and for the summary of deselected tests."""

import itertools
import os
import subprocess
import sys

import pytest

from tests.selection import find_extra_cases
from tests.tiers import ROOT

pytestmark = [pytest.mark.pure, pytest.mark.slow]

SUITE = """
import pytest

def test_quick(): pass

@pytest.mark.slow
def test_long(): pass

@pytest.mark.thorough
def test_every_form(): pass
"""

SLOW = "1 slow test"
EXHAUSTIVE = "1 exhaustive test"


@pytest.mark.parametrize(
    ("options", "thorough", "passed", "named"),
    [
        (["--quick", "-p", "xdist", "-n", "1"], "", 1, [SLOW, EXHAUSTIVE]),
        (["--quick", "-k", "long"], "", 1, []),
        (["--quick", "-k", "not form"], "", 1, [SLOW]),
        ([], "0", 2, [EXHAUSTIVE]),
        ([], "1", 3, []),
    ],
)
def test_summary_names_what_was_left_out(tmp_path, options, thorough, passed, named):
    (tmp_path / "test_it.py").write_text(SUITE)
    plugins = ("--disable-plugin-autoload", "-p", "tests.selection", "-p", "tests.summary")
    printed = subprocess.run(
        [sys.executable, "-m", "pytest", "-q", *plugins, *options],
        cwd=tmp_path,
        env=os.environ | {"PYTHONPATH": str(ROOT), "THOROUGH": thorough},
        capture_output=True,
        text=True,
        check=True,
    ).stdout
    assert f"\n{passed} passed" in printed
    assert [kind for kind in (SLOW, EXHAUSTIVE) if f"not run: {kind};" in printed] == named


@pytest.mark.parametrize("sizes", [(3,), (2, 2), (3, 4, 2)])
def test_each_value_keeps_a_case_for_every_value(sizes):
    cases = {str(case): {*enumerate(case)} for case in itertools.product(*map(range, sizes))}
    selected = cases.keys() - find_extra_cases(cases)

    assert set().union(*map(cases.get, selected)) == set().union(*cases.values())
    assert len(selected) == max(sizes)
