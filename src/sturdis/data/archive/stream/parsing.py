"""Parses the commands of a stored segment."""

import re
from collections.abc import Iterator, Sequence

import hiredis
from msgspec import Struct

from sturdis.data.archive import layout
from sturdis.data.archive.layout import StreamSegment
from sturdis.model.aof import resp
from sturdis.model.bullmq.keys import PART_TYPES

NON_WRITE_COMMANDS = frozenset((b"PING", b"PUBLISH", b"REPLCONF", b"SELECT", b"SPUBLISH"))
"""Commands that do not modify data. They are only stored alongside a write."""

DELETE_COMMANDS = frozenset((b"DEL", b"UNLINK"))

_MOVE_COMMANDS = frozenset((b"LMOVE", b"RENAME", b"RENAMENX", b"RPOPLPUSH"))
_FRAMING_COMMANDS = NON_WRITE_COMMANDS | {b"MULTI", b"EXEC"}
_JOB_SUFFIX_PATTERN = b"|".join(name.encode() for name in (*PART_TYPES, "lock"))
_JOB_ONLY_PATTERN = b"|".join(name.encode() for name in (*PART_TYPES, "lock") if name != "failed")

_MEMBER_ARG_SLICES = {
    **dict.fromkeys((b"LPUSH", b"RPUSH", b"SADD", b"SREM", b"ZREM"), slice(2, None)),
    b"LINSERT": slice(4, None),
    b"LREM": slice(3, None),
    b"ZADD": slice(-1, 2, -2),
}
"""For each command, the slice of arguments that are collection members."""

_FEED_BYTES = 1 << 13
"""Parser input chunk size. Kept small because hiredis shifts its whole buffer as it reads."""

_FLUSH_PATTERN = re.compile(rb"\r\nFLUSH(?:ALL|DB)\r\n", re.IGNORECASE)


class StreamError(Exception):
    """Raised when the replication stream contains invalid RESP."""

    def __init__(self, offset: int) -> None:
        super().__init__(f"byte {offset} of the replication stream is not part of a command")


class StreamCommand(Struct, frozen=True):
    """A command parsed from a backup segment."""

    start: int
    """Byte offset of this command (or its enclosing MULTI) within the segment."""
    db: int
    words: tuple[bytes, ...]

    @property
    def name(self) -> bytes:
        """The command name in uppercase."""
        return self.words[0].upper()

    def affects_queue(self, queue: bytes) -> bool:
        """Return whether this command writes to a queue, given as `name` or `prefix:name`."""
        keys = [b":" + key for key in extract_keys(self.name, self.words)]
        # A job in another queue can have this queue's name as its ID.
        job_key = re.compile(rb".*:%b(:(%b))?" % (re.escape(queue), _JOB_ONLY_PATTERN), re.DOTALL)
        if any(b":%b:" % queue in key for key in keys):
            # Inside this queue, the name comes before the job's ID too.
            return not job_key.fullmatch(keys[0]) or b":%b:%b" % (queue, queue) in keys[0]
        return self.name in (b"FLUSHALL", b"FLUSHDB")

    def references_job(self, job: bytes, queue: bytes = b"") -> bool:
        """Return whether a key, member or event refers to a job. Values are not searched."""
        owner = rb"(.*:)?%b" % re.escape(queue) if queue else rb".*:.*"
        job_key = re.compile(
            rb"%b:%b(:(%b))?" % (owner, re.escape(job), _JOB_SUFFIX_PATTERN), re.DOTALL
        )
        name = self.name
        args = self.words
        if any(map(job_key.fullmatch, extract_keys(name, args))):
            return True
        if name == b"XADD":
            return (b"jobId", job) in zip(args[-2::-2], args[::-2], strict=False)
        if name not in _MEMBER_ARG_SLICES or args[1].endswith((b":logs", b":data", b":marker")):
            return False
        return any(arg == job or job_key.fullmatch(arg) for arg in extract_members(name, args))


def extract_keys(name: bytes, words: Sequence[bytes]) -> Sequence[bytes]:
    """Return the key arguments of a Bull or BullMQ write command."""
    return (
        words[1:]
        if name in DELETE_COMMANDS
        else words[1:3]
        if name in _MOVE_COMMANDS
        else words[1:2]
    )


def extract_members(name: bytes, words: Sequence[bytes]) -> Sequence[bytes]:
    """Return the members that a command adds to or removes from a list, set or sorted set."""
    return words[_MEMBER_ARG_SLICES[name]] if name in _MEMBER_ARG_SLICES else ()


WriteCommand = tuple[int, bytes, Sequence[bytes]]
"""A command as (database, uppercase name, full argument list)."""


class WriteUnit(Struct, frozen=True, gc=False):
    """The writes of one transaction or script, or a single write."""

    history: str
    """The replication ID."""
    offset: int
    """The replication offset just before this unit."""
    time_ms: int
    """End time of the containing segment, at most one `--every` interval after the write."""
    writes: Sequence[WriteCommand]

    @property
    def position(self) -> str:
        """The position just before this unit, in the format accepted by `restore --to`."""
        return layout.format_position(self.history, self.offset)


def parse_units(segment: StreamSegment) -> Iterator[WriteUnit]:
    """Yield a segment's write units. Several times faster than `parse_commands`."""
    head = segment.head
    body = segment.body
    reader = hiredis.Reader()
    offset = start = head.start - segment.prefix
    db = 0
    in_transaction = False
    writes: list[WriteCommand] = []
    for pos in range(0, len(body), _FEED_BYTES):
        reader.feed(body[pos : pos + _FEED_BYTES])
        while args := reader.gets():
            offset += len(hiredis.pack_command(tuple(args)))
            name = args[0].upper()
            if name not in _FRAMING_COMMANDS:
                writes.append((db, name, args))
            elif name == b"SELECT":
                db = int(args[1])
            elif name not in NON_WRITE_COMMANDS:
                in_transaction = name == b"MULTI"
            if not in_transaction:
                if writes:
                    yield WriteUnit(head.history, start, head.time_ms, writes)
                    writes = []
                start = offset


def parse_commands(body: bytes) -> Iterator[StreamCommand]:
    """Parse a sequence of complete commands and transactions that starts with SELECT.

    Raises:
        StreamError: The bytes are not valid RESP.
    """
    pos = 0
    db = 0
    unit = 0
    in_transaction = False
    while pos < len(body):
        start = pos
        args = []
        count = resp.COUNT_PATTERN.match(body, pos)
        if count is None:
            raise StreamError(pos)
        pos = count.end()
        for _index in range(int(count[1])):
            length = resp.LENGTH_PATTERN.match(body, pos)
            if length is None:
                raise StreamError(pos)
            pos = length.end() + int(length[1]) + 2
            args.append(body[length.end() : pos - 2])
        name = args[0].upper()
        if not in_transaction:
            unit = start
        in_transaction = name == b"MULTI" or (in_transaction and name != b"EXEC")
        if name == b"SELECT":
            db = int(args[1])
        yield StreamCommand(unit, db, tuple(args))


def has_flush(body: bytes) -> bool:
    """Return whether a segment might contain a flush. About 100x faster than parsing."""
    return _FLUSH_PATTERN.search(body) is not None
