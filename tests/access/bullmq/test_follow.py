"""Tests for reading queue events from a real server."""

import pytest

from sturdis.access.bullmq.follow import EventFollower
from sturdis.access.bullmq.waiting import EventWaiter
from sturdis.access.connect.server import at_address
from sturdis.access.local import binaries
from sturdis.access.redis.masters import Masters
from sturdis.model.bullmq.events import event_sort_key, parse_published, previous_stream_id
from sturdis.model.bullmq.queues import Queue
from tests.support.clusters import find_key_owner, running_cluster
from tests.support.servers import LOOPBACK, start_server, wait_until

pytestmark = pytest.mark.tier("embedded")

MAILS = Queue("bull", "mails")


@pytest.fixture
def server(tmp_path):
    with start_server(tmp_path / "live") as server:
        yield server


@pytest.fixture
def masters(server):
    with at_address(f"redis://{LOOPBACK}:{server.port}").link() as conn, Masters(conn) as masters:
        yield masters


def emit(server, job, queue=MAILS):
    return server.call("XADD", queue.key("events"), "*", "event", "added", "jobId", job).decode()


def read(follower, masters):
    batches = follower.read(masters)
    return [(batch.gap, [event.job for event in batch.events]) for batch in batches]


def test_follower_reads_each_event_once(server, masters):
    follower = EventFollower()
    follower.follow(MAILS)
    assert read(follower, masters) == []
    for job in (1, 2):
        emit(server, job)
    assert read(follower, masters) == [("", [b"1", b"2"])]
    emit(server, 3)
    assert read(follower, masters) == [("", [b"3"])]


@pytest.mark.parametrize(
    ("count", "result", "reads"),
    [(5_000, "", 1), (15_000, "", 2), (3_000, "x" * 1_500, 2)],
    ids=range(3),
)
def test_one_read_takes_a_backlog_up_to_a_limit(server, masters, count, result, reads):
    follower = EventFollower()
    follower.follow(MAILS, emit(server, "first"))
    jobs = [b"%d" % job for job in range(count)]
    add = ("XADD", MAILS.key("events"), "*", "event", "completed", "returnvalue", result)
    server.call_all([(*add, "jobId", job) for job in jobs])
    batches = [batch for _ in range(reads) for batch in follower.read(masters)]
    assert [batch.has_more for batch in batches] == [True] * (reads - 1) + [False]
    assert [event.job for batch in batches for event in batch.events] == jobs


def test_wait_blocks_until_an_event_without_polling(server, masters):
    with EventFollower() as follower, EventWaiter() as waiter:
        follower.follow(MAILS, emit(server, 1))
        assert not waiter.wait(follower, masters, 0.01)
        wait_until(lambda: b"cmd=xread" in server.call("CLIENT", "LIST"), "it is blocked")
        server.call("CONFIG", "RESETSTAT")
        assert not waiter.wait(follower, masters, 0.01)
        assert b"xread" not in server.call("INFO", "commandstats")
        emit(server, 2)
        assert waiter.wait(follower, masters, 600)


@pytest.mark.parametrize("is_idle", [False, True])
@pytest.mark.parametrize("gap", ["trimmed", "reset", "rollback"])
def test_gap_is_reported_once_with_its_cause(server, masters, gap, is_idle):
    emit(server, 1)
    last = emit(server, 2)
    follower = EventFollower()
    follower.follow(MAILS, last)
    assert read(follower, masters) == []
    key = MAILS.key("events")
    if gap == "trimmed" and is_idle:
        emit(server, 9)  # to trim what was read is no gap
    damage = {"trimmed": ("XTRIM", key, "MAXLEN", 0), "reset": ("DEL", key)}
    server.call(*damage.get(gap, ("XDEL", key, last)))
    if is_idle:
        follower.schedule_gap_check()
    else:
        server.call("XADD", key, f"{event_sort_key(last)[0] + 1}-0", "event", "added", "jobId", 3)
    assert read(follower, masters) == [(gap, [] if is_idle else [b"3"])]
    follower.schedule_gap_check()
    assert read(follower, masters) == []


def test_key_of_wrong_type_does_not_hide_other_queues(server, masters):
    follower = EventFollower()
    follower.follow(MAILS)
    follower.follow(Queue("bull", "other"))
    server.call("HSET", "bull:other:events", "name", "a job of Bull")
    emit(server, 1)
    assert read(follower, masters) == [("", [b"1"])]


def test_interrupted_subscription_is_a_gap(server, masters):
    with EventFollower() as follower:
        follower.subscribe(MAILS)
        assert read(follower, masters) == []
        server.call("PUBLISH", "bull:mails:waiting@token", "7")
        server.call("PUBLISH", "bull:mails:deeper:waiting@token", "8")
        assert read(follower, masters) == [("", [b"7"])]
        server.call("CLIENT", "KILL", "TYPE", "pubsub")
        assert read(follower, masters) + read(follower, masters) == [("unsubscribed", [])]


@pytest.mark.slow
def test_cluster_is_read_slot_by_slot(tmp_path):
    names = [Queue("bull", f"{{{letter}}}") for letter in "abcd"]
    with running_cluster(tmp_path, binaries.find_embedded()) as servers:
        follower = EventFollower()
        for queue in names:
            emit(find_key_owner(servers, queue.name), 1, queue)
            follower.follow(queue)
        reached = at_address(f"redis://{LOOPBACK}:{servers[0].port}")
        with reached.link() as conn, Masters(conn) as masters:
            assert read(follower, masters) == [("", [b"1"])] * 4


@pytest.mark.parametrize(
    ("channel", "message", "expected"),
    [
        (b"completed", b'{"jobId":7,"val":"1"}', ("completed", b"7", b"1")),
        (b"failed", b'{"jobId":"a","val":"no route"}', ("failed", b"a", b"no route")),
        (b"delayed", b"1700000000000.25", ("delayed", None, b"1700000000000")),
        (b"failed", b'{"jobId":"a"b", "val": "x"}', ("failed", b'a"b', b"job stalled more")),
    ],
)
def test_converts_bull_messages_to_events(channel, message, expected):
    event = parse_published("1-0", channel, message)
    assert (event.kind, event.job, event.detail[:16]) == expected


def test_computes_previous_stream_id():
    assert [*map(previous_stream_id, ("5-1", "5-0", ""))] == ["5-0", f"4-{2**64 - 1}", "0-0"]
