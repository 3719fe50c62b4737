"""Split the replication stream into units (single commands or MULTI/EXEC blocks)."""

import re

from sturdis.data.archive.stream.parsing import (
    NON_WRITE_COMMANDS,
    StreamError,
)
from sturdis.model.aof import resp

MAX_NON_WRITE_BYTES = 256 << 10
"""Size at which a segment is flushed even if it only has non-writes such as PING or PUBLISH."""


class ReplicationBuffer:
    """Buffer of replication bytes that are not uploaded yet.

    Args:
        start: Replication offset of the first byte.
        db: The database selected at that offset.
    """

    def __init__(self, start: int, db: int) -> None:
        self.start = start
        self.first_db = self.db = self._next_db = db
        """The databases that are selected at `start`, and at the end of the last complete unit."""
        self.has_data = False
        """Whether any complete unit in the buffer changes data."""
        self.is_awaited = False
        """Whether the last command was REPLCONF GETACK, meaning a client is blocked in WAIT."""
        self._buffer = bytearray()
        self._complete = 0
        """Number of buffered bytes that form complete commands or transactions."""
        self._parse_offset = 0
        self._remaining_args = 0
        self._args: list[bytes] = []
        """The current command's name and first argument, truncated."""
        self._in_transaction = self._transaction_has_data = False

    def __len__(self) -> int:
        return len(self._buffer)

    @property
    def end(self) -> int:
        """End offset of the last complete command or transaction."""
        return self.start + self._complete

    def feed(self, chunk: bytes) -> None:
        """Append replication data to the buffer.

        Raises:
            StreamError: The data cannot be parsed as commands.
        """
        self._buffer += chunk
        while self._skip_command():
            self._end_command()

    def pop_complete(self) -> bytes:
        """Remove and return the complete units from the buffer."""
        data = bytes(memoryview(self._buffer)[: self._complete])
        del self._buffer[: self._complete]
        self.start += self._complete
        self.first_db = self.db
        self._parse_offset -= self._complete
        self._complete = 0
        self.has_data = self.is_awaited = False
        return data

    def _skip_command(self) -> bool:
        """Skip the rest of the current command; return whether it is complete."""
        buffer = self._buffer
        offset = self._parse_offset
        if not self._remaining_args:
            count = resp.COUNT_PATTERN.match(buffer, offset)
            if count is None:
                self._require_prefix(resp.COUNT_PATTERN, offset)
                return False
            self._remaining_args, self._args, offset = int(count[1]), [], count.end()
        missing = self._remaining_args
        match_length = resp.LENGTH_PATTERN.match
        size = len(buffer)
        while missing:
            length = match_length(buffer, offset)
            if length is None:
                self._require_prefix(resp.LENGTH_PATTERN, offset)
                break
            start = length.end()
            end = start + int(length[1])
            if end + 2 > size:
                break
            if len(self._args) < 2:  # noqa: PLR2004  the name, and the database of a SELECT
                self._args.append(bytes(buffer[start : min(end, start + 20)]))
            offset = end + 2
            missing -= 1
        self._parse_offset = offset
        self._remaining_args = missing
        return not missing

    def _require_prefix(self, kind: re.Pattern[bytes], offset: int) -> None:
        match = resp.PARTIAL_LINE_PATTERNS[kind].match(self._buffer, offset)
        if match is None or match.end() != len(self._buffer):
            raise StreamError(self.start + offset)

    def _end_command(self) -> None:
        name = self._args[0].upper()
        if name == b"SELECT":
            self._next_db = int(self._args[1])
        elif name == b"MULTI":
            self._in_transaction = True
        elif name == b"EXEC":
            self._in_transaction = False
            name = b"" if self._transaction_has_data else b"PING"
            self._transaction_has_data = False
        elif self._in_transaction:
            self._transaction_has_data |= name not in NON_WRITE_COMMANDS
        if not self._in_transaction:
            self._complete, self.db = self._parse_offset, self._next_db
            self.has_data |= name not in NON_WRITE_COMMANDS
            self.is_awaited = name == b"REPLCONF"


def encode_select(db: int) -> bytes:
    """Encode a SELECT command as RESP."""
    number = b"%d" % db
    return b"*2\r\n$6\r\nSELECT\r\n$%d\r\n%b\r\n" % (len(number), number)
