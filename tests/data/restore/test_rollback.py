"""A few generated programs across a crash. `make bench ARGS=rollback` runs 200."""

import pytest

from tests.support.rollback import trial
from tests.support.rollback.trial import Scenario
from tests.support.rollback.verdict import Verdict

pytestmark = [pytest.mark.slow, pytest.mark.tier("node")]

PROGRAMS = 8

SCENARIOS = (
    Scenario("stream", "bullmq", "manual"),
    Scenario("stream", "bull-4", "auto"),
    Scenario("exports", "bullmq", "auto"),
    Scenario("exports", "bull-4", "manual"),
)


@pytest.mark.parametrize("scenario", SCENARIOS, ids=str)
def test_reports_and_corrects_all_differences_after_rollback(scenario, tmp_path):
    verdict = Verdict(trial.run(scenario, range(PROGRAMS), tmp_path))

    assert not verdict.violations, verdict.format_violations()
    assert verdict.figures["outdated items"]
    assert verdict.figures["items changed after the restart"]
