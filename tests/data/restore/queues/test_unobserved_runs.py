"""A restore pauses a queue whose jobs could run while the backup process was stopped."""

from contextlib import ExitStack

import pytest

from sturdis.access.local import clock
from sturdis.data.archive import rollbacks
from tests.support.backup_sites import ExportsEnv, StreamEnv, build_add_script, build_finish_script
from tests.support.servers import wait_until

pytestmark = [pytest.mark.slow, pytest.mark.tier("embedded"), pytest.mark.tier("node")]

BULL = pytest.param("bull", marks=pytest.mark.tier("older-bullmq"))


@pytest.fixture(params=[StreamEnv, ExportsEnv])
def backup_env(request, tmp_path):
    with ExitStack() as stack:
        yield request.param(tmp_path, stack)


@pytest.mark.parametrize("package", ["bullmq", BULL])
@pytest.mark.parametrize("sequel", ["nothing", "new replication ID", "resync"])
def test_jobs_that_are_flushed_in_a_gap_may_have_run(backup_env, package, sequel):
    call = backup_env.server.call
    known_running_ms = clock.now_ms() + 2 * rollbacks.UPTIME_ERROR_MS
    backup_env.app(build_add_script("mails", 5) + "await add('mails', { delay: 36e5 });", package)
    if sequel != "nothing" and isinstance(backup_env, StreamEnv):
        wait_until(lambda: clock.now_ms() > known_running_ms, "the uptime rules out a restart")
    with backup_env.backed_up():
        pass
    backup_env.app(build_finish_script("mails", 2), package)
    call("FLUSHALL")
    if sequel != "nothing":
        call("DEBUG", "CHANGE-REPL-ID")
    if sequel == "resync":
        with backup_env.backed_up():
            pass
    report = backup_env.restore("--all-queues")
    assert [job["id"] for job in report["may_have_run"]] == [*"12345"]
    backup_env.restart(backup_env.save())
    assert backup_env.unfinished("mails") == 6
    call = backup_env.server.call
    assert call("HEXISTS", "bull:mails:meta", "paused") or call("EXISTS", "bull:mails:meta-paused")


@pytest.mark.parametrize("backup_env", [StreamEnv], indirect=True)
def test_queue_keeps_running_if_its_events_show_which_jobs_ran(backup_env):
    backup_env.app(build_add_script("mails", 5))
    with backup_env.backed_up():
        pass
    backup_env.app(build_finish_script("mails", 2) + "await queue('mails').drain();")
    assert backup_env.restore("--loss", "all")["may_have_run"] == []
    assert backup_env.server.call("LRANGE", "bull:mails:wait", 0, -1) == (b"5", b"4", b"3")
