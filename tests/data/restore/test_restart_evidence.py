"""A restart counts as a loss only with evidence, and the status says what is unknown."""

import json
import random
import re
import signal
from contextlib import ExitStack, contextmanager

import pytest
from msgspec.structs import replace

from sturdis.access.local import clock
from sturdis.cli.archive.status_screen import format_status
from sturdis.data.archive.faults import BackupFault
from sturdis.data.archive.records import restores
from sturdis.data.archive.status.kinds import open_backup
from sturdis.model.auto_restore import AutoRestore
from tests.data.restore.auto_site import AutoRestoreEnv
from tests.support.backup_sites import build_add_script, build_finish_script
from tests.support.running import sturdis
from tests.support.servers import wait_until

pytestmark = [
    pytest.mark.slow,
    pytest.mark.tier("embedded"),
    pytest.mark.tier("node"),
    pytest.mark.tier("older-bullmq"),
]

LATER = "{ delay: 3600000 }"
AUTO_RESTORE = ("--auto-restore", "--max-unobserved", "5m")
UNKNOWN = "it is unknown whether Redis has lost jobs"


@pytest.fixture(params=["replication", "exports"])
def backup_env(request, tmp_path):
    with ExitStack() as stack:
        yield AutoRestoreEnv(tmp_path, stack, ("--exports",) * (request.param == "exports"))


@contextmanager
def restart_before_backup(backup_env, process, saved):
    backup_env.server.kill()
    process.send_signal(signal.SIGSTOP)
    try:
        backup_env.come_back(saved=saved)
        yield
    finally:
        process.send_signal(signal.SIGCONT)


def read_screen(backup_env):
    return " ".join(sturdis("archive", "status", backup_env.url, backup_env.address).stdout.split())


def await_losses(backup_env):
    def read_losses():
        result = sturdis("archive", "status", backup_env.address, "--json")
        return json.loads(result.stdout)["open_losses"]

    wait_until(read_losses, "the loss is recorded")
    return read_losses()


def add_other_keys(backup_env):
    backup_env.server.call_all([("SET", f"session:{number}", 1) for number in range(50)])


def test_reports_cancelled_bull_jobs_as_possible_loss(backup_env):
    rng = random.Random(len(backup_env.mode))  # noqa: S311  a seed
    jobs = rng.randint(3, 9)
    cancelled = range(rng.randint(2, jobs), jobs + 1)
    backup_env.app(build_add_script("mails", jobs, LATER), "bull")
    saved = backup_env.save()
    with backup_env.backup(*AUTO_RESTORE) as process:
        backup_env.await_current()
        with restart_before_backup(backup_env, process, saved):
            backup_env.server.call_all([("INCR", "visits")] * jobs)
            removals = (f"await (await queue('mails').getJob({n})).remove();" for n in cancelled)
            backup_env.app("".join(removals), "bull")
        (loss,) = await_losses(backup_env)
        assert not loss["certain"]
        assert loss["jobs"] == len(cancelled)
        assert UNKNOWN in read_screen(backup_env)
    assert backup_env.unfinished("mails") == jobs - len(cancelled)


def test_reports_waiting_bull_jobs_as_lost_after_the_counter_caught_up(backup_env):
    backup_env.app(build_add_script("mails", 1, LATER), "bull")
    # Other keys leave only the snapshot's replication offset as evidence.
    if not backup_env.mode:
        add_other_keys(backup_env)
    with backup_env.backup() as process:
        backup_env.await_current()
        saved = backup_env.save()
        backup_env.app(build_add_script("mails", 6), "bull")
        backup_env.await_current()
        with restart_before_backup(backup_env, process, saved):
            backup_env.app(build_add_script("mails", 8) + build_finish_script("mails", 8), "bull")
        (loss,) = await_losses(backup_env)
        assert loss["certain"]
        assert loss["jobs"] == 6


@pytest.mark.parametrize("backup_env", ["exports"], indirect=True)
def test_restores_into_a_snapshot_with_only_other_keys(backup_env):
    add_other_keys(backup_env)
    saved = backup_env.save()
    backup_env.plant("mails", 5)
    with backup_env.backup(*AUTO_RESTORE):
        backup_env.await_current()
        backup_env.come_back(saved=saved)
        assert backup_env.await_result()["state"] == "restored"
    backup_env.restart(backup_env.save())
    assert len(backup_env.waiting()) == 5


@pytest.mark.parametrize("backup_env", ["replication"], indirect=True)
def test_stores_the_replication_id_that_reveals_an_unobserved_flush(backup_env):
    def has_stored_replication_id():
        timeline = restores.load_timeline(backup_env.store)
        current = backup_env.server.info("replication")["master_replid"]
        return timeline and timeline.contact.replication_id == current

    backup_env.plant("mails", 5)
    with backup_env.backup(*AUTO_RESTORE):
        backup_env.await_current()
        wait_until(has_stored_replication_id, "the timeline is stored", seconds=30)


@pytest.mark.parametrize("backup_env", ["replication"], indirect=True)
def test_lists_a_restart_once_and_suggests_no_restore_while_one_runs(backup_env):
    add_other_keys(backup_env)
    backup_env.plant("mails", 5)
    with backup_env.backup():
        backup_env.await_current()
        backup_env.come_back()
        loss, _jobs = await_losses(backup_env)
        screen = read_screen(backup_env)
        assert len(re.findall(rf"{loss['loss']} \d{{4}}-", screen)) == 1
        assert "came back with 0 keys" in screen
    record = AutoRestore(
        run_id="a", time_ms=clock.now_ms(), state="started", cause="restart", losses=(loss["loss"],)
    )
    restores.claim(backup_env.store, record)
    backup = open_backup(backup_env.address)
    status = replace(backup.status(), auto_restore=True)
    assert "Restore them" not in format_status(backup, status, has_server=True)
    stopped = replace(status, faults=[BackupFault("no_archiver", "it has stopped")])
    assert "Restore them" in format_status(backup, stopped, has_server=True)


@pytest.mark.parametrize("backup_env", ["exports"], indirect=True)
def test_restores_waiting_jobs_if_both_stopped_before_the_first_write(backup_env):
    backup_env.plant("mails", 5)
    with backup_env.backup(*AUTO_RESTORE) as process:
        backup_env.await_current()
        with restart_before_backup(backup_env, process, None):
            backup_env.server.call("CLIENT", "PAUSE", 600_000, "WRITE")
        wait_until(lambda: restores.list_auto_restores(backup_env.store), "the restore starts")
    # The restore may already have been waiting for its first write.
    (record,) = restores.list_auto_restores(backup_env.store)
    restores.update(backup_env.store, replace(record, has_written=False))
    backup_env.come_back()
    with backup_env.backup("--auto-restore", "--max-unobserved", "0s"):
        assert backup_env.await_result()["jobs"] == 5
    assert restores.list_auto_restores(backup_env.store)[-1].has_written
    backup_env.restart(backup_env.save())
    assert len(backup_env.waiting()) == 5
