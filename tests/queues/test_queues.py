"""BullMQ's queues are found among the keys of a server, and nothing else is taken for one."""

import shlex

import pytest

from sturdis.access.bullmq.search import search_queues
from sturdis.access.redis import keyspace
from sturdis.access.redis.client import RedisConnection
from sturdis.health.verify.redis_target import RedisTarget
from sturdis.model.address import Address
from sturdis.model.facts import KeySample, Unavailable
from tests.support.queue_samples import COUNTS, RECORDED
from tests.support.servers import LOOPBACK, Server, start_server

pytestmark = pytest.mark.tier("embedded")


@pytest.fixture
def server(tmp_path):
    with start_server(tmp_path / "data") as server:
        yield server


def conn(server: Server) -> RedisConnection:
    return RedisConnection(Address(LOOPBACK, server.port))


def count_jobs_by_queue(
    conn: RedisConnection, *, sample: int = 500, seconds: float = 60
) -> dict[str, dict[str, int]]:
    """Find the queues, and give their jobs by state, without the states that have none."""
    result = search_queues(conn, sample=sample, seconds=seconds)
    return {
        str(snapshot.queue): {state: count for state, count in snapshot.counts.items() if count}
        for snapshot in result.queues
    }


def test_counts_match_every_library_release(server):
    for line in RECORDED:
        server.call(*shlex.split(line))
    with conn(server) as connection:
        assert count_jobs_by_queue(connection) == {
            f"bull:{name}": jobs for name, jobs in COUNTS.items()
        }


def test_similar_foreign_keys_are_not_queues(server):
    server.call("SET", "cart:42:id", "17")
    server.call("HSET", "cart:42:7", "data", "{}", "amount", "3")
    server.call("RPUSH", "cart:42:wait", "7", "8")
    server.call("HSET", "article:7:meta", "version", "3", "paused", "no")
    server.call("XADD", "article:7:events", "*", "event", "read")
    for part in ("id", "wait", "meta"):
        server.call("SET", b"\xff\xfe:\x80:" + part.encode(), "x")
    server.call("ZADD", "session:1:completed", "1", "1")
    with conn(server) as connection:
        assert count_jobs_by_queue(connection) == {}


@pytest.mark.slow
def test_queue_with_many_jobs_is_found_without_a_search(server):
    with conn(server) as connection:
        connection.call_all([("SET", f"key:{number}", "x") for number in range(20_000)])
        for number in range(20_000):
            connection.send(
                ("HSET", f"bull:mails:{number}", "opts", "{}", "timestamp", "1"),
                ("LPUSH", "bull:mails:wait", str(number)),
            )
        for _ in range(40_000):
            connection.receive()
        assert count_jobs_by_queue(connection, seconds=0) == {"bull:mails": {"waiting": 20_000}}


def test_same_name_in_two_databases_is_two_queues(server):
    with conn(server) as connection:
        for db, jobs in ((0, "1"), (2, "1 2 3")):
            with keyspace.using_database(connection, db):
                connection.call("HSET", "bull:mails:meta", "version", "bullmq:6.7.0")
                connection.call("RPUSH", "bull:mails:wait", *jobs.split())
        facts = RedisTarget(Address(LOOPBACK, server.port), metrics_url=None).observe()
        assert connection.call("LLEN", "bull:mails:wait") == 1, "the connection is back"
    assert not isinstance(facts.queues, Unavailable)
    assert {str(snapshot.queue): snapshot.counts["waiting"] for snapshot in facts.queues} == {
        "bull:mails": 1,
        "bull:mails (database 2)": 3,
    }


def test_measures_foreign_key_with_one_huge_field_in_full(server):
    for number in range(20):
        fields = [word for field in range(40) for word in (f"field:{field}", "x")]
        server.call("HSET", f"cache:{number}", *fields, "large", "x" * 100_000)
    facts = RedisTarget(Address(LOOPBACK, server.port), metrics_url=None).observe()
    assert isinstance(facts.sample, KeySample)
    assert facts.sample.stray == 20
    assert facts.queues == []
    assert 2_000_000 < facts.sample.stray_bytes < 2_600_000
