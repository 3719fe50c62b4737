import pytest
from hypothesis import given
from hypothesis import strategies as st

from sturdis.errors import DataError
from sturdis.model import servers
from sturdis.model.aof import guard
from sturdis.model.aof.guard import MAX_TRUNCATE_BYTES, TruncatedTail
from sturdis.model.aof.scan import AofScanResult, TailKind
from sturdis.model.servers import RdbFormat

pytestmark = pytest.mark.pure

EMPTY = (
    b"REDIS0010\xfa\tredis-ver\x067.0.15\xfa\nredis-bits\xc0@\xfa\x05ctime\xc2\xf2\x84\x04k"
    b"\xfa\x08used-mem\xc2H`\r\x00\xfa\x08aof-base\xc0\x01\xff0123456"
)
"""What Redis 7.0.15 writes as the base of a new append-only file."""


@given(
    st.builds(
        AofScanResult,
        *[st.integers(0, 3 * MAX_TRUNCATE_BYTES)] * 2,
        st.sampled_from(TailKind),
        st.just(0),
    )
)
def test_truncates_only_interrupted_writes(scan):
    if scan.tail is TailKind.NONE:
        assert guard.plan_truncation("incr", scan, last=True) is None
    elif scan.tail is TailKind.CORRUPT or scan.tail_size > MAX_TRUNCATE_BYTES:
        with pytest.raises(DataError) as exc_info:
            guard.plan_truncation("incr", scan, last=True)
        assert f" && truncate -c -s {scan.safe_end} incr\n" in exc_info.value.do
    else:
        cut = guard.plan_truncation("incr", scan, last=True)
        assert cut == TruncatedTail("incr", scan.safe_end, scan.tail_size, scan.tail)


@pytest.mark.parametrize(
    "tail", [tail for tail in TailKind if tail not in {TailKind.NONE, TailKind.CORRUPT}]
)
def test_truncates_only_the_last_file(tail):
    with pytest.raises(DataError) as exc_info:
        guard.plan_truncation("incr", AofScanResult(10, 5, tail, 10), last=False)
    assert exc_info.value.code == "data.torn_earlier"


def test_recognizes_temporary_files():
    temporary = {
        "temp-rewriteaof-12.aof",
        "temp-rewriteaof-bg-12.aof",
        "temp-12.rdb",
        "temp-1795458415.12.rdb",
        "temp-appendonly.aof.manifest",
    }
    data = {
        "temp-appendonly.aof.incr",  # writes of a server that was switched to appendonly
        "appendonly.aof.1.incr.aof",
        "appendonly.aof.manifest",
        "dump.rdb",
        "my-temp-1.rdb",
        "temp-before-upgrade.rdb",
    }
    assert set(guard.find_temp_files(temporary | data)) == temporary


@pytest.mark.parametrize(
    ("head", "format_"),
    [
        (b"REDIS0010\xfa", RdbFormat("REDIS", 10)),
        (b"VALKEY080\xfa", RdbFormat("VALKEY", 80)),
        (b"REDIS001", None),
        (b"*2\r\n$6\r\nSELECT", None),
        (b"", None),
    ],
)
def test_format_of_a_base_is_read_from_its_first_bytes(head, format_):
    assert servers.parse_rdb_format(head) == format_
    assert format_ is None or head.startswith(str(format_).encode())


def test_detects_an_empty_base():
    assert servers.is_empty_rdb(EMPTY)
    assert not servers.is_empty_rdb(
        EMPTY.replace(b"\xff", b"\xfe\x00\xfb\x01\x00\x00\x01k\x01v\xff")
    )


@given(st.integers(0, len(EMPTY) - 9))
def test_truncated_base_is_not_empty(length):
    assert not servers.is_empty_rdb(EMPTY[:length])
