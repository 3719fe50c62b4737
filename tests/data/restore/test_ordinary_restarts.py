"""Jobs come back after the restarts that hosts, platforms and stock settings cause."""

import json
import signal
import socket
from contextlib import ExitStack, contextmanager

import pytest

from sturdis.data.archive.kinds import open_backup
from tests.data.restore.auto_site import AutoSite
from tests.support.archives import SETTINGS
from tests.support.backup_sites import add, finish
from tests.support.running import sturdis
from tests.support.servers import LOOPBACK, PATIENCE, start_server, wait_until

pytestmark = [
    pytest.mark.slow,
    pytest.mark.tier("embedded"),
    pytest.mark.tier("node"),
    pytest.mark.tier("older-bullmq"),
]

LATER = "{ delay: 3600000 }"


@pytest.fixture(params=[(), ("--exports",)], ids=["replication", "exports"])
def site(request, tmp_path):
    with ExitStack() as stack:
        yield AutoSite(tmp_path, stack, request.param)


@contextmanager
def restarted_first(site, process, saved=None):
    """Restart the server, and let the block use it before the backup process can."""
    site.server.kill()
    process.send_signal(signal.SIGSTOP)
    try:
        site.come_back(saved=saved)
        yield
    finally:
        process.send_signal(signal.SIGCONT)


def patient_backup(site):
    return site.backup("--auto-restore", "--max-unobserved", "5m")


def count_delayed(site, queue="mails"):
    return site.server.call("ZCARD", f"bull:{queue}:delayed")


def is_paused(site, queue):
    return site.server.call("HEXISTS", f"bull:{queue}:meta", "paused") == 1


def restore_all(site):
    words = ("--into", site.url, "--loss", "all", "--no-pause", "--yes")
    answer = sturdis("restore", site.address, *words)
    assert answer.returncode == 0, answer.stderr


def test_a_stack_restart_restores_what_cannot_have_run_and_leaves_the_rest_open(site):
    paused = "await queue('held').pause();" + add("held", 3)
    site.app(add("mails", 4) + add("mails", 5, LATER) + paused + "await addFlow('flows');")
    with site.backup("--auto-restore") as process:
        site.await_current()
        wait_until((site.folder / "store/restores/timeline.json.zst").exists, "it has a timeline")
        process.kill()
    site.server.kill()

    proxy = socket.create_server((LOOPBACK, site.server.port))
    proxy.settimeout(PATIENCE)
    with site.backup("--auto-restore", "--max-unobserved", "0s"):
        with proxy:  # stands in for a proxy whose server has not started yet
            proxy.accept()[0].close()
        site.come_back()
        result = site.await_result()
        assert (result["state"], result["jobs"], result["may_have_run"]) == ("restored", 8, 9)
        assert (site.waiting(), count_delayed(site), site.unfinished("held")) == ([], 5, 3)
        assert is_paused(site, "held")
        assert [loss["jobs"] for loss in site.status()["open_losses"]] == [9]

        restore_all(site)
        assert (len(site.waiting()), count_delayed(site), site.unfinished("flows")) == (4, 5, 3)
        site.await_current()


def test_withheld_jobs_stay_withheld_after_the_next_restart(site):
    site.app(add("mails", 4) + add("mails", 5, LATER))
    with site.backup("--auto-restore"):
        site.await_current()
    site.come_back()
    with site.backup("--auto-restore", "--max-unobserved", "0s"):
        site.await_result()
        backup = open_backup(site.address)
        wait_until(lambda: backup.status().losses[0].jobs == 4, "the restore is backed up")
        site.come_back()
        site.await_result(2)
        assert (site.waiting(), count_delayed(site)) == ([], 5)
        assert [loss["jobs"] for loss in site.status()["open_losses"]] == [4]


@pytest.mark.parametrize("package", ["bullmq", "bull"])
def test_recognizes_its_own_snapshot_without_a_job_in_every_database(site, package):
    site.app(add("mails", 1) + finish("mails", 1), package)
    saved = site.save()
    with patient_backup(site):
        site.await_current()
        site.app(add("mails", 6, LATER), package)
        site.plant("orders", 2, db=3)
        site.await_current()
        site.come_back(saved=saved)
        result = site.await_result()
        assert (result["state"], result["jobs"], result["is_older"]) == ("restored", 8, True)
        assert (count_delayed(site), site.unfinished("orders", db=3)) == (6, 2)
        site.await_current()


def test_leaves_the_snapshot_of_another_server_alone(site):
    site.plant("mails", 1)
    unrelated = site.save()
    site.come_back()
    site.plant("mails", 9)
    with patient_backup(site):
        site.await_current()
        site.come_back(saved=unrelated)
        assert site.await_result()["state"] == "skipped"
    assert site.waiting() == [b"1"]


@pytest.mark.parametrize("is_empty", [True, False])
def test_a_young_server_that_takes_over_the_address_must_be_empty(site, is_empty):
    site.plant("mails", 9)
    with start_server(site.folder / "new", *SETTINGS) as new, patient_backup(site):
        if not is_empty:
            new.call("SET", "session:1", "of another application")
        site.await_current()
        wait_until(lambda: int(new.info("server")["uptime_in_seconds"]) > 7, "they overlap")
        site.server.kill()
        new.call("CONFIG", "SET", "port", site.server.port)
        assert site.await_result()["state"] == ("restored" if is_empty else "skipped")
        assert len(site.waiting()) == (9 if is_empty else 0)


def test_bull_reruns_no_job_of_the_snapshot_although_its_counter_has_caught_up(site):
    site.app(add("mails", 3) + add("mails", 1, LATER) + add("mails", 2), "bull")
    saved = site.save()
    site.app(add("mails", 4, LATER), "bull")
    with patient_backup(site) as process:
        site.await_current()
        with restarted_first(site, process, saved):
            site.app(add("mails", 6) + finish("mails", 11), "bull")
        result = site.await_result()
        # The surviving job proves that the snapshot had the three before it, but not the two after.
        assert (result["jobs"], result["may_have_run"]) == (4, 2), result
        assert (site.waiting(), count_delayed(site)) == ([], 5)
        assert [loss["jobs"] for loss in site.status()["open_losses"]] == [2]


@pytest.mark.parametrize("settings", [(), ("--appendonly", "yes")], ids=["snapshot", "aof"])
def test_cancelling_a_job_of_bull_after_a_clean_restart_is_no_rollback(site, settings):
    site.come_back(*settings)
    site.app(add("mails", 3, LATER) + add("mails", 2), "bull")
    with site.backup():
        site.await_current()
    site.come_back(*settings, saved=None if settings else site.save())
    site.app(finish("mails", 2) + "await (await queue('mails').getJob('3')).remove();", "bull")
    with patient_backup(site):
        site.await_current()
        assert site.status()["open_losses"] == []
    assert (site.results(), count_delayed(site)) == ([], 2)


def test_a_cancelled_job_of_bull_does_not_bring_back_a_deleted_queue(site):
    site.app(add("old", 3, LATER) + add("mails", 9, LATER), "bull")
    with site.backup():
        site.await_current()
    site.restart(site.save())
    site.server.call("DEL", *site.server.call("KEYS", "bull:old:*"))
    site.app(add("old", 1, LATER) + "await (await queue('mails').getJob('9')).remove();", "bull")
    with site.backup():
        backup = open_backup(site.address)
        wait_until(lambda: backup.status().losses, "the deletion is recorded")
        assert {loss.came_back for loss in backup.status().losses} == {""}


def test_the_application_comes_back_first(site):
    """It registers its schedulers again, and takes a paused queue's counter past its old value."""
    yearly = "await queue('cron').upsertJobScheduler('yearly', { pattern: '0 3 1 6 *' });"
    hourly = "{ every: 3600000, startDate: Date.now() + 3600000 }"
    schedulers = f"{yearly} await queue('mails').upsertJobScheduler('hourly', {hourly});"
    schedulers += add("cron", 1, "{ jobId: 'at-startup' }")
    site.app(schedulers + add("mails", 2, LATER) + "await queue('held').pause();" + add("held", 2))
    with patient_backup(site) as process:
        site.await_current()
        with restarted_first(site, process):
            site.app(schedulers + add("held", 3))
        assert site.await_result()["jobs"] == 4
        assert (count_delayed(site), count_delayed(site, "cron")) == (3, 1)
        assert (is_paused(site, "held"), site.unfinished("held")) == (True, 5)
        site.await_current()


def test_a_job_that_the_snapshot_holds_back_is_not_lost(site):
    keep_last = add("mails", 1, "{ deduplication: { id: 'sync', keepLastIfActive: true } }")
    worker = "new library.Worker('mails', null, { connection, lockDuration: 3600000 })"
    complete = "await (await queue('mails').getJob('1')).moveToCompleted(1, 'token', false);"
    site.app(f"{keep_last} await {worker}.getNextJob('token'); {keep_last}")
    saved = site.save()
    site.app(complete + add("mails", 1, LATER))
    with patient_backup(site) as process:
        site.await_current()
        with restarted_first(site, process, saved):
            site.app(complete + finish("mails", 1))
        assert site.await_result()["jobs"] == 1
        assert (site.waiting(), count_delayed(site)) == ([], 1)
        site.await_current()


def test_a_queue_without_unfinished_jobs_gets_its_settings_back(site):
    site.app(add("mails", 1) + finish("mails", 1) + "await queue('mails').pause();")
    with patient_backup(site):
        site.await_current()
        site.come_back()
        assert site.await_result()["state"] == "restored"
    assert is_paused(site, "mails")


def test_resumes_after_the_server_crashes_during_the_restore(site):
    jobs = 3_000
    site.plant("mails", jobs)
    before = site.waiting()
    with patient_backup(site) as process:
        site.await_current()
        site.come_back()
        # The restore's first batch unblocks this client, which then stops all further writes.
        wait = ("BLMOVE", "bull:mails:wait", "bull:mails:wait", "LEFT", "LEFT", 0)
        site.server.call_all([wait, ("CLIENT", "PAUSE", 60_000, "WRITE")])
        assert 0 < len(site.waiting()) < jobs
        site.come_back()
        result = site.await_result()
        assert (result["state"], result["is_resumed"]) == ("restored", True), result
        assert site.waiting() == before
        site.await_current()
        assert process.poll() is None


@pytest.mark.parametrize("deletion", ["flush", "drain"])
def test_lists_a_loss_while_no_backup_process_runs(site, deletion):
    site.app(add("mails", 12))
    with site.backup():
        site.await_current()
    site.app(finish("mails", 2))
    intact = sturdis("restore", site.address, "--into", site.url, "--yes")
    assert "No lost jobs found" in intact.stdout
    assert "--replace" not in intact.stdout + intact.stderr

    if deletion == "flush":
        site.server.call("FLUSHALL")
    site.app("await queue('mails').drain();" + add("mails", 1))
    listed = sturdis("restore", site.address, "--into", site.url, "--json")
    (loss,) = json.loads(listed.stdout)["losses"]
    # A flush also deletes the events, which would show that two jobs have run.
    assert loss["jobs"] == (12 if deletion == "flush" else 10)
    restore_all(site)
    assert len(site.waiting()) == loss["jobs"] + 1
    assert site.status()["open_losses"] == []
