"""The round trips that `verify` makes do not depend on the number of queues."""

import pytest

from sturdis.access.redis.client import RedisConnection
from sturdis.health.verify.redis_target import RedisTarget
from sturdis.model.address import Address
from tests.support.debug import captured_log
from tests.support.servers import LOOPBACK, start_server
from tests.support.watching import fill

pytestmark = pytest.mark.tier("embedded")


def test_observation_takes_fewer_round_trips_than_there_are_queues(tmp_path):
    with start_server(tmp_path) as server, RedisConnection(Address(LOOPBACK, server.port)) as conn:
        for number in range(20):
            fill(conn, f"q{number}", 100)
        with captured_log() as lines:
            facts = RedisTarget(conn.address, read_only=True).observe()
    assert len(facts.queues) == 20
    assert 0 < sum(line.startswith(str(conn.address)) for line in lines) < 20
