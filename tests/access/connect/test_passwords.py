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
def protected_url(tmp_path_factory) -> Iterator[str]:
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
    result = sturdis("cli", "--target", url, *options, "ping")
    assert SECRET not in result.stdout + result.stderr
    return result


@pytest.mark.parametrize("end", ["", "\n", "\r\n\r\n"])
def test_password_file_may_end_in_a_newline(protected_url, tmp_path, end):
    path = password_file(tmp_path, f"{SECRET}{end}".encode())
    result = ping(protected_url, "--password-file", path)
    assert result.stdout == "PONG\n"
    assert result.stderr == ""


def test_space_at_the_end_is_part_of_the_password(protected_url, tmp_path):
    result = ping(
        protected_url, "--password-file", password_file(tmp_path, f"{SECRET} \n".encode())
    )
    assert result.returncode == 14
    assert error_code(result) == "access.denied"


def test_password_need_not_be_utf8(tmp_path):
    path = password_file(tmp_path, b"\xff\xfe")
    with start_server(tmp_path / "server") as server:
        server.call("ACL", "SETUSER", "raw", "on", "~*", "&*", "+@all", b">\xff\xfe")
        url = f"redis://raw@127.0.0.1:{server.port}"
        assert ping(url, "--password-file", path).stdout == "PONG\n"
        result = sturdis("verify", "-v", "--write", url, "--password-file", path)
        assert "pass[bullmq.job]" in result.stdout


@pytest.mark.slow
@pytest.mark.parametrize("path", ["-", "/dev/stdin"])
def test_reads_password_from_pipe(protected_url, path):
    command = [*STURDIS, "cli", "--target", protected_url, "--password-file", path, "ping"]
    result = subprocess.run(command, input=SECRET, capture_output=True, text=True, check=True)
    assert result.stdout == "PONG\n"
    assert result.stderr == ""


def test_password_prompt_does_not_echo(protected_url):
    leader, follower = pty.openpty()
    command = [*STURDIS, "cli", "--target", protected_url, "--password-file", "-", "ping"]
    with subprocess.Popen(
        with_controlling_terminal(command),
        stdin=follower,
        stdout=subprocess.PIPE,
        stderr=follower,
        text=True,
    ) as process:
        output = b""
        while not output.endswith(b"Password: "):
            output += os.read(leader, 100)
        os.write(leader, f"{SECRET}\n".encode())
        os.close(follower)
        output += read_until_closed(leader)
        assert process.communicate()[0] == "PONG\n"
    assert output.decode().split() == ["Password:"]
    os.close(leader)


def test_warns_of_world_readable_password_file(protected_url, tmp_path):
    path = password_file(tmp_path, SECRET.encode(), mode=0o644)
    result = ping(protected_url, "--password-file", path)
    assert result.stdout == "PONG\n"
    assert result.stderr.startswith("warning: other users of this machine can read")
    assert path in result.stderr


def test_password_in_the_address_works_with_a_warning(protected_url):
    result = ping(protected_url.replace("//", "//:s3cr3t%20%C3%BC@"))
    assert result.stdout == "PONG\n"
    assert result.stderr.startswith(
        "warning: other users of this machine can see the password in the process list"
    )
    environ = {**os.environ, "STURDIS_TARGET": protected_url.replace("//", "//:s3cr3t%20%C3%BC@")}
    quiet = sturdis("cli", "ping", env=environ)
    assert quiet.stdout == "PONG\n"
    assert quiet.stderr == ""


def test_rejects_empty_password_file(protected_url, tmp_path):
    for path in (
        str(tmp_path / "missing"),
        str(tmp_path),
        password_file(tmp_path, b"\n"),
        "/dev/zero",
        "",
    ):
        result = ping(protected_url, "--password-file", path)
        assert result.returncode == 14, path
        assert error_code(result) == "access.unreadable", path


def test_rejects_two_passwords(protected_url, tmp_path):
    path = password_file(tmp_path, SECRET.encode())
    result = ping(protected_url.replace("//", "//:x@"), "--password-file", path)
    assert result.returncode == 2
    assert error_code(result) == "usage"


def test_suggested_commands_prompt_for_the_password_again(protected_url, tmp_path):
    path = password_file(tmp_path, SECRET.encode())
    prompt_output = sturdis("verify", protected_url.replace("//", "//:s3cr3t%20%C3%BC@")).stdout
    assert f" sturdis cli {protected_url} --password-file - config set " in prompt_output
    read = sturdis("verify", protected_url, "--password-file", path).stdout
    assert f"--password-file '{path}' config set " in read
    assert SECRET not in prompt_output + read


@pytest.mark.slow
@pytest.mark.parametrize("verb", [("status",), (), ("up", "--ephemeral", "--"), ("repair",)])
@pytest.mark.parametrize("address", ["redis://:s3/cr@et@h", "unix://app:s3/cr@et@/r.sock"])
def test_mistyped_command_is_not_repeated_with_its_password(verb, address):
    for json in ((), ("--json",)) if verb else ((),):
        result = sturdis(*verb[:1], *json, *verb[1:], address)
        output = result.stdout + result.stderr
        assert result.returncode, output
        assert "…@" in output or "\\u2026@" in output
        assert "s3/cr" not in output
