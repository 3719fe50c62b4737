"""The plugin that runs tests side by side loses no test, no failure and no clean-up."""

import os
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from tests.integration.servers import wait_until
from tests.tiers import ROOT

HEAD = """
import gc, os, threading, time, pytest

def note(what):
    with open("notes", "a") as notes:
        notes.write(f"{what} {os.getpid()}\\n")

def meet(mode):
    open("fifo", mode).close()

@pytest.fixture(scope="session")
def server():
    note("started")
    yield
    note("ended")
"""


def start(tests: str, *options: str) -> subprocess.Popen[str]:
    Path("test_some.py").write_text(HEAD + tests)
    os.mkfifo("fifo")
    plugins = ("--disable-plugin-autoload", "-p", "tests.parallel", "--basetemp", "temp")
    return subprocess.Popen(
        [sys.executable, "-m", "pytest", *plugins, "--processes", "2", *options, "test_some.py"],
        env=os.environ | {"PYTHONPATH": str(ROOT)}, start_new_session=True,
        stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True,
    )  # fmt: skip


def run(tests: str, *options: str) -> tuple[int, str]:
    with start(tests, *options) as process:
        printed = process.communicate()[0]
    return process.returncode, printed


def noted(what: str) -> list[str]:
    """Return the processes that noted something."""
    lines = Path("notes").read_text().splitlines() if Path("notes").exists() else ()
    return sorted(line.split()[1] for line in lines if line.split()[0] == what)


def test_groups_run_at_once_each_in_one_process_and_every_outcome_is_reported():
    status, printed = run("""
@pytest.mark.parametrize("number", range(3))
def test_of_the_file(number, server, tmp_path):
    if number == 0:
        meet("r")
    note("file")
    print("not of the failure")

@pytest.mark.group("other")
def test_fails(server):
    meet("w")
    os.write(1, b"of the failure \\xff")
    assert 1 == 2

@pytest.mark.parametrize("n", [pytest.param(n, marks=pytest.mark.group(n)) for n in range(20)])
def test_skipped(n, server):
    note("skipped")
    pytest.skip()

@pytest.fixture(scope="module")
def broken():
    yield
    raise OSError("at its end")

@pytest.mark.group("last")
def test_with_a_broken_end(broken): ...
""")
    assert status == pytest.ExitCode.TESTS_FAILED
    assert "1 failed, 4 passed, 20 skipped, 1 error" in printed
    assert "\nof the failure" in printed
    assert "\nnot of the failure" not in printed
    assert (len(noted("file")), len({*noted("file")}), len(noted("skipped"))) == (3, 1, 20)
    assert noted("started") == noted("ended")
    assert len(noted("started")) == 2


@pytest.mark.parametrize("end", ["os.kill(os.getpid(), 9)", "os._exit(0)", "pytest.exit('now', 0)"])
def test_a_process_that_ends_fails_its_test_and_the_others_go_on(end):
    status, printed = run(f"""
def test_ends():
    {end}

@pytest.mark.parametrize("n", [pytest.param(n, marks=pytest.mark.group(n)) for n in range(3)])
def test_other(n): ...
""")
    assert status == pytest.ExitCode.TESTS_FAILED
    assert "FAILED test_some.py::test_ends" in printed
    assert "1 failed, 3 passed" in printed


def test_what_is_left_open_fails_the_run_and_a_thread_does_not_hold_it_up():
    status, printed = run(
        """
def test_leaves_a_file():
    gc.disable()
    cycle = [open(os.devnull)]
    cycle.append(cycle)

def test_leaves_a_thread():
    threading.Thread(target=threading.Event().wait).start()
""",
        "-Werror",
    )
    assert status == pytest.ExitCode.TESTS_FAILED
    assert "ResourceWarning" in printed


WAITING = """
@pytest.mark.parametrize("n", [pytest.param(n, marks=pytest.mark.group(n)) for n in range(2)])
def test_waits(n, server):
    note("waits")
    while True:
        time.sleep(0.1)
"""


def test_ctrl_c_ends_all_with_their_fixtures():
    with start(WAITING) as process:
        wait_until(lambda: len(noted("waits")) == 2, "both tests run")
        os.killpg(process.pid, signal.SIGINT)
        printed = process.communicate()[0]
    assert process.returncode == pytest.ExitCode.INTERRUPTED, printed
    assert noted("ended") == noted("waits")
