"""A few live trials. `make bench ARGS=live` runs all combinations.

No seed fixes which keys Redis evicts, so evictions are tested in queues/test_partial.py instead.
"""

import pytest

from tests.data.restore.live import trial
from tests.data.restore.live.trial import Scenario

pytestmark = [pytest.mark.slow, pytest.mark.tier("node")]

SCENARIOS = (
    Scenario("stream", "obliterate"),
    Scenario("exports", "drain"),
    Scenario("exports", "restart", auto=True),
    Scenario("stream", "unseen-flush"),
    Scenario("exports", "stack", auto=True),
    pytest.param(
        Scenario("stream", "snapshot", auto=True, library="bull"),
        marks=pytest.mark.tier("older-bullmq"),
    ),
)


@pytest.mark.parametrize("scenario", SCENARIOS, ids=str)
@pytest.mark.every_other
def test_every_job_is_accounted_for_while_the_application_runs(scenario, tmp_path):
    facts, verdict = trial.run(scenario, 1, tmp_path)

    assert not verdict.faults, f"see transcript.log and ledger.jsonl in {tmp_path}"
    assert facts.restored_jobs
