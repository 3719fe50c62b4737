"""Corrects up to three consecutive damaged bytes using the checksum.

As polynomials over GF(2), an intact RDB with its checksum is a multiple of the CRC's P(x). The
remainder of a damaged one is that of the damage alone: D(x) = e(x)·x^t mod P, where e(x) is short
and t is its distance from the end. D is divided by x until only a short polynomial is left. That
happens at the damage, and elsewhere only by chance.

The constant terms of D, D/x, D/x² … are a linear recurring sequence: each bit is the XOR of 32
earlier ones, chosen by P. A short e(x) shows as 40 zeros in a row. Because P(x)² = P(x²), the same
recurrence holds between blocks of bits, so that XORs of large integers produce the sequence at some
300 MB/s.
"""

import mmap
from collections.abc import Iterator
from dataclasses import dataclass
from functools import reduce
from operator import xor

from sturdis.model.rdb import checksum, records
from sturdis.model.rdb.encoding import Data
from sturdis.model.rdb.records import RecordError, UnknownTypeError

MAX_CORRECTED_BYTES = 3
"""The maximum number of damaged bytes that can be corrected.

In a 1 GB file, other damage is mistaken for a three-byte error in 1 in 1,000 cases, and for a
one-byte error in 1 in 60 million. The corrected records must therefore also parse."""

_DEGREE = 64
_CRC_POLYNOMIAL = 1 << _DEGREE | 0xAD93D23594C935A9
"""The CRC-64/Jones polynomial P(x), where bit i is the coefficient of x^i."""
_TAPS = tuple(power for power in range(1, _DEGREE + 1) if _CRC_POLYNOMIAL >> power & 1)

_BLOCK_BITS = 1 << 18
_ZEROS = bytes(4)
"""The search pattern for 40 zero bits in a row, which always include four whole zero bytes."""
_OVERLAP_BYTES = 16
"""Overlap between consecutive search blocks. Large enough for a zero run and the next 64 bits."""


@dataclass(frozen=True)
class ByteCorrection:
    """A correction applied to damaged bytes."""

    offset: int
    damaged: bytes
    restored: bytes


def correct(data: mmap.mmap) -> ByteCorrection | None:
    """Correct up to three consecutive damaged bytes in place.

    Args:
        data: A writable memory map. Use `mmap.ACCESS_COPY` to leave the file unchanged.

    Returns:
        The correction, or None if there is no unique correction that matches the
        checksum and makes the records readable.
    """
    candidates = [
        (end, *damage)
        for end in checksum.iter_possible_ends(data)
        for damage in iter_error_candidates(data, end)
    ]
    if len(candidates) != 1:
        return None
    end, offset, error = candidates[0]
    damaged = data[offset : offset + len(error)]
    restored = bytes(map(xor, damaged, error))
    data[offset : offset + len(error)] = restored
    if _is_readable(data, end, certain=len(error) == 1):
        return ByteCorrection(offset, damaged, restored)
    data[offset : offset + len(error)] = damaged
    return None


def _is_readable(data: Data, end: int, *, certain: bool) -> bool:
    try:
        return checksum.find_end(data) == end
    except UnknownTypeError:
        return certain
    except RecordError:
        return False


def iter_error_candidates(data: Data, end: int) -> Iterator[tuple[int, bytes]]:
    """Yield each error of up to three consecutive bytes that explains a checksum mismatch.

    Args:
        data: The file contents.
        end: The offset just after the checksum.

    Yields:
        The offset of the damage and the XOR mask that corrects it.
    """
    remainder = checksum.compute_residue(data, end)
    if remainder == 0 or not any(data[end - records.CHECKSUM_BYTES : end]):
        return
    for shift, error in _iter_burst_errors(remainder, 8 * end):
        bits = error << shift % 8
        size = (bits.bit_length() + 7) // 8
        offset = end - shift // 8 - size
        if size <= MAX_CORRECTED_BYTES and offset >= 0:
            reflected = (int(f"{byte:08b}"[::-1], 2) for byte in bits.to_bytes(size, "big"))
            yield offset, bytes(reflected)


def _iter_burst_errors(remainder: int, size: int) -> Iterator[tuple[int, int]]:
    """Yield t and e(x) for each short e(x) with e(x)·x^t = D(x) and t below `size`.

    Args:
        remainder: D(x)·x^64 mod P, reflected: the lowest bit for the highest power.
        size: The number of bits in the file.
    """
    window = b""
    start = 0
    for block in _iter_constant_terms(remainder):
        window = window[-_OVERLAP_BYTES:] + block
        last = len(window) - _OVERLAP_BYTES + len(_ZEROS) - 1
        zeros = window.find(_ZEROS, 0, last)
        while zeros >= 0:
            offset = zeros + len(_ZEROS)
            while not window[offset]:  # 64 zeros in a row would mean that D is 0
                offset += 1
            bits = int.from_bytes(window[offset : offset + 9], "little")
            first = (bits & -bits).bit_length() - 1
            error = _recover_polynomial(bits >> first)
            if error < 1 << 8 * MAX_CORRECTED_BYTES:
                yield start + 8 * offset + first - _DEGREE, error
            zeros = window.find(_ZEROS, offset, last)
        start += 8 * (len(window) - _OVERLAP_BYTES)
        if start >= size + _DEGREE:
            return


def _iter_constant_terms(remainder: int) -> Iterator[bytes]:
    """Yield the constant terms of D·x^64, D·x^63, D·x^62 … as an infinite bit stream."""
    power = int(f"{remainder:0{_DEGREE}b}"[::-1], 2)
    blocks = []
    for _ in range(_DEGREE):
        blocks.append(power & 1)
        power = (power ^ _CRC_POLYNOMIAL if power & 1 else power) >> 1
    size = 1
    while size < _BLOCK_BITS:
        for _ in range(_DEGREE):
            blocks.append(_next_block(blocks))
        pairs = zip(blocks[::2], blocks[1::2], strict=True)
        blocks = [low | high << size for low, high in pairs]
        size *= 2
    for block in blocks:
        yield block.to_bytes(size // 8, "little")
    while True:
        blocks = [*blocks[1:], _next_block(blocks)]
        yield blocks[-1].to_bytes(size // 8, "little")


def _next_block(blocks: list[int]) -> int:
    return reduce(xor, [blocks[-tap] for tap in _TAPS])


def _recover_polynomial(terms: int) -> int:
    """Return the polynomial whose repeated division by x has these constant terms."""
    product = reduce(
        xor, (_CRC_POLYNOMIAL << power for power in range(_DEGREE) if terms >> power & 1)
    )
    return product & (1 << _DEGREE) - 1
