"""Parses the intact regions of an AOF into commands, and groups them into atomic units."""

import itertools
import operator
import re
from collections.abc import Iterator, Mapping
from typing import NamedTuple

from sturdis.model.aof import resp
from sturdis.model.aof.resp import CommandArgs
from sturdis.model.aof.scan import MAX_NAME_BYTES

_BLOCK_BYTES = 1 << 16
"""Number of bytes to split into lines at a time."""

_size_line = tuple(b"$%d" % size for size in range(4096)).__getitem__
"""Lookup table of precomputed `$LENGTH` lines. Longer arguments take the slow path."""


class Command(NamedTuple):
    """A parsed command and its file offsets."""

    start: int
    end: int
    words: CommandArgs
    name: bytes
    """The uppercase command name."""


class AtomicWrite(NamedTuple):
    """An atomic write: one command, or a transaction without its MULTI and EXEC."""

    start: int
    end: int
    commands: tuple[Command, ...]
    is_transaction: bool


def iter_units(text: bytes, start: int, end: int) -> Iterator[AtomicWrite]:
    """Yield the commands and transactions in an intact region, skipping annotations."""
    multi_start: int | None = None
    queued: list[Command] = []
    for command in iter_commands(text, start, end):
        if multi_start is None and command.name != b"MULTI":
            yield AtomicWrite(command.start, command.end, (command,), is_transaction=False)
        elif command.name == b"MULTI":
            multi_start = command.start
        elif command.name == b"EXEC":
            yield AtomicWrite(multi_start or 0, command.end, tuple(queued), is_transaction=True)
            multi_start = None
            queued = []
        else:
            queued.append(command)


def iter_commands(text: bytes, start: int, end: int) -> Iterator[Command]:
    """Yield the commands of an intact region."""
    offset = start
    while offset < end:
        if batch := _parse_block(text[offset : min(end, offset + _BLOCK_BYTES)], offset):
            yield from batch
            offset = batch[-1].end
        if offset < end and text[offset : offset + 1] == b"#":
            offset = _match_line(resp.ANNOTATION_PATTERN, text, offset).end()
        elif offset < end:
            command = _parse_command(text, offset)
            yield command
            offset = command.end


def _parse_block(block: bytes, offset: int) -> list[Command]:
    """Parse commands from a block, stopping at the first one that needs the slow path.

    Splitting on CRLF is several times faster than reading one argument at a time. Each line must
    match its declared length, so arguments that contain CRLF need the slow path.
    """
    lines = block.split(resp.CRLF)
    last = len(lines) - 1
    line = 0
    parsed: list[Command] = []
    while line < last and lines[line][:1] == b"*":
        next_line = line + 1 + 2 * int(lines[line][1:])
        if next_line > last:
            break
        args = lines[line + 2 : next_line : 2]
        try:
            if lines[line + 1 : next_line : 2] != list(map(_size_line, map(len, args))):
                break
        except IndexError:
            break
        end = offset + sum(map(len, lines[line:next_line])) + 2 * (next_line - line)
        parsed.append(Command(offset, end, args, args[0].upper()))
        offset = end
        line = next_line
    return parsed


def _parse_command(text: bytes, offset: int) -> Command:
    """Read one command, argument by argument."""
    head = _match_line(resp.COUNT_PATTERN, text, offset)
    args = []
    command_end = head.end()
    for _ in range(int(head[1])):
        length = _match_line(resp.LENGTH_PATTERN, text, command_end)
        arg_start = length.end()
        command_end = arg_start + int(length[1]) + len(resp.CRLF)
        args.append(text[arg_start : command_end - len(resp.CRLF)])
    return Command(offset, command_end, args, args[0].upper())


def encode_command(*words: bytes) -> bytes:
    """Encode a command as RESP, in the format used by the AOF."""
    return b"*%d\r\n" % len(words) + b"".join(
        b"$%d\r\n%b\r\n" % (len(word), word) for word in words
    )


def _match_line(kind: re.Pattern[bytes], text: bytes, offset: int) -> re.Match[bytes]:
    match = kind.match(text, offset)
    if match is None:
        raise ValueError(f"expected a command at byte {offset}, but the data is damaged")
    return match


MAX_CACHED_NAMES = 10_000
"""Maximum number of unknown command names that are cached."""

ARITIES: tuple[tuple[int, str], ...] = (
    (-1, "FLUSHALL FLUSHDB"),
    (1, "EXEC MULTI"),
    (
        -2,
        (
            "BITFIELD CLUSTER DEL DELEX FUNCTION GETEX INCREX LPOP PFADD PFCOUNT PFMERGE RPOP SORT "
            "SPOP UNLINK VADD VREM VSETATTR XCFGSET XGROUP ZPOPMAX ZPOPMIN"
        ),
    ),
    (2, "DECR GETDEL INCR PERSIST SELECT"),
    (
        -3,
        (
            "ARDEL ARINSERT BLPOP BRPOP BZPOPMAX BZPOPMIN COPY EXPIRE EXPIREAT HDEL LPUSH LPUSHX "
            "MSET MSETNX PEXPIRE PEXPIREAT RPUSH RPUSHX SADD SDIFFSTORE SET SINTERSTORE SREM "
            "SUNIONSTORE XDEL XSETID ZREM"
        ),
    ),
    (
        3,
        (
            "APPEND ARSEEK DECRBY DELIFEQ GETSET INCRBY INCRBYFLOAT MOVE PFDEBUG RENAME RENAMENX "
            "RPOPLPUSH SETNX SWAPDB"
        ),
    ),
    (
        -4,
        (
            "ARDELRANGE ARMSET ARRING ARSET BITOP HMSET HSET LMPOP MSETEX RESTORE RESTORE-ASKING "
            "XACK XTRIM ZADD ZDIFFSTORE ZINTERSTORE ZMPOP ZUNIONSTORE"
        ),
    ),
    (
        4,
        (
            "BRPOPLPUSH HINCRBY HINCRBYFLOAT HSETNX LREM LSET LTRIM PSETEX SETBIT SETEX "
            "SETRANGE SMOVE ZINCRBY ZREMRANGEBYLEX ZREMRANGEBYRANK ZREMRANGEBYSCORE"
        ),
    ),
    (
        -5,
        (
            "BLMPOP BZMPOP GEOADD GEORADIUSBYMEMBER HGETDEL HGETEX HPERSIST TRIMSLOTS XADD XDELEX "
            "ZRANGESTORE"
        ),
    ),
    (5, "LINSERT LMOVE XIDMPRECORD"),
    (
        -6,
        "GEORADIUS HEXPIRE HEXPIREAT HPEXPIRE HPEXPIREAT HSETEX MIGRATE XACKDEL XAUTOCLAIM XCLAIM",
    ),
    (6, "BLMOVE"),
    (-7, "XNACK XREADGROUP"),
    (-8, "GEOSEARCHSTORE"),
)
"""Arities of the write commands and of SELECT, MULTI and EXEC.

Arities include the command name, and negative values are minimums. They match COMMAND output on
Redis 7.0 to 8.8 and Valkey 8.1 and 9.1. PFCOUNT is included because it caches its result in the
key."""

KNOWN_COMMANDS: dict[bytes, int] = {
    name.encode(): words for words, names in ARITIES for name in names.split()
}

_COMMAND_NAME_PATTERN = re.compile(rb"[A-Z][A-Z0-9._|-]+")
"""Matches a well-formed server or module command name."""

EXEC_PATTERN = re.compile(rb"\*1\r\n\$4\r\n(?i:EXEC)\r\n")
_MULTI_OR_EXEC = re.compile(rb"\*1\r\n\$(?:5\r\n(?i:MULTI)|4\r\n(?i:EXEC))\r\n")

MAX_LOOKBACK_BYTES = 1 << 20
"""How many bytes to search backward from damage for a corrupted command."""

MIN_OCCURRENCES = 2
"""An unknown command that occurs this often is considered real, as bit flips do not repeat."""


class UnknownCommandFilter:
    """Distinguishes corrupt command names from commands of modules or newer servers.

    Such commands are kept, or a module's data would be lost; a server that lacks them rejects the
    result. A name that occurs only once counts as damage in two cases: it differs from a known name
    in one byte, or it directly precedes an invalid byte and lacks the dot of module commands. For
    example, a partly overwritten MULTI may read MUATS.

    Args:
        text: The file contents.
        arities: Known command arities. See `model/aof/scan.scan_valid_commands`.
    """

    def __init__(self, text: bytes, arities: Mapping[bytes, int]) -> None:
        self._text = text
        self._arities = arities
        self._verdicts: dict[bytes, bool] = {}
        self._last: bytes | None = None
        """The most recently accepted command name."""

    def __call__(self, name: bytes) -> bool:
        """Return whether an uppercase name looks like a real command."""
        if name not in self._verdicts:
            if len(self._verdicts) >= MAX_CACHED_NAMES:
                self._verdicts.clear()
            self._verdicts[name] = bool(_COMMAND_NAME_PATTERN.fullmatch(name)) and (
                not self._is_one_byte_off(name) or self._is_recurring(name)
            )
        if self._verdicts[name]:
            self._last = name
        return self._verdicts[name]

    def find_corrupt_command(self, start: int, end: int) -> int | None:
        """Return the offset of an unknown command that is part of the damage at `end`, if any.

        It directly precedes the damage, or belongs to a transaction that lost its MULTI.

        Args:
            start: Offset at which the last scan began.
            end: Offset of the damage, outside any transaction.
        """
        name = self._last
        self._last = None
        if name is None or b"." in name or len(name) >= MAX_NAME_BYTES or self._is_recurring(name):
            return None
        floor = max(start, end - MAX_LOOKBACK_BYTES)
        for head in self._find_headers(name, self._text[floor:end]):
            offset = floor + head.start()
            command_end = next(iter_commands(self._text, offset, end)).end
            lost_its_multi = EXEC_PATTERN.match(self._text, end) and not _MULTI_OR_EXEC.search(
                self._text, command_end, end
            )
            return offset if command_end == end or lost_its_multi else None
        return None

    def _is_one_byte_off(self, name: bytes) -> bool:
        return any(
            len(known_name) == len(name) and sum(map(operator.ne, known_name, name)) == 1
            for known_name in self._arities
        )

    def _is_recurring(self, name: bytes) -> bool:
        heads = self._find_headers(name, self._text)
        return len(list(itertools.islice(heads, MIN_OCCURRENCES))) == MIN_OCCURRENCES

    def _find_headers(self, name: bytes, text: bytes) -> Iterator[re.Match[bytes]]:
        """Find the header of each command with this name."""
        return re.finditer(
            rb"\*[1-9][0-9]{0,6}\r\n\$%d\r\n(?i:%b)\r\n" % (len(name), re.escape(name)), text
        )
