"""`sturdis cli` without a command: a prompt on a terminal."""

import os
import pty
import subprocess

import pytest

from sturdis.cli.redis_cli import prompt
from tests.support.running import STURDIS, error_code, sturdis
from tests.support.sentinels import sentinel
from tests.support.servers import start_server
from tests.support.terminals import read_until_closed


@pytest.mark.parametrize(
    ("line", "secret"),
    [
        ("AUTH s3cr3t", True),
        ("hello 3 auth default s3cr3t", True),
        ('config set "requirepass" s3cr3t', True),
        ("acl setuser app >s3cr3t", True),
        ("migrate h 6379 k 0 1000 AUTH2 app s3cr3t", True),
        ("config set primaryauth s3cr3t", True),
        ("sentinel set main auth-pass s3cr3t", True),
        ("sentinel config set sentinel-pass s3cr3t", True),
        ("config set maxmemory 1gb", False),
        ("get author", False),
    ],
)
def test_recognizes_commands_that_may_hold_a_password(line, secret):
    assert prompt.has_secret(line) is secret


def type_lines(url: str, lines: list[str], home) -> str:
    leader, follower = pty.openpty()
    environ = {**os.environ, "HOME": str(home), "XDG_STATE_HOME": str(home)}
    with subprocess.Popen(
        [*STURDIS, "cli", "--target", url],
        stdin=follower,
        stdout=follower,
        stderr=follower,
        env=environ,
    ) as process:
        os.close(follower)
        output = b""
        for line in [*lines, "exit"]:
            while not output.endswith(b"> "):
                output += os.read(leader, 1000)
            os.write(leader, f"{line}\n".encode())
            output += os.read(leader, 1)
        read_until_closed(leader)
        assert process.wait() == 0
    os.close(leader)
    return output.decode()


@pytest.mark.tier("embedded")
@pytest.mark.parametrize(
    ("lines", "db"),
    [
        (["select 2", "multi", "select 3", "discard"], 2),
        (["multi", "select 3", "select 99999", "exec"], 3),
        (["select 2", "multi", "select x", "exec"], 2),
        (["select 2", "reset"], 0),
    ],
)
def test_prompt_shows_the_database_in_use(tmp_path, lines, db):
    with start_server(tmp_path / "data") as server:
        url = f"redis://127.0.0.1:{server.port}"
        text = type_lines(url, [*lines, "client info"], tmp_path)
    assert f" db={db} " in text
    assert text.endswith(f"{url}[{db}]> e" if db else f"{url}> e")


@pytest.mark.tier("embedded")
@pytest.mark.parametrize(
    ("path", "lines", "db"), [("", ["select 2"], 2), ("/3", [], 3), ("/3", ["select 0"], 0)]
)
def test_keeps_the_database_after_reconnecting_through_a_sentinel(tmp_path, path, lines, db):
    disconnect = ["quit now", "get k"]
    with (
        start_server(tmp_path / "data") as server,
        sentinel(tmp_path / "sentinel", main=server.port) as watcher,
    ):
        url = f"redis://127.0.0.1:{watcher.port}{path}"
        type_lines(url, [*lines, *disconnect, "set k v"], tmp_path)
        result = sturdis("cli", f"redis://127.0.0.1:{server.port}/{db}", "get", "k")
    assert result.stdout == "v\n"


@pytest.mark.tier("embedded")
def test_prompt_runs_commands_and_keeps_passwords_out_of_history(tmp_path):
    lines = ["set k 'a b'", "config set requirepass s3cr3t", "get 'k", "select 2", "subscribe x"]
    with start_server(tmp_path / "data") as server:
        url = f"redis://127.0.0.1:{server.port}"
        text = type_lines(url, lines, tmp_path)
    assert "OK" in text
    assert "cannot parse the command" in text
    assert f"{url}[2]> " in text
    assert "subscribe x is not supported" in text
    history = (tmp_path / "sturdis" / "cli_history").read_text().replace("\\040", " ")  # libedit
    assert "set k 'a b'" in history
    assert "s3cr3t" not in history


def test_without_a_terminal_a_command_is_needed():
    result = sturdis("cli", "--target", "redis://127.0.0.1:1")
    assert result.returncode == 2
    assert error_code(result) == "usage"
