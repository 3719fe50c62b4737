"""How the change log rereads jobs: concurrent flushes, round trips and evictions."""

import threading
from contextlib import closing

import pytest
from msgspec.structs import replace

from sturdis.access.bullmq.follow import EventFollower
from sturdis.access.connect.server import at_address
from sturdis.access.redis.client import RedisConnection
from sturdis.access.redis.masters import Masters
from sturdis.data.archive.exports import export_creation, storage
from sturdis.data.archive.exports.changes import ExportBaseline
from sturdis.data.archive.exports.journal.capture import QueueEventBatch
from sturdis.data.archive.exports.journal.change_poller import ChangePoller
from sturdis.data.archive.exports.journal.recorder import DEFAULT_INTERVALS, JournalRecorder
from sturdis.data.archive.exports.journal.rereader import ChangeReader
from sturdis.data.archive.exports.journal.segments import JournalBlock
from sturdis.data.archive.exports.run import EventsMissedNotice
from sturdis.data.archive.stores.opening import open_store
from sturdis.model.bullmq.queues import Queue
from tests import matrix
from tests.support.export_sites import build_add_script, build_finish_script, seed_jobs
from tests.support.journals import JournalBackup, node_application
from tests.support.servers import LOOPBACK, TcpProxy, start_server, wait_until

pytestmark = [pytest.mark.slow, pytest.mark.tier("embedded"), pytest.mark.tier("node")]

HOUR_MS = 3_600_000

REDIS_6 = matrix.BY_NAME["redis-6.2"]


@pytest.fixture
def server(tmp_path):
    with start_server(tmp_path / "live") as started:
        yield started


@pytest.fixture
def app(server, request):
    with node_application(server.port, getattr(request, "param", "bullmq")) as run:
        yield run


class Flushing(TcpProxy):
    """Holds requests back while it is not open, and flushes the server before one of them."""

    def __init__(self, server):
        super().__init__(server.port)
        self.server = server
        self.is_open = threading.Event()
        self.requests_left = -1
        self.is_open.set()

    def asks(self, _sent):
        self.is_open.wait()
        self.requests_left -= 1
        if self.requests_left == 0:  # and the application goes on at once
            self.server.call_all([("FLUSHALL",), ("HSET", "bull:mails:meta", "version", "new")])


BEFORE = """
const opts = (jobId) => ({ jobId, ignoreDependencyOnFailure: true });
const children = ['a', 'b'].map((id) => ({ name: 'child', queueName: 'parts', opts: opts(id) }));
await flows.add({ name: 'parent', queueName: 'mails', opts: { jobId: 'parent' }, children });
await add('mails', { jobId: 'once', delay: 3600000, deduplication: { id: 'once', ttl: 3600000 } });
await queue('mails').setGlobalConcurrency(4);
await queue('mails').upsertJobScheduler('tick', { pattern: '0 0 29 2 *' }, { name: 'tick' });
"""

MEANWHILE = """
const worker = new library.Worker('parts', null, { connection });
await (await worker.getNextJob('token')).moveToFailed(new Error('no'), 'token', false);
await worker.close();
await (await queue('mails').getJob('once')).changeDelay(7200000);
await add('mails', { deduplication: { id: 'once', ttl: 3600000 } });
await queue('mails').upsertJobScheduler('tick', { pattern: '0 1 29 2 *' }, { name: 'tick' });
"""


def flush_during_reread(
    server, app, store, requests, *, before=BEFORE, after_export="", meanwhile=MEANWHILE
):
    """Flush before a request of the journal. Return the lost lines; None if it sends fewer."""
    server.call("FLUSHALL")
    app(before.replace("\n", " "))
    direct = at_address(f"redis://{LOOPBACK}:{server.port}")
    with Flushing(server) as proxy:
        behind_proxy = at_address(f"redis://{LOOPBACK}:{proxy.port}")
        with closing(
            JournalRecorder(behind_proxy, store, lambda _notice: None, DEFAULT_INTERVALS)
        ) as journal:
            export_creation.create_export(direct, store, HOUR_MS, journal=journal)
            app(after_export.replace("\n", " ") or ";")
            journal.sync()
            proxy.is_open.clear()
            app(meanwhile.replace("\n", " "))
            proxy.requests_left = requests
            proxy.is_open.set()
            journal.sync()
            if proxy.requests_left > 0:
                return None
            (loss,) = export_creation.create_export(direct, store, HOUR_MS, journal=journal).losses
    return [
        line for line, _content in storage.read_lines(store, storage.read_loss_record(store, loss))
    ]


def test_read_during_flush_never_overwrites_saved_job(server, app, tmp_path):
    for requests in range(1, 100):
        lines = flush_during_reread(
            server, app, open_store(str(tmp_path / str(requests))), requests
        )
        if lines is None:
            break
        mails = [line for line in lines if line.queue == "mails"]
        jobs = {line.id: line for line in mails if line.kind == "job"}
        children = {*jobs["parent"].dependencies, *jobs["parent"].failed[::2]}
        assert children == {"bull:parts:a", "bull:parts:b"}, requests
        assert jobs["once"].state == "delayed", requests
        assert jobs["once"].deduplication[0] == "once", requests
        (scheduler,) = (line for line in mails if line.kind == "scheduler")
        assert f"repeat:tick:{scheduler.next}" in jobs, requests
        assert mails[-1].settings["concurrency"] == "4", requests
    assert 10 < requests < 99


HOLD_A_JOB = """
const opts = { deduplication: { id: 'sync', keepLastIfActive: true }, removeOnComplete: true };
await add('mails', { delay: 3600000 });
await queue('mails').add('first', {}, opts);
const worker = new library.Worker('mails', null, { connection });
await worker.getNextJob('token');
await worker.close();
await queue('mails').add('follow-up', {}, opts);
"""

RELEASE_THE_JOB = """
const [job] = await queue('mails').getActive();
const worker = new library.Worker('mails', null, { connection });
await (await library.Job.fromId(worker, job.id)).moveToCompleted('', 'token', false);
await worker.close();
"""


@pytest.mark.parametrize("held_when", ["before", "after_export"])
def test_held_job_is_saved_once_wherever_a_flush_interrupts_its_release(
    server, app, tmp_path, held_when
):
    scripts = {"before": "await add('mails', { delay: 3600000 });", held_when: HOLD_A_JOB}
    for requests in range(1, 100):
        store = open_store(str(tmp_path / str(requests)))
        lines = flush_during_reread(
            server, app, store, requests, meanwhile=RELEASE_THE_JOB, **scripts
        )
        if lines is None:
            break
        jobs = [line for line in lines if line.kind == "job"]
        names = [name for job in jobs for name in (job.fields["name"], *job.deduplication)]
        assert names.count("follow-up") == 1, requests
    assert 3 < requests < 99


class InterruptedRecorder(JournalRecorder):
    """A stand-in for a recorder whose next sync fails, as it does while the server restarts."""

    fails_once = False

    def sync(self):
        if self.fails_once:
            self.fails_once = False
            return None
        return super().sync()


def test_loss_includes_jobs_that_were_read_before_the_export_but_uploaded_after_it(
    server, app, tmp_path
):
    store = open_store(str(tmp_path / "store"))
    target = at_address(f"redis://{LOOPBACK}:{server.port}")
    app("await add('mails', { jobId: 'old' });")
    with closing(
        InterruptedRecorder(target, store, lambda _notice: None, DEFAULT_INTERVALS)
    ) as journal:
        export_creation.create_export(target, store, HOUR_MS, journal=journal)
        journal.sync()
        server.call("CONFIG", "RESETSTAT")
        app("await add('mails', { jobId: 'new', delay: 3600000 });")
        wait_until(lambda: "cmdstat_zmscore" in server.info("commandstats"), "the job is read")
        journal.fails_once = True
        server.call("FLUSHALL")
        (loss,) = export_creation.create_export(target, store, HOUR_MS, journal=journal).losses

    lines = storage.read_lines(store, storage.read_loss_record(store, loss))
    assert {line.id for line, _content in lines if line.kind == "job"} == {"old", "new"}


@pytest.mark.parametrize("app", ["bullmq", "bull-4"], indirect=True)
@pytest.mark.tier("older-bullmq")
def test_export_during_a_server_replacement_records_one_restart(server, app, tmp_path):
    store = open_store(str(tmp_path / "store"))
    app("for (const jobId of ['a', 'b', 'c']) await add('mails', { jobId, delay: 3600000 });")

    def stop_old_server():
        if server.process.poll() is None:
            app("await (await queue('mails').getJob('a')).promote();")
            journal.sync()
            server.kill()
            wait_until(journal.sync, "the change log has reconnected")

    def stop_if_awaited():
        """Stop the old server only if the export pauses before it has read any queue."""
        if "cmdstat_scan" not in new.info("commandstats"):
            stop_old_server()

    with start_server(tmp_path / "new") as new, TcpProxy(server.port) as proxy:
        target = at_address(f"redis://{LOOPBACK}:{proxy.port}")
        with closing(
            JournalRecorder(target, store, lambda _notice: None, DEFAULT_INTERVALS)
        ) as journal:
            export_creation.create_export(target, store, HOUR_MS, journal=journal)
            journal.sync()
            proxy.target = new.port
            export_creation.create_export(target, store, HOUR_MS, stop_if_awaited, journal=journal)
            stop_old_server()
            losses = export_creation.create_export(target, store, HOUR_MS, journal=journal).losses

    assert [(loss.kind, loss.jobs, loss.back) for loss in losses] == [("restart", 3, ())]


class Overtaking(TcpProxy):
    """Runs an action just before a scheduler is read, and flushes before the next events are."""

    def __init__(self, server):
        super().__init__(server.port)
        self.server = server
        self.action = None
        self.has_acted = False
        self.flushed = threading.Event()

    def asks(self, sent):
        if self.action and b"HGETALL\r\n$22\r\nbull:mails:repeat:tick\r\n" in sent:
            self.action()
            self.action = None
            self.has_acted = True
        elif self.has_acted and b"XREAD" in sent and not self.flushed.is_set():
            self.server.call("FLUSHALL")
            self.flushed.set()


RUN_NEXT_JOB = """
const worker = new library.Worker('mails', null, { connection });
await (await worker.getNextJob('token')).moveToCompleted('', 'token', false);
await worker.close();
"""


@pytest.mark.parametrize("removes_job", ["true", "false"])
def test_scheduler_that_advances_just_before_a_flush_keeps_a_next_job(
    server, app, tmp_path, removes_job
):
    store = open_store(str(tmp_path / "store"))
    direct = at_address(f"redis://{LOOPBACK}:{server.port}")
    has_promoted = threading.Event()

    def run_next_job():
        has_promoted.wait()
        app(RUN_NEXT_JOB.replace("\n", " "))

    app(
        "await add('mails', { delay: 1e12 });"
        "await queue('mails').upsertJobScheduler('tick', { pattern: '0 0 29 2 *' },"
        f"{{ opts: {{ removeOnComplete: {removes_job} }} }});"
    )
    (job,) = server.call("ZRANGE", "bull:mails:delayed", 0, 0)
    with Overtaking(server) as proxy:
        behind_proxy = at_address(f"redis://{LOOPBACK}:{proxy.port}")
        with closing(
            JournalRecorder(behind_proxy, store, lambda _notice: None, DEFAULT_INTERVALS)
        ) as journal:
            export_creation.create_export(direct, store, HOUR_MS, journal=journal)
            journal.sync()
            proxy.action = run_next_job
            app(f"await (await queue('mails').getJob('{job.decode()}')).promote();")
            has_promoted.set()
            wait_until(lambda: proxy.has_acted, "the scheduler is read")
            journal.sync()
            wait_until(proxy.flushed.is_set, "the flush")
            (loss,) = export_creation.create_export(direct, store, HOUR_MS, journal=journal).losses

    record = storage.read_loss_record(store, loss)
    lines = [line for line, _content in storage.read_lines(store, record)]
    (scheduler,) = (line for line in lines if line.kind == "scheduler")
    runs = [line for line in lines if line.kind == "job" and line.id.startswith("repeat:")]
    assert [run.id for run in runs] == [f"repeat:tick:{scheduler.next}"]
    assert runs[0].state in ("delayed", "waiting")


class CountingLink(RedisConnection):
    read_trips = 0
    settings_reads = 0

    def call_all(self, commands):
        if commands and commands[0][:2] == ("CONFIG", "GET"):
            # The client limits are read once per connection, before its first large reply.
            self.settings_reads += 1
        elif commands and commands[0][0] != "INFO":  # that depends on the time
            self.read_trips += 1
        return super().call_all(commands)


def test_saves_every_job_of_a_large_read_in_which_an_id_is_reused(server, app, tmp_path):
    store = open_store(str(tmp_path / "store"))
    direct = at_address(f"redis://{LOOPBACK}:{server.port}")
    app("await add('mails');")
    with Flushing(server) as proxy:
        behind_proxy = at_address(f"redis://{LOOPBACK}:{proxy.port}")
        with closing(
            JournalRecorder(behind_proxy, store, lambda _notice: None, DEFAULT_INTERVALS)
        ) as journal:
            export_creation.create_export(direct, store, HOUR_MS, journal=journal)
            proxy.is_open.clear()
            app(
                "await (await add('mails', { jobId: 'again' })).remove();"
                "for (let n = 0; n < 12; n++) await queue('mails').add('large', 'x'.repeat(4e5));"
                "await add('mails', { jobId: 'again' });"
            )
            proxy.is_open.set()
            journal.sync()
            server.call("FLUSHALL")
            (loss,) = export_creation.create_export(direct, store, HOUR_MS, journal=journal).losses
    assert loss.jobs == 14


def test_saves_new_jobs_after_the_clock_was_set_back(server, app, tmp_path):
    store = open_store(str(tmp_path / "store"))
    direct = at_address(f"redis://{LOOPBACK}:{server.port}")
    app("await add('mails');")
    record = export_creation.create_export(direct, store, HOUR_MS)
    future = replace(record, time_ms=record.time_ms + HOUR_MS)
    storage.write_record(store, future)
    store.upload(future.data_names[0], [*store.read(record.data_names[0])])
    with closing(
        JournalRecorder(direct, store, lambda _notice: None, DEFAULT_INTERVALS)
    ) as journal:
        export_creation.create_export(direct, store, HOUR_MS, journal=journal)
        app("await add('mails'); await add('mails');")
        journal.sync()
        server.call("FLUSHALL")
        (loss,) = export_creation.create_export(direct, store, HOUR_MS, journal=journal).losses
    assert loss.jobs == 3


def test_jobs_that_finished_behind_a_backlog_of_events_are_not_lost(server, app, tmp_path):
    store = open_store(str(tmp_path / "store"))
    direct = at_address(f"redis://{LOOPBACK}:{server.port}")
    app(build_add_script(30))
    export_creation.create_export(direct, store, HOUR_MS)
    progress = ("XADD", "bull:mails:events", "*", "event", "progress", "jobId", 1, "data", 50)
    server.call_all([progress] * 9000)
    app(build_finish_script(30))
    pace = replace(DEFAULT_INTERVALS, read_seconds=3600, backlog_seconds=-1)  # one page per sync
    with closing(JournalRecorder(direct, store, lambda _notice: None, pace)) as journal:
        record = export_creation.create_export(direct, store, HOUR_MS, journal=journal)
    assert not record.losses


def test_one_poll_finds_new_queues_among_many_keys_with_similar_names(server):
    server.call_all([("HSET", f"user:{number}:meta", "name", "x") for number in range(3000)])
    names = {f"tenant-{number}" for number in range(20)}
    for name in names:
        seed_jobs(server, name, 1)
    poller = ChangePoller()
    with at_address(f"redis://{LOOPBACK}:{server.port}").link() as conn, Masters(conn) as masters:
        poller.has_changed(masters, had_events=False)
        found = {snapshot.queue.name for snapshot in poller.scan_new_queues(masters, ())}
    assert found == names


def test_round_trips_do_not_grow_with_queue_count(server, app):
    def round_trips(numbers):
        names = [Queue("bull", f"q{number}") for number in numbers]
        for queue in names:
            app(f"await add('{queue.name}');")
        with CountingLink(address) as conn, Masters(conn) as masters, EventFollower() as follower:
            for queue in names:
                follower.follow(queue)
            follower.read(masters)
            for queue in names:
                app(f"await addFlow('{queue.name}'); await add('{queue.name}', {{ delay: 1e7 }});")
            conn.read_trips = 0
            rereader = ChangeReader(new_block, lambda _block: None, pytest.fail)
            with rereader.relatives:
                batches = follower.read(masters)
                readings = {
                    batch.queue: QueueEventBatch(new_block(batch.queue), batch.events)
                    for batch in batches
                }
                rereader.read(masters, readings)
                rereader.poll(masters, names, follower.cursors)
            read = [
                change
                for reading in readings.values()
                for change in reading.changes
                if change.fields
            ]
            assert len(read) == 6 * len(names)
            assert conn.settings_reads <= 1
            return conn.read_trips

    def new_block(queue):
        return JournalBlock(queue.prefix, queue.name, 0, 0)

    address = at_address(f"redis://{LOOPBACK}:{server.port}").address
    assert round_trips(range(1)) == round_trips(range(1, 13))


def evict(server, *keys):
    server.call_all([("EXPIRE", key, 86400) for key in keys])
    server.call("CONFIG", "SET", "maxmemory-policy", "volatile-lru", "maxmemory", 1)
    server.call("CONFIG", "SET", "maxmemory", 0, "maxmemory-policy", "allkeys-lru")


@pytest.mark.parametrize("retention", ["undefined", "{ count: 0 }"])
@pytest.mark.parametrize("is_exported", [False, True])
def test_offers_to_restore_job_that_ran_without_its_data(
    server, app, tmp_path, retention, is_exported
):
    is_certain = is_exported or retention == "undefined"  # otherwise no trace of it is left
    restored = [2, 4] if is_certain else [1, 2, 3, 4, 5]
    backup_env = JournalBackup(server.port, tmp_path / "store")
    app("for (let n = 0; n < 5; n++) await add('mails');")
    with backup_env.running():
        pass
    evict(server, "bull:mails:2", "bull:mails:4", "bull:mails:id")
    if is_exported:
        with backup_env.running():
            pass
    app(
        f"const options = {{ connection, removeOnComplete: {retention} }};"
        "const worker = new library.Worker('mails', null, options);"
        "for (let n = 0; n < 5; n++)"
        " await (await worker.getNextJob('token')).moveToCompleted(1, 'token', false);"
        "await worker.close();"
    )
    (loss,) = backup_env.status().held
    assert loss.kind == ("eviction" if is_certain else "")
    assert loss.jobs == len(restored)
    summary = backup_env.restore("--queue", "mails", "--to", "1h ago")
    waiting = "(await queue('mails').getWaiting()).map((job) => job.data.number)"
    assert app(f"return {waiting}") == restored
    assert len(summary["may_have_run"]) == (0 if is_certain else len(restored))


@pytest.mark.tier("older-bullmq")
@pytest.mark.parametrize("app", ["bull"], indirect=True)
def test_export_of_bull_reads_only_the_jobs_that_have_changed(server, app, tmp_path):
    app("for (let n = 0; n < 200; n++) await add('mails', { delay: n % 2 && 3600000 });")
    target = at_address(f"redis://{LOOPBACK}:{server.port}")
    store = open_store(str(tmp_path / "s"))
    with closing(
        JournalRecorder(target, store, lambda _notice: None, DEFAULT_INTERVALS)
    ) as journal:
        options = {"journal": journal, "baseline": ExportBaseline(HOUR_MS)}
        with closing(options["baseline"]):
            full = export_creation.create_export(target, store, HOUR_MS, **options)
            app("await (await queue('mails').getJob(2)).remove(); await add('mails');")
            changed = export_creation.create_export(target, store, HOUR_MS, **options)
            idle = export_creation.create_export(target, store, HOUR_MS, **options)
    assert [record.queues[0].counts["delayed"] for record in (full, changed, idle)] == [100, 99, 99]
    assert idle.commands < changed.commands < full.commands / 4


@pytest.mark.tier("older-bullmq")
@pytest.mark.parametrize("app", ["bull"], indirect=True)
def test_bull_backup_warns_without_psubscribe_permission(server, app, tmp_path):
    app("await add('mails');")
    server.call("ACL", "SETUSER", "r", "on", ">pw", "~*", "+@all", "-psubscribe")
    backup_env = JournalBackup(
        server.port, tmp_path / "store", f"redis://r:pw@{LOOPBACK}:{server.port}"
    )
    with backup_env.running():
        assert "until the next export, every 60s" in backup_env.next(EventsMissedNotice).what
    record = backup_env.newest()
    assert record.is_journaled is False
    assert record.every_ms == 60_000


@pytest.mark.parametrize(("kept", "gap"), [(10_000, ""), (1, "trimmed")])
@pytest.mark.tier(REDIS_6.tier)
def test_new_stream_has_no_gap_where_the_server_does_not_count_entries(tmp_path, kept, gap):
    queue = Queue("bull", "mails")
    with start_server(tmp_path / "old", server=REDIS_6.server) as server:
        server.call("HSET", queue.key("meta"), "opts.maxLenEvents", kept)
        for job in "ab":
            server.call(
                "XADD", queue.key("events"), "MAXLEN", kept, "*", "event", "added", "jobId", job
            )
        address = at_address(f"redis://{LOOPBACK}:{server.port}").address
        with (
            RedisConnection(address) as conn,
            Masters(conn) as masters,
            EventFollower() as follower,
        ):
            follower.follow(queue)
            assert [batch.gap for batch in follower.read(masters)] == [gap]
