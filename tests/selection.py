"""A pytest plugin that leaves out what a run does not ask for: docs/decisions/tests.md#suites."""

import os

import pytest

from tests import tiers, turns

THOROUGH = os.environ.get("THOROUGH", "") not in ("", "0")


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--quick", action="store_true", help="leave out the tests marked slow")


def is_by_name(config: pytest.Config) -> bool:
    """Return whether tests are asked for by name. Those run even if slow, and on every server."""
    return bool(config.getoption("keyword")) or any("::" in word for word in config.args)


def is_quick(config: pytest.Config) -> bool:
    return config.getoption("quick") and not is_by_name(config)


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    unwanted = set() if THOROUGH else {"thorough"}
    if is_quick(config):
        unwanted = {"slow", "thorough"}
    waiting = set() if THOROUGH or is_by_name(config) else _waiting_for_their_turn(items)
    selected, deselected = [], []
    for item in items:
        is_left_out = item.nodeid in waiting or any(map(item.get_closest_marker, unwanted))
        (deselected if is_left_out else selected).append(item)
    config.hook.pytest_deselected(items=deselected)
    items[:] = selected


def _waiting_for_their_turn(items: list[pytest.Item]) -> set[str]:
    can_run = {}
    for item in items:
        if item.get_closest_marker("in_turns") and not item.get_closest_marker("thorough"):
            needed = [name for mark in item.iter_markers("tier") for name in mark.args]
            can_run[item.nodeid] = not any(map(tiers.missing, needed))
    return turns.waiting(can_run)
