"""In replication mode, a job that loses its hash in a gap is found by the ID that it leaves."""

from contextlib import ExitStack

import pytest

from sturdis.errors import UNDETERMINED
from tests.support.backup_sites import StreamEnv, build_add_script, build_finish_script

pytestmark = [
    pytest.mark.slow,
    *(pytest.mark.tier(part) for part in ("embedded", "node", "older-bullmq")),
]


@pytest.fixture
def env(tmp_path):
    with ExitStack() as stack:
        yield StreamEnv(tmp_path, stack)


def end_gap(env):
    env.server.call("DEBUG", "CHANGE-REPL-ID")
    with env.backed_up():
        pass


def count_lost_jobs(env):
    return sum(jobs for queues, _is_unknown in env.losses() for jobs in queues.values())


def has_data_after_restart(env, job):
    env.restart(env.save())
    return env.server.call("HEXISTS", f"bull:mails:{job}", "timestamp") == 1


@pytest.mark.parametrize("options", ["{}", "{ delay: 36e5 }"], ids=["waiting", "delayed"])
def test_restores_a_bull_job_whose_hash_was_deleted_in_a_gap(env, options):
    env.app(build_add_script("mails", 3, options), "bull")
    with env.backed_up():
        pass
    env.server.call("DEL", "bull:mails:2")
    end_gap(env)

    assert count_lost_jobs(env) == 1
    env.restore_losses()
    assert has_data_after_restart(env, 2)


def test_loss_stays_open_if_a_bull_job_is_restored_and_deleted_again_in_a_gap(env):
    env.app(build_add_script("mails", 3), "bull")
    with env.backed_up():
        env.server.call("DEL", "bull:mails:2")
    env.restore_losses()
    env.server.call("DEL", "bull:mails:2")
    end_gap(env)

    assert count_lost_jobs(env) == 1
    env.restore_losses(UNDETERMINED)
    env.restore("--loss", "all", "--again")
    assert has_data_after_restart(env, 2)


def test_restores_a_job_whose_id_ran_without_data_after_a_rollback(env):
    env.app(build_add_script("mails", 1))
    with env.backed_up():
        env.server.call("DEL", "bull:mails:1")
        snapshot = env.save()
        env.restore_losses()
    env.restart(snapshot)
    env.app(build_finish_script("mails", 1))
    env.server.call("DEL", "bull:mails:1", "bull:mails:completed")  # as retention would
    end_gap(env)

    assert count_lost_jobs(env) == 1
    env.restore_losses()
    assert has_data_after_restart(env, 1)
