"""`sturdis up -d`, `status` and `down`."""

import json
import os
import re
import signal
import socket
from concurrent.futures import ThreadPoolExecutor

import pytest

from tests.support.running import error_code, run_local_server, sturdis

FREE = ("--port", "0", "--metrics-port", "0")

pytestmark = pytest.mark.tier("embedded")


def test_background_server_is_found_and_stopped(tmp_path):
    environ = {**os.environ, "HOME": str(tmp_path), "XDG_STATE_HOME": str(tmp_path / "state")}
    none = sturdis("status", env=environ)
    assert none.returncode == 1
    assert none.stdout.splitlines()[0] == "No local server is running"
    folder = ("--data", str(tmp_path / "data"), "--server", "embedded")
    backup = ("--archive", str(tmp_path / "backup"), "--keep", "1d")
    started = sturdis("up", "-d", *FREE, *folder, *backup, env=environ)
    assert started.returncode == 0, started
    assert len(started.stdout.splitlines()) < 24
    assert "sturdis down" in started.stdout
    try:
        (entry,) = json.loads(sturdis("status", "--json", env=environ).stdout)
        assert entry["target"] in started.stdout
        assert entry["data"] == str(tmp_path / "data")
        assert entry["trouble"] is None
        rerun = sturdis("up", "-d", *FREE, *folder, env=environ)
        assert rerun.returncode == 11
        assert error_code(rerun) == "data.locked"
        elsewhere = sturdis("down", "redis://127.0.0.1:1", env=environ)
        assert elsewhere.returncode == 2
        assert error_code(elsewhere) == "usage"
    finally:
        ended = sturdis("down", env=environ)
    assert ended.stdout.splitlines()[0] == f"Stopped Redis at {entry['target']}"
    assert sturdis("down", env=environ).stdout == "No local server is running\n"


@pytest.mark.slow
def test_status_reports_a_server_with_a_password_as_running(tmp_path):
    (tmp_path / "password").write_text("secret")
    options = ("--server", "embedded", "--password-file", str(tmp_path / "password"))
    assert sturdis("up", "-d", *FREE, "--data", str(tmp_path / "data"), *options).returncode == 0
    try:
        anonymous = sturdis("status")
        logged_in = sturdis("status", env={**os.environ, "REDISCLI_AUTH": "secret"})
    finally:
        sturdis("down")

    assert anonymous.returncode == 0
    assert "Set REDISCLI_AUTH" in anonymous.stdout
    assert "Uptime" in logged_in.stdout


def start_and_stop(*words):
    result = sturdis("up", "-d", *FREE, "--server", "embedded", *words)
    assert sturdis("down").returncode == 0
    assert result.returncode == 0, result
    return result


@pytest.mark.slow
def test_down_fails_if_the_server_is_killed_before_it_has_saved(tmp_path):
    with run_local_server("--data", str(tmp_path / "data"), "--server", "embedded") as server:
        (pid,) = re.findall(r"process_id:(\d+)", server.cli("info", "server"))
        os.kill(int(pid), signal.SIGSTOP)
        result = sturdis("down", server.url)
    assert error_code(result) == "server.exited"
    assert "Stopped Redis" not in result.stdout


def test_background_start_reports_repairs_and_notes(tmp_path):
    data = tmp_path / "data"
    with run_local_server("--data", str(data), "--server", "embedded") as server:
        server.cli("set", "k", "v")
    (increment,) = data.glob("appendonlydir/*.incr.aof")
    with increment.open("ab") as aof:
        aof.write(b"*3\r\n$3\r\nSET")
    data.chmod(0o755)
    result = start_and_stop("--data", str(data))
    assert "the removed data is saved in" in result.stderr
    assert "Redis is running" not in result.stderr
    assert "other users on this machine" in result.stdout


def test_background_start_reports_that_monitoring_cannot_start():
    with socket.create_server(("127.0.0.1", 0)) as listener:
        port = listener.getsockname()[1]
        result = start_and_stop("--ephemeral", "--watch-port", str(port))
    assert "monitoring was not started" in result.stderr
    assert "Dashboard" not in result.stdout


@pytest.mark.slow
def test_failed_start_does_not_print_the_log_of_another_server(tmp_path):
    up = ("up", "-d", *FREE, "--ephemeral", "--server", "embedded")
    password_pipe = tmp_path / "password"
    os.mkfifo(password_pipe)
    with ThreadPoolExecutor() as pool:
        failing_start = pool.submit(sturdis, *up, "--password-file", str(password_pipe))
        # Its background process waits until the pipe is closed, and rejects the empty password.
        with password_pipe.open("w"):
            assert sturdis(*up).returncode == 0
            assert sturdis("down").returncode == 0
    result = failing_start.result()
    assert "Redis is running" not in result.stderr
    assert result.stderr.startswith("error[")


@pytest.mark.parametrize("words", [("--spec", "-"), ("--password-file", "-"), ("--", "true")])
def test_background_rejects_options_that_need_a_terminal(words):
    result = sturdis("up", "-d", *words)
    assert result.returncode == 2
    assert error_code(result) == "usage"
