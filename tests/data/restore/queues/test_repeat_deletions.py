"""Restored jobs that are deleted again are reported, even if the backup has missed both steps."""

import json
import random
from contextlib import ExitStack, nullcontext

import pytest

from sturdis.errors import OK, UNDETERMINED
from tests.support.backup_sites import (
    ExportsEnv,
    JournalEnv,
    StreamEnv,
    build_add_script,
    build_finish_script,
)
from tests.support.damaged_flows import add_flow, assert_parent_is_ready, finish_children
from tests.support.running import sturdis
from tests.support.servers import wait_until

pytestmark = [pytest.mark.slow, pytest.mark.tier("embedded"), pytest.mark.tier("node")]

NEEDS_BULL = pytest.mark.tier("older-bullmq")
JOBS = 12
ADD_JOBS = (
    f"for (let lost = 0; lost < {JOBS}; lost++)"
    "await queue('mails').add('job', { lost }, { removeOnComplete: true });"
)
DELETIONS = {
    "drain": "await queue('mails')[isBull ? 'empty' : 'drain']();",
    "obliterate": "await queue('mails').obliterate();",
}


@pytest.fixture(params=[StreamEnv, ExportsEnv, JournalEnv])
def backup_env(request, tmp_path):
    with ExitStack() as stack:
        yield request.param(tmp_path, stack)


def lose_everything(backup_env):
    with backup_env.backed_up():
        backup_env.server.call("FLUSHALL")
        wait_until(lambda: backup_env.status()["open_losses"], "the loss is listed")


def force_gap(backup_env):
    backup_env.server.call("DEBUG", "CHANGE-REPL-ID")


def list_waiting_jobs(backup_env):
    """Return the numbers of the jobs from `ADD_JOBS` that are waiting."""
    call = backup_env.server.call
    lists = (call("LRANGE", f"bull:mails:{part}", 0, -1) for part in ("wait", "paused"))
    data = (json.loads(call("HGET", b"bull:mails:" + job, "data")) for ids in lists for job in ids)
    return sorted(job["lost"] for job in data if "lost" in job)


def is_paused(backup_env):
    call = backup_env.server.call
    return call("HEXISTS", "bull:mails:meta", "paused") or call("EXISTS", "bull:mails:meta-paused")


def restore_as_advised(backup_env):
    args = ("restore", backup_env.address, "--into", backup_env.url, "--loss", "all", "--yes")
    result = sturdis(*args)
    if result.returncode == UNDETERMINED:
        assert "--again" in result.stdout
        result = sturdis(*args, "--again")
    assert result.returncode == OK, result.stderr


def build_early_jobs(fate):
    """Return a script in which three new jobs take the IDs of lost ones."""
    if fate == "drained":
        return build_add_script("mails", 3) + DELETIONS["drain"]
    remove = "for (const id of '123') await queue('mails').remove(id);" * (fate == "removed")
    return build_add_script("mails", 3, "{}") + build_finish_script("mails", 3) + remove


@pytest.mark.parametrize("is_resumed", [False, True])
@pytest.mark.parametrize(
    ("package", "how", "new_jobs"),
    [
        ("bullmq", "drain", 3),
        ("bullmq", "obliterate", 0),
        ("bullmq", "obliterate", 3),
        ("bullmq", "obliterate", 2 * JOBS),
        pytest.param("bull", "obliterate", 0, marks=NEEDS_BULL),
        pytest.param("bull", "obliterate", 3, marks=NEEDS_BULL),
    ],
)
@pytest.mark.each_value
def test_jobs_that_did_not_run_come_back(backup_env, package, how, new_jobs, is_resumed):
    choices = random.Random(f"{type(backup_env).__name__} {package} {how} {new_jobs} {is_resumed}")  # noqa: S311
    ran = choices.randrange(4)
    backup_env.app(ADD_JOBS, package)
    lose_everything(backup_env)
    # These take the IDs of lost jobs, and may be done with them before the restore.
    early_jobs = choices.randrange(3)
    early_runs = choices.randint(0, early_jobs)
    backup_env.app(
        build_add_script("mails", early_jobs) + build_finish_script("mails", early_runs), package
    )
    backup_env.restore_losses()
    backup_env.app(
        build_finish_script("mails", ran)
        + DELETIONS[how]
        + build_add_script("mails", new_jobs)
        + (build_finish_script("mails", choices.randint(0, new_jobs)) if new_jobs else ""),
        package,
    )
    force_gap(backup_env)
    for _gap in range(2 * is_resumed):
        with backup_env.backed_up():
            assert any(loss["certain"] for loss in backup_env.status()["open_losses"])
        force_gap(backup_env)

    with backup_env.backed_up() if is_resumed else nullcontext():
        restore_as_advised(backup_env)
    with backup_env.backed_up():
        wait_until(lambda: not backup_env.status()["open_losses"], "the loss is closed")
    backup_env.restart(backup_env.save())
    if how == "drain":
        assert list_waiting_jobs(backup_env) == [*range(ran, JOBS)]
    else:
        assert list_waiting_jobs(backup_env) == [*range(JOBS)]
        assert is_paused(backup_env) or not ran


@pytest.mark.parametrize("package", ["bullmq", pytest.param("bull", marks=NEEDS_BULL)])
@pytest.mark.parametrize("ran", [3, JOBS])
@pytest.mark.each_value
def test_jobs_that_ran_are_no_loss(backup_env, package, ran):
    backup_env.app(ADD_JOBS, package)
    lose_everything(backup_env)
    backup_env.app(build_add_script("mails", 2) + build_finish_script("mails", 1), package)
    backup_env.restore_losses()
    backup_env.app(build_finish_script("mails", ran), package)
    force_gap(backup_env)
    # Without events, only the backup can tell an emptied queue from a drained one.
    is_unknown = package == "bull" and ran == JOBS and isinstance(backup_env, StreamEnv)
    args = ("--into", backup_env.url, "--loss", "all", "--yes")
    result = sturdis("restore", backup_env.address, *args)
    assert result.returncode == (UNDETERMINED if is_unknown else OK)
    with backup_env.backed_up():
        wait_until(lambda: not backup_env.status()["open_losses"], "the loss is closed")
    assert list_waiting_jobs(backup_env) == [*range(ran, JOBS)]
    assert not is_paused(backup_env)


@pytest.mark.parametrize("ran", [0, 2, JOBS])
@pytest.mark.parametrize("fate", ["drained", "removed", "kept"])
@pytest.mark.each_value
def test_events_of_other_jobs_with_the_same_ids_are_ignored(backup_env, fate, ran):
    backup_env.app(ADD_JOBS)
    lose_everything(backup_env)
    backup_env.app(build_early_jobs(fate))
    backup_env.restore_losses()
    backup_env.app(
        build_finish_script("mails", ran)
        + "for (const id of '12') await queue('mails').remove(id);" * (fate == "kept")
        + DELETIONS["drain"]
        + "await queue('mails').clean(0, 1, 'completed');" * (fate == "kept")
    )
    force_gap(backup_env)
    with backup_env.backed_up():
        losses = backup_env.status()["open_losses"]
        assert sum(loss["jobs"] for loss in losses if loss["certain"]) == JOBS - ran
        restore_as_advised(backup_env)
    assert list_waiting_jobs(backup_env) == [*range(ran, JOBS)]


def test_again_leaves_out_the_queues_that_workers_have_emptied(backup_env):
    backup_env.app(ADD_JOBS + build_add_script("other", 5))
    lose_everything(backup_env)
    backup_env.restore_losses()
    backup_env.app(build_finish_script("other", 5) + DELETIONS["obliterate"])
    backup_env.server.call("XTRIM", "bull:other:events", "MAXLEN", 2)
    force_gap(backup_env)
    with backup_env.backed_up():
        restore_as_advised(backup_env)
    assert list_waiting_jobs(backup_env) == [*range(JOBS)]
    assert backup_env.unfinished("other") == 0


def test_skipped_duplicate_stays_skipped_after_the_newer_job_has_run(backup_env):
    options = "{ deduplication: { id: 'report' }, removeOnComplete: true }"
    backup_env.app(f"await queue('mails').add('job', {{ lost: 0 }}, {options});")
    lose_everything(backup_env)
    backup_env.app(build_add_script("mails", 1, options))
    restore_as_advised(backup_env)
    backup_env.app(build_finish_script("mails", 1))
    args = ("--queue", "mails", "--to", "before:flushall")
    assert backup_env.restore(*args)["jobs"] == 0
    backup_env.restore(*args, "--new-ids")
    assert list_waiting_jobs(backup_env) == [0]


def test_jobs_that_are_not_due_come_back_without_again(backup_env):
    backup_env.app(build_add_script("mails", 4, "{ delay: 36e6 }"))
    lose_everything(backup_env)
    backup_env.restore_losses()
    backup_env.app(DELETIONS["obliterate"])
    force_gap(backup_env)
    assert backup_env.restore("--loss", "all")["may_have_run"] == []
    assert backup_env.server.call("ZCARD", "bull:mails:delayed") == 4


@pytest.mark.parametrize("package", ["bullmq", pytest.param("bull", marks=NEEDS_BULL)])
@pytest.mark.each_value
def test_loss_stays_open_while_its_jobs_are_skipped(backup_env, package):
    backup_env.app(ADD_JOBS, package)
    lose_everything(backup_env)
    backup_env.restore_losses()
    backup_env.app(build_finish_script("mails", 2) + DELETIONS["obliterate"], package)
    force_gap(backup_env)
    for backup in (nullcontext(), backup_env.backed_up()):
        with backup:
            report = backup_env.restore("--loss", "all", "--no-pause", exit_code=UNDETERMINED)
            assert len(report["restored_before"]) == JOBS
            assert [loss["certain"] for loss in backup_env.status()["open_losses"]] == [True]
    assert list_waiting_jobs(backup_env) == []


@pytest.mark.parametrize(
    ("package", "is_resumed"),
    [("bullmq", False), ("bullmq", True), pytest.param("bull", False, marks=NEEDS_BULL)],
)
@pytest.mark.each_value
def test_jobs_that_run_after_the_second_restore_close_the_loss(backup_env, package, is_resumed):
    backup_env.app(ADD_JOBS, package)
    lose_everything(backup_env)
    backup_env.restore_losses()
    backup_env.app(DELETIONS["obliterate"], package)
    force_gap(backup_env)
    with backup_env.backed_up() if is_resumed else nullcontext():
        backup_env.restore("--loss", "all", exit_code=UNDETERMINED)
    force_gap(backup_env)
    backup_env.restore("--loss", "all", "--again", "--no-pause")
    backup_env.app(build_finish_script("mails", 5), package)
    restore_as_advised(backup_env)
    with backup_env.backed_up():
        wait_until(lambda: not backup_env.status()["open_losses"], "the loss is closed")
    assert list_waiting_jobs(backup_env) == [*range(5, JOBS)]


@NEEDS_BULL
@pytest.mark.parametrize("backup_env", [ExportsEnv, JournalEnv], indirect=True)
def test_bull_jobs_whose_ids_were_all_reused_are_a_possible_loss(backup_env):
    backup_env.app(ADD_JOBS, "bull")
    lose_everything(backup_env)
    backup_env.restore_losses()
    backup_env.app(DELETIONS["obliterate"] + build_add_script("mails", 2 * JOBS), "bull")
    with backup_env.backed_up():
        assert [loss["jobs"] for loss in backup_env.status()["open_losses"]] == [JOBS]


@pytest.mark.parametrize("is_resumed", [False, True])
@pytest.mark.each_value
def test_intact_queues_are_not_restored_again_with_a_deleted_one(backup_env, is_resumed):
    add_flow(backup_env)
    backup_env.app(
        ADD_JOBS
        + build_add_script("other", 3)
        + "await queue('mails').upsertJobScheduler('digest', { pattern: '0 0 1 1 *' });"
    )
    lose_everything(backup_env)
    backup_env.restore_losses()
    backup_env.app(
        build_finish_script("other", 2) + build_finish_script("parts", 1) + DELETIONS["obliterate"]
    )
    force_gap(backup_env)
    with backup_env.backed_up() if is_resumed else nullcontext():
        restore_as_advised(backup_env)
    call = backup_env.server.call
    assert list_waiting_jobs(backup_env) == [*range(JOBS)]
    assert call("ZCARD", "bull:mails:repeat") == call("ZCARD", "bull:mails:delayed") == 1
    assert (backup_env.unfinished("other"), backup_env.unfinished("parts")) == (1, 3)
    finish_children(backup_env)
    assert_parent_is_ready(backup_env)


def test_markers_of_an_observed_restore_do_not_hide_an_obliterate_in_a_gap(backup_env):
    backup_env.app(ADD_JOBS)
    lose_everything(backup_env)
    with backup_env.backed_up():
        backup_env.restore_losses()
        wait_until(lambda: not backup_env.status()["open_losses"], "the loss is closed")
    backup_env.app(DELETIONS["obliterate"] + build_add_script("mails", 2 * JOBS))
    force_gap(backup_env)
    with backup_env.backed_up():
        assert [loss["jobs"] for loss in backup_env.status()["open_losses"]] == [JOBS]
        restore_as_advised(backup_env)
    assert list_waiting_jobs(backup_env) == [*range(JOBS)]
