"""Fix a single corrupt byte in a command's RESP framing or name.

The framing is redundant: each argument has its length before it and a CRLF after it, and the last
argument ends where the next command begins. So one wrong byte is detectable, and often only one
replacement makes the command valid. Servers ignore some such bytes, and a repair must not lose what
they would load.
"""

import mmap
import re
from collections.abc import Iterator, Mapping
from dataclasses import dataclass

from sturdis.model.aof import resp

_FRAMING_BYTES = b"\r\n*$0123456789"
"""Bytes that can appear in RESP framing."""

_NEXT_COMMAND_PATTERN = re.compile(rb"\*[1-9][0-9]{0,9}\r\n\$|#|\Z")
"""Matches the start of the next command or annotation, or the end of the file."""


@dataclass(frozen=True)
class FrameCorrection:
    """A corrected byte."""

    at: int
    wrong: int
    right: int


def correct_byte(
    text: mmap.mmap, start: int, fault: int, arities: Mapping[bytes, int]
) -> FrameCorrection | None:
    """Fix one byte in place and return the correction, or None if there is no unique fix.

    Args:
        text: A writable mmap. Use `mmap.ACCESS_COPY` to leave the file unchanged.
        start: Offset of the corrupt command.
        fault: Offset of the first invalid byte.
        arities: Known command arities. See `model/aof/scan.scan_valid_commands`.
    """
    if _is_valid(text, start, arities):  # valid by itself, but in the wrong place
        return None
    fixes = [
        (offset, byte)
        for offset, replacements in _iter_candidate_fixes(text, start, fault, arities)
        for byte in replacements
        if byte != text[offset]
        and _is_valid_after_fix(text, start, arities, offset=offset, byte=byte)
    ]
    if len(fixes) != 1:
        return None
    offset, new_byte = fixes[0]
    old_byte = text[offset]
    text[offset] = new_byte
    return FrameCorrection(offset, old_byte, new_byte)


def _iter_candidate_fixes(
    text: mmap.mmap, start: int, fault: int, arities: Mapping[bytes, int]
) -> Iterator[tuple[int, bytes]]:
    """Yield each possibly corrupt offset with the replacement bytes to try."""
    count = resp.COUNT_PATTERN.match(text, start)
    offsets = {fault, fault - 1}
    if count is not None:
        offsets.update(range(*count.span(1)))
        offset = count.end()
        name = None
        last = count
        for _ in range(int(count[1])):
            length = resp.LENGTH_PATTERN.match(text, offset)
            if length is None:
                break
            last = length
            offset = length.end() + int(length[1]) + len(resp.CRLF)
            name = name or (length.end(), offset - len(resp.CRLF))
            if text[offset - len(resp.CRLF) : offset] != resp.CRLF:
                break
        offsets.update(range(*last.span(1)))
        if name is not None and name[1] - name[0] < resp.MAX_SHORT_ARG_BYTES:
            yield from _iter_name_fixes(name[0], text[slice(*name)].upper(), arities)
    yield from (
        (offset, _FRAMING_BYTES) for offset in sorted(offsets) if start <= offset < len(text)
    )


def _iter_name_fixes(
    offset: int, name: bytes, arities: Mapping[bytes, int]
) -> Iterator[tuple[int, bytes]]:
    """Yield (offset, letter) for each single-byte fix that makes `name` a known command."""
    if name in arities:
        return
    for known_name in arities:
        if len(known_name) == len(name):
            differing = [index for index in range(len(name)) if known_name[index] != name[index]]
            if len(differing) == 1:
                index = differing[0]
                yield offset + index, known_name[index : index + 1]


def _is_valid_after_fix(
    text: mmap.mmap, start: int, arities: Mapping[bytes, int], offset: int, byte: int
) -> bool:
    """Return whether the command at `start` would be valid after replacing one byte."""
    original = text[offset]
    text[offset] = byte
    is_valid = _is_valid(text, start, arities)
    text[offset] = original
    return is_valid


def _is_valid(text: mmap.mmap, start: int, arities: Mapping[bytes, int]) -> bool:
    """Return whether `start` points to a known command followed by another command or EOF."""
    count = resp.COUNT_PATTERN.match(text, start)
    if count is None:
        return False
    offset = count.end()
    name = b""
    for _ in range(int(count[1])):
        length = resp.LENGTH_PATTERN.match(text, offset)
        if length is None:
            return False
        offset = length.end() + int(length[1])
        if text[offset : offset + len(resp.CRLF)] != resp.CRLF:
            return False
        name = name or text[length.end() : offset].upper()
        offset += len(resp.CRLF)
    arity = arities.get(name, 0)
    matches_arity = int(count[1]) == arity or int(count[1]) >= -arity > 0
    return matches_arity and _NEXT_COMMAND_PATTERN.match(text, offset) is not None
