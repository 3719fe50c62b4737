"""The examples run as their README says."""

import re
import shlex
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.running import STURDIS, sturdis

FOLDER = Path(__file__).parents[1] / "examples/bullmq"
NODE = ("node", str(FOLDER / "roundtrip.mjs"))
PYTHON = (sys.executable, str(FOLDER / "roundtrip.py"))
LINE = r"10 jobs added, processed and completed on redis://127\.0\.0\.1:\d+\n"

examples = pytest.mark.parametrize(
    "example",
    [
        pytest.param(NODE, id="node", marks=pytest.mark.tier("node")),
        pytest.param(PYTHON, id="python"),
    ],
)


def run_with_server(*command: str) -> subprocess.CompletedProcess[str]:
    return sturdis("up", "--ephemeral", "--server", "embedded", "--", *command)


@pytest.mark.slow
@pytest.mark.tier("embedded")
@examples
def test_example_prints_one_line_summary(example):
    run = run_with_server(*example)
    assert run.returncode == 0, run
    assert bool(re.fullmatch(LINE, run.stdout)), run


@pytest.mark.slow
@pytest.mark.tier("embedded")
@examples
def test_example_leaves_no_keys_behind(example):
    run = run_with_server("sh", "-c", f"{shlex.join(example)} && {shlex.join(STURDIS)} cli dbsize")
    assert run.returncode == 0, run
    assert bool(re.fullmatch(LINE + r"0\n", run.stdout)), run


@pytest.mark.slow
@examples
def test_example_requires_an_address(example):
    run = subprocess.run(example, capture_output=True, text=True, check=False)
    assert run.returncode == 2
    assert run.stderr.startswith("REDIS_URL is not set")
