"""The options of `.ci/run`, in a project where every step is a stub."""

import os
import re
import shutil
import subprocess

import pytest

from tests.support.running import write_executable
from tests.tiers import ROOT

pytestmark = [pytest.mark.slow, pytest.mark.tier("proc")]

STUB = """
call="${0##*/} $1"
echo "$call" >> calls
case "|$FAILING|" in *"|$call|"*) exit 3 ;; esac
for argument; do
  case $argument in *--note-passed=*) test -e "${argument##*=}" || exit 4 ;; esac
done
"""


@pytest.fixture
def run(tmp_path):
    """Return a function that runs a command line. `failing` lists the stub calls that fail."""
    script = ROOT / ".ci/run"
    for name in {
        "bin/make",
        *re.findall(r"(?:\.ci|scripts|\.venv/bin)/[\w-]+", script.read_text()),
    }:
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        write_executable(tmp_path / name, STUB)
    shutil.copy(script, tmp_path / ".ci")

    def run_line(line, failing=()):
        (tmp_path / "calls").write_text("")
        environ = {"PATH": f"{tmp_path}/bin:{os.environ['PATH']}", "FAILING": "|".join(failing)}
        return subprocess.run(
            ["sh", "-c", line],
            cwd=tmp_path,
            env=environ,
            capture_output=True,
            text=True,
            check=False,
        )

    return run_line


def list_finished_steps(result):
    return re.findall(r"(?m)^=== (.*)", result.stdout)


def test_runs_every_listed_step_by_default(run, tmp_path):
    names = run(".ci/run --list").stdout.splitlines()
    assert "make test-all" in names
    assert (tmp_path / "calls").read_text() == ""
    result = run(".ci/run")
    assert result.returncode == 0, result.stderr
    assert sorted(list_finished_steps(result)) == sorted(names)


@pytest.mark.parametrize("call", ["make lint", "make test"], ids=["parallel", "serial"])
def test_stops_at_first_failure_by_default(run, call):
    result = run(".ci/run", failing=[call])
    assert result.returncode == 3
    assert "make test-all" not in list_finished_steps(result)


def test_keep_going_prints_command_that_reruns_failed_steps(run):
    result = run("THOROUGH=1 .ci/run --keep-going", failing=["make lint", "make test"])
    assert result.returncode == 1
    assert sorted(list_finished_steps(result)) == sorted(run(".ci/run --list").stdout.splitlines())
    assert "Failed steps:\n  lint\n  make test\n" in result.stdout

    command = result.stdout.splitlines()[-1]
    assert "THOROUGH=1" in command
    rerun = run(command)
    assert rerun.returncode == 0, rerun.stderr
    assert list_finished_steps(rerun) == ["lint", "make test"]


@pytest.mark.parametrize("option", ["", "--keep-going"])
def test_failed_audit_does_not_fail_run(run, option):
    result = run(f".ci/run {option}", failing=["sbom --audit"])
    assert result.returncode == 0, result.stderr
    assert "dependency audit: FAILED" in result.stdout


def test_only_runs_selected_steps_in_usual_order(run, tmp_path):
    result = run(".ci/run --only 'make test-all' --only=lint")
    assert result.returncode == 0, result.stderr
    assert (tmp_path / "calls").read_text() == "make lint\nmake test-all\n"


def test_selecting_cluster_tests_starts_cluster(run):
    result = run(".ci/run --only 'cluster tests'")
    assert list_finished_steps(result) == ["cluster startup", "cluster tests"]


def test_cluster_tests_do_not_run_if_cluster_fails_to_start(run, tmp_path):
    result = run(".ci/run --keep-going", failing=["make cluster"])
    assert "make test-cluster" not in (tmp_path / "calls").read_text()
    assert "--only 'cluster tests with Sentinel'" in result.stdout


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ("--only lint --only make", "unknown step 'make'"),
        ("--only lint --only '*'", "unknown step '*'"),
        ("--only", "--only needs the name of a step"),
        ("--continue", "unknown argument '--continue'"),
    ],
)
def test_rejects_invalid_arguments_before_running_anything(run, tmp_path, arguments, message):
    result = run(f".ci/run {arguments}")
    assert result.returncode == 2
    assert message in result.stderr
    assert (tmp_path / "calls").read_text() == ""
