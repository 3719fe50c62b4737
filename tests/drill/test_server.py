"""Tests for killing a server during a drill and detecting its restart."""

import signal
import subprocess

import pytest

from sturdis.access.local import folder_scan
from sturdis.drill.local import server as local_server
from sturdis.drill.local.server import LocalServer
from sturdis.errors import DrillError
from sturdis.model import address as addresses
from sturdis.model.address import Address
from tests.support.running import run_local_server
from tests.support.servers import LOOPBACK, start_server

pytestmark = pytest.mark.tier("embedded")


@pytest.mark.parametrize("appendonly", ["yes", "no"])
def test_kill_records_preceding_fsyncs(appendonly, tmp_path):
    with (
        start_server(tmp_path / "data", "--appendonly", appendonly) as server,
        LocalServer(Address(LOOPBACK, server.port), lambda: server.process.pid) as target,
    ):
        killed = target.kill(3)
        assert server.process.wait() == -signal.SIGKILL
    assert killed.round == 3
    assert killed.pid == server.process.pid
    assert killed.delayed_fsyncs == 0
    assert killed.fsync_pending is False


@pytest.mark.slow
def test_kill_of_unresponsive_server_records_no_observation(tmp_path):
    with (
        start_server(tmp_path / "data", "--appendonly", "yes") as server,
        LocalServer(Address(LOOPBACK, server.port), lambda: server.process.pid) as target,
    ):
        server.process.send_signal(signal.SIGSTOP)
        killed = target.kill(1)
        assert server.process.wait() == -signal.SIGKILL
    assert killed.delayed_fsyncs is None
    assert killed.fsync_pending is None


def test_detects_restarted_server(tmp_path):
    with start_server(tmp_path / "data") as server:
        pids = [server.process.pid]
        with LocalServer(Address(LOOPBACK, server.port), lambda: pids[-1]) as target:
            killed = target.kill(1)
            server.process.wait()
            with start_server(tmp_path / "data", port=server.port) as restarted:
                pids.append(restarted.process.pid)
                served = target.wait_until_ready(1, 10)
                assert target.kill(2).pid == restarted.process.pid
    assert served.round == 1
    assert served.pid == restarted.process.pid
    assert served.at >= killed.at


def test_server_that_does_not_come_back_ends_the_drill(tmp_path):
    with (
        start_server(tmp_path / "data") as server,
        LocalServer(Address(LOOPBACK, server.port), lambda: server.process.pid) as target,
    ):
        with pytest.raises(DrillError) as alive:
            target.wait_until_ready(0, 0.1)  # the process before does not count
        target.kill(1)
        with pytest.raises(DrillError) as gone:
            target.wait_until_ready(1, 0.1)
        server.process.wait()
        with pytest.raises(DrillError) as dead:
            target.kill(2)
    assert dead.value.code == alive.value.code == gone.value.code == "drill.not_served"


def test_silently_replaced_server_is_not_killed(tmp_path):
    with (
        start_server(tmp_path / "data") as server,
        LocalServer(Address(LOOPBACK, server.port), lambda: server.process.pid) as target,
    ):
        server.kill()
        with start_server(tmp_path / "data", port=server.port) as restarted:
            with pytest.raises(DrillError) as replaced:
                target.kill(1)
            assert restarted.call("PING") == b"PONG"
    assert replaced.value.code == "drill.not_served"


def test_unowned_server_is_never_killed(tmp_path):
    pids: list[int | None] = [None]
    with start_server(tmp_path / "data") as server:
        address = Address(LOOPBACK, server.port)
        with pytest.raises(DrillError) as unknown:
            LocalServer(address, lambda: pids[-1])
        pids.append(server.process.pid)
        with LocalServer(address, lambda: pids[-1]) as target:
            pids.append(None)  # its `up` ended meanwhile
            with pytest.raises(DrillError) as ended:
                target.kill(1)
            assert server.call("PING") == b"PONG"
    assert unknown.value.code == ended.value.code == "drill.not_ours"


@pytest.mark.tier("proc")
def test_pid_reported_by_the_server_is_not_trusted(tmp_path):
    with (
        subprocess.Popen(["sleep", "600"]) as victim,
        start_server(tmp_path / "data") as server,
    ):
        assert folder_scan.is_listening(server.process.pid, server.port)
        assert not folder_scan.is_listening(victim.pid, server.port)
        assert not folder_scan.is_listening(server.process.pid, server.port + 1)
        victim.kill()


def test_local_server_can_be_killed_only_while_drills_are_enabled():
    for options, allowed in (((), False), (("--drills",), True)):
        with run_local_server("--ephemeral", "--server", "embedded", *options) as up:
            pid = local_server.find_drill_server_pid(addresses.parse(up.url))
            assert pid == (up.server_pid if allowed else None)
            url = up.url
    assert local_server.find_drill_server_pid(addresses.parse(url)) is None
