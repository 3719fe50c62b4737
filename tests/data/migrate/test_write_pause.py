"""The write pause lasts until the clients have moved, however slow the steps in between are."""

import socket

import pytest

from sturdis.data.migrate import run
from sturdis.data.migrate.clients import ManualClientSwitch
from sturdis.data.migrate.handover import Handover
from sturdis.data.migrate.plan import MigrationGoal, StepKind
from sturdis.data.migrate.server import MigrationServer
from sturdis.model.address import Address
from tests.support.moves import two_servers
from tests.support.servers import LOOPBACK, wait_until

pytestmark = [pytest.mark.tier("embedded"), pytest.mark.slow]


def test_each_step_renews_the_pause_on_the_read_only_server(tmp_path):
    unchecked = {StepKind.CLOSE, StepKind.PROMOTE, StepKind.SETTLE}

    class SlowHandover(Handover):
        def do(self, step):
            if step.act not in unchecked:
                super().do(step)
                return
            unchecked.remove(step.act)
            old.call("CLIENT", "UNPAUSE")  # as if the pause had expired
            super().do(step)
            with socket.create_connection((LOOPBACK, old.port)) as client:
                client.sendall(b"""EVAL "return redis.call('INCR', 'id')" 0\r\n""")
                wait_until(lambda: old.info("clients")["blocked_clients"] == "1", "the write waits")
            source.disconnect_clients()

    with (
        two_servers(tmp_path) as (old, new),
        MigrationServer(Address(LOOPBACK, old.port)) as source,
        MigrationServer(Address(LOOPBACK, new.port)) as target,
    ):
        handover = SlowHandover(source, target, ManualClientSwitch(60, print), grace=0)
        run.run_handover(MigrationGoal.MOVE, handover)

    assert not unchecked


def test_old_server_stays_read_only_if_a_copy_is_interrupted_after_the_switch(tmp_path):
    class InterruptedHandover(Handover):
        def do(self, step):
            if step.act is StepKind.RELEASE:
                raise KeyboardInterrupt
            super().do(step)

    with (
        two_servers(tmp_path) as (old, new),
        MigrationServer(Address(LOOPBACK, old.port)) as source,
        MigrationServer(Address(LOOPBACK, new.port)) as target,
    ):
        source.reject_concurrent_run()
        target.reject_concurrent_run()
        handover = InterruptedHandover(source, target, ManualClientSwitch(60, print), copies=True)
        with pytest.raises(KeyboardInterrupt):
            run.run_handover(MigrationGoal.MOVE, handover)

        assert not source.inspect().is_master
