"""`archive run --exports` and related commands, on servers that forbid replication."""

import itertools
import json
import os
import signal
import socket
import subprocess
import sys
import threading
import urllib.request
from contextlib import contextmanager
from pathlib import Path
from queue import SimpleQueue

import pytest

from sturdis.access.connect.server import at_address
from sturdis.access.local import binaries, clock
from sturdis.data.archive import notices
from sturdis.data.archive.exports import export_creation, inventory, records
from sturdis.data.archive.exports.run import ContinuousExporter, ExportStoredNotice, JobsLostNotice
from sturdis.data.archive.layout import format_time_ms
from sturdis.data.archive.stream.writer.maintenance import MaintenancePolicy
from sturdis.errors import UNDETERMINED, SturdisError
from sturdis.model import slots
from sturdis.model.replies import as_text
from tests.support import buckets
from tests.support.clusters import find_key_owner, running_cluster
from tests.support.export_sites import (
    HOUR_MS,
    MANAGED,
    ExportBackupEnv,
    application,
    build_add_script,
    build_finish_script,
    get_waiting_ids,
    seed_jobs,
)
from tests.support.running import error_code, run_printed_command, sturdis
from tests.support.servers import LOOPBACK, start_server, wait_until

pytestmark = pytest.mark.tier("embedded")

node = pytest.mark.tier("node")

STURDIS = Path(sys.executable).with_name("sturdis")


@pytest.fixture
def backup_env(tmp_path):
    with start_server(tmp_path / "live", *MANAGED) as server:
        yield ExportBackupEnv(server, tmp_path / "store")


def is_paused(server, base="bull:mails"):
    return server.call("HEXISTS", f"{base}:meta", "paused") == 1


@contextmanager
def run_exporter(backup_env, **options):
    """Run an exporter; yield it, and a function that returns its next notice of a kind."""
    notice_queue = SimpleQueue()
    stop = threading.Event()
    exporter = ContinuousExporter(
        at_address(backup_env.url), backup_env.store, notice_queue.put, every=0.05, **options
    )
    thread = threading.Thread(target=exporter.run, args=(stop,))
    thread.start()

    def next_notice(kind):
        while not isinstance(notice := notice_queue.get(timeout=120), kind):
            pass
        return notice

    try:
        yield exporter, next_notice
    finally:
        stop.set()
        thread.join()


@pytest.mark.slow
def test_exports_work_with_a_read_only_user(backup_env):
    seed_jobs(backup_env.server, "mails", 3)
    result = sturdis("archive", "run", "--max-loss", "10", backup_env.url, backup_env.address)
    assert result.returncode != 0  # exports would not keep that promise
    bounded = sturdis(
        "archive", "run", "--exports", "--max-loss", "10", backup_env.url, backup_env.address
    )
    assert error_code(bounded) == "usage"
    occupied = sturdis(
        "archive", "run", "--exports", backup_env.url, str(Path(backup_env.address).parent)
    )
    assert error_code(occupied) == "archive.foreign"

    backup_env.server.call(
        "ACL", "SETUSER", "r", "on", ">pw", "~*", "+@read", "+@connection", "+info"
    )
    url = backup_env.url.replace("//", "//r:pw@")
    command = ["archive", "run", "--exports", "--metrics", "0", url, backup_env.address]
    with subprocess.Popen([STURDIS, *command], stderr=subprocess.PIPE, text=True) as process:
        try:
            stderr_lines = []
            for line in process.stderr:
                stderr_lines.append(line)
                if "restore test passed" in line:
                    break
            address = next(line.split()[-1] for line in stderr_lines if "metrics at" in line)
            opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
            with opener.open(address) as reply:
                assert b"sturdis_archive_healthy 1.0\n" in reply.read()
        finally:
            process.send_signal(signal.SIGTERM)
    assert process.returncode == 0
    assert "3 jobs in 1 queue" in "".join(stderr_lines)
    assert "At risk the jobs added in the last" in " ".join("".join(stderr_lines).split())
    assert [export["jobs"] for export in backup_env.archive("list")] == [3]
    assert backup_env.archive("status")["proof"]["jobs"] == 3


def test_metrics_are_served_on_an_ipv6_address(backup_env):
    try:
        socket.create_server(("::1", 0), family=socket.AF_INET6).close()
    except OSError:
        pytest.skip("the loopback interface has no IPv6 address")
    options = ("--exports", "--no-snapshots", "--metrics", "[::1]:0")
    command = [STURDIS, "archive", "run", *options, backup_env.url, backup_env.address]
    with subprocess.Popen(command, stderr=subprocess.PIPE, text=True) as process:
        try:
            url = next((line.split()[-1] for line in process.stderr if "metrics at" in line), "")
            assert url.startswith("http://[::1]:")
            with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(url) as reply:
                assert b"sturdis_archive_healthy" in reply.read()
        finally:
            process.terminate()


@pytest.mark.slow
def test_signal_interrupts_wait_for_unresponsive_bucket(backup_env):
    with socket.create_server((LOOPBACK, 0)) as silent:
        endpoint = buckets.S3Server(silent.getsockname()[1], Path()).environ()
        command = [STURDIS, "archive", "run", "--exports", backup_env.url, "s3://jobs/backup"]
        with subprocess.Popen(command, env=os.environ | endpoint) as process, silent.accept()[0]:
            process.terminate()
            assert process.wait(timeout=40) == 0  # the request alone would take longer


@pytest.mark.slow
def test_advice_resumes_a_queue_of_another_database(backup_env):
    seed_jobs(backup_env.server, "mails", 2)
    backup_env.server.call("SWAPDB", 0, 3)
    backup_env.export()
    backup_env.server.call("FLUSHALL")
    run_printed_command(
        backup_env.try_restore("--queue", "mails").stdout.partition("workers continue, run:\n")[2]
    )
    backup_env.server.call("SWAPDB", 0, 3)
    assert get_waiting_ids(backup_env.server) == ["1", "2"]
    assert is_paused(backup_env.server) is False


@pytest.mark.slow
def test_rejects_unsupported_operations(backup_env, tmp_path):
    seed_jobs(backup_env.server, "mails", 3)
    backup_env.export()
    for command in (("archive", "log"), ("archive", "snapshot"), ("restore", "--dry-run")):
        result = sturdis(*command, backup_env.address)
        assert error_code(result) == "archive.foreign"
        assert "--queue" in result.stderr
    for point in ("before:drain", "before:obliterate", "3f9a1b2c:12", "2001-01-01 00:00"):
        assert (
            error_code(backup_env.try_restore("--queue", "mails", "--to", point))
            == "archive.moment"
        )
    assert "it contains mails" in backup_env.try_restore("--queue", "mail").stderr

    with start_server(tmp_path / "other") as server:
        other = ExportBackupEnv(server, backup_env.address)
        with pytest.raises(SturdisError, match="another server"):
            other.export()
        assert "not from this server" in other.archive("status", status=1)["problems"][0]
    with pytest.raises(SturdisError, match="already contains other data"):
        ExportBackupEnv(backup_env.server, tmp_path).export()
    backup_env.store.upload(
        records.object_name(backup_env.times()[0], records.RECORD_SUFFIX), [b'{"format": 2}']
    )
    assert error_code(sturdis("archive", "status", backup_env.address)) == "format.newer"


@node
@pytest.mark.parametrize("package", ["bullmq-5", "bullmq"])
def test_events_identify_finished_jobs_after_a_drain(backup_env, package):
    with application(backup_env, package) as app:
        app(build_add_script(10))
        backup_env.export()
        app(build_finish_script(3) + "await queue('mails').remove('6');")
        app("await new library.Worker('mails', null, { connection }).getNextJob('token');")
        app("await queue('mails').drain();" + build_add_script(1))
        backup_env.server.call("DEL", "bull:mails:4", "bull:mails:active")

        summary = backup_env.restore()
    assert get_waiting_ids(backup_env.server) == ["5", "7", "8", "9", "10", "11"]
    assert backup_env.server.call("ZRANGE", "bull:mails:failed", 0, -1) == (b"4",)
    assert summary["since_export"][0]["jobs"] == {
        "ran": 3,
        "interrupted": 1,
        "removed": 1,
        "lost": 5,
    }
    assert not is_paused(backup_env.server)
    assert backup_env.restore("--include-removed")["jobs"] == 1


@pytest.mark.slow
@node
def test_detects_drain_although_the_queue_is_refilled(backup_env):
    with application(backup_env) as app:
        app(build_add_script(8))
        backup_env.export()
        app(build_finish_script(3))
        first = backup_env.export()
        assert error_code(backup_env.try_restore("--queue", "mails")) == "archive.moment"
        app(build_finish_script(1) + "await queue('mails').drain();" + build_add_script(9))
        backup_env.export()
        second = backup_env.export()
        assert backup_env.restore("--dry-run")["export_ms"] == first.time_ms
        assert backup_env.restore("--to", "before:drain", "--dry-run")["jobs"] == 4

        app("await queue('mails').drain();" + build_add_script(20))
        backup_env.export()
    result = backup_env.try_restore("--queue", "mails", "--to", "before:drain")
    assert error_code(result) == "archive.moment"
    stderr = " ".join(result.stderr.split())
    assert f"{format_time_ms(second.time_ms)} (drain: 9 jobs)" in stderr
    assert f"{format_time_ms(first.time_ms)} (drain: 4 jobs)" in stderr
    assert backup_env.restore("--to", format_time_ms(second.time_ms))["jobs"] == 9
    assert not is_paused(backup_env.server)


@pytest.mark.slow
@node
@pytest.mark.parametrize("which", [("--queue", "mails"), ("--all-queues", "--only")], ids=" ".join)
def test_bull_jobs_missing_after_a_gap_are_listed_and_restorable(backup_env, which):
    with application(backup_env, "bull") as app:
        app(build_add_script(4))
        before = backup_env.export()
        app("await queue('mails').empty();" + build_add_script(1))
        last = backup_env.export()
    backup_env.server.call("FLUSHALL")
    backup_env.export()

    def restore(*options):
        result = backup_env.try_restore(*which, "--to", format_time_ms(before.time_ms), *options)
        assert result.returncode == 0, result.stderr
        return result.stdout

    assert "To restore them too, add --include-removed" in restore("--dry-run")
    assert json.loads(restore("--dry-run", "--json", "--include-removed"))["jobs"] == 5
    summary = json.loads(restore("--json"))
    assert sorted(job["id"] for job in summary["vanished"]) == ["1", "2", "3", "4"]
    assert summary["exports_ms"] == [last.time_ms]
    assert get_waiting_ids(backup_env.server) == ["5"]
    for _again in range(2):
        restore("--include-removed")
        assert sorted(get_waiting_ids(backup_env.server)) == ["1", "2", "3", "4", "5"]
    assert is_paused(backup_env.server) or backup_env.server.call(
        "EXISTS", "bull:mails:meta-paused"
    )


@pytest.mark.parametrize("is_damaged", [False, True])
def test_export_used_for_comparison_is_not_restored_and_may_be_damaged(backup_env, is_damaged):
    seed_jobs(backup_env.server, "mails", 2)
    backup_env.server.call("HSET", "bull:mails:meta", "concurrency", 1)
    before = backup_env.export()
    backup_env.server.call("HSET", "bull:mails:meta", "concurrency", 9)
    backup_env.export()
    if is_damaged:
        backup_env.store.upload(
            records.object_name(before.time_ms, records.DATA_SUFFIX), [b"damaged"]
        )
    backup_env.server.call("FLUSHALL")
    assert backup_env.restore("--to", format_time_ms(before.time_ms))["jobs"] == 2
    assert backup_env.server.call("HGET", "bull:mails:meta", "concurrency") == b"9"


@pytest.mark.slow
@node
def test_jobs_lost_twice_are_restored_twice(backup_env):
    with application(backup_env) as app:
        app(build_add_script(5))
        before = backup_env.export()
        app("await queue('mails').obliterate();")
        backup_env.restore("--no-pause")
        app(build_finish_script(2) + "await queue('mails').drain();")
        assert backup_env.restore("--no-pause")["since_export"][0]["jobs"] == {
            "ran": 2,
            "unknown": 3,
        }
        assert get_waiting_ids(backup_env.server) == ["3", "4", "5"]

        app("await queue('mails').drain();")
    backup_env.server.call("XTRIM", "bull:mails:events", "MAXLEN", 0)
    assert (
        "To restore them anyway, add --again"
        in backup_env.try_restore("--queue", "mails", "--dry-run").stdout
    )
    assert backup_env.try_restore("--queue", "mails").returncode == UNDETERMINED
    assert get_waiting_ids(backup_env.server) == []
    options = ("--to", format_time_ms(before.time_ms), "--again", "--include-removed")
    assert backup_env.restore(*options)["jobs"] == 5
    assert is_paused(backup_env.server)


@pytest.mark.slow
@node
@pytest.mark.parametrize("package", ["bull", "bullmq-4", "bullmq"])
def test_obliterated_queue_is_restored_paused(backup_env, package):
    with application(backup_env, package) as app:
        app("await fill('mails'); await add('other');")
        counts = app("return queue('mails').getJobCounts()")
        before = backup_env.export()
        order = get_waiting_ids(backup_env.server)
        app("await queue('mails').obliterate({ force: true });")
        backup_env.export()  # the newest export lacks the queue
        assert backup_env.archive("test", status=1)["jobs"] == 1

        keys = backup_env.server.call("DBSIZE")
        planned = backup_env.try_restore("--queue", "mails", "--dry-run")
        assert "may have run already" in planned.stdout
        assert backup_env.server.call("DBSIZE") == keys
        summary = backup_env.restore("--to", "before:obliterate")
        assert summary["export_ms"] == before.time_ms
        assert app("return queue('mails').isPaused()")
        assert not app("return queue('other').isPaused()")
        app("await queue('mails').resume();")
        assert app("return queue('mails').getJobCounts()") == counts
        assert [job for job in get_waiting_ids(backup_env.server) if not job.startswith("0:")] == [
            job for job in order if not job.startswith("0:")
        ]
        assert summary["schedulers"] == 1

        assert backup_env.restore()["jobs"] == 0
        assert not app("return queue('mails').isPaused()")
    backup_env.export()
    assert backup_env.archive("test")["jobs"] == before.jobs


@pytest.mark.slow
@node
def test_events_of_a_recreated_queue_do_not_apply_to_exported_jobs(backup_env):
    with application(backup_env) as app:
        app(build_add_script(3) + build_add_script(1, "{ jobId: 'order-7' }"))
        backup_env.export()
        app("await queue('mails').obliterate();")
        app(
            build_add_script(5)
            + build_add_script(1, "{ jobId: 'order-7', removeOnComplete: true }")
            + build_finish_script(6)
        )

        summary = backup_env.restore("--no-pause")
    assert get_waiting_ids(backup_env.server) == ["1", "2", "3"]
    assert summary["since_export"][0]["jobs"] == {"unknown": 3, "reused": 1}
    assert not is_paused(backup_env.server)


@pytest.mark.slow
@node
def test_readded_deduplicated_job_is_not_duplicated(backup_env):
    once = build_add_script(1, "{ deduplication: { id: 'once' } }")
    with application(backup_env) as app:
        app(once + build_add_script(1))
        backup_env.export()
        app("await queue('mails').drain();" + once)
    assert backup_env.restore()["since_export"][0]["jobs"] == {"reused": 1, "lost": 1}
    assert get_waiting_ids(backup_env.server) == ["2", "3"]


@pytest.mark.slow
@node
def test_outcomes_are_unknown_before_trimmed_events(backup_env):
    with application(backup_env) as app:
        app(build_add_script(6))
        backup_env.export()
        app(build_finish_script(2) + "await queue('mails').trimEvents(0);")
        backup_env.server.call("XTRIM", "bull:mails:events", "MAXLEN", 0)
        app(build_finish_script(1) + "await queue('mails').drain();")
        assert backup_env.restore()["since_export"][0]["jobs"] == {"unknown": 5, "ran": 1}
    assert is_paused(backup_env.server)


@pytest.mark.slow
@node
def test_parent_gets_the_result_of_a_child_that_ran_since(backup_env):
    child = "{ name: 'child', queueName: 'mails', opts: { removeOnComplete: true } }"
    with application(backup_env) as app:
        app("await queue('mails').getJobCounts();")
        flow = f"{{ name: 'parent', queueName: 'mails', children: [{child}, {child}] }}"
        parent = app(f"return (await flows.add({flow})).job.id")
        backup_env.export()
        app(build_finish_script(1) + "await queue('mails').drain();")

        summary = backup_env.restore()
        assert summary["jobs"] == 2
        assert summary["stuck_parents"] == 0
        app(build_finish_script(1))
        assert get_waiting_ids(backup_env.server) == [parent]
        values = app(f"return (await queue('mails').getJob('{parent}')).getChildrenValues()")
    assert [*values.values()] == ["done", "done"]


@pytest.mark.slow
def test_pruning_keeps_only_jobs_of_unresolved_losses(backup_env):
    seed_jobs(backup_env.server, "mails", 20)
    backup_env.export()
    good = backup_env.export()
    backup_env.server.call("FLUSHALL")
    assert "has lost 20 jobs in mails" in backup_env.archive("status", status=1)["problems"][0]

    with run_exporter(backup_env, maintenance=MaintenancePolicy(keep=0.001, every=0.001)) as (
        exporter,
        next_notice,
    ):
        assert "20 jobs" in next_notice(JobsLostNotice).what
        for _round in range(3):
            next_notice(notices.ObjectsPruned)
        assert exporter.samples()[0].value == 0
    backup_env.archive("prune", "--keep", "1ms", "--yes")
    assert len(backup_env.times()) == 1
    prefix = records.object_name(good.time_ms, "")
    kept = [name.removeprefix(prefix) for name, _size in backup_env.store.objects(prefix)]
    assert kept == [".gone.json", ".gone.jsonl.zst"]
    point = format_time_ms(good.time_ms)
    assert backup_env.restore("--dry-run", "--to", point, "--only")["jobs"] == 20
    backup_env.archive("status", status=1)
    assert backup_env.restore("--dry-run")["jobs"] == 20

    assert backup_env.archive("accept")["accepted"][0]["jobs"] == 20
    backup_env.export()
    backup_env.archive("status")
    backup_env.archive("prune", "--keep", "1ms", "--yes")
    assert len(backup_env.times()) == 1


def test_keeps_everything_without_retention_and_survives_outage(backup_env):
    seed_jobs(backup_env.server, "mails", 1)
    with run_exporter(backup_env, maintenance=MaintenancePolicy(every=0.001)) as (
        exporter,
        next_notice,
    ):
        first = next_notice(ExportStoredNotice).record.time_ms
        next_notice(notices.RestoreTestFinished)
        backup_env.server.call("ACL", "SETUSER", "default", "-scan")
        next_notice(notices.BackupInterrupted)
        assert exporter.samples()[0].value == 0
        backup_env.server.call("ACL", "SETUSER", "default", "+scan")
        next_notice(notices.BackupRecovered)
        next_notice(notices.RestoreTestFinished)
    assert backup_env.times()[0] == first


@pytest.mark.slow
def test_damage_fails_the_checks_and_stops_pruning(backup_env):
    seed_jobs(backup_env.server, "mails", 3)
    backup_env.export()
    name = records.object_name(backup_env.export().time_ms, records.DATA_SUFFIX)
    backup_env.store.upload(name, [b"".join(backup_env.store.read(name))[:-9]])

    assert [bool(export["problems"]) for export in backup_env.archive("verify", status=1)] == [
        False,
        True,
    ]
    assert "damaged" in backup_env.archive("test", status=1)["differences"][0]
    backup_env.archive("status", status=1)
    backup_env.server.call("FLUSHALL")
    assert backup_env.restore()["jobs"] == 3  # from the export before
    with pytest.raises(SturdisError, match="damaged"):
        inventory.prune(backup_env.store, clock.now_ms() + 1)
    assert len(backup_env.times()) == 2


def test_export_is_taken_again_if_a_queue_is_deleted_meanwhile(backup_env):
    seed_jobs(backup_env.server, "mails", 3)
    steps = []

    def recreate_once():
        if not steps:
            backup_env.server.call("FLUSHALL")
            seed_jobs(backup_env.server, "mails", 1)
            seed_jobs(backup_env.server, "other", 1)
        steps.append(1)

    assert (
        export_creation.create_export(
            at_address(backup_env.url), backup_env.store, HOUR_MS, recreate_once
        ).jobs
        == 2
    )


def test_short_lived_queues_do_not_prevent_an_export(backup_env):
    seed_jobs(backup_env.server, "mails", 3)
    numbers = itertools.count()

    def replace_temporary_queue():
        for key in backup_env.server.call("KEYS", "bull:temporary-*"):
            backup_env.server.call("DEL", key)
        seed_jobs(backup_env.server, f"temporary-{next(numbers)}", 1)

    replace_temporary_queue()
    record = export_creation.create_export(
        at_address(backup_env.url), backup_env.store, HOUR_MS, replace_temporary_queue
    )
    assert [(queue.queue, queue.jobs) for queue in record.queues] == [("mails", 3)]


@pytest.mark.slow
def test_cluster_is_exported_whole_or_not_at_all(tmp_path):
    names = [f"{{{letter}}}" for letter in "abcd"]
    with running_cluster(tmp_path, binaries.find_embedded()) as servers:
        backup_env = ExportBackupEnv(servers[0], tmp_path / "store")
        homes = {}
        for name in names:
            homes[name] = find_key_owner(servers, name)
            seed_jobs(homes[name], name, 10)
        record = backup_env.export()
        assert record.masters == 2
        assert record.jobs == 40
        assert ExportBackupEnv(servers[1], backup_env.address).archive("test")["jobs"] == 40

        far = next(name for name in names if homes[name] is servers[1])
        slot = slots.get_key_slot(far)
        me = as_text(servers[0].call("CLUSTER", "MYID"))
        servers[1].call("CLUSTER", "SETSLOT", slot, "MIGRATING", me)
        with pytest.raises(SturdisError):
            backup_env.export()
        servers[1].call("CLUSTER", "SETSLOT", slot, "STABLE")

        servers[1].call("FLUSHALL")
        assert "has lost" in backup_env.archive("status", status=1)["problems"][0]
        assert backup_env.restore(queue=far)["jobs"] == 10
        assert len(get_waiting_ids(servers[1], f"bull:{far}")) == 10

        servers[1].call("ACL", "SETUSER", "default", "-scan")
        with pytest.raises(SturdisError, match="only some of the queues"):
            backup_env.export()
    assert backup_env.times() == (record.time_ms,)


@pytest.mark.slow
@pytest.mark.tier("s3")
def test_stores_exports_in_s3(backup_env, tmp_path):
    seed_jobs(backup_env.server, "mails", 3)
    with buckets.s3_server(tmp_path / "s3"):  # sets the credentials and a loopback endpoint
        bucket = ExportBackupEnv(backup_env.server, f"s3://{buckets.BUCKET}/backup")
        bucket.export()
        last = bucket.export()
        wait_until(lambda: clock.now_ms() > last.time_ms + 1, "the clock has advanced")
        assert bucket.archive("prune", "--keep", "1ms", "--yes")["removed"] == 2
        backup_env.server.call("FLUSHALL")
        assert bucket.restore()["jobs"] == 3
