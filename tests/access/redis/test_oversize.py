"""A reply that the server rejects as too large is read again in smaller parts."""

import json

import pytest

from sturdis.access.bullmq import reader
from sturdis.access.bullmq.follow import EventFollower
from sturdis.access.redis import keyspace
from sturdis.access.redis.client import (
    RedisConnection,
    ReplyTooLargeError,
    encode_command,
    execute_pipeline,
)
from sturdis.access.redis.masters import Masters
from sturdis.errors import TargetError
from sturdis.model.address import Address
from sturdis.model.bullmq.queues import Queue
from tests.support.running import sturdis
from tests.support.servers import LOOPBACK, TcpProxy, start_server
from tests.support.watching import build_waiting_queue

pytestmark = pytest.mark.tier("embedded")

REPORTS = Queue("bull", "reports")
MAILS = Queue("bull", "mails")
RESULT = "x" * 40_000
LIMITS = {
    "maxmemory-clients": "2mb",
    "client-output-buffer-limit": "normal 2mb 0 0",
}
HARD_LIMIT = ("CONFIG", "SET", "client-output-buffer-limit", "normal 2mb 0 0")
"""Unlike maxmemory-clients, it applies however fast the client reads."""


def completed(queue, job, result):
    return ("XADD", queue.key("events"), "*", "event", "completed", "jobId", job, "r", result)


@pytest.fixture
def server(tmp_path):
    """Yield a server with 6 MB of events in one of two queues, and a user without CONFIG."""
    with start_server(tmp_path) as started:
        started.call_all([*build_waiting_queue("reports", 3), *build_waiting_queue("mails", 3)])
        started.call_all([completed(REPORTS, number, RESULT) for number in range(150)])
        started.call("ACL", "SETUSER", "reader", "on", "nopass", "~*", "+@all", "-config")
        yield started


def connect(port, user="reader"):
    return RedisConnection(Address(LOOPBACK, port, username=user))


def count_closed_connections(server):
    stats = server.info("stats")
    return int(stats["evicted_clients"]) + int(stats["client_output_buffer_limit_disconnections"])


def follow_both(conn):
    """Return the completions of each queue, and the queues that were not read."""
    completions = {REPORTS: [], MAILS: []}
    with EventFollower() as follower:
        follower.follow(REPORTS)
        follower.follow(MAILS)
        while batches := follower.read(Masters(conn)):
            for batch in batches:
                completions[batch.queue] += (e for e in batch.events if e.kind == "completed")
        return completions, follower.unread


@pytest.mark.slow
@pytest.mark.parametrize("setting", LIMITS)
@pytest.mark.parametrize("user", ["default", "reader"])
def test_events_are_read_under_a_limit_on_client_buffers(server, setting, user):
    server.call_all([completed(MAILS, 1, "sent"), ("CONFIG", "SET", setting, LIMITS[setting])])
    with connect(server.port, user) as conn:
        completions, unread = follow_both(conn)
    assert [event.job for event in completions[REPORTS]] == [b"%d" % job for job in range(150)]
    assert len(completions[MAILS]) == 1
    assert unread == {}
    if user == "default":  # it sees the limit
        assert count_closed_connections(server) == 0
    elif setting == "maxmemory-clients":  # a reply that is sent at once is not counted
        assert count_closed_connections(server) <= 1
    else:
        assert count_closed_connections(server) == 1


def test_truncates_event_above_hidden_limit(server):
    server.call_all([completed(MAILS, 1, "x" * 5_000_000), completed(MAILS, 2, "sent")])
    server.call(*HARD_LIMIT)
    with connect(server.port) as conn:
        completions, _unread = follow_both(conn)
    assert [event.is_truncated for event in completions[MAILS]] == [True, False]


def test_only_the_job_above_a_hidden_limit_is_left_out(server):
    server.call_all([("SELECT", 2), *build_waiting_queue("mails", 3)])
    server.call_all([("SELECT", 2), ("HSET", MAILS.key("2"), "data", "x" * 5_000_000)])
    server.call_all([("DEL", MAILS.key("3")), HARD_LIMIT])
    skipped = []
    with connect(server.port) as conn, keyspace.using_database(conn, 2):
        batches = reader.read_skipping_oversized(
            lambda ids: reader.read_jobs(conn, MAILS, ids), [b"1", b"2", b"3"], skipped.append
        )
        assert [job.id for batch in batches for job in batch] == [b"1", b"3"]  # of database 2
    assert skipped == [b"2"]


class Refusing(TcpProxy):
    """A stand-in for a provider that refuses an XREAD of many events, as Upstash does by size."""

    def asks(self, sent):
        if b"XREAD" in sent and b"COUNT\r\n$1\r\n1\r\n" not in sent:
            return encode_command(("EVAL", 'return {err="ERR max request size exceeded"}', 0))
        return None


def test_events_are_read_in_pages_after_a_refusal(server):
    server.call("DEL", MAILS.key("events"))
    with Refusing(server.port) as proxy, connect(proxy.port) as conn:
        completions, unread = follow_both(conn)
    assert len(completions[REPORTS]) == 150
    assert unread == {}


def test_queue_without_permission_does_not_block_the_others(server):
    server.call_all([completed(MAILS, 1, "sent")])
    server.call("ACL", "SETUSER", "reader", "resetkeys", "~bull:mails:*")
    with connect(server.port) as conn:
        completions, unread = follow_both(conn)
    assert len(completions[MAILS]) == 1
    assert [*unread] == [REPORTS]


def test_connection_that_was_closed_for_another_reason_is_an_error(server):
    with connect(server.port) as conn:
        execute_pipeline(conn, [("GET", MAILS.key("id"))])
        server.call("CLIENT", "KILL", "USER", "reader")
        with pytest.raises(TargetError, match="lost the connection"):
            execute_pipeline(conn, [("GET", MAILS.key("id"))])


def test_read_does_not_continue_on_another_server(server, tmp_path):
    with (
        start_server(tmp_path / "other") as other,
        TcpProxy(server.port) as proxy,
        connect(proxy.port, "default") as conn,
    ):
        execute_pipeline(conn, [("GET", MAILS.key("id"))])
        proxy.target = other.port
        server.kill()
        with pytest.raises(TargetError, match="lost the connection"):
            execute_pipeline(conn, [("HGETALL", MAILS.key("1"))], measure=False)


def test_single_reply_above_the_limit_is_reported_as_such(server):
    server.call("HSET", MAILS.key("2"), "data", "x" * 5_000_000)
    server.call(*HARD_LIMIT)
    with connect(server.port) as conn:
        with pytest.raises(ReplyTooLargeError, match="bull:mails:2"):
            execute_pipeline(conn, [("HGETALL", MAILS.key("2"))])
        assert execute_pipeline(conn, [("LLEN", MAILS.key("wait"))]) == [3]


class Breaking(TcpProxy):
    """Ends each connection that reads the events of a queue."""

    def asks(self, sent):
        return b"QUIT\r\n" if b"XREVRANGE" in sent else None


@pytest.mark.slow
def test_doctor_does_not_report_no_queues_after_connection_error(server):
    with Breaking(server.port) as proxy:
        url = f"redis://{LOOPBACK}:{proxy.port}"
        result = json.loads(sturdis("doctor", url, "--json").stdout)
        headline = sturdis("doctor", url).stdout.splitlines()[0]
    assert not result["coverage"]["complete"]
    assert "no queue" not in headline
    assert headline.startswith("Could not check")


@pytest.mark.slow
@pytest.mark.parametrize(
    ("lines", "is_safe"),
    [
        (["MULTI", "GET key", "EXEC"], True),
        (["WATCH key", "MULTI", "DISCARD"], True),
        (["WATCH key", "UNWATCH"], True),
        (["MULTI", "NONSENSE", "EXEC"], True),
        (["WATCH key"], False),
        (["MULTI", "GET key"], False),
        (["MULTI", "SELECT 1", "EXEC"], False),
    ],
)
def test_reconnects_only_if_connection_has_no_state(server, lines, is_safe):
    with connect(server.port) as conn:
        conn.call_all([tuple(line.split()) for line in lines])
        assert conn.reopen() == is_safe
