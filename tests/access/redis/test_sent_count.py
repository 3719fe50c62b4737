"""A connection counts every command that it sends."""

import pytest

from sturdis.access.redis.client import RedisConnection
from sturdis.model.address import Address
from tests.support.servers import LOOPBACK, start_server


@pytest.mark.tier("embedded")
def test_counts_pipelined_commands(tmp_path):
    with start_server(tmp_path) as server, RedisConnection(Address(LOOPBACK, server.port)) as conn:
        conn.call("PING")
        before = conn.sent
        conn.call_many([(b"PING",)] * 7)
        assert conn.sent == before + 7
