"""Tests for starting, killing, restarting and cleaning up a drill's server."""

import os
import socket

import pytest

from sturdis.access.local import ports
from sturdis.drill import journal as drill_journal
from sturdis.drill import undo
from sturdis.drill.journal import Journal
from sturdis.drill.local import rig as local_rig
from sturdis.drill.local.rig import RigConfig, ServerRig
from sturdis.errors import DataError, DrillError, ServerError, TargetError
from tests import matrix
from tests.drill.rigs import start_rig
from tests.support.running import SERVERS

EMBEDDED = RigConfig(server="embedded")
HALF = b"*1\r\n$5\r\nMULTI\r\n*3\r\n$3\r\nSET\r\n$1\r\nb\r\n$1\r\n1\r\n"


@pytest.mark.slow
@pytest.mark.parametrize("server", SERVERS)
def test_data_survives_kill_and_restart(server, tmp_path):
    with start_rig(tmp_path, RigConfig(server=server)) as rig:
        before = rig.pid
        rig.call("SET", "a", "b")
        killed = rig.kill(4)
        with pytest.raises(TargetError):
            rig.call("GET", "a")
        served = rig.start()
        assert rig.call("GET", "a") == b"b"
        assert killed.pid == before
        assert killed.round == 4
        assert served.pid == rig.pid
        assert served.round == 4
        assert served.at >= killed.at
    assert not drill_journal.get_process_start_time(rig.pid)


@pytest.mark.tier("embedded")
def test_uses_deployment_settings_with_overrides(tmp_path):
    plan = RigConfig(server="embedded", settings={"appendfsync": "always"})
    with start_rig(tmp_path, plan) as rig:
        assert rig.call("CONFIG", "GET", "appendfsync") == (b"appendfsync", b"always")
        assert rig.call("CONFIG", "GET", "maxmemory-policy")[1] == b"noeviction"  # type: ignore[index]
        rig.configure(key_load_delay="7")
        rig.kill(1)
        rig.start()
        assert rig.call("CONFIG", "GET", "key-load-delay") == (b"key-load-delay", b"7")
        assert rig.call("CONFIG", "GET", "appendfsync") == (b"appendfsync", b"always")


@pytest.mark.tier("embedded")
@pytest.mark.parametrize("guarded", [True, False])
def test_startup_check_truncates_before_start_unless_disabled(guarded, tmp_path):
    with start_rig(tmp_path, RigConfig(server="embedded", guarded=guarded)) as rig:
        rig.call("SET", "a", "b")
        rig.kill(1)
        with rig.find_last_incremental_aof().open("ab") as file:
            file.write(HALF)
        rig.start()
        assert rig.call("GET", "a") == b"b"
        cuts = [result.cut.size for result in rig.guarded if result.cut]
    assert cuts == ([len(HALF)] if guarded else [])


@pytest.mark.tier("embedded")
def test_does_not_start_when_startup_check_refuses(tmp_path):
    with start_rig(tmp_path, EMBEDDED) as rig:
        rig.call("SET", "a", "b")
        rig.kill(1)
        rig.find_last_incremental_aof().write_bytes(
            b"damaged" + rig.find_last_incremental_aof().read_bytes()
        )
        with pytest.raises(DataError) as exc_info:
            rig.start()
    assert exc_info.value.code == "data.corrupt"


@pytest.mark.tier("embedded")
def test_reports_server_exit_with_its_log(tmp_path):
    plan = RigConfig(server="embedded", settings={"no-such-setting": "1"})
    with pytest.raises(DrillError) as exc_info, start_rig(tmp_path, plan):
        pass
    assert exc_info.value.code == "drill.not_served"
    assert "no-such-setting" in exc_info.value.why


@pytest.mark.tier("embedded")
def test_reports_startup_timeout(tmp_path):
    with start_rig(tmp_path, EMBEDDED) as rig:
        entry = rig.freeze()
        with pytest.raises(DrillError) as exc_info:
            rig.wait_until_ready(0.05)
        assert exc_info.value.code == "drill.not_served"
        assert entry


def test_rejects_missing_server(tmp_path):
    with (
        pytest.raises(ServerError) as exc_info,
        start_rig(tmp_path, RigConfig(server="/no/server")),
    ):
        pass
    assert exc_info.value.code == "server.missing"


@pytest.mark.tier("embedded")
@pytest.mark.tier("redis-server")
def test_rejects_server_that_cannot_read_the_data(tmp_path):
    redis = matrix.ROWS[0].server
    with start_rig(tmp_path, EMBEDDED) as rig:
        rig.kill(1)
        with pytest.raises(DataError) as exc_info:
            rig.set_binary(redis)
        rig.start()
        assert rig.server.product == "valkey"
    assert exc_info.value.code == "data.newer_server"


@pytest.mark.tier("embedded")
def test_undo_journal_stops_abandoned_test_server(tmp_path):
    run = tmp_path / "run"
    run.mkdir()
    journal = Journal(run)
    rig = ServerRig(EMBEDDED, run / "rig", journal)
    rig.start()
    entries = undo.find_pending_steps(journal.path.read_bytes())
    assert [entry.step.pid for entry in entries if isinstance(entry.step, undo.KillProcess)] == [
        rig.pid
    ]
    assert not drill_journal.find_abandoned_runs(tmp_path)  # somebody holds it
    journal.close()
    with pytest.raises(TargetError):
        rig.call("PING")
    rig.__exit__()
    assert not drill_journal.get_process_start_time(rig.pid)
    assert not drill_journal.find_abandoned_runs(tmp_path)


@pytest.mark.tier("embedded")
def test_two_test_servers_run_concurrently(tmp_path):
    with (
        start_rig(tmp_path / "one", EMBEDDED) as first,
        start_rig(tmp_path / "two", EMBEDDED) as second,
    ):
        first.call("SET", "a", "1")
        second.kill(1)
        assert first.call("GET", "a") == b"1"
        assert first.address != second.address


@pytest.mark.tier("proc")
def test_port_is_outside_the_ephemeral_range():
    low = int(ports.PORT_RANGE_PATH.read_text().split()[0])
    assert all(ports.MIN_PORT <= ports.free_port() < low for _ in range(20))


def test_port_is_never_allocated_twice():
    allocated_ports = [
        ports.free_port() for _ in range(600)
    ]  # by chance alone, ten would be there twice
    assert len({*allocated_ports}) == len(allocated_ports)
    socket.create_server((ports.LOOPBACK, allocated_ports[0])).close()


@pytest.mark.tier("embedded")
def test_graceful_stop_exits_0(tmp_path):
    with start_rig(tmp_path, EMBEDDED) as rig:
        assert rig.stop() == 0


as_root = pytest.mark.skipif(os.geteuid() != 0, reason="only root mounts and limits")


@pytest.mark.tier("embedded")
@as_root
def test_small_disk_is_removed_with_test_server(tmp_path):
    with start_rig(tmp_path, RigConfig(server="embedded", small_disk=8)) as rig:
        assert os.path.ismount(rig.data)
        size = os.statvfs(rig.data)
        assert size.f_blocks * size.f_frsize == 8 << 20
    assert not os.path.ismount(rig.data)


@pytest.mark.tier("embedded")
@as_root
def test_small_disk_contents_are_saved_with_the_log(tmp_path):
    with start_rig(tmp_path, RigConfig(server="embedded", small_disk=8)) as rig:
        rig.call("SET", "a", "b")
        rig.stop()
        written = rig.find_last_incremental_aof().read_bytes()
    assert written.endswith(b"b\r\n")
    assert rig.find_last_incremental_aof().read_bytes() == written
    assert (rig.data / "server.log").stat().st_size > 0
    assert not list(rig.data.parent.glob("*.kept"))


@pytest.mark.tier("embedded")
@as_root
def test_small_disk_is_removed_even_if_saving_fails(tmp_path):
    with start_rig(tmp_path, RigConfig(server="embedded", small_disk=8)) as rig:
        rig.data.with_name("data.kept").write_bytes(b"in the way")
    assert not os.path.ismount(rig.data)


@pytest.mark.tier("embedded")
@pytest.mark.tier("prlimit")
def test_server_cannot_raise_the_file_limit(tmp_path):
    with start_rig(tmp_path, RigConfig(server="embedded", file_limit=256)) as rig:
        assert rig.call("CONFIG", "GET", "maxclients") == (b"maxclients", b"224")


@pytest.mark.tier("embedded")
@as_root
def test_kernel_enforces_the_memory_limit(tmp_path):
    limit = 64 << 20
    with start_rig(tmp_path, RigConfig(server="embedded", memory_limit=limit)) as rig:
        assert rig.cgroup is not None
        _root, setting = local_rig.find_memory_controller()
        assert int((rig.cgroup / setting).read_text()) == limit
        assert str(rig.pid) in (rig.cgroup / "cgroup.procs").read_text().split()
    assert not rig.cgroup.exists()
