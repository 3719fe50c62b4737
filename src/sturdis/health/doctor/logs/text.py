"""Splits a log into blocks of bounded size, and normalizes their text for searching."""

import codecs
import re
import string
from collections.abc import Iterable, Iterator
from itertools import chain

from msgspec import Struct

BLOCK_SIZE = 64 * 1024
"""Maximum number of bytes searched at once. A longer line is searched in pieces."""

LOOKAHEAD_BYTES = 4096
"""Overlap with the next block, so that stack traces and split lines are not cut off."""

MAX_CONTROL_CHAR_RATIO = 0.04
"""Control character ratio above which a block is treated as binary. Compressed data is ~0.09."""

_CONTROL_BYTES = bytes([*range(1, 7), *range(14, 27), *range(28, 32), 127])
_NORMALIZE_TABLE = bytes(
    1 if byte in _CONTROL_BYTES else byte for byte in bytes(range(256)).lower()
)
"""Translation table that lowercases letters and maps control characters to 0x01 in one pass."""

_ANSI_COLOR_PATTERN = re.compile(rb"\[[0-9;]{1,24}m")
"""Matches an ANSI color code without the ESC byte, which is lost in pasted text and escaped in
JSON."""
_ESCAPE_PATTERN = re.compile(rb"\\(?:[nrt]|u[0-9a-f]{4}|x[0-9a-f]{2}|033)")
_HTML_ENTITY_PATTERN = re.compile(rb"&(?:#x?[0-9a-f]{2,4}|quot|apos|gt|lt|nbsp);")


class LogBlock(Struct, frozen=True):
    """A lowercase chunk of a log, with color codes and escapes removed."""

    text: bytes
    end: int
    """Offset in `text` where the next block starts."""
    line: int
    """The line number at which the block starts."""
    breaks: int
    """The number of line breaks before `end`."""
    raw: bytes
    """The same lines as `text`, before normalization."""
    behind: bytes
    """The raw bytes at the end of the previous block."""

    @property
    def is_binary(self) -> bool:
        """Whether the block contains binary data, such as gzip appended to a plain log."""
        if b"\x01" in self.text:
            is_dense = self.text.count(b"\x01") > MAX_CONTROL_CHAR_RATIO * len(self.text)
            if is_dense or re.search(rb"\x1f\x8b\x08|PK\x03\x04|\xfd7zXZ|1AY&SY", self.raw):
                return True
        if self.raw.isascii():
            return False
        return 3 * self.raw.decode(errors="replace").count("\ufffd") > len(self.raw)


def iter_blocks(chunks: Iterable[bytes]) -> Iterator[LogBlock]:
    """Yield a log in blocks that end at a line break, unless a line is longer than a block."""
    pending = bytearray()
    lookbehind = b""
    line = 1
    for chunk in chunks:
        pending += chunk
        while len(pending) >= BLOCK_SIZE + LOOKAHEAD_BYTES:
            cut = (
                pending.rfind(b"\n", 0, BLOCK_SIZE) + 1
                or pending.rfind(b" ", 0, BLOCK_SIZE) + 1
                or BLOCK_SIZE
            )
            raw = bytes(pending[: cut + LOOKAHEAD_BYTES])
            del pending[:cut]
            body = normalize_text(raw[:cut])
            breaks = body.count(b"\n")
            yield LogBlock(
                text=body + normalize_text(raw[cut:]),
                end=len(body),
                line=line,
                breaks=breaks,
                raw=raw,
                behind=lookbehind,
            )
            lookbehind = raw[max(0, cut - LOOKAHEAD_BYTES) : cut]
            line += breaks
    body = normalize_text(bytes(pending))
    if body.strip() or line > 1:
        yield LogBlock(
            text=body,
            end=len(body),
            line=line,
            breaks=body.count(b"\n"),
            raw=bytes(pending),
            behind=lookbehind,
        )


def clean_chunks(chunks: Iterator[bytes]) -> Iterator[bytes]:
    """Remove NULs and a byte order mark, and convert CR line endings to LF.

    logrotate's copytruncate leaves NULs. Removing them also turns ASCII text in UTF-16 into ASCII.
    """
    stripped = (chunk.translate(None, b"\0") for chunk in chunks)
    first = next(stripped, b"").removeprefix(codecs.BOM_UTF8).lstrip(codecs.BOM_UTF16)
    for chunk in chain([first], stripped):
        yield chunk if b"\n" in first or b"\n" in chunk else chunk.replace(b"\r", b"\n")


def normalize_text(raw: bytes) -> bytes:
    """Lowercase text and replace color codes, escapes and HTML entities with spaces."""
    text = raw.translate(_NORMALIZE_TABLE)
    if b"[" in text:
        text = _ANSI_COLOR_PATTERN.sub(b" ", text)
    if b"\\" in text:
        text = _ESCAPE_PATTERN.sub(b" ", text)
    return _HTML_ENTITY_PATTERN.sub(b" ", text) if b"&" in text else text


_STEM_CHARS = (string.ascii_lowercase + "\n").encode()
_STEM_TABLE = bytes(byte if byte in _STEM_CHARS else ord(" ") for byte in range(256))
_HEX_DIGITS = b"0123456789abcdef"


def extract_stems(lowered: bytes) -> bytes:
    """Return space-separated words with hex digits removed (`connect` becomes `onnt`).

    Most log lines are identical once timestamps, numbers and IDs are removed, so duplicates are
    dropped.
    """
    lines = set(lowered.translate(_STEM_TABLE, _HEX_DIGITS).split(b"\n"))
    return b" %s " % b" ".join(lines)
