"""Finds the valid prefix of an AOF, and classifies the bytes after it, in one streaming pass.

The safe end is the end of the last complete unit: an annotation, a command, or a MULTI/EXEC
transaction. A file truncated at that point can be loaded and appended to. If it is truncated
anywhere else, Redis may treat later writes as part of the open transaction. See
docs/decisions/persistence.md#guard.
"""

import re
from collections.abc import Callable, Iterable, Mapping
from enum import Enum

from msgspec import Struct

from sturdis.model.aof import resp

MIN_FAST_PATH_BYTES = 1 << 20
"""Minimum file size at which compiling the fast-path regex is worthwhile."""


MAX_NAME_BYTES = 20
"""Number of bytes needed to identify a command name."""


class TailKind(Enum):
    """Classification of the data after the last safe truncation point."""

    NONE = "nothing"
    TORN_COMMAND = "the beginning of a command"
    OPEN_TRANSACTION = "a transaction without its EXEC"
    NULS = "zero bytes, as a power cut leaves them"
    CORRUPT = "bytes that an interrupted write does not explain"


class AofScanResult(Struct, frozen=True):
    """The result of scanning one file. Offsets are in bytes from its start."""

    size: int
    safe_end: int
    tail: TailKind
    fault: int
    """Offset of the first invalid byte, or the file size if the file is only truncated."""

    @property
    def tail_size(self) -> int:
        """The number of bytes after the safe end."""
        return self.size - self.safe_end

    def behind(self, start: int) -> "AofScanResult":
        """Return this result with its offsets shifted by `start` bytes."""
        return AofScanResult(
            start + self.size, start + self.safe_end, self.tail, start + self.fault
        )


MAX_BULK_BYTES = 512 << 20
"""The default `proto-max-bulk-len`: the longest argument that servers accept, in bytes."""


class CommandScanResult(Struct, frozen=True):
    """The result of scanning up to the first command that a server would reject."""

    scan: AofScanResult
    command: int
    """Offset of the command in which the scan stopped."""
    in_transaction: bool
    """Whether the scan stopped inside a transaction."""


def scan_valid_commands(
    chunks: Iterable[bytes],
    arities: Mapping[bytes, int],
    is_other: Callable[[bytes], bool] = lambda _name: False,
) -> CommandScanResult:
    """Scan like `scan`, but also check names and arities, and stop at the first invalid byte.

    Args:
        chunks: The file contents, in chunks of any size.
        arities: Arity by uppercase command name, as reported by COMMAND. This is the
            word count, or a minimum if negative. Arguments longer than
            `MAX_BULK_BYTES` are invalid.
        is_other: Returns whether a name missing from `arities` is a valid command.
            Receives the first `MAX_NAME_BYTES` of the name in uppercase.
    """
    scanner = _Scanner(arities, is_other)
    for chunk in chunks:
        scanner.feed(chunk)
        if scanner.stopped:
            break
    return CommandScanResult(scanner.finish(), scanner.command, scanner.in_transaction)


def scan(chunks: Iterable[bytes], *, strict: bool = False) -> AofScanResult:
    """Scan a file that arrives in chunks of any size.

    Memory use is two chunks, or the longest argument if that is larger.

    Args:
        chunks: The file contents.
        strict: Also reject a corrupt CR or LF between values, which Redis ignores.
    """
    scanner = _Scanner(strict=strict)
    for chunk in chunks:
        scanner.feed(chunk)
    return scanner.finish()


def count_torn_bytes(chunks: Iterable[bytes]) -> int:
    """Return the size of the incomplete command at the end of `chunks`."""
    scanner = _Scanner(strict=False)
    for chunk in chunks:
        scanner.feed(chunk)
    return scanner.torn_bytes


class _InvalidByteError(Exception):
    """An invalid byte at file offset `at`."""

    def __init__(self, at: int) -> None:
        super().__init__(at)
        self.at = at


class _IncompleteError(Exception):
    """The buffer ends partway through a line or argument that needs `wanted` bytes in total."""

    def __init__(self, wanted: int) -> None:
        super().__init__(wanted)
        self.wanted = wanted


class _Scanner:
    def __init__(
        self,
        arities: Mapping[bytes, int] | None = None,
        is_other: Callable[[bytes], bool] | None = None,
        *,
        strict: bool = True,
    ) -> None:
        self._count_line = resp.COUNT_PATTERN if strict else resp.READ_COUNT_PATTERN
        self._length_line = resp.LENGTH_PATTERN if strict else resp.READ_LENGTH_PATTERN
        self._separator = None if strict else resp.READ_SEPARATOR_PATTERN
        self._arities = arities
        self._is_other = is_other
        self._fast_pattern: re.Pattern[bytes] | None = None
        self._size = 0
        self._start = 0
        """File offset of the buffer; everything before it has been scanned."""
        self._buffer: list[bytes] = []
        self._bytes_needed = 1
        self.command = 0
        """The offset of the current command. The next three attributes describe it too."""
        self._count = 0
        self._remaining_args = 0
        self._name: bytes | None = None
        self.in_transaction = False
        self._annotation_at: int | None = None
        """Offset of the first annotation inside the transaction."""
        self._safe_end = 0
        self._error_offset: int | None = None
        self._only_nuls = True
        """Whether every byte from the error offset onward is NUL."""

    @property
    def stopped(self) -> bool:
        """Whether an invalid byte was found."""
        return self._error_offset is not None

    @property
    def torn_bytes(self) -> int:
        """The size of the incomplete last command."""
        return self._size - self.command if self._remaining_args else 0

    def feed(self, chunk: bytes) -> None:
        """Scan the next chunk of the file."""
        self._size += len(chunk)
        if self._error_offset is not None:
            self._only_nuls = self._only_nuls and not chunk.strip(b"\0")
            return
        self._buffer.append(chunk)
        if self._size - self._start >= self._bytes_needed:
            self._read(b"".join(self._buffer))

    def _read(self, buffer: bytes) -> None:
        offset = 0
        try:
            while True:
                if self._remaining_args:
                    offset = self._read_arguments(buffer, offset)
                    self._end_command(buffer, offset)
                else:
                    offset = self._skip_short_commands(buffer, offset)
                    offset = self._read_header(buffer, offset)
        except _IncompleteError as incomplete:
            self._buffer = [buffer[offset:]]
            self._bytes_needed = incomplete.wanted
            self._start += offset
        except _InvalidByteError as fault:
            self._buffer = []
            self._error_offset = fault.at
            self._only_nuls = not buffer[max(0, fault.at - self._start) :].strip(b"\0")

    def _skip_short_commands(self, buffer: bytes, offset: int) -> int:
        if self._size < MIN_FAST_PATH_BYTES:
            return offset
        if self._fast_pattern is None:
            names = None if self._arities is None else tuple(self._arities.items())
            self._fast_pattern = resp.compile_short_commands(names)
        match = self._fast_pattern.match(buffer, offset)
        end = offset if match is None else match.end()
        if end > offset:
            self._advance_safe_end(end)
        return end

    def _read_header(self, buffer: bytes, offset: int) -> int:
        """Consume an annotation, or the header of a command."""
        if buffer[offset : offset + 1] == b"#":
            end = self._match_line(resp.ANNOTATION_PATTERN, buffer, offset).end()
            if self.in_transaction and self._annotation_at is None:
                self._annotation_at = self._start + offset
            self._advance_safe_end(end)
            return end
        count = self._match_line(self._count_line, buffer, offset)
        self.command, self._count, self._name = self._start + offset, int(count[1]), None
        self._remaining_args = self._count
        return count.end()

    def _read_arguments(self, buffer: bytes, offset: int) -> int:
        """Consume the complete arguments of the current command."""
        missing = self._remaining_args
        match_length = self._length_line.match
        while missing and (length := match_length(buffer, offset)):
            end = length.end() + int(length[1])
            if buffer[end : end + 2] != resp.CRLF and not self._is_tolerated_terminator(
                buffer, end
            ):
                break
            if self._name is None:
                name_end = min(end, length.end() + MAX_NAME_BYTES)
                self._name = buffer[length.end() : name_end].upper()
            offset = end + 2
            missing -= 1
        self._remaining_args = missing
        return offset

    def _is_tolerated_terminator(self, buffer: bytes, at: int) -> bool:
        """Return whether servers accept these two bytes in place of an argument's CRLF."""
        return self._separator is not None and self._separator.match(buffer, at) is not None

    def _end_command(self, buffer: bytes, offset: int) -> None:
        if self._remaining_args:
            length = self._match_line(self._length_line, buffer, offset)
            end = length.end() + int(length[1])
            ending = buffer[end : end + 2]
            if self._arities is not None and int(length[1]) > MAX_BULK_BYTES:
                raise _InvalidByteError(self._start + offset)
            is_short = len(ending) == 1 and self._is_tolerated_terminator(ending + b"\n", 0)
            if is_short or resp.CRLF.startswith(ending):
                raise _IncompleteError(end + 2 - offset)
            raise _InvalidByteError(self._start + end + (ending[:1] == b"\r"))
        is_known = self._arities is None or self._has_valid_arity(self._arities)
        if not is_known or resp.is_forbidden_command(self._name or b""):
            raise _InvalidByteError(self.command)
        if self._name in (b"MULTI", b"EXEC"):
            if self.in_transaction == (self._name == b"MULTI"):
                raise _InvalidByteError(self.command)
            self.in_transaction = not self.in_transaction
            self._annotation_at = None
        self._advance_safe_end(offset)

    def _has_valid_arity(self, arities: Mapping[bytes, int]) -> bool:
        name = self._name or b""
        arity = arities.get(name)
        if arity is None:
            return self._is_other is not None and self._is_other(name)
        return self._count == arity or self._count >= -arity > 0

    def _advance_safe_end(self, end: int) -> None:
        if not self.in_transaction:
            self._safe_end = self._start + end

    def _match_line(
        self, pattern: re.Pattern[bytes], buffer: bytes, offset: int
    ) -> re.Match[bytes]:
        match = pattern.match(buffer, offset)
        if match is not None:
            return match
        beginning = resp.PARTIAL_LINE_PATTERNS[pattern].match(buffer, offset)
        valid_end = offset if beginning is None else beginning.end()
        if valid_end == len(buffer):
            raise _IncompleteError(valid_end - offset + 1)
        raise _InvalidByteError(self._start + valid_end)

    def finish(self) -> AofScanResult:
        """Return the scan result. Call this after feeding the entire file."""
        corrupt_at = self._find_corruption()
        if corrupt_at is not None:
            return AofScanResult(self._size, self._safe_end, TailKind.CORRUPT, corrupt_at)
        if self._error_offset is not None:
            return AofScanResult(self._size, self._safe_end, TailKind.NULS, self._error_offset)
        tail = TailKind.OPEN_TRANSACTION if self.in_transaction else TailKind.TORN_COMMAND
        if self._safe_end == self._size:
            tail = TailKind.NONE
        return AofScanResult(self._size, self._safe_end, tail, self._size)

    def _find_corruption(self) -> int | None:
        """Return the offset of damage that an interrupted last write cannot explain, if any."""
        if self._annotation_at is not None:  # a transaction is a single write with one timestamp
            return self._annotation_at
        if self._error_offset is not None:
            return None if self._only_nuls else self._error_offset
        inside = (
            resp.EMBEDDED_COMMAND_PATTERN.search(b"".join(self._buffer))
            if self._remaining_args
            else None
        )
        return None if inside is None else self._start + inside.start() + len(resp.CRLF)
