"""Reading jobs does not change which keys the server evicts next, or Sturdis warns first."""

import json
from random import Random

import pytest

from sturdis.access.redis.client import RedisConnection, execute_pipeline
from sturdis.model.address import Address
from tests import matrix
from tests.support.running import sturdis
from tests.support.servers import (
    LOOPBACK,
    WAIT_TIMEOUT_SECONDS,
    leave_free,
    start_server,
    wait_until,
)
from tests.support.watching import build_waiting_queue

JOBS = [f"bull:mails:{number}" for number in range(1, 6)]
READS = (
    ("queues", "find", "mails", "--contains", "nowhere"),
    ("queues", "check"),
    ("queues", "export", "--output", "jobs.jsonl"),
    ("doctor",),
)
WARNING = "CLIENT NO-TOUCH would prevent that"


def start_lfu_server(folder, name):
    """Start a server whose frequency counters rise by one for each use of a key."""
    lfu = ("--maxmemory-policy", "allkeys-lfu", "--lfu-log-factor", "0", "--lfu-decay-time", "0")
    # Otherwise the first use of each command allocates a histogram.
    untracked = ("--latency-tracking", "no")
    return start_server(folder, *lfu, *untracked, server=matrix.BY_NAME[name].server)


def get_access_counts(server):
    return server.call_all([("OBJECT", "FREQ", job) for job in JOBS])


def run(server, *args, user=""):
    return sturdis(*args, "--target", f"redis://{user}{LOOPBACK}:{server.port}")


@pytest.mark.slow
@pytest.mark.parametrize(
    "name",
    [
        pytest.param(name, marks=pytest.mark.tier(matrix.BY_NAME[name].tier))
        for name in ("valkey-9.1", "redis-7.2")
    ],
)
def test_only_writes_update_lru_idle_time(name, home):
    with start_lfu_server(home / "data", name) as server:
        server.call_all(build_waiting_queue("mails", 5))
        leave_free(server, 300_000)
        before = get_access_counts(server)
        for args in READS:
            result = run(server, *args)
            assert get_access_counts(server) == before, args
            assert WARNING not in result.stderr

        server.call_all([("LREM", "bull:mails:wait", 0, 1), ("ZADD", "bull:mails:failed", 1, 1)])
        assert run(server, "queues", "retry", "mails", "--yes").returncode == 0
        assert get_access_counts(server)[0] > before[0]


@pytest.mark.slow
@pytest.mark.tier(matrix.BY_NAME["redis-7.0"].tier)
def test_older_server_gets_a_warning_only_if_it_is_about_to_evict(home):
    with start_lfu_server(home / "data", "redis-7.0") as server:
        server.call_all(build_waiting_queue("mails", 5))
        leave_free(server, 50 << 20)
        assert WARNING not in run(server, *READS[0]).stderr
        leave_free(server, 300_000)
        for args in READS:
            assert run(server, *args).stderr.count("requires Redis 7.2") == 1, args
        assert WARNING not in run(server, "queues").stderr


@pytest.mark.tier("embedded")
def test_reports_missing_no_touch_permission(home):
    with start_lfu_server(home / "data", "valkey-9.1") as server:
        server.call_all(build_waiting_queue("mails", 5))
        server.call("ACL", "SETUSER", "reader", "on", ">secret", "~*", "+@all", "-client")
        leave_free(server, 280_000)
        assert "+client|no-touch" in run(server, *READS[0], user="reader:secret@").stderr


CRASHING = "redis-8.0"
"""It crashes if a connection with NO-TOUCH wakes a blocked client."""


@pytest.mark.slow
@pytest.mark.tier(matrix.BY_NAME[CRASHING].tier)
def test_write_checks_of_verify_do_not_crash_the_server(home):
    with start_lfu_server(home / "data", CRASHING) as server:
        server.call_all(build_waiting_queue("mails", 5))
        findings = json.loads(run(server, "verify", "--write", "--json").stdout)["checks"]
        assert server.call("LLEN", "bull:mails:wait") == 5
    assert {finding["id"]: finding["verdict"] for finding in findings}["bullmq.features"] == "pass"


@pytest.mark.tier(matrix.BY_NAME[CRASHING].tier)
def test_reads_and_writes_wake_workers_without_updating_idle_time(home):
    wake = (b"ZADD", b"marker", 0, 0)
    writes = (
        lambda conn: conn.call("zadd", "marker", 0, 0),
        lambda conn: conn.call("EVAL", "redis.call('ZADD', 'marker', 0, 0)", 0),
        lambda conn: conn.call_all([("GET", "other"), wake]),
        lambda conn: conn.call_many([wake]),
        lambda conn: (conn.send(wake), conn.receive()),
        lambda conn: [conn.call(*args) for args in (["MULTI"], wake, ["GET", "other"], ["EXEC"])],
    )
    random = Random(1)  # noqa: S311  no secret
    with (
        start_lfu_server(home / "data", CRASHING) as server,
        RedisConnection(Address(LOOPBACK, server.port), reply_seconds=WAIT_TIMEOUT_SECONDS) as conn,
        RedisConnection(
            Address(LOOPBACK, server.port), reply_seconds=WAIT_TIMEOUT_SECONDS
        ) as worker,
    ):
        server.call_all(build_waiting_queue("mails", 5))
        before = get_access_counts(server)
        for _step in range(60):
            if random.random() < 0.2:
                assert conn.reopen()
            if random.random() < 0.7:
                assert execute_pipeline(conn, [("HGET", random.choice(JOBS), "name")]) == [b"mail"]
            worker.send(("BZPOPMIN", "marker", 0))
            wait_until(lambda: server.info("clients")["blocked_clients"] == "1", "a blocked worker")
            random.choice(writes)(conn)
            assert worker.receive() == (b"marker", b"0", b"0")
        assert get_access_counts(server) == before
