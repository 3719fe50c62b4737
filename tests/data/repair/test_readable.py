"""Compare the readable contents of AOF files with the data on a server."""

import pytest

from sturdis.data.repair.readable import ExpectedState
from sturdis.data.shared.job_states import QueueJobs, QueueScan
from sturdis.model.aof.resp import Span
from sturdis.model.rdb.records import RdbRecord
from tests.data.repair.mails import BASE, SELECT, add, complete, fetch
from tests.support.append_only import command

pytestmark = pytest.mark.pure

OLD = [(0, RdbRecord(0, 0, 9, key)) for key in (b"old", b"gone")]


def find_missing(held: set[bytes], *commands: bytes, gap: bool = False) -> list[bytes]:
    """Return what is wrong with a server that holds these keys in database 0."""
    text = SELECT + b"".join(commands)
    contents = ExpectedState()
    middle = len(SELECT)
    spans = [Span(0, middle), Span(middle, len(text))] if gap else [Span(0, len(text))]
    contents.read(text, spans)
    problems = contents.find_mismatched_keys(
        lambda db, keys: frozenset(keys) & (held if db == 0 else set()), OLD
    )
    return [key for _db, key in problems]


def test_detects_missing_written_key():
    written = command(b"SET", b"new", b"1")
    assert find_missing({b"old", b"gone", b"new"}, written) == []
    assert find_missing({b"gone"}, written) == [b"new", b"old"]


def test_detects_resurrected_deleted_key():
    deleted = command(b"DEL", b"x", b"gone")
    assert find_missing({b"old"}, deleted) == []
    assert find_missing({b"old", b"gone"}, deleted) == [b"gone"]


@pytest.mark.parametrize(
    "words",
    [
        (b"SET", b"old", b"1", b"PXAT", b"1"),
        (b"PEXPIREAT", b"old", b"1"),
        (b"LPOP", b"old"),
        (b"RENAME", b"old", b"other"),
        (b"SREM", b"old", b"a"),
        (b"FLUSHALL",),
    ],
)
def test_does_not_require_keys_that_may_vanish_by_themselves(words):
    assert find_missing({b"gone"} if words[0] != b"FLUSHALL" else set(), command(*words)) == []


def test_ignores_command_of_unknown_database():
    assert find_missing({b"gone"}, command(b"DEL", b"a", b"b", b"old"), gap=True) == []


def test_reports_finished_job_that_would_run_again():
    text = SELECT + add(1) + fetch(1) + complete(1)
    contents = ExpectedState()
    contents.read(text, [Span(0, len(text))])
    for state, expected in ((b"completed", []), (b"wait", ["bull:mails:1"])):
        queue = QueueJobs(
            db=0,
            base=BASE,
            states={state: (b"1",)},
            hashes=frozenset((b"1",)),
            without_data=frozenset(),
            by_hash={},
            counter=1,
        )
        assert list(contents.find_rerun_jobs(QueueScan((queue,), {0: 1}))) == expected


@pytest.mark.parametrize(
    "earlier",
    [
        [(b"PEXPIREAT", b"session", b"1"), (b"HDEL", b"session", b"a")],
        [(b"PEXPIREAT", b"draft", b"1"), (b"RENAME", b"draft", b"session")],
        [(b"RESTORE", b"session", b"1", b"payload", b"ABSTTL")],
        [(b"HPEXPIREAT", b"session", b"1", b"FIELDS", b"1", b"count")],
    ],
)
def test_does_not_require_a_key_that_was_written_after_it_got_a_ttl(earlier):
    commands = [command(*words) for words in earlier]
    written = command(b"HINCRBY", b"session", b"count", b"1")
    assert find_missing({b"old", b"gone"}, *commands, written) == []
