"""The `sturdis drill` command: runs, rejected input and cleanup of injected faults."""

import itertools
import json
import os
import re
import signal
import subprocess
from pathlib import Path

import pytest

from sturdis.drill import journal, store, undo
from sturdis.drill.events import PhaseEvent, PhaseName
from sturdis.drill.load import log as load_log
from sturdis.drill.undo import KillProcess, ResumeProcess
from tests import tiers
from tests.support.drill_runs import QUICK, drill, list_runs, write_scenario
from tests.support.running import (
    STURDIS,
    error_code,
    run_local_server,
    run_unprivileged,
)
from tests.support.servers import wait_until

pytestmark = pytest.mark.tier("embedded")

SHORT = ("--seed", "1", "--rounds", "1", "--server", "embedded")


HANGS = """\
name: hangs
hypothesis: the server hangs for a minute
fault: {kind: stop}
undo: it goes on
needs: [kill]
load: null
expect: {figures: {unmet: {equals: 0}}}
observe: 60
rounds: 1
"""


def test_passing_drill_is_stored_and_reported_in_every_format(tmp_path):
    modules = [] if tiers.lacks("node") else ["--modules", str(tiers.ROOT / "examples/bullmq")]
    result = drill("run", "kill-9", *SHORT, *modules)
    assert result.returncode == 0, result.stdout + result.stderr
    head = r"pass: kill-9 \(valkey 9\.1\.2, (BullMQ \d+\.\d+\.\d+, )?seed 1, 1 round, "
    assert re.match(head, result.stdout)
    (folder,) = list_runs()
    assert folder.name.endswith("Z-kill-9-1")
    assert not (folder / store.RIG_DIRNAME).exists()  # what passed needs no data

    text = drill("report").stdout
    assert text.startswith("Drill kill-9 passed\n  - pass: ")
    assert "\n  sturdis drill run kill-9 --server embedded" in text
    report = json.loads(drill("report", folder.name[:15], "--json").stdout)
    events = load_log.read_events(folder)
    assert report["verdict"] == "pass"
    assert (
        sum(bucket["acknowledged"] for bucket in report["buckets"])
        == report["figures"]["acknowledged"]
    )
    parts = [event.part.value for event in events if isinstance(event, PhaseEvent)]
    assert parts == ["steady", "load", "fault", "undo", "recovery", "settle", "survey"]
    page = tmp_path / "report.html"
    assert (
        drill("report", str(folder), "--html", str(page)).stdout == f"Wrote the report to {page}.\n"
    )
    assert page.read_text().startswith("<!DOCTYPE html>")
    for log in folder.glob(f"*{load_log.EVENT_LOG_SUFFIX}"):
        log.unlink()
    assert error_code(drill("report")) == "drill.log_damaged"  # a pass beside an empty time line


def test_several_drills_print_a_table_and_exit_with_the_worst_status(tmp_path):
    fails = QUICK.replace("at_least: 1}", "at_least: 99}")
    (tmp_path / "fails.yaml").write_text(fails.replace("name: quick", "name: fails"))
    lacks = QUICK.replace("[kill, restart]", "[node]").replace("name: quick", "name: lacks")
    (tmp_path / "lacks.yaml").write_text(lacks)
    files = [
        write_scenario(tmp_path, QUICK),
        *(str(tmp_path / f"{name}.yaml") for name in ("fails", "lacks")),
    ]
    result = drill("run", *files, *SHORT)
    assert result.returncode == 1, result.stdout + result.stderr
    assert "kills 1, but expected at least 99" in result.stdout
    assert "node: not supported on this kind of server" in result.stdout
    assert result.stdout.endswith("3 drills: 1 pass, 1 unknown, 1 fail\n")
    rigs = [path.name for path in list_runs() if (path / store.RIG_DIRNAME).exists()]
    assert len(rigs) == 1  # of the one that failed: nothing was made for the one that lacks
    assert "fails" in rigs[0]


def test_unknown_result_has_its_own_exit_code(tmp_path):
    result = drill(
        "run", write_scenario(tmp_path, QUICK.replace("[kill, restart]", "[node]")), "--json"
    )
    assert result.returncode == 3
    (report,) = json.loads(result.stdout)["runs"]
    assert report["verdict"] == "unknown"
    assert report["again"].startswith("sturdis drill run ")


@pytest.mark.slow
def test_injects_no_fault_without_a_steady_state(tmp_path):
    never = "load: {rate: 1}\nsteady: {acknowledged: 1000000, within: 0.1}\n"
    text = QUICK.replace("load: null\n", never)
    result = drill("run", write_scenario(tmp_path, text), "--seed", "1", "--server", "embedded")
    assert result.returncode == 3, result.stdout + result.stderr
    assert "did not reach a steady state within 0.1s: " in result.stdout
    (folder,) = list_runs()
    parts = [event.part for event in load_log.read_events(folder) if isinstance(event, PhaseEvent)]
    assert parts == [PhaseName.STEADY]


@pytest.mark.slow
def test_fails_with_too_few_adds_after_the_fault(tmp_path):
    rare = "load: {rate: 20}\nsteady: {again: 1000}\nserves_again_within: 1\n"
    text = QUICK.replace("load: null\n", rare)
    result = drill("run", write_scenario(tmp_path, text), *SHORT)
    assert result.returncode == 1, result.stdout + result.stderr
    assert "of 1000 new jobs were acknowledged within 1s after fault 1 was undone" in result.stdout


def start_hanging_drill(folder: Path) -> tuple[subprocess.Popen[str], Path]:
    """Start a drill that leaves its server hanging, and wait until it hangs."""
    command = [*STURDIS, "drill", "run", write_scenario(folder, HANGS), *SHORT]
    process = subprocess.Popen(
        command, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True, start_new_session=True
    )

    def hangs() -> bool:
        assert process.poll() is None, process.communicate()
        logged_events = [event for run in list_runs() for event in load_log.read_events(run)]
        return any(
            isinstance(event, PhaseEvent) and event.part is PhaseName.FAULT
            for event in logged_events
        )

    wait_until(hangs, "the drill's server hangs", seconds=60)
    return process, list_runs()[-1]


def list_process_steps(run: Path) -> list[KillProcess | ResumeProcess]:
    """Give what the journal says is still running, or stopped."""
    left = undo.find_pending_steps((run / journal.JOURNAL_FILENAME).read_bytes())
    return [entry.step for entry in left if isinstance(entry.step, KillProcess | ResumeProcess)]


def is_alive(step: KillProcess | ResumeProcess) -> bool:
    return journal.get_process_start_time(step.pid) == step.started


@pytest.mark.slow
@pytest.mark.parametrize(
    ("numbers", "statuses"),
    [
        ((signal.SIGINT,), {130}),
        ((signal.SIGTERM,), {130}),
        # the last may come when Python hears none any more
        (itertools.repeat(signal.SIGINT), {130, -signal.SIGINT}),
    ],
    ids=["ctrl-c", "sigterm", "ctrl-c until it ends"],
)
def test_terminated_drill_undoes_its_fault(numbers, statuses, tmp_path):
    process, run = start_hanging_drill(tmp_path)
    left = list_process_steps(run)
    assert left
    assert all(map(is_alive, left))
    for number in numbers:
        process.send_signal(number)
        if process.poll() is not None:
            break
    printed = process.communicate(timeout=60)
    assert process.returncode in statuses, printed
    assert not any(map(is_alive, left))
    assert list_process_steps(run) == []
    assert "the drill was interrupted" in drill("report").stdout
    assert drill("undo").stdout == "Nothing to undo.\n"


def test_undo_command_cleans_up_a_killed_drill(tmp_path):
    process, run = start_hanging_drill(tmp_path)
    left = list_process_steps(run)
    second = drill("run", "kill-9", *SHORT)
    assert error_code(second) == "drill.running"
    assert second.returncode == 16
    assert error_code(drill("undo")) == "drill.running"
    os.killpg(process.pid, signal.SIGKILL)
    process.communicate()
    assert any(map(is_alive, left))  # it is stopped, and heard nothing of our end
    result = drill("run", "kill-9", *SHORT)
    assert error_code(result) == "drill.left_behind"
    assert result.returncode == 16
    undone = drill("undo", "--json")
    assert undone.returncode == 0, undone.stdout
    assert {"end process", "resume process"} <= {
        entry["step"] for entry in json.loads(undone.stdout)["undone"]
    }
    assert not any(map(is_alive, left))
    assert drill("undo").stdout == "Nothing to undo.\n"


@pytest.mark.slow
@pytest.mark.parametrize(
    ("arguments", "code", "says"),
    [
        (["kil-9"], "drill.unknown", 'did you mean "kill-9"?'),
        (["none.yaml"], "drill.unreadable", "No such file"),
        (["kill-9", "--seed", "-1"], "usage", "from 0 to"),
        (["kill-9", "--seed", "x"], "usage", "not a valid integer"),
        (["kill-9", "--rounds", "0"], "usage", "from 1 to 10000"),
        ([], "usage", "no drill specified"),
        (["--all", "kill-9"], "usage", "cannot combine --all"),
        (["kill-9", "--target", "up"], "target.none", ""),
        (["kill-9", "--target", "http://nonsense"], "usage.address", ""),
        (["kill-9", "--target", "redis://127.0.0.1:1"], "drill.not_ours", "not started by you"),
        (["redis://127.0.0.1:1", "kill-9"], "drill.not_ours", "not started by you"),
        (["kill-9", "redis://127.0.0.1:1", "--target", "up"], "usage", "more than one address"),
        (["kill-9", "--target", "up", "--server", "embedded"], "usage", "only works with --target"),
        (["kill-9", "--target", "up", "--no-guard"], "usage", "only works with --target"),
        (["kill-9", "--server", "/no/such/server"], "server.missing", ""),
        (["kill-9", "--configuration", "sed"], "usage", 'did you mean "seed"?'),
        pytest.param(
            ["kill-9", "--modules", "."],
            "drill.load_failed",
            "bullmq is not installed in",
            marks=pytest.mark.tier("node"),
        ),
        (["kill-9", "-n", "redis"], "usage", "--namespace requires --context"),
        (["kill-9", "--hooks", "hooks.yaml"], "usage", "--hooks requires --context"),
    ],
)
def test_rejects_unrunnable_drill_without_changes(arguments, code, says):
    result = drill("run", *arguments)
    assert error_code(result) == code, result.stderr
    assert says in result.stderr
    assert list_runs() == []


def test_reports_line_of_an_error_in_the_drill_file(tmp_path):
    result = drill("run", write_scenario(tmp_path, QUICK.replace("rounds", "ronds")))
    assert error_code(result) == "drill.invalid"
    assert 'line 8: unknown key "ronds"; did you mean "rounds"?' in result.stderr


def test_rejects_local_server_without_drills_enabled(tmp_path):
    with run_local_server("--ephemeral", "--server", "embedded") as up:
        before = up.server_pid
        result = drill("run", "kill-9", "--target", up.url)
        assert error_code(result) == "drill.not_marked"
        assert "sturdis up --drills" in result.stderr
        assert up.server_pid == before


def test_list_shows_missing_capabilities(tmp_path):
    bare = os.environ | {"PATH": str(tmp_path), "XDG_CACHE_HOME": str(tmp_path)}
    report = json.loads(drill("list", "--json", "--server", "embedded", env=bare).stdout)["drills"]
    by_name = {entry["name"]: entry for entry in report}
    assert by_name["kill-9"]["lacking"] == []
    reason = "requires Linux" if tiers.missing("proc") else "cc"
    assert any(reason in why for why in by_name["power-cut"]["lacking"])
    assert "power-cut" in drill("list", "--server", "embedded").stdout


@pytest.mark.slow
@pytest.mark.tier("mounts")
def test_non_root_user_lacks_the_disk_capability():
    result = run_unprivileged("drill", "list", "--json", "--server", "embedded")
    by_name = {entry["name"]: entry["lacking"] for entry in json.loads(result.stdout)["drills"]}
    assert by_name["disk-full"] == ["small disk: mounting a disk requires root"]
    assert by_name["kill-9"] == []


def test_node_load_requires_node(tmp_path):
    bare = os.environ | {"PATH": str(tmp_path), "XDG_CACHE_HOME": str(tmp_path)}
    result = drill("run", "kill-9", "--modules", str(tiers.ROOT / "examples/bullmq"), env=bare)
    assert error_code(result) == "drill.load_failed"
    assert "node is not on the PATH" in result.stderr
    assert list_runs() == []


def test_without_a_compiler_a_drill_that_needs_one_is_unknown(tmp_path):
    bare = os.environ | {"PATH": str(tmp_path), "XDG_CACHE_HOME": str(tmp_path)}
    result = drill("run", "power-cut", *SHORT, env=bare)
    assert result.returncode == 3, result.stderr
    assert "preload" in result.stdout


@pytest.mark.parametrize("name", [[], ["2026"]])
def test_report_without_runs_says_so(name):
    result = drill("report", *name)
    assert error_code(result) == "drill.no_run"
    assert result.returncode == 16
