"""Tests for combining the ledger, the expectations and the run result into a verdict."""

import msgspec
import pytest

from sturdis.drill import report
from sturdis.drill import scenario as drill_scenario
from sturdis.drill import verdict as drill_verdict
from sturdis.drill.events import Destroyed, Event, Phase, PhaseName, SurveyedJob
from sturdis.drill.scenario import AllowedLoss, Expectation, Expected
from sturdis.drill.verdict import RunResult
from sturdis.model.report import Verdict
from tests.support import drills

pytestmark = pytest.mark.pure

SCENARIO = drill_scenario.read(
    "{name: x, hypothesis: h, fault: {kind: kill}, undo: u, needs: []}", source="x"
)


def concluded(
    *parts: Event | SurveyedJob,
    expected: Expected | None = None,
    figures: dict[str, float | None] | None = None,
    found: tuple[tuple[Verdict, str], ...] = (),
):
    drill = drills.drill(*drills.acknowledged("fine", 5), drills.done("fine"), *parts)
    scenario = msgspec.structs.replace(SCENARIO, expect=expected or Expected())
    survey = None if found else drill.survey
    return drill_verdict.conclude(scenario, drill.events, RunResult(survey, figures or {}, found))


def excused():
    return (*drills.acknowledged("lost", 9_500), *drills.killed(1, 10_000, pending=True))


def destroyed(*, everything: bool = False):
    event = Destroyed(9_800, 1, 100, uuids=("lost",), everything=everything)
    return (*drills.acknowledged("lost", 9_500), *drills.killed(1, 9_700), event)


def test_passes_when_all_jobs_are_processed():
    assert concluded().verdict is Verdict.PASS


@pytest.mark.parametrize(
    ("allowed", "parts", "expected"),
    [
        (AllowedLoss.NONE, excused(), Verdict.FAIL),
        (AllowedLoss.WINDOW, excused(), Verdict.PASS),
        (AllowedLoss.WINDOW, destroyed(), Verdict.FAIL),
        (AllowedLoss.DAMAGE, excused(), Verdict.PASS),
        (AllowedLoss.DAMAGE, destroyed(), Verdict.PASS),
        (AllowedLoss.DAMAGE, destroyed(everything=True), Verdict.FAIL),
        (AllowedLoss.ALL, destroyed(everything=True), Verdict.PASS),
        # evidence decides first: whatever the file allows, what nothing excuses fails
        (AllowedLoss.ALL, (*drills.acknowledged("lost", 50), *drills.killed(1, 100)), Verdict.FAIL),
    ],
)
def test_loss_must_be_explained_and_allowed(allowed, parts, expected):
    assert concluded(*parts, expected=Expected(allowed)).verdict is expected


def test_id_reuse_losses_must_be_allowed_or_expected():
    parts = (
        *drills.acknowledged("old", 9_500, "7"), *drills.killed(1, 10_000, pending=True),
        *drills.acknowledged("new", 10_200, "7"), drills.done("old", 10_300, job_id="7"),
    )  # fmt: skip
    outcome = concluded(*parts, expected=Expected(AllowedLoss.NONE))
    assert (outcome.verdict, outcome.reasons[0]) == (
        Verdict.FAIL,
        "lost_to_reused_ids 1, but expected 0",
    )
    assert any(line.startswith("Reused IDs    1 ") for line in report.outcome_lines(outcome))
    assert concluded(*parts, expected=Expected(AllowedLoss.WINDOW)).verdict is Verdict.PASS
    no_reuse = Expected(AllowedLoss.WINDOW, {"lost_to_reused_ids": Expectation(at_most=0)})
    assert concluded(*parts, expected=no_reuse).verdict is Verdict.FAIL


@pytest.mark.parametrize(
    ("figures", "verdict"),
    [({"kills": 3.0}, Verdict.PASS), ({"kills": 2.0}, Verdict.FAIL), ({}, Verdict.UNKNOWN)],
)
def test_expected_figures_affect_the_verdict(figures, verdict):
    expected = Expected(figures={"kills": Expectation(equals=3)})
    assert concluded(expected=expected, figures=figures).verdict is verdict


def test_a_fault_that_hit_nothing_proves_nothing():
    expected = Expected(figures={"unmet": Expectation(equals=0)})
    assert concluded(expected=expected, figures={"unmet": 1.0}).verdict is Verdict.UNKNOWN


def test_the_ledgers_own_figures_can_be_expected():
    expected = Expected(figures={"processed": Expectation(equals=1)})
    assert concluded(expected=expected).verdict is Verdict.PASS


def test_aborted_run_is_judged_by_its_error_and_not_its_figures():
    expected = Expected(figures={"kills": Expectation(equals=3)})
    reasons = ((Verdict.FAIL, "after fault 1: it did not serve"),)
    outcome = concluded(expected=expected, figures={"kills": 1.0}, found=reasons)
    assert outcome.found == reasons
    assert outcome.figures == {"kills": 1.0}


def test_the_worst_reason_comes_first():
    expected = Expected(figures={"b": Expectation(equals=1), "a": Expectation(equals=1)})
    outcome = concluded(expected=expected, figures={"a": 2.0})
    verdicts = [verdict for verdict, _reason in outcome.found]
    assert verdicts == [Verdict.FAIL, Verdict.UNKNOWN, Verdict.PASS]
    assert outcome.verdict is Verdict.FAIL


def test_longest_fsync_widens_the_window():
    outcome = concluded(figures={"longest_fsync": 3.0})
    assert outcome.timing.loss_window_ms == 4000


def test_drill_without_observations_is_unknown():
    outcome = drill_verdict.conclude(SCENARIO, (), RunResult(None))
    assert outcome.verdict is Verdict.UNKNOWN


def test_phases_are_not_job_events():
    outcome = concluded(Phase(1, PhaseName.STEADY, 0, 4))
    assert outcome.verdict is Verdict.PASS


def test_skipped_drill_is_unknown_with_all_reasons():
    outcome = drill_verdict.not_run(["preload: no cc", "node: none"])
    assert (outcome.verdict, outcome.reasons) == (Verdict.UNKNOWN, ("preload: no cc", "node: none"))
