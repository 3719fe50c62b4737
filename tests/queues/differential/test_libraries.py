"""Sturdis changes jobs as their library does. `make bench ARGS=libraries` runs more programs."""

import pytest

from tests.queues.differential.copies import BEFORE, OURS, PACKAGES, open_copies
from tests.queues.differential.scenarios import SCENARIOS, find_mismatch
from tests.support import queue_repairs

pytestmark = [pytest.mark.tier("embedded"), pytest.mark.tier("node")]

REGRESSION_SEEDS = {
    "bull-4": (
        4,  # `clean` ended a debounce period
        33,  # `clean` could not be undone in a paused queue
        288,  # `promote` misplaced a job that had kept its priority entry
    ),
    "bullmq-5.40": (22,),  # `moveToWaitingChildren` emits no event for a requeue to follow
    "bullmq-5.58.2": (9,),  # a released parent was requeued as waiting for its children
}
"""These only hold for the current generator."""


@pytest.mark.parametrize(
    "package",
    [*(pytest.param(package, marks=pytest.mark.slow) for package in PACKAGES[:-1]), PACKAGES[-1]],
)
@pytest.mark.every_other
def test_changes_match_the_library(package):
    seeds = sorted({*range(len(SCENARIOS)), *REGRESSION_SEEDS.get(package, ())})
    with open_copies(package) as copies:
        mismatches = [mismatch for seed in seeds if (mismatch := find_mismatch(copies, seed))]

    assert not mismatches, "\n".join(mismatches)


@pytest.mark.slow
def test_undoing_a_requeue_removes_the_job_from_bulls_priorities():
    with open_copies("bull-4") as copies:
        copies.start(0, omitted=BEFORE)
        copies.call("onQueue", OURS, "a", "add", "job", {}, {"priority": 2})
        copies.ours.call("DEL", "bull:a:wait", "bull:a:priority")
        queue_repairs.fix(copies.ours, copies.file)
        assert "a:priority" in copies.read()

        queue_repairs.undo(copies.ours, copies.file)

        assert "a:priority" not in copies.read()
