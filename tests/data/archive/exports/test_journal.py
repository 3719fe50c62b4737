"""The change log restores jobs added after an export, but not jobs that finished."""

import json
import signal
import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path

import pytest

from sturdis.access.connect.server import at_address
from sturdis.access.local import clock
from sturdis.data.archive import notices
from sturdis.data.archive.exports import export_creation, records, storage
from sturdis.data.archive.exports.journal import segments
from sturdis.data.archive.exports.run import EventsMissedNotice, ExportStoredNotice, JobsLostNotice
from sturdis.data.archive.layout import EXPORTS_MARKER
from sturdis.data.archive.stores.folder_store import FolderStore
from sturdis.data.archive.stores.opening import open_store
from sturdis.data.archive.stores.store import unavailable_error
from tests.support import dragonfly
from tests.support.journals import JournalBackup, node_application
from tests.support.keys import Key
from tests.support.running import error_code, run_printed_command, sturdis
from tests.support.sentinels import sentinel
from tests.support.servers import LOOPBACK, start_server, wait_until

pytestmark = [pytest.mark.tier("embedded"), pytest.mark.tier("node")]

MANAGED = [
    word for command in ("PSYNC", "SYNC", "CONFIG") for word in ("--rename-command", command, "")
]

LATER = "{ delay: 86400000 }"


@pytest.fixture
def server(tmp_path):
    with start_server(tmp_path / "live", *MANAGED) as server:
        yield server


@pytest.fixture
def backup_env(server, tmp_path):
    return JournalBackup(server.port, tmp_path / "store")


@pytest.fixture
def app(server, request):
    with node_application(server.port, getattr(request, "param", "bullmq")) as run:
        yield run


def add(number, options="{ removeOnComplete: true }", queue="mails"):
    return f"for (let n = 0; n < {number}; n++) await add('{queue}', {options});"


def finish(number):
    return (
        "const w = isBull ? queue('mails') : new library.Worker('mails', null, { connection });"
        f"for (let n = 0; n < {number}; n++)"
        " await (await w.getNextJob('token')).moveToCompleted('done', isBull || 'token', isBull);"
        "if (!isBull) await w.close();"
    )


def get_job_numbers(app, queue="mails"):
    """Return the serial numbers of a queue's unfinished jobs."""
    states = "['waiting', 'paused', 'delayed', ...(isBull ? [] : ['prioritized'])]"
    jobs = f"(await queue('{queue}').getJobs({states})).filter(Boolean)"
    return sorted(app(f"return {jobs}.map((job) => job.data.number ?? 0)"))


ACCIDENTS = {
    "obliterate": "await queue('mails').obliterate();",
    "drain": "await (isBull ? queue('mails').empty() : queue('mails').drain(true));",
}


@pytest.mark.slow
@pytest.mark.parametrize(
    ("accident", "app"),
    [
        ("flush", "bullmq-4"),
        *((accident, app) for accident in ACCIDENTS for app in ("bull", "bullmq")),
    ],
    indirect=["app"],
)
@pytest.mark.every_other
def test_restores_new_jobs_but_not_finished_ones(server, backup_env, app, accident):
    app(add(4) + add(1, queue="other"))
    with backup_env.running():
        app(add(8) + add(3, LATER) + finish(5) + add(1, "{ priority: 2 }"))
        backup_env.await_change("16")
        expected = get_job_numbers(app)
        if accident == "flush":
            server.call("FLUSHALL")
        else:
            app(ACCIDENTS[accident])
        assert "11 jobs" in backup_env.next(JobsLostNotice).what or accident == "flush"
        assert backup_env.losses() == [(accident, 11 + (accident == "flush"))]
        blocks = [*backup_env.blocks()]

        summary = backup_env.restore("--all-queues")
        assert get_job_numbers(app) == expected
        # If the change log has the obliterate's own pause, the restore takes that pause over.
        has_seen_pause = any(block.is_paused for block in blocks)
        assert any(queue["paused"] for queue in summary["since_export"]) == has_seen_pause
        assert backup_env.losses() == []
        assert backup_env.restore("--all-queues")["jobs"] == 0


@pytest.mark.slow
def test_rollback_loses_only_the_jobs_after_the_snapshot(tmp_path):
    with start_server(tmp_path / "live", "--appendonly", "no") as first:
        backup_env = JournalBackup(first.port, tmp_path / "store")
        port = first.port
        with node_application(port) as app:
            app(add(3))
            with backup_env.running():
                first.call("SAVE")
                app(add(4))
                backup_env.await_change("7")
                first.kill()
                with start_server(tmp_path / "live", "--appendonly", "no", port=port):
                    app(add(5))
                    assert backup_env.losses() == [("rollback", 4)], backup_env.status()
                    assert "went back to an earlier state" in backup_env.status().notes[-1]
                    backup_env.restore("--all-queues", "--no-pause")
                    assert get_job_numbers(app) == [*range(1, 13)]
                    assert backup_env.losses() == []


@pytest.mark.slow
def test_restores_flows_schedulers_and_new_queues(server, backup_env, app):
    app(add(1, queue="other"))
    with backup_env.running():
        app("await fill('mails'); await add('mails', { jobId: 'last' });")
        backup_env.await_change("last")
        before = app(
            "return [await queue('mails').getJobCounts(), await queue('mails').getJobSchedulers()]"
        )
        server.call("FLUSHALL")
        summary = backup_env.restore("--queue", "mails", "--no-pause")
    before[0]["completed"] = 0
    after = app(
        "return [await queue('mails').getJobCounts(), await queue('mails').getJobSchedulers()]"
    )
    assert after == before
    assert summary["stuck_parents"] == 0
    assert sturdis("queues", "check", backup_env.url).returncode == 0


@pytest.mark.slow
def test_follows_worker_only_queue_from_its_first_job(server, backup_env, app):
    server.call("SET", "bull:mails:stalled-check", 1)  # all that a worker leaves
    with backup_env.running():
        app(add(1, "{ priority: 2 }"))
        backup_env.await_change("1")
        server.call("FLUSHALL")
        backup_env.restore("--all-queues")
    assert server.call("ZRANGE", "bull:mails:prioritized", 0, -1) == (b"1",)


@pytest.mark.slow
@pytest.mark.parametrize("app", ["bull"], indirect=True)
def test_bull_queue_keeps_its_format_after_a_flush(server, backup_env, app):
    app(add(1, LATER))
    with backup_env.running():
        server.call("FLUSHALL")
        backup_env.next(JobsLostNotice)
        app(add(4, LATER) + add(1))
        backup_env.await_change("5")
        app("for (const id of [1, 2, 3]) await (await queue('mails').getJob(id)).remove();")
    assert backup_env.losses() == [("flush", 1)]
    server.call("FLUSHALL")
    assert backup_env.restore("--all-queues")["since_export"][0]["paused"]


@pytest.mark.slow
def test_offers_restore_into_replacement_server(server, backup_env, app, tmp_path):
    app(add(3, LATER))
    with backup_env.running():
        pass
    with start_server(tmp_path / "new") as new:
        result = sturdis("restore", backup_env.address, "--into", f"redis://{LOOPBACK}:{new.port}")
        assert "only if that server is gone" in " ".join(result.stdout.split())
        assert "replication mode" not in result.stderr
        (command,) = (line for line in result.stdout.splitlines() if " --loss " in line)
        run_printed_command(f"{command} --yes")
        assert new.call("ZCARD", "bull:mails:delayed") == 3


@pytest.mark.slow
def test_removal_by_the_application_is_not_a_loss(server, backup_env, app):
    app(add(3, LATER) + add(2) + "await schedule('mails', 3600000);")
    with backup_env.running():
        app(add(2, LATER) + add(1, "{ jobId: 'same', removeOnComplete: true }"))
        backup_env.await_change("same")
        app("await queue('mails').remove('1'); await queue('mails').remove('same');")
        app(add(1, "{ jobId: 'same' }") + "await schedule('mails', 7200000);")
        wait_until(
            lambda: (
                sum(change.id == "same" and bool(change.fields) for change in backup_env.changes())
                == 2
            ),
            "it is stored",
        )
        app("await queue('mails').clean(0, 0, 'wait');")
        assert backup_env.status().problems == ()
    with backup_env.running():
        assert backup_env.status().held == ()
        assert len(backup_env.status().quiet) == 1
    assert backup_env.restore("--queue", "mails", "--to", "before:clean")["jobs"] == 3


@pytest.mark.slow
def test_burst_records_a_gap_and_triggers_an_export(server, backup_env, app):
    app(add(1, LATER))
    server.call("HSET", "bull:mails:meta", "opts.maxLenEvents", 100)
    with backup_env.running():
        jobs = f"[...Array(2000)].map(() => ({{ name: 'job', opts: {LATER} }}))"
        app(f"await queue('mails').addBulk({jobs})")
        server.call("XTRIM", "bull:mails:events", "MAXLEN", 0)
        server.call("XADD", "bull:mails:events", "*", "event", "drained")
        server.call("XTRIM", "bull:mails:events", "MAXLEN", 0)
        assert "gap in mails" in backup_env.next(EventsMissedNotice).what
        wait_until(lambda: backup_env.newest().jobs == 2001, "the burst is exported")
        assert "gap in mails" in backup_env.status().notes[0]
        server.call("FLUSHALL")
        assert backup_env.restore("--all-queues")["jobs"] == 2001


@pytest.mark.slow
def test_lists_jobs_that_may_have_run_during_backup_process_downtime(server, backup_env, app):
    app(add(2) + add(1, LATER))
    with backup_env.running():
        pass
    server.call("FLUSHALL")
    with backup_env.running():
        assert "gap in mails" in backup_env.status().notes[0]
    summary = backup_env.restore("--all-queues")
    assert [job["id"] for job in summary["may_have_run"]] == ["1", "2"]
    assert summary["jobs"] == 3
    assert summary["since_export"][0]["paused"] is True


def test_writes_a_missing_marker_again_despite_the_change_log(backup_env, app):
    app(add(1))
    with backup_env.running():
        pass
    backup_env.store.remove(EXPORTS_MARKER)
    export_creation.create_export(at_address(backup_env.url), backup_env.store, 60_000)
    assert EXPORTS_MARKER in dict(backup_env.store.objects())


@pytest.mark.slow
def test_new_backup_process_continues_where_the_last_ended(server, backup_env, app):
    app(add(4))
    with backup_env.running():
        pass
    app(finish(3) + "await queue('mails').drain();")
    with backup_env.running():
        assert backup_env.losses() == [("drain", 1)]
        assert backup_env.status().notes == ()
    backup_env.restore("--all-queues")
    assert get_job_numbers(app) == [4]


@pytest.mark.slow
def test_jobs_added_and_drained_during_backup_process_downtime_are_a_gap(backup_env, app):
    app(add(1))
    with backup_env.running():
        pass
    app(add(3) + "await queue('mails').drain();")
    late_ms = clock.now_ms() + backup_env.newest().journal_ms
    wait_until(lambda: clock.now_ms() > late_ms, "the jobs are older than the journal's window")
    with backup_env.running():
        (note,) = backup_env.status().notes
    assert "new jobs were deleted before they were read" in note


@pytest.mark.slow
def test_finished_job_restored_under_a_used_id_is_not_lost_again(server, backup_env, app):
    app(add(3))
    with backup_env.running():
        pass
    server.call("FLUSHALL")
    app(add(3) + finish(3))
    assert backup_env.restore("--all-queues", "--no-pause")["jobs"] == 3
    app(finish(3))
    assert backup_env.losses() == []
    assert get_job_numbers(app) == []


class StoreWithoutExports(FolderStore):
    """A stand-in for an archiver whose next export is slow: its journal goes on."""

    is_stalled = False

    def upload(self, name, chunks):
        if self.is_stalled and name.startswith("exports/"):
            raise unavailable_error(str(self), "it takes no exports")
        super().upload(name, chunks)


@pytest.mark.slow
@pytest.mark.parametrize("ids", ["free", "taken"])
def test_flush_after_a_restore_loses_only_unfinished_jobs(server, backup_env, app, ids):
    app(add(5))
    store = StoreWithoutExports(backup_env.address)
    with backup_env.running(store):
        server.call("FLUSHALL")
        backup_env.next(JobsLostNotice)
        store.is_stalled = True
        app(add(5, LATER) if ids == "taken" else "")
        backup_env.restore("--all-queues", "--no-pause")
        app(finish(2) + add(1, "{ jobId: 'last', delay: 86400000 }"))
        backup_env.await_change("last")
        expected = get_job_numbers(app)
    server.call("FLUSHALL")
    assert backup_env.losses() == [("flush", len(expected))]
    with backup_env.running():
        assert backup_env.losses() == [("flush", len(expected))]
    # The backup process was stopped before the flush, so the restored jobs may have run.
    backup_env.restore("--all-queues", "--no-pause", "--again")
    assert get_job_numbers(app) == expected


@pytest.mark.slow
def test_restored_loss_stays_closed_after_next_flush(server, backup_env, app):
    app(add(2))
    with backup_env.running():
        server.call("FLUSHALL")
        backup_env.next(JobsLostNotice)
        backup_env.restore("--all-queues")
        while not backup_env.next(ExportStoredNotice).record.losses[0].is_made_up:
            pass
        app(add(1, LATER) + finish(2))
        backup_env.await_change("2", "completed")
        server.call("FLUSHALL")
        assert backup_env.losses() == [("flush", 1)]


@pytest.mark.slow
def test_reports_eviction(tmp_path):
    with start_server(tmp_path / "live") as server, node_application(server.port) as app:
        backup_env = JournalBackup(server.port, tmp_path / "store")
        app(add(3, LATER))
        with backup_env.running():
            server.call("EXPIRE", "bull:mails:2", 86400)
            server.call("CONFIG", "SET", "maxmemory-policy", "volatile-lru", "maxmemory", 1)
            server.call("CONFIG", "SET", "maxmemory", 0)
            status = backup_env.status()
        assert [(loss.kind, loss.jobs) for loss in status.held] == [("eviction", 1)]
        assert "evicted 1 key" in status.notes[0]
        backup_env.restore("--all-queues")
        assert get_job_numbers(app) == [1, 2, 3]


@pytest.mark.slow
@pytest.mark.parametrize("damaged", ["export", "segment"])
def test_damage_to_the_newest_objects_loses_no_older_job(server, backup_env, app, damaged):
    app(add(3, LATER))
    with backup_env.running():
        app(add(2, LATER))
        backup_env.await_change("5")
    with backup_env.running():
        app(add(1, LATER))
        backup_env.await_change("6")
    newest = backup_env.newest().time_ms
    names = [records.object_name(newest, records.DATA_SUFFIX)]
    for name in names if damaged == "export" else segments.list_since(backup_env.store, newest):
        backup_env.store.upload(name, [b"damaged"])
    assert sturdis("archive", "verify", backup_env.address).returncode == 1
    server.call("FLUSHALL")
    backup_env.restore("--all-queues")
    assert get_job_numbers(app) == [*range(1, 7 if damaged == "export" else 6)]


class StoreThatFails(FolderStore):
    """A stand-in for a bucket that is out of reach for a while."""

    is_away = False

    def create(self, name, content):
        if self.is_away:
            raise unavailable_error(str(self), "it is away")
        super().create(name, content)


@pytest.mark.slow
def test_journal_catches_up_after_a_store_outage(server, backup_env, app):
    app(add(1, LATER))
    store = StoreThatFails(backup_env.address)
    with backup_env.running(store) as exporter:
        store.is_away = True
        app(add(3, LATER))
        backup_env.next(notices.BackupInterrupted)
        assert exporter.samples()[0].value == 0
        store.is_away = False
        backup_env.await_change("4")
    server.call("FLUSHALL")
    assert backup_env.restore("--all-queues")["jobs"] == 4


@pytest.mark.slow
def test_user_without_xread_still_gets_exports(server, backup_env, app):
    app(add(2, LATER))
    server.call("ACL", "SETUSER", "r", "on", ">pw", "~*", "+@all", "-xread")
    backup_env.url = backup_env.url.replace("//", "//r:pw@")
    with backup_env.running():
        assert "cannot be followed" in backup_env.next(EventsMissedNotice).what
        assert not backup_env.newest().is_journaled


@pytest.mark.slow
def test_change_log_works_with_dragonfly_stand_in(tmp_path):
    with dragonfly.with_backend(tmp_path / "live") as (address, backend):
        backup_env = JournalBackup(backend.port, tmp_path / "store", address)
        with node_application(backend.port) as app:
            app(add(2))
            with backup_env.running():
                app(add(4) + finish(3) + add(1, LATER))
                backup_env.await_change("7")
                expected = get_job_numbers(app)
                backend.call("FLUSHALL")
                assert backup_env.losses() == [("flush", 4)]
                backup_env.restore("--all-queues")
            assert get_job_numbers(app) == expected


def run_until_stored(*args):
    command = [Path(sys.executable).with_name("sturdis"), "archive", "run", "--json", *args]
    with subprocess.Popen([*command, "--no-snapshots"], stdout=subprocess.PIPE) as process:
        events = []
        for line in process.stdout:
            events.append(json.loads(line))
            if events[-1].get("event") == "archive-exported":
                process.send_signal(signal.SIGTERM)
    return process.returncode, events


@pytest.mark.slow
def test_server_without_replication_gets_exports_only_in_a_new_store(
    server, backup_env, app, tmp_path
):
    app(add(1))
    for _start in range(2):
        status, events = run_until_stored(backup_env.url, backup_env.address)
        assert status == 0
        assert [event["event"] for event in events] == ["archive-kind", "archive-exported"]
    assert len(storage.list_objects(backup_env.store).times) == 2

    stream = tmp_path / "stream"
    args = (
        "--port",
        "0",
        "--metrics-port",
        "0",
        "--data",
        str(tmp_path / "up"),
        "--archive",
        str(stream),
    )
    assert (
        sturdis(
            "up", *args, "--", sys.executable, "-m", "sturdis", "cli", "wait", "1", "0"
        ).returncode
        == 0
    )
    result = sturdis("archive", "run", f"redis://{LOOPBACK}:{server.port}", str(stream), "--adopt")
    assert error_code(result) == "archive.refused"
    assert not (stream / "sturdis-exports.json").exists()


@pytest.mark.slow
def test_journal_follows_a_failover_of_sentinel(tmp_path):
    fast = ("--repl-diskless-sync-delay", "0")
    with ExitStack() as stack:
        old = stack.enter_context(start_server(tmp_path / "old", *fast))
        replica_args = ("--replicaof", LOOPBACK, str(old.port))
        new = stack.enter_context(start_server(tmp_path / "new", *replica_args))
        stack.enter_context(node_application(old.port))(add(2, LATER))
        wait_until(lambda: new.call("ZCARD", "bull:mails:delayed") == 2, "it has replicated")
        watcher = stack.enter_context(sentinel(tmp_path / "sentinel", jobs=old.port))
        backup_env = JournalBackup(watcher.port, tmp_path / "store")
        with backup_env.running():
            wait_until(lambda: watcher.call("SENTINEL", "FAILOVER", "jobs") == b"OK", "it begins")
            master_query = ("SENTINEL", "GET-MASTER-ADDR-BY-NAME", "jobs")
            wait_until(
                lambda: int(watcher.call(*master_query)[1]) == new.port, "it has failed over"
            )
            old.kill()
            app = stack.enter_context(node_application(new.port))
            app(add(1, LATER))
            wait_until(
                lambda: backup_env.newest().jobs == 3 or backup_env.changes(),
                "the new job is stored",
            )
            assert backup_env.losses() == []
            app(add(1, LATER))
            backup_env.await_change("4")
            new.call("FLUSHALL")
            backup_env.restore("--all-queues")
        assert get_job_numbers(app) == [1, 1, 2, 2]


@pytest.mark.slow
def test_with_a_key_the_journal_and_the_lost_jobs_are_encrypted(server, backup_env, app, tmp_path):
    key = Key(tmp_path / "key")
    backup_env.store = open_store(backup_env.address, [str(key.path)])
    app(add(1, LATER))
    with backup_env.running():
        app(add(1, LATER))
        backup_env.await_change("2")
        server.call("FLUSHALL")
        backup_env.next(JobsLostNotice)
    stored = [
        *Path(backup_env.address).glob("journal/*"),
        *Path(backup_env.address).glob("exports/*.gone.*"),
    ]
    assert {path.read_bytes()[:18] for path in stored} == {b"age-encryption.org"}
    assert backup_env.restore("--all-queues", *key.option)["jobs"] == 2
