"""The replication stream: what is whole, what changes data, and which database is selected."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from sturdis.data.archive.stream import wire
from sturdis.data.archive.stream.parsing import StreamError, has_flush, parse_commands
from sturdis.data.archive.stream.wire import ReplicationBuffer
from sturdis.model.aof.scan import scan
from tests.support.append_only import COMMANDS, EXEC, MULTI, TRANSACTIONS, command, split_at

pytestmark = pytest.mark.pure

SET = command(b"SET", b"k", b"v")
PING = command(b"PING")
GETACK = command(b"REPLCONF", b"GETACK", b"*")
SELECT = st.integers(0, 20).map(wire.encode_select)
UNITS = st.lists(st.one_of(COMMANDS, TRANSACTIONS, SELECT, st.just(PING)), max_size=8)
CUTS = st.lists(st.integers(0, 10_000), max_size=6)


def feed_chunks(*chunks: bytes, db: int = 0) -> ReplicationBuffer:
    pending = ReplicationBuffer(100, db)
    for chunk in chunks:
        pending.feed(chunk)
    return pending


@pytest.mark.slow
@given(UNITS, CUTS, st.integers(0, 10_000))
def test_returns_only_complete_transactions_for_any_chunking(units, cuts, end):
    data = b"".join(units)[:end]
    pending = feed_chunks(*split_at(data, cuts))
    safe = scan([data]).safe_end
    assert pending.end == 100 + safe
    assert pending.pop_complete() == data[:safe]
    assert len(pending) == len(data) - safe


@pytest.mark.slow
@given(UNITS, CUTS)
def test_reading_between_chunks_loses_no_data(units, cuts):
    data = b"".join(units)
    pending = ReplicationBuffer(0, 0)
    taken = b""
    for piece in split_at(data, cuts):
        pending.feed(piece)
        taken += pending.pop_complete()
    assert taken == data
    assert pending.start == len(data)


@pytest.mark.parametrize(
    ("chunk", "has_data"),
    [
        (b"", False),
        (PING + GETACK + wire.encode_select(3) + command(b"publish", b"c", b"m"), False),
        (MULTI + PING + EXEC, False),
        (SET + PING, True),
        (MULTI + SET + EXEC, True),
        (MULTI + SET, False),
        (SET[:-1], False),
    ],
)
def test_commands_without_changes_create_no_segment(chunk, has_data):
    assert feed_chunks(chunk).has_data is has_data


def test_ack_request_is_pending_until_the_next_write():
    assert feed_chunks(SET + GETACK).is_awaited
    assert not feed_chunks(SET + GETACK + SET).is_awaited


def test_segment_records_its_first_and_last_database():
    pending = feed_chunks(SET + wire.encode_select(12) + SET, MULTI + wire.encode_select(7), db=5)
    assert pending.first_db == 5, "the transaction is not whole"
    assert pending.db == 12, "the transaction is not whole"
    pending.pop_complete()
    pending.feed(SET + EXEC)
    assert pending.first_db == 12
    assert pending.db == 7


@pytest.mark.parametrize("wrong", [b"x", b"*0\r\n", b"*1\r\n+OK\r\n", SET + b"\n"])
def test_rejects_malformed_commands(wrong):
    with pytest.raises(StreamError):
        feed_chunks(wrong)


@pytest.mark.slow
@given(UNITS)
def test_parses_each_command_with_its_transaction_and_database(units):
    body = wire.encode_select(3) + b"".join(units)
    parsed = list(parse_commands(body))
    assert b"".join(command(*parsed_command.words) for parsed_command in parsed) == body
    assert {parsed_command.start for parsed_command in parsed} <= {
        len(wire.encode_select(3)) + sum(map(len, units[:count])) for count in range(len(units))
    } | {0}


def test_finds_a_flush_in_any_case():
    flush = command(b"flushall", b"ASYNC")
    assert not has_flush(SET)
    assert has_flush(SET + MULTI + SET + flush + EXEC)
