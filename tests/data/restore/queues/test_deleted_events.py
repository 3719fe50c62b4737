"""Jobs do not run again unnoticed if their events were deleted while the backup was down."""

from contextlib import ExitStack

import pytest

from tests.support.backup_sites import JournalEnv, StreamEnv, build_add_script, build_finish_script
from tests.support.running import sturdis

pytestmark = [pytest.mark.slow, pytest.mark.tier("embedded"), pytest.mark.tier("node")]


@pytest.fixture(params=[StreamEnv, JournalEnv])
def env(request, tmp_path):
    with ExitStack() as stack:
        yield request.param(tmp_path, stack)


@pytest.mark.parametrize("added", [0, 1], ids=["no-stream", "new-stream"])
@pytest.mark.each_value
def test_restore_pauses_the_queue_because_the_missing_jobs_may_have_run(env, added):
    env.app(build_add_script("mails", 20))
    with env.backed_up():
        pass
    env.app(build_finish_script("mails", 12))
    env.server.call("DEL", "bull:mails:events")
    env.app(build_add_script("mails", added))
    env.server.call("DEBUG", "CHANGE-REPL-ID")  # the backup cannot resume

    with env.backed_up():
        result = sturdis("restore", env.address, "--into", env.url, "--loss", "all", "--yes")

    assert "may have run" in result.stdout + result.stderr
    assert env.server.call("HGET", "bull:mails:meta", "paused") == b"1"
