"""Clear errors on hosts with limited resources or unusual setups."""

import os
import signal
import subprocess

import pytest

from sturdis.deploy.up import host
from sturdis.deploy.up.supervisor import StopRequested
from tests.support.running import STURDIS, error_code, sturdis
from tests.support.servers import start_server

pytestmark = pytest.mark.tier("embedded")

NO_THREADS = "ulimit -s 4000000; ulimit -v 2000000"
"""A thread's stack is as long as the limit of stacks: here longer than all memory allowed."""


def test_simultaneous_signals_count_once():
    events: list[StopRequested] = []
    moments = iter([10.0, 10.001, 12.0, 12.05])
    with host.handle_stop_signals(events.append, lambda: next(moments)):
        for number in (signal.SIGTERM, signal.SIGTERM, signal.SIGTERM, signal.SIGINT):
            signal.raise_signal(number)
    terminate = StopRequested(signal.SIGTERM)
    interrupt = StopRequested(signal.SIGINT)
    assert events == [terminate, terminate, interrupt]


def test_second_sighup_does_not_kill_server():
    events: list[StopRequested] = []
    moments = iter([10.0, 11.0])
    with host.handle_stop_signals(events.append, lambda: next(moments)):
        signal.raise_signal(signal.SIGHUP)
        signal.raise_signal(signal.SIGHUP)
    assert events == [StopRequested(signal.SIGHUP)]


@pytest.mark.slow
@pytest.mark.tier("address-limit")
def test_thread_limit_gives_a_clean_error_and_no_leftovers(tmp_path):
    result = subprocess.run(
        ["sh", "-c", f'{NO_THREADS}; exec "$@"', "sh", *STURDIS, "up", "--ephemeral"],
        env={**os.environ, "TMPDIR": str(tmp_path)},
        capture_output=True, text=True, check=False,
    )  # fmt: skip
    assert result.returncode == 17
    assert error_code(result) == "machine.exhausted"
    assert list(tmp_path.iterdir()) == []


def test_recognizes_a_sentinel(tmp_path):
    (tmp_path / "sentinel.conf").touch()
    as_sentinel = f'exec "$0" {tmp_path}/sentinel.conf "$@" --sentinel'
    with start_server(tmp_path / "data", before=("sh", "-c", as_sentinel)) as server:
        address = f"redis://127.0.0.1:{server.port}"
        result = sturdis("verify", address)
    assert result.returncode == 13
    assert error_code(result) == "target.sentinel"
    assert f"{address} is a Sentinel that does not monitor any master" in result.stderr


def test_rejects_directory_name_with_a_newline(tmp_path):
    result = sturdis("up", "--data", str(tmp_path / "two\nlines"))
    assert result.returncode == 11
    assert error_code(result) == "data.not_writable"
    assert list(tmp_path.iterdir()) == []


@pytest.mark.slow
@pytest.mark.tier("mounts")
def test_user_without_home_must_specify_data_directory(tmp_path):
    homeless = ("unshare", "--user", "--map-user=12345", "env", "-u", "HOME")

    def run(*args: str) -> subprocess.CompletedProcess[str]:
        environ = {name: value for name, value in os.environ.items() if "XDG" not in name}
        command = [*homeless, *STURDIS, *args]
        return subprocess.run(command, env=environ, capture_output=True, text=True, check=False)

    assert error_code(run("verify", "redis://127.0.0.1:1")) == "target.unreachable"
    result = run("up")
    assert error_code(result) == "data.not_writable"
    assert "sturdis up --data DIR" in result.stderr
    with start_server(tmp_path / "data", "--appendonly", "yes") as server:
        url = f"redis://127.0.0.1:{server.port}"
        copied = run("copy", "--target", url, str(tmp_path / "copy"))
    assert copied.returncode == 0, copied.stderr
