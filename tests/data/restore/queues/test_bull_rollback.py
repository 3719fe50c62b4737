"""After a rollback of a Bull queue, a missing job may have survived and run."""

import json
from contextlib import ExitStack

import pytest

from sturdis.data.ledger.rollbacks import UPTIME_ERROR_MS
from tests.support.backup_sites import StreamEnv, build_add_script, build_finish_script
from tests.support.running import sturdis
from tests.support.servers import wait_until

pytestmark = [pytest.mark.slow, pytest.mark.tier("embedded"), pytest.mark.tier("node")]


@pytest.fixture
def env(tmp_path):
    """A server that has restarted with the first 10 of 15 jobs, and whose backup is down."""
    with ExitStack() as stack:
        env = StreamEnv(tmp_path, stack)
        env.app(build_add_script("mails", 10), "bull")
        snapshot = env.save()
        with env.backed_up():
            env.app(build_add_script("mails", 5), "bull")
        env.restart(snapshot)
        yield env


def test_a_second_restore_does_not_repeat_jobs_that_survived_and_ran(env):
    env.app(build_finish_script("mails", 3) + build_add_script("mails", 6), "bull")
    restore = ("restore", env.address, "--into", env.url, "--queue", "mails", "--yes")
    with env.backed_up():
        sturdis(*restore)
        assert env.unfinished("mails") == 18

        env.catch_up()
        sturdis(*restore)
        assert env.unfinished("mails") == 18


def test_missing_does_not_claim_that_untraced_jobs_have_not_run(env):
    env.app(build_finish_script("mails", 10), "bull")
    with env.backed_up():
        result = sturdis("archive", "missing", env.url, env.address, "--json")

    ran = {job: group["ran"] for group in json.loads(result.stdout) for job in group["ids"]}
    assert ran["1"] == "unknown"


def test_new_replication_id_without_a_restart_proves_no_loss(tmp_path):
    with ExitStack() as stack:
        env = StreamEnv(tmp_path, stack)

        def has_measurable_uptime():
            uptime = env.server.call("INFO", "server").split(b"uptime_in_seconds:")[1].split()[0]
            return int(uptime) * 1000 > UPTIME_ERROR_MS + 2000

        wait_until(has_measurable_uptime, "the server is clearly older than its backup")
        with env.backed_up():
            env.app(build_add_script("mails", 1, "{ delay: 36e5 }"), "bull")
            env.app(build_add_script("mails", 5), "bull")
        env.app(build_finish_script("mails", 5), "bull")
        env.server.call("DEBUG", "CHANGE-REPL-ID")  # as after an hour without replicas
        with env.backed_up():
            assert env.status()["problems"] == []
