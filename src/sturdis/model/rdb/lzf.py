"""Decompresses LZF, the algorithm that Redis uses for long strings.

The input is a sequence of literals, `000LLLLL` followed by L + 1 bytes, and back references,
`LLLooooo [LLLLLLLL] oooooooo`, which copy L + 2 bytes from o + 1 bytes before.
"""

_LITERAL_CONTROL_LIMIT = 0x20
"""Control bytes below this value start a literal run."""
_EXTENDED_LENGTH_MARKER = 7
"""Marker indicating that a back reference's length continues in the next byte."""


def decompress(data: bytes, size: int) -> bytes:
    """Decompress `data` to exactly `size` bytes.

    Raises:
        ValueError: The data is corrupt or the decompressed size does not match.
    """
    output = bytearray()
    offset = 0
    end = len(data)
    try:
        while offset < end:
            control = data[offset]
            offset += 1
            if control < _LITERAL_CONTROL_LIMIT:
                stop = offset + control + 1
                output += data[offset:stop]
                offset = stop
                continue
            length = control >> 5
            if length == _EXTENDED_LENGTH_MARKER:
                length += data[offset]
                offset += 1
            length += 2
            distance = ((control & 0x1F) << 8 | data[offset]) + 1
            offset += 1
            start = len(output) - distance
            if start < 0:
                raise ValueError("damaged LZF data: invalid back reference")
            if length <= distance:
                output += output[start : start + length]
            else:  # the copy overlaps itself
                output += (output[start:] * (length // distance + 1))[:length]
    except IndexError:
        raise ValueError("damaged LZF data: unexpected end of input") from None
    if offset != end or len(output) != size:
        raise ValueError("damaged LZF data: size mismatch")
    return bytes(output)
