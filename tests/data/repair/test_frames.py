import mmap

import pytest

from sturdis.data.repair import regions, units
from tests.data.repair.mails import SELECT, add, fetch
from tests.support.append_only import command

pytestmark = pytest.mark.pure

TEXT = SELECT + add(1) + command(b"SET", b"key", b"value" * 30) + fetch(1) + add(2)


def split_regions(text: bytes) -> tuple[regions.FileRegions, bytes]:
    """Part a text that may be put right, and return what it became."""
    mapped = mmap.mmap(-1, len(text))
    mapped[:] = text
    return regions.split_regions(mapped, units.KNOWN_COMMANDS), mapped[:]  # type: ignore[arg-type]


@pytest.mark.slow
def test_corrects_most_single_frame_bytes_and_none_wrongly():
    right = shown = 0
    for offset in range(len(TEXT)):
        text = TEXT[:offset] + bytes((TEXT[offset] ^ 0x04,)) + TEXT[offset + 1 :]
        result, after = split_regions(text)
        if result.corrections:
            assert after == TEXT, offset
            assert not result.gaps, offset
            right += 1
        shown += bool(result.corrections or result.gaps)
    assert right > 0.9 * shown > 200


@pytest.mark.parametrize("size", [2, 40])
def test_multiple_wrong_bytes_are_treated_as_gap(size):
    offset = TEXT.index(b"$3\r\nkey")
    result, after = split_regions(TEXT[:offset] + b"\xff" * size + TEXT[offset + size :])
    assert result.corrections == ()
    assert len(result.gaps) == 1
    assert after[offset : offset + size] == b"\xff" * size
