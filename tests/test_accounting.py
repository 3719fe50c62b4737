"""Tests that CI runs each test once."""

import os
import subprocess
import sys

import pytest

from tests.tiers import ROOT

HELPERS = """
import os, pathlib, pytest

def note(name):
    with open("ran", "a") as file:
        print(name, file=file)

def is_first_run():
    mark = pathlib.Path("mark")
    return not mark.exists() and not mark.touch()
"""


def run_step(folder, command=("make", "test"), **files):
    """Return the status of the step, its output, and the tests in the order that they ran."""
    for name, tests in files.items():
        (folder / f"test_{name}.py").write_text(HELPERS + tests)
    options = "-q --disable-plugin-autoload -p xdist -n 2 --dist loadfile --basetemp temp"
    (folder / "Makefile").write_text(
        f"test:\n\t@{sys.executable} -m pytest -p tests.accounting {options} $(ARGS)\n"
    )
    (folder / "ran").touch()
    result = subprocess.run(
        command,
        cwd=folder,
        env=os.environ | {"PYTHONPATH": str(ROOT)},
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        check=False,
    )
    return result.returncode, result.stdout, (folder / "ran").read_text().split()


@pytest.mark.slow
def test_next_run_skips_only_fully_passed_files(tmp_path):
    tests = """
def test_whole(): note("whole")
def test_skipped(): note("skipped"); pytest.skip()
"""
    partly = 'def test_partly(record_property): note("partly"); record_property("left out", "node")'
    noting = ("make", "test", "ARGS=--note-passed=passed")
    assert run_step(tmp_path, noting, it=tests, partly=partly)[0] == 0
    status, _output, executed_tests = run_step(
        tmp_path, ("make", "test", "ARGS=--without-passed=passed")
    )
    assert status == 0
    assert sorted(executed_tests[3:]) == ["partly", "skipped"]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("tests", "reason"),
    [
        pytest.param(
            "seen = []\ndef test_a(): seen.append(1)\ndef test_b(): assert not seen",
            "FAILED test_it.py::test_b",
            id="passes only alone",
        ),
        pytest.param(
            "def test_a(): is_first_run() and os.kill(os.getpid(), 9)\ndef test_b(): pass",
            "a test process died",
            id="dies once",
        ),
        pytest.param(
            "def test_a(): os._exit(0)\ndef test_b(): pass",
            "a test process died",
            id="exits with status 0",
        ),
        pytest.param("def test_a(:", "could not be collected", id="is not collected"),
    ],
)
def test_failed_or_incomplete_run_fails(tmp_path, tests, reason):
    status, output, _executed_tests = run_step(tmp_path, it=tests, other="def test_other(): pass")
    assert status != 0
    assert reason in output


@pytest.mark.slow
def test_run_that_leaves_a_test_out_fails(tmp_path):
    (tmp_path / "conftest.py").write_text(
        "def pytest_runtest_protocol(item):\n    return item.name == 'test_b' or None\n"
    )
    status, output, _executed_tests = run_step(
        tmp_path, it="def test_a(): pass\ndef test_b(): pass"
    )
    assert status != 0
    assert "neither run nor skipped: test_it.py::test_b" in output
