"""Up to three damaged bytes are restored from the checksum, and nothing else is touched."""

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from sturdis.model.rdb import checksum, correction
from sturdis.model.rdb.correction import ByteCorrection, correct
from tests.model.rdb import bases
from tests.model.rdb.damaging import KINDS, make_rng, to_mmap
from tests.support.rdb_samples import COMMANDS, EMBEDDED_ONLY
from tests.support.running import SERVERS

ERRORS = st.binary(min_size=1, max_size=3).filter(any)


def xor(data: bytes, at: int, error: bytes) -> bytes:
    """Return data with an error at an offset."""
    copy = bytearray(data)
    for index, byte in enumerate(error):
        copy[at + index] ^= byte
    return bytes(copy)


@pytest.mark.slow
@settings(max_examples=30)
@given(st.binary(max_size=50_000), ERRORS, st.data())
def test_checksum_locates_up_to_three_corrupt_bytes(content, error, draw):
    original = content + checksum.crc64(content).to_bytes(8, "little")
    offset = draw.draw(st.integers(0, len(original) - len(error)))
    damaged = xor(original, offset, error)
    if any(damaged[-8:]):  # zeros mean that there is no checksum
        candidates = list(correction.iter_error_candidates(damaged, len(original)))
        assert [xor(damaged, *candidate) for candidate in candidates] == [original]


@pytest.mark.slow
@pytest.mark.parametrize("server", SERVERS)
@pytest.mark.parametrize("commands", [b"", COMMANDS])
def test_corrects_up_to_three_corrupt_bytes(server, commands):
    data = bases.write(server).jobs
    rng = make_rng(1)
    for width in (1, 2, 3) * 3:
        error = bytes(rng.randrange(1, 256) for _ in range(width))
        offset = rng.randrange(len(data) - width + 1)
        damaged = xor(data, offset, error)
        file = to_mmap(damaged + commands)
        assert correct(file) == ByteCorrection(
            offset, damaged[offset : offset + width], data[offset : offset + width]
        )
        assert file[:] == data + commands


@pytest.mark.slow
@pytest.mark.parametrize("server", EMBEDDED_ONLY)
@pytest.mark.parametrize("kind", KINDS)
def test_does_not_correct_larger_damage(server, kind):
    damaged = KINDS[kind](bases.write(server).jobs, make_rng(2))
    file = to_mmap(damaged)
    assert correct(file) is None
    assert file[:] == damaged


@pytest.mark.parametrize("server", EMBEDDED_ONLY)
def test_rejects_correction_that_leaves_records_unreadable(server):
    """The checksum is made to fit one byte, while the first string is longer than the file."""
    data = bases.write(server).jobs
    broken = data[:10] + b"\x80\xff\xff\xff\xff" + data[15:-8]
    crc = checksum.crc64(xor(broken, 100, b"\x01")).to_bytes(8, "little")
    file = to_mmap(broken + crc)
    assert list(correction.iter_error_candidates(file, len(file))) == [(100, b"\x01")]
    assert correct(file) is None
    assert file[:] == broken + crc


def test_rejects_ambiguous_corrections():
    """A value looks like the end of an RDB and commands: one wrong byte explains each checksum."""
    value = 0x60
    text = b"REDIS0011\xfe\x00\x00\x03key\x40" + bytes((value,)) + b"v" * 20 + b"\xff"
    inner = checksum.crc64(xor(text, 22, b"\x01")).to_bytes(8, "little")
    text += (inner + COMMANDS).ljust(value - 21, b"v") + b"\xff"
    text += checksum.crc64(xor(text, 21, b"\x02")).to_bytes(8, "little")
    file = to_mmap(text)
    candidates = [
        tuple(correction.iter_error_candidates(file, end))
        for end in checksum.iter_possible_ends(file)
    ]
    assert candidates == [((21, b"\x02"),), ((22, b"\x01"),)]
    assert correct(file) is None
    assert file[:] == text
