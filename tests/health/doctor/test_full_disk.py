"""Tests for detecting and repairing AOF damage from a full disk before a restart."""

import contextlib
import os

import pytest

from sturdis.access.local import data_folder
from sturdis.access.redis.client import RedisConnection
from sturdis.drill import fault_options
from sturdis.errors import TargetError
from sturdis.health.doctor import run
from sturdis.health.doctor.fixes import run as doctor_fixes
from sturdis.health.doctor.rules.redis import disk_writes
from sturdis.health.doctor.rules.redis.disk_writes import LoggedWriteFailures
from tests.drill.rigs import faulty, figure
from tests.support.examining import advised_commands
from tests.support.running import SERVERS
from tests.support.servers import wait_until

pytestmark = [
    pytest.mark.tier("mounts"),
    pytest.mark.skipif(os.geteuid() != 0, reason="only root mounts a disk"),
]

LARGE = "redis.call('set', 'large', ARGV[1]); return redis.call('incr', 'n')"

PAGE = 4096


@pytest.mark.slow
@pytest.mark.parametrize("server", SERVERS)
@pytest.mark.every_other
def test_full_disk_damage_is_found_and_fixed_before_restart(tmp_path, server):
    with (
        faulty(tmp_path, fault_options.DiskFull(), server) as fault,
        RedisConnection(fault.rig.address) as conn,
    ):
        rig = fault.rig
        url = str(fault.rig.address)
        conn.call("SET", "a", "b")  # the rest of its page has room
        filler = rig.data / "filler"
        with contextlib.suppress(OSError), filler.open("wb", buffering=0) as file:
            while True:
                file.write(bytes(PAGE))
        assert conn.call("EVAL", LARGE, 0, "x" * 20_000) == 1
        wait_until(fault.is_rejecting_writes, "writes to be refused")

        with pytest.raises(TargetError, match="still cannot write") as exc_info:
            doctor_fixes.heal(url, confirm=lambda _plan: pytest.fail("it is not asked"))
        assert "Nothing was changed" in exc_info.value.why
        assert rig.info()["aof_rewrites"] == "1"

        filler.unlink()
        wait_until(lambda: not fault.is_rejecting_writes(), "writes to come back")
        assert conn.call("EVAL", LARGE, 0, "y") == 2
        assert disk_writes.is_aof_corruption_likely(rig.info())
        assert disk_writes.parse_write_failures(data_folder.read_log_tail(rig.data)).line
        damaged = run.doctor(url).found[0]
        assert damaged.id == "aof.damaged"
        assert f"{rig.find_last_incremental_aof()} is damaged after byte" in damaged.seen
        assert "now, before any restart" in damaged.do
        assert advised_commands(damaged.do)[0].endswith(" bgrewriteaof")

        healed = doctor_fixes.heal(url, confirm=lambda _plan: None)
        assert healed.steps == ("rewrote the append-only file",)
        assert disk_writes.parse_write_failures(
            data_folder.read_log_tail(rig.data)
        ) == LoggedWriteFailures(is_repaired=True)
        aof = {finding.id for finding in run.doctor(url).found if finding.id.startswith("aof.")}
        assert not aof & {"aof.damaged", "persistence.write", "aof.cut_short"}
        rig.kill(1)
        fault.down = True
        fault.undo(1, 60)
        assert figure(fault, "repaired") == 0
        assert rig.call("MGET", "large", "n") == (b"y", b"2")
