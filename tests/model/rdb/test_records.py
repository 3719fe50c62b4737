"""Tests that values parsed from an RDB match those returned by the server."""

import pytest

from tests import matrix
from tests.model.rdb import bases
from tests.support.rdb_samples import read_elements


@pytest.mark.slow
@pytest.mark.parametrize("server", bases.RELEASES)
def test_decoded_values_match_server_replies(server):
    base = bases.write(server)
    read = read_elements(base.data)
    assert {key: read.get(key) for key in base.elements} == base.elements
    assert base.digests.keys() <= read.keys()


@pytest.mark.slow
@pytest.mark.parametrize("server", bases.RELEASES)
def test_frequencies_and_idle_times_are_skipped(server):
    base = bases.write(server)
    keys = read_elements(base.data).keys()
    assert read_elements(base.with_frequencies).keys() == keys
    assert read_elements(base.with_idle_times).keys() == keys


@pytest.mark.slow
@pytest.mark.tier("redis-8.8")
def test_redis_8_8_writes_its_new_types():
    data = bases.write(matrix.BY_NAME["redis-8.8"].server).data
    read = read_elements(data)
    assert read[0, b"array"] == [b"far", b"longer than a pointer", b"short"]
    assert {b"group", b"consumer"} <= {*read[0, b"log"]}
    assert b"producer" in data
