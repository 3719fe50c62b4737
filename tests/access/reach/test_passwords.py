"""Where a password may come from, and that it is never shown."""

import os
import pty
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.running import STURDIS, error_code, sturdis
from tests.support.servers import start_server
from tests.support.terminals import read_until_closed, with_controlling_terminal

pytestmark = pytest.mark.tier("embedded")

SECRET = "s3cr3t ü"


@pytest.fixture(scope="module")
def closed(tmp_path_factory) -> Iterator[str]:
    """A server that demands a password: `redis://…`."""
    folder = tmp_path_factory.mktemp("closed")
    with start_server(folder, "--requirepass", SECRET, ready="") as server:
        yield f"redis://127.0.0.1:{server.port}"


def password_file(folder: Path, content: bytes, mode: int = 0o600) -> str:
    path = folder / "my password"
    path.write_bytes(content)
    path.chmod(mode)
    return str(path)


def ping(url: str, *options: str) -> subprocess.CompletedProcess[str]:
    answer = sturdis("cli", "--target", url, *options, "ping")
    assert SECRET not in answer.stdout + answer.stderr
    return answer


@pytest.mark.parametrize("end", ["", "\n", "\r\n\r\n"])
def test_password_file_may_end_in_a_newline(closed, tmp_path, end):
    path = password_file(tmp_path, f"{SECRET}{end}".encode())
    answer = ping(closed, "--password-file", path)
    assert (answer.stdout, answer.stderr) == ("PONG\n", "")


def test_a_space_at_the_end_is_part_of_the_password(closed, tmp_path):
    answer = ping(closed, "--password-file", password_file(tmp_path, f"{SECRET} \n".encode()))
    assert (answer.returncode, error_code(answer)) == (14, "access.denied")


def test_a_password_need_not_be_utf8(tmp_path):
    path = password_file(tmp_path, b"\xff\xfe")
    with start_server(tmp_path / "server") as server:
        server.call("ACL", "SETUSER", "raw", "on", "~*", "&*", "+@all", b">\xff\xfe")
        url = f"redis://raw@127.0.0.1:{server.port}"
        assert ping(url, "--password-file", path).stdout == "PONG\n"
        answer = sturdis("verify", "-v", "--write", url, "--password-file", path)
        assert "pass[bullmq.job]" in answer.stdout


@pytest.mark.slow
@pytest.mark.parametrize("path", ["-", "/dev/stdin"])
def test_a_password_comes_through_a_pipe(closed, path):
    command = [*STURDIS, "cli", "--target", closed, "--password-file", path, "ping"]
    answer = subprocess.run(command, input=SECRET, capture_output=True, text=True, check=True)
    assert (answer.stdout, answer.stderr) == ("PONG\n", "")


def test_password_prompt_does_not_echo(closed):
    leader, follower = pty.openpty()
    command = [*STURDIS, "cli", "--target", closed, "--password-file", "-", "ping"]
    with subprocess.Popen(
        with_controlling_terminal(command),
        stdin=follower,
        stdout=subprocess.PIPE,
        stderr=follower,
        text=True,
    ) as process:
        shown = b""
        while not shown.endswith(b"Password: "):
            shown += os.read(leader, 100)
        os.write(leader, f"{SECRET}\n".encode())
        os.close(follower)
        shown += read_until_closed(leader)
        assert process.communicate()[0] == "PONG\n"
    assert shown.decode().split() == ["Password:"]
    os.close(leader)


def test_warns_of_world_readable_password_file(closed, tmp_path):
    path = password_file(tmp_path, SECRET.encode(), mode=0o644)
    answer = ping(closed, "--password-file", path)
    assert answer.stdout == "PONG\n"
    assert answer.stderr.startswith("warning: other users of this machine can read")
    assert path in answer.stderr


def test_password_in_the_address_works_with_a_warning(closed):
    answer = ping(closed.replace("//", "//:s3cr3t%20%C3%BC@"))
    assert answer.stdout == "PONG\n"
    assert answer.stderr.startswith(
        "warning: other users of this machine can see the password in the process list"
    )
    environ = {**os.environ, "STURDIS_TARGET": closed.replace("//", "//:s3cr3t%20%C3%BC@")}
    quiet = sturdis("cli", "ping", env=environ)
    assert (quiet.stdout, quiet.stderr) == ("PONG\n", "")


def test_rejects_empty_password_file(closed, tmp_path):
    for path in (
        str(tmp_path / "missing"),
        str(tmp_path),
        password_file(tmp_path, b"\n"),
        "/dev/zero",
        "",
    ):
        answer = ping(closed, "--password-file", path)
        assert (answer.returncode, error_code(answer)) == (14, "access.unreadable"), path


def test_rejects_two_passwords(closed, tmp_path):
    path = password_file(tmp_path, SECRET.encode())
    answer = ping(closed.replace("//", "//:x@"), "--password-file", path)
    assert (answer.returncode, error_code(answer)) == (2, "usage")


def test_suggested_commands_prompt_for_the_password_again(closed, tmp_path):
    path = password_file(tmp_path, SECRET.encode())
    asked = sturdis("verify", closed.replace("//", "//:s3cr3t%20%C3%BC@")).stdout
    assert f" sturdis cli {closed} --password-file - config set " in asked
    read = sturdis("verify", closed, "--password-file", path).stdout
    assert f"--password-file '{path}' config set " in read
    assert SECRET not in asked + read


@pytest.mark.slow
@pytest.mark.parametrize("verb", [("status",), (), ("up", "--ephemeral", "--"), ("repair",)])
@pytest.mark.parametrize("address", ["redis://:s3/cr@et@h", "unix://app:s3/cr@et@/r.sock"])
def test_a_mistyped_command_is_not_repeated_with_its_password(verb, address):
    for json in ((), ("--json",)) if verb else ((),):
        answer = sturdis(*verb[:1], *json, *verb[1:], address)
        told = answer.stdout + answer.stderr
        assert answer.returncode, told
        assert "…@" in told or "\\u2026@" in told
        assert "s3/cr" not in told
