"""Parses the commands of a stored segment."""

import re
from collections.abc import Iterator

from msgspec import Struct

from sturdis.aof import resp

NOISE = frozenset((b"PING", b"PUBLISH", b"REPLCONF", b"SELECT", b"SPUBLISH"))
"""Commands that change no data. They are stored with the next that does, and are never a reason."""

_FLUSH = re.compile(rb"\r\nFLUSH(?:ALL|DB)\r\n", re.IGNORECASE)


class StreamError(Exception):
    """Bytes that are no commands, at an offset of the stream."""

    def __init__(self, offset: int) -> None:
        super().__init__(f"byte {offset} of the stream is not of a command")


class StreamCommand(Struct, frozen=True):
    """A command of a segment."""

    start: int
    """Where the unit that it is part of begins, in bytes of the segment."""
    db: int
    words: tuple[bytes, ...]

    @property
    def name(self) -> bytes:
        """Its name, in capitals."""
        return self.words[0].upper()

    def is_of_queue(self, queue: bytes) -> bool:
        """Return whether a key of a queue is in it, whatever the queue's prefix is."""
        return any(b":%b:" % queue in word for word in self.words[1:])

    def names_job(self, job: bytes) -> bool:
        """Return whether it is about a job: by a key of its own, or as an entry of a state."""
        own = re.compile(rb":%b(:|$)" % re.escape(job))
        return any(word == job or own.search(word) for word in self.words[1:])


def commands(body: bytes) -> Iterator[StreamCommand]:
    """Yield the commands of whole units, which begin with a SELECT.

    Raises:
        StreamError: They are no commands.
    """
    at, db, unit = 0, 0, 0
    in_transaction = False
    while at < len(body):
        begin, words = at, []
        count = resp.COUNT.match(body, at)
        if count is None:
            raise StreamError(at)
        at = count.end()
        for _word in range(int(count[1])):
            length = resp.LENGTH.match(body, at)
            if length is None:
                raise StreamError(at)
            at = length.end() + int(length[1]) + 2
            words.append(body[length.end() : at - 2])
        name = words[0].upper()
        if not in_transaction:
            unit = begin
        in_transaction = name == b"MULTI" or (in_transaction and name != b"EXEC")
        if name == b"SELECT":
            db = int(words[1])
        yield StreamCommand(unit, db, tuple(words))


def last_flush(body: bytes) -> int | None:
    """Return where the unit of the last FLUSHALL or FLUSHDB begins; None: there is none."""
    if _FLUSH.search(body) is None:  # which is a hundred times as fast as reading commands
        return None
    flushes = [one.start for one in commands(body) if one.name in (b"FLUSHALL", b"FLUSHDB")]
    return flushes[-1] if flushes else None
