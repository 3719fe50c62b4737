"""Tests for checking a stored run against its logs and job snapshot."""

import msgspec
import pytest

from sturdis.drill import report
from sturdis.drill.events import PhaseEvent, PhaseName
from sturdis.drill.ledger import build_ledger
from sturdis.drill.report import DrillOptions, StoredReason, StoredRun
from sturdis.model.report import Verdict
from tests.support import drills

pytestmark = pytest.mark.pure

STEADY = PhaseEvent(0, PhaseName.STEADY, 0, 90)

LEFT = drills.make_drill(
    STEADY,
    *drills.acknowledged("done", 50),
    drills.started("done", 60),
    drills.done("done", 70),
    *drills.acknowledged("lost", 80, job_id="2"),
)
ACCOUNT = build_ledger(LEFT.events, LEFT.survey)


def run(verdict: Verdict = Verdict.PASS, **figures: float | None) -> StoredRun:
    return StoredRun(
        drill="kill-9",
        hypothesis="h",
        fault="kill",
        undo="u",
        seed=7,
        rounds=3,
        choices=DrillOptions(),
        server="redis 7.0.15",
        began=0,
        ended=1,
        reasons=(StoredReason(verdict, "why"),),
        figures=figures,
    )


OWN = run(acknowledged=2.0, processed=1.0, lost=1.0, kills=3.0)


def test_intact_run_matches_its_logs():
    assert report.describe_inconsistencies(OWN, LEFT.events, ACCOUNT) == ""


@pytest.mark.parametrize("name", report.VERIFIED_METRICS)
def test_reports_metric_that_differs_from_logs(name):
    other = msgspec.structs.replace(OWN, figures={**OWN.figures, name: 463.0})
    assert f"{name} is 463.0" in report.describe_inconsistencies(other, LEFT.events, ACCOUNT)


@pytest.mark.parametrize("verdict", [Verdict.PASS, Verdict.FAIL])
def test_verdict_without_logs_is_invalid(verdict):
    assert "not contain any phase" in report.describe_inconsistencies(
        run(verdict, kills=3.0), (), None
    )


def test_reports_missing_survey():
    assert "snapshot of its jobs is missing" in report.describe_inconsistencies(
        OWN, LEFT.events, None
    )


def test_run_that_was_never_begun_has_no_logs():
    assert report.describe_inconsistencies(run(Verdict.UNKNOWN), (), None) == ""
    assert report.describe_inconsistencies(run(kills=3.0), (STEADY,), None) == ""
