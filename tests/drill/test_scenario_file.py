"""Tests for parsing drill files and reporting errors with line numbers."""

from typing import get_args

import msgspec
import pytest

from sturdis.drill import fault_options, scenario
from sturdis.drill.fault_options import KillOptions, KillTiming
from sturdis.drill.scenario import AllowedLoss, Capability, LoadSpec, SteadyState
from sturdis.errors import DrillError

pytestmark = pytest.mark.pure

KILL = """\
name: mine
hypothesis: nothing is lost
fault: {kind: kill, moment: rewrite}
undo: it is started again
needs: [kill, small disk]
"""


def get_parse_errors(text: str) -> str:
    with pytest.raises(DrillError) as exc_info:
        scenario.parse_scenario(text, source="mine.yaml")
    assert exc_info.value.code == "drill.invalid"
    assert "mine.yaml" in exc_info.value.what
    return exc_info.value.why


def test_file_overrides_defaults():
    drill = scenario.parse_scenario(KILL, source="mine.yaml")
    assert drill.name == "mine"
    assert drill.rounds == 3
    assert drill.fault == KillOptions(KillTiming.REWRITE)
    assert drill.needs == (Capability.KILL, Capability.SMALL_DISK)
    assert drill.load == LoadSpec()
    assert drill.expect.lost is AllowedLoss.NONE


def test_drill_without_load_requires_expected_counts():
    text = f"{KILL}load: null\n"
    assert "must list the expected figures" in get_parse_errors(text)
    drill = scenario.parse_scenario(
        f"{text}expect: {{figures: {{kills: {{equals: 3}}}}}}", source="f"
    )
    assert drill.load is None


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("", "line 1: object missing required field `name`"),
        ("- a\n", "line 1: expected `object`, got `array`"),
        ("name: [\n", "line 2: invalid YAML"),
        (f"{KILL}nmae: x\n", 'line 6: unknown key "nmae"; did you mean "name"?'),
        (f"{KILL}load: {{rat: 3}}\n", 'line 6: load: unknown key "rat"; did you mean "rate"?'),
        (f"{KILL}name: again\n", 'line 6: duplicate key "name", first defined on line 1'),
        (f"{KILL}rounds: many\n", "line 6: rounds: expected `int`, got `str`"),
        (f"{KILL}rounds: 0\n", "line 6: rounds: must be from 1 to 10,000"),
        (f"{KILL}under_load: [2, 1]\n", "line 6: under_load: must be the shortest time"),
        (f"{KILL}under_load: [1]\n", "line 6: under_load: expected `array` of length 2, got 1"),
        (f"{KILL}observe: -1\n", "line 6: observe: must be 0 or more seconds"),
        (
            f"{KILL}expect:\n  lost: some\n",
            "line 7: expect.lost: invalid enum value 'some'; valid values",
        ),
        (
            f"{KILL}expect:\n  figures: {{kills: {{eqals: 3}}}}\n",
            'line 7: expect.figures: unknown key "eqals"',
        ),
        (
            f"{KILL}expect:\n  figures:\n    kills: {{}}\n",
            "line 8: expect.figures: must set `equals`, `at_least` or `at_most`",
        ),
        (
            f"{KILL}expect:\n  figures:\n    kills: {{equals: .nan}}\n",
            "line 8: expect.figures: the limits must be numbers",
        ),
        (
            f"{KILL}expect:\n  figures:\n    kills: {{at_least: 3, at_most: 2}}\n",
            "line 8: expect.figures: no value can be at least 3",
        ),
        (KILL.replace("kind: kill", "kind: kil"), "line 3: fault.kind: invalid value 'kil'; did"),
        (KILL.replace("moment", "moent"), 'line 3: fault: unknown key "moent"; did you mean "mom'),
        (KILL.replace("rewrite", "never"), "line 3: fault.moment: invalid enum value 'never'"),
        (KILL.replace("small disk", "smal disk"), 'did you mean "small disk"?'),
        (KILL.replace("mine", "../x"), "line 1: name: may only contain lowercase letters"),
        (KILL.replace("nothing is lost", "''"), "line 2: hypothesis: must describe the expected"),
    ],
)
def test_reports_errors_with_line_numbers(text, expected):
    assert expected in get_parse_errors(text)


NUMBERS = [
    *(
        (f"fault: {{kind: {kind.__struct_config__.tag}, {field.name}: ", "}")
        for kind in get_args(fault_options.Fault)
        for field in msgspec.structs.fields(kind)
        if isinstance(field.default, int | float)
    ),
    *(
        (f"{part}: {{{field.name}: ", "}")
        for part, kind in (("load", LoadSpec), ("steady", SteadyState))
        for field in msgspec.structs.fields(kind)
        if isinstance(field.default, int | float)
    ),
    ("rounds: ", ""),
    ("observe: ", ""),
    ("serves_again_within: ", ""),
    ("under_load: [0, ", "]"),
]
"""What stands before and behind each number that a file may give."""


@pytest.mark.slow
@pytest.mark.parametrize("number", [".nan", ".inf", "-1", "1.0e+18", "1000000000000000000"])
@pytest.mark.parametrize(("before", "behind"), NUMBERS, ids=[prefix for prefix, _rest in NUMBERS])
def test_validates_range_of_each_number(before, number, behind):
    other = "\n".join(line for line in KILL.splitlines() if not before.startswith(line[:6]))
    assert "line " in get_parse_errors(f"{other}\n{before}{number}{behind}\n")


@pytest.mark.parametrize(
    "nothing",
    [
        "fault: {kind: torn-multi, every: 0}",
        "fault: {kind: bit-flips, trials: 0}",
        "fault: {kind: torn-tail, most: 0}",
        "fault: {kind: disk-full, size: 0}",
        "fault: {kind: memory-kernel, limit: 0}",
        "fault: {kind: slow-link, seconds: 0}",
        "load: {workers: 0}",
        "load: {mix: []}",
        "serves_again_within: 0",
    ],
)
def test_rejects_zero_for_required_counts(nothing):
    other = "\n".join(line for line in KILL.splitlines() if line[:5] != nothing[:5])
    assert "line " in get_parse_errors(f"{other}\n{nothing}\n")


def test_reports_all_errors_at_once():
    assert get_parse_errors(f"{KILL}rounds: 0\nobserve: -1\n").count("line ") == 2
