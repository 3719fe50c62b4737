"""A slow server is not reported as lacking a feature."""

import pytest

from sturdis.access.redis.client import RedisConnection
from sturdis.health.verify.write_tests import probe_features
from sturdis.model.address import Address
from sturdis.model.facts import Unavailable
from tests.support.servers import LOOPBACK, WAIT_TIMEOUT_SECONDS, TcpProxy, start_server, wait_until


@pytest.mark.slow
@pytest.mark.tier("embedded")
def test_features_are_unknown_if_the_blocking_read_expires_before_the_write(tmp_path):
    class LateWriteProxy(TcpProxy):
        def asks(self, sent):
            if b"ZADD" in sent and b":marker" in sent:
                wait_until(lambda: server.info("clients")["blocked_clients"] == "0", "a timeout")

    with (
        start_server(tmp_path / "data") as server,
        LateWriteProxy(server.port) as proxy,
        RedisConnection(Address(LOOPBACK, proxy.port), reply_seconds=WAIT_TIMEOUT_SECONDS) as conn,
        RedisConnection(Address(LOOPBACK, server.port)) as other,
    ):
        assert isinstance(probe_features(conn, other, "{test}"), Unavailable)
