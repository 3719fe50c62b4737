"""A plugin that runs tests side by side, in processes that are forked when all are collected.

The tests of a file follow each other in one process, since they share servers; the mark `group`
names other company. Groups begin in the order of the tests. docs/decisions/tests.md#processes.
"""

import contextlib
import enum
import gc
import multiprocessing
import os
import sys
import traceback
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from multiprocessing.connection import Connection, wait
from multiprocessing.process import BaseProcess
from typing import Any

import pytest
from _pytest.threadexception import collect_thread_exception
from _pytest.unraisableexception import collect_unraisable

PROCESSES_A_CORE = 6
"""For `--processes auto`: most tests wait for a server's answer."""

FORKING = multiprocessing.get_context("fork")

Group = Sequence[int]
"""Positions among the session's tests."""


class Said(enum.Enum):
    """What a worker sends, beside the position of each test that it begins, and its reports."""

    IDLE = "it asks for a group"
    DONE = "none was left, and its fixtures have ended"


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--processes", type=count, default=1, help="a number, or auto; default: 1")


def count(text: str) -> int:
    return PROCESSES_A_CORE * (os.cpu_count() or 1) if text == "auto" else int(text)


def pytest_configure(config: pytest.Config) -> None:
    config.addinivalue_line("markers", "group(name): tests of one name run in one process")


def group_of(item: pytest.Item) -> str:
    mark = item.get_closest_marker("group")
    return str(mark.args[0]) if mark else item.nodeid.partition("::")[0]


@pytest.hookimpl(tryfirst=True)
def pytest_runtestloop(session: pytest.Session) -> bool | None:
    """Run all tests; None leaves that to pytest."""
    options = session.config.option
    needs_terminal = options.usepdb or options.capture == "no"
    if options.processes < 2 or options.collectonly or needs_terminal or session.testsfailed:
        return None
    session.config.pluginmanager.getplugin("terminalreporter").showfspath = False
    _folders(session.config).getbasetemp()  # made once, for all
    groups = _groups(session.items)
    workers: list[Worker] = []
    try:
        for number in range(min(options.processes, len(groups))):
            workers.append(_start(session, number, workers))
        _follow(session, workers, iter(groups))
    finally:
        for worker in workers:  # each ends after its test, when it finds nobody to report to
            worker.link.close()
        for worker in workers:
            worker.process.join()
    return True


def _groups(items: Sequence[pytest.Item]) -> Sequence[Group]:
    by_name: dict[str, list[int]] = {}
    for position, item in enumerate(items):
        by_name.setdefault(group_of(item), []).append(position)
    return [*by_name.values()]


@dataclass
class Worker:
    """A process that runs tests, as the first process sees it."""

    process: BaseProcess
    link: Connection
    test: pytest.Item
    """The last that it began."""


def _start(session: pytest.Session, number: int, others: Sequence[Worker]) -> Worker:
    ours, its = FORKING.Pipe()
    inherited = [ours, *(other.link for other in others)]
    process = FORKING.Process(target=_work, args=(session, number, its, inherited))
    process.start()
    its.close()
    return Worker(process, ours, session.items[0])


def _follow(session: pytest.Session, workers: Sequence[Worker], groups: Iterator[Group]) -> None:
    """Serve the workers until all have ended, or pytest has had enough."""
    while workers:
        ready = wait([worker.link for worker in workers])
        workers = [one for one in workers if one.link not in ready or _serve(session, one, groups)]
        if session.shouldfail or session.shouldstop:
            raise session.Failed(session.shouldfail or session.shouldstop)


def _serve(session: pytest.Session, worker: Worker, groups: Iterator[Group]) -> bool:
    """Take one message of a worker; return whether more may come."""
    config = session.config
    try:
        message = worker.link.recv()
        if message is Said.IDLE:
            worker.link.send(next(groups, ()))
    except (EOFError, ConnectionError):
        worker.process.join()
        _report_crash(worker.test, worker.process.exitcode)
        return False
    match message:
        case int(position):
            worker.test = session.items[position]
        case list(reports):
            read = config.hook.pytest_report_from_serializable
            _report(config, [read(config=config, data=data) for data in reports])
    return message is not Said.DONE


def _report_crash(test: pytest.Item, status: int | None) -> None:
    why = f"its process ended with status {status}; what was left of its group did not run"
    _report(test.config, [pytest.TestReport(test.nodeid, test.location, {}, "failed", why, "call")])


def _report(config: pytest.Config, reports: Sequence[pytest.TestReport]) -> None:
    test = {"nodeid": reports[0].nodeid, "location": reports[0].location}
    config.hook.pytest_runtest_logstart(**test)
    for report in reports:
        config.hook.pytest_runtest_logreport(report=report)
    config.hook.pytest_runtest_logfinish(**test)


def _work(
    session: pytest.Session, number: int, link: Connection, inherited: Sequence[Connection]
) -> None:
    """Be a worker. Its end waits for no thread that a test left."""
    for other in inherited:
        other.close()
    try:
        _run_groups(session, number, link)
    except BaseException:  # noqa: BLE001  the end of a process
        traceback.print_exc(file=sys.__stderr__)
        os._exit(1)
    os._exit(0)


def _run_groups(session: pytest.Session, number: int, link: Connection) -> None:
    config = session.config
    _silence(config)
    _use_own_folder(config, number)
    config.pluginmanager.register(_Sender(config, link))
    with contextlib.suppress(EOFError, ConnectionError, KeyboardInterrupt):  # the run was ended
        try:
            link.send(Said.IDLE)
            while group := link.recv():
                _run(session, group, link)
                link.send(Said.IDLE)
        finally:
            session._setupstate.teardown_exact(None)  # noqa: SLF001  no hook does only this
        _raise_what_nobody_caught(config)
        link.send(Said.DONE)


def _run(session: pytest.Session, group: Group, link: Connection) -> None:
    items = [session.items[position] for position in group]
    # With the session as the last one's successor, only the session's fixtures stay.
    for position, item, after in zip(group, items, [*items[1:], session], strict=True):
        link.send(position)
        session.config.hook.pytest_runtest_protocol(item=item, nextitem=after)


def _raise_what_nobody_caught(config: pytest.Config) -> None:
    """Do what pytest does at its end, which a worker never reaches."""
    gc.collect()
    collect_unraisable(config)
    collect_thread_exception(config)


def _silence(config: pytest.Config) -> None:
    """Leave the terminal to the first process, and capture into files of this one's own."""
    capture = config.pluginmanager.getplugin("capturemanager")
    capture.stop_global_capturing()
    os.dup2(os.open(os.devnull, os.O_WRONLY), 1)
    capture.start_global_capturing()
    capture.suspend_global_capture()


def _folders(config: Any) -> pytest.TempPathFactory:
    folders: pytest.TempPathFactory = config._tmp_path_factory  # noqa: SLF001  meant for fixtures
    return folders


def _use_own_folder(config: pytest.Config, number: int) -> None:
    """Keep this worker's `tmp_path`s apart: pytest lists their folder for each new one."""
    folders = _folders(config)
    folders._basetemp = folders.mktemp(f"process-{number}", numbered=False)  # noqa: SLF001  no setter


class _Sender:
    """The plugin of a worker that sends the reports of each test when that has ended."""

    def __init__(self, config: pytest.Config, link: Connection) -> None:
        self._config = config
        self._link = link
        self._reports: list[object] = []

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        config = self._config
        self._reports.append(
            config.hook.pytest_report_to_serializable(config=config, report=report)
        )

    def pytest_runtest_logfinish(self) -> None:
        self._link.send(self._reports)
        self._reports.clear()
