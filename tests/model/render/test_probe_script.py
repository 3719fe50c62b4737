"""Tests for the pod probe script against servers in every state."""

import contextlib
import signal
import socket
from collections.abc import Iterator
from pathlib import Path

import pytest

from sturdis.access.redis.client import RedisConnection
from sturdis.model import liveness
from sturdis.model.address import Address
from sturdis.model.render.pod_scripts import render_probe_script
from sturdis.model.replies import ErrorReply
from tests.support import shells
from tests.support.running import SERVERS
from tests.support.servers import LOOPBACK, Server, start_server, wait_until
from tests.support.shells import SHELLS, Shell

ALIVE_AND_READY = (True, True)
ALIVE = (True, False)
NEITHER = (False, False)

pytestmark = pytest.mark.parametrize("shell_name", SHELLS, scope="module")
every_server = pytest.mark.parametrize("server", SERVERS, scope="module")
one_server = pytest.mark.parametrize("server", SERVERS[-1:], scope="module")


@pytest.fixture(scope="module")
def shell(server, shell_name, tmp_path_factory):
    return shells.shell(shell_name, server, tmp_path_factory.mktemp("image"), client=True)


class Probe:
    """The script for one port, as a kubelet runs it."""

    def __init__(self, shell: Shell, folder: Path, port: int) -> None:
        self._shell = shell
        self._script = folder / "probe.sh"
        self._script.write_text(render_probe_script(port))
        self.output = ""

    def ask(self, what: str, password: str | None = None) -> bool:
        """Ask once."""
        environ = {} if password is None else {"REDISCLI_AUTH": password}
        result = self._shell.run(self._script, what, environ=environ)
        assert result.returncode != 2
        self.output = result.stdout
        return result.returncode == 0

    def both(self, password: str | None = None) -> tuple[bool, bool]:
        """Tell whether the server is alive, and whether it is ready."""
        return self.ask("alive", password), self.ask("ready", password)

    def wait_for(self, expected: tuple[bool, bool], password: str | None = None) -> None:
        """Return when both are as expected; a probe may run out of time on a busy machine."""
        wait_until(lambda: self.both(password) == expected, f"{expected}, not {self.output}")


@contextlib.contextmanager
def start_server_with_probe(
    shell: Shell, folder: Path, server: str, *settings: str, ready: str = "+PONG"
) -> Iterator[tuple[Server, Probe]]:
    with start_server(folder / "data", *settings, server=server, ready=ready) as running:
        yield running, Probe(shell, folder, running.port)


@pytest.mark.slow
@every_server
def test_pong_is_alive_and_ready(server, shell, tmp_path):
    with start_server_with_probe(shell, tmp_path, server) as (_running, probe):
        probe.wait_for(ALIVE_AND_READY)
        assert probe.output == "PONG\n"
        probe.wait_for(ALIVE_AND_READY, "not asked for")


@pytest.mark.slow
@every_server
def test_password_is_read_from_the_environment(server, shell, tmp_path):
    needed = ("--requirepass", "the right one")
    with start_server_with_probe(shell, tmp_path, server, *needed, ready="-NOAUTH") as (
        _running,
        probe,
    ):
        probe.wait_for(ALIVE)
        assert probe.output.startswith("NOAUTH ")
        probe.wait_for(ALIVE, "a wrong one")
        assert "WRONGPASS" in probe.output
        probe.wait_for(ALIVE_AND_READY, "the right one")
        assert probe.output == "PONG\n"


@pytest.mark.slow
@every_server
def test_server_that_loads_is_alive_and_not_ready(server, shell, tmp_path):
    with (
        start_server(tmp_path / "data", server=server) as writer,
        RedisConnection(Address(LOOPBACK, writer.port)) as conn,
    ):
        conn.call_all([("SET", f"k{number}", "v") for number in range(2000)])
        conn.call("SAVE")
    slowly = ("--key-load-delay", "5000", "--loading-process-events-interval-bytes", "1024")
    with start_server_with_probe(shell, tmp_path, server, *slowly, ready="-LOADING") as (
        _running,
        probe,
    ):
        probe.wait_for(ALIVE)
        assert probe.output.startswith("LOADING ")


@pytest.mark.slow
@every_server
def test_server_that_refuses_writes_is_alive_and_ready(server, shell, tmp_path):
    with start_server_with_probe(shell, tmp_path, server) as (running, probe):
        running.call("SET", "k", "v")
        (tmp_path / "data/dump.rdb").mkdir()  # so that a snapshot fails
        running.call("CONFIG", "SET", "save", "1 1")
        running.call("BGSAVE")
        wait_until(lambda: has_failed_snapshot(running), "the failed snapshot")
        probe.wait_for(ALIVE_AND_READY)
        assert probe.output.startswith("MISCONF ")


def has_failed_snapshot(running: Server) -> bool:
    return running.info("persistence")["rdb_last_bgsave_status"] == "err"


@pytest.mark.slow
@every_server
def test_server_that_runs_a_script_is_alive_and_ready(server, shell, tmp_path):
    with (
        start_server_with_probe(shell, tmp_path, server, "--busy-reply-threshold", "1") as (
            running,
            probe,
        ),
        socket.create_connection((LOOPBACK, running.port)) as caller,
    ):
        caller.sendall(b'EVAL "while true do end" 0\r\n')
        wait_until(lambda: isinstance(running.call("PING"), ErrorReply), "BUSY")
        probe.wait_for(ALIVE_AND_READY)
        assert probe.output.startswith("BUSY ")
        running.call("SCRIPT", "KILL")


@pytest.mark.slow
@every_server
def test_replica_without_its_primary_is_alive_and_not_ready(server, shell, tmp_path):
    alone = ("--replicaof", f"{LOOPBACK} 1", "--replica-serve-stale-data", "no")
    with start_server_with_probe(shell, tmp_path, server, *alone, ready="-MASTERDOWN") as (
        _running,
        probe,
    ):
        probe.wait_for(ALIVE)
        assert probe.output.startswith("MASTERDOWN ")


@pytest.mark.slow
@every_server
def test_probe_works_without_ping_permission(server, shell, tmp_path):
    with start_server_with_probe(shell, tmp_path, server) as (running, probe):
        running.call("ACL", "SETUSER", "default", "-ping")
        probe.wait_for(ALIVE)
        assert probe.output.startswith("NOPERM ")


@pytest.mark.slow
@every_server
@pytest.mark.parametrize("password", [None, "any"])
def test_server_at_maxclients_is_alive_and_not_ready(password, server, shell, tmp_path):
    with (
        start_server_with_probe(shell, tmp_path, server) as (running, probe),
        RedisConnection(Address(LOOPBACK, running.port)) as conn,
    ):
        conn.call("CONFIG", "SET", "maxclients", 1)
        probe.wait_for(ALIVE, password)
        assert "max number of clients" in probe.output


@one_server
def test_stopped_server_fails_both_probes(server, shell, tmp_path):
    with start_server_with_probe(shell, tmp_path, server) as (running, probe):
        running.kill()
        assert probe.both() == NEITHER
        assert "refused" in probe.output
        assert probe.both("any") == NEITHER


@pytest.mark.slow
@one_server
def test_frozen_server_fails_both_probes_in_time(server, shell, tmp_path):
    with start_server_with_probe(shell, tmp_path, server) as (running, probe):
        running.process.send_signal(signal.SIGSTOP)
        assert not probe.ask("alive")
        assert probe.output == f"no reply within {round(liveness.PROBE_SECONDS) - 1} s\n"
        running.process.send_signal(signal.SIGCONT)
        assert probe.ask("alive")


@one_server
def test_rejects_unknown_probe_kind(server, shell, tmp_path):
    script = tmp_path / "probe.sh"
    script.write_text(render_probe_script())
    for args in ((), ("live",), ("", "alive")):
        result = shell.run(script, *args)
        assert result.returncode == 2
        assert result.stdout == ""
        assert "alive|ready" in result.stderr
