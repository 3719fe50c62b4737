"""Tests for killing a server during a drill and detecting its restart."""

import signal
import subprocess

import pytest

from sturdis.access.local import survey
from sturdis.drill.local import server as local_server
from sturdis.drill.local.server import LocalServer
from sturdis.errors import DrillError
from sturdis.model import address as addresses
from sturdis.model.address import Address
from tests.support.running import running
from tests.support.servers import LOOPBACK, start_server

pytestmark = pytest.mark.tier("embedded")


@pytest.mark.parametrize("appendonly", ["yes", "no"])
def test_kill_records_preceding_fsyncs(appendonly, tmp_path):
    with (
        start_server(tmp_path / "data", "--appendonly", appendonly) as server,
        LocalServer(Address(LOOPBACK, server.port), lambda: server.process.pid) as found,
    ):
        killed = found.kill(3)
        assert server.process.wait() == -signal.SIGKILL
    assert (killed.round, killed.pid) == (3, server.process.pid)
    assert (killed.delayed_fsyncs, killed.fsync_pending) == (0, False)


@pytest.mark.slow
def test_kill_of_unresponsive_server_records_no_observation(tmp_path):
    with (
        start_server(tmp_path / "data", "--appendonly", "yes") as server,
        LocalServer(Address(LOOPBACK, server.port), lambda: server.process.pid) as found,
    ):
        server.process.send_signal(signal.SIGSTOP)
        killed = found.kill(1)
        assert server.process.wait() == -signal.SIGKILL
    assert (killed.delayed_fsyncs, killed.fsync_pending) == (None, None)


def test_detects_restarted_server(tmp_path):
    with start_server(tmp_path / "data") as server:
        pids = [server.process.pid]
        with LocalServer(Address(LOOPBACK, server.port), lambda: pids[-1]) as found:
            killed = found.kill(1)
            server.process.wait()
            with start_server(tmp_path / "data", port=server.port) as again:
                pids.append(again.process.pid)
                served = found.wait_until_served(1, 10)
                assert found.kill(2).pid == again.process.pid
    assert (served.round, served.pid) == (1, again.process.pid)
    assert served.at >= killed.at


def test_a_server_that_does_not_come_back_ends_the_drill(tmp_path):
    with (
        start_server(tmp_path / "data") as server,
        LocalServer(Address(LOOPBACK, server.port), lambda: server.process.pid) as found,
    ):
        with pytest.raises(DrillError) as alive:
            found.wait_until_served(0, 0.1)  # the process before does not count
        found.kill(1)
        with pytest.raises(DrillError) as gone:
            found.wait_until_served(1, 0.1)
        server.process.wait()
        with pytest.raises(DrillError) as dead:
            found.kill(2)
    assert dead.value.code == alive.value.code == gone.value.code == "drill.not_served"


def test_silently_replaced_server_is_not_killed(tmp_path):
    with (
        start_server(tmp_path / "data") as server,
        LocalServer(Address(LOOPBACK, server.port), lambda: server.process.pid) as found,
    ):
        server.kill()
        with start_server(tmp_path / "data", port=server.port) as again:
            with pytest.raises(DrillError) as replaced:
                found.kill(1)
            assert again.call("PING") == b"PONG"
    assert replaced.value.code == "drill.not_served"


def test_unowned_server_is_never_killed(tmp_path):
    says: list[int | None] = [None]
    with start_server(tmp_path / "data") as server:
        address = Address(LOOPBACK, server.port)
        with pytest.raises(DrillError) as unknown:
            LocalServer(address, lambda: says[-1])
        says.append(server.process.pid)
        with LocalServer(address, lambda: says[-1]) as found:
            says.append(None)  # its `up` ended meanwhile
            with pytest.raises(DrillError) as ended:
                found.kill(1)
            assert server.call("PING") == b"PONG"
    assert unknown.value.code == ended.value.code == "drill.not_ours"


@pytest.mark.tier("proc")
def test_pid_reported_by_the_server_is_not_trusted(tmp_path):
    with (
        subprocess.Popen(["sleep", "600"]) as victim,
        start_server(tmp_path / "data") as server,
    ):
        assert survey.listens(server.process.pid, server.port)
        assert not survey.listens(victim.pid, server.port)
        assert not survey.listens(server.process.pid, server.port + 1)
        victim.kill()


def test_up_server_is_owned_only_while_it_allows_drills():
    for options, allowed in (((), False), (("--drills",), True)):
        with running("--ephemeral", "--server", "embedded", *options) as up:
            found = local_server.server_of_up(addresses.parse(up.url))
            assert found == (up.server_pid if allowed else None)
            at = up.url
    assert local_server.server_of_up(addresses.parse(at)) is None
