"""`repair` on damaged folders of every kind keeps no job less than `--fix`, and more where it can.

`make repair-record` judges hundreds of each kind.
"""

import pytest

from tests import matrix
from tests.data.repair import damage, running, table
from tests.data.repair.judge import Case

SEED = 20
NUMBERS = range(4)
"""Cases of each kind: one on each server, each on a folder of another shape."""

ONCE = range(1)
"""Cases where the folder is written for one kind alone: on one of the servers."""

RARE = (
    ("byte", 15), ("byte", 18), ("duplicated", 5), ("duplicated", 10), ("earlier-cut", 23),
    ("nuls", 27), ("repeated", 19), ("skipped", 7), ("swapped", 11), ("swapped", 27),
)  # fmt: skip
"""Of the first 28 of each kind on Redis 7.0 those that reach branches which no case above does."""


def select_cases(row):
    """Return the cases that fall to a server of the matrix."""
    row_index = matrix.ROWS.index(row)
    rare = [Case(SEED, *named) for named in RARE] if row_index == 0 else []
    return rare + [
        case
        for kind_place, kind in enumerate(damage.KINDS)
        for case in running.cases(SEED, ONCE if kind in damage.SPECIAL_SHAPES else NUMBERS, [kind])
        if (kind_place + case.number) % len(matrix.ROWS) == row_index
    ]


@pytest.mark.slow
@pytest.mark.timeout(600)
@pytest.mark.parametrize(
    "row",
    [
        pytest.param(
            row,
            id=str(row),
            marks=[pytest.mark.tier(row.tier), pytest.mark.xdist_group(f"corpus {row}")],
        )
        for row in matrix.ROWS
    ],
)
@pytest.mark.every_other
def test_repair_keeps_at_least_as_much_as_redis_check_aof(row, report_metrics):
    cases = select_cases(row)
    sources = running.generate_sources(row.server, SEED, {case.shape for case in cases})
    outcomes = [running.run_case(case, sources) for case in cases]
    broken = [
        f"{running.format_rerun_command(outcome.case, str(row))}: {rule}"
        for outcome in outcomes
        for rule in outcome.broken
    ]
    lines = table.summarize_by_kind(str(row), outcomes)
    report_metrics([table.summary(lines)])
    assert not broken, "\n".join(broken)
    assert {line.kind for line in lines} >= {*damage.KINDS} - damage.SPECIAL_SHAPES.keys()
    assert all(line.more >= line.due for line in lines)
    assert sum(line.due for line in lines) >= len(damage.KINDS) / 4


BY_RELEASE = ("base-bit", "base-garbage", "base-nuls", "base-cut", "garbage", "copied-between")
"""Kinds of damage whose repair depends on what a release writes."""


@pytest.mark.slow
@pytest.mark.timeout(600)
@pytest.mark.parametrize("row", matrix.params(row for row in matrix.EXTRA_ROWS if row.can_run_up))
def test_repair_invariants_hold_on_other_server_versions(row):
    cases = running.cases(SEED, ONCE, BY_RELEASE)
    sources = running.generate_sources(row.server, SEED, {case.shape for case in cases})
    outcomes = [running.run_case(case, sources) for case in cases]
    assert [(str(outcome.case), outcome.refused, outcome.broken) for outcome in outcomes] == [
        (str(case), "", ()) for case in cases
    ]
