"""The replication stream: where its units end, and what they are."""

import re

from sturdis.aof import resp
from sturdis.archive.stream_commands import NOISE, StreamCommand, StreamError, commands, last_flush

NOISE_BYTES = 256 << 10
"""Bytes of commands that change no data, such as PING and PUBLISH, that make a segment anyway."""

__all__ = [
    "NOISE",
    "NOISE_BYTES",
    "Pending",
    "StreamCommand",
    "StreamError",
    "commands",
    "last_flush",
    "select",
]


class Pending:
    """What has come and is not stored yet.

    Args:
        start: The offset of its first byte.
        db: The database that is selected there.
    """

    def __init__(self, start: int, db: int) -> None:
        self.start = start
        self.first_db = self.db = self._next_db = db
        """The databases that are selected at `start`, and at the end of the last whole unit."""
        self.has_data = False
        """Whether a whole unit in it changes data."""
        self.is_awaited = False
        """Whether a client waits until it is stored: the server asked for our position last."""
        self._held = bytearray()
        self._whole = 0
        """Bytes up to the end of the last whole unit: a command, or MULTI to EXEC."""
        self._at = 0
        self._missing = 0
        self._words: list[bytes] = []
        """The first two of the command at hand, as far as they are short."""
        self._in_transaction = self._transaction_has_data = False

    def __len__(self) -> int:
        return len(self._held)

    @property
    def end(self) -> int:
        """The offset behind the last whole unit."""
        return self.start + self._whole

    def feed(self, chunk: bytes) -> None:
        """Take the next bytes.

        Raises:
            StreamError: They are no commands.
        """
        self._held += chunk
        while self._command():
            self._complete()

    def take(self) -> bytes:
        """Return all whole units, and go on behind them."""
        taken = bytes(memoryview(self._held)[: self._whole])
        del self._held[: self._whole]
        self.start += self._whole
        self.first_db = self.db
        self._at -= self._whole
        self._whole = 0
        self.has_data = self.is_awaited = False
        return taken

    def _command(self) -> bool:
        """Pass over the rest of the command at hand; return whether it is whole."""
        held, at = self._held, self._at
        if not self._missing:
            count = resp.COUNT.match(held, at)
            if count is None:
                self._require_beginning(resp.COUNT, at)
                return False
            self._missing, self._words, at = int(count[1]), [], count.end()
        missing, length_at, size = self._missing, resp.LENGTH.match, len(held)
        while missing:
            length = length_at(held, at)
            if length is None:
                self._require_beginning(resp.LENGTH, at)
                break
            begin = length.end()
            end = begin + int(length[1])
            if end + 2 > size:
                break
            if len(self._words) < 2:  # noqa: PLR2004  the name, and the database of a SELECT
                self._words.append(bytes(held[begin : min(end, begin + 20)]))
            at = end + 2
            missing -= 1
        self._at, self._missing = at, missing
        return not missing

    def _require_beginning(self, kind: re.Pattern[bytes], at: int) -> None:
        match = resp.BEGINNINGS[kind].match(self._held, at)
        if match is None or match.end() != len(self._held):
            raise StreamError(self.start + at)

    def _complete(self) -> None:
        name = self._words[0].upper()
        if name == b"SELECT":
            self._next_db = int(self._words[1])
        elif name == b"MULTI":
            self._in_transaction = True
        elif name == b"EXEC":
            self._in_transaction = False
            name = b"" if self._transaction_has_data else b"PING"
            self._transaction_has_data = False
        elif self._in_transaction:
            self._transaction_has_data |= name not in NOISE
        if not self._in_transaction:
            self._whole, self.db = self._at, self._next_db
            self.has_data |= name not in NOISE
            self.is_awaited = name == b"REPLCONF"


def select(db: int) -> bytes:
    """Return the command that selects a database."""
    number = b"%d" % db
    return b"*2\r\n$6\r\nSELECT\r\n$%d\r\n%b\r\n" % (len(number), number)
