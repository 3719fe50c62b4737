"""`archive run --auto-restore` as a process of its own, with servers that really restart."""

from contextlib import ExitStack

import pytest
from msgspec.structs import replace

from sturdis.access.local import clock
from sturdis.data.archive import restores
from sturdis.data.archive.kinds import open_backup
from sturdis.model.auto_restore import AutoRestore
from tests.data.restore.auto_site import AutoSite
from tests.support.archives import SETTINGS
from tests.support.running import error_code, sturdis
from tests.support.servers import LOOPBACK, start_server, wait_until
from tests.support.watching import hook

pytestmark = [pytest.mark.slow, pytest.mark.tier("embedded")]

JOBS = 30


@pytest.fixture(params=[(), ("--exports",)], ids=["replication", "exports"])
def site(request, tmp_path):
    with ExitStack() as stack:
        site = AutoSite(tmp_path, stack, request.param)
        site.plant("mails", JOBS)
        yield site


def test_restores_after_an_empty_restart_and_reports_it(site):
    before = site.waiting()
    with site.backup("--auto-restore"):
        site.await_current()
        site.come_back()
        result = site.await_result()
        assert (result["state"], result["jobs"]) == ("restored", JOBS), result
        assert site.waiting() == before
        assert not site.server.call("HEXISTS", "bull:mails:meta", "paused")
        site.await_current()
        shown = sturdis("archive", "status", site.url, site.address).stdout
        assert f"{JOBS} jobs of mails automatically" in " ".join(shown.split())

        with hook() as receiver:
            words = ("watch", site.url, "--archive", site.address, "--notify", receiver.url)
            state = ("--state", str(site.folder / "watch"), "--once")
            sturdis(*words, *state)
        assert "restored automatically" in str(receiver.notices)


def test_restores_after_a_rollback(site):
    saved = site.save()
    with site.backup("--auto-restore"):
        site.await_current()
        site.plant("mails", 5)
        site.plant("newer", 3)
        before = site.waiting()
        site.await_current()
        site.come_back(saved=saved)
        result = site.await_result()
    assert (result["state"], result["jobs"]) == ("restored", 8), result
    assert site.waiting() == before
    assert site.unfinished("newer") == 3


def test_restores_after_a_rollback_to_a_restored_queue(site):
    with site.backup("--auto-restore"):
        site.await_current()
        site.come_back()
        site.await_result()
        wait_until(lambda: not open_backup(site.address).status().losses, "no loss is open")
        saved = site.save()
        site.plant("mails", 5)
        before = site.waiting()
        site.await_current()
        site.come_back(saved=saved)
        result = site.await_result(2)
    assert (result["state"], result["jobs"], result["is_older"]) == ("restored", 5, True), result
    assert site.waiting() == before


def test_withholds_waiting_jobs_after_a_restart_that_it_has_missed(site):
    with site.backup("--auto-restore"):
        site.await_current()
    site.come_back()
    with site.backup("--auto-restore", "--max-unobserved", "0s"):
        result = site.await_result()
    assert (result["state"], result["may_have_run"]) == ("skipped", JOBS), result
    assert [record.state for record in restores.automatic(site.store)] == ["skipped"]
    assert site.waiting() == []


def test_restores_after_a_failover_to_an_older_replica(site):
    """The replica gets the master's address, as behind a provider's endpoint."""
    with start_server(site.folder / "replica", *SETTINGS) as replica:
        replica.call("REPLICAOF", LOOPBACK, site.server.port)
        wait_until(lambda: replica.call("LLEN", "bull:mails:wait") == JOBS, "it has the jobs")
        wait_until(lambda: int(replica.info("server")["uptime_in_seconds"]) > 4, "it is not new")
        replica.call("REPLICAOF", "NO", "ONE")
        with site.backup("--auto-restore"):
            site.await_current()
            site.plant("mails", 5)
            before = site.waiting()
            site.await_current()
            site.server.kill()
            replica.call("CONFIG", "SET", "port", site.server.port)
            result = site.await_result()
        assert (result["state"], result["cause"]) == ("restored", "failover"), result
        assert site.waiting() == before


def test_leaves_a_flush_and_an_earlier_loss_alone(site):
    with site.backup("--auto-restore"):
        site.await_current()
        site.server.call("FLUSHALL")
        wait_until(lambda: open_backup(site.address).status().losses, "the flush is recorded")
        site.plant("orders", 4)
        wait_until(lambda: site.status()["stored_until_ms"], "the new jobs are stored")
        wait_until(lambda: not site.status().get("unstored"), "the new queue is known")
        site.come_back()
        assert site.await_result()["jobs"] == 4
        assert (site.unfinished("mails"), site.unfinished("orders")) == (0, 4)
        assert site.status()["problems"]


def test_leaves_a_queue_alone_that_was_deleted_after_a_restart_with_data(site):
    with site.backup() as process:
        site.await_current()
        process.terminate()
    site.come_back(saved=site.save())
    site.server.call("DEL", *site.server.call("KEYS", "bull:mails:*"))
    with site.backup("--auto-restore"):
        assert site.await_result()["state"] == "skipped"
        assert site.status()["problems"]
    assert site.waiting() == []


def test_does_not_fill_the_server(site):
    site.server.call_all(
        [("HSET", f"bull:mails:{job}", "data", "x" * 200_000) for job in range(1, 31)]
    )
    with site.backup("--auto-restore"):
        site.await_current()
        site.come_back("--maxmemory", "12mb", "--repl-backlog-size", "64kb")
        result = site.await_result()
        assert "they need up to" in result["reason"]
        assert site.status()["problems"]
    assert site.waiting() == []


def test_gives_up_on_a_server_that_keeps_restarting(site):
    with site.backup("--auto-restore"):
        for number in (1, 2, 3):
            site.await_current()
            wait_until(lambda: not open_backup(site.address).status().losses, "no loss is open")
            site.come_back()
            site.await_result(number)
    states = [(result["state"], result["jobs"]) for result in site.results()]
    assert states == [("restored", JOBS), ("restored", JOBS), ("skipped", JOBS)]
    assert site.waiting() == []


def test_two_backup_processes_restore_once(site):
    before = site.waiting()
    with site.backup("--auto-restore"):
        site.await_current()
        with site.backup("--auto-restore"):
            wait_until(site.logs[1].read_text, "the second process has started")
            site.come_back()
            site.await_result()
            site.await_current()
    assert [result["jobs"] for result in site.results()] == [JOBS]
    assert site.waiting() == before


def test_continues_after_a_crash_without_repeating_a_job(site):
    """A restore by hand stands in for the first half of the automatic one."""
    site.plant("orders", 4)
    with site.backup():
        site.await_current()
        site.come_back()
        wait_until(lambda: open_backup(site.address).status().losses, "the loss is recorded")
        (loss,) = open_backup(site.address).status().losses
    run_id = site.server.info("server")["run_id"]
    started = AutoRestore(
        run_id=run_id, time_ms=0, state="started", cause="restart", losses=(loss.short_id,)
    )
    restores.claim(site.store, replace(started, time_ms=clock.now_ms()))
    half = ("--queue", "orders", "--to", loss.point, "--only", "--no-pause", "--yes")
    assert sturdis("restore", site.address, "--into", site.url, *half).returncode == 0
    done = site.server.call("RPOP", "bull:orders:wait")
    completed = ("XADD", "bull:orders:events", "*", "event", "completed", "jobId", done)
    site.server.call_all([("MULTI",), ("DEL", b"bull:orders:" + done), completed, ("EXEC",)])

    with site.backup("--auto-restore"):
        assert site.await_result()["state"] == "restored"
    assert (site.unfinished("mails"), site.unfinished("orders")) == (JOBS, 3)


def test_refuses_to_start_without_permission_to_write(site):
    site.server.call("ACL", "SETUSER", "default", "-@write", "-@scripting")
    answer = sturdis("archive", "run", site.url, site.address, "--auto-restore", *site.mode)
    assert error_code(answer) == "target.not_allowed"
    assert not (site.folder / "store").exists()

    (advised,) = (line.split() for line in answer.stderr.splitlines() if "SETUSER" in line)
    assert site.server.call(*advised) == b"OK"
    with site.backup("--auto-restore"):
        site.await_current()
