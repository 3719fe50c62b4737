"""`archive run --auto-restore` as a process of its own, with servers that really restart."""

from contextlib import ExitStack

import pytest
from msgspec.structs import replace

from sturdis.access.local import clock
from sturdis.data.archive.exports import inventory
from sturdis.data.archive.records import restores
from sturdis.data.archive.status.kinds import open_backup
from sturdis.model.auto_restore import AutoRestore
from tests.data.restore.auto_site import AutoRestoreEnv
from tests.support.archives import SETTINGS
from tests.support.backup_sites import build_add_script, outlast_restart
from tests.support.bad_links import CuttableProxy
from tests.support.running import error_code, sturdis
from tests.support.servers import LOOPBACK, start_server, wait_until
from tests.support.watching import hook

pytestmark = [pytest.mark.slow, pytest.mark.tier("embedded")]

JOBS = 30


@pytest.fixture(params=[(), ("--exports",)], ids=["replication", "exports"])
def backup_env(request, tmp_path):
    with ExitStack() as stack:
        backup_env = AutoRestoreEnv(tmp_path, stack, request.param)
        backup_env.plant("mails", JOBS)
        yield backup_env


def test_restores_after_an_empty_restart_and_reports_it(backup_env):
    before = backup_env.waiting()
    with backup_env.backup("--auto-restore"):
        backup_env.await_current()
        backup_env.come_back()
        result = backup_env.await_result()
        assert result["state"] == "restored", result
        assert result["jobs"] == JOBS, result
        assert backup_env.waiting() == before
        assert not backup_env.server.call("HEXISTS", "bull:mails:meta", "paused")
        backup_env.await_current()
        output = sturdis("archive", "status", backup_env.url, backup_env.address).stdout
        assert f"{JOBS} jobs in mails automatically" in " ".join(output.split())

        with hook() as receiver:
            args = (
                "watch",
                backup_env.url,
                "--archive",
                backup_env.address,
                "--notify",
                receiver.url,
            )
            state = ("--state", str(backup_env.folder / "watch"), "--once")
            sturdis(*args, *state)
        assert f"Redis restarted, and {JOBS} lost jobs were restored" in str(receiver.notices)


@pytest.mark.tier("node")
@pytest.mark.parametrize(
    "package", ["bullmq", pytest.param("bull", marks=pytest.mark.tier("older-bullmq"))]
)
@pytest.mark.each_value
def test_restores_after_an_outage_behind_a_load_balancer(backup_env, package):
    backup_env.app(build_add_script("reports", 5), package)
    with CuttableProxy(backup_env.server.port) as proxy:
        backup_env.url = f"redis://{LOOPBACK}:{proxy.port}"
        with backup_env.backup("--auto-restore"):
            backup_env.await_current()
            with proxy.cut():
                backup_env.come_back()
                outlast_restart()
            result = backup_env.await_result()
    assert (result["state"], result["jobs"]) == ("restored", JOBS + 5), result
    assert len(backup_env.waiting()) == JOBS
    assert backup_env.server.call("LLEN", "bull:reports:wait") == 5


def test_restores_after_a_rollback(backup_env):
    saved = backup_env.save()
    with backup_env.backup("--auto-restore"):
        backup_env.await_current()
        backup_env.plant("mails", 5)
        backup_env.plant("newer", 3)
        before = backup_env.waiting()
        backup_env.await_current()
        backup_env.come_back(saved=saved)
        result = backup_env.await_result()
    assert result["state"] == "restored", result
    assert result["jobs"] == 8, result
    assert backup_env.waiting() == before
    assert backup_env.unfinished("newer") == 3


def test_restores_after_a_rollback_to_a_restored_queue(backup_env):
    with backup_env.backup("--auto-restore"):
        backup_env.await_current()
        backup_env.come_back()
        backup_env.await_result()
        wait_until(lambda: not open_backup(backup_env.address).status().losses, "no loss is open")
        saved = backup_env.save()
        backup_env.plant("mails", 5)
        before = backup_env.waiting()
        backup_env.await_current()
        backup_env.come_back(saved=saved)
        result = backup_env.await_result(2)
    assert result["state"] == "restored", result
    assert result["jobs"] == 5, result
    assert result["is_older"] is True, result
    assert backup_env.waiting() == before


def test_withholds_waiting_jobs_after_a_restart_that_it_has_missed(backup_env):
    with backup_env.backup("--auto-restore"):
        backup_env.await_current()
    backup_env.come_back()
    with backup_env.backup("--auto-restore", "--max-unobserved", "0s"):
        result = backup_env.await_result()
    assert result["state"] == "skipped", result
    assert result["may_have_run"] == JOBS, result
    assert [record.state for record in restores.list_auto_restores(backup_env.store)] == ["skipped"]
    assert backup_env.waiting() == []


@pytest.mark.parametrize("host", [LOOPBACK, "localhost"])
@pytest.mark.each_value
def test_withholds_jobs_that_a_manual_restore_has_written_while_it_was_stopped(backup_env, host):
    with backup_env.backup("--auto-restore"):
        backup_env.await_current()
    backup_env.server.call("FLUSHALL")
    target = f"redis://{host}:{backup_env.server.port}"
    sturdis("restore", backup_env.address, "--into", target, "--loss", "all", "--no-pause", "--yes")
    assert len(backup_env.waiting()) == JOBS
    backup_env.come_back()
    with backup_env.backup("--auto-restore", "--max-unobserved", "10m"):
        result = backup_env.await_result()
    assert (result["state"], result["may_have_run"]) == ("skipped", JOBS), result
    assert backup_env.waiting() == []


def test_restores_after_a_failover_to_an_older_replica(backup_env):
    """The replica gets the master's address, as behind a provider's endpoint."""
    with start_server(backup_env.folder / "replica", *SETTINGS) as replica:
        replica.call("REPLICAOF", LOOPBACK, backup_env.server.port)
        wait_until(lambda: replica.call("LLEN", "bull:mails:wait") == JOBS, "it has the jobs")
        wait_until(lambda: int(replica.info("server")["uptime_in_seconds"]) > 4, "it is not new")
        replica.call("REPLICAOF", "NO", "ONE")
        with backup_env.backup("--auto-restore"):
            backup_env.await_current()
            backup_env.plant("mails", 5)
            before = backup_env.waiting()
            backup_env.await_current()
            backup_env.server.kill()
            replica.call("CONFIG", "SET", "port", backup_env.server.port)
            result = backup_env.await_result()
        assert result["state"] == "restored", result
        assert result["cause"] == "failover", result
        assert backup_env.waiting() == before


def test_does_not_restore_flush_or_earlier_loss(backup_env):
    with backup_env.backup("--auto-restore"):
        backup_env.await_current()
        backup_env.server.call("FLUSHALL")
        wait_until(lambda: open_backup(backup_env.address).status().losses, "the flush is recorded")
        backup_env.plant("orders", 4)
        wait_until(lambda: backup_env.status()["stored_until_ms"], "the new jobs are stored")
        wait_until(lambda: not backup_env.status().get("unstored"), "the new queue is known")
        backup_env.come_back()
        assert backup_env.await_result()["jobs"] == 4
        assert backup_env.unfinished("mails") == 0
        assert backup_env.unfinished("orders") == 4
        assert backup_env.status()["problems"]


def restart_with_data_and_delete_queue(backup_env):
    with backup_env.backup():
        backup_env.await_current()
        # Advance the replication offset now, so that it does not depend on a periodic PING.
        backup_env.server.call_all([("SET", "filler", "x"), ("DEL", "filler")])
        backup_env.await_current()
    backup_env.come_back("--repl-backlog-size", "16kb", saved=backup_env.save())
    backup_env.server.call("DEL", *backup_env.server.call("KEYS", "bull:mails:*"))


def test_leaves_a_queue_alone_that_was_deleted_after_a_restart_with_data(backup_env):
    restart_with_data_and_delete_queue(backup_env)
    # Push the deletion out of the backlog, so that the backup cannot see what caused the loss.
    backup_env.server.call_all([("SET", "filler", "x" * 16_000), ("DEL", "filler")] * 10)
    with backup_env.backup("--auto-restore"):
        assert backup_env.await_result()["state"] == "skipped"
        assert backup_env.status()["problems"]
    assert backup_env.waiting() == []


@pytest.mark.parametrize("backup_env", [()], ids=["replication"], indirect=True)
def test_reports_a_deletion_that_is_still_in_the_backlog_after_a_restart(backup_env):
    restart_with_data_and_delete_queue(backup_env)
    with backup_env.backup("--auto-restore"):
        wait_until(
            lambda: f"lost {JOBS} jobs in mails in a DEL" in backup_env.logs[-1].read_text(),
            "the deletion is reported",
        )
        assert backup_env.status()["problems"]
    assert backup_env.results() == []
    assert backup_env.waiting() == []


def test_does_not_restore_beyond_maxmemory(backup_env):
    backup_env.server.call_all(
        [("HSET", f"bull:mails:{job}", "data", "x" * 200_000) for job in range(1, 31)]
    )
    with backup_env.backup("--auto-restore"):
        backup_env.await_current()
        backup_env.come_back("--maxmemory", "12mb", "--repl-backlog-size", "64kb")
        result = backup_env.await_result()
        assert "they need up to" in result["reason"]
        assert backup_env.status()["problems"]
    assert backup_env.waiting() == []


def test_gives_up_on_a_server_that_keeps_restarting(backup_env):
    with backup_env.backup("--auto-restore"):
        for number in (1, 2, 3):
            backup_env.await_current()
            wait_until(
                lambda: not open_backup(backup_env.address).status().losses, "no loss is open"
            )
            backup_env.come_back()
            backup_env.await_result(number)
    states = [(result["state"], result["jobs"]) for result in backup_env.results()]
    assert states == [("restored", JOBS), ("restored", JOBS), ("skipped", JOBS)]
    assert backup_env.waiting() == []


def test_two_backup_processes_restore_once(backup_env):
    before = backup_env.waiting()
    with backup_env.backup("--auto-restore"):
        backup_env.await_current()
        with backup_env.backup("--auto-restore"):
            wait_until(backup_env.logs[1].read_text, "the second process has started")
            backup_env.come_back()
            backup_env.await_result()
            backup_env.await_current()
    assert [result["jobs"] for result in backup_env.results()] == [JOBS]
    assert backup_env.waiting() == before


@pytest.mark.parametrize("backup_env", [("--exports",)], ids=["exports"], indirect=True)
def test_two_exporters_record_a_loss_once(backup_env):
    before = backup_env.waiting()
    with backup_env.backup("--auto-restore"):
        backup_env.await_current()
        with backup_env.backup("--auto-restore"):
            wait_until(lambda: "archive-exported" in backup_env.logs[1].read_text(), "both export")
            backup_env.come_back()
            backup_env.await_result()
            wait_until(
                lambda: all(
                    log.read_text().count("archive-exported") > 1 for log in backup_env.logs
                ),
                "both have exported the new server",
            )
            backup_env.await_current()
    records = [export.record for export in inventory.list_exports(backup_env.store)]
    losses = {(loss.export_ms, loss.jobs) for record in records if record for loss in record.losses}
    assert [jobs for _point, jobs in losses] == [JOBS]
    assert [result["jobs"] for result in backup_env.results()] == [JOBS]
    assert [record.state for record in restores.list_auto_restores(backup_env.store)] == [
        "restored"
    ]
    assert backup_env.waiting() == before


def test_continues_after_a_crash_without_repeating_a_job(backup_env):
    """A restore by hand stands in for the first half of the automatic one."""
    backup_env.plant("orders", 4)
    with backup_env.backup():
        backup_env.await_current()
        backup_env.come_back()
        wait_until(lambda: open_backup(backup_env.address).status().losses, "the loss is recorded")
        (loss,) = open_backup(backup_env.address).status().losses
    run_id = backup_env.server.info("server")["run_id"]
    started = AutoRestore(
        run_id=run_id, time_ms=0, state="started", cause="restart", losses=(loss.short_id,)
    )
    restores.claim(backup_env.store, replace(started, time_ms=clock.now_ms()))
    half = ("--queue", "orders", "--to", loss.point, "--only", "--no-pause", "--yes")
    assert sturdis("restore", backup_env.address, "--into", backup_env.url, *half).returncode == 0
    job_id = backup_env.server.call("RPOP", "bull:orders:wait")
    completed = ("XADD", "bull:orders:events", "*", "event", "completed", "jobId", job_id)
    backup_env.server.call_all(
        [("MULTI",), ("DEL", b"bull:orders:" + job_id), completed, ("EXEC",)]
    )

    with backup_env.backup("--auto-restore"):
        assert backup_env.await_result()["state"] == "restored"
    assert backup_env.unfinished("mails") == JOBS
    assert backup_env.unfinished("orders") == 3


def test_refuses_to_start_without_permission_to_write(backup_env):
    backup_env.server.call("ACL", "SETUSER", "default", "-@write", "-@scripting")
    result = sturdis(
        "archive", "run", backup_env.url, backup_env.address, "--auto-restore", *backup_env.mode
    )
    assert error_code(result) == "target.not_allowed"
    assert not (backup_env.folder / "store").exists()

    (advised,) = (line.split() for line in result.stderr.splitlines() if "SETUSER" in line)
    assert backup_env.server.call(*advised) == b"OK"
    with backup_env.backup("--auto-restore"):
        backup_env.await_current()
