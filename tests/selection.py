"""A pytest plugin that leaves out what a run does not ask for: docs/decisions/tests.md#suites."""

import os
import zlib
from collections import defaultdict

import pytest

from tests import tiers, turns

THOROUGH = os.environ.get("THOROUGH", "") not in ("", "0")

LEFT_OUT = pytest.StashKey[dict[str, int]]()
"""How many tests were left out for each of the marks `slow` and `thorough`."""


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--quick", action="store_true", help="leave out the tests marked slow")


def is_by_name(config: pytest.Config) -> bool:
    """Return whether tests are asked for by name. Those run even if slow, and on every server."""
    keyword = config.getoption("keyword")
    if keyword and not keyword.startswith("not "):
        return True
    return any("::" in argument for argument in config.args)


@pytest.hookimpl(wrapper=True)
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]):
    """Decide the turns among all tests, and count what is left out of those that -k has kept."""
    if not (THOROUGH or is_by_name(config)):
        waiting = _waiting_for_their_turn(items)
        _deselect(config, items, lambda item: item.nodeid in waiting)
    yield
    is_quick = config.getoption("quick") and not is_by_name(config)
    counts = {}
    if is_quick or not THOROUGH:
        counts["thorough"] = _deselect(config, items, _marked("thorough"))
        extra_ids = set() if is_by_name(config) else _find_extra_ids(items)
        counts["thorough"] += _deselect(config, items, lambda item: item.nodeid in extra_ids)
    if is_quick:
        counts["slow"] = _deselect(config, items, _marked("slow"))
    config.stash[LEFT_OUT] = counts
    if hasattr(config, "workeroutput"):
        config.workeroutput["left out"] = counts


@pytest.hookimpl(optionalhook=True)
def pytest_testnodedown(node) -> None:
    """Take the counts from a test process: the controlling one collects nothing."""
    if counts := getattr(node, "workeroutput", {}).get("left out"):
        node.config.stash[LEFT_OUT] = counts


def _marked(name: str):
    return lambda item: item.get_closest_marker(name) is not None


def _deselect(config: pytest.Config, items: list[pytest.Item], is_unwanted) -> int:
    selected = []
    deselected = []
    for item in items:
        (deselected if is_unwanted(item) else selected).append(item)
    config.hook.pytest_deselected(items=deselected)
    items[:] = selected
    return len(deselected)


def _find_extra_ids(items: list[pytest.Item]) -> set[str]:
    """Return the cases of `each_value` and `every_other` tests that need THOROUGH=1."""
    extra_ids = set()
    for cases in _group_cases(items, "each_value"):
        extra_ids |= find_extra_cases(
            {
                case.nodeid: {(name, repr(value)) for name, value in case.callspec.params.items()}
                for case in cases
            }
        )
    for cases in _group_cases(items, "every_other"):
        # The quick suite keeps its cases. The start varies, so that no backup mode is favored.
        slow_cases = [*filter(_marked("slow"), cases)] or cases
        start = zlib.crc32(cases[0].originalname.encode()) % 2 if len(slow_cases) % 2 == 0 else 1
        extra_ids |= {case.nodeid for case in slow_cases[start::2]}
    return extra_ids


def _group_cases(items: list[pytest.Item], mark: str) -> list[list[pytest.Item]]:
    cases_by_test = defaultdict(list)
    for item in filter(_marked(mark), items):
        cases_by_test[item.path, item.originalname].append(item)
    return [*cases_by_test.values()]


def find_extra_cases(values_by_case: dict[str, set]) -> set[str]:
    """Return the cases that are left once a few others cover every value."""
    remaining = dict(values_by_case)
    uncovered = set().union(*remaining.values())
    while uncovered:
        case = max(remaining, key=lambda case: len(remaining[case] & uncovered))
        uncovered -= remaining.pop(case)
    return set(remaining)


def _waiting_for_their_turn(items: list[pytest.Item]) -> set[str]:
    can_run = {}
    for item in items:
        if item.get_closest_marker("in_turns") and not item.get_closest_marker("thorough"):
            needed = [name for mark in item.iter_markers("tier") for name in mark.args]
            can_run[item.nodeid] = not any(map(tiers.missing, needed))
    return turns.find_redundant_tests(can_run)
