"""`up` restarts processes that exit or hang, and notifies the user."""

import functools
import os
import pty
import re
import signal
import subprocess
import threading

import pytest

from sturdis.access.local import binaries, data_folder, ports
from sturdis.deploy.up import supervisor
from sturdis.deploy.up.host import ServerRunner
from sturdis.deploy.up.server_loop import run_server
from sturdis.deploy.up.supervisor import Notice
from sturdis.model.liveness import ServerTimeouts
from tests.support.running import (
    SERVERS,
    STURDIS,
    UpProcess,
    run_local_server,
    sturdis,
    with_sturdis,
    write_executable,
)
from tests.support.servers import WAIT_TIMEOUT_SECONDS, wait_until


@pytest.mark.slow
@pytest.mark.in_turns
@pytest.mark.parametrize("server", SERVERS)
def test_killed_server_restarts_with_its_data_and_a_notice(server, tmp_path):
    data = ("--data", str(tmp_path / "data"), "--server", server)
    with run_local_server(*data) as up:
        up.cli("set", "k", "v")
        for _round in range(3):
            os.kill(up.server_pid, signal.SIGKILL)
            ended = up.next_event("ended")
            assert ended["event"] == "ended"
            assert ended["status"] == -9
            assert ended["wait"] == 0
            started_in = up.next_event("serving")["seconds"]
            assert started_in > 0
            assert up.cli("get", "k") == "v"
            wait_until(functools.partial(serves_for, up, started_in + 1), "a second of serving")
        assert up.stop() == 0


def serves_for(up: UpProcess, seconds: float) -> bool:
    """Return whether a server has run for so long; its own count may be almost a second ahead."""
    return int(up.info("server")["uptime_in_seconds"]) - 1 > seconds


@pytest.mark.tier("embedded")
def test_server_restarts_after_shutdown():
    with run_local_server("--ephemeral", "--server", "embedded") as up:
        sturdis("cli", "--target", up.url, "shutdown")
        assert up.next_event("ended")["status"] == 0
        assert up.next_event("serving")
        assert up.cli("ping") == "PONG"


@pytest.mark.slow
@pytest.mark.tier("embedded")
def test_reports_restart_on_stderr(tmp_path):
    script = """
        kill -9 $(sturdis cli info server | tr -d '\\r' | sed -n s/process_id://p)
        until sturdis cli ping >/dev/null 2>&1; do :; done
    """
    result = sturdis(
        "up", "--ephemeral", "--server", "embedded", "--", "sh", "-c", script, env=with_sturdis()
    )
    assert result.returncode == 0
    assert "sturdis: the server was killed by signal 9, restarting now\n" in result.stderr
    assert "sturdis: the server is ready again after " in result.stderr


@pytest.mark.tier("embedded")
def test_failed_restarts_back_off(tmp_path):
    embedded = binaries.find_embedded()
    broken = tmp_path / "broken"
    server = write_executable(
        tmp_path / "server",
        f'[ "$1" != --version ] && [ -e {broken} ] && echo mend me && exit 3\nexec {embedded} "$@"',
    )
    with run_local_server("--data", str(tmp_path / "data"), "--server", server) as up:
        up.cli("set", "k", "v")
        broken.touch()
        os.kill(up.server_pid, signal.SIGKILL)
        assert up.next_event("ended")["status"] == -9
        second = up.next_event("ended")
        assert second["event"] == "ended"
        assert second["status"] == 3
        assert second["wait"] == 1
        assert second["last_words"].endswith("mend me")
        broken.unlink()
        assert up.next_event("serving")
        assert up.cli("get", "k") == "v"


@pytest.mark.tier("embedded")
def test_stop_interrupts_the_backoff(tmp_path):
    embedded = binaries.find_embedded()
    broken = tmp_path / "broken"
    server = write_executable(
        tmp_path / "server",
        f'[ "$1" != --version ] && [ -e {broken} ] && exit 3\nexec {embedded} "$@"',
    )
    with run_local_server("--data", str(tmp_path / "data"), "--server", server) as up:
        broken.touch()
        os.kill(up.server_pid, signal.SIGKILL)
        while up.next_event("ended")["wait"] < 2:
            pass
        assert up.stop() == 0


@pytest.mark.tier("embedded")
def test_server_that_hangs_is_replaced(tmp_path):
    folder = data_folder.open_folder(tmp_path / "data")
    embedded = binaries.find_embedded()
    assert embedded is not None
    address = ports.ProbeAddress(ports.LOOPBACK, ports.free_port(), folder.conf)
    conf = f"bind {address.host}\nport {address.port}\ndir {folder.path}\nappendonly yes\n"
    folder.write_conf(conf)
    command = ("sh", "-c", f"while [ ! -e {tmp_path}/done ]; do sleep 0.05; done")
    host = ServerRunner(binaries.inspect(embedded), folder, address, command, every=0.1)
    notices: list[Notice] = []
    serving_again = threading.Event()

    def notify(notice: Notice) -> None:
        notices.append(notice)
        if isinstance(
            notice, supervisor.PingReplyChanged
        ):  # stands for Ready: the flow is run without one
            os.kill(int(ports.server_info(address)["process_id"]), signal.SIGSTOP)
        if isinstance(notice, supervisor.Recovered):
            serving_again.set()

    limits = ServerTimeouts(start=20, stop=0.2, probe=0.1, silent_probes=3)
    thread = threading.Thread(
        target=run_server,
        args=(host, limits, lambda: supervisor.PingReplyChanged("+PONG"), notify),
        daemon=True,
    )
    thread.start()
    assert serving_again.wait(WAIT_TIMEOUT_SECONDS), notices
    (tmp_path / "done").touch()
    thread.join()
    folder.close()
    assert [type(notice) for notice in notices] == [
        supervisor.PingReplyChanged,
        supervisor.Unresponsive,
        supervisor.ExitedUnexpectedly,
        supervisor.Recovered,
    ]
    assert notices[2] == supervisor.ExitedUnexpectedly(-9, 0.0, notices[2].last_words)  # type: ignore[union-attr]


@pytest.fixture
def slow_to_load(tmp_path):
    """A folder with much data, and a server that takes its time to load it."""
    data = tmp_path / "data"
    with run_local_server("--data", str(data), "--server", "embedded") as up:
        up.cli("eval", "for i=1,20000 do redis.call('set', 'k'..i, 'v'..i) end", "0")
        up.cli("bgrewriteaof")
        wait_until(lambda: up.info("persistence")["aof_rewrite_in_progress"] == "0", "the rewrite")
    slowly = "--key-load-delay 50 --loading-process-events-interval-bytes 1024"
    script = f'[ "$1" = --version ] || set -- "$@" {slowly}\nexec {binaries.find_embedded()} "$@"'
    return data, write_executable(tmp_path / "slow-server", script)


@pytest.mark.slow
@pytest.mark.tier("embedded")
def test_reports_loading_progress_in_bytes(slow_to_load):
    data, server = slow_to_load
    with run_local_server("--data", str(data), "--server", server) as up:
        shares = [event["loaded"] / event["total"] for event in up.before]
        assert {event["event"] for event in up.before} == {"loading"}
        assert shares == sorted(shares)
        assert shares[0] < 0.5 < shares[-1] <= 1


@pytest.mark.slow
@pytest.mark.tier("embedded")
def test_on_a_terminal_loading_is_a_progress_bar(slow_to_load):
    data, server = slow_to_load
    ours, theirs = pty.openpty()
    free = ("--port", "0", "--metrics-port", "0")
    command = [*STURDIS, "up", "--data", str(data), "--server", server, *free, "--", "true"]
    with subprocess.Popen(command, stderr=theirs, stdout=subprocess.DEVNULL) as process:
        os.close(theirs)
        output = b""
        while part := read(ours):
            output += part
        assert process.wait() == 0
    os.close(ours)
    assert "━" in output.decode()
    assert re.search(r"Loading data .* \d+%, .*/s, .* left", output.decode())
    assert b"\r\x1b[Ksturdis: Redis is running" in output, "the bar is cleared"


def read(terminal: int) -> bytes:
    try:
        return os.read(terminal, 65536)
    except OSError:  # Linux' way to say that the other side is closed
        return b""
