"""A pytest plugin for the closing summary: which servers ran, and what did not run."""

import textwrap
from collections import Counter
from collections.abc import Callable, Iterable, Iterator

import pytest

from sturdis.text.units import pluralize
from tests import matrix, selection, tiers

FIGURES = "figures"
"""The property of a test's report that holds what the test has measured."""


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--figures", action="store_true", help="print what the tests have measured")


@pytest.fixture
def report_metrics(
    request: pytest.FixtureRequest, record_property: Callable[[str, object], None]
) -> Callable[[Iterable[str]], None]:
    """Return a function that keeps lines for `--figures`, below the test's name."""

    def keep(lines: Iterable[str]) -> None:
        record_property(FIGURES, "\n  ".join([request.node.name, *lines]))

    return keep


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter) -> None:
    config = terminalreporter.config
    if hasattr(config, "workerinput") or config.getoption("collectonly"):
        return
    reports = [
        report
        for reports in terminalreporter.stats.values()
        for report in reports
        if isinstance(report, pytest.TestReport) and report.when == "teardown"
    ]
    if config.getoption("figures"):
        terminalreporter.section(FIGURES)
        for report in reports:
            for text in _values(report, FIGURES):
                terminalreporter.line(text)
    lines = [*_servers(terminalreporter.stats.get("passed", [])), *_missing_tiers(reports)]
    left_out = config.stash.get(selection.LEFT_OUT, {})
    if count := left_out.get("slow"):
        lines.append(f"not run: {pluralize(count, 'slow test')}; make test-all runs them")
    if count := left_out.get("thorough"):
        lines.append(f"not run: {pluralize(count, 'exhaustive test')}; they need THOROUGH=1")
    for line in lines:
        terminalreporter.line(textwrap.fill(line, 100, subsequent_indent=" " * 9))


def _values(report: pytest.TestReport, wanted: str) -> list[str]:
    return [str(value) for name, value in report.user_properties if name == wanted]


def _servers(passed: Iterable[pytest.TestReport]) -> Iterator[str]:
    needed = {tier for report in passed for tier in _values(report, tiers.NEEDED)}
    rows = (matrix.REDIS_60, *matrix.ALL_ROWS)
    if names := [row.exact_name() for row in rows if row.tier in needed]:
        yield f"servers: {', '.join(names)}"


def _missing_tiers(reports: Iterable[pytest.TestReport]) -> Iterator[str]:
    lacks = [lacked for report in reports if (lacked := _values(report, tiers.SKIPPED_PROPERTY))]
    if lacks:
        commonest = Counter(tier for lacked in lacks for tier in lacked).most_common()
        yield (
            f"not run: all or part of {pluralize(len(lacks), 'test')}, for lack of "
            f"{', '.join(tier for tier, _count in commonest)}; make tiers says how to get them"
        )
