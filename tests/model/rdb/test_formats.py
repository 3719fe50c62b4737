"""Formats that no server of the matrix writes are read, and unknown ones are never damage."""

import pytest

from sturdis.model.rdb import checksum, writer
from sturdis.model.rdb.checksum import ChecksumStatus, detect_newer_format, verify
from sturdis.model.rdb.salvage import salvage
from tests import matrix
from tests.model.rdb import bases
from tests.model.rdb.damaging import SECTOR, make_rng
from tests.model.rdb.handmade import EXPIRY, SELECT_0, jobs, listpack, rdb, record, string
from tests.support.rdb_samples import COMMANDS, read_elements

A, B, X, Y = map(string, (b"a", b"bb", b"x", b"y"))
PAIRS = [b"a", b"bb", b"x", b"y"]
TEMPLATE = b"\xf2\x07\x02" + A + B
METADATA = b"\xf3\x01kmet\x02\x05\x05" + X + b"\x00"
SLOT_IMPORT = b"\xf3" + string(b"j" * 40) + b"\x02\x00\x05\x09\x0a"
NO_TTL = b"\xff" * 8

RECORDS = {
    "zipmap": (b"REDIS0006", b"", record(9, b"k", string(b"\2\1a\1\0x\2bb\1\2y..\xff")), PAIRS),
    "22 of redis": (b"REDIS0012", b"", record(22, b"k", b"\2\0", A, X, b"\0", B, Y), PAIRS),
    "22 of valkey": (b"VALKEY080", b"", record(22, b"k", b"\2", A, X, NO_TTL, B, Y, NO_TTL), PAIRS),
    "23": (b"REDIS0012", b"", record(23, b"k", listpack(b"a", b"x", 0, b"bb", b"y", 0)), PAIRS),
    "243 of redis": (b"REDIS0013", b"", EXPIRY + METADATA + record(0, b"k", X), [b"x"]),
    "243 of valkey": (b"VALKEY080", SLOT_IMPORT, record(0, b"k", X), [b"x"]),
    "29": (
        b"REDIS0015",
        b"",
        record(29, b"k", b"\0", listpack(b"a", b"bb"), listpack(7, b"x", b"y")),
        PAIRS,
    ),
    "30": (b"REDIS0015", TEMPLATE, record(30, b"k", listpack(7, b"x", b"y")), PAIRS),
    "31": (b"REDIS0015", b"", record(31, b"k", b"\1\2", A, B, X, Y), PAIRS),
    "32": (b"REDIS0015", TEMPLATE, record(32, b"k", b"\7", X, Y), PAIRS),
    "gcra": (b"REDIS0015", b"", record(33, b"k", b"\x81", (1 << 50).to_bytes(8)), []),
}
"""The header, what precedes the first database, the record of the key `k`, and its elements."""


def zero_sector(data: bytes, at: int = 4 * SECTOR) -> bytes:
    return data[:at] + bytes(SECTOR) + data[at + SECTOR :]


@pytest.mark.parametrize("name", RECORDS)
def test_record_is_read_and_survives_damage_elsewhere(name):
    header, head, content, expected = RECORDS[name]
    data = rdb(header, head, SELECT_0, jobs(range(100)), content, jobs(range(100, 110)))
    verdict = verify(data, by_records=True)
    assert verdict.intact is True
    assert detect_newer_format(data, verdict) == ""
    assert not salvage(data).losses
    damaged = zero_sector(data)
    result = salvage(damaged)
    assert len(result.losses) == 1
    assert result.newer == ""
    written = b"".join(writer.write(damaged, result))
    assert written.startswith(header + head)
    assert content in written
    assert read_elements(written)[0, b"k"] == expected


@pytest.mark.parametrize(
    ("name", "server"),
    [
        pytest.param(name, server, marks=pytest.mark.tier(matrix.BY_NAME[server].tier))
        for name, server in (
            ("zipmap", "redis-7.0"),
            ("22 of redis", "redis-7.4"),
            ("23", "redis-7.4"),
            ("22 of valkey", "valkey-9.1"),
            ("243 of redis", "redis-8.8"),
        )
    ],
)
def test_real_server_loads_the_handmade_record(name, server):
    header, head, content, _elements = RECORDS[name]
    data = rdb(header, head, SELECT_0, content, jobs(range(1)))
    assert bases.load(matrix.BY_NAME[server].server, data).keys() == {
        (0, b"k"),
        (0, b"bull:mails:0"),
    }


def test_hash_whose_template_is_lost_is_a_loss():
    data = rdb(b"REDIS0015", SELECT_0, jobs(range(9)), RECORDS["32"][2], jobs(range(10, 20)))
    (loss,) = salvage(data).losses
    assert loss.keys[-1] == b"k"
    assert loss.why == "the hash's template is missing"


@pytest.mark.parametrize("version", [1, 2, 3, 4])
@pytest.mark.parametrize("commands", [b"", COMMANDS], ids=["alone", "with commands"])
def test_formats_below_5_end_without_a_checksum(version, commands):
    data = b"REDIS%04d" % version + SELECT_0 + record(0, b"key", string(b"value")) + b"\xff"
    verdict = verify(data + commands, by_records=True)
    assert verdict.problem == ""
    assert verdict.checksum == ChecksumStatus.ABSENT
    assert verdict.end == len(data)
    assert checksum.passes_checksum(data)
    assert not verify(data[:-3]).intact


def test_salvaged_old_format_gets_a_checksum():
    data = zero_sector(b"REDIS0003" + SELECT_0 + jobs(range(100)) + b"\xff")
    written = b"".join(writer.write(data, salvage(data)))
    assert verify(written, by_records=True).checksum is ChecksumStatus.RIGHT


UNKNOWN = {
    "type": record(40, b"new", b"\1\2\3"),
    "type that is a letter": record(99, b"new", string(b"value")),
    "type after an expiry": EXPIRY + record(40, b"new", b"\1\2\3"),
    "type of the other product": record(27, b"new", b"\1\2\3"),
    "opcode": b"\xf0\1",
}


def build_rdb_with_unknown(name: str, every: int = 50, **options) -> bytes:
    parts = (jobs(range(offset, offset + every)) + UNKNOWN[name] for offset in range(0, 200, every))
    return rdb(b"VALKEY080", SELECT_0, *parts, **options)


@pytest.mark.parametrize("has_checksum", [True, False])
@pytest.mark.parametrize("name", UNKNOWN)
def test_unknown_record_means_a_newer_server(name, has_checksum):
    data = build_rdb_with_unknown(name, checksum=has_checksum)
    for content in (data, data + COMMANDS):
        verdict = verify(content, by_records=True)
        assert verdict.problem == ""
        assert verdict.end == len(data)
        assert "unknown type" in detect_newer_format(content, verdict)
    assert "unknown type" in salvage(zero_sector(data)).newer


def test_unknown_records_are_found_where_reading_never_resumes():
    assert (
        "unknown type 40"
        in salvage(zero_sector(build_rdb_with_unknown("type", every=2), at=20)).newer
    )


@pytest.mark.parametrize("header", [b"REDIS0016", b"VALKEY081"])
@pytest.mark.parametrize("end", [b"", b"another checksum"])
def test_newer_format_is_never_reported_as_damaged(header, end):
    data = rdb(header, SELECT_0, record(0, b"k", b"\xc4 a new compression")) + end
    verdict = verify(data, by_records=True)
    assert verdict.intact
    assert header.decode() in detect_newer_format(data, verdict)
    assert header.decode() in salvage(data).newer


@pytest.mark.slow
@pytest.mark.parametrize("filler", ["random", "text"])
def test_damage_is_not_mistaken_for_a_newer_format(filler):
    data = rdb(b"REDIS0014", SELECT_0, jobs(range(100)))
    rng = make_rng(filler)
    text = b'{"to":"someone@example.com","items":[12,345,6789]} ' * 40
    for offset in range(SECTOR, 3 * SECTOR, 7):
        start = rng.randrange(50)
        damage = rng.randbytes(SECTOR) if filler == "random" else text[start : start + SECTOR]
        assert not salvage(data[:offset] + damage + data[offset + SECTOR :]).newer, offset
