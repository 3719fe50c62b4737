"""Time limits exclude the time that a connection waits for the network."""

import time

import pytest

from sturdis.access.redis.client import RedisConnection
from sturdis.access.redis.work_clock import get_work_time
from sturdis.model.address import Address
from tests.support.bad_links import LatencyProxy
from tests.support.servers import LOOPBACK, start_server

ROUND_TRIP_MS = 40
ROUND_TRIPS = 5


@pytest.mark.tier("embedded")
def test_work_time_excludes_round_trips(tmp_path):
    with (
        start_server(tmp_path) as server,
        LatencyProxy(server.port, ROUND_TRIP_MS) as proxy,
        RedisConnection(Address(LOOPBACK, proxy.port)) as conn,
    ):
        for _ in range(ROUND_TRIPS):
            conn.call("PING")
        excluded_seconds = -get_work_time(conn) + time.monotonic()
    assert excluded_seconds >= ROUND_TRIPS * ROUND_TRIP_MS / 1000
