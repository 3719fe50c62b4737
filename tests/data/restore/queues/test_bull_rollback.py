"""After a rollback of a Bull queue, a missing job may have survived and run."""

import json
from contextlib import ExitStack

import pytest

from tests.support.backup_sites import StreamEnv, build_add_script, build_finish_script
from tests.support.running import sturdis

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
