"""Filtering an RDB keeps exactly the chosen keys, however it is split, in bounded memory."""

import random
import tracemalloc
import zlib
from itertools import chain, repeat

import pytest

from sturdis.model.rdb import layouts, streaming
from sturdis.model.rdb.records import RecordError
from sturdis.model.rdb.writer import encode_length
from tests.model.rdb import bases
from tests.model.rdb.handmade import SELECT_0, jobs, rdb, record


def is_chosen(key, _kind=None):
    return zlib.crc32(key) % 2 == 0


def filter_in_chunks(data, size):
    parts = []
    chunks = (data[start : start + size] for start in range(0, len(data), size))
    streaming.filter_keys(chunks, is_chosen, parts.append, max_bytes=size)
    return b"".join(parts)


@pytest.mark.slow
@pytest.mark.tier("node")
@pytest.mark.parametrize("server", bases.RELEASES)
def test_server_loads_exactly_the_chosen_keys(server):
    base = bases.write(server)
    filtered = filter_in_chunks(base.with_idle_times, 1 << 30)
    for size in random.Random(106).sample(range(1, 300), 3):  # noqa: S311
        assert filter_in_chunks(base.with_idle_times, size) == filtered
    expected = {key: digest for key, digest in base.digests.items() if is_chosen(key[1])}
    assert bases.load(server, filtered) == expected


@pytest.mark.pure
def test_rejects_every_truncated_file():
    data = rdb(b"REDIS0011", SELECT_0, jobs(range(3)))
    for size in range(len(data)):
        with pytest.raises(RecordError):
            filter_in_chunks(data[:size], 7)


@pytest.mark.pure
def test_skips_a_huge_key_without_buffering_it():
    start = b"REDIS0011" + record(layouts.SET, b"cache", encode_length(200))
    members = repeat(encode_length(1 << 20) + bytes(1 << 20), 200)
    expected = rdb(b"REDIS0011", jobs(range(3)), checksum=False)
    chunks = chain([start], members, [expected.removeprefix(b"REDIS0011")])
    parts = []
    tracemalloc.start()
    streaming.filter_keys(chunks, lambda key, _kind: key != b"cache", parts.append)
    _size, peak = tracemalloc.get_traced_memory()
    tracemalloc.stop()
    assert b"".join(parts) == expected
    assert peak < 16 << 20


@pytest.mark.pure
@pytest.mark.parametrize("following", [b"", record(layouts.STRING, b"next", b"\x01v")])
@pytest.mark.parametrize("size", [1, 1 << 20])
def test_reads_an_empty_key_with_an_empty_value(following, size):
    data = rdb(b"REDIS0011", record(layouts.STRING, b"", b"\0"), following, checksum=False)
    parts = []
    chunks = (data[start : start + size] for start in range(0, len(data), size))
    streaming.filter_keys(chunks, lambda _key, _kind: True, parts.append)
    assert b"".join(parts) == data


@pytest.mark.pure
def test_rejects_a_zeroed_sector_between_keys():
    data = rdb(b"REDIS0011", SELECT_0, jobs(range(3)), bytes(510), jobs(range(3, 6)))
    with pytest.raises(RecordError, match="zero bytes"):
        filter_in_chunks(data, 1 << 20)
