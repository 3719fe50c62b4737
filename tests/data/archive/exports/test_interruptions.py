"""How the change log recovers from dropped connections, refusals and backlogs."""

from contextlib import ExitStack, closing, contextmanager

import pytest

from sturdis.access.bullmq.follow import EventFollower
from sturdis.access.bullmq.waiting import EventWaiter
from sturdis.access.connect.server import at_address
from sturdis.access.redis.client import RedisConnection
from sturdis.access.redis.masters import Masters
from sturdis.data.archive.exports import export_creation
from sturdis.data.archive.exports.journal import segments
from sturdis.data.archive.exports.journal.change_poller import ChangePoller
from sturdis.data.archive.exports.journal.recorder import JournalRecorder, PollIntervals
from sturdis.data.archive.stores.opening import open_store
from sturdis.model.address import Address
from sturdis.model.bullmq.queues import Queue
from sturdis.model.replies import ErrorReply
from tests.support.export_sites import seed_jobs
from tests.support.servers import LOOPBACK, TriggeringProxy, start_server, wait_until

pytestmark = [pytest.mark.tier("embedded"), pytest.mark.slow]

MAILS = Queue("bull", "mails")


@pytest.fixture
def server(tmp_path):
    with start_server(tmp_path / "live") as started:
        yield started


@pytest.fixture
def target(server):
    return at_address(f"redis://{LOOPBACK}:{server.port}")


@pytest.fixture
def masters(target):
    with target.link() as conn, Masters(conn) as masters:
        yield masters


@pytest.fixture
def store(tmp_path):
    return open_store(str(tmp_path / "store"))


@contextmanager
def start_journal(target, store):
    """Yield a recorder that has caught up, and only polls when it syncs or connects."""
    pace = PollIntervals(read_seconds=0.01, look_seconds=3600)
    with closing(JournalRecorder(target, store, lambda _notice: None, pace)) as journal:
        export_creation.create_export(target, store, 3_600_000, journal=journal)
        journal.sync()
        journal.sync()
        yield journal


@pytest.fixture
def journal(server, target, store):
    seed_jobs(server, "mails", 1)
    server.call("XADD", MAILS.key("events"), "*", "event", "added", "jobId", 1)
    with start_journal(target, store) as journal:
        yield journal


def test_read_is_due_after_the_only_bull_subscription_drops(server, masters):
    with EventFollower() as follower, EventWaiter() as waiter:
        follower.subscribe(MAILS)
        follower.read(masters)
        server.call("CLIENT", "KILL", "TYPE", "pubsub")
        follower.read(masters)
        assert waiter.wait(follower, masters, 0.01)
        assert [batch.gap for batch in follower.read(masters)] == ["unsubscribed"]


@contextmanager
def connect_through(proxy):
    with at_address(f"redis://{LOOPBACK}:{proxy.port}").link() as conn, Masters(conn) as masters:
        yield masters


def make_busy(server, stack):
    """Run an endless script until `stack` is closed."""
    server.call("CONFIG", "SET", "busy-reply-threshold", 1)
    conn = stack.enter_context(RedisConnection(Address(LOOPBACK, server.port)))
    killer = stack.enter_context(RedisConnection(Address(LOOPBACK, server.port)))
    conn.send(("EVAL", "while true do end", 0))
    wait_until(lambda: isinstance(killer.call("PING"), ErrorReply), "the server is busy")
    stack.callback(conn.receive)
    stack.callback(killer.call, "SCRIPT", "KILL")


def test_settings_change_is_recorded_after_an_interrupted_poll(server, store):
    seed_jobs(server, "mails", 1)
    server.call("XADD", MAILS.key("events"), "*", "event", "added", "jobId", 1)
    server.call("ZADD", MAILS.key("repeat"), 1, "nightly")
    with TriggeringProxy(server.port) as proxy:
        target = at_address(f"redis://{LOOPBACK}:{proxy.port}")
        with start_journal(target, store) as journal:
            proxy.action = lambda: server.call("CLIENT", "KILL", "TYPE", "normal")
            proxy.trigger = b"nightly"  # a missing scheduler is looked up after the settings
            server.call("HSET", MAILS.key("meta"), "concurrency", 4)
            server.call("ZREM", MAILS.key("repeat"), "nightly")
            assert journal.sync() is None
            wait_until(journal.sync, "the change log has reconnected")
    stored = segments.read(store, segments.list_since(store, 0))
    settings = [block.settings for segment in stored for block in segment.blocks if block.settings]
    assert settings[-1].get("concurrency") == "4"


def test_new_queue_is_inspected_again_after_the_server_was_busy(server):
    seed_jobs(server, "mails", 1)
    poller = ChangePoller()
    with TriggeringProxy(server.port) as proxy, connect_through(proxy) as masters:
        poller.has_changed(masters, had_events=False)
        with ExitStack() as busy:
            proxy.action = lambda: make_busy(server, busy)
            proxy.trigger = b"bull:mails:"
            assert not [*poller.scan_new_queues(masters, ())]
        poller.has_changed(masters, had_events=False)
        assert [snapshot.queue for snapshot in poller.scan_new_queues(masters, ())] == [MAILS]


def test_bull_queue_is_subscribed_after_the_server_was_busy(server):
    with (
        TriggeringProxy(server.port) as proxy,
        connect_through(proxy) as masters,
        EventFollower() as follower,
    ):
        follower.subscribe(MAILS)
        with ExitStack() as busy:
            proxy.action = lambda: make_busy(server, busy)
            proxy.trigger = b"PSUBSCRIBE"
            follower.read(masters)
        follower.read(masters)

        assert follower.refused == {}
        assert server.call("PUBSUB", "NUMPAT") > 0


@pytest.mark.parametrize("backlog", [1, 3000])
def test_reset_stream_is_a_suspected_loss_whatever_the_backlog(server, journal, backlog):
    assert not journal.loss_suspected.is_set()
    progress = ("XADD", MAILS.key("events"), "*", "event", "progress", "jobId", 1, "data", 50)
    server.call_all([("MULTI",), ("DEL", MAILS.key("events")), *[progress] * backlog, ("EXEC",)])
    journal.sync()
    assert journal.loss_suspected.is_set()
