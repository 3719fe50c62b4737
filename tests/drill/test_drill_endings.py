"""A drill that is interrupted by an error still reports the failures it found."""

import contextlib
from collections.abc import Iterator, Sequence
from pathlib import Path

import pytest

from sturdis.drill import run as drill_run
from sturdis.drill import scenario as drill_scenario
from sturdis.drill.fault_options import KillOptions
from sturdis.drill.local.target import LocalTarget
from sturdis.drill.report import DrillOptions
from sturdis.drill.run import DrillProgressEvent, PhaseStarted
from sturdis.drill.scenario import Scenario
from sturdis.drill.stage import DrillEnvironment, DrillRun
from sturdis.errors import DrillError
from sturdis.model.report import Verdict
from tests.drill.rigs import faulty

pytestmark = pytest.mark.tier("embedded")

KILLS = """\
name: kills
hypothesis: the server can be killed
fault: {kind: kill}
undo: it is started again
needs: [kill, restart]
load: null
expect: {figures: {kills: {equals: %d}}}
rounds: 1
"""


class LeftBadly:
    """A server of a drill's own whose stage cannot be taken down."""

    def __init__(self) -> None:
        self._local = LocalTarget("embedded")
        self.server = self._local.server

    def lacking(self, scenario: Scenario) -> Sequence[str]:
        return self._local.lacking(scenario)

    @contextlib.contextmanager
    def stage(self, run: DrillRun) -> Iterator[DrillEnvironment]:
        with self._local.stage(run) as stage:
            yield stage
        raise DrillError("drill.load_failed", "a load did not end", why="it hung", do="look")


@pytest.mark.slow
@pytest.mark.parametrize(("kills", "verdict"), [(1, Verdict.UNKNOWN), (99, Verdict.FAIL)])
def test_teardown_error_hides_no_failure(kills, verdict, tmp_path):
    scenario = drill_scenario.parse_scenario(KILLS % kills, source="kills.yaml")
    run = DrillRun(scenario=scenario, seed=1, rounds=1, folder=tmp_path, name="kills")
    outcome, _survey = drill_run.run_on_target(LeftBadly(), run)
    assert outcome.verdict is verdict
    assert "a load did not end: it hung" in outcome.reasons
    assert outcome.figures["kills"] == 1


def test_repair_timeout_is_not_a_finding(tmp_path):
    with faulty(tmp_path, KillOptions(), "embedded") as fault:
        fault.rig.kill_process_group()
        with pytest.raises(DrillError) as slow:
            fault.repair(1, seconds=0.01)
        assert slow.value.code == "drill.lacking"
        assert (fault.rig.data / "appendonlydir").exists()  # it is what it was
        fault.rig.start()


def break_down(notice: DrillProgressEvent) -> None:
    """Fail as a program with a defect does, once a phase begins."""
    if isinstance(notice, PhaseStarted):
        raise ZeroDivisionError


def test_bug_is_not_recorded_as_an_interruption(tmp_path):
    path = tmp_path / "kills.yaml"
    path.write_text(KILLS % 1)
    with pytest.raises(ZeroDivisionError):
        drill_run.run_drills(
            [str(path)], DrillOptions(server="embedded"), seed=1, notify=break_down
        )
    report = drill_run.report_drill()
    assert [reason.what for reason in report.run.reasons] == [
        "the drill stopped because of a bug in Sturdis"
    ]
    assert not (Path(report.folder) / "run.json.new").exists()
