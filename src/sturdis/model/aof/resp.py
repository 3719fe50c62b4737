"""The grammar of an AOF as regular expressions, including the prefixes of truncated lines.

A file is a sequence of RESP commands, `*COUNT CRLF` and COUNT times `$LENGTH CRLF BYTES CRLF`, with
annotation lines between them that begin with `#`. The `READ_…` patterns match what servers accept;
the others match what they write.
"""

import re
from collections.abc import Iterator, Sequence
from functools import cache

from msgspec import Struct

CommandArgs = Sequence[bytes]
"""A command name followed by its arguments."""

CRLF = b"\r\n"

COUNT_PATTERN = re.compile(rb"\*([1-9][0-9]{0,9})\r\n")
LENGTH_PATTERN = re.compile(rb"\$(0|[1-9][0-9]{0,18})\r\n")
ANNOTATION_PATTERN = re.compile(rb"#[^\n\0]{0,1021}\n")
"""Matches an annotation line that Redis ignores, such as a `#TS:` timestamp for the following
writes. Redis reads 1023 bytes at a time and treats any excess as a separate line."""

PARTIAL_LINE_PATTERNS = {
    COUNT_PATTERN: re.compile(rb"(?:\*(?:[1-9][0-9]{0,9}\r?)?)?"),
    LENGTH_PATTERN: re.compile(rb"(?:\$(?:(?:0|[1-9][0-9]{0,18})\r?)?)?"),
    ANNOTATION_PATTERN: re.compile(rb"(?:#[^\n\0]{0,1021})?"),
}
"""Maps each line pattern to a pattern that matches its truncated prefixes."""

READ_COUNT_PATTERN = re.compile(rb"\*([1-9][0-9]{0,9})[^\n\x000-9]?\n")
READ_LENGTH_PATTERN = re.compile(rb"\$(0|[1-9][0-9]{0,18})[^\n\x000-9]?\n")
"""Lenient line patterns that match the Redis parser, which accepts any byte in place of the CR."""

PARTIAL_LINE_PATTERNS |= {
    READ_COUNT_PATTERN: re.compile(rb"(?:\*(?:[1-9][0-9]{0,9}[^\n\x000-9]?)?)?"),
    READ_LENGTH_PATTERN: re.compile(rb"(?:\$(?:(?:0|[1-9][0-9]{0,18})[^\n\x000-9]?)?)?"),
}

READ_SEPARATOR_PATTERN = re.compile(rb"\r[^\0]|[^\0\n]\n", re.DOTALL)
"""Matches an argument terminator, which Redis skips without validating.

One corrupt byte is harmless. Two indicate a wrong argument length or trailing null bytes."""

EMBEDDED_COMMAND_PATTERN = re.compile(rb"\r\n\*[1-9][0-9]{0,9}\r\n\$[0-9]{1,19}\r\n")
"""Matches the boundary between two commands."""

FORBIDDEN_COMMANDS = (b"ACL", b"CONFIG", b"DEBUG", b"MIGRATE", b"MODULE", b"REPLICAOF", b"SLAVEOF")
"""Commands that servers never write to an AOF, but would execute when loading one.

They could grant access, run a program, or send the data elsewhere.
"""


def is_forbidden_command(name: bytes) -> bool:
    """Return whether a server could interpret an uppercase name as a forbidden command.

    Servers compare names only up to a NUL byte, if their hashes collide.
    """
    return name.partition(b"\0")[0] in FORBIDDEN_COMMANDS


_NOT_FORBIDDEN_LOOKAHEAD = rb"(?!\$[0-9]+\r\n(?i:%b)[\r\0])" % b"|".join(FORBIDDEN_COMMANDS)

MAX_SHORT_ARG_BYTES = 99
"""Maximum argument size matched by `compile_short_commands`. Large enough for a key containing two
UUIDs."""

MAX_SHORT_COMMAND_ARGS = 14
"""The maximum argument count of a short command, chosen to fit BullMQ's HMSET of a job."""


@cache
def compile_short_commands(names: tuple[tuple[bytes, int], ...] | None = None) -> re.Pattern[bytes]:
    """Return a pattern for a run of short commands with two or more arguments.

    That excludes MULTI and EXEC. A regular expression skips such commands several times faster than
    Python code. Whatever it does not match is parsed by code, so it affects only speed. Compiling
    it takes about 20 ms.

    Args:
        names: Uppercase command names and their arities, or None to allow everything
            except `FORBIDDEN_COMMANDS`.
    """
    argument = _build_short_arg_pattern()
    counts = (
        rb"%d\r\n%b(?>%b){%d}" % (n, first, argument, n - 1)
        for n in range(2, MAX_SHORT_COMMAND_ARGS + 1)
        if (
            first := _NOT_FORBIDDEN_LOOKAHEAD + argument
            if names is None
            else _build_names_pattern(names, n)
        )
    )
    return re.compile(rb"(?>\*(?:%b))*+" % b"|".join(counts), re.DOTALL)


def _build_names_pattern(names: tuple[tuple[bytes, int], ...], count: int) -> bytes:
    """Return the pattern for the names of commands whose arity allows `count` words."""
    by_length: dict[int, list[bytes]] = {}
    for name, arity in names:
        if arity == count or count >= -arity > 0:
            by_length.setdefault(len(name), []).extend((name, name.lower()))
    lengths = (
        rb"%d\r\n(?:%b)" % (length, b"|".join(map(re.escape, sorted(same_length))))
        for length, same_length in sorted(by_length.items())
    )
    return rb"(?>\$(?:%b)\r\n)" % b"|".join(lengths) if by_length else b""


def _build_short_arg_pattern() -> bytes:
    """Return the pattern for one short argument, branching on each digit of its length."""
    branches = (
        rb"%d(?:%b)"
        % (
            first_digit,
            b"|".join((rb"\r\n.{%d}" % first_digit, *_build_two_digit_patterns(first_digit))),
        )
        for first_digit in range(10)
    )
    return rb"\$(?:%b)\r\n" % b"|".join(branches)


def _build_two_digit_patterns(first_digit: int) -> list[bytes]:
    if not 0 < first_digit <= MAX_SHORT_ARG_BYTES // 10:
        return []
    return [rb"%d\r\n.{%d}" % (number, 10 * first_digit + number) for number in range(10)]


MULTI = b"*1\r\n$5\r\nMULTI\r\n"
EXEC = b"*1\r\n$4\r\nEXEC\r\n"

RESTORE_FLUSH_MARKER = b"aSYNC"
"""A distinctive spelling of ASYNC that marks flushes sent by `restore --replace`.

Servers ignore the case but replicate it unchanged, so a reader of the stream can tell that the
flush was intentional."""


class Span(Struct, frozen=True):
    """The byte range [start, end) of a file."""

    start: int
    end: int


class AofLayout(Struct, frozen=True):
    """The structure of the valid prefix of an incremental file."""

    units: tuple[Span, ...]
    """Commands and transactions, in order; annotations are left out."""
    frame: tuple[Span, ...]
    """The RESP framing: argument counts, lengths and terminators."""

    def unit_at(self, offset: int) -> Span | None:
        """Return the command or transaction that holds the byte at `offset`, or None."""
        return next((unit for unit in self.units if unit.start <= offset < unit.end), None)

    def get_framing_offsets(self, start: int) -> list[int]:
        """Return the offsets of all framing bytes at or after `start`."""
        return [
            offset
            for item in self.frame
            for offset in range(item.start, item.end)
            if offset >= start
        ]


def parse_layout(content: bytes) -> AofLayout:
    """Parse the valid prefix of an incremental file."""
    units: list[Span] = []
    frame: list[Span] = []
    offset = 0
    multi_start: int | None = None
    while (end := _find_entry_end(content, offset, frame)) is not None:
        command = content[offset:end]
        if command == MULTI:
            multi_start = offset
        elif command == EXEC and multi_start is not None:
            units.append(Span(multi_start, end))
            multi_start = None
        elif multi_start is None and command[:1] == b"*":
            units.append(Span(offset, end))
        offset = end
    return AofLayout(tuple(units), tuple(frame))


def _find_entry_end(content: bytes, offset: int, frame: list[Span]) -> int | None:
    """Return the end offset of the command or annotation at `offset`, or None if incomplete.

    The framing of a complete command is appended to `frame`.
    """
    if annotation := ANNOTATION_PATTERN.match(content, offset):
        return annotation.end()
    spans = list(_iter_command_framing(content, offset))
    if not spans or spans[-1] is None:
        return None
    frame.extend(span for span in spans if span)
    return max(span.end for span in spans if span)


def _iter_command_framing(content: bytes, offset: int) -> Iterator[Span | None]:
    count = COUNT_PATTERN.match(content, offset)
    if count is None:
        return
    yield Span(offset, count.end())
    offset = count.end()
    for _argument in range(int(count[1])):
        length = LENGTH_PATTERN.match(content, offset)
        end = length.end() + int(length[1]) if length else 0
        if length is None or content[end : end + 2] != CRLF:
            yield None
            return
        yield Span(offset, length.end())
        yield Span(end, end + 2)
        offset = end + 2
