"""In export mode, missed events must not make one job look like another, or like a held job."""

import random
from contextlib import ExitStack, contextmanager

import pytest

from tests.support.backup_sites import (
    ExportsEnv,
    JournalEnv,
    build_add_script,
    build_finish_script,
)
from tests.support.journals import JournalBackup
from tests.support.servers import wait_until

pytestmark = [pytest.mark.slow, pytest.mark.tier("embedded"), pytest.mark.tier("node")]

HOLDING_OPTIONS = "{ deduplication: { id: 'sync', keepLastIfActive: true } }"
EMIT_EVENTS = "await queue('mails').pause(); await queue('mails').resume();"
DRAIN = "await queue('mails').drain(true);"


@pytest.fixture
def backup_env(request, tmp_path):
    with ExitStack() as stack:
        yield getattr(request, "param", ExportsEnv)(tmp_path, stack)


def restore(backup_env):
    backup_env.restore_losses()
    backup_env.restart(backup_env.save())


def count_delayed_jobs(backup_env):
    return backup_env.server.call("ZCARD", "bull:mails:delayed")


def lose_data(backup_env, cause):
    if cause == "flush":
        backup_env.server.call("FLUSHALL")
    else:
        backup_env.restart()


def trim_events(server):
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
        trim_events(backup_env.server)
        backup_env.app(build_finish_script("mails", rng.randint(1, new_jobs)))
    assert backup_env.losses() == [({"mails": 12}, False)]
    restore(backup_env)
    assert count_delayed_jobs(backup_env) == 12


@pytest.mark.parametrize("cause", ["flush", "restart"])
def test_loss_is_found_after_the_counters_have_passed_their_old_values(backup_env, cause):
    backup_env.app(build_add_script("mails", 3, "{ delay: 36e5 }"))
    with backup_env.backed_up():
        lose_data(backup_env, cause)
        backup_env.app(build_add_script("mails", 9, "{ removeOnComplete: true }"))
        trim_events(backup_env.server)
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
        trim_events(backup_env.server)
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
    trim_events(backup_env.server)
    backup_env.app(build_finish_script("mails", 1), package)
    with backup_env.backed_up():
        backup_env.app(build_finish_script("mails", 2), package)
    assert backup_env.losses() == [({"mails": 6}, False)]


def test_job_that_completes_after_trimmed_events_is_not_lost(backup_env):
    backup_env.app(build_add_script("mails", 3, "{ removeOnComplete: true }"))
    with backup_env.backed_up():
        backup_env.app(build_add_script("mails", 1, "{ delay: 36e5 }"))
        trim_events(backup_env.server)
        backup_env.app(build_finish_script("mails", 3))
    assert backup_env.losses() == []


@contextmanager
def logging_after_a_gap(backup_env, during_gap=lambda: None):
    journaled = JournalBackup(backup_env.server.port, backup_env.address)
    with journaled.running(is_restoring=lambda: True):  # which postpones the export after a gap
        during_gap()
        overflow = [("XADD", "bull:mails:events", "MAXLEN", 1, "*", "event", "drained")] * 3
        backup_env.server.call_all([("MULTI",), *overflow, ("EXEC",)])
        wait_until(lambda: any(block.gap for block in journaled.blocks()), "the gap is stored")
        yield journaled


def test_completed_job_stays_completed_if_a_restored_job_takes_its_id(backup_env):
    backup_env.app(build_add_script("mails", 12, "{ delay: 36e5 }"))
    with backup_env.backed_up():
        backup_env.server.call("FLUSHALL")
        backup_env.app(build_add_script("mails", 5))
    with backup_env.backed_up():
        backup_env.app(EMIT_EVENTS)
        trim_events(backup_env.server)
        backup_env.app(build_finish_script("mails", 5))
        backup_env.restore_losses()
    assert backup_env.losses() == []


def test_jobs_that_were_added_after_an_empty_restart_are_not_lost_in_it(backup_env):
    backup_env.app(build_add_script("mails", 1) + build_finish_script("mails", 1))
    with logging_after_a_gap(backup_env, backup_env.restart) as journaled:
        backup_env.app(build_add_script("mails", 8))
        wait_until(
            lambda: sum(bool(change.fields) for change in journaled.changes()) >= 8,
            "the jobs are stored",
        )
    backup_env.app(build_finish_script("mails", 8) + EMIT_EVENTS)
    trim_events(backup_env.server)
    backup_env.export()
    assert list_certain_losses(backup_env) == []


def test_unfinished_job_is_lost_whichever_job_its_last_events_belong_to(backup_env):
    backup_env.app(build_add_script("mails", 12, "{ delay: 36e5 }"))
    with backup_env.backed_up():
        backup_env.server.call_all([("SELECT", 5), ("FLUSHDB",)])
        backup_env.app(EMIT_EVENTS)
        trim_events(backup_env.server)
        postpone = (
            "for (const job of await queue('mails').getDelayed()) await job.changeDelay(72e5);"
        )
        backup_env.app(postpone + DRAIN)
    restore(backup_env)
    assert count_delayed_jobs(backup_env) == 12


@pytest.mark.parametrize("first_loss", ["drain", "overwrite"])
def test_restored_job_that_cannot_have_run_is_restored_after_a_second_loss(backup_env, first_loss):
    backup_env.app(build_add_script("mails", 12, "{ delay: 36e5 }"))
    with backup_env.backed_up():
        if first_loss == "drain":
            backup_env.app(DRAIN)
            backup_env.restore_losses()
            backup_env.app(EMIT_EVENTS)
            trim_events(backup_env.server)
        else:
            backup_env.server.call("SET", "bull:mails:id", 0)
            backup_env.app(build_add_script("mails", 1) + build_finish_script("mails", 1))
            backup_env.restore_losses()
        backup_env.app(DRAIN)
    restore(backup_env)
    assert count_delayed_jobs(backup_env) == 12


def list_certain_losses(backup_env):
    return [jobs for jobs, is_uncertain in backup_env.losses() if not is_uncertain]


@pytest.mark.parametrize(
    "commands", [[("SELECT", 5), ("FLUSHDB",)], [("DEL", "bull:mails:events")]], ids=str
)
def test_single_sign_of_a_deletion_does_not_bring_back_completed_jobs(backup_env, commands):
    backup_env.app(build_add_script("mails", 30) + build_finish_script("mails", 30))
    backup_env.app(build_add_script("mails", 12, "{ delay: 36e5, removeOnComplete: true }"))
    with backup_env.backed_up():
        backup_env.server.call_all(commands)
        backup_env.app(EMIT_EVENTS)
        trim_events(backup_env.server)
        backup_env.app("await queue('mails').promoteJobs();" + build_finish_script("mails", 12))
    assert list_certain_losses(backup_env) == []
    restore(backup_env)
    assert backup_env.unfinished("mails") == 0


def test_jobs_that_survive_a_rollback_and_then_complete_are_not_restored(backup_env):
    backup_env.app(build_add_script("mails", 3))
    snapshot = backup_env.save()
    backup_env.app(build_add_script("mails", 20, "{ delay: 36e5 }"))
    with backup_env.backed_up():
        backup_env.restart(snapshot)
        backup_env.app(EMIT_EVENTS)
        trim_events(backup_env.server)
        backup_env.app(build_finish_script("mails", 3))
    restore(backup_env)
    assert backup_env.unfinished("mails") == count_delayed_jobs(backup_env) == 20


@pytest.mark.parametrize("cause", ["flush", "restart"])
def test_jobs_that_completed_between_two_gaps_are_not_restored(backup_env, cause):
    backup_env.app(build_add_script("mails", 2, "{ delay: 36e5 }") + build_add_script("mails", 5))
    with logging_after_a_gap(backup_env) as journaled:
        backup_env.app(build_finish_script("mails", 5))
        wait_until(
            lambda: sum(change.state == "completed" for change in journaled.changes()) == 5,
            "the results are stored",
        )
    lose_data(backup_env, cause)
    backup_env.app(build_add_script("mails", 1, "{ delay: 36e5 }"))
    trim_events(backup_env.server)
    backup_env.export()
    restore(backup_env)
    assert backup_env.unfinished("mails") == count_delayed_jobs(backup_env) == 3


@pytest.mark.parametrize(
    ("fate", "is_trimmed"),
    [(fate, False) for fate in ("waiting", "kept", "removed", "still held")] + [("removed", True)],
)
def test_held_job_is_restored_only_if_it_was_not_released(backup_env, fate, is_trimmed):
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
        if is_trimmed:
            trim_events(server)
        if fate in ("kept", "removed"):
            backup_env.app(build_finish_script("mails", 1))
    if fate == "waiting":
        backup_env.app(build_finish_script("mails", 1))
    restore(backup_env)
    assert backup_env.server.call("LLEN", "bull:mails:wait") == (fate == "still held")
