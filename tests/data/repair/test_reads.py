"""The keys that a repair infers from commands match the keys on a real server."""

import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from sturdis.access.redis.client import RedisConnection
from sturdis.data.repair.readable import ExpectedState
from sturdis.model.address import Address
from sturdis.model.aof.resp import Span
from sturdis.model.replies import ErrorReply
from tests.data.repair.mails import SELECT
from tests.support.append_only import command
from tests.support.servers import LOOPBACK, start_server

pytestmark = pytest.mark.tier("embedded")

COMMANDS = (
    """\
SET s 1|SET s 1 PX 100000|SET s 1 KEEPTTL|INCR s|DECRBY s 2|APPEND s 1|GETDEL s|PERSIST s
MSET s 1 t 2|EXPIRE s 1000|SETRANGE s 3 x|RENAME s t|COPY s t REPLACE|DEL s t|UNLINK s
HSET h a 1|HINCRBY h a 1|HDEL h a|HSETNX h b 1|DEL h|EXPIRE h 1000|HMSET h a 1 b 2
RPUSH l a b|LPUSH l a|LPOP l|LREM l 0 a|LTRIM l 1 0|RPOPLPUSH l m|LMOVE m l LEFT LEFT|DEL l
LINSERT l BEFORE a b|LPUSHX m a|RPUSHX l b
SADD e a b|SREM e a|SPOP e|SMOVE e f a|SUNIONSTORE e f e|DEL e f|SINTERSTORE e e f
ZADD z 1 a|ZREM z a|ZPOPMIN z|ZINCRBY z 1 b|ZREMRANGEBYSCORE z -inf +inf|DEL z|ZRANGESTORE y z 0 -1
XADD x 1-1 a 1|XTRIM x MAXLEN 0|XDEL x 1-1|DEL x|XGROUP CREATE x g 0 MKSTREAM
FLUSHDB
""".replace("\n", "|")
    .strip("|")
    .split("|")
)


@pytest.fixture(scope="module")
def conn() -> Iterator[RedisConnection]:
    with (
        tempfile.TemporaryDirectory() as folder,
        start_server(Path(folder)) as server,
        RedisConnection(Address(LOOPBACK, server.port)) as conn,
    ):
        yield conn


@pytest.mark.slow
@settings(max_examples=400)
@given(written=st.lists(st.sampled_from(COMMANDS), max_size=12))
def test_real_server_state_is_not_reported_as_damaged(conn, written):
    conn.call("FLUSHALL")
    accepted = [
        args
        for line in written
        if not isinstance(conn.call_all([args := tuple(line.encode().split())])[0], ErrorReply)
    ]
    text = SELECT + b"".join(command(*args) for args in accepted)
    files = ExpectedState()
    files.read(text, [Span(0, len(text))])

    def existing(_db: int, keys) -> frozenset[bytes]:
        replies = conn.call_all([("EXISTS", key) for key in keys])
        return frozenset(key for key, there in zip(keys, replies, strict=True) if there)

    assert list(files.find_mismatched_keys(existing, ())) == []
