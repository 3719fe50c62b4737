"""A restore does not repeat an earlier one, even if the server and the backup have no trace."""

from contextlib import ExitStack

import pytest
from msgspec.structs import replace

from sturdis.access.local import clock
from sturdis.data.archive.records import receipts
from sturdis.data.ledger import rollbacks
from sturdis.errors import OK, UNDETERMINED
from tests.support.backup_sites import (
    ExportsEnv,
    JournalEnv,
    StreamEnv,
    build_add_script,
    build_finish_script,
)
from tests.support.damaged_flows import add_flow
from tests.support.journals import JournalBackup
from tests.support.running import sturdis
from tests.support.servers import LOOPBACK, start_server, wait_until

pytestmark = [pytest.mark.slow, pytest.mark.tier("embedded"), pytest.mark.tier("node")]

BULL = pytest.param("bull", marks=pytest.mark.tier("older-bullmq"))
DELAYED_JOBS = build_add_script("mails", 2, "{ delay: 36e5 }")


@pytest.fixture(params=[StreamEnv, ExportsEnv, JournalEnv])
def backup_env(request, tmp_path):
    with ExitStack() as stack:
        yield request.param(tmp_path, stack)


def lose_everything(backup_env):
    with backup_env.backed_up():
        backup_env.server.call("FLUSHALL")
        wait_until(lambda: backup_env.status()["open_losses"], "the loss is listed")


def wipe(backup_env, how="flush"):
    if how == "flush":
        backup_env.server.call("FLUSHALL")
        backup_env.server.call("DEBUG", "CHANGE-REPL-ID")  # or the backup would catch up
    else:
        backup_env.restart()


def count_waiting_jobs(backup_env):
    return sum(backup_env.server.call("LLEN", f"bull:mails:{part}") for part in ("wait", "paused"))


@pytest.mark.parametrize(
    ("package", "how"), [("bullmq", "restart"), pytest.param("bull", "flush", marks=BULL.marks)]
)
@pytest.mark.parametrize("is_resumed", [False, True])
@pytest.mark.each_value
def test_restored_jobs_that_ran_unobserved_are_not_repeated(backup_env, package, how, is_resumed):
    backup_env.app(build_add_script("mails", 5) + DELAYED_JOBS, package)
    lose_everything(backup_env)
    backup_env.restore_losses()
    backup_env.app(build_finish_script("mails", 3), package)
    wipe(backup_env, how)
    if is_resumed:
        with backup_env.backed_up():
            pass

    report = backup_env.restore("--loss", "all", exit_code=UNDETERMINED)
    assert [job["id"] for job in report["restored_before"]] == [*"12345"]
    backup_env.restart(backup_env.save())
    assert (count_waiting_jobs(backup_env), backup_env.unfinished("mails")) == (0, 2)
    with backup_env.backed_up():
        assert backup_env.status()["open_losses"]

        report = backup_env.restore("--loss", "all", "--again")
        assert len(report["may_have_run"]) == count_waiting_jobs(backup_env) == 5
        wait_until(lambda: not backup_env.status()["open_losses"], "the loss is closed")


def test_flow_is_skipped_whole_and_a_scheduler_continues(backup_env):
    add_flow(backup_env)
    backup_env.app(
        "await flows.add({name: 'job', queueName: 'reports', opts: {jobId: 'late'},"
        "  children: [{name: 'job', queueName: 'parts', opts: {delay: 36e5}}]});"
        "await queue('mails').upsertJobScheduler('digest', { every: 36e5 });"
    )
    lose_everything(backup_env)
    backup_env.restore_losses()
    wipe(backup_env)
    args = ("--into", backup_env.url, "--loss", "all", "--no-pause", "--yes")
    assert "The loss stays open" in sturdis("restore", backup_env.address, *args).stdout
    call = backup_env.server.call
    assert call("ZRANGE", "bull:parts:delayed", 0, -1) == (b"other",)
    assert call("EXISTS", "bull:parts:wait", "bull:reports:waiting-children") == 0
    assert call("ZCARD", "bull:mails:repeat") == backup_env.unfinished("mails") == 1


def test_restore_succeeds_if_it_skips_none_of_the_jobs_that_were_restored_before(backup_env):
    backup_env.app(build_add_script("mails", 5))
    lose_everything(backup_env)
    backup_env.restore_losses()
    wipe(backup_env)
    backup_env.restore("--loss", "all", "--again")
    assert backup_env.restore("--all-queues")["restored_before"] == []
    assert count_waiting_jobs(backup_env) == 5


def test_restore_to_another_server_does_not_withhold_the_jobs(backup_env):
    backup_env.plant("mails", 5)
    lose_everything(backup_env)
    with start_server(backup_env.folder / "other") as other:
        url = f"redis://{LOOPBACK}:{other.port}"
        sturdis("restore", backup_env.address, "--into", url, "--all-queues", "--yes")
        assert other.call("EXISTS", "bull:mails:1")
    report = backup_env.restore("--loss", "all")
    assert report["other_targets"] == [url]
    assert count_waiting_jobs(backup_env) == 5


def test_server_is_recognized_under_another_address(backup_env):
    backup_env.plant("mails", 5)
    lose_everything(backup_env)
    backup_env.restore_losses()
    wipe(backup_env)
    backup_env.url = backup_env.url.replace(LOOPBACK, "localhost")
    assert len(backup_env.restore("--loss", "all", exit_code=UNDETERMINED)["restored_before"]) == 5


def test_queue_is_paused_if_the_server_has_restarted_and_has_another_address(backup_env):
    backup_env.plant("mails", 5)
    lose_everything(backup_env)
    backup_env.restore_losses()
    wipe(backup_env, "restart")
    backup_env.url = backup_env.url.replace(LOOPBACK, "localhost")
    assert len(backup_env.restore("--loss", "all")["may_have_run"]) == 5
    assert backup_env.server.call("LLEN", "bull:mails:paused") == 5


def test_jobs_that_a_restore_left_out_are_not_withheld(backup_env):
    backup_env.app("for (const jobId of 'ab') await add('mails', { jobId });")
    lose_everything(backup_env)
    backup_env.app("await add('mails', { jobId: 'a' });")
    backup_env.restore_losses()
    wipe(backup_env)
    report = backup_env.restore("--loss", "all", "--new-ids", exit_code=UNDETERMINED)
    assert [job["id"] for job in report["restored_before"]] == ["b"]
    assert count_waiting_jobs(backup_env) == 1


@pytest.mark.parametrize("is_listed", [False, True])
def test_interrupted_restore_continues_unless_its_markers_are_gone(backup_env, is_listed):
    backup_env.plant("mails", 5)
    lose_everything(backup_env)
    call = backup_env.server.call
    call("ACL", "SETUSER", "default", "-lpush", "-rpush")
    args = ("--into", backup_env.url, "--loss", "all", "--yes")
    assert sturdis("restore", backup_env.address, *args).returncode
    call("ACL", "SETUSER", "default", "+@all")
    (receipt,) = receipts.iter_since(backup_env.store, 0)
    assert receipt.queues[0].jobs == frozenset()
    if not is_listed:  # a stand-in for a restore that was killed
        queues = (replace(receipt.queues[0], jobs=None),)
        receipts.save(backup_env.store, replace(receipt, queues=queues))
    assert backup_env.restore("--loss", "all", "--dry-run")["jobs"] == 5
    wipe(backup_env)
    report = backup_env.restore("--loss", "all", exit_code=OK if is_listed else UNDETERMINED)
    assert report["jobs"] == (5 if is_listed else 0)


def test_restore_works_if_its_receipt_cannot_be_stored(backup_env):
    backup_env.plant("mails", 5)
    lose_everything(backup_env)
    (backup_env.folder / "store/restores").touch()
    args = ("--into", backup_env.url, "--loss", "all", "--yes")
    result = sturdis("restore", backup_env.address, *args)
    assert "cannot record this restore in the backup" in result.stderr
    assert (result.returncode, count_waiting_jobs(backup_env)) == (0, 5)


@pytest.mark.parametrize("how", ["flush", "restart"])
def test_queue_is_paused_if_an_earlier_restore_could_leave_no_receipt(backup_env, how):
    backup_env.plant("mails", 5)
    lose_everything(backup_env)
    (backup_env.folder / "store/restores").touch()  # a stand-in for read-only credentials
    backup_env.restore_losses()
    wipe(backup_env, how)
    result = sturdis(
        "restore", backup_env.address, "--into", backup_env.url, "--loss", "all", "--yes"
    )
    assert "may have left no record" in " ".join(result.stderr.split())
    assert backup_env.server.call("LLEN", "bull:mails:paused") == 5


@pytest.mark.parametrize("how", ["flush", "restart"])
@pytest.mark.each_value
def test_queue_is_paused_if_a_restore_without_a_receipt_can_have_been_erased(backup_env, how):
    backup_env.plant("mails", 5)
    lose_everything(backup_env)
    distinct_start_ms = clock.now_ms() + 2 * rollbacks.UPTIME_ERROR_MS
    backup_env.restore_losses()
    (receipt,) = backup_env.folder.glob("store/restores/receipt-*")
    receipt.unlink()  # a stand-in for a restore by 0.6.0, or by a user with read-only access
    wait_until(lambda: clock.now_ms() > distinct_start_ms, "the uptime will show the restart")
    wipe(backup_env, how)
    assert len(backup_env.restore("--loss", "all")["may_have_run"]) == 5
    assert backup_env.server.call("LLEN", "bull:mails:paused") == 5


@pytest.mark.parametrize("how", ["reset", "reset before the flush", "hidden"])
@pytest.mark.each_value
def test_queue_is_paused_if_the_statistics_cannot_rule_out_another_flush(backup_env, how):
    if how == "reset before the flush" and isinstance(backup_env, StreamEnv):
        backup_env.server.call("FLUSHALL")  # this mode compares only the flush counts
    backup_env.plant("mails", 5)
    backup_env.server.call_all([("PING",)] * 5000)
    lose_everything(backup_env)
    backup_env.restore_losses()
    (receipt,) = backup_env.folder.glob("store/restores/receipt-*")
    receipt.unlink()  # a stand-in for a restore by 0.6.0, or by a user with read-only access
    if how == "reset before the flush":
        backup_env.server.call("CONFIG", "RESETSTAT")
    wipe(backup_env)
    if how == "reset":
        backup_env.server.call("CONFIG", "RESETSTAT")
    elif how == "hidden":
        backup_env.server.call(
            "ACL", "SETUSER", "default", "-info", "+info|server", "+info|replication"
        )
    assert len(backup_env.restore("--all-queues")["may_have_run"]) == 5
    assert backup_env.server.call("LLEN", "bull:mails:paused") == 5


def test_flushes_up_to_the_loss_do_not_pause_the_queue(backup_env):
    backup_env.server.call("FLUSHALL")
    with backup_env.backed_up():
        backup_env.server.call("FLUSHALL")
    backup_env.plant("mails", 5)
    lose_everything(backup_env)
    args = ("--into", backup_env.url, "--loss", "all", "--yes")
    result = sturdis("restore", backup_env.address, *args)
    assert "may have left no record" not in " ".join(result.stderr.split())
    assert count_waiting_jobs(backup_env) == 5


def test_queue_is_paused_if_a_receipt_is_unreadable(backup_env):
    backup_env.plant("mails", 5)
    lose_everything(backup_env)
    backup_env.restore_losses()
    wipe(backup_env)
    (receipt,) = backup_env.folder.glob("store/restores/receipt-*")
    receipt.write_bytes(receipt.read_bytes()[:20])
    assert len(backup_env.restore("--loss", "all")["may_have_run"]) == 5
    assert backup_env.server.call("LLEN", "bull:mails:paused") == 5


@pytest.mark.parametrize("backup_env", [StreamEnv], indirect=True)
def test_backup_without_a_gap_needs_no_receipt(backup_env):
    backup_env.plant("mails", 5)
    with backup_env.backed_up():
        (backup_env.folder / "store/restores").touch()
        backup_env.server.call("FLUSHALL")
        backup_env.catch_up()
        assert backup_env.restore("--all-queues")["may_have_run"] == []
    assert backup_env.server.call("LLEN", "bull:mails:wait") == 5


def test_restore_that_the_server_refuses_can_be_repeated(backup_env):
    backup_env.plant("mails", 5)
    lose_everything(backup_env)
    backup_env.server.call("CONFIG", "SET", "maxmemory", 1)
    args = ("--into", backup_env.url, "--loss", "all", "--yes")
    assert sturdis("restore", backup_env.address, *args).returncode
    backup_env.server.call("CONFIG", "SET", "maxmemory", 0)
    assert backup_env.restore("--loss", "all")["jobs"] == 5


def test_snapshot_from_during_a_restore_does_not_hide_it(backup_env):
    backup_env.plant("mails", 5)
    lose_everything(backup_env)
    backup_env.restore_losses()
    backup_env.app(build_finish_script("mails", 3))
    wipe(backup_env)
    (receipt,) = receipts.iter_since(backup_env.store, 0)
    # A stand-in for such a snapshot, which has the token and none of the jobs.
    backup_env.server.call(
        "HSET", "bull:mails:sturdis:removed", f"restore@{receipt.token}", "begun"
    )
    assert len(backup_env.restore("--loss", "all", exit_code=UNDETERMINED)["restored_before"]) == 5


def test_server_is_recognized_with_another_user(backup_env):
    backup_env.plant("mails", 5)
    lose_everything(backup_env)
    backup_env.server.call("ACL", "SETUSER", "admin", "on", ">secret", "~*", "+@all")
    url = backup_env.url.replace("//", "//admin:secret@")
    sturdis("restore", backup_env.address, "--into", url, "--loss", "all", "--yes")
    wipe(backup_env, "restart")
    assert len(backup_env.restore("--loss", "all", exit_code=UNDETERMINED)["restored_before"]) == 5


def test_job_that_was_held_back_is_not_repeated(backup_env):
    backup_env.app(
        "const options = { deduplication: { id: 'sync', keepLastIfActive: true } };"
        "await add('mails', options);"
        "await new library.Worker('mails', null, { connection }).getNextJob('token');"
        "await add('mails', options);"
    )
    lose_everything(backup_env)
    backup_env.restore_losses()
    backup_env.app(build_finish_script("mails", 1))
    wipe(backup_env)
    assert len(backup_env.restore("--loss", "all", exit_code=UNDETERMINED)["restored_before"]) == 1
    assert count_waiting_jobs(backup_env) == 0


@pytest.mark.parametrize("backup_env", [JournalEnv], indirect=True)
def test_jobs_are_not_repeated_if_the_backup_could_not_reach_the_server(backup_env):
    call = backup_env.server.call
    backup_env.app(build_add_script("mails", 5))
    call("ACL", "SETUSER", "backup", "on", ">secret", "~*", "&*", "+@all")
    url = backup_env.url.replace("//", "//backup:secret@")
    backup = JournalBackup(backup_env.server.port, backup_env.address, url)
    with backup.running():
        call("FLUSHALL")
        wait_until(lambda: backup.newest().losses, "an export has the loss")
        call("ACL", "SETUSER", "backup", "off")
        call("CLIENT", "KILL", "USER", "backup")
        backup_env.restore_losses()
        backup_env.app(build_finish_script("mails", 3))
        call("FLUSHALL")
        call("ACL", "SETUSER", "backup", "on")
        backup_env.plant("reports", 1)
        backup.await_change("1")
        report = backup_env.restore("--loss", "all", exit_code=UNDETERMINED)
        assert len(report["restored_before"]) == 5


@pytest.mark.parametrize("backup_env", [JournalEnv], indirect=True)
def test_job_that_ran_between_two_restarts_from_one_snapshot_is_not_repeated(backup_env):
    backup_env.app(build_add_script("mails", 1) + build_finish_script("mails", 1))
    snapshot = backup_env.save()
    backup_env.app("await queue('mails').add('a', {}, { jobId: 'order-1' });")
    with backup_env.backed_up():
        backup_env.restart(snapshot)
        wait_until(lambda: backup_env.status()["open_losses"], "the loss is listed")
    backup_env.restore_losses()
    backup_env.app(build_finish_script("mails", 1))
    backup_env.restart(snapshot)
    backup_env.app("await queue('mails').add('a', {}, { delay: 36e5 });")

    sturdis("restore", backup_env.address, "--into", backup_env.url, "--loss", "all", "--yes")

    assert count_waiting_jobs(backup_env) == 0 or backup_env.server.call(
        "HEXISTS", "bull:mails:meta", "paused"
    )
