"""The manifest of a multi-part AOF: one line for each file.

    file appendonly.aof.2.base.rdb seq 2 type b
    file appendonly.aof.3.incr.aof seq 3 type i

The parser is exactly as strict as Redis. Unknown keys are preserved.
"""

import re
from enum import Enum

from msgspec import Struct

_WORD_PATTERN = re.compile(
    rb"""(?P<plain>[^ \n\r\t"']*)
         (?:"(?P<double>(?:\\.|[^"\\])*)"|'(?P<single>(?:\\'|[^'])*)')?
         (?=[ \n\r\t\v\f]|\Z)""",
    re.VERBOSE | re.DOTALL,
)
_WHITESPACE_PATTERN = re.compile(rb"[ \n\r\t\v\f]*")
_ESCAPE_PATTERN = re.compile(rb"\\(?:x(?P<code>[0-9a-fA-F]{2})|(?P<letter>.))", re.DOTALL)
_UNESCAPE_TABLE = {b"n": b"\n", b"r": b"\r", b"t": b"\t", b"b": b"\b", b"a": b"\a"}
_ESCAPE_TABLE = {byte[0]: b"\\" + letter for letter, byte in _UNESCAPE_TABLE.items()}
_ESCAPE_TABLE |= {ord('"'): b'\\"', ord("\\"): b"\\\\"}


def split_words(line: bytes) -> list[bytes]:
    """Split a line into words, with Redis' quoting rules.

    Raises:
        ValueError: A quote is not closed, or text follows the closing quote.
    """
    words = []
    offset = _skip_blanks(line, 0)
    while offset < len(line):
        word = _WORD_PATTERN.match(line, offset)
        if word is None:
            raise ValueError("a quote is not closed, or is not followed by a space")
        double = _ESCAPE_PATTERN.sub(_unescape, word["double"] or b"")
        single = (word["single"] or b"").replace(b"\\'", b"'")
        words.append(word["plain"] + double + single)
        offset = _skip_blanks(line, word.end())
    return words


def quote_word(word: bytes) -> bytes:
    """Quote a word if necessary so that it round-trips through `split_words`."""
    if word and all(0x21 <= byte <= 0x7E and byte not in b"\"'\\" for byte in word):  # noqa: PLR2004  printable
        return word
    return b'"' + b"".join(map(_escape_byte, word)) + b'"'


def _skip_blanks(line: bytes, offset: int) -> int:
    blanks = _WHITESPACE_PATTERN.match(line, offset)
    return offset if blanks is None else blanks.end()


def _unescape(escape: re.Match[bytes]) -> bytes:
    if escape["code"] is not None:
        return bytes.fromhex(escape["code"].decode())
    letter: bytes = escape["letter"]
    return _UNESCAPE_TABLE.get(letter, letter)


def _escape_byte(byte: int) -> bytes:
    if byte in _ESCAPE_TABLE:
        return _ESCAPE_TABLE[byte]
    return bytes((byte,)) if 0x20 <= byte <= 0x7E else b"\\x%02x" % byte  # noqa: PLR2004  printable


MAX_LINE_BYTES = 1024
"""Size of the Redis line buffer, including the newline. Any excess is read as a separate line."""

REQUIRED_KEYS = (b"file", b"seq", b"type")

_LINE_PATTERN = re.compile(rb"[^\n]{0,%d}\n|[^\n]{1,%d}" % (MAX_LINE_BYTES - 1, MAX_LINE_BYTES))
_NUMBER_PATTERN = re.compile(rb"[ \n\r\t\v\f]*[+-]?[0-9]+")  # what atoll(3) reads


class FileKind(Enum):
    """The role of a file in a multi-part AOF."""

    BASE = "b"
    INCREMENT = "i"
    HISTORY = "h"
    """Superseded by a rewrite and pending deletion by the server."""


class ManifestEntry(Struct, frozen=True):
    """One line of the manifest."""

    name: bytes
    sequence: int
    kind: FileKind
    others: tuple[tuple[bytes, bytes], ...] = ()
    """Key-value pairs other than file, seq and type, such as startoffset in Redis 8."""


class Manifest(Struct, frozen=True):
    """The files that make up a multi-part AOF, in manifest order."""

    entries: tuple[ManifestEntry, ...]

    @property
    def base(self) -> ManifestEntry | None:
        """The base file, which is loaded first, or None if there is no base."""
        return next((entry for entry in self.entries if entry.kind is FileKind.BASE), None)

    @property
    def increments(self) -> tuple[ManifestEntry, ...]:
        """The incremental files in load order; the server appends to the last."""
        return tuple(entry for entry in self.entries if entry.kind is FileKind.INCREMENT)

    @property
    def active_files(self) -> tuple[ManifestEntry, ...]:
        """The files that a server loads, in order."""
        return (*((self.base,) if self.base else ()), *self.increments)

    def write(self) -> bytes:
        """Serialize the manifest in the format that Redis writes."""
        return b"".join(map(_format_entry, self.entries))


class ManifestError(ValueError):
    """Raised for an invalid manifest. Includes the 1-based line number and the reason."""

    def __init__(self, line: int, problem: str) -> None:
        super().__init__(f"line {line}: {problem}")
        self.line = line
        self.problem = problem


def parse(text: bytes) -> Manifest:
    """Parse the contents of a manifest file.

    Raises:
        ManifestError: Redis would reject the manifest.
    """
    if not text:
        raise ManifestError(1, "the manifest is empty")
    entries: list[ManifestEntry] = []
    for number, line in enumerate(_LINE_PATTERN.findall(text), start=1):
        if line.startswith(b"#"):
            continue
        try:
            entry = _parse_entry(line)
            _validate_order(entry, entries)
        except ValueError as error:
            raise ManifestError(number, str(error)) from error
        entries.append(entry)
    return Manifest(tuple(entries))


def _parse_entry(line: bytes) -> ManifestEntry:
    if b"\n" not in line.partition(b"\0")[0]:
        raise ValueError(
            f"the line is longer than {MAX_LINE_BYTES} bytes, is truncated, or contains a zero byte"
        )
    fields = split_words(line.strip(b" \t\r\n"))
    if len(fields) < 2 * len(REQUIRED_KEYS) or len(fields) % 2:
        raise ValueError("expected key-value pairs that include file, seq and type")
    pairs = tuple(
        (key.lower(), value) for key, value in zip(fields[::2], fields[1::2], strict=True)
    )
    values = dict(pairs)
    missing = [key.decode() for key in REQUIRED_KEYS if not values.get(key)]
    if missing:
        raise ValueError(
            f"{' and '.join(missing)} {'is' if len(missing) == 1 else 'are'} missing or empty"
        )
    return ManifestEntry(
        _validate_file_name(values[b"file"]),
        _parse_sequence(values[b"seq"]),
        _parse_kind(values[b"type"]),
        tuple(pair for pair in pairs if pair[0] not in REQUIRED_KEYS),
    )


def _validate_file_name(name: bytes) -> bytes:
    if b"/" in name or b"\\" in name or b"\0" in name:
        raise ValueError("the file name is a path or contains a zero byte")
    return name


def _parse_sequence(text: bytes) -> int:
    number = _NUMBER_PATTERN.match(text)
    if number is None or not int(number[0]):
        raise ValueError("seq must be a nonzero number")
    return int(number[0])


def _parse_kind(text: bytes) -> FileKind:
    try:
        return FileKind(text[:1].decode("latin-1"))
    except ValueError:
        raise ValueError("type must be b, h or i") from None


def _validate_order(entry: ManifestEntry, before: list[ManifestEntry]) -> None:
    if entry.kind is FileKind.BASE and any(item.kind is FileKind.BASE for item in before):
        raise ValueError("only one base file is allowed")
    if entry.kind is FileKind.INCREMENT:
        last = max((item.sequence for item in before if item.kind is FileKind.INCREMENT), default=0)
        if entry.sequence <= last:
            raise ValueError(
                f"the incremental files are out of order: seq {entry.sequence} comes after {last}"
            )


def _format_entry(entry: ManifestEntry) -> bytes:
    sequence = str(entry.sequence).encode()
    kind = entry.kind.value.encode()
    required_pairs = zip(REQUIRED_KEYS, (entry.name, sequence, kind), strict=True)
    pairs = (
        b"%b %b" % (quote_word(key), quote_word(value))
        for key, value in (*required_pairs, *entry.others)
    )
    return b" ".join(pairs) + b"\n"
