"""The translation of newer snapshots and commands for the embedded server."""

import random

import hiredis
import pytest

from sturdis.access.redis.client import RedisConnection
from sturdis.data.archive.stream import newer_commands
from sturdis.data.archive.stream.parsing import parse_commands
from sturdis.data.archive.stream.translation import Translator
from sturdis.data.shared.scratch_server import get_write_command_arities
from sturdis.model.address import Address
from sturdis.model.rdb.checksum import crc64
from sturdis.model.rdb.records import UnknownTypeError
from sturdis.model.rdb.writer import encode_length
from tests import matrix
from tests.model.rdb.handmade import EXPIRY, SELECT_0, jobs, listpack, rdb, record, string
from tests.support.contents import dump_keys
from tests.support.servers import LOOPBACK, start_server

REDIS_88 = matrix.BY_NAME["redis-8.8"]

SEARCH_MODULE = encode_length(0x7EDFE29DD7B1D000)
"""The id of the type ft_index0."""
END_OF_MODULE = b"\x00"


def pack_commands(*lines):
    return b"".join(hiredis.pack_command(tuple(line.split())) for line in lines)


def translate(translator, *lines):
    body = translator.translate_stream(pack_commands(*lines))
    return [b" ".join(command.words).decode() for command in parse_commands(body)]


@pytest.mark.pure
@pytest.mark.parametrize(
    ("lines", "left_out"),
    [
        (["ARSET a 0 x", "PEXPIREAT a 5"], ["a (array)"]),
        (["ARSET a 0 x", "UNLINK b a"], []),
        (["ARSET a 0 x", "MSET b 1 a 1"], []),
        (["ARSET a 0 x", "RENAME b a"], []),
        (["ARSET a 0 x", "FLUSHALL"], []),
        (["ARSET a 0 x", "SELECT 1", "ARSET b 0 x", "FLUSHDB"], ["a (array)"]),
        (["ARSET a 0 x", "MOVE a 2", "SWAPDB 2 3"], ["a in database 3 (array)"]),
        (["vadd a x", "COPY a b DB 1"], ["a (vector set)", "b in database 1 (vector set)"]),
        (["JSON.MSET a $ 1 b $ 2"], ["a (JSON document)", "b (JSON document)"]),
        (["BITOP DIFF a b c", "DEL a"], ["a (written by BITOP)"]),
        (["ZUNIONSTORE a 1 b AGGREGATE COUNT"], ["a (written by ZUNIONSTORE)"]),
        (["ZUNIONSTORE a 1 count"], []),
        (["FT.CREATE books SCHEMA title TEXT"], ["books (written by FT.CREATE)"]),
        (["XDELEX a NEW-FORM"], ["a (written by XDELEX)"]),
    ],
)
def test_tracks_keys_that_require_newer_server(lines, left_out):
    translator = Translator()
    translate(translator, *lines)
    assert list(translator.list_omitted()) == left_out


@pytest.mark.pure
def test_newer_key_replaces_the_key_that_it_is_renamed_to():
    result = translate(Translator(), "SET b 1", "ARSET a 0 x", "RENAME a b")
    assert result == ["SET b 1", "SELECT 0", "DEL b", "SELECT 0"]


@pytest.mark.pure
@pytest.mark.parametrize(
    ("index", "left_out"),
    [(b"", ()), (b"\x05" + string(b"books"), ("data of the module ft_index0",))],
)
def test_module_is_required_only_if_it_has_data(index, left_out):
    module = b"\xf7" + SEARCH_MODULE + b"\x02\x01\x02\x00" + index + END_OF_MODULE
    translator = Translator()
    snapshot = b"".join(
        translator.translate_snapshot(rdb(b"REDIS0012", module, SELECT_0, jobs(range(2))))
    )
    assert snapshot == rdb(b"REDIS0011", SELECT_0, jobs(range(2)))
    assert translator.list_omitted() == left_out


@pytest.mark.pure
def test_hash_of_redis_8_10_gets_the_fields_of_its_template():
    template = b"\xf2\x07\x02" + string(b"data") + string(b"name")
    job = EXPIRY + record(30, b"job", listpack(7, b"{}", b"mail"))
    snapshot = b"".join(Translator().translate_snapshot(rdb(b"REDIS0015", template, SELECT_0, job)))
    plain = record(4, b"job", b"\x02", *map(string, (b"data", b"{}", b"name", b"mail")))
    assert snapshot == rdb(b"REDIS0011", SELECT_0, EXPIRY + plain)


@pytest.mark.pure
@pytest.mark.parametrize(
    ("newer", "readable"), [(b"REDIS0017", b"REDIS0011"), (b"VALKEY081", b"VALKEY080")]
)
def test_newer_format_is_relabelled_only_if_all_its_records_are_known(newer, readable):
    known = (SELECT_0, jobs(range(2)))
    assert b"".join(Translator().translate_snapshot(rdb(newer, *known))) == rdb(readable, *known)
    for unknown in (record(99, b"key", string(b"value")), b"\xe9\x00"):
        with pytest.raises(UnknownTypeError):
            b"".join(Translator().translate_snapshot(rdb(newer, *known, unknown)))


@pytest.mark.tier("embedded")
def test_dump_of_a_newer_valkey_is_restored(tmp_path):
    body = b"\x00" + string(b"value") + (81).to_bytes(2, "little")
    payload = body + crc64(body).to_bytes(8, "little")
    restore = hiredis.pack_command((b"RESTORE", b"key", b"0", payload))
    value, _expiry = replay(restore, tmp_path / "embedded")[0, b"key"]
    assert value == b"value"


@pytest.mark.pure
def test_key_with_metadata_of_a_module_is_kept_and_named():
    metadata = b"\xf3\x01abcd\x02\x01" + END_OF_MODULE
    key = record(0, b"key", string(b"value"))
    translator = Translator()
    snapshot = b"".join(
        translator.translate_snapshot(rdb(b"REDIS0013", SELECT_0, EXPIRY, metadata, key))
    )
    assert snapshot == rdb(b"REDIS0011", SELECT_0, EXPIRY, key)
    assert translator.list_omitted() == ("key (metadata of a module)",)


@pytest.mark.tier("embedded")
def test_shared_command_list_matches_embedded_server(tmp_path):
    with start_server(tmp_path) as server, RedisConnection(Address(LOOPBACK, server.port)) as conn:
        unknown = [
            name
            for name in newer_commands.SUPPORTED_COMMANDS
            if conn.call("COMMAND", "INFO", name) == (None,)
        ]
        unlisted = get_write_command_arities(conn).keys() - newer_commands.SUPPORTED_COMMANDS
    assert unknown == []
    assert unlisted <= {b"CLUSTER", b"MIGRATE", b"RESTORE-ASKING"}


def replay(body, folder):
    """Return the data of the embedded server after it has loaded the translation of a stream."""
    translator = Translator()
    folder.mkdir()
    (folder / "appendonly.aof").write_bytes(translator.translate_stream(body))
    with start_server(folder, "--appendonly", "yes") as embedded:
        assert translator.list_omitted() == ()
        assert "CRITICAL" not in (folder / "server.log").read_text()
        return dump_keys(embedded)


@pytest.mark.tier("embedded")
def test_persisted_hash_field_does_not_expire(tmp_path):
    body = pack_commands(
        "HSET hash a 1 b 2",
        "HPEXPIREAT hash 1000 FIELDS 2 a b",
        "HSETEX hash PXAT 1000 FIELDS 1 c 3",
        "HINCRBY hash a 1",
        "HPERSIST hash FIELDS 1 a",
        "HPEXPIREAT hash 4102444800000 GT FIELDS 1 c",
    )
    fields, _expiry = replay(body, tmp_path / "embedded")[0, b"hash"]
    assert fields == {"a": (b"2", (-1,)), "c": (b"3", (4102444800000,))}


def stream_commands(seed, key):
    """Yield random commands on one stream with two consumer groups."""
    rng = random.Random(seed)  # noqa: S311
    yield from (f"XGROUP CREATE {key} {group} 0 MKSTREAM" for group in "gh")
    for number in range(1, 41):
        group, policy = rng.choice("gh"), rng.choice(["", "KEEPREF", "DELREF", "ACKED"])
        ids = f"IDS 2 {rng.randint(1, number)}-0 {rng.randint(1, number)}"
        limit = rng.choice([f"MAXLEN {rng.randint(5, 20)}", f"MINID {max(0, number - 12)}"])
        release = rng.choice(["SILENT", "FAIL"])
        option = rng.choice(["", "RETRYCOUNT 7", "FORCE"])
        yield f"XADD {key} {rng.choice(['', '', f'{policy} {limit}'])} {number}-0 a 1"
        yield rng.choice(
            [
                f"XREADGROUP GROUP {group} ann COUNT 4 STREAMS {key} >",
                f"XREADGROUP GROUP {group} bob COUNT 2 NOACK STREAMS {key} >",
                f"XACKDEL {key} {group} {policy} {ids}",
                f"XDELEX {key} {ids} {policy}",
                f"XNACK {key} {group} {release} {ids} {option}",
                f"XTRIM {key} {limit} {policy}",
            ]
        )


@pytest.mark.slow
@pytest.mark.tier("embedded")
@pytest.mark.tier(REDIS_88.tier)
def test_random_stream_commands_match_redis(tmp_path):
    settings = ("--appendonly", "yes", "--appendfsync", "always")
    with start_server(tmp_path / "redis", *settings, server=REDIS_88.server) as redis:
        for seed in range(60):
            replies = redis.call_all(line.split() for line in stream_commands(seed, f"s{seed}"))
            assert "ErrorReply" not in repr(replies)
        expected = dump_keys(redis)
    (written,) = (tmp_path / "redis").glob("appendonlydir/*.incr.aof")
    restored = replay(written.read_bytes(), tmp_path / "embedded")
    for key, value in expected.items():
        assert restored[key] == value, key
