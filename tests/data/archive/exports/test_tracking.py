"""With key tracking, export mode backs up the changes that publish no event."""

import json
import os
import threading
from contextlib import ExitStack

import pytest

from sturdis.access.local import binaries
from sturdis.data.archive.exports import storage
from sturdis.data.archive.exports.run import ExportStoredNotice, JobsLostNotice
from sturdis.data.archive.stores.folder_store import FolderStore
from sturdis.data.archive.stores.store import unavailable_error
from tests.support.backup_sites import JournalEnv, build_add_script, build_finish_script
from tests.support.clusters import find_key_owner, running_cluster
from tests.support.evictions import evict_keys
from tests.support.journals import JournalBackup, node_application
from tests.support.running import sturdis
from tests.support.servers import LOOPBACK, TcpProxy, wait_until

pytestmark = [pytest.mark.tier("embedded"), pytest.mark.tier("node")]

slow = pytest.mark.slow
BULL = pytest.param("bull", marks=pytest.mark.tier("older-bullmq"))
with_bull = pytest.mark.parametrize("app", [BULL], indirect=True)
with_both = pytest.mark.parametrize("app", ["bullmq", BULL], indirect=True)

LATER = "{ delay: 36e5 }"
JOB = "(await queue('mails').getJob('{}'))".format
TAKE = (
    "const w = isBull ? queue('mails') : new library.Worker('mails', null, { connection });"
    "globalThis.active = await w.getNextJob('token');"
)
EDITED = b'"edited"'


@pytest.fixture
def env(tmp_path):
    with ExitStack() as stack:
        env = JournalEnv(tmp_path, stack)
        env.journaled = JournalBackup(env.server.port, env.address)
        yield env


@pytest.fixture
def app(env, request):
    with node_application(env.server.port, getattr(request, "param", "bullmq")) as run:
        yield run


class GatedProxy(TcpProxy):
    """Holds back all requests while `lock` is held."""

    def __init__(self, target):
        super().__init__(target)
        self.lock = threading.Lock()

    def asks(self, _sent):
        with self.lock:
            pass


@pytest.fixture
def read_lock(env):
    """Yield a lock that keeps the backup process from reading while it is held."""
    with GatedProxy(env.server.port) as proxy:
        env.journaled.url = f"redis://{LOOPBACK}:{proxy.port}"
        yield proxy.lock


@pytest.fixture
def site(env, app, read_lock):
    return env, app, read_lock


def add(number, options="{}"):
    return build_add_script("mails", number, options)


def update(job, queue="queue('mails')"):
    return f"await (await {queue}.getJob('{job}'))[isBull ? 'update' : 'updateData']('edited');"


def list_edits(backup):
    return [edit for block in backup.blocks() for edit in block.edits]


def wait_for_edits(backup, *jobs):
    wait_until(lambda: {*jobs} <= {edit.id for edit in list_edits(backup)}, "the edits are stored")


def wait_for_updates(backup, count=1):
    def is_stored():
        return sum(edit.fields["data"] == EDITED.decode() for edit in list_edits(backup)) >= count

    wait_until(is_stored, "the new data is stored")


def wait_for_deletions(backup, *jobs):
    def is_stored():
        return {*jobs} <= {job for b in backup.blocks() for job in (*b.removed, *b.deleted)}

    wait_until(is_stored, "the deletions are stored")


def flush(env):
    env.server.call("FLUSHALL")
    env.journaled.next(JobsLostNotice)


def restore(env):
    """Restore all losses, restart the server, and return the restore's output."""
    result = sturdis("restore", env.address, "--into", env.url, "--loss", "all", "--yes")
    assert result.returncode == 0, result.stdout + result.stderr
    env.restart(env.save())
    return " ".join((result.stdout + result.stderr).split())


def get_data(env, job):
    return env.server.call("HGET", f"bull:mails:{job}", "data")


def list_numbers(env):
    """Return the serial numbers of the jobs that have their data."""
    keys = env.server.call("KEYS", "bull:mails:[0-9]*")
    payloads = env.server.call_all([("HGET", key, "data") for key in keys])
    return sorted(json.loads(data)["number"] for data in payloads if isinstance(data, bytes))


def read_words(*arguments, **variables):
    result = sturdis(*arguments, env=os.environ | variables)
    return " ".join((result.stdout + result.stderr).split())


def refuse_tracking(env):
    env.server.call("ACL", "SETUSER", "r", "on", ">pw", "~*", "&*", "+@all", "-client|tracking")
    env.journaled.url = env.journaled.url.replace("//", "//r:pw@")


def test_restores_changes_that_publish_no_event(env, app):
    app(add(3) + add(2, "{ priority: 5 }") + add(1, "{ deduplication: { id: 'once' } }") + TAKE)
    app(
        "await flows.add({ name: 'parent', queueName: 'mails', opts: { jobId: 'parent' }, children:"
        " ['kept', 'freed'].map((jobId) => ({ name: 'job', queueName: 'mails', opts: { jobId } }))"
        "})"
    )
    with env.backed_up():
        app(update(1) + update(2) + f"await {JOB(3)}.log('a line');")
        app(f"await {JOB(5)}.changePriority({{ priority: 1 }});")
        app("await queue('mails').removeDeduplicationKey('once');")
        app(f"await {JOB('freed')}.removeChildDependency();")
        wait_for_edits(env.journaled, "1", "2", "3", "5", "freed")
        wait_until(lambda: any(b.released for b in env.journaled.blocks()), "the key is released")
        flush(env)
    assert "are unknown" not in restore(env)
    call = env.server.call
    assert get_data(env, 1) == get_data(env, 2) == EDITED
    assert call("LRANGE", "bull:mails:3:logs", 0, -1) == (b"a line",)
    assert call("ZRANGE", "bull:mails:prioritized", 0, -1) == (b"5", b"4")
    assert call("EXISTS", "bull:mails:6", "bull:mails:de:once") == 1
    assert call("SMEMBERS", "bull:mails:parent:dependencies") == (b"bull:mails:kept",)
    assert call("HMGET", "bull:mails:freed", "name", "parentKey") == (b"job", None)


@slow
def test_does_not_restore_cleaned_jobs(env, app):
    app(add(2) + add(2, LATER))
    with env.backed_up():
        app("await queue('mails').clean(0, 0, 'wait');")
        wait_for_deletions(env.journaled, "1", "2")
        flush(env)
    restore(env)
    assert list_numbers(env) == [3, 4]


@slow
@with_bull
def test_does_not_restore_jobs_that_were_removed_from_a_busy_bull_queue(env, app):
    app(add(20, LATER))
    cancelled = range(2, 21, 2)
    traffic = add(1, "{ removeOnComplete: true }") + build_finish_script("mails", 1)
    with env.backed_up():
        for job in cancelled:
            app(f"{traffic} await {JOB(job)}.remove();")
        wait_for_deletions(env.journaled, *map(str, cancelled))
        env.journaled.await_change("30", "completed")
        flush(env)
    assert "cancelled" not in restore(env)
    assert list_numbers(env) == [*range(1, 20, 2)]
    assert not env.server.call("EXISTS", "bull:mails:meta-paused")


class CrashingStore(FolderStore):
    """Restarts the server during the upload of the first export."""

    def __init__(self, env):
        super().__init__(env.address)
        self._env = env
        self._has_crashed = False

    def upload(self, name, chunks):
        if name.startswith("exports/") and not self._has_crashed:
            self._has_crashed = True
            self._env.restart(self._env.save())
            self._env.plant("mails", 1)
            self._env.journaled.await_change("2")
        super().upload(name, chunks)


@slow
def test_export_counts_as_tracked_if_the_server_crashes_before_it_is_stored(env):
    env.plant("mails", 1)
    with env.journaled.running(CrashingStore(env)):
        first = storage.read_record(env.store, storage.list_objects(env.store).times[0])
    assert first.tracking


class StoreWithoutExports(FolderStore):
    """Leaves the change log as the only record of what has happened."""

    is_stalled = False

    def upload(self, name, chunks):
        if self.is_stalled and name.startswith("exports/"):
            raise unavailable_error(str(self), "it takes no exports")
        super().upload(name, chunks)


@slow
@with_both
def test_restores_drained_jobs_after_a_flush(env, app):
    app(add(12))
    with env.journaled.running(store := StoreWithoutExports(env.address)):
        store.is_stalled = True
        app("await (isBull ? queue('mails').empty() : queue('mails').drain());")
        wait_for_deletions(env.journaled, "1", "12")
        app(add(1, LATER))
        env.journaled.await_change("13")
        env.server.call("FLUSHALL")
        store.is_stalled = False
        env.journaled.next(JobsLostNotice)
    restore(env)
    assert list_numbers(env) == [*range(1, 14)]


@slow
@pytest.mark.parametrize("deletion", ["drain", "eviction"])
def test_restores_a_deleted_job_whose_id_was_run_without_data(env, app, deletion):
    app(add(3) + "await schedule('mails', 36e5);")  # its job makes a drain leave an ID behind
    with env.journaled.running(store := StoreWithoutExports(env.address)):
        store.is_stalled = True
        if deletion == "drain":
            app("await queue('mails').drain();")
        else:
            evict_keys(env.server, "bull:mails:1")
        wait_for_deletions(env.journaled, "1")
        app(build_finish_script("mails", 1))
        env.journaled.await_change("1", "completed")
        env.server.call("FLUSHALL")
        store.is_stalled = False
        env.journaled.next(JobsLostNotice)
    restore(env)
    assert list_numbers(env) == [1, 2, 3]
    assert env.server.call("ZCARD", "bull:mails:completed") == 0


@slow
@with_bull
def test_restores_a_bull_retry_without_backoff_as_waiting(env, app):
    app(add(1, "{ attempts: 3 }") + TAKE)
    with env.backed_up():
        app("await active.moveToFailed(new Error('no route'));")
        wait_for_edits(env.journaled, "1")
        flush(env)
    restore(env)
    assert env.server.call("LRANGE", "bull:mails:wait", 0, -1) == (b"1",)
    assert env.server.call("HGET", "bull:mails:1", "attemptsMade") == b"1"


class AfterAddProxy(TcpProxy):
    """Runs `action` once, just before a subscriber finishes reading the message about an add."""

    action = subscriber = None

    def answers(self, sent):
        if b"waiting@" in sent:
            self.subscriber = threading.get_ident()
        if self.action and self.subscriber == threading.get_ident() and b"pong" in sent:
            action, self.action = self.action, None
            action()


@slow
@with_bull
def test_restores_a_bull_job_that_is_retried_while_its_add_is_read(env, app):
    app(add(1, LATER))
    with (
        AfterAddProxy(env.server.port) as proxy,
        node_application(env.server.port, "bull") as other,
    ):
        proxy.action = lambda: other(TAKE + "await active.moveToFailed(new Error('no route'));")
        env.journaled.url = f"redis://{LOOPBACK}:{proxy.port}"
        with env.journaled.running():
            app(add(1, "{ attempts: 3 }"))
            wait_for_edits(env.journaled, "2")
            flush(env)
    restore(env)
    assert env.server.call("LRANGE", "bull:mails:wait", 0, -1) == (b"2",)


@slow
@with_both
def test_incremental_export_keeps_an_edit(env, app):
    app(add(2, LATER))
    with env.journaled.running(every=1.0):
        app(update(1))
        wait_for_edits(env.journaled, "1")
        edited_ms = max(block.time_ms for block in env.journaled.blocks() if block.edits)
        while (record := env.journaled.next(ExportStoredNotice).record).time_ms <= edited_ms:
            pass
        assert 0 < record.full_ms < edited_ms
        flush(env)
    restore(env)
    assert get_data(env, 1) == EDITED


@slow
def test_restores_edits_to_their_own_database_and_prefix(env, app):
    places = {(0, "bull"): 1, (1, "bull"): 2, (1, "shop:eu"): 3}
    options = "{{ connection: {{ ...connection, db: {} }}, prefix: '{}' }}"
    queue = f"new library.Queue('mails', {options})"
    for place in places:
        app(f"for (const n of [1, 2, 3]) await {queue.format(*place)}.add('job', 'old');")
    with env.journaled.running():
        app("".join(update(job, queue.format(*place)) for place, job in places.items()))
        wait_for_updates(env.journaled, len(places))
        flush(env)
    restore(env)
    for (db, prefix), edited in places.items():
        reads = [("HGET", f"{prefix}:mails:{job}", "data") for job in (1, 2, 3)]
        expected = [EDITED if job == edited else b'"old"' for job in (1, 2, 3)]
        assert env.server.call_all([("SELECT", db), *reads]) == (b"OK", *expected)


@slow
def test_restores_edits_on_every_master_of_a_cluster(tmp_path):
    with running_cluster(tmp_path, binaries.find_embedded()) as servers, ExitStack() as stack:
        owners = {name: find_key_owner(servers, name) for name in ("{a}", "{b}")}
        assert len({server.port for server in owners.values()}) == 2
        apps = {name: stack.enter_context(node_application(owners[name].port)) for name in owners}
        for name, app in apps.items():
            app(build_add_script(name, 1))
        backup = JournalBackup(servers[0].port, tmp_path / "store")
        with backup.running():
            for name, app in apps.items():
                app(update(1, f"queue('{name}')"))
            wait_for_updates(backup, 2)
            for server in servers:
                server.call("FLUSHALL")
            backup.restore("--all-queues")
        for name, server in owners.items():
            assert server.call("HGET", f"bull:{name}:1", "data") == EDITED


@slow
def test_lost_tracking_connection_causes_a_full_export(env, app):
    app(add(2, LATER))
    with env.backed_up():
        kill = ("CLIENT", "KILL", "TYPE", "pubsub")
        edit = ("HSET", "bull:mails:1", "data", EDITED)
        assert env.server.call_all([("MULTI",), kill, edit, ("EXEC",)])[-1] == (1, 0)
        record = env.journaled.next(ExportStoredNotice).record
        assert not record.full_ms  # only an incremental export has it
        assert not list_edits(env.journaled)
        flush(env)
    restore(env)
    assert get_data(env, 1) == EDITED


FLUSH_MESSAGE = b"*3\r\n$7\r\nmessage\r\n$20\r\n__redis__:invalidate\r\n$-1\r\n"


class SilentProxy(TcpProxy):
    """Accepts CLIENT TRACKING, but delivers no invalidation message for a queue."""

    def asks(self, sent):
        return sent.replace(b"PREFIX\r\n$5\r\nbull:", b"PREFIX\r\n$5\r\nnone:")

    def answers(self, sent):
        return sent.replace(FLUSH_MESSAGE, b"")


@slow
@pytest.mark.parametrize(
    ("proxy_type", "state"),
    [(TcpProxy, "on"), (SilentProxy, "off, because the server accepted CLIENT TRACKING")],
    ids=["working", "silent"],
)
def test_status_shows_whether_invalidations_arrive(env, app, proxy_type, state):
    app(add(1))
    with proxy_type(env.server.port) as proxy:
        backup = JournalBackup(proxy.port, env.address)
        command = ("archive", "status", backup.url, env.address)
        with backup.running():
            app(add(1))
            wait_until(lambda: f"Key tracking {state}" in read_words(*command), state, seconds=60)


@slow
def test_rereads_active_jobs_and_warns_if_tracking_is_refused(env, app):
    refuse_tracking(env)
    url = env.journaled.url
    app(add(2) + TAKE)
    variables = {"STURDIS_EXPORTS": "true", "STURDIS_LISTEN": f"{LOOPBACK}:0"}
    check = read_words("protect", "--check", REDIS_URL=url, STURDIS_BACKUP=env.address, **variables)
    assert "Key tracking off changes without an event" in check
    with env.journaled.running():
        app(update(1))
        wait_for_updates(env.journaled)
        status = read_words("archive", "status", url, env.address)
        assert 'Key tracking off, because "the server rejected CLIENT TRACKING' in status
        assert "needs +subscribe +client|id +client|tracking &__redis__:invalidate" in status
        flush(env)
    assert "Changes without an event are unknown since 20" in restore(env)
    assert get_data(env, 1) == EDITED


@slow
@with_bull
def test_pauses_a_bull_queue_if_an_untracked_job_may_have_been_cancelled(env, app):
    refuse_tracking(env)
    app(add(3, LATER))
    with env.journaled.running():
        app(f"await {JOB(2)}.remove();")
        flush(env)
    assert "may have run or been cancelled" in restore(env)
    assert list_numbers(env) == [1, 2, 3]
    assert env.server.call("EXISTS", "bull:mails:meta-paused")


DEBOUNCED = "{ delay: 36e5, deduplication: { id: 'digest', ttl: 1, extend: true, replace: true } }"


@slow
@pytest.mark.parametrize("is_loss_recorded", [False, True])
def test_skips_a_lost_debounced_job_that_a_newer_job_has_replaced(env, app, is_loss_recorded):
    app(add(1, DEBOUNCED) + add(1, LATER))
    with env.journaled.running(store := StoreWithoutExports(env.address)):
        store.is_stalled = not is_loss_recorded
        env.server.call("FLUSHALL")
        if is_loss_recorded:
            env.journaled.next(JobsLostNotice)
        app(add(1, "{ jobId: 'newer', deduplication: { id: 'digest' }, removeOnComplete: true }"))
        env.journaled.await_change("newer")
        app(build_finish_script("mails", 1))
        env.journaled.await_change("newer", "completed")
        store.is_stalled = False
        if not is_loss_recorded:
            env.journaled.next(JobsLostNotice)
        env.restore_losses()
    env.restart(env.save())
    assert list_numbers(env) == [2]


@slow
@pytest.mark.parametrize("deletion", ["drain(true)", "obliterate()"])
@pytest.mark.parametrize("is_loss_recorded", [False, True])
def test_skips_a_replaced_job_without_a_later_export(env, app, deletion, is_loss_recorded):
    app(add(1, DEBOUNCED) + add(12, LATER))
    with env.journaled.running(store := StoreWithoutExports(env.address)):
        store.is_stalled = not is_loss_recorded
        app(f"await queue('mails').{deletion};")
        if is_loss_recorded:
            env.journaled.next(JobsLostNotice)
            store.is_stalled = True
        app(add(1, "{ jobId: 'newer', deduplication: { id: 'digest' }, removeOnComplete: true }"))
        env.journaled.await_change("newer")
        app(build_finish_script("mails", 1))
        env.journaled.await_change("newer", "completed")
        if not is_loss_recorded:
            store.is_stalled = False
            env.journaled.next(JobsLostNotice)
        restore(env)
        store.is_stalled = False
    assert list_numbers(env) == [*range(2, 14)]


@slow
@with_both
def test_the_restore_of_a_drain_skips_the_jobs_that_were_removed_before_it(env, app):
    app(add(14, LATER))
    with env.journaled.running():
        first = f"await {JOB(1)}.remove(); await {JOB(2)}.remove();"
        app(f"if (isBull) {{ {first} }} else await queue('mails').clean(0, 2, 'delayed');")
        wait_for_deletions(env.journaled, "1", "2")
        app("await (isBull ? queue('mails').empty() : queue('mails').drain(true));")
        env.journaled.next(JobsLostNotice)
        restore(env)
    assert list_numbers(env) == [*range(3, 15)]


@slow
@with_bull
def test_removing_the_only_bull_job_is_no_possible_loss(env, app):
    app(add(1))
    with env.journaled.running():
        app(f"await {JOB(1)}.remove();")
        wait_for_deletions(env.journaled, "1")
    with env.journaled.running():  # its first export reviews the removal
        pass
    assert not env.journaled.status().held


@slow
@with_bull
def test_bull_jobs_that_are_deleted_in_batches_by_an_obliterate_are_restored(env, app):
    app(add(3000))
    with env.journaled.running():
        app("await queue('mails').obliterate({ count: 100 });")
        env.journaled.next(JobsLostNotice)
        env.restore_losses()
    env.restart(env.save())
    assert list_numbers(env) == [*range(1, 3001)]


@slow
@with_both
def test_jobs_whose_keys_a_client_deletes_before_a_flush_are_restored(env, app):
    app(add(12, LATER))
    with env.journaled.running():
        env.server.call("DEL", *env.server.call("KEYS", "bull:mails:*"))
        flush(env)
        env.restore_losses()
    env.restart(env.save())
    assert list_numbers(env) == [*range(1, 13)]


@slow
@with_bull
def test_promoting_restored_bull_jobs_is_no_rollback(env, app):
    app(add(2, LATER))
    with env.journaled.running():
        app(add(1, "{ jobId: 'last' }") + add(1, "{ jobId: 'last' }"))  # both raise the counter
        env.journaled.await_change("last")
        flush(env)
        env.restore_losses()
        app(f"await {JOB(1)}.promote();")
        env.journaled.await_change("1")
        assert [block.gap for block in env.journaled.blocks() if block.changes][-1] == ""


@slow
def test_restores_a_debounced_job_whose_successor_was_added_before_the_loss(env, app):
    app(add(1, DEBOUNCED))
    with env.backed_up():
        wait_until(lambda: not env.server.call("EXISTS", "bull:mails:de:digest"), "the key expires")
        app(add(1, DEBOUNCED))
        env.journaled.await_change("2")
        flush(env)
    restore(env)
    assert list_numbers(env) == [1, 2]


def run_at_once(env, app, read_lock, options):
    """Add and complete a job while its queue cannot be read, and wait until that is stored."""
    with read_lock:
        app(add(1, f"{{ ...{options}, jobId: 'newer', removeOnComplete: true }}"))
        app(build_finish_script("mails", 1))
    env.journaled.await_change("newer", "completed")
    assert not any(change.fields for change in env.journaled.changes() if change.id == "newer")


@slow
@pytest.mark.parametrize("deletion", ["flush", "drain(true)", "obliterate()"])
@pytest.mark.parametrize(
    ("key", "outcome"),
    [("id: 'digest', ttl: 36e5", "skipped"), ("id: 'digest'", "paused"), ("id: 'other'", "back")],
)
@pytest.mark.each_value
def test_debounced_job_never_runs_after_an_unread_successor(site, deletion, key, outcome):
    env, app, _read_lock = site
    app(add(1, DEBOUNCED) + add(12, LATER))
    with env.journaled.running():
        app(f"await queue('mails').{deletion};") if "(" in deletion else env.server.call("FLUSHALL")
        env.journaled.next(JobsLostNotice)
        run_at_once(*site, f"{{ deduplication: {{ {key} }} }}")
        output = restore(env)
    assert list_numbers(env) == [*range(2 if outcome == "skipped" else 1, 14)]
    assert ("may have run or been replaced" in output) == (outcome == "paused")
    if "obliterate" not in deletion:  # it pauses the queue itself
        assert env.server.call("HEXISTS", "bull:mails:meta", "paused") == (outcome == "paused")
    assert "unknown whether" not in output


@slow
@pytest.mark.parametrize("deletion", ["flush", "restart", "drain(true)", "obliterate()"])
@pytest.mark.parametrize(
    ("key", "outcome"),
    [("id: 'digest', ttl: 36e5", "skipped"), ("id: 'digest'", "paused"), ("id: 'other'", "back")],
)
@pytest.mark.each_value
def test_notices_a_successor_that_ends_before_the_loss_is_read(site, deletion, key, outcome):
    env, app, read_lock = site
    app(add(1, "{ delay: 36e5, deduplication: { id: 'digest', replace: true } }") + add(12, LATER))
    with env.journaled.running():
        with read_lock:
            if deletion == "restart":
                env.restart(None)
                outcome = "paused"
            elif deletion == "flush":
                env.server.call("FLUSHALL")
            else:
                app(f"await queue('mails').{deletion};")
            options = f"{{ deduplication: {{ {key} }}, jobId: 'newer', removeOnComplete: true }}"
            app(add(1, options) + build_finish_script("mails", 1))
        env.journaled.next(JobsLostNotice)
        output = restore(env)
    assert list_numbers(env) == [*range(2 if outcome == "skipped" else 1, 14)]
    assert ("may have run or been replaced" in output) == (outcome == "paused")


@slow
def test_key_of_an_overwritten_job_is_not_taken_for_a_successor(site):
    env, app, read_lock = site
    app(add(1, "{ deduplication: { id: 'once' } }") + add(2))
    with env.journaled.running():
        evict_keys(env.server, "bull:mails:wait", "bull:mails:id")
        env.journaled.next(JobsLostNotice)
        with read_lock:
            app(add(1, "{ deduplication: { id: 'other' }, removeOnComplete: true }"))
            app(build_finish_script("mails", 1))
        env.journaled.await_change("1", "completed")
        wait_until(lambda: any("once" in b.keys for b in env.journaled.blocks()), "the key is read")
        restore(env)
    assert list_numbers(env) == [1, 2, 3]


@slow
def test_pauses_for_a_debounced_job_of_an_acknowledged_loss(env, app):
    app(add(1, DEBOUNCED) + add(1, LATER))
    with env.journaled.running():
        flush(env)
        status = sturdis("archive", "status", env.journaled.url, env.address, "--json")
        (loss,) = json.loads(status.stdout)["open_losses"]
        assert not sturdis("archive", "accept", env.address).returncode
        app(add(1, "{ jobId: 'newer', deduplication: { id: 'digest' }, removeOnComplete: true }"))
        app(build_finish_script("mails", 1))
        url = env.journaled.url
        result = sturdis(
            "restore", env.address, "--into", url, "--queue", "mails", "--to", loss["id"], "--yes"
        )
    assert "may have run or been replaced" in " ".join((result.stdout + result.stderr).split())
    assert env.server.call("HEXISTS", "bull:mails:meta", "paused")


@slow
def test_skips_a_deduplicated_job_whose_successor_has_released_the_key(env, app):
    app(add(1, "{ deduplication: { id: 'once' } }") + add(1, LATER))
    with env.journaled.running():
        flush(env)
        app(add(1, "{ jobId: 'newer', deduplication: { id: 'once' }, removeOnComplete: true }"))
        env.journaled.await_change("newer")
        app(build_finish_script("mails", 1))
        wait_until(lambda: any(b.released for b in env.journaled.blocks()), "the key is released")
        restore(env)
    assert list_numbers(env) == [2]


@slow
def test_pauses_for_a_debounced_job_if_an_unread_job_was_not_tracked(env, app, read_lock):
    refuse_tracking(env)
    app(add(1, DEBOUNCED) + add(1, LATER))
    with env.journaled.running():
        flush(env)
        run_at_once(env, app, read_lock, "{ deduplication: { id: 'digest' } }")
        assert "1 job (ID 1) in mails may have run or been replaced" in restore(env)
    assert list_numbers(env) == [1, 2]
    assert env.server.call("HEXISTS", "bull:mails:meta", "paused")


@slow
@with_bull
def test_a_flush_of_another_database_does_not_hide_a_removal(env, app, read_lock):
    app(add(3, LATER))
    with env.backed_up():
        with read_lock:
            app(f"await {JOB(2)}.remove();")
            env.server.call_all([("SELECT", 1), ("FLUSHDB",), ("SELECT", 0)])
        wait_for_deletions(env.journaled, "2")
        flush(env)
    restore(env)
    assert list_numbers(env) == [1, 3]


@slow
@with_bull
@pytest.mark.parametrize("deletion", ["client.flushall()", "obliterate({ force: true })"])
def test_finds_a_loss_whose_ids_are_reused_and_run_before_the_next_read(
    env, app, read_lock, deletion
):
    app(add(3))
    with env.backed_up():
        with read_lock:
            app(
                f"const q = queue('mails'); await q.{deletion};"
                "for (let n = 0; n < 5; n++) { await q.add({}, { removeOnComplete: true });"
                "await (await q.getNextJob()).moveToCompleted('done', true, true) }"
            )
        env.journaled.next(JobsLostNotice)
    restore(env)
    assert env.unfinished("mails") == 3


@slow
@with_bull
def test_pauses_an_idle_bull_queue_after_a_removal_behind_a_silent_proxy(env, app):
    app(add(3, LATER))
    with SilentProxy(env.server.port) as proxy:
        backup = JournalBackup(proxy.port, env.address)
        with backup.running():
            app(f"await {JOB(2)}.remove();")
            env.server.call("FLUSHALL")
            backup.next(JobsLostNotice)
        result = sturdis("restore", env.address, "--into", backup.url, "--loss", "all", "--yes")
    assert "may have run or been cancelled" in " ".join((result.stdout + result.stderr).split())
    assert env.server.call("EXISTS", "bull:mails:meta-paused")


@slow
@with_bull
def test_reports_a_bull_scheduler_that_was_deleted_without_a_removal(env, app, read_lock):
    app("await queue('mails').add('tick', {}, { repeat: { cron: '0 1 29 2 *' } });")
    with env.journaled.running():
        with read_lock:  # the counter recovers before it is read
            app("await queue('mails').obliterate();" + add(2, LATER))
        env.journaled.await_change("2")
        assert [loss.jobs for loss in env.journaled.status().held] == [1]


@slow
@with_bull
def test_restores_an_evicted_bull_job_whose_empty_run_was_removed(env, app):
    app(add(2))
    with env.journaled.running(store := StoreWithoutExports(env.address)):
        store.is_stalled = True
        env.server.call("MSET", "a", 0, "b", 0, "c", 0)
        evict_keys(env.server, "bull:mails:1", "a", "b", "c")
        env.server.call("CONFIG", "SET", "maxmemory-policy", "allkeys-lru")
        app(build_finish_script("mails", 1))
        env.journaled.await_change("1", "completed")
        # A removal only counts as deliberate once the eviction is no longer recent.
        for job in range(3, 9):
            app(add(1, LATER) + f"await {JOB(job)}.remove();")
            wait_for_deletions(env.journaled, str(job))
        env.server.call_all([("ZREM", "bull:mails:completed", 1), ("DEL", "bull:mails:1")])
        wait_until(lambda: any("1" in b.removed for b in env.journaled.blocks()), "the removal")
        missing = sturdis("archive", "missing", env.url, env.address, "--json")
    assert "1" in {job for group in json.loads(missing.stdout) for job in group["ids"]}


@slow
@pytest.mark.parametrize(("lost_id", "clock_lead_ms"), [("1-welcome", 0), ("welcome", 200)])
def test_does_not_restore_a_job_that_ran_from_the_snapshot(env, app, lost_id, clock_lead_ms):
    app(add(1, f"{{ removeOnComplete: true, timestamp: Date.now() + {clock_lead_ms} }}"))
    snapshot = env.save()
    with env.journaled.running(store := StoreWithoutExports(env.address)):
        store.is_stalled = True
        app(add(1, f"{{ jobId: '{lost_id}' }}"))
        env.journaled.await_change(lost_id)
        env.restart(snapshot)
        wait_until(lambda: any(b.gap for b in env.journaled.blocks()), "the rollback is noticed")
        app(build_finish_script("mails", 1))
        env.journaled.await_change("1", "completed")
        store.is_stalled = False
        env.journaled.next(JobsLostNotice)
        restore(env)
    assert env.server.call("EXISTS", f"bull:mails:{lost_id}") == 1
    assert env.server.call("EXISTS", "bull:mails:1") == 0
