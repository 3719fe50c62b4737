"""Fixtures: one server for each test file, and a connection that flushes it before each test."""

import pytest

from sturdis.access.redis.client import RedisConnection
from sturdis.model.address import Address
from tests.support.servers import LOOPBACK, start_server


@pytest.fixture(scope="module")
def started(tmp_path_factory):
    with start_server(tmp_path_factory.mktemp("server") / "data") as server:
        yield server


@pytest.fixture
def conn(started):
    started.call("FLUSHALL")
    with RedisConnection(Address(LOOPBACK, started.port)) as conn:
        yield conn
