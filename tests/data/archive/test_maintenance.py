"""Backup maintenance: restore tests, new snapshots and retention-based pruning."""

import subprocess
import urllib.request

import pytest

from sturdis.data.archive.layout import RestoreTestResult
from sturdis.data.archive.notices import (
    InSync,
    MaintenanceFailed,
    ObjectsPruned,
    RestoreTestFinished,
    ResumePosition,
    SnapshotRenewed,
)
from sturdis.data.archive.records import segments
from sturdis.data.archive.stores.opening import open_store
from sturdis.data.archive.stream.status import status
from sturdis.data.archive.stream.writer import maintenance
from sturdis.data.archive.stream.writer.archiver import Archiver
from sturdis.data.archive.stream.writer.maintenance import (
    DAY_SECONDS,
    REPLAY_THRESHOLD_BYTES,
    MaintenanceBaseline,
    MaintenancePolicy,
    MaintenanceRequest,
    MaintenanceResult,
    MaintenanceScheduler,
    read_baseline,
)
from sturdis.data.restore.maintenance import run_maintenance
from sturdis.health.doctor.run import doctor
from sturdis.model.address import Address
from tests.support.archives import (
    SETTINGS,
    archiving,
    digest,
    maintained,
    restored,
    wait_until_stored,
)
from tests.support.counting_store import folder_listings
from tests.support.running import error_code, run_local_server, sturdis
from tests.support.servers import LOOPBACK, start_server, wait_until

pytestmark = pytest.mark.tier("embedded")


@pytest.fixture
def store(tmp_path):
    return open_store(str(tmp_path / "archive"))


@pytest.fixture
def server(tmp_path):
    with start_server(tmp_path / "live", *SETTINGS) as started:
        yield started


@pytest.mark.slow
def test_backup_process_runs_restore_test_snapshot_and_pruning(server, store, tmp_path):
    with maintained(
        f"redis://{LOOPBACK}:{server.port}", store, MaintenancePolicy(keep=0.1, every=0.5)
    ) as next_notice:
        next_notice(InSync)
        (first,) = segments.load_chains(store)[0].snapshots
        server.call("SET", "key", 1)
        assert next_notice(RestoreTestFinished).proof.differences == ()
        next_notice(SnapshotRenewed)
        while first in segments.load_chains(store)[0].snapshots:
            next_notice(ObjectsPruned)
        expected = digest(server)
    with restored(store, "latest", tmp_path / "back") as restored_server:
        assert digest(restored_server) == expected


def test_maintenance_lists_backup_once_for_test_and_once_for_pruning(server, store):
    request = MaintenanceRequest(
        str(store), Address(LOOPBACK, server.port), MaintenancePolicy(keep=0.001)
    )
    with archiving(server, store) as archiver:
        archiver.next(InSync)
        server.call("SET", "key", 1)
        before = read_baseline(store)
        for number in range(100):
            store.create(f"other/{number}", b"")
        with folder_listings() as listings:
            outcome = run_maintenance(request)
    assert outcome.renewed
    assert sum(entries > 100 for entries in listings) == 2
    assert before.apply_result(outcome) == read_baseline(store) != before


@pytest.mark.slow
def test_nothing_is_pruned_without_a_retention_or_after_failed_restore_test(server, store):
    def run_round(keep):
        before = set(store.objects())
        outcome = run_maintenance(
            MaintenanceRequest(str(store), Address(LOOPBACK, server.port), MaintenancePolicy(keep))
        )
        assert before <= set(store.objects())
        return outcome

    with archiving(server, store) as archiver:
        archiver.next(InSync)
        server.call("SET", "key", 1)
        assert run_round(None).renewed
        server.call("SET", "lost", 1)
        wait_until_stored(server)
        (chain,) = segments.load_chains(store)
        store.remove(chain.segment_name(chain.segments[-1]))
        outcome = run_round(0.001)
    assert outcome.proven.proof.differences
    assert outcome.renewed is None


def test_failed_restore_test_fails_status_and_requests_a_new_chain(server, store, tmp_path):
    with archiving(server, store) as archiver:
        archiver.next(InSync)
        (snapshot,) = (tmp_path / "archive").glob("*/*.rdb.zst")
        snapshot.write_bytes(snapshot.read_bytes()[:-8])
        assert status(str(store), None).problems == ()
        outcome = run_maintenance(
            MaintenanceRequest(str(store), Address(LOOPBACK, server.port), MaintenancePolicy())
        )
    assert outcome.needs_full_resync
    assert outcome.should_retry
    assert "is damaged" in status(str(store), None).problems[0]


def test_reports_permissions_that_a_restore_test_needs(server, store):
    permissions = ("+psync", "+replconf", "+ping", "+info")
    server.call("ACL", "SETUSER", "backup", "on", ">secret", *permissions)
    with archiving(server, store) as archiver:
        archiver.next(InSync)
        server.call("SET", "key", 1)
        wait_until_stored(server)
        login = Address(LOOPBACK, server.port, username="backup", password="secret")
        outcome = run_maintenance(MaintenanceRequest(str(store), login, MaintenancePolicy()))
        assert "+@read" in outcome.failed.do
        assert outcome.needs_full_resync
        advised = ("+@read", "+@transaction", "+select", "+time", "%R~*")
        server.call("ACL", "SETUSER", "backup", *advised)
        outcome = run_maintenance(MaintenanceRequest(str(store), login, MaintenancePolicy()))
    assert outcome.failed is None
    assert outcome.proven.proof.keys == 1


def test_maintenance_interval_depends_on_retention_and_write_volume():
    assert (
        MaintenancePolicy().interval
        == MaintenancePolicy(keep=30 * DAY_SECONDS).interval
        == DAY_SECONDS
    )
    assert MaintenancePolicy(keep=3600).interval == 3600
    assert MaintenancePolicy(keep=3600, every=60).interval == 60
    small, large = (
        MaintenanceBaseline(chain="", offset=7, size=size, maintained=0, proof=None)
        for size in (1, REPLAY_THRESHOLD_BYTES)
    )
    assert small.needs_new_snapshot(REPLAY_THRESHOLD_BYTES) is False
    assert small.needs_new_snapshot(7 + REPLAY_THRESHOLD_BYTES) is True
    assert not large.needs_new_snapshot(7 + REPLAY_THRESHOLD_BYTES)


def test_bounded_loss_waits_an_hour_after_a_snapshot_that_cannot_be_written(store):
    class SchedulerWithoutServer(MaintenanceScheduler):
        def _run_child(self, _request):
            return MaintenanceResult(
                proven=RestoreTestFinished(RestoreTestResult(0, "", 1, 0, 0, ())),
                failed=MaintenanceFailed("cannot write the snapshot", "no server is installed", ""),
                needs_full_resync=True,
            )

    archiver = Archiver(Address(LOOPBACK, 1), store, lambda _notice: None, max_loss=10)
    scheduler = SchedulerWithoutServer(archiver, MaintenancePolicy())
    baseline = MaintenanceBaseline(chain="", offset=0, size=1, maintained=0, proof=None)
    outgrown = ResumePosition("", "", 1, REPLAY_THRESHOLD_BYTES, 0, 0, "")
    pause = scheduler._run_if_due(baseline, outgrown)  # noqa: SLF001
    assert pause == maintenance.RETRY_SECONDS


def test_child_gets_its_request_even_if_the_first_poll_times_out(store):
    class StalledChild(subprocess.Popen):
        """A stand-in for a stall: the first poll times out before it sends its input."""

        has_stalled = False

        def communicate(self, *args, **options):
            if not self.has_stalled:
                self.has_stalled = True
                raise subprocess.TimeoutExpired(self.args, 0)
            return super().communicate(*args, **options)

    archiver = Archiver(Address(LOOPBACK, 1), store, lambda _notice: None)
    scheduler = MaintenanceScheduler(archiver, MaintenancePolicy())
    with StalledChild(["cat"], stdin=subprocess.PIPE, stdout=subprocess.PIPE) as child:
        assert scheduler._communicate(child, b"request") == b"request"  # noqa: SLF001


@pytest.mark.parametrize(
    "options",
    [("--keep", "1d", "--no-snapshots"), ("--sentinel", "x"), ("--serve", "0", "--adopt")],
)
def test_option_without_effect_is_rejected(options, store):
    result = sturdis("archive", "run", *options, f"redis://{LOOPBACK}:1", str(store))
    assert error_code(result) == "usage"
    assert "would have no effect" in result.stderr


@pytest.mark.slow
def test_local_server_maintains_backup_and_reports_its_status(store, tmp_path):
    with run_local_server(
        "--data", str(tmp_path / "data"), "--archive", str(store), "--keep", "1s"
    ) as up:

        def metrics():
            with urllib.request.urlopen(up.ready["metrics"]) as reply:
                return reply.read().decode()

        def diagnoses():
            return [finding.seen for finding in doctor(up.url).found if finding.id == "archive"]

        up.cli("set", "key", "1")
        assert up.next_event("archive-proven")["proof"]["keys"] == 1
        wait_until(lambda: "\nsturdis_archive_healthy 1" in metrics(), "the archive is healthy")
        assert diagnoses() == []
        (tmp_path / "archive").rename(tmp_path / "unmounted")
        assert "there is no backup" in diagnoses()[0]
        wait_until(lambda: "\nsturdis_archive_healthy 0" in metrics(), "the loss is noticed")
        (tmp_path / "unmounted").rename(tmp_path / "archive")
