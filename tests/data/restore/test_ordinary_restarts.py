"""Jobs come back after the restarts that hosts, platforms and stock settings cause."""

import json
import signal
import socket
from contextlib import ExitStack, contextmanager

import pytest

from sturdis.data.archive.status.kinds import open_backup
from tests.data.restore.auto_site import AutoRestoreEnv
from tests.support.archives import SETTINGS
from tests.support.backup_sites import build_add_script, build_finish_script
from tests.support.running import sturdis
from tests.support.servers import LOOPBACK, WAIT_TIMEOUT_SECONDS, start_server, wait_until

pytestmark = [
    pytest.mark.slow,
    pytest.mark.tier("embedded"),
    pytest.mark.tier("node"),
    pytest.mark.tier("older-bullmq"),
]

LATER = "{ delay: 3600000 }"


@pytest.fixture(params=[(), ("--exports",)], ids=["replication", "exports"])
def backup_env(request, tmp_path):
    with ExitStack() as stack:
        yield AutoRestoreEnv(tmp_path, stack, request.param)


@contextmanager
def restarted_first(backup_env, process, saved=None):
    """Restart the server, and let the block use it before the backup process can."""
    backup_env.server.kill()
    process.send_signal(signal.SIGSTOP)
    try:
        backup_env.come_back(saved=saved)
        yield
    finally:
        process.send_signal(signal.SIGCONT)


def patient_backup(backup_env):
    return backup_env.backup("--auto-restore", "--max-unobserved", "5m")


def count_delayed(backup_env, queue="mails"):
    return backup_env.server.call("ZCARD", f"bull:{queue}:delayed")


def is_paused(backup_env, queue):
    return backup_env.server.call("HEXISTS", f"bull:{queue}:meta", "paused") == 1


def restore_all(backup_env):
    args = ("--into", backup_env.url, "--loss", "all", "--no-pause", "--yes")
    result = sturdis("restore", backup_env.address, *args)
    assert result.returncode == 0, result.stderr


@pytest.mark.every_other
def test_stack_restart_restores_only_jobs_that_cannot_have_run(backup_env):
    paused = "await queue('held').pause();" + build_add_script("held", 3)
    backup_env.app(
        build_add_script("mails", 4)
        + build_add_script("mails", 5, LATER)
        + paused
        + "await addFlow('flows');"
    )
    with backup_env.backup("--auto-restore") as process:
        backup_env.await_current()
        wait_until(
            (backup_env.folder / "store/restores/timeline.json.zst").exists, "it has a timeline"
        )
        process.kill()
    backup_env.server.kill()

    proxy = socket.create_server((LOOPBACK, backup_env.server.port))
    proxy.settimeout(WAIT_TIMEOUT_SECONDS)
    with backup_env.backup("--auto-restore", "--max-unobserved", "0s"):
        with proxy:  # stands in for a proxy whose server has not started yet
            proxy.accept()[0].close()
        backup_env.come_back()
        result = backup_env.await_result()
        assert result["state"] == "restored"
        assert result["jobs"] == 8
        assert result["may_have_run"] == 9
        assert backup_env.waiting() == []
        assert count_delayed(backup_env) == 5
        assert backup_env.unfinished("held") == 3
        assert is_paused(backup_env, "held")
        assert [loss["jobs"] for loss in backup_env.status()["open_losses"]] == [9]

        restore_all(backup_env)
        assert len(backup_env.waiting()) == 4
        assert count_delayed(backup_env) == 5
        assert backup_env.unfinished("flows") == 3
        backup_env.await_current()


def test_withheld_jobs_stay_withheld_after_the_next_restart(backup_env):
    backup_env.app(build_add_script("mails", 4) + build_add_script("mails", 5, LATER))
    with backup_env.backup("--auto-restore"):
        backup_env.await_current()
    backup_env.come_back()
    with backup_env.backup("--auto-restore", "--max-unobserved", "0s"):
        backup_env.await_result()
        backup = open_backup(backup_env.address)
        wait_until(lambda: backup.status().losses[0].jobs == 4, "the restore is backed up")
        backup_env.come_back()
        backup_env.await_result(2)
        assert backup_env.waiting() == []
        assert count_delayed(backup_env) == 5
        assert [loss["jobs"] for loss in backup_env.status()["open_losses"]] == [4]


@pytest.mark.parametrize("package", ["bullmq", "bull"])
@pytest.mark.each_value
def test_recognizes_its_own_snapshot_without_a_job_in_every_database(backup_env, package):
    backup_env.app(build_add_script("mails", 1) + build_finish_script("mails", 1), package)
    saved = backup_env.save()
    with patient_backup(backup_env):
        backup_env.await_current()
        backup_env.app(build_add_script("mails", 6, LATER), package)
        backup_env.plant("orders", 2, db=3)
        backup_env.await_current()
        backup_env.come_back(saved=saved)
        result = backup_env.await_result()
        assert result["state"] == "restored"
        assert result["jobs"] == 8
        assert result["is_older"] is True
        assert count_delayed(backup_env) == 6
        assert backup_env.unfinished("orders", db=3) == 2
        backup_env.await_current()


def test_does_not_restore_into_snapshot_of_another_server(backup_env):
    backup_env.plant("mails", 1)
    unrelated = backup_env.save()
    backup_env.come_back()
    backup_env.plant("mails", 9)
    with patient_backup(backup_env):
        backup_env.await_current()
        backup_env.come_back(saved=unrelated)
        assert backup_env.await_result()["state"] == "skipped"
    assert backup_env.waiting() == [b"1"]


@pytest.mark.parametrize("is_empty", [True, False])
@pytest.mark.each_value
def test_restores_into_replacement_server_only_if_empty(backup_env, is_empty):
    backup_env.plant("mails", 9)
    with start_server(backup_env.folder / "new", *SETTINGS) as new, patient_backup(backup_env):
        if not is_empty:
            new.call("SET", "session:1", "of another application")
        backup_env.await_current()
        wait_until(lambda: int(new.info("server")["uptime_in_seconds"]) > 7, "they overlap")
        backup_env.server.kill()
        new.call("CONFIG", "SET", "port", backup_env.server.port)
        assert backup_env.await_result()["state"] == ("restored" if is_empty else "skipped")
        assert len(backup_env.waiting()) == (9 if is_empty else 0)


def test_manual_restore_pauses_a_bull_queue_whose_jobs_may_have_run(backup_env):
    backup_env.app(build_add_script("mails", 1, LATER) + build_add_script("mails", 2), "bull")
    saved = backup_env.save()
    backup_env.app(build_add_script("mails", 4, LATER), "bull")
    with backup_env.backup() as process:
        backup_env.await_current()
        with restarted_first(backup_env, process, saved):
            backup_env.app(build_finish_script("mails", 2), "bull")
        wait_until(lambda: backup_env.status()["open_losses"], "the loss is noticed")
        args = ("--into", backup_env.url, "--loss", "all", "--yes")
        result = sturdis("restore", backup_env.address, *args)
    assert "may have run already" in result.stderr
    assert is_paused(backup_env, "mails")


def test_bull_reruns_no_job_of_the_snapshot_although_its_counter_has_caught_up(backup_env):
    backup_env.app(
        build_add_script("mails", 3)
        + build_add_script("mails", 1, LATER)
        + build_add_script("mails", 2),
        "bull",
    )
    saved = backup_env.save()
    backup_env.app(build_add_script("mails", 4, LATER), "bull")
    with patient_backup(backup_env) as process:
        backup_env.await_current()
        with restarted_first(backup_env, process, saved):
            backup_env.app(build_add_script("mails", 6) + build_finish_script("mails", 11), "bull")
        result = backup_env.await_result()
        # The surviving job proves that the snapshot had the three before it, but not the two after.
        assert result["jobs"] == 4, result
        assert result["may_have_run"] == 2, result
        assert backup_env.waiting() == []
        assert count_delayed(backup_env) == 5
        assert [loss["jobs"] for loss in backup_env.status()["open_losses"]] == [2]


@pytest.mark.parametrize("settings", [(), ("--appendonly", "yes")], ids=["snapshot", "aof"])
@pytest.mark.every_other
def test_cancelling_a_job_of_bull_after_a_clean_restart_is_not_a_rollback(backup_env, settings):
    backup_env.come_back(*settings)
    backup_env.app(build_add_script("mails", 3, LATER) + build_add_script("mails", 2), "bull")
    with backup_env.backup():
        backup_env.await_current()
    backup_env.come_back(*settings, saved=None if settings else backup_env.save())
    backup_env.app(
        build_finish_script("mails", 2) + "await (await queue('mails').getJob('3')).remove();",
        "bull",
    )
    with patient_backup(backup_env):
        backup_env.await_current()
        assert backup_env.status()["open_losses"] == []
    assert backup_env.results() == []
    assert count_delayed(backup_env) == 2


def test_cancelled_job_of_bull_does_not_bring_back_a_deleted_queue(backup_env):
    backup_env.app(build_add_script("old", 3, LATER) + build_add_script("mails", 9, LATER), "bull")
    with backup_env.backup():
        backup_env.await_current()
    backup_env.restart(backup_env.save())
    backup_env.server.call("DEL", *backup_env.server.call("KEYS", "bull:old:*"))
    backup_env.app(
        build_add_script("old", 1, LATER) + "await (await queue('mails').getJob('9')).remove();",
        "bull",
    )
    with backup_env.backup():
        backup = open_backup(backup_env.address)
        wait_until(lambda: backup.status().losses, "the deletion is recorded")
        assert {loss.came_back for loss in backup.status().losses} == {""}


def test_restores_if_application_reconnects_first(backup_env):
    """It registers its schedulers again, and takes a paused queue's counter past its old value."""
    yearly = "await queue('cron').upsertJobScheduler('yearly', { pattern: '0 3 1 6 *' });"
    hourly = "{ every: 3600000, startDate: Date.now() + 3600000 }"
    schedulers = f"{yearly} await queue('mails').upsertJobScheduler('hourly', {hourly});"
    schedulers += build_add_script("cron", 1, "{ jobId: 'at-startup' }")
    backup_env.app(
        schedulers
        + build_add_script("mails", 2, LATER)
        + "await queue('held').pause();"
        + build_add_script("held", 2)
    )
    with patient_backup(backup_env) as process:
        backup_env.await_current()
        with restarted_first(backup_env, process):
            backup_env.app(schedulers + build_add_script("held", 3))
        assert backup_env.await_result()["jobs"] == 4
        assert count_delayed(backup_env) == 3
        assert count_delayed(backup_env, "cron") == 1
        assert is_paused(backup_env, "held") is True
        assert backup_env.unfinished("held") == 5
        backup_env.await_current()


def test_job_that_the_snapshot_holds_back_is_not_lost(backup_env):
    keep_last = build_add_script(
        "mails", 1, "{ deduplication: { id: 'sync', keepLastIfActive: true } }"
    )
    worker = "new library.Worker('mails', null, { connection, lockDuration: 3600000 })"
    complete = "await (await queue('mails').getJob('1')).moveToCompleted(1, 'token', false);"
    backup_env.app(f"{keep_last} await {worker}.getNextJob('token'); {keep_last}")
    saved = backup_env.save()
    backup_env.app(complete + build_add_script("mails", 1, LATER))
    with patient_backup(backup_env) as process:
        backup_env.await_current()
        with restarted_first(backup_env, process, saved):
            backup_env.app(complete + build_finish_script("mails", 1))
        assert backup_env.await_result()["jobs"] == 1
        assert backup_env.waiting() == []
        assert count_delayed(backup_env) == 1
        backup_env.await_current()


def test_queue_without_unfinished_jobs_gets_its_settings_back(backup_env):
    backup_env.app(
        build_add_script("mails", 1)
        + build_finish_script("mails", 1)
        + "await queue('mails').pause();"
    )
    with patient_backup(backup_env):
        backup_env.await_current()
        backup_env.come_back()
        assert backup_env.await_result()["state"] == "restored"
    assert is_paused(backup_env, "mails")


def test_resumes_after_the_server_crashes_during_the_restore(backup_env):
    jobs = 3_000
    backup_env.plant("mails", jobs)
    before = backup_env.waiting()
    with patient_backup(backup_env) as process:
        backup_env.await_current()
        backup_env.come_back()
        # The restore's first batch unblocks this client, which then stops all further writes.
        wait = ("BLMOVE", "bull:mails:wait", "bull:mails:wait", "LEFT", "LEFT", 0)
        backup_env.server.call_all([wait, ("CLIENT", "PAUSE", 60_000, "WRITE")])
        assert 0 < len(backup_env.waiting()) < jobs
        backup_env.come_back()
        result = backup_env.await_result()
        assert result["state"] == "restored", result
        assert result["is_resumed"] is True, result
        assert backup_env.waiting() == before
        backup_env.await_current()
        assert process.poll() is None


@pytest.mark.parametrize("deletion", ["flush", "drain"])
def test_lists_a_loss_while_no_backup_process_runs(backup_env, deletion):
    backup_env.app(build_add_script("mails", 12))
    with backup_env.backup():
        backup_env.await_current()
    backup_env.app(build_finish_script("mails", 2))
    intact = sturdis("restore", backup_env.address, "--into", backup_env.url, "--yes")
    assert "No lost jobs found" in intact.stdout
    assert "--replace" not in intact.stdout + intact.stderr

    if deletion == "flush":
        backup_env.server.call("FLUSHALL")
    backup_env.app("await queue('mails').drain();" + build_add_script("mails", 1))
    listed = sturdis("restore", backup_env.address, "--into", backup_env.url, "--json")
    (loss,) = json.loads(listed.stdout)["losses"]
    # A flush also deletes the events, which would show that two jobs have run.
    assert loss["jobs"] == (12 if deletion == "flush" else 10)
    restore_all(backup_env)
    assert len(backup_env.waiting()) == loss["jobs"] + 1
    assert backup_env.status()["open_losses"] == []
