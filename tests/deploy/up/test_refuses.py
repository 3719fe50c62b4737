"""Bad input to `up`: one clear error, the exit code as designed, data untouched."""

import os
import socket
import stat
import subprocess
import sys
import threading
from pathlib import Path

import pytest

from sturdis.access.local import binaries, ports
from tests.support.data_folders import read_files
from tests.support.running import (
    STURDIS,
    error_code,
    run_local_server,
    run_unprivileged,
    sturdis,
    write_executable,
)

UNPRIVILEGED = Path("/proc/sys/net/ipv4/ip_unprivileged_port_start")
FIRST_FREE_PORT = int(UNPRIVILEGED.read_text()) if UNPRIVILEGED.exists() else 0

pytestmark = pytest.mark.tier("embedded")


@pytest.fixture
def listener():
    with socket.create_server(("127.0.0.1", 0)) as listener:
        yield listener.getsockname()[1]


@pytest.mark.parametrize("option", ["--port", "--metrics-port"])
def test_port_in_use_suggests_the_port_option(option, listener, tmp_path):
    result = sturdis(
        "up",
        "--data",
        str(tmp_path / "d"),
        "--port",
        "0",
        "--metrics-port",
        "0",
        option,
        str(listener),
    )
    assert result.returncode == 12
    assert error_code(result) == "port.taken"
    assert f"port {listener} is already in use" in result.stderr
    assert f"choose another port with {option}" in result.stderr


def test_reports_port_used_by_another_redis(tmp_path):
    with run_local_server("--ephemeral", "--server", "embedded") as up:
        result = sturdis("up", "--ephemeral", "--port", str(up.ready["port"]))
    assert result.returncode == 12
    assert error_code(result) == "port.taken"
    assert "a Redis or Valkey server is listening on" in result.stderr


@pytest.mark.parametrize("reply", [b"$x\r\n", b"$-7\r\n", b"$99999999999\r\n"])
def test_handles_any_reply_from_a_port_in_use(reply):
    def respond() -> None:
        client, _address = taken.accept()
        with client:
            client.sendall(reply)
            client.recv(100)

    with socket.create_server(("127.0.0.1", 0)) as taken:
        answering = threading.Thread(target=respond)
        answering.start()
        with pytest.raises(ConnectionError, match="not a valid Redis reply"):
            ports.ping_port(*taken.getsockname())
        answering.join()


@pytest.mark.slow
@pytest.mark.skipif(not FIRST_FREE_PORT, reason="this system lets everyone listen on every port")
def test_rejects_privileged_port():
    result = run_unprivileged("up", "--ephemeral", "--port", "1")
    assert result.returncode == 12
    assert error_code(result) == "port.refused"


@pytest.mark.slow
@pytest.mark.tier("mounts")
@pytest.mark.parametrize("port", ["0", "6379"])
def test_reports_loopback_interface_down(port):
    command = ["unshare", "--map-root-user", "--net", *STURDIS, "up", "--ephemeral", "--port", port]
    result = subprocess.run(command, capture_output=True, text=True, check=False)
    assert result.returncode == 12
    assert error_code(result) == "port.refused"
    assert "ip link set lo up" in result.stderr


def test_rejects_directory_in_use_without_stopping_its_server(tmp_path):
    data = tmp_path / "data"
    with run_local_server("--data", str(data), "--server", "embedded") as up:
        up.cli("set", "k", "v")
        result = sturdis("up", "--data", str(data), "--port", "0", "--metrics-port", "0")
        assert result.returncode == 11
        assert error_code(result) == "data.locked"
        assert f"process {up.process.pid} {up.url}" in result.stderr
        assert up.cli("get", "k") == "v"


def test_rejects_unwritable_directory(tmp_path):
    data = tmp_path / "data"
    data.mkdir(mode=0o500)
    result = run_unprivileged("up", "--data", str(data))
    assert result.returncode == 11
    assert error_code(result) == "data.not_writable"
    assert stat.S_IMODE(data.stat().st_mode) == 0o500


@pytest.mark.parametrize("below", ["file", "file/deeper", "/proc/nothing/here"])
def test_path_that_cannot_be_a_directory_is_rejected(below, tmp_path):
    (tmp_path / "file").write_text("mine")
    data = Path(below) if below.startswith("/") else tmp_path / below
    result = sturdis("up", "--data", str(data), "--port", "0", "--metrics-port", "0")
    assert result.returncode == 11
    assert error_code(result) == "data.not_writable"
    assert (tmp_path / "file").read_text() == "mine"


def test_does_not_modify_directory_with_unrelated_files(tmp_path):
    (tmp_path / "letters").mkdir()
    (tmp_path / "dump.rdb").write_bytes(b"REDIS0010")
    before = read_files(tmp_path)
    result = sturdis("up", "--data", str(tmp_path), "--port", "0", "--metrics-port", "0")
    assert result.returncode == 11
    assert error_code(result) == "data.foreign"
    assert "found letters.\n" in result.stderr
    assert read_files(tmp_path) == before


@pytest.mark.parametrize("name", ["redis.conf", "server.log"])
def test_users_own_file_of_the_same_name_is_not_overwritten(name, tmp_path):
    (tmp_path / name).write_text("mine")
    result = sturdis("up", "--data", str(tmp_path), "--port", "0", "--metrics-port", "0")
    assert result.returncode == 11
    assert error_code(result) == "data.foreign"
    assert read_files(tmp_path) == {name: b"mine"}


def test_partial_record_of_a_killed_first_start_does_not_block(tmp_path):
    for name in ("up.lock", "sturdis.lock", "server.json.new"):
        (tmp_path / name).touch()
    with run_local_server("--data", str(tmp_path), "--server", "embedded") as up:
        assert up.cli("ping") == "PONG"


def test_failed_first_start_does_not_pin_the_server(tmp_path):
    data = tmp_path / "data"
    embedded = binaries.find_embedded()
    bad = write_executable(
        tmp_path / "bad", f'[ "$1" = --version ] && exec {embedded} --version\nexit 3'
    )
    result = sturdis(
        "up", "--data", str(data), "--server", bad, "--port", "0", "--metrics-port", "0"
    )
    assert result.returncode == 10
    assert error_code(result) == "server.exited"
    with run_local_server("--data", str(data)) as up:
        assert up.ready["server_path"] != bad


def test_rejects_same_port_for_server_and_metrics(listener):
    free = str(ports.free_port())
    result = sturdis("up", "--ephemeral", "--port", free, "--metrics-port", free)
    assert result.returncode == 12
    assert error_code(result) == "port.taken"


def test_data_from_unknown_server_requires_server_option(tmp_path):
    data = tmp_path / "data"
    with run_local_server("--data", str(data), "--server", "embedded") as up:
        up.cli("set", "k", "v")
    (data / "server.json").write_text("{")
    before = read_files(data / "appendonlydir")
    result = sturdis("up", "--data", str(data), "--port", "0", "--metrics-port", "0")
    assert result.returncode == 11
    assert error_code(result) == "data.unknown_server"
    assert read_files(data / "appendonlydir") == before
    with run_local_server("--data", str(data), "--server", "embedded") as up:
        assert up.cli("get", "k") == "v"


@pytest.mark.tier("redis-server")
def test_rejects_newer_data_before_starting_the_server(tmp_path):
    data = tmp_path / "data"
    with run_local_server("--data", str(data), "--server", "embedded") as up:
        up.cli("set", "k", "v")
    before = read_files(data)
    result = sturdis(
        "up", "--data", str(data), "--server", "redis-server", "--port", "0", "--metrics-port", "0"
    )
    assert result.returncode == 11
    assert error_code(result) == "data.newer_server"
    assert "or a newer version of valkey" in result.stderr
    assert read_files(data) == before


@pytest.mark.tier("redis-server")
def test_data_of_redis_seven_moves_to_the_embedded_server(tmp_path):
    data = tmp_path / "data"
    with run_local_server("--data", str(data), "--server", "redis-server") as up:
        up.cli("set", "k", "v")
    with run_local_server("--data", str(data), "--server", "embedded") as up:
        assert up.cli("get", "k") == "v"


@pytest.mark.parametrize(
    ("server", "status", "code"),
    [
        ("/nothing/here", 10, "server.missing"),
        ("no-such-server", 10, "server.missing"),
        ("/bin/cat", 10, "server.unknown"),
        ("/etc/passwd", 10, "server.missing"),
    ],
)
def test_rejects_program_that_is_not_a_server(server, status, code):
    result = sturdis("up", "--ephemeral", "--server", server)
    assert result.returncode == status
    assert error_code(result) == code


def test_server_that_is_too_old_is_rejected(tmp_path):
    old = write_executable(tmp_path / "redis-server", "echo 'Redis server v=6.2.14 sha=00000000:0'")
    result = sturdis("up", "--ephemeral", "--server", old)
    assert result.returncode == 10
    assert error_code(result) == "server.too_old"


def test_failed_start_shows_the_server_log(tmp_path):
    embedded = binaries.find_embedded()
    broken = write_executable(
        tmp_path / "valkey-server", f'exec {embedded} "$@" --no-such-setting 1'
    )
    version = write_executable(
        tmp_path / "wrapper",
        f'[ "$1" = --version ] && exec {embedded} --version\nexec {broken} "$@"',
    )
    result = sturdis("up", "--ephemeral", "--server", version)
    assert result.returncode == 10
    assert error_code(result) == "server.exited"
    assert "no-such-setting" in result.stderr


def test_reports_missing_server_that_the_data_needs(tmp_path):
    embedded = binaries.find_embedded()
    server = write_executable(tmp_path / "my-server", f'exec {embedded} "$@"')
    data = tmp_path / "data"
    with run_local_server("--data", str(data), "--server", server):
        pass
    Path(server).unlink()
    before = read_files(data)
    result = sturdis("up", "--data", str(data), "--port", "0", "--metrics-port", "0")
    assert result.returncode == 10
    assert error_code(result) == "server.missing"
    assert "last used with this data directory" in result.stderr
    assert read_files(data) == before


def test_misspelt_key_of_the_config_is_rejected_with_a_suggestion(tmp_path):
    spec = tmp_path / "x.yaml"
    spec.write_text("persistance: {}\n")
    result = sturdis("up", "--spec", str(spec))
    assert result.returncode == 2
    assert error_code(result) == "spec.invalid"
    assert 'line 1: unknown key "persistance"; did you mean "persistence"?' in result.stderr


@pytest.mark.parametrize("content", [None, b"name: \xff", b"#" * (1 << 20) + b"##"])
def test_rejects_unreadable_config(content, tmp_path):
    spec = tmp_path / "x.yaml"
    if content is not None:
        spec.write_bytes(content)
    result = sturdis("spec", "show", "--spec", str(spec))
    assert result.returncode == 2
    assert error_code(result) == "spec.unreadable"


@pytest.mark.parametrize(
    "arguments",
    [
        ("up", "--port", "70000"),
        ("up", "--port", "x"),
        ("up", "--prot", "1"),
        ("up", "--ephemeral", "--data", "d"),
        ("up", "--data", ""),
        ("up", "--server", ""),
        ("up", "--bind", ""),
        ("upp",),
        ("verify", "one", "two"),
        ("cli",),
        ("spec", "shwo"),
    ],
)
def test_rejects_invalid_command_line(arguments):
    result = sturdis(*arguments)
    assert result.returncode == 2
    assert error_code(result) == "usage"


def test_missing_command_starts_no_server(tmp_path):
    result = sturdis("up", "--data", str(tmp_path / "data"), "--", "no-such-command")
    assert result.returncode == 127
    assert error_code(result) == "command.not_found"
    assert not (tmp_path / "data").exists()


@pytest.mark.slow
def test_uses_config_file_in_current_directory(tmp_path):
    (tmp_path / "sturdis.yaml").write_text("memory: {maxmemory: 100Mi}\n")
    script = "sturdis cli config get maxmemory"
    result = subprocess.run(
        ["sh", "-c", f"sturdis up --ephemeral --server embedded -- {script}"],
        cwd=tmp_path,
        env={**os.environ, "PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}"},
        capture_output=True,
        text=True,
        check=True,
    )
    assert result.stdout == "maxmemory\n104857600\n"
