"""In export mode, a job is not lost silently when the events show the end of something else."""

import json
import signal
from contextlib import ExitStack, closing
from functools import partial

import pytest

from sturdis.access.bullmq import restore_file
from sturdis.access.bullmq.restore import run
from sturdis.access.bullmq.restore.targets import JobRestoreOptions, resolve_destinations
from sturdis.access.connect.server import at_address
from sturdis.access.local import clock
from sturdis.access.redis.masters import Masters
from sturdis.data.archive.exports import storage
from sturdis.data.archive.exports.export_creation import create_export
from sturdis.data.archive.exports.journal.recorder import (
    MAX_READ_GAP_SECONDS,
    JournalRecorder,
    PollIntervals,
)
from sturdis.data.archive.stores.folder_store import FolderStore
from sturdis.data.restore.plan import AtTime
from sturdis.data.restore.queues.from_exports import ExportsSource
from sturdis.data.restore.queues.outcomes import QueueRestoreRequest
from sturdis.errors import TargetError
from tests.data.restore.live.deployment import Deployment
from tests.support.backup_sites import HOUR_MS, ExportsEnv, build_add_script, build_finish_script
from tests.support.evictions import evict_keys
from tests.support.journals import node_application
from tests.support.running import sturdis
from tests.support.servers import LOOPBACK, TriggeringProxy, wait_until

pytestmark = [pytest.mark.slow, pytest.mark.tier("embedded"), pytest.mark.tier("node")]

OBLITERATE = "await queue('mails').obliterate({ force: true });"


@pytest.fixture
def env(tmp_path):
    with ExitStack() as stack:
        yield ExportsEnv(tmp_path, stack)


def list_missing(url, location):
    groups = json.loads(sturdis("archive", "missing", url, location, "--json").stdout)
    return {job: group["ran"] for group in groups for job in group["ids"]}


def add_jobs_before_a_scheduled_one(env):
    env.app(build_add_script("mails", 3))
    env.app("await queue('mails').upsertJobScheduler('tick', { pattern: '0 0 1 7 *' });")
    env.app("await queue('mails').promoteJobs();")


def drain_and_run_the_remaining_id(env):
    env.app(build_finish_script("mails", 1) + "await queue('mails').drain();")
    assert env.server.call("LRANGE", "bull:mails:wait", 0, -1) == (b"2",)
    env.app(build_finish_script("mails", 1))


class InterruptedStore(FolderStore):
    """Runs an action after a new export has read the server, when it opens the earlier export."""

    def __init__(self, folder, action):
        super().__init__(folder)
        self._actions = [action]

    def read(self, name):
        if name.endswith(".jsonl.zst") and self._actions:
            self._actions.pop()()
        return super().read(name)


@pytest.mark.parametrize("second_loss", ["none", "restart", "obliterate"])
def test_job_that_ran_without_data_survives_a_restore_during_an_export(env, second_loss):
    add_jobs_before_a_scheduled_one(env)
    first = env.export()
    drain_and_run_the_remaining_id(env)
    store = InterruptedStore(env.folder / "store", env.restore_losses)
    second = create_export(at_address(env.url), store, HOUR_MS, previous=first)
    assert env.server.call("HEXISTS", "bull:mails:2", "timestamp") == 1
    if second_loss == "restart":
        env.restart()
    elif second_loss == "obliterate":
        env.app(OBLITERATE)
    env.export(second)

    missing = list_missing(env.url, env.address).keys() & {"1", "2", "3"}
    assert missing == (set() if second_loss == "none" else {"2", "3"})
    assert bool(env.losses()) == bool(missing)


def test_restore_closes_the_later_loss_into_which_an_export_has_put_its_job(env):
    env.app(build_add_script("mails", 3))
    first = env.export()
    evict_keys(env.server, "bull:mails:1")
    path = env.folder / "lost.jsonl"

    def search():
        evict_keys(env.server, "bull:mails:2")
        request = QueueRestoreRequest(env.address, [], AtTime(first.time_ms))
        with at_address(env.url).link() as conn:
            ExportsSource(env.store).find(request, conn, path, lambda _progress: None)

    store = InterruptedStore(env.folder / "store", search)
    third = env.export(create_export(at_address(env.url), store, HOUR_MS, previous=first))
    assert len(env.losses()) == 2
    assert sturdis("queues", "restore", env.url, str(path), "--no-pause", "--yes").returncode == 0
    env.app(build_finish_script("mails", 3))
    env.export(third)
    assert env.losses() == []


@pytest.mark.parametrize("has_stub", [True, False])
def test_job_whose_id_a_drain_leaves_in_the_list_is_missing(env, has_stub):
    add_jobs_before_a_scheduled_one(env)
    with env.backed_up():
        drain_and_run_the_remaining_id(env)
        if not has_stub:
            env.app("await queue('mails').add('job', {}, { removeOnComplete: 0 });")
            env.server.call("DEL", "bull:mails:2", "bull:mails:completed")

    missing = list_missing(env.url, env.address)
    assert (missing["2"], missing["3"]) == ("no" if has_stub else "unknown", "no")
    assert "1" not in missing


def test_evicted_job_that_ran_without_data_is_missing_after_an_obliterate(env):
    env.app(build_add_script("mails", 20))
    env.export()
    evict_keys(env.server, "bull:mails:1")
    env.server.call("CONFIG", "SET", "maxmemory-policy", "allkeys-lru")
    env.app(build_finish_script("mails", 1) + OBLITERATE)
    env.export()
    assert list_missing(env.url, env.address).keys() == {*map(str, range(1, 21))}


def test_evicted_failed_job_is_restored(env):
    env.app(
        build_add_script("mails", 2)
        + "const w = new library.Worker('mails', null, { connection });"
        "await (await w.getNextJob('token')).moveToFailed(new Error('no route'), 'token', false);"
    )
    with env.backed_up():
        evict_keys(env.server, "bull:mails:1", "bull:mails:2")
    env.restore_losses()
    env.restart(env.save())
    assert env.server.call("HGET", "bull:mails:1", "failedReason") == b"no route"


def test_restore_stops_if_the_queue_is_deleted_again(env, tmp_path):
    env.app(build_add_script("mails", 4))
    path = tmp_path / "jobs.jsonl"
    assert sturdis("queues", "export", env.url, "--output", path).returncode == 0
    env.server.call("FLUSHALL")
    saved, options = restore_file.read_summary(path), JobRestoreOptions()

    with at_address(env.url).link() as conn, Masters(conn) as masters:
        targets = resolve_destinations(masters, saved, options)
        with pytest.raises(TargetError) as stop:
            run.restore(path, saved, targets, options, lambda _: conn.call("FLUSHALL"), batch=2)
    assert "deleted again" in stop.value.why
    assert env.server.call("DBSIZE") == 0


def restore_with_late_deletion(env, delete, *options):
    """Delete jobs after the restore has stored its receipt and paused, and return its output."""
    with TriggeringProxy(env.server.port) as proxy:
        proxy.action = delete
        proxy.trigger = b"HEXISTS\r\n$26\r\nbull:mails:sturdis:removed\r\n$24\r\nrestore@"
        args = ("--into", f"redis://{LOOPBACK}:{proxy.port}", "--loss", "all", *options)
        return sturdis("restore", env.address, *args, "--yes", "--json").stdout


def test_restore_stops_if_a_flush_follows_its_receipt(env):
    env.app(build_add_script("mails", 4))
    with env.backed_up():
        env.server.call("FLUSHALL")
    assert "target.changed" in restore_with_late_deletion(env, lambda: env.server.call("FLUSHALL"))
    assert env.server.call("EXISTS", "bull:mails:wait", "bull:mails:paused") == 0


@pytest.mark.tier("older-bullmq")
def test_restore_stops_if_a_bull_queue_loses_its_pause(env):
    env.app(build_add_script("mails", 3), "bull")
    with env.backed_up():
        env.server.call("FLUSHALL")
    empty = partial(env.app, "await queue('mails').empty();", "bull")
    assert "target.changed" in restore_with_late_deletion(env, empty, "--pause")
    assert env.unfinished("mails") == 0


def test_restore_from_any_file_is_a_sighting(env):
    env.app(build_add_script("mails", 3))
    path = env.folder / "jobs.jsonl"
    with env.backed_up():
        assert sturdis("queues", "export", env.url, "--output", path).returncode == 0
        env.app("await queue('mails').drain();")
        assert sturdis("queues", "restore", env.url, path, "--yes").returncode == 0
        env.app("await queue('mails').drain();")
    (loss,) = env.held()
    lines = storage.read_lines(env.store, storage.read_loss_record(env.store, loss))
    assert [bool(line.restored_ms) for line, _raw in lines if line.kind == "job"] == [True] * 3


@pytest.mark.tier("older-bullmq")
def test_late_bull_messages_do_not_end_the_older_jobs_with_their_ids(tmp_path):
    with ExitStack() as stack:
        site = Deployment(stack, tmp_path, ["--exports"], settings=(), has_proxy=False, delay_ms=0)
        app = stack.enter_context(node_application(site.server.port, "bull"))
        app(build_add_script("mails", 12))
        site.start_backup()
        wait_until(lambda: site.backup_events("archive-proven"), "the first export is tested")

        site.backup.send_signal(signal.SIGSTOP)
        stack.callback(site.backup.send_signal, signal.SIGCONT)
        app(OBLITERATE + build_add_script("mails", 12) + build_finish_script("mails", 12))
        clock.sleep(MAX_READ_GAP_SECONDS + 0.5)
        site.backup.send_signal(signal.SIGCONT)
        assert list_missing(site.url, site.store).keys() == {*map(str, range(1, 13))}


def test_restored_jobs_that_ran_are_no_loss_if_the_backup_stopped_right_after_the_flush(env):
    env.app(build_add_script("mails", 5))
    target = at_address(env.url)
    with closing(
        JournalRecorder(target, env.store, lambda _notice: None, PollIntervals(0.01, 3600))
    ) as journal:
        create_export(target, env.store, HOUR_MS, journal=journal)
        env.server.call("FLUSHALL")
        journal.sync()
    env.restore_losses()
    env.app(build_finish_script("mails", 3))
    with closing(
        JournalRecorder(target, env.store, lambda _notice: None, PollIntervals(0.01, 3600))
    ) as journal:
        create_export(target, env.store, HOUR_MS, journal=journal)
    assert env.losses() == []
