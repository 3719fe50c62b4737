"""The failure of a master: what its successor lacks is named, and nothing else."""

import pytest

from sturdis.access.redis.client import RedisConnection
from sturdis.drill import fault_options, scenario_files
from sturdis.drill.events import AddAttempted, ServerKilled, ServerRecovered
from sturdis.drill.faults.failover import FailoverFault
from sturdis.drill.load.log import LedgerLog
from sturdis.drill.local.server import CLOCK
from sturdis.drill.local.target import LocalTarget
from tests.drill.rigs import faulty

pytestmark = pytest.mark.tier("embedded")

PATIENCE = 60.0

KEPT, LOST = (f"00000000-0000-4000-8000-00000000000{number}" for number in (1, 2))

NOWHERE = ("REPLICAOF", "127.0.0.1", 1)


@pytest.mark.slow
def test_unreplicated_job_is_reported_lost_with_its_master(tmp_path):
    with faulty(tmp_path, fault_options.FailoverOptions(), "embedded") as fault:
        assert isinstance(fault, FailoverFault)
        first, *replicas = fault.deployed.servers
        with LedgerLog(tmp_path, "producer") as log, RedisConnection(first) as master:

            def add(uuid: str) -> None:
                log.append(AddAttempted(CLOCK.now(), uuid, "q", "plain")).result()
                assert master.call("HSET", f"bull:q:{uuid}", "data", f'{{"uuid":"{uuid}"}}') == 1

            # With a stamp after the last job, `up` would elect the former master, and lose none.
            assert master.call("ACL", "SETUSER", "default", "-function|load") == b"OK"
            add(KEPT)
            assert master.call("WAIT", 2, 0) == 2
            master.call("CONFIG", "SET", "min-replicas-to-write", 0)
            for replica in replicas:
                fault.deployed.call(replica, *NOWHERE)
            add(LOST)
        assert fault.inject(1) == ()
        killed, served = fault.undo(1, PATIENCE)
        assert isinstance(killed, ServerKilled)
        assert isinstance(served, ServerRecovered)
        assert killed.unwritten == (LOST,)
        assert killed.files_read is True
        assert fault.address.port != first.port
        assert fault.undo(1, PATIENCE) == ()  # nothing is broken any more


@pytest.mark.slow
def test_does_not_pass_when_servers_lack_the_drills_settings():
    drill = scenario_files.load_scenario("failover")
    assert not LocalTarget("embedded").lacking(drill)
    assert LocalTarget("embedded", guarded=False).lacking(drill)
    assert LocalTarget("embedded", settings={"appendfsync": "no"}).lacking(drill)
