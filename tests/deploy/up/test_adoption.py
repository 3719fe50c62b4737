"""What becomes of the server when `up` itself is killed."""

import json
import os
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from sturdis.access.local import binaries, process
from sturdis.access.local.process import AdoptedProcess
from tests.support.processes import EXEC_OUTLIVING_PARENT, has_exited
from tests.support.running import error_code, run_local_server, sturdis, write_executable
from tests.support.servers import WAIT_TIMEOUT_SECONDS, wait_until


@pytest.mark.tier("proc")
def test_detects_exit_of_an_unreaped_adopted_process():
    with subprocess.Popen(["sleep", "60"]) as child:
        adopted = AdoptedProcess(child.pid)
        with pytest.raises(subprocess.TimeoutExpired):
            adopted.wait(0.01)
        adopted.kill()
        assert adopted.wait(WAIT_TIMEOUT_SECONDS) == 0
        assert Path(f"/proc/{child.pid}/stat").read_text().split()[2] == "Z"
    assert adopted.wait(0) == 0


@pytest.mark.tier("proc")
def test_process_has_not_exited_until_its_last_thread_has():
    program = (
        "import ctypes, signal, threading;"
        "threading.Thread(target=signal.pause).start();"
        "ctypes.CDLL(None).pthread_exit(None)"
    )
    with subprocess.Popen([sys.executable, "-c", program]) as child:
        try:
            wait_until(lambda: process.process_state(child.pid) == "Z", "the main thread ends")
            assert not process.has_exited(child.pid)
        finally:
            child.kill()
        wait_until(lambda: process.has_exited(child.pid), "the other thread ends")


@pytest.mark.tier("setpriv")
@pytest.mark.tier("embedded")
def test_killing_supervisor_stops_its_server_and_allows_a_new_start(tmp_path):
    data = tmp_path / "data"
    with run_local_server("--data", str(data), "--server", "embedded") as up:
        up.cli("set", "k", "v")
        server = up.server_pid
        up.process.kill()
        up.process.wait()
        wait_until(lambda: has_exited(server), "the server's end")
    with run_local_server("--data", str(data)) as restarted:
        assert restarted.cli("get", "k") == "v"


@pytest.fixture
def left_behind(tmp_path):
    """A server whose `up` was killed where the system could not end it with that."""
    script = f'{EXEC_OUTLIVING_PARENT} {binaries.find_embedded()} "$@" <&-'
    server = write_executable(tmp_path / "server", script)
    with run_local_server("--data", str(tmp_path / "data"), "--server", server) as up:
        up.cli("set", "k", "v")
        pid = up.server_pid
        up.process.kill()
        up.process.wait()
        yield up, pid
    if not has_exited(pid):
        os.kill(pid, signal.SIGKILL)


@pytest.mark.tier("embedded")
def test_orphaned_server_keeps_its_directory_and_can_be_adopted(left_behind, tmp_path):
    up, pid = left_behind
    result = sturdis("up", "--data", str(tmp_path / "data"), "--port", "0", "--metrics-port", "0")
    assert result.returncode == 11
    assert error_code(result) == "data.locked"
    assert f"process {pid} is still listening at {up.url}" in result.stderr
    assert f"saves its data first:\n    kill {pid}\n" in result.stderr
    assert f"\n    sturdis up --data {tmp_path / 'data'} --adopt\n" in result.stderr
    assert sturdis("verify").returncode == 13, "an up that is gone is not found"
    assert not has_exited(pid)


@pytest.mark.tier("embedded")
def test_lock_detects_dead_supervisor_despite_pid_reuse(left_behind, tmp_path):
    _up, pid = left_behind
    lock = tmp_path / "data" / "sturdis.lock"
    lock.write_text(json.dumps(json.loads(lock.read_text()) | {"up": os.getpid()}))
    result = sturdis("up", "--data", str(tmp_path / "data"), "--port", "0", "--metrics-port", "0")
    assert result.returncode == 11
    assert error_code(result) == "data.locked"
    assert f"saves its data first:\n    kill {pid}\n" in result.stderr


@pytest.mark.slow
@pytest.mark.tier("embedded")
def test_adopted_server_keeps_running_under_supervision(left_behind, tmp_path):
    up, pid = left_behind
    with run_local_server("--data", str(tmp_path / "data"), "--adopt") as adopter:
        assert adopter.ready["url"] == up.url
        assert adopter.ready["chosen"] == "adopted: it was left running when Sturdis was killed"
        assert adopter.server_pid == pid
        assert adopter.cli("get", "k") == "v"
        second = sturdis("up", "--data", str(tmp_path / "data"), "--adopt")
        assert second.returncode == 11
        assert error_code(second) == "data.locked"
        os.kill(pid, signal.SIGKILL)
        assert adopter.next_event("ended")
        assert adopter.next_event("serving")
        assert adopter.server_pid != pid
        assert adopter.cli("get", "k") == "v"
        assert adopter.stop() == 0


@pytest.mark.tier("embedded")
def test_adopting_process_stops_adopted_server(left_behind, tmp_path):
    _up, pid = left_behind
    with run_local_server("--data", str(tmp_path / "data"), "--adopt") as adopter:
        assert adopter.stop() == 0
    assert has_exited(pid)


@pytest.mark.tier("embedded")
def test_server_without_its_append_only_file_is_not_adopted(left_behind, tmp_path):
    up, _pid = left_behind
    up.cli("config", "set", "appendonly", "no")
    result = sturdis("up", "--data", str(tmp_path / "data"), "--adopt", "--metrics-port", "0")
    assert result.returncode == 11
    assert error_code(result) == "data.locked"
    assert "its append-only file is turned off" in result.stderr
    assert up.cli("get", "k") == "v"


@pytest.mark.tier("embedded")
def test_server_that_does_not_answer_is_not_adopted(left_behind, tmp_path):
    _up, pid = left_behind
    os.kill(pid, signal.SIGSTOP)
    result = sturdis("up", "--data", str(tmp_path / "data"), "--adopt", "--metrics-port", "0")
    assert result.returncode == 11
    assert error_code(result) == "data.locked"
    assert f"kill {pid}" in result.stderr
    assert not has_exited(pid)


@pytest.mark.tier("embedded")
def test_adopt_starts_new_server_if_none_is_running(tmp_path):
    with run_local_server(
        "--data", str(tmp_path / "data"), "--server", "embedded", "--adopt"
    ) as up:
        assert up.ready["chosen"] == "specified with --server"
