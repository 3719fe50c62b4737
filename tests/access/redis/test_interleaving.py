"""Interleaved reads return what sequential reads return, in fewer round trips of bounded size."""

import gc
import random
import socket
import threading
import weakref

import pytest

from sturdis.access.redis import budget
from sturdis.access.redis.bounded import BoundedSocket
from sturdis.access.redis.client import RedisConnection, RefusedError, execute_pipeline
from sturdis.access.redis.interleaving import map_interleaved, read_both, wait_until
from sturdis.model.address import Address
from tests.support.servers import LOOPBACK, leave_free, start_server

pytestmark = pytest.mark.tier("embedded")


@pytest.fixture
def server(tmp_path):
    with start_server(tmp_path) as started:
        yield started


@pytest.fixture
def conn(server):
    with RedisConnection(Address(LOOPBACK, server.port)) as opened:
        yield opened


def generate_plan(rng, depth):
    """Return a list of steps. A step is a value to echo, or a list of plans to interleave."""
    return [
        [generate_plan(rng, depth - 1) for _ in range(rng.randrange(5))]
        if depth and rng.random() < 0.4
        else rng.randbytes(4)
        for _ in range(rng.randrange(5))
    ]


def test_nested_tasks_get_their_own_replies_in_order(conn):
    rng = random.Random(1)  # noqa: S311

    def echo(plan):
        return [
            map_interleaved(conn, echo, step, rng.randint(1, 5))
            if isinstance(step, list)
            else conn.call("ECHO", step)
            for step in plan
        ]

    for _ in range(100):
        plan = generate_plan(rng, 3)
        assert echo(plan) == plan


def test_round_trip_count_equals_that_of_longest_task(conn):
    trips = map_interleaved(
        conn, lambda _: [conn.call("PING") and conn.round_trips for _ in range(3)], range(100)
    )
    assert len({trip for task in trips for trip in task}) == 3


@pytest.mark.parametrize("seed", range(3))
def test_merged_replies_fit_into_one_batch(server, conn, seed):
    rng = random.Random(seed)  # noqa: S311
    sizes = [rng.choice((10, 50_000, 200_000)) for _ in range(100)]
    server.call_all(("HSET", key, "data", "x" * size) for key, size in enumerate(sizes))
    server.call("CONFIG", "SET", "maxmemory-policy", "allkeys-lru")
    leave_free(server, 3 << 20)
    bytes_by_trip = {}

    def read(key):
        (data,) = execute_pipeline(conn, [("HGET", str(key), "data")])
        bytes_by_trip[conn.round_trips] = bytes_by_trip.get(conn.round_trips, 0) + len(data)
        return len(data)

    limit = budget.reply_limits(conn).batch
    assert (
        map_interleaved(conn, lambda key: read_both(conn, lambda: read(key), int)[0], range(100))
        == sizes
    )
    assert 200_000 < max(bytes_by_trip.values()) < 1.2 * limit  # free memory varies a little
    assert server.info("stats")["evicted_keys"] == "0"


@pytest.mark.parametrize("error", [RefusedError, KeyboardInterrupt])
def test_error_unwinds_all_tasks_and_leaves_the_connection_usable(conn, error):
    running = set()

    def read(number):
        running.add(number)
        try:
            map_interleaved(conn, conn.call, ["PING"] * (number + 1), max_tasks=1)
            if number == 3:
                raise error
        finally:
            running.remove(number)

    with pytest.raises(error):
        map_interleaved(conn, read, range(50), max_tasks=10)
    assert not running
    assert conn.call("ECHO", "next") == b"next"


def test_task_can_wait_for_another(conn):
    replies = []

    def count_when_done():
        wait_until(conn, lambda: len(replies) == 3)
        return len(replies)

    count, _ = read_both(
        conn, count_when_done, lambda: replies.extend(map(conn.call, ["PING"] * 3))
    )
    assert count == 3


def test_results_are_freed_without_the_garbage_collector(conn):
    gc.disable()
    try:
        result = weakref.ref(map_interleaved(conn, lambda name: {conn.call(name)}, ["PING"])[0])
        assert result() is None
    finally:
        gc.enable()


def test_long_pipeline_does_not_deadlock():
    pipeline = random.Random(1).randbytes(8 << 20)  # noqa: S311
    client, peer = socket.socketpair()

    def echo():
        with peer:
            while data := peer.recv(4096):
                peer.sendall(data)

    threading.Thread(target=echo, daemon=True).start()
    with client:
        client.settimeout(30)
        received = BoundedSocket(client).send_while_receiving(pipeline)
        client.shutdown(socket.SHUT_WR)
        assert received + b"".join(iter(lambda: client.recv(65536), b"")) == pipeline
