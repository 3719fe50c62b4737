"""How the change log recovers from dropped connections, refusals and backlogs."""

from contextlib import closing

import pytest

from sturdis.access.bullmq import queues
from sturdis.access.bullmq.follow import EventFollower
from sturdis.access.bullmq.waiting import EventWaiter
from sturdis.access.connect.server import at_address
from sturdis.access.redis.client import RefusedError
from sturdis.access.redis.masters import Masters
from sturdis.data.archive.exports import export_creation
from sturdis.data.archive.exports.journal import segments
from sturdis.data.archive.exports.journal.change_poller import ChangePoller
from sturdis.data.archive.exports.journal.recorder import JournalRecorder, PollIntervals
from sturdis.data.archive.exports.journal.rereader import ChangeReader
from sturdis.data.archive.stores.opening import open_store
from sturdis.model.bullmq.queues import Queue
from tests.support.export_sites import seed_jobs
from tests.support.servers import LOOPBACK, start_server, wait_until

pytestmark = pytest.mark.tier("embedded")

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


@pytest.fixture
def journal(server, target, store):
    """A recorder that has caught up with one queue, and only polls when it syncs or connects."""
    seed_jobs(server, "mails", 1)
    server.call("XADD", MAILS.key("events"), "*", "event", "added", "jobId", 1)
    pace = PollIntervals(read_seconds=0.01, look_seconds=3600)
    with closing(JournalRecorder(target, store, lambda _notice: None, pace)) as journal:
        export_creation.create_export(target, store, 3_600_000, journal=journal)
        journal.sync()
        journal.sync()
        yield journal


def test_read_is_due_after_the_only_bull_subscription_drops(server, masters):
    with EventFollower() as follower, EventWaiter() as waiter:
        follower.subscribe(MAILS)
        follower.read(masters)
        server.call("CLIENT", "KILL", "TYPE", "pubsub")
        follower.read(masters)
        assert waiter.wait(follower, masters, 0.01)
        assert [batch.gap for batch in follower.read(masters)] == ["unsubscribed"]


def test_settings_change_is_recorded_after_an_interrupted_poll(server, store, journal, monkeypatch):
    def drop_connection(_reader, masters, *_args):
        monkeypatch.undo()
        server.call("CLIENT", "KILL", "ID", masters.entry.call("CLIENT", "ID"))
        masters.entry.call("PING")

    monkeypatch.setattr(ChangeReader, "_compare_schedulers", drop_connection)
    server.call("HSET", MAILS.key("meta"), "concurrency", 4)
    assert journal.sync() is None
    wait_until(journal.sync, "the change log has reconnected")
    stored = segments.read(store, segments.list_since(store, 0))
    settings = [block.settings for segment in stored for block in segment.blocks if block.settings]
    assert settings[-1].get("concurrency") == "4"


@pytest.mark.parametrize(
    ("reply", "expected"),
    [
        ("BUSY Redis is busy running a script.", [MAILS]),
        ("LOADING Redis is loading the dataset in memory", [MAILS]),
        ("NOPERM No permissions to access a key", []),
    ],
)
def test_new_queue_is_inspected_again_only_after_a_temporary_refusal(
    server, masters, monkeypatch, reply, expected
):
    def refuse(*_args):
        monkeypatch.undo()
        raise RefusedError(reply, server_text=reply)

    seed_jobs(server, "mails", 1)
    monkeypatch.setattr(queues, "snapshot_queues", refuse)
    poller = ChangePoller()
    poller.has_changed(masters, had_events=False)
    assert not [*poller.scan_new_queues(masters, ())]
    poller.has_changed(masters, had_events=False)
    assert [snapshot.queue for snapshot in poller.scan_new_queues(masters, ())] == expected


@pytest.mark.parametrize("backlog", [1, 3000])
def test_reset_stream_is_a_suspected_loss_whatever_the_backlog(server, journal, backlog):
    assert not journal.loss_suspected.is_set()
    progress = ("XADD", MAILS.key("events"), "*", "event", "progress", "jobId", 1, "data", 50)
    server.call_all([("MULTI",), ("DEL", MAILS.key("events")), *[progress] * backlog, ("EXEC",)])
    journal.sync()
    assert journal.loss_suspected.is_set()
