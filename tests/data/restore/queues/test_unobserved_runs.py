"""A restore pauses a queue whose jobs could run while the backup process was stopped."""

import json
import signal
import subprocess
import time
from contextlib import ExitStack, contextmanager

import pytest

from sturdis.access.local import clock
from sturdis.data.archive.notices import InSync
from sturdis.data.archive.records import segments
from sturdis.data.archive.stream.writer import link_guard
from sturdis.data.archive.stream.writer.replicas import SourceSelector
from sturdis.errors import OK, UNDETERMINED
from sturdis.model.address import Address
from tests.support.archives import archiving
from tests.support.backup_sites import (
    ExportsEnv,
    JournalEnv,
    StreamEnv,
    build_add_script,
    build_finish_script,
    outlast_restart,
)
from tests.support.bad_links import CuttableProxy, FaultyProxy
from tests.support.evictions import evict_keys
from tests.support.journals import JournalBackup
from tests.support.running import STURDIS, sturdis
from tests.support.servers import LOOPBACK, TcpProxy, wait_until

pytestmark = [pytest.mark.slow, pytest.mark.tier("embedded"), pytest.mark.tier("node")]

BULL = pytest.param("bull", marks=pytest.mark.tier("older-bullmq"))


@pytest.fixture(params=[StreamEnv, ExportsEnv])
def backup_env(request, tmp_path):
    with ExitStack() as stack:
        yield request.param(tmp_path, stack)


@pytest.mark.parametrize("package", ["bullmq", BULL])
@pytest.mark.parametrize("cause", ["flush", "restart"])
@pytest.mark.parametrize("resyncs", [False, True])
@pytest.mark.each_value
def test_jobs_that_are_lost_in_a_gap_may_have_run(backup_env, package, cause, resyncs):
    backup_env.app(build_add_script("mails", 5) + "await add('mails', { delay: 36e5 });", package)
    with backup_env.backed_up():
        pass
    backup_env.app(build_finish_script("mails", 2), package)
    if cause == "flush":
        backup_env.server.call("FLUSHALL")
    else:
        backup_env.restart()
    if resyncs:
        backup_env.server.call("DEBUG", "CHANGE-REPL-ID")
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


@pytest.mark.parametrize("backup_env", [StreamEnv], indirect=True)
@pytest.mark.parametrize("cause", ["restart", "flush", "restart and flush"])
def test_running_backup_rules_out_runs_only_if_the_gap_is_a_restart(backup_env, cause):
    backup_env.plant("mails", 3)
    with backup_env.backed_up():
        if cause == "flush":
            disconnect = ("CLIENT", "KILL", "TYPE", "replica")
            backup_env.server.call_all([disconnect, ("FLUSHALL",), ("DEBUG", "CHANGE-REPL-ID")])
        elif cause == "restart":
            backup_env.restart()
        else:
            # The backup process cannot take a snapshot before the delay is removed.
            backup_env.restart(backup_env.save(), "--repl-diskless-sync-delay", "600")
            no_delay = ("CONFIG", "SET", "repl-diskless-sync-delay", 0)
            backup_env.server.call_all([("FLUSHALL",), no_delay])
        backup_env.archiver.next(InSync)
    report = backup_env.restore("--all-queues")
    assert backup_env.unfinished("mails") == 3
    assert len(report["may_have_run"]) == (0 if cause == "restart" else 3)


@pytest.mark.parametrize("backup_env", [StreamEnv], indirect=True)
def test_backup_that_was_behind_does_not_rule_out_runs_before_a_restart(backup_env):
    backup_env.plant("mails", 3)
    with ExitStack() as stack:
        command = ("archive", "run", backup_env.url, backup_env.address, "--no-snapshots")
        backup = stack.enter_context(subprocess.Popen([*STURDIS, *command]))
        stack.callback(backup.kill)
        backup_env.catch_up()
        backup.send_signal(signal.SIGSTOP)
        outdated_at = time.monotonic() + link_guard.MAX_SAMPLE_AGE_SECONDS
        wait_until(lambda: time.monotonic() > outdated_at, "its last poll is outdated")
        backup_env.restart()
        backup.send_signal(signal.SIGCONT)
        wait_until(backup_env.losses, "the backup has recorded the loss")
        backup_env.catch_up()
        assert len(backup_env.restore("--loss", "all")["may_have_run"]) == 3


@contextmanager
def backing_up_through(backup_env, port):
    """Run a backup process that connects to another port. Yield a wait for its next snapshot."""
    if isinstance(backup_env, StreamEnv):
        source = SourceSelector(lambda: Address(LOOPBACK, port), has_sentinels=False)
        with archiving(port, backup_env.store, source=source) as archiver:
            archiver.next(InSync)
            yield lambda: archiver.next(InSync)
    else:
        backup = JournalBackup(port, backup_env.address)
        with backup.running():
            backup_env.plant("probe", 1)
            backup.await_change("1")
            yield lambda: wait_until(lambda: backup.newest().losses, "an export has the loss")


@pytest.mark.parametrize("backup_env", [StreamEnv, JournalEnv], indirect=True)
@pytest.mark.parametrize("package", ["bullmq", BULL])
@pytest.mark.each_value
def test_jobs_may_have_run_if_the_network_was_cut_before_a_restart(backup_env, package):
    backup_env.app(build_add_script("mails", 5), package)
    with (
        CuttableProxy(backup_env.server.port) as proxy,
        backing_up_through(backup_env, proxy.port) as await_snapshot,
    ):
        with proxy.cut():
            backup_env.app(build_finish_script("mails", 2), package)
            outlast_restart()
            backup_env.restart()
        await_snapshot()
        assert len(backup_env.restore("--queue", "mails")["may_have_run"]) == 5
    call = backup_env.server.call
    assert call("HEXISTS", "bull:mails:meta", "paused") or call("EXISTS", "bull:mails:meta-paused")


@pytest.mark.parametrize("backup_env", [StreamEnv, JournalEnv], indirect=True)
def test_server_that_refused_connections_ran_no_jobs(backup_env):
    backup_env.plant("mails", 5)
    with backing_up_through(backup_env, backup_env.server.port) as await_snapshot:
        backup_env.server.kill()
        outlast_restart()
        backup_env.restart()
        await_snapshot()
        assert backup_env.restore("--queue", "mails")["may_have_run"] == []
    assert backup_env.server.call("LLEN", "bull:mails:wait") == 5


@pytest.mark.parametrize("backup_env", [StreamEnv], indirect=True)
def test_gap_begins_when_the_server_stops_responding(backup_env):
    backup_env.plant("mails", 5)
    with (
        FaultyProxy(backup_env.server.port, times=1000) as proxy,
        backing_up_through(backup_env, proxy.port),
    ):
        proxy.fault = "silent"
        cut_ms = clock.now_ms()
        outlast_restart()
    (chain,) = segments.load_chains(backup_env.store)
    assert segments.read_end_position(backup_env.store, chain).time_ms < cut_ms + 1000


@pytest.mark.parametrize("backup_env", [JournalEnv], indirect=True)
def test_waiting_on_a_dead_connection_does_not_rule_out_runs(backup_env):
    backup_env.app(build_add_script("mails", 5))
    with (
        FaultyProxy(backup_env.server.port, times=1000) as proxy,
        backing_up_through(backup_env, proxy.port) as await_snapshot,
    ):
        proxy.fault = "silent"
        backup_env.app(build_finish_script("mails", 2))
        outlast_restart()
        backup_env.restart()
        proxy.fault = ""
        await_snapshot()
        assert len(backup_env.restore("--queue", "mails")["may_have_run"]) == 5


class ProxyWithoutStatistics(TcpProxy):
    def answers(self, sent):
        return sent.replace(b"cmdstat_", b"#mdstat_")


@pytest.mark.parametrize("backup_env", [StreamEnv], indirect=True)
def test_restart_does_not_rule_out_runs_if_the_flush_count_is_unknown(backup_env):
    backup_env.plant("mails", 5)
    with (
        ProxyWithoutStatistics(backup_env.server.port) as proxy,
        backing_up_through(backup_env, proxy.port) as await_snapshot,
    ):
        backup_env.restart()
        await_snapshot()
        assert len(backup_env.restore("--queue", "mails")["may_have_run"]) == 5


@pytest.mark.parametrize("backup_env", [StreamEnv], indirect=True)
@pytest.mark.parametrize("restarts", [False, True])
def test_restore_of_all_losses_fails_if_the_server_cannot_be_compared(backup_env, restarts):
    backup_env.plant("mails", 3)
    with backup_env.backed_up():
        pass
    backup_env.restart() if restarts else backup_env.server.call("FLUSHALL")
    backup_env.server.call("ACL", "SETUSER", "default", "-hget")
    args = ("--into", backup_env.url, "--loss", "all", "--yes")
    result = sturdis("restore", backup_env.address, *args)
    assert result.returncode == UNDETERMINED
    assert "it is unknown whether jobs were lost" in result.stdout


@pytest.mark.parametrize("backup_env", [StreamEnv], indirect=True)
@pytest.mark.parametrize("keeps_jobs", [False, True])
def test_restore_of_all_losses_fails_if_an_unrecorded_restart_lost_jobs(backup_env, keeps_jobs):
    backup_env.plant("mails", 3)
    with backup_env.backed_up():
        pass
    backup_env.restart(backup_env.save() if keeps_jobs else None)
    args = ("--into", backup_env.url, "--loss", "all", "--yes")
    result = sturdis("restore", backup_env.address, *args)
    assert result.returncode == (OK if keeps_jobs else UNDETERMINED)
    assert ("the server lacks 3 backed-up jobs" in result.stdout) != keeps_jobs


def test_job_that_was_held_back_may_have_run_in_a_gap(backup_env):
    backup_env.app(
        "const options = { deduplication: { id: 'sync', keepLastIfActive: true } };"
        "await add('mails', options);"
        "await new library.Worker('mails', null, { connection }).getNextJob('token');"
        "await add('mails', options);"
    )
    with backup_env.backed_up():
        pass
    backup_env.restart()
    assert len(backup_env.restore("--all-queues")["may_have_run"]) == 1
    assert backup_env.server.call("HEXISTS", "bull:mails:meta", "paused")


@pytest.mark.parametrize("backup_env", [StreamEnv], indirect=True)
def test_restored_jobs_that_are_orphaned_again_in_a_gap_may_have_run(backup_env):
    backup_env.app(build_add_script("mails", 15))
    with backup_env.backed_up():
        backup_env.server.call("DEL", "bull:mails:wait")
        with_orphans = backup_env.save()
        backup_env.catch_up()
        backup_env.restore_losses()
    backup_env.app(build_finish_script("mails", 3))
    backup_env.restart(with_orphans)
    with backup_env.backed_up():
        assert len(backup_env.restore("--loss", "all")["may_have_run"]) == 15
    assert backup_env.server.call("HEXISTS", "bull:mails:meta", "paused")


def test_queue_is_not_paused_again_by_a_restore_that_adds_no_job_to_it(backup_env):
    backup_env.app(build_add_script("mails", 3) + build_add_script("reports", 3))
    with backup_env.backed_up():
        pass
    backup_env.restart()
    backup_env.restore("--queue", "mails")
    backup_env.app(build_finish_script("mails", 2))
    assert len(backup_env.restore("--all-queues")["may_have_run"]) == 3
    assert backup_env.unfinished("mails") == 1
    assert not backup_env.server.call("HEXISTS", "bull:mails:meta", "paused")


@pytest.mark.tier("older-bullmq")
def test_restores_the_delayed_bull_jobs_that_are_emptied_in_a_gap(backup_env):
    backup_env.app(build_add_script("mails", 3, "{ delay: 36e5 }"), "bull")
    with backup_env.backed_up():
        pass
    backup_env.app("await queue('mails').empty();", "bull")
    backup_env.server.call("DEBUG", "CHANGE-REPL-ID")
    with backup_env.backed_up():
        pass
    assert backup_env.losses()
    backup_env.restore_losses()
    backup_env.restart(backup_env.save())
    assert backup_env.unfinished("mails") == 3


def resume_backup(backup_env):
    backup_env.server.call("DEBUG", "CHANGE-REPL-ID")
    with backup_env.backed_up():
        pass


@pytest.mark.parametrize(
    ("backup_env", "is_restored"),
    [(ExportsEnv, False), (StreamEnv, False), (StreamEnv, True)],
    indirect=["backup_env"],
)
def test_runs_after_a_rollback_belong_to_the_jobs_in_the_snapshot(backup_env, is_restored):
    backup_env.app(build_add_script("mails", 3))
    with backup_env.backed_up():
        snapshot = backup_env.save()
        backup_env.server.call("FLUSHALL")
    with backup_env.backed_up():
        backup_env.app(build_add_script("mails", 3))
    if is_restored:
        with backup_env.backed_up():
            backup_env.restore_losses()
    backup_env.restart(snapshot)
    backup_env.app(build_finish_script("mails", 3))
    resume_backup(backup_env)

    backup_env.restore("--all-queues")
    backup_env.restart(backup_env.save())
    assert backup_env.unfinished("mails") == 3


@pytest.mark.parametrize("other_keys", [(), ("bull:mails:events",)])
def test_reports_the_jobs_whose_set_was_evicted_in_a_gap(backup_env, other_keys):
    backup_env.app(build_add_script("mails", 3, "{ delay: 36e5 }"))
    with backup_env.backed_up():
        pass
    evict_keys(backup_env.server, "bull:mails:delayed", *other_keys)
    resume_backup(backup_env)
    assert backup_env.losses() == [({"mails": 3}, False)]
    backup_env.restore_losses()
    backup_env.restart(backup_env.save())
    assert backup_env.unfinished("mails") == 3


@pytest.mark.tier("older-bullmq")
def test_jobs_that_are_restored_and_emptied_in_a_gap_stay_lost(backup_env):
    backup_env.app(build_add_script("mails", 3, "{ delay: 36e5 }"), "bull")
    with backup_env.backed_up():
        backup_env.server.call("FLUSHALL")
    backup_env.restore_losses()
    backup_env.app("await queue('mails').empty();", "bull")
    resume_backup(backup_env)
    assert backup_env.losses() == [({"mails": 3}, False)]
    backup_env.restore_losses()
    backup_env.restart(backup_env.save())
    assert backup_env.unfinished("mails") == 3


def test_lists_a_job_that_may_have_run_without_its_data_in_a_gap(backup_env):
    backup_env.app(build_add_script("mails", 2))
    with backup_env.backed_up():
        pass
    evict_keys(backup_env.server, "bull:mails:1")
    backup_env.server.call("CONFIG", "SET", "maxmemory-policy", "allkeys-lru")
    backup_env.app(build_finish_script("mails", 1))
    backup_env.server.call_all([("ZREM", "bull:mails:completed", 1), ("DEL", "bull:mails:1")])
    resume_backup(backup_env)
    missing = sturdis("archive", "missing", backup_env.url, backup_env.address, "--json")
    assert [group["ids"] for group in json.loads(missing.stdout)] == [["1"]]


def test_jobs_from_a_fast_clock_that_complete_in_a_gap_are_not_lost(backup_env):
    backup_env.app(build_add_script("mails", 3, "{ timestamp: Date.now() + 9e4 }"))
    with backup_env.backed_up():
        pass
    backup_env.app(build_finish_script("mails", 3))
    resume_backup(backup_env)
    assert backup_env.losses() == []
