"""A pytest plugin that accounts for every collected test, so that CI runs each exactly once."""

from pathlib import Path

import pytest

SKIPPED_PROPERTY = "left out"
"""The report property naming the missing dependency of a skipped test or example."""


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--note-passed", type=Path, help="add the tests that passed in full here")
    parser.addoption("--without-passed", type=Path, help="leave out the tests that are listed here")


def pytest_configure(config: pytest.Config) -> None:
    runs_none = config.getoption("collectonly") or config.getoption("setuponly")
    if not hasattr(config, "workerinput") and not runs_none:
        config.pluginmanager.register(OutcomeTracker())


@pytest.hookimpl(trylast=True)  # servers must be assigned before any tests are deselected
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    if noted := config.getoption("without_passed"):
        passed = set(noted.read_text().splitlines())
        config.hook.pytest_deselected(
            items=[item for item in items if get_test_name(item) in passed]
        )
        items[:] = [item for item in items if get_test_name(item) not in passed]


def get_test_name(test: pytest.Item | pytest.TestReport) -> str:
    """Return a test's name, without the group that xdist adds to its id."""
    return f"{get_test_file(test.nodeid)}::{test.location[2]}"


def get_test_file(nodeid: str) -> str:
    return nodeid.partition("::")[0]


class OutcomeTracker:
    """Tracks the outcome of each collected test in the controller process."""

    def __init__(self) -> None:
        self.collected: set[str] = set()
        self.ended: set[str] = set()
        self.passed: set[str] = set()
        self.partial_files: set[str] = set()
        self.inexcusable: list[str] = []

    def pytest_collection_finish(self, session: pytest.Session) -> None:
        self.collected.update(item.nodeid for item in session.items)

    @pytest.hookimpl(optionalhook=True)
    def pytest_xdist_node_collection_finished(self, ids: list[str]) -> None:
        self.collected.update(ids)

    def pytest_collectreport(self, report: pytest.CollectReport) -> None:
        if report.failed:
            self.inexcusable.append(f"{report.nodeid} could not be collected")

    @pytest.hookimpl(optionalhook=True)
    def pytest_testnodedown(self, error: object | None) -> None:
        if error is not None:
            self.inexcusable.append(f"a test process died: {error}")

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        if report.when == "call" or not report.passed:
            self.ended.add(report.nodeid)
        # pytest reports an expected failure as a skip, but it has run and need not run again.
        if not report.passed and not hasattr(report, "wasxfail"):
            self.passed.discard(get_test_name(report))
        elif report.when == "call":
            self.passed.add(get_test_name(report))
            if SKIPPED_PROPERTY in dict(
                report.user_properties
            ):  # perhaps from a fixture of the whole file
                self.partial_files.add(get_test_file(report.nodeid))

    def pytest_sessionfinish(self, session: pytest.Session) -> None:
        if left := sorted(self.collected - self.ended):
            self.inexcusable.append(f"{len(left)} tests were neither run nor skipped: {left[0]}, …")
        if note := session.config.getoption("note_passed"):
            in_full = (
                name for name in self.passed if get_test_file(name) not in self.partial_files
            )
            with note.open("a") as file:
                file.writelines(f"{name}\n" for name in sorted(in_full))
        if self.inexcusable:
            session.exitstatus = session.exitstatus or pytest.ExitCode.TESTS_FAILED

    def pytest_terminal_summary(self, terminalreporter: pytest.TerminalReporter) -> None:
        for reason in self.inexcusable:
            terminalreporter.line(f"this run is incomplete: {reason}", red=True)
