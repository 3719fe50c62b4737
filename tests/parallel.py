"""A plugin that runs tests side by side, in processes that are forked when all are collected.

The tests of a file follow each other in one process, since they share servers; the mark `group`
names other company. Groups begin in the order of the tests. docs/decisions/tests.md#processes.
"""

import contextlib
import gc
import multiprocessing
import os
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
    groups = Groups(session.items)
    workers: dict[Connection, Worker] = {}
    try:
        for number in range(min(options.processes, len(groups))):
            reading, writing = FORKING.Pipe(duplex=False)
            given = (session, groups, number, writing, [reading, *workers])
            process = FORKING.Process(target=_work, args=given)
            process.start()
            writing.close()
            workers[reading] = Worker(process)
        _follow(session, workers)
    finally:
        for reading in workers:  # each ends after its test, when it finds nobody to report to
            reading.close()
        for worker in workers.values():
            worker.process.join()
    return True


class Groups:
    """The positions of all tests, by group. Of all processes that iterate, one gets each group."""

    def __init__(self, items: Sequence[pytest.Item]) -> None:
        by_name: dict[str, list[int]] = {}
        for position, item in enumerate(items):
            by_name.setdefault(group_of(item), []).append(position)
        self._all = [*by_name.values()]
        self._taken = FORKING.Value("i", 0)

    def __len__(self) -> int:
        return len(self._all)

    def __iter__(self) -> Iterator[Sequence[int]]:
        while True:
            with self._taken.get_lock():
                number = self._taken.value
                self._taken.value += 1
            if number >= len(self._all):
                return
            yield self._all[number]


@dataclass
class Worker:
    """A process that runs tests, as the first one sees it."""

    process: BaseProcess
    test: pytest.Item | None = None
    """The last that it began."""


def _follow(session: pytest.Session, workers: dict[Connection, Worker]) -> None:
    """Hand the reports of the workers to pytest, until all have ended or pytest has had enough."""
    running = dict(workers)
    while running:
        ready = wait(running)
        for reading, worker in [*running.items()]:
            if reading in ready and not _receive(session, reading, worker):
                del running[reading]
        if session.shouldfail or session.shouldstop:
            raise session.Failed(session.shouldfail or session.shouldstop)


def _receive(session: pytest.Session, reading: Connection, worker: Worker) -> bool:
    """Take a message: a test's position, its reports, or None. Return whether more may come."""
    config = session.config
    try:
        message = reading.recv()
    except EOFError:
        worker.process.join()
        _report_crash(worker.test or session.items[0], worker.process.exitcode)
        return False
    if message is None:
        return False
    if isinstance(message, int):
        worker.test = session.items[message]
    else:
        read = config.hook.pytest_report_from_serializable
        _report(config, [read(config=config, data=data) for data in message])
    return True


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
    session: pytest.Session,
    groups: Groups,
    number: int,
    writing: Connection,
    inherited: Sequence[Connection],
) -> None:
    """Run tests until no group is left."""
    for reading in inherited:
        reading.close()
    config = session.config
    _silence(config)
    _use_own_folder(config, number)
    config.pluginmanager.register(_Sender(config, writing))
    with contextlib.suppress(BrokenPipeError, KeyboardInterrupt):
        try:
            for group in groups:
                items = [session.items[position] for position in group]
                # With the session as the last one's successor, only its own fixtures stay.
                for position, item, after in zip(group, items, [*items[1:], session], strict=True):
                    writing.send(position)
                    config.hook.pytest_runtest_protocol(item=item, nextitem=after)
        finally:
            session._setupstate.teardown_exact(None)  # noqa: SLF001  no hook does only this
        _raise_what_nobody_caught(config)
        writing.send(None)
    os._exit(0)  # a thread that a test left would hold up the summary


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

    def __init__(self, config: pytest.Config, writing: Connection) -> None:
        self._config = config
        self._writing = writing
        self._reports: list[object] = []

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        config = self._config
        self._reports.append(
            config.hook.pytest_report_to_serializable(config=config, report=report)
        )

    def pytest_runtest_logfinish(self) -> None:
        self._writing.send(self._reports)
        self._reports.clear()
