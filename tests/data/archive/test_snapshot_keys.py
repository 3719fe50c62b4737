"""The keys of a snapshot and of a RESTORE are read as the server has them."""

from itertools import chain, repeat

import pytest

from sturdis.data.archive.stream.loss import snapshot_keys
from sturdis.data.archive.stream.loss.snapshot_keys import SnapshotKey
from sturdis.model.rdb import layouts
from sturdis.model.rdb.records import RecordError
from sturdis.model.rdb.writer import encode_length
from tests.model.rdb.handmade import jobs, rdb, record
from tests.support.running import SERVERS
from tests.support.servers import start_server


def to_dict(words):
    return dict(zip(words[::2], words[1::2], strict=True))


@pytest.mark.parametrize("program", SERVERS)
def test_hashes_and_streams_are_read_in_small_chunks(program, tmp_path):
    small = (b"timestamp", b"17", b"opts", b"{}")
    large = (b"data", b"x" * 5000, b"opts", b"{}")
    writes = [("SELECT", 2), ("HSET", "small", *small), ("HSET", "large", *large)]
    for number in range(1, 350):
        fields = ("event", "added", "jobId", number, *(("name", "job") if number % 3 == 0 else ()))
        writes.append(("XADD", "events", f"{number // 2}-{number % 2}", *fields))
    reads = [("XDEL", "events", "120-0"), ("DUMP", "large"), ("XRANGE", "events", "-", "+")]
    with start_server(tmp_path, server=program) as server:
        *_done, dump, entries = server.call_all([*writes, *reads])
        server.call("SAVE")
    data = (tmp_path / "dump.rdb").read_bytes()
    chunks = (data[offset : offset + 7] for offset in range(0, len(data), 7))
    parsed_keys = {(db, key.name): key for db, key in snapshot_keys.iter_keys(chunks)}

    assert parsed_keys[2, b"small"].fields() == to_dict(small)
    assert parsed_keys[2, b"large"].fields({b"opts"})[b"opts"] == b"{}"
    assert SnapshotKey.from_dump(dump).fields() == to_dict(large)
    stream = SnapshotKey.from_rdb(parsed_keys[2, b"events"].to_rdb())
    expected = [
        (tuple(map(int, entry_id.split(b"-"))), to_dict(flat_fields))
        for entry_id, flat_fields in entries
    ]
    assert stream.stream_state() == ((174, 1), False)
    assert list(stream.entries(())) == expected
    later = list(stream.entries((130, 0)))
    assert later == expected[-len(later) :]
    assert expected[0][0] < later[0][0] <= (130, 0)


def test_skips_a_huge_key_unless_it_may_be_a_job():
    def count_keys(name):
        start = b"REDIS0011" + record(layouts.HASH, name, encode_length(40))
        strings = repeat(encode_length(1 << 20) + bytes(1 << 20), 80)
        rest = rdb(b"", jobs(range(3)), checksum=False)
        return len([*snapshot_keys.iter_keys(chain([start], strings, [rest]))])

    assert count_keys(b"cache:pages") == 3
    with pytest.raises(RecordError, match="too large"):
        count_keys(b"bull:mails:7")


def test_skips_a_huge_hash_with_too_many_fields_for_a_job():
    start = b"REDIS0011" + record(layouts.HASH, b"shop:cache:pages", encode_length(200))
    strings = repeat(encode_length(1 << 18) + bytes(1 << 18), 400)
    rest = rdb(b"", jobs(range(3)), checksum=False)
    assert len([*snapshot_keys.iter_keys(chain([start], strings, [rest]))]) == 3
