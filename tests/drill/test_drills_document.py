"""docs/drills.md names all fields, faults, abilities and figures of the ledger."""

import re
from typing import get_args

import msgspec
import pytest

from sturdis.drill import fault_options, ledger, scenario_files
from sturdis.drill.ledger import build_ledger
from sturdis.drill.scenario import (
    AllowedLoss,
    Capability,
    LoadSpec,
    PassCriteria,
    Scenario,
    SteadyState,
)
from tests.support import drills
from tests.tiers import ROOT

pytestmark = pytest.mark.pure

TEXT = (ROOT / "docs/drills.md").read_text()
DRILLS = scenario_files.load_builtin_scenarios()


def get_section(title: str) -> str:
    """Give the part of the document below a heading."""
    return re.split(r"(?m)^#+ ", TEXT.partition(f"# {title}\n")[2])[0]


def test_drill_name_matches_its_file_name():
    assert [scenario.name for scenario in DRILLS] == [
        path.stem for path in sorted(scenario_files.SCENARIOS_DIR.iterdir())
    ]


def test_each_field_is_documented():
    section = get_section("A drill of your own")
    for kind in (Scenario, PassCriteria, LoadSpec, SteadyState):
        for field in msgspec.structs.fields(kind):
            assert re.search(rf"`(expect\.)?{field.name}[`.]", section), field.name
    for loss in AllowedLoss:
        assert f"`{loss.value}`" in section


def test_each_fault_is_listed_with_its_options():
    listed = re.findall(r"`([a-z-]+)`(?: \((.*?)\))?", get_section("Faults"))
    assert {kind: re.findall(r"\w+", options) for kind, options in listed} == {
        kind.__struct_config__.tag: list(kind.__struct_fields__)
        for kind in get_args(fault_options.Fault)
    }


def test_each_ledger_metric_is_documented():
    left = drills.make_drill(*drills.acknowledged("a"), drills.done("a"))
    for name in ledger.compute_metrics(build_ledger(left.events, left.survey), left.events):
        assert f"`{name}`" in get_section("Figures")


def test_each_capability_is_documented():
    (row,) = re.findall(r"(?m)^\| `needs` \| (.*)$", TEXT)
    assert sorted(re.findall(r"`(.*?)`", row)) == sorted(ability.value for ability in Capability)


def test_documented_example_matches_the_real_file():
    (section,) = re.findall(r"(?s)```yaml\n(.*?)```", get_section("A drill of your own"))
    assert section == (ROOT / "examples/drills/loading.yaml").read_text()
