"""Tests for detecting and fixing stopped fsyncs after the clock is set back."""

import threading

import pytest

from sturdis.access.redis.client import RedisConnection
from sturdis.drill import fault_options
from sturdis.drill.local.shim import ControlField
from sturdis.health.doctor import run
from tests import matrix
from tests.drill.rigs import faulty
from tests.support.examining import advised_commands
from tests.support.servers import wait_until

pytestmark = pytest.mark.tier("compiler")

NAMES = [
    pytest.param(row.server, id=str(row), marks=pytest.mark.tier(row.tier))
    for row in matrix.ROWS
    if str(row) in {"redis-7.0", "valkey-9.1"}  # the two names of the thread
]


@pytest.mark.slow
@pytest.mark.parametrize("server", NAMES)
def test_reports_unsynced_writes_until_the_advice_is_followed(tmp_path, server):
    with faulty(tmp_path, fault_options.ClockStep(), server) as fault:
        shim = fault.rig.shim
        address = fault.rig.address
        assert shim is not None
        ended = threading.Event()

        def write() -> None:
            with RedisConnection(address) as conn:
                while not ended.wait(0.02):
                    conn.call("INCR", "n")

        writing = threading.Thread(target=write)
        writing.start()
        try:
            assert not get_unsynced_advice(str(address))
            shim.set_clock(3600.0)
            so_far = shim.count(ControlField.COMPLETED)
            wait_until(
                lambda: shim.count(ControlField.COMPLETED) > so_far + 1, "one by the clock ahead"
            )
            shim.set_clock(0.0)
            (advice,) = get_unsynced_advice(str(address))
            with RedisConnection(address) as conn:
                for command in advised_commands(advice):
                    args = command.split()
                    conn.call(*args[args.index(str(address)) + 1 :])
            assert not get_unsynced_advice(str(address))
        finally:
            ended.set()
            writing.join()


def get_unsynced_advice(url: str) -> list[str]:
    return [finding.do for finding in run.doctor(url).found if finding.id == "disk.unsynced"]
