"""In replication mode, a job that keeps its hash is lost for as long as it cannot run."""

from contextlib import ExitStack

import pytest

from sturdis.data.archive.stream.loss import state_keys
from tests.support.backup_sites import StreamEnv, build_add_script, build_finish_script
from tests.support.damaged_flows import (
    CHILDREN,
    WAITING_PARENTS,
    add_flow,
    assert_parent_is_ready,
    finish_children,
    requeue_orphans,
    undo_repair,
)
from tests.support.evictions import OLD_JOBS, evict_keys, list_old_jobs
from tests.support.running import sturdis

pytestmark = [pytest.mark.slow, pytest.mark.tier("embedded"), pytest.mark.tier("node")]

BULL = pytest.param("bull", marks=pytest.mark.tier("older-bullmq"))


@pytest.fixture
def backup_env(tmp_path):
    with ExitStack() as stack:
        yield StreamEnv(tmp_path, stack)


def lengthen_wait_list(backup_env):
    """Make the list too long for the backup to track its IDs."""
    add_ids = "for id = 1, ARGV[1] do redis.call('LPUSH', KEYS[1], 'gone-' .. id) end"
    backup_env.server.call("EVAL", add_ids, 1, "bull:mails:wait", state_keys.MAX_IDS)


def resume_backup(backup_env, *, has_gap):
    if has_gap:
        backup_env.server.call("DEBUG", "CHANGE-REPL-ID")
    with backup_env.backed_up():
        pass


@pytest.mark.parametrize("has_gap", [False, True])
@pytest.mark.parametrize("sequel", ["nothing", "overwrite", "restore", "repair", "repair and run"])
@pytest.mark.each_value
def test_orphans_are_lost_until_they_are_requeued(backup_env, sequel, has_gap):
    call = backup_env.server.call
    backup_env.app(OLD_JOBS + build_add_script("mails", 2))
    with backup_env.backed_up():
        evict_keys(backup_env.server, "bull:mails:wait")
        backup_env.catch_up()
        (problem,) = backup_env.status()["problems"]
    assert "lost 2 jobs in mails" in problem

    if sequel == "restore":
        backup_env.follow_advice(problem)
    if sequel.startswith("repair"):
        assert requeue_orphans(backup_env).returncode == 0
    if sequel == "overwrite":
        call("SET", "bull:mails:id", 12)
        backup_env.app(build_add_script("mails", 1) + build_finish_script("mails", 1))
    if sequel == "repair and run":
        backup_env.app(build_finish_script("mails", 2))
    resume_backup(backup_env, has_gap=has_gap)
    is_open = sequel in ("nothing", "overwrite")
    assert backup_env.losses() == ([({"mails": 2}, False)] if is_open else [])

    with backup_env.backed_up():
        if is_open:
            backup_env.restore_losses()
    assert backup_env.losses() == []
    assert list_old_jobs(backup_env) == [*range(1, 13)]
    assert backup_env.unfinished("mails") == (12 if sequel == "repair and run" else 14)


@pytest.mark.parametrize("is_closed", [False, True])
def test_undoing_a_repair_makes_its_jobs_lost_again(backup_env, is_closed):
    backup_env.app(OLD_JOBS + build_add_script("mails", 3))
    with backup_env.backed_up():
        evict_keys(backup_env.server, "bull:mails:wait", "bull:mails:delayed")
        if not is_closed:
            evict_keys(backup_env.server, "bull:mails:1")
        requeue_orphans(backup_env)
        backup_env.app(build_finish_script("mails", 1))
    with backup_env.backed_up():
        assert "cannot undo requeue of 13" in undo_repair(backup_env).stderr
    assert [loss["jobs"] for loss in backup_env.status()["open_losses"]] == [14]
    with backup_env.backed_up():
        backup_env.restore_losses()
    assert backup_env.losses() == []
    assert list_old_jobs(backup_env) == [*range(1, 13)]
    assert backup_env.unfinished("mails") == 14


@pytest.mark.parametrize("package", ["bullmq", BULL])
@pytest.mark.parametrize("has_marks", [False, True], ids=["0.6.0", "current"])
@pytest.mark.parametrize("undo", ["followed", "in a gap", "rollback"])
@pytest.mark.each_value
def test_repair_that_is_undone_in_any_way_is_a_loss(backup_env, package, has_marks, undo):
    call = backup_env.server.call
    backup_env.app(OLD_JOBS + build_add_script("mails", 3), package)
    with backup_env.backed_up():
        evict_keys(backup_env.server, "bull:mails:wait")
        backup_env.app(build_add_script("mails", 2), package)
        snapshot = backup_env.save()
        requeue_orphans(backup_env)
        if not has_marks:  # a stand-in for a repair by 0.6.0
            call("DEL", "bull:mails:sturdis:removed")
        backup_env.catch_up()
        assert backup_env.losses() == []
    if undo == "rollback":
        backup_env.restart(snapshot)
    else:
        undo_repair(backup_env)
    backup_env.app(build_finish_script("mails", 1), package)
    resume_backup(backup_env, has_gap=undo == "in a gap")
    assert backup_env.losses() == [({"mails": 3}, False)]

    with backup_env.backed_up():
        backup_env.restore_losses()
    assert backup_env.losses() == []
    assert list_old_jobs(backup_env) == [*range(1, 13)]
    waiting = backup_env.server.call("LRANGE", "bull:mails:wait", 0, -1)
    assert sorted(map(int, waiting)) == [13, 14, 15, 17]


@pytest.mark.parametrize("remedy", ["restore", "second repair"])
def test_rollback_to_before_a_remedy_is_a_loss(backup_env, remedy):
    backup_env.app(OLD_JOBS + build_add_script("mails", 3))
    with backup_env.backed_up():
        if remedy == "second repair":
            evict_keys(backup_env.server, "bull:mails:wait")
            requeue_orphans(backup_env)
        evict_keys(backup_env.server, "bull:mails:wait")
        snapshot = backup_env.save()
        if remedy == "restore":
            backup_env.restore_losses()
        else:
            requeue_orphans(backup_env)
    assert backup_env.losses() == []
    backup_env.restart(snapshot)
    with backup_env.backed_up():
        assert backup_env.losses() == [({"mails": 3}, False)]
        backup_env.restore_losses()
    assert backup_env.losses() == []
    assert backup_env.unfinished("mails") == 15


def test_new_job_with_the_id_of_a_repaired_job_is_no_orphan(backup_env):
    add_job = "await add('mails', { jobId: 'sync', removeOnComplete: true });"
    backup_env.app(add_job)
    with backup_env.backed_up():
        evict_keys(backup_env.server, "bull:mails:wait")
        requeue_orphans(backup_env)
        backup_env.app(build_finish_script("mails", 1) + add_job)
    lengthen_wait_list(backup_env)
    resume_backup(backup_env, has_gap=True)
    assert backup_env.losses() == []


@pytest.mark.tier("older-bullmq")
def test_empty_start_before_a_gap_does_not_prove_a_rollback(backup_env):
    """The backup ends so soon after the server's start that the uptime allows for a restart."""
    backup_env.app(OLD_JOBS + build_add_script("reports", 14), "bull")
    resume_backup(backup_env, has_gap=False)
    backup_env.app(build_finish_script("reports", 14), "bull")
    resume_backup(backup_env, has_gap=True)
    assert [jobs for jobs, is_unknown in backup_env.losses() if not is_unknown] == []


def test_undoing_the_release_of_a_parent_is_no_loss(backup_env):
    add_flow(backup_env)
    backup_env.server.call("DEL", "bull:parts:wait", *(f"bull:parts:{job}" for job in "abc"))
    with backup_env.backed_up():
        args = (backup_env.url, "--stuck-parents", "release", "--yes")
        sturdis("queues", "repair", *args, cwd=backup_env.folder)
        assert backup_env.unfinished("reports") == 1
    undo_repair(backup_env)
    assert backup_env.server.call("ZCARD", WAITING_PARENTS) == 1
    resume_backup(backup_env, has_gap=False)
    assert backup_env.losses() == []


@pytest.mark.parametrize("is_newest_first", [False, True])
@pytest.mark.parametrize("accident", ["flush", "restart", "obliterate"])
@pytest.mark.each_value
def test_orphans_stay_in_their_own_loss_after_another(backup_env, accident, is_newest_first):
    backup_env.app(OLD_JOBS + build_add_script("mails", 2))
    with backup_env.backed_up():
        backup_env.server.call("DEL", "bull:mails:wait")
        if accident == "flush":
            backup_env.server.call("FLUSHALL")
        if accident == "obliterate":
            backup_env.app("await queue('mails').obliterate();")
    if accident == "restart":
        backup_env.restart()
    resume_backup(backup_env, has_gap=False)
    assert backup_env.losses() == [({"mails": 2}, False), ({"mails": 12}, False)]

    if is_newest_first:
        with backup_env.backed_up():
            problems = backup_env.status()["problems"]
            backup_env.follow_advice(next(text for text in problems if "12 jobs" in text))
        assert backup_env.losses() == [({"mails": 2}, False)]
    with backup_env.backed_up():
        backup_env.restore_losses()
    assert backup_env.losses() == []
    assert list_old_jobs(backup_env) == [*range(1, 13)]
    assert backup_env.unfinished("mails") == 14


@pytest.mark.parametrize("has_run", [False, True])
def test_restore_skips_orphans_that_were_requeued_and_ran_without_a_backup(backup_env, has_run):
    backup_env.app(OLD_JOBS + build_add_script("mails", 2))
    with backup_env.backed_up():
        evict_keys(backup_env.server, "bull:mails:wait")
    requeue_orphans(backup_env)
    if has_run:
        backup_env.app(build_finish_script("mails", 2))
    else:
        backup_env.server.call("DEL", "bull:mails:wait")
    backup_env.restore_losses()
    assert list_old_jobs(backup_env) == [*range(1, 13)]
    assert backup_env.unfinished("mails") == (12 if has_run else 14)


@pytest.mark.parametrize("has_gap", [False, True])
@pytest.mark.parametrize("keys", [[CHILDREN], [WAITING_PARENTS], [CHILDREN, WAITING_PARENTS]])
@pytest.mark.each_value
def test_parent_is_lost_until_its_children_can_release_it(backup_env, keys, has_gap):
    add_flow(backup_env, completed=1)
    with backup_env.backed_up():
        evict_keys(backup_env.server, *keys)
        if CHILDREN in keys:
            requeue_orphans(backup_env)
    resume_backup(backup_env, has_gap=has_gap)
    assert backup_env.losses() == [({"reports": 1}, False)]
    with backup_env.backed_up():
        backup_env.restore_losses()
    assert backup_env.losses() == []
    finish_children(backup_env)
    assert_parent_is_ready(backup_env)


def test_earlier_runs_do_not_close_the_loss_of_a_scheduled_job(backup_env):
    backup_env.app(
        "await queue('mails').upsertJobScheduler('digest', { every: 36e5 });"
        + build_finish_script("mails", 1)
    )
    with backup_env.backed_up():
        backup_env.server.call("DEL", "bull:mails:delayed")
    resume_backup(backup_env, has_gap=True)
    assert backup_env.losses() == [({"mails": 1}, False)]
    with backup_env.backed_up():
        backup_env.restore_losses()
    assert backup_env.losses() == []
    assert backup_env.unfinished("mails") == 1


@pytest.mark.tier("older-bullmq")
def test_bull_empty_loses_delayed_jobs_too(backup_env):
    backup_env.app(OLD_JOBS + build_add_script("mails", 2), "bull")
    with backup_env.backed_up():
        backup_env.app("await queue('mails').empty();", "bull")
    assert backup_env.losses() == [({"mails": 14}, False)]
    with backup_env.backed_up():
        backup_env.restore_losses()
    assert backup_env.losses() == []
    assert list_old_jobs(backup_env) == [*range(1, 13)]


def test_finds_the_jobs_of_a_list_that_is_too_long_to_track(backup_env):
    backup_env.app(OLD_JOBS + build_add_script("mails", 2))
    lengthen_wait_list(backup_env)
    with backup_env.backed_up():
        backup_env.server.call("DEL", "bull:mails:wait")
    assert backup_env.losses() == [({"mails": 2}, False)]


def test_deleting_the_set_of_completed_jobs_is_no_loss(backup_env):
    backup_env.app(build_add_script("mails", 3, "{}") + build_finish_script("mails", 2))
    with backup_env.backed_up():
        backup_env.server.call("DEL", "bull:mails:completed", "bull:mails:delayed")
    assert backup_env.losses() == []


def test_orphans_do_not_hide_the_loss_of_other_jobs_with_their_timestamp(backup_env):
    jobs = "[0, 0, 36e5, 36e5].map((delay) => ({ name: 'job', opts: { delay, timestamp } }))"
    backup_env.app(f"const timestamp = Date.now(); await queue('mails').addBulk({jobs});")
    with backup_env.backed_up():
        evict_keys(backup_env.server, "bull:mails:wait")
        evict_keys(backup_env.server, "bull:mails:1", "bull:mails:2")
        backup_env.server.call("FLUSHALL")
    assert backup_env.losses() == [({"mails": 2}, False)] * 2


def test_restore_closes_the_loss_of_an_active_job(backup_env):
    start_job = "await new library.Worker('mails', null, { connection }).getNextJob('token');"
    backup_env.app(build_add_script("mails", 1) + start_job)
    with backup_env.backed_up():
        backup_env.server.call("DEL", "bull:mails:active", "bull:mails:1:lock")
        backup_env.catch_up()
        assert backup_env.losses() == [({"mails": 1}, False)]
        backup_env.restore_losses()
    assert backup_env.losses() == []
    assert backup_env.server.call("ZCARD", "bull:mails:failed") == 1


@pytest.mark.parametrize(
    ("package", "add", "remove"),
    [
        ("bullmq", "add('job', {}, { delay: 36e5 })", "remove('1')"),
        (
            "bullmq",
            "upsertJobScheduler('daily', { pattern: '0 0 1 1 *' })",
            "removeJobScheduler('daily')",
        ),
        pytest.param(
            "bull",
            "add('job', {}, { repeat: { cron: '0 0 1 1 *' } })",
            "removeRepeatable('job', { cron: '0 0 1 1 *' })",
            marks=pytest.mark.tier("older-bullmq"),
        ),
    ],
)
def test_orphan_that_the_application_removes_is_not_lost(backup_env, package, add, remove):
    backup_env.app(f"await queue('mails').{add};", package)
    with backup_env.backed_up():
        backup_env.server.call("DEL", "bull:mails:delayed")
        backup_env.catch_up()
        assert backup_env.losses() == [({"mails": 1}, False)]
        backup_env.app(f"await queue('mails').{remove};", package)
        backup_env.catch_up()
        status = backup_env.status()
    assert status["problems"] == status["closed_losses"] == []
