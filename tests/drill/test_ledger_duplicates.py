"""A job that was started more often than it needed to be, and why."""

from collections import Counter

import pytest

from sturdis.drill import ledger
from sturdis.drill.ledger import DuplicateCause
from tests.support.drills import acknowledged, done, make_drill, started

pytestmark = pytest.mark.pure

ONCE = started("a", 20)


@pytest.mark.parametrize(
    ("again", "causes"),
    [
        ((), {}),
        ((started("a", 40, starts=2),), {DuplicateCause.REDELIVERY: 1}),
        ((started("a", 40, starts=2, attempts=1),), {}),
        ((started("a", 40, starts=3, attempts=1),), {}),
        ((started("a", 40, starts=1),), {DuplicateCause.REPLAY: 1}),
        ((started("a", 40, job_id="2"),), {DuplicateCause.DOUBLE_ADD: 1}),
        (
            (started("a", 40, starts=2, attempts=1), started("a", 50, starts=3, attempts=1)),
            {DuplicateCause.REDELIVERY: 1},
        ),
        # a worker logged its start late, and another had the job meanwhile
        ((started("a", 40, starts=3), started("a", 50, starts=2)), {DuplicateCause.REDELIVERY: 2}),
        # rolled back to before the first start, and then retried on purpose as at first
        (
            (
                started("a", 40, starts=2, attempts=1),
                started("a", 50, starts=1, attempts=0),
                started("a", 60, starts=2, attempts=1),
            ),
            {DuplicateCause.REPLAY: 2},
        ),
        (
            (started("a", 40, job_id="2"), started("a", 50, job_id="2", starts=2)),
            {DuplicateCause.DOUBLE_ADD: 1, DuplicateCause.REDELIVERY: 1},
        ),
    ],
)
def test_attributes_cause_to_duplicate_job_start(again, causes):
    left = make_drill(*acknowledged("a"), ONCE, *again)
    assert ledger.build_ledger(left.events, left.survey).duplicates == Counter(causes)


def test_duplicated_job_is_counted_once():
    left = make_drill(
        *acknowledged("a"),
        ONCE,
        done("a", 30),
        started("a", 40, starts=2),
        started("a", 60, starts=3),
        done("a", 70, starts=3),
        *acknowledged("b"),
        started("b", 20),
        started("b", 40, starts=2),
        done("b", 50, starts=2),
    )
    assert ledger.build_ledger(left.events, left.survey).done_twice == 1
