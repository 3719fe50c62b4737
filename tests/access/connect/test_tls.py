"""rediss:// and unix:// on Debian's redis-server: what works, and each way it can fail."""

import json
import os
import shlex
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from sturdis.access.redis import tls
from sturdis.access.redis.client import RedisConnection
from sturdis.health.verify import redis_target
from sturdis.model import address
from tests.support.running import error_code, sturdis
from tests.support.servers import LOOPBACK, start_server
from tests.support.socket_paths import socket_path
from tests.support.tls_servers import Authority, TlsServer, start_tls_server

pytestmark = pytest.mark.tier("redis-server")


@pytest.fixture(scope="module")
def authority(tmp_path_factory) -> Authority:
    return Authority(tmp_path_factory.mktemp("tls") / "authority")


@pytest.fixture(scope="module")
def tls_server(tmp_path_factory, authority) -> Iterator[TlsServer]:
    files = authority.certificate("good", "127.0.0.1", "localhost")
    with start_tls_server(tmp_path_factory.mktemp("good"), authority, files) as server:
        yield server


def ping(url: str, *options: str) -> subprocess.CompletedProcess[str]:
    return sturdis("cli", "--target", url, *options, "ping")


def limit_command(advice: str) -> str:
    """Return the advised command that sets maxmemory, with a size filled in."""
    (command,) = (line for line in advice.splitlines() if "config set maxmemory" in line)
    return command.replace("SIZE", "1gb")


def test_all_checks_work_over_tls(tls_server, authority):
    result = sturdis("verify", "--write", tls_server.url, "--tls-ca", authority.ca, "--json")
    checks = {check["id"]: check for check in json.loads(result.stdout)["checks"]}
    assert checks["ping"]["verdict"] == checks["roundtrip"]["verdict"] == "pass"
    assert checks["bullmq.job"]["verdict"] == "pass", checks["bullmq.job"]
    assert json.loads(result.stdout)["target"] == tls_server.url
    command = limit_command(checks["memory.maxmemory"]["do"])
    assert sturdis(*shlex.split(command)[1:]).stdout == "OK\n", command


@pytest.mark.slow
def test_tls_without_a_password_works_repeatedly(tls_server, authority):
    assert {ping(tls_server.url, "--tls-ca", authority.ca).stdout for _ in range(10)} == {"PONG\n"}


def test_target_variable_accepts_tls_url(tls_server, authority):
    environ = {**os.environ, "STURDIS_TARGET": tls_server.url}
    assert sturdis("cli", "--tls-ca", authority.ca, "ping", env=environ).stdout == "PONG\n"


def test_detects_password_requirement_over_tls(tmp_path, authority):
    files = authority.certificate("closed", "127.0.0.1")
    secret = tmp_path / "secret"
    secret.write_text("s3cr3t\n")
    secret.chmod(0o600)
    closed = ("--requirepass", "s3cr3t")
    with start_tls_server(tmp_path / "server", authority, files, *closed) as server:
        options = (server.url, "--tls-ca", authority.ca, "--password-file", str(secret))
        result = sturdis("verify", "-v", "--write", *options)
    assert "a password is required" in result.stdout
    assert "pass[bullmq.job]" in result.stdout
    assert "s3cr3t" not in result.stdout + result.stderr


def test_unknown_authority_is_not_trusted(tls_server, tmp_path):
    for options in ((), ("--tls-ca", Authority(tmp_path / "other").ca)):
        result = ping(tls_server.url, *options)
        assert result.returncode == 13
        assert error_code(result) == "target.tls"
        assert "self-signed certificate in certificate chain" in result.stderr
        assert "--tls-ca" in result.stderr


def test_certificate_for_another_host_is_not_trusted(tmp_path, authority):
    files = authority.certificate("foreign", "redis.example")
    with start_tls_server(tmp_path, authority, files) as server:
        trusted = (server.url, "--tls-ca", authority.ca)
        result = ping(*trusted)
        wrong = ping(*trusted, "--tls-server-name", "other.example")
        named = sturdis("verify", "-v", "--write", *trusted, "--tls-server-name", "redis.example")
    assert result.returncode == 13
    assert error_code(result) == "target.tls"
    assert "not valid for '127.0.0.1'" in result.stderr
    assert "pass --tls-server-name" in result.stderr
    assert error_code(wrong) == "target.tls"
    assert "pass[bullmq.job]" in named.stdout
    assert "--tls-server-name redis.example" in named.stdout


def test_verification_is_skipped_on_request_with_a_warning(tls_server, authority):
    result = sturdis("verify", "-v", "--write", tls_server.url, "--tls-insecure")
    assert "pass[bullmq.job]" in result.stdout
    assert f"{tls_server.url} --tls-insecure" in result.stdout
    assert "warning: --tls-insecure" in result.stderr
    assert error_code(ping(tls_server.url, "--tls-insecure", "--tls-ca", authority.ca)) == "usage"
    assert error_code(ping(tls_server.url, "--tls-server-name", "")) == "usage"


def test_expired_certificate_is_not_trusted(tmp_path, authority):
    files = authority.certificate("old", "127.0.0.1", expired=True)
    with start_tls_server(tmp_path, authority, files) as server:
        result = ping(server.url, "--tls-ca", authority.ca)
    assert result.returncode == 13
    assert error_code(result) == "target.tls"
    assert "certificate has expired" in result.stderr


@pytest.mark.slow
@pytest.mark.parametrize("protocols", ["TLSv1.2", "TLSv1.3"])
def test_sends_client_certificate(tmp_path, authority, protocols):
    files = authority.certificate("server", "127.0.0.1")
    cert, key = authority.certificate("client", "someone")
    alien = Authority(tmp_path / "alien").certificate("client", "someone")
    settings = ("--tls-protocols", protocols)
    with start_tls_server(tmp_path, authority, files, *settings, clients="yes") as server:
        trusted = (server.url, "--tls-ca", authority.ca)
        accepted = ping(*trusted, "--tls-cert", cert, "--tls-key", key)
        none = ping(*trusted)
        wrong = ping(*trusted, "--tls-cert", alien[0], "--tls-key", alien[1])
    assert accepted.stdout == "PONG\n", accepted.stderr
    assert none.returncode == 13
    assert error_code(none) == "target.tls"
    assert "No client certificate was sent" in none.stderr
    assert "--tls-cert FILE" in none.stderr
    assert wrong.returncode == 13
    assert error_code(wrong) == "target.tls"
    assert f"The client certificate was {alien[0]}" in wrong.stderr


def test_reports_tls_to_a_plain_port(tls_server, authority):
    result = ping(f"rediss://{LOOPBACK}:{tls_server.plain_port}", "--tls-ca", authority.ca)
    assert result.returncode == 13
    assert error_code(result) == "target.tls"
    assert "does not use TLS" in result.stderr
    assert "with redis:// instead" in result.stderr


def test_reports_plain_connection_to_a_tls_port(tls_server):
    for url in (tls_server.url, tls_server.url.replace("//", "//:password@")):
        result = ping(url.replace("rediss", "redis"))
        assert result.returncode == 13
        assert error_code(result) == "target.tls"
        assert "with rediss:// instead" in result.stderr


def test_detecting_tls_does_not_count_as_a_rejected_connection(tmp_path, authority):
    files = authority.certificate("jobs", "jobs")
    with start_tls_server(tmp_path / "data", authority, files) as server:
        for _probe in range(20):
            assert tls.diagnose_missing_tls(address.Address(LOOPBACK, server.port))
        with RedisConnection(address.Address(LOOPBACK, server.plain_port)) as conn:
            assert b"rejected_connections:0\r\n" in conn.call("INFO", "stats")


def test_rejects_unusable_tls_files_before_connecting(tmp_path, authority):
    cert, _key = authority.certificate("one", "someone")
    _cert, other_key = authority.certificate("two", "someone")
    nonsense = tmp_path / "nonsense.pem"
    nonsense.write_text("no certificate\n")
    for options in (
        ("--tls-ca", str(tmp_path / "missing.pem")),
        ("--tls-ca", str(nonsense)),
        ("--tls-cert", str(tmp_path / "missing.pem")),
        ("--tls-cert", cert),
        ("--tls-cert", cert, "--tls-key", other_key),
        ("--tls-cert", cert, "--tls-key", str(nonsense)),
    ):
        result = ping("rediss://127.0.0.1:1", *options)
        assert result.returncode == 2, options
        assert error_code(result) == "usage.tls", options


def test_verifies_unix_socket_with_special_characters_in_path(tmp_path):
    with (
        socket_path("a b?#%/redis.sock") as socket,
        start_server(tmp_path / "server", "--unixsocket", str(socket)),
    ):
        url = str(address.Address("", path=str(socket), db=3))
        result = sturdis("verify", "--write", url, "--json")
        report = json.loads(result.stdout)
        checks = {check["id"]: check for check in report["checks"]}
        assert report["target"] == url
        assert result.stderr == ""
        assert checks["roundtrip"]["verdict"] == checks["bullmq.job"]["verdict"] == "pass"
        assert checks["access"]["verdict"] == "pass"
        command = limit_command(checks["memory.maxmemory"]["do"])
        assert run_in_shell(command) == "OK\n", command
        assert redis_target.is_password_required(address.parse(url)) is False


def run_in_shell(line: str) -> str:
    """Run a line as somebody who pastes it into a terminal."""
    path = f"{Path(sys.executable).parent}:{os.environ['PATH']}"
    return subprocess.run(
        ["bash", "-c", line],
        env={**os.environ, "PATH": path},
        capture_output=True,
        text=True,
        check=False,
    ).stdout


def test_missing_socket_is_unreachable():
    with socket_path("none.sock") as socket:
        result = ping(f"unix://{socket}")
    assert result.returncode == 13
    assert error_code(result) == "target.unreachable"
    assert "No such file" in result.stderr


def test_tls_variables_apply_to_the_environments_server(tls_server, authority):
    for name, value in (("STURDIS_TLS_CA", authority.ca), ("STURDIS_TLS_INSECURE", "true")):
        environ = {**os.environ, "REDIS_URL": tls_server.url, name: str(value)}
        result = sturdis("cli", tls_server.url, "ping", env=environ)
        assert result.stdout == "PONG\n"
        assert (f"{name} skips certificate verification" in result.stderr) == (value == "true")
