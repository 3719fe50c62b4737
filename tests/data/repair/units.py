"""A minimal parser that finds the unit boundaries in an intact AOF."""

from collections.abc import Iterator
from dataclasses import dataclass


@dataclass(frozen=True)
class Unit:
    """The byte range of a single command, transaction or annotation."""

    start: int
    end: int


def units(data: bytes) -> Iterator[Unit]:
    """Yield the units of an intact incremental AOF."""
    start: int | None = None
    offset = 0
    while offset < len(data):
        begun = offset
        args, offset = _read_command(data, offset)
        if args == [b"MULTI"]:
            start = begun
        if args == [b"EXEC"] or start is None:
            yield Unit(begun if start is None else start, offset)
            start = None


def _read_command(data: bytes, at: int) -> tuple[list[bytes], int]:
    """Return a command's arguments and end offset. Annotations have no arguments."""
    is_command = data[at : at + 1] == b"*"
    begun = at
    at = data.index(b"\n", at) + 1
    args: list[bytes] = []
    for _ in range(int(data[begun + 1 : at]) if is_command else 0):
        text = data.index(b"\n", at) + 1
        behind = text + int(data[at + 1 : text])
        args.append(data[text:behind])
        at = behind + 2
    return args, at
