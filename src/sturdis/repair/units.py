"""The commands of a file's whole parts, unit by unit."""

import itertools
import operator
import re
from collections.abc import Iterator, Mapping, Sequence
from typing import NamedTuple

from sturdis.aof import resp
from sturdis.aof.scan import NAME_BYTES

Words = Sequence[bytes]
"""A command, its name first."""

_BLOCK = 1 << 16
"""Bytes that are split into lines at once."""

_size_line = tuple(b"$%d" % size for size in range(4096)).__getitem__
"""Return the line before an argument, by its length; longer ones are read one by one."""


class Command(NamedTuple):
    """One command, and where it stands."""

    start: int
    end: int
    words: Words
    name: bytes
    """In capitals."""


class Unit(NamedTuple):
    """What a server applies as a whole: a command, or a transaction without its MULTI and EXEC."""

    start: int
    end: int
    commands: tuple[Command, ...]
    is_transaction: bool


def units(text: bytes, start: int, end: int) -> Iterator[Unit]:
    """Yield the units of a whole part, annotations left out."""
    began: int | None = None
    held: list[Command] = []
    for command in commands(text, start, end):
        if began is None and command.name != b"MULTI":
            yield Unit(command.start, command.end, (command,), is_transaction=False)
        elif command.name == b"MULTI":
            began = command.start
        elif command.name == b"EXEC":
            yield Unit(began or 0, command.end, tuple(held), is_transaction=True)
            began, held = None, []
        else:
            held.append(command)


def commands(text: bytes, start: int, end: int) -> Iterator[Command]:
    """Yield the commands of a whole part."""
    at = start
    while at < end:
        if found := _in_block(text[at : min(end, at + _BLOCK)], at):
            yield from found
            at = found[-1].end
        if at < end and text[at : at + 1] == b"#":
            at = _line(resp.ANNOTATION, text, at).end()
        elif at < end:
            command = _one(text, at)
            yield command
            at = command.end


def _in_block(block: bytes, at: int) -> list[Command]:
    """Return the commands that a block begins with, up to one that takes another way to read.

    Lines are parted several times faster than arguments are read. A line is an argument if it is
    as long as the line before it says: one with a line break in it is not.
    """
    lines = block.split(resp.CRLF)
    last, here = len(lines) - 1, 0
    found: list[Command] = []
    while here < last and lines[here][:1] == b"*":
        behind = here + 1 + 2 * int(lines[here][1:])
        if behind > last:
            break
        words = lines[here + 2 : behind : 2]
        try:
            if lines[here + 1 : behind : 2] != list(map(_size_line, map(len, words))):
                break
        except IndexError:
            break
        end = at + sum(map(len, lines[here:behind])) + 2 * (behind - here)
        found.append(Command(at, end, words, words[0].upper()))
        at, here = end, behind
    return found


def _one(text: bytes, at: int) -> Command:
    """Read one command, argument by argument."""
    head = _line(resp.COUNT, text, at)
    words, behind = [], head.end()
    for _ in range(int(head[1])):
        length = _line(resp.LENGTH, text, behind)
        begin = length.end()
        behind = begin + int(length[1]) + len(resp.CRLF)
        words.append(text[begin : behind - len(resp.CRLF)])
    return Command(at, behind, words, words[0].upper())


def written(*words: bytes) -> bytes:
    """Write a command as servers do."""
    return b"*%d\r\n" % len(words) + b"".join(
        b"$%d\r\n%b\r\n" % (len(word), word) for word in words
    )


def _line(kind: re.Pattern[bytes], text: bytes, at: int) -> re.Match[bytes]:
    match = kind.match(text, at)
    if match is None:
        raise ValueError(f"byte {at} begins no command: the part is not whole")
    return match


MOST_OTHERS = 10_000
"""So many names that no table has are remembered at once."""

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
"""Words of a command, its name included, or so many at least where negative, with the commands that
write, and SELECT, MULTI, EXEC: what COMMAND told on Redis 7.0 to 8.8, Valkey 8.1 and 9.1.
PFCOUNT is among them: it writes down what it counted."""

KNOWN: dict[bytes, int] = {
    name.encode(): words for words, names in ARITIES for name in names.split()
}

_SANE = re.compile(rb"[A-Z][A-Z0-9._|-]+")
"""How servers and modules name commands."""

EXEC = re.compile(rb"\*1\r\n\$4\r\n(?i:EXEC)\r\n")
_EDGE = re.compile(rb"\*1\r\n\$(?:5\r\n(?i:MULTI)|4\r\n(?i:EXEC))\r\n")

NEAR = 1 << 20
"""How far before damage, in bytes, a command is looked for that is a part of it."""

FEWEST = 2
"""So many commands of one name are no accident: bits that flip do not do so twice alike."""


class Others:
    """Commands that no table names: those of modules, and those that came later.

    They are kept, or all that a module wrote would be lost; a server that lacks them refuses the
    result. But a name that stands in the file once, and differs from a known one in one byte, is
    a damaged one; and so is one right before a byte that does not fit, unless it has a point in
    it, as those of modules have: `$5 MU` and `ats` of another place make MUATS.

    Args:
        text: The file.
        arities: The commands that are known, as for `aof/scan.run`.
    """

    def __init__(self, text: bytes, arities: Mapping[bytes, int]) -> None:
        self._text = text
        self._arities = arities
        self._told: dict[bytes, bool] = {}
        self._last: bytes | None = None
        """The name that was taken for a command's last."""

    def __call__(self, name: bytes) -> bool:
        """Return whether a name, in capitals, is that of a command."""
        if name not in self._told:
            if len(self._told) >= MOST_OTHERS:
                self._told.clear()
            self._told[name] = bool(_SANE.fullmatch(name)) and (
                not self._is_near(name) or self._stands_again(name)
            )
        if self._told[name]:
            self._last = name
        return self._told[name]

    def damaged_before(self, start: int, end: int) -> int | None:
        """Return where a command stands that is a part of the damage at `end`; None: none is.

        It stands right before it, or among the commands of a transaction that lost its MULTI.

        Args:
            start: Where what was read last begins.
            end: Where the damage begins, outside of a transaction.
        """
        name, self._last = self._last, None
        if name is None or b"." in name or len(name) >= NAME_BYTES or self._stands_again(name):
            return None
        floor = max(start, end - NEAR)
        for head in self._heads(name, self._text[floor:end]):
            at = floor + head.start()
            behind = next(commands(self._text, at, end)).end
            is_alone = EXEC.match(self._text, end) and not _EDGE.search(self._text, behind, end)
            return at if behind == end or is_alone else None
        return None

    def _is_near(self, name: bytes) -> bool:
        return any(
            len(arity) == len(name) and sum(map(operator.ne, arity, name)) == 1
            for arity in self._arities
        )

    def _stands_again(self, name: bytes) -> bool:
        heads = self._heads(name, self._text)
        return len(list(itertools.islice(heads, FEWEST))) == FEWEST

    def _heads(self, name: bytes, text: bytes) -> Iterator[re.Match[bytes]]:
        """Find what commands of a name begin with."""
        return re.finditer(
            rb"\*[1-9][0-9]{0,6}\r\n\$%d\r\n(?i:%b)\r\n" % (len(name), re.escape(name)), text
        )
