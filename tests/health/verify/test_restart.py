"""Tests that `verify --restart` restarts a real server without losing data."""

import contextlib
import json
import os
import pty
import subprocess

import pytest

from sturdis.health.verify.redis_target import RedisTarget
from sturdis.health.verify.restart import restart_server
from sturdis.model.address import Address
from sturdis.model.facts import RefusedAttempt, RestartTestResult, Unavailable
from tests.support.running import SERVERS, STURDIS, error_code, run_local_server, sturdis
from tests.support.servers import LOOPBACK, WAIT_TIMEOUT_SECONDS, start_server

CHECK = "persistence.restart"


def get_restart_check(result: subprocess.CompletedProcess[str]) -> dict[str, str]:
    check: dict[str, str]
    (check,) = (entry for entry in json.loads(result.stdout)["checks"] if entry["id"] == CHECK)
    return check


@pytest.mark.slow
@pytest.mark.parametrize("server", SERVERS)
def test_up_keeps_data_across_a_restart(server):
    with run_local_server("--ephemeral", "--server", server) as up:
        up.cli("set", "mine", "1")
        before = up.info("server")["run_id"]
        result = sturdis("verify", "--restart", "--yes", "--json")
        assert result.returncode == 0
        assert get_restart_check(result)["verdict"] == "pass"
        assert "down for" in get_restart_check(result)["seen"]
        assert "SHUTDOWN" in result.stderr, "the plan"
        assert up.info("server")["run_id"] != before
        assert up.cli("keys", "*") == "mine"
        assert up.cli("get", "mine") == "1"


@pytest.mark.tier("embedded")
def test_aof_damaged_before_the_restart_loses_nothing(tmp_path):
    with run_local_server("--data", str(tmp_path / "data"), "--server", "embedded") as up:
        for number in range(20):
            up.cli("set", f"key{number}", "value")
        (increment,) = (tmp_path / "data/appendonlydir").glob("*.incr.aof")
        with increment.open("r+b") as file:
            file.seek(100)
            file.write(b"XXXXXXXX")
        assert sturdis("verify", up.url, "--restart", "--yes").returncode == 0
        assert up.cli("dbsize") == "20"


@pytest.mark.tier("embedded")
def test_dry_run_writes_nothing_to_a_server_that_cannot_be_restarted(tmp_path):
    with start_server(tmp_path / "data") as server:
        url = f"redis://{LOOPBACK}:{server.port}"
        result = sturdis("verify", url, "--restart", "--write", "--dry-run", "--json")
        persistence = sturdis("cli", url, "info", "persistence").stdout
    assert json.loads(result.stdout)["dry_run"]
    assert "rdb_changes_since_last_save:0" in persistence


@pytest.mark.tier("embedded")
def test_restart_requires_confirmation():
    with run_local_server("--ephemeral", "--server", "embedded") as up:
        before = up.info("server")["run_id"]
        result = sturdis("verify", "--restart")
        assert result.returncode == 2
        assert result.stdout == ""
        error_text = result.stderr[result.stderr.index("error[") :]
        assert error_code(subprocess.CompletedProcess([], 2, "", error_text)) == "usage.not_agreed"
        assert up.info("server")["run_id"] == before


@pytest.mark.slow
@pytest.mark.tier("embedded")
@pytest.mark.parametrize(("says", "status", "restarted"), [("y", 0, True), ("n", 2, False)])
def test_prompts_on_a_terminal(says, status, restarted):
    with run_local_server("--ephemeral", "--server", "embedded") as up:
        before = up.info("server")["run_id"]
        leader, follower = pty.openpty()
        process = subprocess.Popen(
            [*STURDIS, "verify", "--restart"],
            stdin=follower,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            text=True,
        )
        os.write(leader, f"{says}\n".encode())
        _printed, prompt = process.communicate()
        os.close(leader)
        os.close(follower)  # Last, because macOS can otherwise wait until the echo is read.
        assert process.returncode == status
        assert "Restart it?" in prompt
        assert (up.info("server")["run_id"] != before) == restarted


@pytest.mark.tier("embedded")
def test_rejects_restart_that_would_lose_data():
    with run_local_server("--ephemeral", "--server", "embedded") as up:
        before = up.info("server")["run_id"]
        up.cli("config", "set", "appendonly", "no")
        result = sturdis("verify", "--restart", "--yes", "--json")
        assert result.returncode == 1
        assert get_restart_check(result)["verdict"] == "unknown"
        assert "persistence.appendonly" in get_restart_check(result)["seen"]
        assert up.info("server")["run_id"] == before


@pytest.mark.tier("embedded")
def test_unsupervised_server_is_not_restarted(tmp_path):
    with start_server(tmp_path, "--appendonly", "yes") as server:
        result = sturdis("verify", "--restart", "--json", f"redis://127.0.0.1:{server.port}")
        assert get_restart_check(result)["verdict"] == "n/a"
        assert "SHUTDOWN" not in result.stderr
        assert server.process.poll() is None


@pytest.mark.tier("embedded")
def test_detects_empty_restart_by_the_lost_marker(tmp_path):
    with contextlib.ExitStack() as stack:
        first = stack.enter_context(start_server(tmp_path / "one", "--appendonly", "yes"))

        def swap() -> None:
            first.kill()
            stack.enter_context(start_server(tmp_path / "two", port=first.port))

        seen = restart_server(Address(LOOPBACK, first.port), swap, WAIT_TIMEOUT_SECONDS)
    assert isinstance(seen, RestartTestResult)
    assert seen.read is None
    assert seen.written


@pytest.mark.tier("embedded")
def test_reports_server_that_does_not_return(tmp_path):
    with start_server(tmp_path) as server:
        seen = restart_server(Address(LOOPBACK, server.port), server.kill, 0.2)
    assert isinstance(seen, RefusedAttempt)
    assert "did not come back" in seen.reason


@pytest.mark.slow
@pytest.mark.parametrize("program", SERVERS)
@pytest.mark.parametrize("rule", ["-shutdown", "-set", "-info"])
def test_denied_restart_leaves_the_server_running_and_clean(tmp_path, program, rule):
    with start_server(tmp_path, server=program) as server:
        server.call("ACL", "SETUSER", "looker", "on", "nopass", "~*", "&*", "+@all", rule)
        user = Address(LOOPBACK, server.port, username="looker", password="any")
        assert isinstance(RedisTarget(user).restart(), Unavailable)
        assert server.process.poll() is None
        assert server.call("DBSIZE") == 0
