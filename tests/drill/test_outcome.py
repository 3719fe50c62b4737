"""Tests for combining the ledger, the expectations and the run result into a verdict."""

import msgspec
import pytest

from sturdis.drill import scenario as drill_scenario
from sturdis.drill import verdict as drill_verdict
from sturdis.drill.events import DataDestroyed, Event, PhaseEvent, PhaseName, ScannedJob
from sturdis.drill.scenario import AllowedLoss, MetricExpectation, PassCriteria
from sturdis.drill.verdict import RunResult
from sturdis.model.report import Verdict
from tests.support import drills
from tests.support.drill_runs import format_outcome

pytestmark = pytest.mark.pure

SCENARIO = drill_scenario.parse_scenario(
    "{name: x, hypothesis: h, fault: {kind: kill}, undo: u, needs: []}", source="x"
)


def conclude_drill(
    *parts: Event | ScannedJob,
    expected: PassCriteria | None = None,
    figures: dict[str, float | None] | None = None,
    found: tuple[tuple[Verdict, str], ...] = (),
):
    drill = drills.make_drill(*drills.acknowledged("fine", 5), drills.done("fine"), *parts)
    scenario = msgspec.structs.replace(SCENARIO, expect=expected or PassCriteria())
    survey = None if found else drill.survey
    return drill_verdict.evaluate_run(
        scenario, drill.events, RunResult(survey, figures or {}, found)
    )


def make_excused_loss():
    return (*drills.acknowledged("lost", 9_500), *drills.killed(1, 10_000, pending=True))


def make_destroyed_job(*, everything: bool = False):
    event = DataDestroyed(9_800, 1, 100, uuids=("lost",), everything=everything)
    return (*drills.acknowledged("lost", 9_500), *drills.killed(1, 9_700), event)


def test_passes_when_all_jobs_are_processed():
    assert conclude_drill().verdict is Verdict.PASS


@pytest.mark.parametrize(
    ("allowed", "parts", "expected"),
    [
        (AllowedLoss.NONE, make_excused_loss(), Verdict.FAIL),
        (AllowedLoss.WINDOW, make_excused_loss(), Verdict.PASS),
        (AllowedLoss.WINDOW, make_destroyed_job(), Verdict.FAIL),
        (AllowedLoss.DAMAGE, make_excused_loss(), Verdict.PASS),
        (AllowedLoss.DAMAGE, make_destroyed_job(), Verdict.PASS),
        (AllowedLoss.DAMAGE, make_destroyed_job(everything=True), Verdict.FAIL),
        (AllowedLoss.ALL, make_destroyed_job(everything=True), Verdict.PASS),
        # evidence decides first: whatever the file allows, what nothing excuses fails
        (AllowedLoss.ALL, (*drills.acknowledged("lost", 50), *drills.killed(1, 100)), Verdict.FAIL),
    ],
)
def test_loss_must_be_explained_and_allowed(allowed, parts, expected):
    assert conclude_drill(*parts, expected=PassCriteria(allowed)).verdict is expected


def test_id_reuse_losses_must_be_allowed_or_expected():
    parts = (
        *drills.acknowledged("old", 9_500, "7"),
        *drills.killed(1, 10_000, pending=True),
        *drills.acknowledged("new", 10_200, "7"),
        drills.done("old", 10_300, job_id="7"),
    )
    outcome = conclude_drill(*parts, expected=PassCriteria(AllowedLoss.NONE))
    assert outcome.verdict == Verdict.FAIL
    assert outcome.reasons[0] == "lost_to_reused_ids 1, but expected 0"
    assert any(line.startswith("Reused IDs    1 ") for line in format_outcome(outcome))
    assert conclude_drill(*parts, expected=PassCriteria(AllowedLoss.WINDOW)).verdict is Verdict.PASS
    no_reuse = PassCriteria(
        AllowedLoss.WINDOW, {"lost_to_reused_ids": MetricExpectation(at_most=0)}
    )
    assert conclude_drill(*parts, expected=no_reuse).verdict is Verdict.FAIL


@pytest.mark.parametrize(
    ("figures", "verdict"),
    [({"kills": 3.0}, Verdict.PASS), ({"kills": 2.0}, Verdict.FAIL), ({}, Verdict.UNKNOWN)],
)
def test_expected_metrics_affect_verdict(figures, verdict):
    expected = PassCriteria(figures={"kills": MetricExpectation(equals=3)})
    assert conclude_drill(expected=expected, figures=figures).verdict is verdict


def test_ineffective_fault_is_inconclusive():
    expected = PassCriteria(figures={"unmet": MetricExpectation(equals=0)})
    assert conclude_drill(expected=expected, figures={"unmet": 1.0}).verdict is Verdict.UNKNOWN


def test_drill_can_assert_ledger_counts():
    expected = PassCriteria(figures={"processed": MetricExpectation(equals=1)})
    assert conclude_drill(expected=expected).verdict is Verdict.PASS


def test_verdict_of_aborted_run_comes_from_its_error():
    expected = PassCriteria(figures={"kills": MetricExpectation(equals=3)})
    reasons = ((Verdict.FAIL, "after fault 1: it did not serve"),)
    outcome = conclude_drill(expected=expected, figures={"kills": 1.0}, found=reasons)
    assert outcome.found == reasons
    assert outcome.figures == {"kills": 1.0}


def test_sorts_failure_reasons_by_severity():
    expected = PassCriteria(
        figures={"b": MetricExpectation(equals=1), "a": MetricExpectation(equals=1)}
    )
    outcome = conclude_drill(expected=expected, figures={"a": 2.0})
    verdicts = [verdict for verdict, _reason in outcome.found]
    assert verdicts == [Verdict.FAIL, Verdict.UNKNOWN, Verdict.PASS]
    assert outcome.verdict is Verdict.FAIL


def test_longest_fsync_widens_the_window():
    outcome = conclude_drill(figures={"longest_fsync": 3.0})
    assert outcome.timing.loss_window_ms == 4000


def test_drill_without_observations_is_unknown():
    outcome = drill_verdict.evaluate_run(SCENARIO, (), RunResult(None))
    assert outcome.verdict is Verdict.UNKNOWN


def test_phases_are_not_job_events():
    outcome = conclude_drill(PhaseEvent(1, PhaseName.STEADY, 0, 4))
    assert outcome.verdict is Verdict.PASS


def test_skipped_drill_is_unknown_with_all_reasons():
    outcome = drill_verdict.build_skipped_outcome(["preload: no cc", "node: none"])
    assert outcome.verdict == Verdict.UNKNOWN
    assert outcome.reasons == ("preload: no cc", "node: none")
