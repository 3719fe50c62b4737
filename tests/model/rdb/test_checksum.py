"""Whether an RDB is intact, with and without its checksum, and with commands behind it."""

import pytest

from sturdis.model.rdb import checksum
from sturdis.model.rdb.checksum import ChecksumStatus, verify
from tests.model.rdb import bases
from tests.support.rdb_samples import COMMANDS, EMBEDDED_ONLY
from tests.support.running import SERVERS


def test_checksum_matches_redis():
    assert checksum.crc64(b"123456789") == 0xE9C6D914C4B8D9CA  # as crc64.c of Redis says
    assert checksum.crc64(b"6789", checksum.crc64(b"12345")) == 0xE9C6D914C4B8D9CA


@pytest.mark.slow
@pytest.mark.parametrize("server", bases.RELEASES)
def test_server_written_rdb_is_intact(server):
    data = bases.write(server).data
    verdict = verify(data)
    assert verdict.intact
    assert verdict.checksum == ChecksumStatus.RIGHT
    assert verdict.end == len(data)
    assert verdict.format is not None
    assert data.startswith(str(verdict.format).encode())


@pytest.mark.slow
@pytest.mark.parametrize("server", EMBEDDED_ONLY)
def test_one_wrong_bit_anywhere_is_found(server):
    data = bytearray(bases.write(server).jobs)
    for offset in range(0, len(data), 501):
        data[offset] ^= 4
        assert not verify(bytes(data)).intact, offset
        data[offset] ^= 4


@pytest.mark.slow
@pytest.mark.parametrize("server", SERVERS)
def test_redis_6_base_has_trailing_commands(server):
    data = bases.write(server).jobs
    verdict = verify(data + COMMANDS)
    assert verdict.intact
    assert verdict.end == len(data)
    assert (0, b"after") in bases.load(server, data + COMMANDS)


@pytest.mark.parametrize("server", EMBEDDED_ONLY)
def test_without_a_checksum_the_records_are_read(server):
    data = bases.write(server).jobs
    for commands in (b"", COMMANDS):
        verdict = verify(data[:-8] + bytes(8) + commands)
        assert verdict.intact
        assert verdict.checksum == ChecksumStatus.ABSENT
        assert verdict.end == len(data)
    damaged = data[:9000] + bytes(5000) + data[14000:-8] + bytes(8)  # more than a value
    assert verify(damaged).problem.startswith("byte ")


@pytest.mark.parametrize("server", EMBEDDED_ONLY)
def test_unknown_type_is_not_reported_as_damaged(server):
    data = bases.write(server).jobs
    unknown = data[:-9] + b"\x40\x03key" + data[-9:-8] + bytes(8)
    verdict = verify(unknown)
    assert verdict.intact
    assert verdict.unchecked == f"it contains a record of unknown type 64 at byte {len(data) - 9}"


@pytest.mark.parametrize("server", EMBEDDED_ONLY)
@pytest.mark.parametrize("behind", [b"\0" * 100, b"rubbish"])
def test_reports_trailing_garbage(server, behind):
    data = bases.write(server).jobs
    assert verify(data + behind).problem.endswith("unexpected data after the end of the RDB")


def test_rejects_non_rdb_files():
    assert verify(COMMANDS).format is None
    assert not verify(COMMANDS).intact
