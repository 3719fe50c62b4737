"""A migration by copying that stops with an error leaves the servers safe to resume."""

import pytest

from sturdis.data.migrate import run
from sturdis.data.migrate.clients import ManualClientSwitch
from sturdis.data.migrate.handover import Handover
from sturdis.data.migrate.plan import MigrationGoal, StepKind
from sturdis.data.migrate.server import MigrationServer
from sturdis.errors import ClusterError, MigrateError
from sturdis.model.address import Address
from tests.support.moves import two_servers, url
from tests.support.servers import LOOPBACK, start_server

pytestmark = [pytest.mark.tier("embedded"), pytest.mark.slow]


def test_old_server_stays_read_only_once_the_switch_is_recorded(tmp_path):
    class FailingSwitch(ManualClientSwitch):
        def send_to(self, server):
            if server.port == new.port:
                raise ClusterError("cluster.unreachable", "no reply", why="timeout", do="retry")

    with two_servers(tmp_path) as (old, new):
        old.call("RPUSH", "bull:mails:wait", "1")
        clients = FailingSwitch(60, print)

        with pytest.raises(ClusterError):
            run.migrate(
                url(old), url(new), confirm=lambda _plan: True, clients_of=clients, copies=True
            )

        assert old.info("replication")["role"] == "slave"


@pytest.fixture
def killed_after_copy(tmp_path):
    """A managed old server and a new one that has all keys, before the switch is recorded."""

    class KilledHandover(Handover):
        def do(self, step):
            if step.act is StepKind.SETTLE:
                raise InterruptedError
            super().do(step)

        def clean_up(self):
            """A killed process does not clean up."""

    with (
        start_server(tmp_path / "old", "--rename-command", "REPLICAOF", "") as old,
        start_server(tmp_path / "new") as new,
    ):
        old.call("HSET", "bull:mails:meta", "opts.maxLenEvents", 10_000)
        old.call("RPUSH", "bull:mails:wait", old.call("INCR", "bull:mails:id"))
        with (
            MigrationServer(Address(LOOPBACK, old.port)) as source,
            MigrationServer(Address(LOOPBACK, new.port)) as target,
        ):
            source.reject_concurrent_run()
            target.reject_concurrent_run()
            handover = KilledHandover(source, target, ManualClientSwitch(60, print), copies=True)
            with pytest.raises(InterruptedError):
                run.run_handover(MigrationGoal.MOVE, handover)
        yield old, new


def migrate_by_copy(old, new, goal=MigrationGoal.MOVE):
    return run.migrate(url(old), url(new), goal, confirm=lambda _plan: True, copies=True)


def test_switch_is_resumed_if_a_managed_server_is_unchanged(killed_after_copy):
    assert migrate_by_copy(*killed_after_copy).is_applied


def test_resumed_switch_reports_jobs_added_to_a_managed_server_since_the_copy(killed_after_copy):
    old, new = killed_after_copy
    old.call("RPUSH", "bull:mails:wait", old.call("INCR", "bull:mails:id"))

    with pytest.raises(MigrateError, match="does not have the same jobs"):
        migrate_by_copy(old, new)


def test_switch_is_not_resumed_if_a_managed_server_has_processed_jobs(killed_after_copy):
    old, new = killed_after_copy
    old.call("ZADD", "bull:mails:completed", 1, old.call("RPOP", "bull:mails:wait"))

    with pytest.raises(MigrateError, match="does not have the same jobs"):
        migrate_by_copy(old, new)

    assert migrate_by_copy(old, new, MigrationGoal.ABORT).is_applied
