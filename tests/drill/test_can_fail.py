"""Each shipped drill can fail: by each figure that it expects, by its losses, and by its code."""

import ast
import functools
import inspect
import textwrap
from collections.abc import Iterator, Mapping

import pytest

from sturdis.drill import ledger, scenario_files, verdict
from sturdis.drill.cluster import faults as cluster_faults
from sturdis.drill.events import DataDestroyed
from sturdis.drill.fault_options import MemoryFull
from sturdis.drill.faults import FAULTS, files, memory
from sturdis.drill.ledger import build_ledger
from sturdis.drill.scenario import AllowedLoss, MetricExpectation, Scenario
from sturdis.drill.verdict import RunResult
from sturdis.model.report import Verdict
from tests.support import drills

DRILLS = scenario_files.load_builtin_scenarios()
FIGURES = [
    pytest.param(scenario, name, id=f"{scenario.name}-{name}")
    for scenario in DRILLS
    for name in scenario.expect.figures
]


def pick_passing_value(expectation: MetricExpectation) -> float:
    """Give a figure that is as expected."""
    limits = (expectation.equals, expectation.at_least, expectation.at_most)
    return next(limit for limit in limits if limit is not None)


def pick_failing_value(expectation: MetricExpectation) -> float:
    """Give a count or a time, so not less than 0, that is not as expected."""
    tried = (pick_passing_value(expectation) + 1, pick_passing_value(expectation) / 2)
    return next(value for value in tried if not expectation.is_satisfied_by(value))


def get_verdict(scenario: Scenario, result: RunResult, left: drills.Drill | None = None) -> Verdict:
    return verdict.evaluate_run(scenario, left.events if left else (), result).verdict


@pytest.mark.parametrize(("scenario", "name"), FIGURES)
def test_unexpected_metric_value_fails_drill(scenario, name):
    expected = scenario.expect.figures
    fine: dict[str, float | None] = {
        metric: pick_passing_value(what) for metric, what in expected.items()
    }
    assert get_verdict(scenario, RunResult(None, fine)) is Verdict.PASS
    broken = fine | {name: pick_failing_value(expected[name])}
    # Where the fault had no effect, nothing is known of what it would have cost.
    wrong = Verdict.UNKNOWN if name == "unmet" else Verdict.FAIL
    assert get_verdict(scenario, RunResult(None, broken)) is wrong
    assert get_verdict(scenario, RunResult(None, fine | {name: None})) is Verdict.UNKNOWN


def make_unexplained_loss() -> drills.Drill:
    """An acknowledged job that is lost without a kill."""
    lost = drills.acknowledged("lost", 50)
    return drills.make_drill(*drills.acknowledged("fine", 5), drills.done("fine"), *lost)


def make_destroyed_loss(*, everything: bool) -> drills.Drill:
    """One that went with destroyed bytes, or with all of the data."""
    gone = DataDestroyed(
        at=9_800, round=1, size=100, uuids=() if everything else ("lost",), everything=everything
    )
    lost = (*drills.acknowledged("lost", 9_500), *drills.killed(1, 9_700), gone)
    return drills.make_drill(*drills.acknowledged("fine", 5), drills.done("fine"), *lost)


WORSE: Mapping[AllowedLoss, drills.Drill] = {
    AllowedLoss.NONE: make_destroyed_loss(everything=False),
    AllowedLoss.WINDOW: make_destroyed_loss(everything=False),
    AllowedLoss.DAMAGE: make_destroyed_loss(everything=True),
    AllowedLoss.ALL: make_unexplained_loss(),
}
"""What a drill may lose to the run that lost more than that."""


@pytest.mark.parametrize(
    "scenario", [drill for drill in DRILLS if drill.load], ids=lambda drill: drill.name
)
def test_disallowed_loss_fails_the_drill(scenario):
    fine: dict[str, float | None] = {
        metric: pick_passing_value(what) for metric, what in scenario.expect.figures.items()
    }
    for left in (make_unexplained_loss(), WORSE[scenario.expect.lost]):
        assert get_verdict(scenario, RunResult(left.survey, fine), left) is Verdict.FAIL


@functools.cache
def parse_class(kind: type) -> ast.Module:
    return ast.parse(textwrap.dedent(inspect.getsource(kind)))


def find_counted_metrics(of: type) -> Iterator[str]:
    """Yield the metrics that a class counts, excluding those that it only initializes.

    This finds `x[name] += …`, where `name` can be any string in the same method, and the
    non-constant values that `figures` or `get_stats` returns.
    """
    for method in (node for node in ast.walk(parse_class(of)) if isinstance(node, ast.FunctionDef)):
        literals = [str(node.value) for node in ast.walk(method) if isinstance(node, ast.Constant)]
        for node in ast.walk(method):
            if isinstance(node, ast.AugAssign) and isinstance(node.target, ast.Subscript):
                key = node.target.slice
                yield from [str(key.value)] if isinstance(key, ast.Constant) else literals
            if isinstance(node, ast.Dict) and method.name in ("figures", "get_stats"):
                pairs = zip(node.keys, node.values, strict=True)
                yield from (
                    str(key.value)
                    for key, value in pairs
                    if isinstance(key, ast.Constant) and not isinstance(value, ast.Constant)
                )


@pytest.mark.slow
@pytest.mark.parametrize(("scenario", "name"), FIGURES)
def test_every_expected_metric_is_counted(scenario, name):
    assert name in get_fault_metrics(scenario) | get_ledger_metrics()


@pytest.mark.slow
@pytest.mark.parametrize(
    "scenario", [drill for drill in DRILLS if drill.load], ids=lambda drill: drill.name
)
def test_fault_and_ledger_metrics_have_distinct_names(scenario):
    assert not get_fault_metrics(scenario) & get_ledger_metrics(), (
        "the ledger's would be judged instead"
    )


def get_fault_metrics(scenario: Scenario) -> set[str]:
    options = type(scenario.fault)
    kind = FAULTS.get(options) or cluster_faults.FAULTS[options]
    makers = [base for base in kind.__mro__ if base is not object]
    if isinstance(scenario.fault, MemoryFull):
        makers.append(memory.MemoryLimiter)
    return {figure for maker in makers for figure in find_counted_metrics(maker)}


def get_ledger_metrics() -> set[str]:
    left = make_unexplained_loss()
    return set(ledger.compute_metrics(build_ledger(left.events, left.survey), left.events))


def test_metric_that_is_never_incremented_is_not_counted():
    assert {"untold", "unmet"} <= {*find_counted_metrics(files.BitFlipFault)}
    assert "unmet" not in {*find_counted_metrics(files.NulTailFault)} | {
        *find_counted_metrics(files.TornWriteFault)
    }
