"""Deleting a queue's events stream to free memory does not make its finished jobs run again."""

from contextlib import ExitStack

import pytest

from tests.support.backup_sites import JournalEnv, StreamEnv, build_add_script, build_finish_script
from tests.support.running import sturdis

pytestmark = [pytest.mark.slow, pytest.mark.tier("embedded"), pytest.mark.tier("node")]


@pytest.fixture
def env(request, tmp_path):
    """A backup that was down while 12 of 20 jobs finished and the events were deleted."""
    with ExitStack() as stack:
        env = getattr(request, "param", StreamEnv)(tmp_path, stack)
        env.app(build_add_script("mails", 20))
        with env.backed_up():
            pass
        env.app(build_finish_script("mails", 12))
        env.server.call("DEL", "bull:mails:events")
        env.server.call("DEBUG", "CHANGE-REPL-ID")  # the backup cannot resume
        yield env


def restore(env, *options):
    return sturdis("restore", env.address, "--into", env.url, *options, "--yes")


@pytest.mark.parametrize("added", [0, 1], ids=["no-stream", "new-stream"])
def test_missing_jobs_are_restored_only_on_request(env, added):
    env.app(build_add_script("mails", added))
    restore(env, "--queue", "mails")
    assert env.unfinished("mails") == 8 + added

    with env.backed_up():
        assert "has lost" not in str(env.status()["problems"])
        assert [missing for missing, is_unknown in env.losses() if is_unknown] == [{"mails": 12}]
        restore(env, "--loss", "all")
        restore(env, "--queue", "mails")
        assert env.unfinished("mails") == 8 + added

        restore(env, "--queue", "mails", "--include-removed")
        assert env.unfinished("mails") == 20 + added


@pytest.mark.parametrize("env", [JournalEnv], indirect=True)
def test_export_mode_pauses_the_queue_because_the_jobs_may_have_run(env):
    with env.backed_up():
        result = restore(env, "--loss", "all")

    assert "may have run already" in result.stdout + result.stderr
    assert env.server.call("HGET", "bull:mails:meta", "paused") == b"1"
