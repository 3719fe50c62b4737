"""In export mode, missed events must not make one job look like another, or like a held job."""

import random
from contextlib import ExitStack

import pytest

from tests.support.backup_sites import (
    ExportsEnv,
    JournalEnv,
    build_add_script,
    build_finish_script,
)
from tests.support.running import sturdis

pytestmark = [pytest.mark.slow, pytest.mark.tier("embedded"), pytest.mark.tier("node")]

HOLDING_OPTIONS = "{ deduplication: { id: 'sync', keepLastIfActive: true } }"


@pytest.fixture
def backup_env(request, tmp_path):
    with ExitStack() as stack:
        yield getattr(request, "param", ExportsEnv)(tmp_path, stack)


def restore(backup_env):
    args = ("--into", backup_env.url, "--loss", "all", "--no-pause", "--yes")
    result = sturdis("restore", backup_env.address, *args)
    assert result.returncode == 0, result.stderr
    backup_env.restart(backup_env.save())


def count_delayed_jobs(backup_env):
    return backup_env.server.call("ZCARD", "bull:mails:delayed")


def delete_events_before_next_job(server):
    """Trim the events as in a busy queue, where a backlog outlives its `added` events."""
    server.call("XTRIM", "bull:mails:events", "MAXLEN", 1)


@pytest.mark.parametrize("seed", range(4))
def test_events_of_a_new_job_do_not_change_the_lost_job_that_had_its_id(backup_env, seed):
    rng = random.Random(seed)  # noqa: S311  a seed
    new_jobs = rng.randint(2, 20)
    options = ["{}", "{ removeOnComplete: true }"][seed % 2]
    backup_env.app(build_add_script("mails", 12, "{ delay: 36e5 }"))
    with backup_env.backed_up():
        backup_env.server.call("FLUSHALL")
        backup_env.app(build_add_script("mails", new_jobs, options))
        delete_events_before_next_job(backup_env.server)
        backup_env.app(build_finish_script("mails", rng.randint(1, new_jobs)))
    assert backup_env.losses() == [({"mails": 12}, False)]
    restore(backup_env)
    assert count_delayed_jobs(backup_env) == 12


@pytest.mark.parametrize("cause", ["flush", "restart"])
def test_loss_is_found_after_the_counters_have_passed_their_old_values(backup_env, cause):
    backup_env.app(build_add_script("mails", 3, "{ delay: 36e5 }"))
    with backup_env.backed_up():
        if cause == "flush":
            backup_env.server.call("FLUSHALL")
        else:
            backup_env.restart()
        backup_env.app(build_add_script("mails", 9, "{ removeOnComplete: true }"))
        delete_events_before_next_job(backup_env.server)
        backup_env.app(build_finish_script("mails", 9))
    is_uncertain = cause == "flush"  # it may have been another database
    assert backup_env.losses() == [({"mails": 3}, is_uncertain)]


def test_events_of_a_new_job_do_not_change_a_job_that_was_rolled_back(backup_env):
    backup_env.app(build_add_script("mails", 2, "{ delay: 36e5 }"))
    snapshot = backup_env.save()
    backup_env.app(build_add_script("mails", 3, "{ delay: 36e5 }"))
    with backup_env.backed_up():
        backup_env.restart(snapshot)
        backup_env.app(build_add_script("mails", 3, "{}"))
        delete_events_before_next_job(backup_env.server)
        backup_env.app(build_finish_script("mails", 2))
    assert backup_env.losses() == [({"mails": 3}, False)]
    restore(backup_env)
    assert count_delayed_jobs(backup_env) == 5


@pytest.mark.parametrize("backup_env", [JournalEnv], indirect=True)
@pytest.mark.parametrize(
    "package", ["bullmq", pytest.param("bull", marks=pytest.mark.tier("older-bullmq"))]
)
def test_new_jobs_that_were_added_while_the_backup_was_down_hide_no_loss(backup_env, package):
    backup_env.app(build_add_script("mails", 6, "{ delay: 36e5 }"), package)
    with backup_env.backed_up():
        pass
    backup_env.server.call("FLUSHALL")
    backup_env.app(build_add_script("mails", 4, "{}"), package)
    delete_events_before_next_job(backup_env.server)
    backup_env.app(build_finish_script("mails", 1), package)
    with backup_env.backed_up():
        backup_env.app(build_finish_script("mails", 2), package)
    assert backup_env.losses() == [({"mails": 6}, False)]


def test_job_that_completes_after_trimmed_events_is_not_lost(backup_env):
    backup_env.app(build_add_script("mails", 3, "{ removeOnComplete: true }"))
    with backup_env.backed_up():
        backup_env.app(build_add_script("mails", 1, "{ delay: 36e5 }"))
        delete_events_before_next_job(backup_env.server)
        backup_env.app(build_finish_script("mails", 3))
    assert backup_env.losses() == []


@pytest.mark.parametrize("fate", ["waiting", "kept", "removed", "still held"])
def test_held_job_is_restored_only_if_it_was_not_released(backup_env, fate):
    server = backup_env.server
    options = HOLDING_OPTIONS
    if fate == "removed":
        options = f"{{ ...{options}, removeOnComplete: true }}"
    backup_env.app(
        build_add_script("mails", 1, HOLDING_OPTIONS)
        + build_add_script("mails", 1, "{ delay: 36e5 }")
        + "await new library.Worker('mails', null, { connection }).getNextJob('token');"
        + build_add_script("mails", 1, options)
    )
    with backup_env.backed_up():
        if fate != "still held":
            backup_env.app(
                "await (await queue('mails').getJob('1')).moveToCompleted(1, 'token', false)"
            )
        lost_keys = ("1", "1:lock", "2", "active", "completed", "events", "de:sync", "dn:sync")
        server.call("DEL", *(f"bull:mails:{key}" for key in lost_keys))
        backup_env.app(build_add_script("mails", 1, "{ delay: 36e5 }"))
        if fate in ("kept", "removed"):
            backup_env.app(build_finish_script("mails", 1))
    if fate == "waiting":
        backup_env.app(build_finish_script("mails", 1))
    restore(backup_env)
    assert backup_env.server.call("LLEN", "bull:mails:wait") == (fate == "still held")
