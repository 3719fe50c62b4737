"""`up --bind` and `--password-file` allow remote clients only with the password."""

import json
import os
import signal
import socket
import stat
import subprocess
import sys
from pathlib import Path

import pytest

from sturdis.access.local import binaries, ports
from sturdis.access.redis.client import RedisConnection
from sturdis.model import replies
from sturdis.model.address import Address
from tests.support.running import STURDIS, error_code, run_local_server, sturdis, write_executable
from tests.support.scrapes import scrape
from tests.support.verdicts import get_non_passing

PASSWORD = 'long "and" quoted\\secret'

pytestmark = pytest.mark.tier("embedded")


@pytest.fixture
def password_file(tmp_path):
    path = tmp_path / "password"
    path.write_text(f"{PASSWORD}\n")
    path.chmod(0o600)
    return str(path)


def test_listening_beyond_this_machine_needs_a_password(tmp_path):
    result = sturdis("up", "--data", str(tmp_path / "data"), "--bind", "0.0.0.0")
    assert result.returncode == 2
    assert error_code(result) == "usage"
    assert "\n    sturdis up --bind 0.0.0.0 --password-file FILE" in result.stderr
    assert not (tmp_path / "data").exists()


@pytest.mark.slow
def test_listens_externally_with_a_password(password_file):
    options = ("--ephemeral", "--server", "embedded", "--bind", "0.0.0.0")
    with run_local_server(*options, "--password-file", password_file) as up:
        rejected = sturdis("cli", "ping")
        assert rejected.returncode == 14
        assert error_code(rejected) == "access.denied"
        knows = {**os.environ, "REDISCLI_AUTH": PASSWORD}
        assert sturdis("cli", "ping", env=knows).stdout == "PONG\n"
        assert get_non_passing(env=knows)[1] == {}, "metrics too are read with the password"
        bind = sturdis("cli", "config", "get", "bind", env=knows).stdout
        assert bind == "bind\n0.0.0.0\n"
        assert PASSWORD not in json.dumps(up.ready)


def test_password_is_only_in_the_private_config_file(password_file, tmp_path):
    data = tmp_path / "data"
    options = ("--data", str(data), "--server", "embedded", "--password-file", password_file)
    with run_local_server(*options) as up:
        output = subprocess.run(["ps", "axww"], capture_output=True, text=True, check=True).stdout
        assert "quoted" not in output
        assert stat.S_IMODE((data / "redis.conf").stat().st_mode) == 0o600
        up.stop()
    for path in data.rglob("*"):
        assert path.name == "redis.conf" or not path.is_file() or b"quoted" not in path.read_bytes()


@pytest.mark.slow
def test_child_gets_the_password_and_printed_command_prompts_for_it(password_file):
    script = "sturdis cli ping; printenv REDIS_URL STURDIS_TARGET"
    result = sturdis(
        *("up", "--ephemeral", "--server", "embedded", "--password-file", password_file),
        *("--", "sh", "-c", script),
        env={**os.environ, "PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}"},
    )
    pong, url, target = result.stdout.splitlines()
    assert pong == "PONG"
    assert url.startswith("redis://:long%20%22and%22%20quoted%5Csecret@127.0.0.1:")
    assert target.startswith("redis://127.0.0.1:")
    assert "quoted" not in result.stderr


@pytest.mark.slow
def test_banner_names_a_password_and_never_shows_it(password_file):
    command = [*STURDIS, "up", "--ephemeral", "--server", "embedded"]
    command += ["--password-file", password_file]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as process:
        assert process.stdout is not None
        output = ""
        while "sturdis verify" not in output:
            output += (line := process.stdout.readline())
            assert line, output
        process.terminate()
    assert "PONG (password required)" in output
    assert "quoted" not in output


@pytest.mark.parametrize("content", ["", "\n", "two\nlines", "bell\a", None])
def test_file_without_a_password_is_rejected(content, tmp_path):
    path = tmp_path / "password"
    if content is not None:
        path.write_text(content)
    result = sturdis("up", "--ephemeral", "--password-file", str(path))
    assert result.returncode == 14
    assert error_code(result) == "access.unreadable"


def test_address_of_another_machine_is_rejected(password_file):
    options = ("--bind", "203.0.113.1", "--password-file", password_file)
    result = sturdis("up", "--ephemeral", *options)
    assert result.returncode == 12
    assert error_code(result) == "port.refused"
    assert "cannot listen on 203.0.113.1" in result.stderr


@pytest.mark.tier("address-limit")
def test_reports_too_little_memory_to_start(tmp_path):
    kibibytes = 20_000  # of address space: enough for the program, too little to run
    limited = f'[ "$1" = --version ] || ulimit -v {kibibytes}'
    server = write_executable(
        tmp_path / "server", f'{limited}\nexec {binaries.find_embedded()} "$@"'
    )
    free = ("--port", "0", "--metrics-port", "0")
    result = sturdis("up", "--data", str(tmp_path / "data"), "--server", server, *free)
    assert result.returncode == 10
    assert error_code(result) == "server.exited"


def test_password_is_not_sent_to_a_process_that_took_the_port(password_file, tmp_path):
    embedded = binaries.find_embedded()
    again = tmp_path / "again"
    go = tmp_path / "go"
    script = f"""
        [ "$1" = --version ] && exec {embedded} --version
        while [ -e {again} ] && [ ! -e {go} ]; do sleep 0.1; done
        touch {again}
        exec {embedded} "$@"
    """
    server = write_executable(tmp_path / "server", script)
    options = ("--data", str(tmp_path / "data"), "--port", str(ports.free_port()))
    with run_local_server(*options, "--server", server, "--password-file", password_file) as up:
        port = int(up.ready["port"])
        with RedisConnection(Address("127.0.0.1", port, password=PASSWORD)) as conn:
            info = replies.parse(replies.as_text(conn.call("INFO", "server")))
        os.kill(int(info["process_id"]), signal.SIGKILL)
        assert up.next_event("ended")
        with socket.create_server(("127.0.0.1", port)) as squatter:
            scraped = scrape(up.ready["metrics"])
            squatter.settimeout(0)
            with pytest.raises(BlockingIOError):
                squatter.accept()
        assert scraped.value("redis_up") == 0
        go.touch()
        assert up.next_event("serving")
        assert scrape(up.ready["metrics"]).value("redis_up") == 1


def test_password_socket_is_in_a_private_directory(tmp_path):
    short = f"/tmp/sturdis-{os.geteuid()}/7.sock"  # noqa: S108  its name is the point
    assert ports.choose_socket_path(tmp_path / ("a long home" * 10), 7) == short
    open_to_all = tmp_path / "open"
    open_to_all.mkdir()
    open_to_all.chmod(0o777)
    assert ports.choose_socket_path(open_to_all, 7) == short
