"""Export mode after a failover that changes the server's address."""

import threading
from contextlib import contextmanager
from queue import SimpleQueue

import pytest
from msgspec.structs import replace

from sturdis.access.connect.server import at_address
from sturdis.data.archive.exports import export_creation, inventory, live, promotion
from sturdis.data.archive.exports.run import ContinuousExporter, ExportStoredNotice
from sturdis.errors import ArchiveError
from tests.support.export_sites import HOUR_MS, ExportBackupEnv, seed_jobs
from tests.support.servers import LOOPBACK, start_server, wait_until

pytestmark = pytest.mark.tier("embedded")


@pytest.fixture
def old(tmp_path):
    with start_server(tmp_path / "old", "--repl-diskless-sync-delay", "0") as server:
        seed_jobs(server, "mails", 3)
        yield ExportBackupEnv(server, tmp_path / "store")


@pytest.fixture
def new(tmp_path):
    with start_server(tmp_path / "new") as server:
        yield ExportBackupEnv(server, tmp_path / "store")


def replicate(old, new):
    new.server.call("REPLICAOF", LOOPBACK, old.server.port)
    wait_until(lambda: new.server.info("replication")["master_link_status"] == "up", "a sync")


@contextmanager
def backing_up(env):
    """Run the backup, and yield its first export."""
    notices = SimpleQueue()
    stop = threading.Event()
    exporter = ContinuousExporter(at_address(env.url), env.store, notices.put)
    thread = threading.Thread(target=exporter.run, args=(stop,))
    thread.start()
    try:
        while not isinstance(notice := notices.get(timeout=30), ExportStoredNotice):
            pass
        yield notice.record
    finally:
        stop.set()
        thread.join()


def is_other_server(env):
    status = inventory.check_status(env.store, at_address(env.url))
    return any("not from this server" in problem for problem in status.problems)


def assert_refused(env, checkpoint=lambda: None):
    assert is_other_server(env)
    with pytest.raises(ArchiveError) as raised:
        export_creation.create_export(at_address(env.url), env.store, HOUR_MS, checkpoint)
    assert raised.value.code == "archive.not_ours"


@pytest.mark.parametrize("lost", [0, 2])
def test_promoted_replica_continues_the_backup_and_missing_jobs_are_a_loss(old, new, lost):
    replicate(old, new)
    new.server.call("REPLICAOF", "NO", "ONE")
    seed_jobs(old.server, "mails", lost)
    with backing_up(old):
        old.server.kill()
    assert not is_other_server(new)
    with backing_up(new) as record:
        assert record.jobs == 3
        assert sum(loss.jobs for loss in record.losses if loss.is_major) == lost
        assert bool(inventory.check_status(new.store, at_address(new.url)).problems) == bool(lost)


@pytest.mark.slow
def test_replica_may_be_newer_than_the_scheduled_export(old, new):
    with backing_up(old):
        assert_refused(new)
        replicate(old, new)  # the first replica makes the master change its ID
        wait_until(lambda: len(old.times()) == 2, "an export with the new ID")
    assert_refused(new)  # it is still a replica
    new.server.call("REPLICAOF", "NO", "ONE")
    assert new.export().jobs == 3


@pytest.mark.slow
def test_clone_cannot_take_over_a_running_backup(old, new):
    replicate(old, new)
    new.server.call("REPLICAOF", "NO", "ONE")
    with backing_up(old) as record:
        assert_refused(new, checkpoint=lambda: seed_jobs(old.server, "mails", 1))
        assert inventory.check_status(old.store).newest.sources == record.sources


def test_backup_that_was_not_stopped_is_handed_over_once_it_is_overdue(old, new):
    replicate(old, new)
    new.server.call("REPLICAOF", "NO", "ONE")
    record = old.export()
    assert_refused(new)
    overdue = replace(record, time_ms=record.time_ms - 2 * HOUR_MS)
    server = at_address(new.url)
    assert promotion.wait_for_handover(new.store, overdue, server, pytest.fail)
    without_ids = replace(overdue, replication_ids=())  # as written by 0.5.0
    assert not promotion.wait_for_handover(new.store, without_ids, server, pytest.fail)


def test_placeholder_ids_are_not_recorded():
    infos = [{}, *({"master_replid": text} for text in ("", "0", "0" * 40, "0a" * 20))]
    assert live.extract_replication_ids(infos) == ("0a" * 20,)
