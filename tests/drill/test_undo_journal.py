"""The undo journal on disk, and the runs that it is kept with."""

import os
import subprocess
import sys
from contextlib import nullcontext
from pathlib import Path

import pytest

from sturdis.drill import journal as drill_journal
from sturdis.drill import store, undo
from sturdis.drill.journal import Journal
from sturdis.drill.undo import (
    KillProcess,
    RemoveFolder,
    ResumeProcess,
    RunHookCommand,
    SetConfiguration,
)
from sturdis.errors import DrillError
from tests.support.servers import LOOPBACK, start_server, wait_until


@pytest.fixture
def sleeper():
    with subprocess.Popen(["sleep", "600"]) as process:
        yield process
        process.kill()


def read_open_steps(folder: Path) -> list[undo.UndoStep]:
    left = undo.find_pending_steps((folder / drill_journal.JOURNAL_FILENAME).read_bytes())
    return [entry.step for entry in left]


def test_step_is_journaled_first_and_undone_at_the_end(tmp_path, sleeper):
    step = KillProcess(sleeper.pid, drill_journal.get_process_start_time(sleeper.pid))
    with Journal(tmp_path) as journal:
        journal.note(step)
        assert read_open_steps(tmp_path) == [step]
        assert sleeper.poll() is None
    assert sleeper.wait(10) == -9
    assert read_open_steps(tmp_path) == []


def test_child_processes_are_killed_with_the_server(tmp_path):
    shell = ["sh", "-c", "sleep 600 & echo $!; wait"]
    with subprocess.Popen(shell, stdout=subprocess.PIPE, start_new_session=True) as server:
        assert server.stdout is not None
        child = int(server.stdout.readline())
        with Journal(tmp_path) as journal:
            journal.note(KillProcess(server.pid, drill_journal.get_process_start_time(server.pid)))
        assert server.wait(10) == -9
    wait_until(lambda: drill_journal.get_process_start_time(child) == "", "its child has ended")


def test_reused_pid_is_not_killed(tmp_path, sleeper):
    with Journal(tmp_path) as journal:
        journal.note(KillProcess(sleeper.pid, "another time"))
        journal.note(ResumeProcess(sleeper.pid, ""))
    assert sleeper.poll() is None


def test_zombie_process_is_treated_as_exited(sleeper):
    assert drill_journal.get_process_start_time(sleeper.pid)
    os.kill(sleeper.pid, 9)
    wait_until(lambda: drill_journal.get_process_start_time(sleeper.pid) == "", "it has ended")


def test_failed_step_stays_open_and_others_are_undone(tmp_path):
    created_dir = tmp_path / "made"
    created_dir.mkdir()
    failing = RunHookCommand(("false",))
    run = tmp_path / "runs/one"
    journal = Journal(run)
    journal.note(RemoveFolder(str(created_dir)))
    journal.note(failing)
    with pytest.raises(DrillError) as exc_info:
        journal.close()
    assert exc_info.value.code == "drill.not_undone"
    assert not created_dir.exists()
    assert read_open_steps(run) == [failing]
    assert drill_journal.find_abandoned_runs(run.parent) == (run,)


def test_reports_invalid_line_and_undoes_the_rest(tmp_path):
    run = tmp_path / "runs/one"
    directories = [tmp_path / name for name in "ab"]
    for folder in directories:
        folder.mkdir()
    run.mkdir(parents=True)
    path = run / drill_journal.JOURNAL_FILENAME
    steps = [undo.encode(undo.StepRecorded(n, RemoveFolder(str(directories[n])))) for n in range(2)]
    path.write_bytes(b"garbage\n".join(steps))
    assert drill_journal.find_abandoned_runs(run.parent) == (run,)
    with pytest.raises(DrillError) as exc_info:
        Journal(run).close()
    assert exc_info.value.code == "drill.log_damaged"
    assert f"line 2 of the undo journal {path}" in exc_info.value.what
    assert f"delete {path}" in exc_info.value.do
    assert not any(folder.exists() for folder in directories)
    path.unlink()
    assert drill_journal.find_abandoned_runs(run.parent) == ()


def test_undoing_twice_is_harmless(tmp_path):
    run = tmp_path / "runs/one"
    for _time in range(2):
        with Journal(run) as journal:
            journal.note(RemoveFolder(str(tmp_path / "never made")))
    assert drill_journal.find_abandoned_runs(run.parent) == ()


def test_torn_line_is_ignored_and_does_not_corrupt_the_next(tmp_path):
    with Journal(tmp_path) as journal:
        journal.note(RemoveFolder(str(tmp_path / "a")))
    path = tmp_path / drill_journal.JOURNAL_FILENAME
    path.write_bytes(path.read_bytes() + b'{"entry":"noted","numb')
    with Journal(tmp_path) as journal:
        step = RemoveFolder(str(tmp_path / "b"))
        journal.note(step)
        assert read_open_steps(tmp_path) == [step]


def test_journal_is_locked_by_one_process(tmp_path):
    with Journal(tmp_path), pytest.raises(DrillError) as exc_info:
        Journal(tmp_path)
    assert exc_info.value.code == "drill.running"
    Journal(tmp_path).close()


@pytest.mark.tier("embedded")
def test_undo_restores_a_setting(tmp_path):
    with start_server(tmp_path / "data") as server:
        server.call("CONFIG", "SET", "maxmemory", "1mb")
        address = f"redis://{LOOPBACK}:{server.port}"
        with Journal(tmp_path) as journal:
            journal.note(SetConfiguration(address, "maxmemory", "0"))
        assert server.call("CONFIG", "GET", "maxmemory") == (b"maxmemory", b"0")


def test_keeps_recent_runs_and_those_with_pending_undo():
    left = store.create_run_dir("left", 0)
    with pytest.raises(DrillError), Journal(left) as journal:
        journal.note(RunHookCommand(("false",)))
    directories = [
        store.create_run_dir("drill", number) for number in range(store.MAX_STORED_RUNS + 3)
    ]
    kept = sorted(path for path in store.get_runs_dir().iterdir() if path.is_dir())
    assert kept == [left, *directories[-store.MAX_STORED_RUNS :]]
    with pytest.raises(DrillError) as exc_info:
        store.require_no_abandoned_runs()
    assert exc_info.value.code == "drill.left_behind"


def test_reports_a_short_write(tmp_path):
    script = (
        "import pathlib, resource; from sturdis.drill.journal import Journal;"
        "journal = Journal(pathlib.Path());"
        "resource.setrlimit(resource.RLIMIT_FSIZE, (500, 500)); journal._write(bytes(1000))"
    )
    command = [sys.executable, "-B", "-c", script]
    result = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, check=False)
    assert "File too large" in result.stderr


@pytest.mark.parametrize("exit_code", [0, 1])
def test_undoes_other_steps_after_a_hook_prints_invalid_utf8(tmp_path, exit_code):
    created_dir = tmp_path / "made"
    created_dir.mkdir()
    hook = RunHookCommand(("sh", "-c", rf"printf 'ger\344t' >&2; exit {exit_code}"))
    journal = Journal(tmp_path)
    journal.note(RemoveFolder(str(created_dir)))
    journal.note(hook)
    with pytest.raises(DrillError) if exit_code else nullcontext():
        journal.close()
    assert not created_dir.exists()
    assert read_open_steps(tmp_path) == ([hook] if exit_code else [])


def test_failed_undo_does_not_print_the_arguments_of_a_hook():
    with pytest.raises(DrillError) as exc_info:
        drill_journal.undo_step(RunHookCommand(("false", "-P", "s3cret")))
    assert "false" in exc_info.value.what
    assert "s3cret" not in f"{exc_info.value.what} {exc_info.value.why} {exc_info.value.do}"
